//! Reads when a certificate expires, and warns before.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, anyhow};
use bazaar_shop::Timestamp;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, Error, KeyUsage};

use super::pem;
use crate::telemetry::{
    metrics::CERTIFICATE_NOT_AFTER,
    warnings::{self, Topic},
};

const WARNING_PERIOD: Duration = Duration::from_secs(30 * 24 * 3_600);
/// Later than the expiry of any certificate, which cannot be after the year 9999.
const FAR_FUTURE_SECS: u64 = 1 << 38;

/// When the first certificate in a file expires.
pub fn of_file(file: &Path) -> Result<SystemTime> {
    let name = file.to_string_lossy();
    let chain = pem::certificates(&name, &pem::read(&name)?)?;
    not_after(&chain[0]).with_context(|| format!("invalid certificate in {name}"))
}

/// Sets the metric and the warning for a file whose certificates are valid until `not_after`.
pub(super) fn report(file: &str, not_after: SystemTime) {
    let since_1970 = not_after.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    CERTIFICATE_NOT_AFTER.gauge_of(&[file]).set(since_1970.as_secs_f64());
    let when = match not_after.duration_since(SystemTime::now()) {
        Ok(left) => (left < WARNING_PERIOD).then(|| format!("expires at {}", Timestamp::of(not_after))),
        Err(_) => Some("has expired".into()),
    };
    let text = |when| format!("the certificate {file} {when}; renew it with 'bazaar certs' or 'bazaar setup'");
    warnings::set(Topic::Certificate, file, when.map(text));
}

/// Fails if the certificate has expired, or is not valid yet.
pub(super) fn check_period(certificate: &CertificateDer<'_>) -> Result<()> {
    let parsed = EndEntityCert::try_from(certificate).map_err(|error| anyhow!("{error}"))?;
    // The library checks the period before it looks for an authority.
    match parsed.verify_for_usage(&[], &[], &[], UnixTime::now(), KeyUsage::server_auth(), None, None) {
        Err(Error::CertExpired { .. }) => Err(anyhow!("it has expired")),
        Err(Error::CertNotValidYet { .. }) => Err(anyhow!("it is not valid yet")),
        _ => Ok(()),
    }
}

pub(super) fn not_after(certificate: &CertificateDer<'_>) -> Result<SystemTime> {
    let parsed = EndEntityCert::try_from(certificate).map_err(|error| anyhow!("{error}"))?;
    // The library reveals the expiry only in its error for an expired certificate.
    let far_future = UnixTime::since_unix_epoch(Duration::from_secs(FAR_FUTURE_SECS));
    match parsed.verify_for_usage(&[], &[], &[], far_future, KeyUsage::server_auth(), None, None) {
        Err(Error::CertExpired { not_after, .. }) => {
            Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(not_after.as_secs()))
        }
        Err(error) => Err(anyhow!("{error}")),
        Ok(_) => Err(anyhow!("it never expires")),
    }
}
