//! A certificate with its private key, reloaded when their files change.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use rustls::{
    SignatureScheme,
    client::ResolvesClientCert,
    pki_types::CertificateDer,
    server::{ClientHello, ParsedCertificate, ResolvesServerCert},
    sign::CertifiedKey,
};

use super::{Identity, expiry, hosts, pem, provider};
use crate::security::reload::Reloaded;

/// The certificate and private key that a process presents, as a server or as a client. rustls asks for the pair at
/// every handshake, so a reload takes effect with the next connection.
#[derive(Debug)]
pub(super) struct ReloadingKey {
    files: KeyFiles,
    /// The content of the two files, and the pair that was parsed from that content.
    pair: Reloaded<[Vec<u8>; 2], Arc<CertifiedKey>>,
}

/// The paths of a certificate and of its private key.
#[derive(Debug)]
struct KeyFiles {
    certificate: String,
    key: String,
    /// The process that the certificate must identify, or `None` if any name is acceptable.
    process: Option<Identity>,
}

impl ReloadingKey {
    /// Loads a certificate and its private key from these paths. If `process` is given, the certificate must identify
    /// it. Warns if other users can read the key, or if the certificate expires soon.
    pub(super) fn load(certificate: String, key: String, process: Option<Identity>) -> Result<Self> {
        let files = KeyFiles { certificate, key, process };
        let content = files.read()?;
        pem::warn_if_readable(&files.key);
        let pair = files.parse(&content)?;
        let loaded = Self { files, pair: Reloaded::new(content, pair) };
        loaded.report_expiry();
        Ok(loaded)
    }

    pub(super) fn current(&self) -> Arc<CertifiedKey> {
        self.pair.current()
    }

    /// Reloads both files. If the files are invalid, logs a warning and keeps the previous pair. That also happens
    /// while an operator has replaced only one of the two files.
    ///
    /// If the current certificate passes `check`, the new certificate must pass it too, and must be valid for all hosts
    /// of the current one. A process cannot know which of its names the clients use, so it must keep them all.
    pub(super) fn reload(&self, check: impl Fn(&[CertificateDer<'_>]) -> Result<()>) {
        let Self { files, pair } = self;
        let parse = |content: &_| {
            let new = files.parse(content)?;
            let current = &pair.current().cert;
            if check(current).is_ok() {
                check(&new.cert)?;
                hosts::require(&new.cert[0], &hosts::names_of(&current[0])?)
                    .context("it would lock clients out; if that is intended, restart this process")?;
            }
            Ok(new)
        };
        pair.reload("certificate", &files.certificate, || files.read(), parse);
        self.report_expiry();
    }

    /// Publishes the expiry of the current certificate as a metric, and warns if it is near.
    fn report_expiry(&self) {
        let not_after = expiry::not_after(&self.pair.current().cert[0]).expect("it was checked when it was loaded");
        expiry::report(&self.files.certificate, not_after);
    }
}

impl KeyFiles {
    /// Returns the contents of the certificate file and the key file, in that order.
    fn read(&self) -> Result<[Vec<u8>; 2]> {
        Ok([pem::read(&self.certificate)?, pem::read(&self.key)?])
    }

    /// Parses the content of the two files. Fails unless the certificate is usable, identifies the expected process,
    /// and matches the private key.
    fn parse(&self, [chain, key]: &[Vec<u8>; 2]) -> Result<Arc<CertifiedKey>> {
        let Self { certificate, key: key_file, .. } = self;
        let chain = pem::certificates(certificate, chain)?;
        let private = pem::key(key_file, key)?;
        let invalid = || format!("invalid certificate in {certificate}");
        // Check now that rustls can use the certificate. It rejects some well-formed ones, such as X.509 version 1.
        ParsedCertificate::try_from(&chain[0]).with_context(invalid)?;
        expiry::not_after(&chain[0]).with_context(invalid)?;
        self.require_identity(&chain[0])?;
        let key = provider().key_provider.load_private_key(private).with_context(|| {
            format!("the private key {key_file} is invalid or of an unsupported type; use P-256, P-384, Ed25519 or RSA")
        })?;
        let pair = CertifiedKey::new(chain, key);
        pair.keys_match()
            .with_context(|| format!("the private key {key_file} does not match the certificate {certificate}"))?;
        Ok(Arc::new(pair))
    }

    /// Fails if the certificate does not identify the expected process, because the other processes would reject it.
    fn require_identity(&self, found: &CertificateDer<'_>) -> Result<()> {
        let Some(process) = self.process else { return Ok(()) };
        ensure!(
            Identity::of(found) == Some(process),
            "the certificate {} is not for this process ({}); see docs/guides/security.md",
            self.certificate,
            process.dns_name()
        );
        Ok(())
    }
}

impl ResolvesServerCert for ReloadingKey {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.pair.current())
    }
}

impl ResolvesClientCert for ReloadingKey {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.pair.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
