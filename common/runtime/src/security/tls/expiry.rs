//! Reads when a certificate expires, and warns the operator in time.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use bazaar_shop::Timestamp;
use rustls::pki_types::CertificateDer;
use x509_parser::{parse_x509_certificate, time::ASN1Time};

use super::pem;
use crate::telemetry::{
    metrics::CERTIFICATE_NOT_AFTER,
    warnings::{self, Topic},
};

/// A process warns about a certificate that expires within this time.
const WARNING_PERIOD: Duration = Duration::from_secs(30 * 24 * 3_600);

/// Returns when the first certificate in a PEM file expires.
pub fn of_file(file: &Path) -> Result<SystemTime> {
    let name = file.to_string_lossy();
    let chain = pem::certificates(&name, &pem::read(&name)?)?;
    not_after(&chain[0]).with_context(|| format!("invalid certificate in {name}"))
}

/// Publishes the expiry of the certificates in `file` as a metric. Also sets a warning if `not_after` is past or less
/// than [`WARNING_PERIOD`] away, and clears the warning otherwise.
pub(super) fn report(file: &str, not_after: SystemTime) {
    let since_1970 = not_after.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    CERTIFICATE_NOT_AFTER.gauge_of(&[file]).set(since_1970.as_secs_f64());
    let when = match not_after.duration_since(SystemTime::now()) {
        Ok(left) => (left < WARNING_PERIOD).then(|| format!("expires at {}", Timestamp::of(not_after))),
        Err(_) => Some("has expired".into()),
    };
    let text = |when| format!("the certificate {file} {when}; see \"Replace credentials\" in docs/guides/security.md");
    warnings::set(Topic::Certificate, file, when.map(text));
}

/// Fails if the certificate has expired, or is not valid yet.
pub(super) fn check_period(certificate: &CertificateDer<'_>) -> Result<()> {
    let (_, parsed) = parse_x509_certificate(certificate)?;
    let now = ASN1Time::now();
    ensure!(now >= parsed.validity().not_before, "it is not valid yet");
    ensure!(now <= parsed.validity().not_after, "it has expired");
    Ok(())
}

/// Returns when a certificate expires. Fails if the certificate cannot be parsed.
pub(super) fn not_after(certificate: &CertificateDer<'_>) -> Result<SystemTime> {
    let (_, parsed) = parse_x509_certificate(certificate)?;
    let seconds = u64::try_from(parsed.validity().not_after.timestamp()).context("it expired before 1970")?;
    Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
}
