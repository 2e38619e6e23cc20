//! Detects configuration drift between machines: tokens, CA certificates and some settings.
//!
//! Each machine has its own copy of these files. One that was off during a change comes back with the old ones, and would
//! for example accept a revoked token. So each process notes a hash of what it has loaded. Frontends and the catalog
//! send their hashes with every health check, and each replica compares them with its own, in a [`Comparison`]. Two
//! replicas need no direct comparison: if they differ, every frontend differs from one of them.

use std::time::{Duration, Instant};

use bazaar_protocol::{
    config::ClusterConfig,
    internal::{Fingerprints, Shared},
};
use parking_lot::Mutex;

use crate::telemetry::warnings::{self, Topic};

/// Processes load a changed file at different times, so a mismatch counts only after two reloads.
const PATIENCE: Duration = super::reload::RELOAD_EVERY.saturating_mul(2);

static OWN: Mutex<Fingerprints> = Mutex::new(Fingerprints::new());

/// Records the `content` that this process now uses.
pub(crate) fn note(subject: Shared, content: &[u8]) {
    let hash = *blake3::hash(content).as_bytes().first_chunk().expect("a hash has 32 bytes");
    OWN.lock().insert(subject, u64::from_be_bytes(hash));
}

/// Records the settings that affect access. Timing may differ between hosts. Addresses are excluded too, because a new
/// replica is in the configuration of some processes before the others restart.
pub(crate) fn fingerprint_settings(config: &ClusterConfig) {
    let access = config.auth.as_ref().map(|auth| auth.anonymous_reads);
    note(Shared::Settings, &bazaar_shop::codec::encode(&access));
}

/// The hashes of what this process uses.
pub(crate) fn own() -> Fingerprints {
    OWN.lock().clone()
}

/// Compares one other process with this one, for as long as their link is open. Dropping it clears its warning.
#[derive(Debug, Default)]
pub struct Comparison {
    /// The other process's name, and when the mismatch started.
    differs: Option<(String, Instant)>,
}

impl Comparison {
    /// Records the latest hashes of the process `other`, and warns if they have differed from those of `own_name` for
    /// some time.
    pub fn update(&mut self, own_name: &str, other: &str, theirs: &Fingerprints, now: Instant) {
        let own = own();
        let differing = theirs.iter().filter(|(subject, hash)| own.get(subject).is_some_and(|own| own != *hash));
        let subjects: Vec<&str> = differing.map(|(subject, _)| subject.as_str()).collect();
        if subjects.is_empty() {
            return self.end();
        }
        let (name, since) = self.differs.get_or_insert_with(|| (other.to_owned(), now));
        if now.saturating_duration_since(*since) >= PATIENCE {
            let subjects = subjects.join(" and ");
            let text = format!("{other} and {own_name} have different {subjects}; give all machines the same files");
            warnings::set(Topic::Disagreement, name, Some(text));
        }
    }

    fn end(&mut self) {
        if let Some((name, _)) = self.differs.take() {
            warnings::set(Topic::Disagreement, &name, None);
        }
    }
}

impl Drop for Comparison {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Auth, Tls, security::tls::Identity};

    #[test]
    fn only_a_persistent_difference_is_a_warning() {
        note(Shared::Tokens, b"new");
        let same = own();
        let start = Instant::now();
        let old = Fingerprints::from([(Shared::Tokens, 1)]);
        let mut comparison = Comparison::default();
        let mut warned = |theirs, after| {
            comparison.update("replica 1", "frontend a:1", theirs, start + after);
            warnings::of(Topic::Disagreement)
        };
        let text = "frontend a:1 and replica 1 have different tokens; give all machines the same files";
        assert!(warned(&old, Duration::ZERO).is_empty());
        assert_eq!(warned(&old, PATIENCE), [text]);
        assert!(warned(&same, PATIENCE).is_empty());
        assert!(warned(&old, 2 * PATIENCE).is_empty(), "the time begins again");
        assert_eq!(warned(&old, 3 * PATIENCE), [text]);
        drop(comparison);
        assert!(warnings::of(Topic::Disagreement).is_empty());
    }

    #[test]
    fn a_fingerprint_changes_with_the_meaning_of_its_file_and_not_with_the_order() {
        crate::testing::alone(async || {
            let names = ["catalog.bazaar.internal".to_owned()];
            let pairs = [(); 2].map(|()| rcgen::generate_simple_self_signed(names.clone()).unwrap());
            let certificates = pairs.each_ref().map(|pair| pair.cert.pem());
            let tokens = ["a", "b"].map(|name| {
                format!("[[token]]\nname = '{name}'\nhash = '{}'\nscopes = ['read']\n", blake3::hash(name.as_bytes()))
            });
            for (file, text) in [("own.pem", &certificates[0]), ("own.key", &pairs[0].signing_key.serialize_pem())] {
                fs::write(file, text).unwrap();
            }
            let write = |order: &[usize]| {
                for (file, entries) in [("ca.pem", &certificates), ("tokens.toml", &tokens)] {
                    fs::write(file, String::from_iter(order.iter().map(|index| entries[*index].as_str()))).unwrap();
                }
            };
            let load = |anonymous_reads: bool| {
                let config = ClusterConfig::parse(&format!(
                    "[tls]\nca = 'ca.pem'\ncertificate = 'own.pem'\nkey = 'own.key'\n\
                     [auth]\ntokens = 'tokens.toml'\nanonymous_reads = {anonymous_reads}\n\
                     [[replica]]\nid = 1\nservice = 'h:1'\npeers = 'h:2'\nadmin = 'h:3'"
                ))
                .unwrap();
                (Tls::of_server(&config, Identity::Catalog).unwrap(), Auth::load(config.auth.as_ref()).unwrap())
            };
            write(&[0, 1]);
            let (tls, auth) = load(false);
            let first = own();
            let changed =
                || Vec::from_iter(own().into_iter().filter(|(it, hash)| first[it] != *hash).map(|(it, _)| it));
            for (order, expected) in [(&[0][..], &[Shared::Tokens, Shared::CaCertificates][..]), (&[1, 0], &[])] {
                write(order);
                tls.reload();
                auth.reload();
                assert_eq!(changed(), expected);
            }
            for fields in ["['admin']", "['read']\naccount = 'alice'", "['read']\nexpires = 2999-01-01"] {
                fs::write("tokens.toml", tokens[0].replace("['read']", fields) + &tokens[1]).unwrap();
                auth.reload();
                assert_eq!(changed(), [Shared::Tokens], "{fields}");
            }
            write(&[0, 1]);
            load(true);
            assert_eq!(changed(), [Shared::Settings]);

            let theirs = own().into_iter().map(|(subject, hash)| (subject, !hash)).collect();
            let start = Instant::now();
            let mut comparison = Comparison::default();
            for now in [start, start + PATIENCE] {
                comparison.update("b", "a", &theirs, now);
            }
            let text = "a and b have different tokens and CAs and settings; give all machines the same files";
            assert_eq!(warnings::of(Topic::Disagreement), [text]);
        });
    }
}
