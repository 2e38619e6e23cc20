//! Storage errors, classified by what the replica must do about them. That decision depends on the [`FaultKind`] alone,
//! never on the message text.
//!
//! openraft keeps only the text of an error, so the kind would be lost there. Each store therefore records its fault
//! itself before it returns the error to Raft.

use std::{fmt, io};

use bazaar_shop::{apply::StoreError, codec::DecodeError};
use rocksdb::ErrorKind;

/// The kind of a storage error. It decides whether the replica repairs itself, waits for an operator, or exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// Files are corrupt, missing or stale. The replica needs a new copy of the data.
    Corrupt,
    /// The files are intact, but contradict those of the majority. An operator must decide.
    Diverged,
    /// A newer release wrote the data.
    Incompatible,
    /// The disk or a quota is full.
    NoSpace,
    /// Any other system error. It says nothing about the data.
    Io,
}

/// A storage error: the reason why a replica cannot use its log or its state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Fault {
    pub kind: FaultKind,
    /// What failed, for operators.
    pub message: String,
}

impl Fault {
    pub fn new(kind: FaultKind, message: impl fmt::Display) -> Self {
        Self { kind, message: message.to_string() }
    }

    /// A fault for files that are corrupt or missing.
    pub fn corrupt(message: impl fmt::Display) -> Self {
        Self::new(FaultKind::Corrupt, message)
    }

    /// Adds context to the message, which becomes "`action`: old message". The kind stays the same.
    #[must_use]
    pub fn during(self, action: impl fmt::Display) -> Self {
        Self::new(self.kind, format_args!("{action}: {}", self.message))
    }

    /// Searches the source chain of `error` for a fault. If there is one, returns it with the messages of the outer
    /// errors prepended.
    pub fn within(error: &anyhow::Error) -> Option<Self> {
        let mut message = String::new();
        for cause in error.chain() {
            // A fault can be the cause itself, or be wrapped in an `io::Error`.
            let wrapped = cause.downcast_ref::<io::Error>().and_then(|error| error.get_ref()?.downcast_ref());
            if let Some(fault) = cause.downcast_ref::<Self>().or(wrapped) {
                return Some(Self::new(fault.kind, message + &fault.message));
            }
            message += &format!("{cause}: ");
        }
        None
    }

    /// Whether this fault shows that the data is invalid, so that the replica must not use it again. A full disk, for
    /// example, leaves the data intact.
    pub fn is_untrusted(&self) -> bool {
        matches!(self.kind, FaultKind::Corrupt | FaultKind::Diverged)
    }

    /// Whether this is only a consequence of an earlier error. After a write fails, RocksDB rejects later calls with a
    /// message that omits the cause. The result is used only to report the more helpful of the two errors.
    pub(crate) fn is_secondary(&self) -> bool {
        self.kind == FaultKind::Io && self.message.contains("Seen error")
    }
}

impl fmt::Display for Fault {
    /// Writes the message, followed by a hint for the operator if the disk is the cause.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match self.kind {
            FaultKind::NoSpace => f.write_str("; free up disk space and restart the replica"),
            FaultKind::Io => f.write_str("; check the disk and restart the replica"),
            FaultKind::Corrupt | FaultKind::Diverged | FaultKind::Incompatible => Ok(()),
        }
    }
}

impl StoreError for Fault {
    fn corrupt(message: String) -> Self {
        Self::corrupt(message)
    }
}

impl From<Fault> for io::Error {
    fn from(fault: Fault) -> Self {
        Self::other(fault)
    }
}

impl From<io::Error> for Fault {
    /// Unwraps the fault that `error` carries, if any. Any other error becomes a fault of the kind `NoSpace` or `Io`.
    fn from(error: io::Error) -> Self {
        use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
        match error.downcast::<Self>() {
            Ok(fault) => fault,
            Err(error) if matches!(error.kind(), StorageFull | FileTooLarge | QuotaExceeded) => {
                Self::new(FaultKind::NoSpace, error)
            }
            Err(error) => Self::new(FaultKind::Io, error),
        }
    }
}

impl From<&DecodeError> for Fault {
    /// A record with an unsupported version is incompatible. Any other undecodable record is corrupt.
    fn from(error: &DecodeError) -> Self {
        let is_newer = matches!(error, DecodeError::Version { .. });
        Self::new(if is_newer { FaultKind::Incompatible } else { FaultKind::Corrupt }, error)
    }
}

impl From<rocksdb::Error> for Fault {
    fn from(error: rocksdb::Error) -> Self {
        Self::from(&error)
    }
}

impl From<&rocksdb::Error> for Fault {
    /// Classifies a RocksDB error. The C API returns errors only as text, which starts with a code and ends with the
    /// system's error. Only these two ends are examined, because the middle contains paths, which could say anything.
    fn from(error: &rocksdb::Error) -> Self {
        let text: &str = error.as_ref();
        let is_full =
            ["No space left on device", "File too large", "Disk quota exceeded"].iter().any(|end| text.ends_with(end));
        let kind = match error.kind() {
            _ if is_full => FaultKind::NoSpace,
            ErrorKind::Corruption | ErrorKind::NotFound | ErrorKind::NotSupported | ErrorKind::InvalidArgument => {
                FaultKind::Corrupt
            }
            ErrorKind::IOError if text.starts_with("IO error: No such file or directory:") => FaultKind::Corrupt,
            _ => FaultKind::Io,
        };
        Self::new(kind, error)
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context;
    use rocksdb::DB;

    use super::*;

    #[test]
    fn corrupt_and_missing_files_are_corruption() {
        let directory = tempfile::tempdir().unwrap();
        drop(DB::open_default(directory.path()).unwrap());
        for current in ["nonsense", "MANIFEST-000099\n"] {
            std::fs::write(directory.path().join("CURRENT"), current).unwrap();
            let fault = Fault::from(&DB::open_default(directory.path()).unwrap_err());
            assert_eq!(fault.kind, FaultKind::Corrupt, "{fault}");
        }
    }

    #[test]
    fn the_name_of_a_directory_does_not_turn_an_error_into_corruption() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("No such file or directory: Corruption: file is too short");
        std::fs::write(&file, "").unwrap();
        let fault = Fault::from(&DB::open_default(file.join("inside")).unwrap_err());
        assert_eq!(fault.kind, FaultKind::Io, "{fault}");
    }

    #[test]
    fn a_fault_keeps_its_kind_inside_other_errors_and_a_text_has_none() {
        let wrapped = Err::<(), _>(io::Error::from(Fault::corrupt("a bit"))).context("cannot read").unwrap_err();
        assert_eq!(Fault::within(&wrapped), Some(Fault::corrupt("cannot read: a bit")));
        assert_eq!(Fault::within(&anyhow::anyhow!("{wrapped:#}")), None);
    }
}
