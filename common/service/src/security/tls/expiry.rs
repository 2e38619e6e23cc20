//! Reads when a certificate expires.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, anyhow};
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, Error, KeyUsage};

use super::pem;

/// Later than the expiry of any certificate, which cannot be after the year 9999.
const FAR_FUTURE_SECS: u64 = 1 << 38;

/// When the first certificate in a file expires.
pub fn of_file(file: &Path) -> Result<SystemTime> {
    let name = file.to_string_lossy();
    let chain = pem::certificates(&name, &pem::read(&name)?)?;
    not_after(&chain[0]).with_context(|| format!("invalid certificate in {name}"))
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
