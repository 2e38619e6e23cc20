//! The layout of a replica's data directory.
//!
//! | name | content |
//! |---|---|
//! | `BAZAAR` | the kind of the directory and its format, with a checksum |
//! | `identity.json` | the cluster, the replica and its incarnation |
//! | `raft/`, `synced` | the log and the vote, and how far they were synced |
//! | `state/`, `snapshots/` | the applied state, and checkpoints of it |
//! | `incoming/`, `lent/` | snapshots that are being received, and the checkpoint of a backup in progress |
//! | `events.jsonl` | the newest events |
//! | `CORRUPT`, `CORRUPT_STATE`, `DIVERGED` | why the log, the state, or both must not be used |
//! | `replacement/`, `corrupt-N/` | the state of another replica for a repair, and the files that repairs have set aside |
//! | `upload/` | a backup that is waiting to be restored |
//! | `switching.json`, `switched.json`, `before-*/` | a restore in progress, the last one, and the files from before each |

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use bazaar_runtime::{
    Shown,
    storage::data_dir::{has_marker, write_durably},
};
use serde::{Deserialize, Serialize};

use super::fault::{Fault, FaultKind};

/// The directory kind recorded in the `BAZAAR` marker file. It keeps a replica from opening another server's data.
pub const DATA_KIND: &str = "order-replica";
/// The data directory format version (layout and records). The marker file and every backup record it.
pub const DATA_FORMAT: u32 = 11;

/// The file that says which replica of which cluster owns the data directory.
pub(crate) const IDENTITY_FILE: &str = "identity.json";
/// The file with the newest events.
pub(crate) const EVENTS_FILE: &str = "events.jsonl";
/// The directory of the Raft log. It is created after the identity.
pub(crate) const LOG_DIRECTORY: &str = "raft";
/// The file that records how far the log was synced.
pub(crate) const SYNC_MARK_FILE: &str = "synced";
/// The directory with a state that is ready to replace a corrupt one. It gets this name only when it is complete,
/// verified and durable.
pub(crate) const REPLACEMENT_DIRECTORY: &str = "replacement";
/// The file that marks the log as corrupt, and says why. While it exists, the replica does not use its log. Each
/// `corrupt-N` directory has such a file too, with the reason for that repair.
pub(crate) const REASON_FILE: &str = "CORRUPT";
/// The file that marks a replica whose orders differ from those of the others. While it exists, the replica uses
/// neither its log nor its state.
const DIVERGED_FILE: &str = "DIVERGED";
/// A replica with this many `corrupt-N` directories waits for an operator. Otherwise a failing disk would cause endless
/// repairs and fill up with copies.
const REPAIRS_MAX: usize = 3;

/// The halves of a data directory. A repair replaces the corrupt one and keeps the other (ADR 0014).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Part {
    /// The replica's log entries and its vote, and the identity under which it stored them.
    Log,
    /// The applied orders and their checkpoints. They derive from committed entries, so another replica's copy can
    /// replace them.
    State,
}

impl Part {
    /// The files and directories in the data directory that make up this part. The event file belongs to neither part,
    /// nor do files that an operator has added.
    pub(crate) fn files(self) -> &'static [&'static str] {
        match self {
            Self::Log => &[IDENTITY_FILE, LOG_DIRECTORY, SYNC_MARK_FILE],
            Self::State => &["snapshots", "state"],
        }
    }

    /// The name of the file that marks this part as corrupt, and says why.
    pub(crate) fn reason_file(self) -> &'static str {
        match self {
            Self::Log => REASON_FILE,
            Self::State => "CORRUPT_STATE",
        }
    }
}

/// The paths of everything in the data directory `data` that belongs to its current cluster, whether it exists or not.
pub(crate) fn files_of_the_cluster(data: &Path) -> impl Iterator<Item = PathBuf> {
    let parts =
        [Part::Log, Part::State].into_iter().flat_map(|it| it.files().iter().copied().chain([it.reason_file()]));
    parts
        .chain([DIVERGED_FILE, REPLACEMENT_DIRECTORY, EVENTS_FILE])
        .map(|name| data.join(name))
        .chain(copy_directories(data))
}

/// Whether the directory has the files of a replica, but its marker file `BAZAAR` is missing or corrupt.
pub(crate) fn has_lost_marker(data: &Path) -> bool {
    [IDENTITY_FILE, SYNC_MARK_FILE].iter().all(|file| data.join(file).exists()) && !has_marker(data, DATA_KIND)
}

/// Durably writes the file that marks `part` as unusable, so that the next start does not open that part.
pub(crate) fn record_fault(data: &Path, part: Part, fault: &Fault) -> io::Result<()> {
    assert!(fault.is_untrusted(), "a full disk does not cost a replica its data");
    let name = if fault.kind == FaultKind::Diverged { DIVERGED_FILE } else { part.reason_file() };
    write_durably(&data.join(name), fault.message.as_bytes())
}

/// Returns the fault that [`record_fault`] has stored for `part`, if any.
pub(crate) fn recorded_fault(data: &Path, part: Part) -> Result<Option<Fault>> {
    for (name, kind) in [(DIVERGED_FILE, FaultKind::Diverged), (part.reason_file(), FaultKind::Corrupt)] {
        let file = data.join(name);
        match fs::read(&file) {
            Ok(message) => return Ok(Some(Fault::new(kind, String::from_utf8_lossy(&message)))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", file.shown())),
        }
    }
    Ok(None)
}

/// The paths of all `corrupt-N` directories into which repairs may move corrupt files, whether they exist or not.
pub(crate) fn copy_directories(data: &Path) -> impl Iterator<Item = PathBuf> {
    (1..=REPAIRS_MAX).map(move |number| data.join(format!("corrupt-{number}")))
}

/// The `corrupt-N` directory for the next repair: the first one that is unused, or that an interrupted repair has
/// started. Fails if all are taken.
pub(crate) fn free_copy_directory(data: &Path) -> Result<PathBuf> {
    copy_directories(data).find(|directory| !is_complete(directory)).with_context(|| {
        format!(
            "it has already been repaired {REPAIRS_MAX} times; check the disk, then remove the corrupt-* directories from {} to \
             allow another repair",
            data.shown()
        )
    })
}

/// Whether a repair has finished filling the directory `copy`, one of the `corrupt-N` directories. The last step of a
/// repair moves `REASON_FILE` into that directory.
fn is_complete(copy: &Path) -> bool {
    copy.join(REASON_FILE).exists()
}

/// Counts the finished repairs in the data directory `data`. Each repair leaves a `corrupt-N` directory with a copy of
/// the corrupt files, until an operator removes it.
pub(crate) fn copies(data: &Path) -> usize {
    copy_directories(data).filter(|directory| is_complete(directory)).count()
}

#[cfg(test)]
mod tests {
    use bazaar_runtime::storage::data_dir::{DataDir, MARKER};

    use super::*;

    #[test]
    fn a_marker_is_lost_only_if_the_files_of_a_replica_are_there_without_it() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        drop(DataDir::open(data, DATA_KIND, DATA_FORMAT).unwrap());
        [IDENTITY_FILE, SYNC_MARK_FILE].iter().for_each(|file| fs::write(data.join(file), "").unwrap());
        assert!(!has_lost_marker(data));
        fs::remove_file(data.join(MARKER)).unwrap();
        assert!(has_lost_marker(data));
        fs::remove_file(data.join(SYNC_MARK_FILE)).unwrap();
        assert!(!has_lost_marker(data));
    }

    #[test]
    fn corruption_is_recorded_for_one_part_and_different_orders_for_both() {
        let data = tempfile::tempdir().unwrap();
        let recorded = || [Part::Log, Part::State].map(|part| recorded_fault(data.path(), part).unwrap());
        let [of_log, of_state] = ["a bit of the log", "a bit of the state"].map(Fault::corrupt);
        record_fault(data.path(), Part::State, &of_state).unwrap();
        assert_eq!(recorded(), [None, Some(of_state.clone())]);
        record_fault(data.path(), Part::Log, &of_log).unwrap();
        assert_eq!(recorded(), [Some(of_log), Some(of_state)]);
        let diverged = Fault::new(FaultKind::Diverged, "other orders");
        record_fault(data.path(), Part::State, &diverged).unwrap();
        assert_eq!(recorded(), [Some(diverged.clone()), Some(diverged)]);
        // Another release must find them too.
        let texts =
            ["CORRUPT", "CORRUPT_STATE", "DIVERGED"].map(|name| fs::read_to_string(data.path().join(name)).unwrap());
        assert_eq!(texts, ["a bit of the log", "a bit of the state", "other orders"]);
    }

    #[test]
    fn a_record_that_cannot_be_read_does_not_count_as_absent() {
        let data = tempfile::tempdir().unwrap();
        let file = data.path().join(REASON_FILE);
        fs::create_dir(&file).unwrap();
        let error = recorded_fault(data.path(), Part::Log).unwrap_err();
        assert_eq!(error.to_string(), format!("cannot read {}", file.display()));
    }

    #[test]
    fn each_repair_gets_its_own_directory_until_the_limit_is_reached() {
        let data = tempfile::tempdir().unwrap();
        for number in 1..=REPAIRS_MAX {
            let copy = data.path().join(format!("corrupt-{number}"));
            // An interrupted repair has created it.
            fs::create_dir(&copy).unwrap();
            assert_eq!((&free_copy_directory(data.path()).unwrap(), copies(data.path())), (&copy, number - 1));
            fs::write(copy.join(REASON_FILE), "").unwrap();
        }
        let error = free_copy_directory(data.path()).unwrap_err().to_string();
        assert!(error.starts_with("it has already been repaired 3 times; check the disk"), "{error}");
        assert!(error.contains(&format!("directories from {} to allow", data.path().display())), "{error}");
    }
}
