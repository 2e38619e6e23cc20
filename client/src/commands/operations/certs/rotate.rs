//! Replaces the authority in three steps. After each, old and new files work together, so machines can get them one by one.

use std::{fs, path::Path};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;

use super::{
    files::{self, NewFile},
    issue::Issuer,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Step {
    /// Create a new authority, and trust it beside the old one.
    Trust,
    /// Replace all keys and certificates, signed by the new authority.
    Sign,
    /// Stop trusting the old authority.
    Retire,
}

impl Step {
    /// Changes the authority's `key` and the file with the `trusted` certificates. After [`Self::Sign`], the caller issues
    /// the certificates, and then calls [`Self::finish`]. An interrupted step can be repeated.
    pub(crate) fn apply(self, key: &Path, trusted: &Path) -> Result<()> {
        let read = |file: &Path| fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()));
        let next_key = key.with_extension("next.key");
        let certificates = pem::parse_many(read(trusted)?)?;
        let of = |issuer: &Issuer| certificates.iter().find(|certificate| issuer.owns(certificate.contents()));
        let trust = |text| files::replace(&[NewFile::public(trusted.to_owned(), text)]);
        match self {
            Self::Trust => {
                if !next_key.exists() {
                    files::replace(&[NewFile::secret(next_key.clone(), Issuer::new()?.key_pem())])?;
                }
                let next = Issuer::of_key(&read(&next_key)?)?;
                if of(&next).is_none() {
                    trust(format!("{}\n{}", read(trusted)?.trim_end(), next.certificate_pem()?))?;
                }
            }
            Self::Sign if next_key.exists() => {
                ensure!(
                    of(&Issuer::of_key(&read(&next_key)?)?).is_some(),
                    "the step 'trust' was interrupted; repeat it"
                );
                files::replace(&[NewFile::secret(key.to_owned(), read(&next_key)?)])?;
            }
            Self::Sign => ensure!(certificates.len() > 1, "there is no new authority; begin with the step 'trust'"),
            Self::Retire if next_key.exists() => bail!("the old authority is still in use; run the step 'sign' first"),
            Self::Retire => {
                let current = of(&Issuer::of_key(&read(key)?)?);
                let current = current.with_context(|| format!("{} lacks the current authority", trusted.display()))?;
                trust(pem::encode_config(current, pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF)))?;
            }
        }
        Ok(())
    }

    /// Permits [`Self::Retire`], once no certificate of the old authority is left.
    pub(crate) fn finish(self, key: &Path) -> Result<()> {
        let next_key = key.with_extension("next.key");
        if self == Self::Sign && next_key.exists() {
            fs::remove_file(&next_key).with_context(|| format!("cannot delete {}", next_key.display()))?;
        }
        Ok(())
    }

    pub(crate) fn advice(self) -> &'static str {
        match self {
            Self::Trust => {
                "When every process and every client has the new authority.pem, continue with the step 'sign'."
            }
            Self::Sign => "When every process has its new certificate, continue with the step 'retire'.",
            Self::Retire => "Open connections stay. If a key was stolen, restart all processes, one after the other.",
        }
    }
}
