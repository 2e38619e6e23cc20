//! A certificate authority, and the names in its certificates.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
    date_time_ymd,
};
use yasna::{ASN1Error, ASN1ErrorKind, ASN1Result, Tag, models::TaggedDerValue, parse_der};

use super::Subject;

/// Every authority has this name. Two of them differ in their keys.
const NAME: &str = "stock bazaar authority";
const AUTHORITY_DAYS: u32 = 3_650;
/// Certificates become valid this long before they are created, for machines whose clocks are behind.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(24 * 3_600);

/// The object identifier of `subjectAltName` (2.5.29.17), encoded.
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 0x11];
/// Tags of the extensions in a certificate, and of the two kinds of names that `certs` creates (RFC 5280).
const EXTENSIONS: u64 = 3;
const DNS_NAME: u64 = 2;
const IP_ADDRESS: u64 = 7;

pub(crate) struct Issuer {
    params: CertificateParams,
    key: KeyPair,
}

impl Issuer {
    /// Creates an authority with a new key.
    pub(crate) fn new() -> Result<Self> {
        Self::of(KeyPair::generate().context("cannot generate a key")?)
    }

    /// Loads an authority that [`Self::new`] created.
    pub(crate) fn of_key(pem: &str) -> Result<Self> {
        Self::of(KeyPair::from_pem(pem).context("invalid key of the authority")?)
    }

    /// Like [`Self::of_key`], for signing: fails unless the authority is in the file of `trusted` certificates.
    pub(crate) fn trusted_by(key: &str, trusted: &Path) -> Result<Self> {
        let shown = trusted.display();
        let issuer = Self::of_key(key)?;
        let text = std::fs::read(trusted).with_context(|| format!("cannot read {shown}"))?;
        let certificates = pem::parse_many(text).with_context(|| format!("invalid certificate in {shown}"))?;
        ensure!(
            certificates.iter().any(|certificate| issuer.owns(certificate.contents())),
            "{} is not the key of an authority in {shown}, so no process would accept what it signs; put the right key back",
            super::AUTHORITY_KEY
        );
        Ok(issuer)
    }

    fn of(key: KeyPair) -> Result<Self> {
        let mut params = params(NAME, Vec::new(), AUTHORITY_DAYS)?;
        // It cannot sign other authorities.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Self { params, key })
    }

    /// Whether a certificate in DER is that of this authority.
    pub(crate) fn owns(&self, certificate: &[u8]) -> bool {
        let key = self.key.public_key_raw();
        certificate.windows(key.len()).any(|part| part == key)
    }

    pub(crate) fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    pub(crate) fn certificate_pem(&self) -> Result<String> {
        Ok(self.params.self_signed(&self.key).context("cannot sign the authority's certificate")?.pem())
    }

    /// Returns a new certificate and its key, in PEM format.
    pub(crate) fn issue(&self, subject: &Subject, days: u32) -> Result<(String, String)> {
        let key = KeyPair::generate().context("cannot generate a key")?;
        Ok((self.sign(subject, days, &key)?.pem(), key.serialize_pem()))
    }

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
    let text = std::fs::read(file).with_context(|| format!("cannot read {shown}"))?;
    let certificate = pem::parse(text).with_context(|| format!("no certificate in {shown}"))?;
    names_of(certificate.contents()).with_context(|| format!("invalid certificate {shown}"))
}

fn names_of(certificate: &[u8]) -> ASN1Result<BTreeSet<String>> {
    let parts = parse_der(certificate, |reader| reader.collect_sequence_of(|part| part.read_der()))?;
    let signed = parts.first().ok_or(ASN1Error::new(ASN1ErrorKind::Eof))?;
    let Some(extensions) = sequence(signed)?.into_iter().find(|field| field.tag() == Tag::context(EXTENSIONS)) else {
        return Ok(BTreeSet::new());
    };
    let each = |reader: yasna::BERReader<'_, '_>| reader.collect_sequence_of(|part| part.read_tagged_der());
    let extensions = parse_der(extensions.value(), |reader| reader.collect_sequence_of(each))?;
    // An extension is its kind, optionally whether it is critical, and its content.
    let wanted = extensions.iter().find(|parts| parts.first().is_some_and(|kind| kind.value() == SUBJECT_ALT_NAME));
    let Some(names) = wanted.and_then(|parts| parts.last()) else { return Ok(BTreeSet::new()) };
    Ok(sequence(names.value())?.iter().filter_map(name_text).collect())
}

fn sequence(bytes: &[u8]) -> ASN1Result<Vec<TaggedDerValue>> {
    parse_der(bytes, |reader| reader.collect_sequence_of(|part| part.read_tagged_der()))
}

fn name_text(name: &TaggedDerValue) -> Option<String> {
    if name.tag() == Tag::context(DNS_NAME) {
        return String::from_utf8(name.value().to_vec()).ok();
    }
    if name.tag() != Tag::context(IP_ADDRESS) {
        return None;
    }
    let bytes = name.value();
    let four = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    four.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|address| address.to_string())
}
