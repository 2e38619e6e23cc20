//! `bazaar certs show`: lists the certificates in a directory, and when they expire.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result, bail};
use bazaar_runtime::security::tls::expiry;
use serde::Serialize;

use super::{CA, CA_KEY};
use crate::{
    context::Context,
    output::{Report, hint, table, verdict_cell},
};

const DAY: Duration = Duration::from_secs(24 * 3_600);

#[derive(Debug, Serialize)]
pub(super) struct CertificateReport {
    pub(super) certificates: Vec<CertificateRow>,
    pub(super) has_ca_key: bool,
}

#[derive(Debug, Serialize)]
pub(super) struct CertificateRow {
    pub(super) file: String,
    /// The whole days until the certificate expires. Negative if the certificate has expired.
    pub(super) days_left: i64,
    pub(super) not_after_unix_s: u64,
}

/// Prints the list, and then fails if a certificate has expired.
pub(super) fn run(context: &Context, dir: &Path) -> Result<()> {
    let shown = read(dir, SystemTime::now())?;
    context.printer.print(&shown);
    match shown.certificates.iter().find(|row| row.days_left < 0) {
        Some(expired) if expired.file == CA => {
            bail!("{CA} has expired; rotate the CA, starting with: {}", hint::certs("rotate trust", dir))
        }
        Some(expired) => bail!("{} has expired; replace it with: {}", expired.file, hint::certs("renew", dir)),
        None => Ok(()),
    }
}

/// Reads the expiry of the first certificate in every `.pem` file of `dir`. Fails if there is no such file.
pub(super) fn read(dir: &Path, now: SystemTime) -> Result<CertificateReport> {
    let entries = std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let mut files: Vec<_> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "pem"));
    files.sort();
    if files.is_empty() {
        bail!("no certificates in {}; create them with: {}", dir.display(), hint::certs("init", dir));
    }
    let certificates = files.iter().map(|file| row(file, now)).collect::<Result<_>>()?;
    Ok(CertificateReport { certificates, has_ca_key: dir.join(CA_KEY).exists() })
}

/// Reads when the certificate in `file` expires, and counts the whole days that are left at the time `now`.
fn row(file: &Path, now: SystemTime) -> Result<CertificateRow> {
    let not_after = expiry::of_file(file)?;
    let days = |span: Duration| i64::try_from(span.as_secs() / DAY.as_secs()).unwrap_or(i64::MAX);
    let days_left = match not_after.duration_since(now) {
        Ok(left) => days(left),
        // Subtract 1, so that a certificate that expired less than a day ago already has a negative number.
        Err(over) => -1 - days(over.duration()),
    };
    let not_after_unix_s = not_after.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let file = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok(CertificateRow { file, days_left, not_after_unix_s })
}

impl Report for CertificateReport {
    fn to_text(&self, colour: bool) -> String {
        let mut table = table(&["CERTIFICATE", "DAYS LEFT"], colour);
        for row in &self.certificates {
            table.add_row(vec![row.file.clone().into(), verdict_cell(row.days_left, row.days_left >= 0)]);
        }
        let key = if self.has_ca_key { "\n\nca.key is here too; move it to a safe place" } else { "" };
        format!("{}{key}", table.trim_fmt())
    }
}
