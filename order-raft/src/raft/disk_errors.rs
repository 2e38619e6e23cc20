//! Adds advice for the operator to errors about failed disks and damaged files.

use std::io;

use bazaar_domain::codec::DecodeError;
use rocksdb::ErrorKind;

/// Ends every error about damaged or missing files.
pub const DAMAGED: &str = "the replica needs a new copy of the data";
/// Begins the error of a replica whose files are intact, but contradict those of the others.
pub const DIVERGED: &str = "its orders differ from those of the majority";
const FREE_SPACE: &str = "make room on the disk and start the replica again";
const CHECK_DISK: &str = "check the disk and start the replica again";

fn advice(error: &rocksdb::Error) -> &'static str {
    let text: &str = error.as_ref();
    let contains = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    // RocksDB has no error kinds for these, but it includes the system's message.
    match error.kind() {
        _ if contains(&["No space left", "File too large", "quota exceeded"]) => FREE_SPACE,
        ErrorKind::Corruption | ErrorKind::NotFound | ErrorKind::NotSupported | ErrorKind::InvalidArgument => DAMAGED,
        _ if contains(&["No such file", "file is too short"]) => DAMAGED,
        _ => CHECK_DISK,
    }
}

/// The message of a RocksDB error, followed by what to do.
pub fn with_advice(error: &rocksdb::Error) -> String {
    format!("{error}; {}", advice(error))
}

/// The message of a failed write or sync, followed by what to do.
pub fn io_with_advice(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::FileTooLarge | io::ErrorKind::QuotaExceeded => {
            format!("{error}; {FREE_SPACE}")
        }
        _ => format!("{error}; {CHECK_DISK}"),
    }
}

/// Whether an error means that the replica must not use its data again. It takes the text, because nothing else of an
/// error passes through openraft.
pub fn is_untrusted(error: &str) -> bool {
    error.contains(DAMAGED) || error.contains(DIVERGED)
}

/// An error about damage without [`DAMAGED`], for callers that know better what happens next.
pub fn without_advice(error: &str) -> String {
    error.replace(&format!("; {DAMAGED}"), "")
}

/// Whether a file is damaged or missing.
pub fn is_damage(error: &rocksdb::Error) -> bool {
    advice(error) == DAMAGED
}

/// Whether a hard link failed. File systems report missing support for links in several ways, and RocksDB falls back to
/// copying only for some of them.
pub fn has_no_links(error: &rocksdb::Error) -> bool {
    error.as_ref().contains("while link file") && !error.as_ref().contains("No such file")
}

/// Whether RocksDB only reports that an earlier operation on the file failed. That operation's error has the cause.
pub fn is_repeated_failure(text: &str) -> bool {
    text.contains("Seen error")
}

/// Why a record cannot be decoded, followed by what to do. A record of another version is not damaged: it needs another
/// build.
pub fn decode_error_with_advice(error: &DecodeError) -> String {
    match error {
        DecodeError::Version { .. } => error.to_string(),
        _ => format!("{error}; {DAMAGED}"),
    }
}

#[cfg(test)]
mod tests {
    use rocksdb::{DB, Options};

    use super::{CHECK_DISK, DAMAGED, is_damage, with_advice};

    #[test]
    fn damaged_and_missing_files_need_a_new_replica() {
        let folder = tempfile::tempdir().unwrap();
        drop(DB::open_default(folder.path()).unwrap());
        std::fs::write(folder.path().join("CURRENT"), "nonsense").unwrap();
        let damaged = DB::open_default(folder.path()).unwrap_err();
        assert!(is_damage(&damaged));
        assert!(with_advice(&damaged).ends_with(DAMAGED), "{damaged}");
        std::fs::write(folder.path().join("CURRENT"), "MANIFEST-000099\n").unwrap();
        let missing = DB::open_default(folder.path()).unwrap_err();
        assert!(is_damage(&missing));
        assert!(with_advice(&missing).ends_with(DAMAGED), "{missing}");
    }

    #[test]
    fn other_disk_errors_ask_to_check_the_disk() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        std::fs::write(&file, "").unwrap();
        let mut options = Options::default();
        options.create_if_missing(true);
        let refused = DB::open(&options, file.join("inside")).unwrap_err();
        assert!(with_advice(&refused).ends_with(CHECK_DISK), "{refused}");
    }
}
