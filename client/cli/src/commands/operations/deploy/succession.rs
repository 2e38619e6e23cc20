//! Decides whether a bundle may replace the files that a host already has.
//!
//! An operator can have several copies of the bundles, or the bundles of several clusters. Installing the wrong one would
//! cut the host off from its cluster, or revive a revoked token. The operator's script asks about every host before it
//! changes any, and a host asks again before it installs a bundle.

use std::{collections::BTreeSet, fs, io, path::Path};

use anyhow::{Context, Result, bail};

use crate::commands::operations::{certs::CA, setup::REVISIONS};

/// The public files that say where a bundle, or an installation, comes from.
#[derive(Debug, Default)]
struct Origin {
    /// The file names of the replicas' certificates. Empty on a host where nothing is installed.
    replicas: BTreeSet<String>,
    /// The trusted CA certificates, in DER format.
    authorities: BTreeSet<Vec<u8>>,
    /// The history of the settings and tokens, oldest first: one line for each version that `bazaar setup` has bundled.
    revisions: Vec<String>,
}

/// Why a bundle must not be installed.
#[derive(Debug, PartialEq, Eq)]
enum Objection {
    /// The host has another replica, or trusts none of the bundle's CAs.
    Foreign,
    /// The host has a change that the bundle lacks.
    Stale,
}

/// Returns the reason why `bundle` must not replace what is `installed`, if there is one.
fn objection(bundle: &Origin, installed: &Origin) -> Option<Objection> {
    if installed.replicas.is_empty() {
        // The host is new, or the operator has moved its certificates away to give it to another cluster. But if the two
        // have a common history, it is still the same cluster.
        if !installed.revisions.iter().any(|revision| bundle.revisions.contains(revision)) {
            return None;
        }
    } else if !installed.replicas.is_subset(&bundle.replicas) || installed.authorities.is_disjoint(&bundle.authorities)
    {
        // Each step of a CA rotation shares a CA with the step before it, so this is none.
        return Some(Objection::Foreign);
    }
    installed.revisions.last().filter(|last| !bundle.revisions.contains(last)).map(|_| Objection::Stale)
}

/// Fails unless the bundle in the directory `bundle` may replace the files in the directory `installed`.
pub(super) fn check(bundle: &Path, installed: &Path) -> Result<()> {
    match objection(&Origin::read(bundle)?, &Origin::read(installed)?) {
        None => Ok(()),
        Some(Objection::Foreign) => bail!(
            "the installed certificates belong to a different host or cluster, or missed a whole CA rotation; to \
             replace them, first move /etc/bazaar/certs away on that host"
        ),
        Some(Objection::Stale) => bail!(
            "the installed tokens or settings come from another copy of the bundles, and this copy could revive revoked \
             tokens; see \"Stale bundles\" in docs/guides/deploy.md"
        ),
    }
}

impl Origin {
    /// Reads the files in `dir`. Those that are missing count as empty.
    fn read(dir: &Path) -> Result<Self> {
        let certs = dir.join("certs");
        let names = or_empty(&certs, |dir| fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect());
        let names: Vec<_> = names?;
        let names = names.into_iter().filter_map(|name| name.into_string().ok());
        let authorities = pem::parse_many(or_empty(&certs.join(CA), |file| fs::read(file))?)
            .with_context(|| format!("invalid certificate in {}", certs.join(CA).display()))?;
        let revisions = or_empty(&dir.join(REVISIONS), |file| fs::read_to_string(file))?;
        Ok(Self {
            replicas: names
                .filter(|name| name.starts_with("replica-") && name.strip_suffix(".pem").is_some())
                .collect(),
            authorities: authorities.into_iter().map(pem::Pem::into_contents).collect(),
            revisions: revisions.lines().map(str::to_owned).collect(),
        })
    }
}

fn or_empty<T: Default>(path: &Path, read: impl FnOnce(&Path) -> io::Result<T>) -> Result<T> {
    match read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        result => result.with_context(|| format!("cannot read {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::{Objection::*, *};

    /// Each character stands for one replica, CA or revision.
    fn origin(replicas: &str, authorities: &str, revisions: &str) -> Origin {
        Origin {
            replicas: replicas.chars().map(String::from).collect(),
            authorities: authorities.bytes().map(|byte| vec![byte]).collect(),
            revisions: revisions.chars().map(String::from).collect(),
        }
    }

    #[test]
    fn a_bundle_replaces_only_its_own_predecessors() {
        for (case, bundle, installed, expected) in [
            ("a new host", origin("1", "A", "x"), Origin::default(), None),
            ("the certificates were moved away", origin("1", "A", "x"), origin("", "", "z"), None),
            ("the same, with an old copy", origin("1", "A", "x"), origin("", "", "xy"), Some(Stale)),
            ("a rerun", origin("1", "A", "x"), origin("1", "A", "x"), None),
            ("the host missed a change", origin("1", "A", "xyz"), origin("1", "A", "x"), None),
            ("a rotation begins", origin("1", "AB", "xy"), origin("1", "A", "x"), None),
            ("a rotation ends", origin("1", "B", "xyz"), origin("1", "AB", "xy"), None),
            ("the host missed a rotation", origin("1", "B", "xyz"), origin("1", "A", "x"), Some(Foreign)),
            ("another cluster", origin("1", "B", "y"), origin("1", "A", "x"), Some(Foreign)),
            ("another host", origin("2", "A", "x"), origin("1", "A", "x"), Some(Foreign)),
            ("a cluster on one machine", origin("1", "A", "x"), origin("123", "A", ""), Some(Foreign)),
            ("an old copy", origin("1", "A", "x"), origin("1", "A", "xy"), Some(Stale)),
            ("an old copy with a change of its own", origin("1", "A", "xz"), origin("1", "A", "xy"), Some(Stale)),
        ] {
            assert_eq!(objection(&bundle, &installed), expected, "{case}");
        }
    }
}
