//! Rotates the CA in three steps. The files from before and after each step are compatible, so
//! the operator can update one machine at a time.

use std::{fs, path::Path};

use anyhow::{Context, Result, bail, ensure};
use bazaar_runtime::text_file;
use clap::ValueEnum;

use super::{
    files::{self, NewFile},
    issue::Issuer,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Step {
    /// Create a new CA and trust it alongside the old one.
    Trust,
    /// Replace all keys and certificates, signed by the new CA.
    Sign,
    /// Stop trusting the old CA.
    Retire,
}

impl Step {
    /// Performs this step on the CA's files. `key` is the path of its private key, and `trusted` is the path of
    /// the CA certificates. An interrupted step can be rerun.
    ///
    /// After [`Self::Sign`], the caller must issue the new certificates and then call [`Self::finish`].
    pub(crate) fn apply(self, key: &Path, trusted: &Path) -> Result<()> {
        let read = |file: &Path| text_file::read(file, text_file::SETTINGS);
        // The file `next_key` holds the new CA's key, from the step `trust` until the step `sign` is complete.
        let next_key = key.with_extension("next.key");
        let certificates = pem::parse_many(read(trusted)?)?;
        let certificate_of =
            |issuer: &Issuer| certificates.iter().find(|certificate| issuer.owns(certificate.contents()));
        // `trust` replaces the file of trusted CA certificates with the given text.
        let trust = |text| files::replace(&[NewFile::public(trusted.to_owned(), text)]);
        match self {
            Self::Trust => {
                if !next_key.exists() {
                    files::replace(&[NewFile::secret(next_key.clone(), Issuer::new()?.key_pem())])?;
                }
                let next = Issuer::of_key(&read(&next_key)?)?;
                if certificate_of(&next).is_none() {
                    trust(format!("{}\n{}", read(trusted)?.trim_end(), next.certificate_pem()?))?;
                }
            }
            Self::Sign if next_key.exists() => {
                ensure!(
                    certificate_of(&Issuer::of_key(&read(&next_key)?)?).is_some(),
                    "the 'trust' step was interrupted; rerun it"
                );
                files::replace(&[NewFile::secret(key.to_owned(), read(&next_key)?)])?;
            }
            // Without `next_key`, signing is either a rerun or comes too early because only one CA exists.
            Self::Sign => ensure!(certificates.len() > 1, "there is no new CA; start with the 'trust' step"),
            Self::Retire if next_key.exists() => bail!("the old CA is still in use; run the 'sign' step first"),
            Self::Retire => {
                let current = certificate_of(&Issuer::of_key(&read(key)?)?);
                let current = current.with_context(|| format!("{} is missing the current CA", trusted.display()))?;
                trust(pem::encode_config(current, pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF)))?;
            }
        }
        Ok(())
    }

    /// After [`Self::Sign`], deletes the spare copy of the new CA's key. [`Self::Retire`] refuses to run while
    /// that copy exists, because some certificates may still be signed by the old CA. Does nothing for the other
    /// steps.
    pub(crate) fn finish(self, key: &Path) -> Result<()> {
        let next_key = key.with_extension("next.key");
        if self == Self::Sign && next_key.exists() {
            fs::remove_file(&next_key).with_context(|| format!("cannot delete {}", next_key.display()))?;
        }
        Ok(())
    }

    /// Returns the sentence that tells the operator what to do after this step.
    pub(crate) fn hint(self) -> &'static str {
        match self {
            Self::Trust => "When every process and every client has the new ca.pem, continue with the 'sign' step.",
            Self::Sign => {
                "When every process has its new certificate and the status shows no certificate warning, continue \
                 with the 'retire' step."
            }
            Self::Retire => {
                "Existing connections stay open. If a key was stolen, restart all processes, one at a time."
            }
        }
    }
}
