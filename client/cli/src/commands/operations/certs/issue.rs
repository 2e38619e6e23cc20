//! Signs certificates, and reads the host names from existing certificates.

use std::{
    collections::BTreeSet,
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use x509_parser::parse_x509_certificate;

use super::Subject;
use bazaar_runtime::{security::tls::hosts::names_of, text_file};

/// The common name of every CA that the CLI creates. Only their keys distinguish two CAs. Renewal rebuilds the issuer
/// from this name, so changing it would break existing CAs.
const NAME: &str = "stock bazaar CA";
const CA_DAYS: u32 = 3_650;
/// Certificates are backdated by this much, for machines whose clocks are behind.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(24 * 3_600);

/// Generates a private key for a CA or a process.
///
/// It uses the curve P-256 rather than rcgen's default, P-384. Every TLS handshake signs with such a key, and ring is
/// many times faster with P-256.
pub(crate) fn new_key() -> Result<KeyPair> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).context("cannot generate a key")
}

/// A CA with its private key.
pub(crate) struct Issuer {
    params: CertificateParams,
    key: KeyPair,
}

impl Issuer {
    /// Creates a CA with a new key.
    pub(crate) fn new() -> Result<Self> {
        Self::of(new_key()?)
    }

    /// Loads a CA from its private key in PEM format. The key is enough, because all our CAs have the
    /// same name and settings.
    pub(crate) fn of_key(pem: &str) -> Result<Self> {
        Self::of(KeyPair::from_pem(pem).context("invalid CA key")?)
    }

    /// Loads a CA from its private `key` in PEM format, in order to sign with it. Fails unless the file
    /// `trusted` has the certificate of that CA, because no process would accept its signatures.
    pub(crate) fn trusted_by(key: &str, trusted: &Path) -> Result<Self> {
        let shown = trusted.display();
        let issuer = Self::of_key(key)?;
        let text = text_file::read(trusted, text_file::SETTINGS)?;
        let certificates = pem::parse_many(text).with_context(|| format!("invalid certificate in {shown}"))?;
        ensure!(
            certificates.iter().any(|certificate| issuer.owns(certificate.contents())),
            "{} is not the key of a CA in {shown}, so no process would accept what it signs; restore the \
             correct key",
            super::CA_KEY
        );
        Ok(issuer)
    }

    /// Creates the CA that has this private key, with the name and the settings that all our CAs share.
    fn of(key: KeyPair) -> Result<Self> {
        let mut params = params(NAME, Vec::new(), CA_DAYS)?;
        // The CA cannot sign other CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Self { params, key })
    }

    /// Whether a certificate in DER format has the public key of this CA.
    pub(crate) fn owns(&self, certificate: &[u8]) -> bool {
        parse_x509_certificate(certificate)
            .is_ok_and(|(_, parsed)| parsed.public_key().subject_public_key.data == self.key.public_key_raw())
    }

    /// The CA's private key, in PEM format.
    pub(crate) fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// Creates a self-signed CA certificate, in PEM format.
    pub(crate) fn certificate_pem(&self) -> Result<String> {
        Ok(self.params.self_signed(&self.key).context("cannot sign the CA's certificate")?.pem())
    }

    /// Returns a new certificate and its key, in PEM format.
    pub(crate) fn issue(&self, subject: &Subject, days: u32) -> Result<(String, String)> {
        let key = new_key()?;
        Ok((self.sign(subject, days, &key)?.pem(), key.serialize_pem()))
    }

    /// Creates a certificate for the subject's identity and hosts, with the public part of `key`. It expires in `days`
    /// days.
    pub(crate) fn sign(&self, subject: &Subject, days: u32, key: &KeyPair) -> Result<Certificate> {
        let names = std::iter::once(subject.identity.dns_name()).chain(subject.hosts.iter().cloned()).collect();
        let mut params = params(&subject.identity.to_string(), names, days)?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // Every process is both a server and a client.
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let issuer = rcgen::Issuer::from_params(&self.params, &self.key);
        params.signed_by(key, &issuer).with_context(|| format!("cannot sign the certificate of {}", subject.identity))
    }
}

/// Returns the settings of a certificate with the common name `name`, which is valid for the DNS names and IP addresses
/// in `names` and expires in `days` days.
fn params(name: &str, names: Vec<String>, days: u32) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(names).context("invalid --host")?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).context("the system clock is before 1970")?;
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(CLOCK_SKEW_MAX);
    params.not_after = epoch + now + DAY * days;
    Ok(params)
}

/// The host names and IP addresses in the first certificate of a file, so that a renewal can keep them.
pub(crate) fn names_of_file(file: &Path) -> Result<BTreeSet<String>> {
    let shown = file.display();
    let text = text_file::read(file, text_file::SETTINGS)?;
    let certificate = pem::parse(text).with_context(|| format!("no certificate in {shown}"))?;
    names_of(certificate.contents()).with_context(|| format!("invalid certificate {shown}"))
}
