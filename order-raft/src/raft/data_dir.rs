//! The layout of a replica's data directory.
//!
//! | name | content |
//! |---|---|
//! | `BAZAAR` | the kind of the directory and its format |
//! | `identity.json` | the cluster, the replica and its incarnation |
//! | `raft/`, `synced` | the log and the vote, and how far they were synced |
//! | `state/`, `snapshots/` | the applied state, and checkpoints of it |
//! | `incoming/`, `lent/` | snapshots that are being received, and the checkpoint of a backup in progress |
//! | `events.jsonl` | the newest events |
//! | `DAMAGED` or `DIVERGED`, `damaged-N/` | why the data must not be used, and the files that repairs have set aside |

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use bazaar_service::storage::data_dir::{has_marker, write_durably};

use super::{
    fault::{Fault, FaultKind},
    log_store::SYNC_MARK_FILE,
};

pub const DATA_KIND: &str = "order-replica";
pub const DATA_FORMAT: u32 = 3;

pub(crate) const IDENTITY_FILE: &str = "identity.json";
/// The directory of the Raft log. It is created after the identity.
pub(crate) const LOG_FOLDER: &str = "raft";
/// While this file exists, the replica does not use its data. It contains the reason.
pub(crate) const REASON_FILE: &str = "DAMAGED";
/// The same for a replica whose orders differ from those of the others.
const DIVERGED_FILE: &str = "DIVERGED";
/// A replica with this many folders `damaged-N` waits for an operator. Otherwise a failing disk would cause repairs
/// without end, and fill up with copies.
pub(crate) const REPAIRS_MAX: usize = 3;

/// Whether the directory has the files of a replica, but no marker that says so.
pub(crate) fn has_lost_marker(data: &Path) -> bool {
    [IDENTITY_FILE, SYNC_MARK_FILE].iter().all(|file| data.join(file).exists()) && !has_marker(data, DATA_KIND)
}

/// Records why the next start must not trust this directory.
pub(crate) fn record_fault(data: &Path, fault: &Fault) -> io::Result<()> {
    assert!(fault.is_untrusted(), "a full disk does not cost a replica its data");
    let name = if fault.kind == FaultKind::Diverged { DIVERGED_FILE } else { REASON_FILE };
    write_durably(&data.join(name), fault.message.as_bytes())
}

/// Why an earlier run stopped trusting this directory, if it did.
pub(crate) fn recorded_fault(data: &Path) -> Result<Option<Fault>> {
    for (name, kind) in [(DIVERGED_FILE, FaultKind::Diverged), (REASON_FILE, FaultKind::Damaged)] {
        let file = data.join(name);
        match fs::read(&file) {
            Ok(message) => return Ok(Some(Fault::new(kind, String::from_utf8_lossy(&message)))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", file.display())),
        }
    }
    Ok(None)
}

/// Where repairs put the files of a data directory.
pub(crate) fn copy_folders(data: &Path) -> impl Iterator<Item = PathBuf> {
    (1..=REPAIRS_MAX).map(move |number| data.join(format!("damaged-{number}")))
}

/// Whether a repair has finished with this folder. It moves the file with the reason last.
pub(crate) fn is_complete(copy: &Path) -> bool {
    copy.join(REASON_FILE).exists()
}

/// The number of folders with the files of earlier repairs.
pub(crate) fn copies(data: &Path) -> usize {
    copy_folders(data).filter(|folder| is_complete(folder)).count()
}
