//! Reading PEM files, with errors that name the file.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

use crate::text_file;

pub(super) fn read(file: &str) -> Result<Vec<u8>> {
    text_file::read(file, text_file::SETTINGS).map(String::into_bytes)
}

/// Parses all certificates in the PEM `content` of `file`. Fails if there is none, so the result is never empty.
pub(super) fn certificates(file: &str, content: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(content).collect();
    let found = found.with_context(|| format!("invalid certificate in {file}"))?;
    ensure!(!found.is_empty(), "no certificate in {file}");
    Ok(found)
}

/// Parses the first private key in the PEM `content`. `file` is only for the error message.
pub(super) fn key(file: &str, content: &[u8]) -> Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(content).with_context(|| format!("no private key in {file}"))
}

/// Logs a warning if the permissions of a private key give other users access to it.
pub(super) fn warn_if_readable(file: &str) {
    use std::os::unix::fs::MetadataExt as _;
    let Ok(metadata) = std::fs::metadata(Path::new(file)) else { return };
    // If root owns the key, its group may read it, because Kubernetes mounts secrets in this way. Otherwise only the
    // owner may have any access.
    let forbidden = if metadata.uid() == 0 { 0o037 } else { 0o077 };
    if metadata.mode() & forbidden != 0 {
        tracing::warn!(file, "other users can read this private key; restrict its permissions with: chmod 600");
    }
}
