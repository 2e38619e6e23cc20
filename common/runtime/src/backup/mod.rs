//! The format of backup files.
//!
//! A backup is a snapshot of one replica's state, which is a directory of database files, packed into a single file. It
//! may sit on a disk for years or travel through a pipe. So it is written and read in one pass, and it carries its own
//! checksums.
//!
//! ```text
//! header   "BAZAARBK", format (u32), length of the manifest (u32), manifest (JSON), CRC-32 of all these (u32)
//! files    the content of each file, in the order of the manifest, which has their sizes and CRC-32
//! trailer  BLAKE3 of header and files (32 bytes)
//! ```
//!
//! Numbers are big-endian. The trailer detects any corruption, and the other checksums locate it. If one bit of the
//! second file flips, for example, the reader stops after that file and names it in the error.
//!
//! [`Archive`] produces a backup, and [`read_archive`] verifies and unpacks one. The reader checks all file names
//! before it creates a file, so a forged backup cannot write outside the target directory.

pub mod overdue;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeSet, VecDeque},
    fs::File,
    io::{self, Cursor, Read, Write},
    os::fd::AsFd as _,
    path::Path,
};

use bazaar_protocol::{LogPosition, ReplicaId};
use bazaar_shop::Timestamp;
use serde::{Deserialize, Serialize};

use crate::storage::snapshot_dir::{SnapshotDir, SnapshotFile, check_manifest};

/// The magic bytes at the start of every backup file.
pub const MAGIC: [u8; 8] = *b"BAZAARBK";
/// The file name that selects stdin for reading a backup, or stdout for writing one.
pub const STANDARD_STREAM: &str = "-";
const FORMAT: u32 = 1;
/// The maximum manifest size for reads and writes, enough for a snapshot with the maximum number of files.
const MANIFEST_BYTES_MAX: u32 = 64 * 1024 * 1024;
const READ_BYTES: usize = 256 * 1024;

/// The table of contents of a backup: where and when it was taken, and which files it contains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub cluster_id: String,
    /// The replica that wrote the backup.
    pub replica: ReplicaId,
    /// Term of the last applied log entry.
    pub term: u64,
    /// Index of the last applied log entry.
    pub index: u64,
    /// The number of orders.
    pub orders: u64,
    /// The digest over all orders, in hexadecimal.
    pub digest: String,
    /// Seconds since 1970, by the replica's clock.
    pub taken_unix_s: u64,
    /// The format of the replica's data directory.
    pub data_format: u32,
    /// The files of the state database.
    pub files: Vec<SnapshotFile>,
}

/// A backup with verified checksums.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Verified {
    #[serde(flatten)]
    pub manifest: Manifest,
    /// The size of the file.
    pub bytes: u64,
    /// The BLAKE3 checksum in the trailer, in hexadecimal.
    pub checksum: String,
}

/// The report of a restore, which creates a new cluster from the data of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    pub cluster_id: String,
    pub replicas: Vec<ReplicaId>,
    /// The id of the old cluster. The fields `term`, `index`, `orders` and `digest` also describe the old cluster, and
    /// have the same meaning as in a [`Manifest`].
    pub from_cluster_id: String,
    pub term: u64,
    pub index: u64,
    pub orders: u64,
    pub digest: String,
}

/// The report of a recovery, which creates a new cluster from the data directories of stopped replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovered {
    #[serde(flatten)]
    pub restored: Restored,
    /// Whether the new cluster is certain to have every operation that the old one acknowledged.
    pub complete: bool,
    /// The data directories that were read, starting with the one with the newest log.
    pub sources: Vec<RecoverySource>,
    /// States, log entries and directories that were not used, each with the reason.
    pub skipped: Vec<String>,
    /// The voters of the old cluster for which no intact log was read.
    pub unread_voters: BTreeSet<ReplicaId>,
    /// The position of the newest log entry that any source knows of, if the recovery could not reach that entry.
    /// `None` if the recovery reached it.
    pub lost_through: Option<LogPosition>,
    /// The number of orders that a source knew to be committed.
    pub committed_orders: u64,
    pub last_order_time: Option<Timestamp>,
}

/// A data directory read during recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoverySource {
    pub directory: String,
    pub replica: Option<ReplicaId>,
    /// The last log entry that can be read from this directory.
    pub log_end: Option<LogPosition>,
    /// What is wrong with this directory, if its log may have had more entries than can be read.
    pub corruption: Option<String>,
}

/// Why a backup could not be read or unpacked.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("not a bazaar backup")]
    Foreign,
    #[error("backup format {0} is not supported; this version reads format {FORMAT}")]
    OtherFormat(u32),
    #[error("truncated: the file ends in {0}")]
    Truncated(String),
    #[error("corrupt: {0}")]
    Corrupt(String),
    #[error("cannot read the file: {0}")]
    Unreadable(io::Error),
    #[error("cannot write the restored files: {0}")]
    Unwritable(io::Error),
}

/// The source of the files in a backup.
pub trait Files {
    type File: Read;

    /// Opens one of the files that the manifest lists.
    fn open(&mut self, file: &SnapshotFile) -> io::Result<Self::File>;
}

impl Files for SnapshotDir {
    type File = File;

    fn open(&mut self, file: &SnapshotFile) -> io::Result<File> {
        File::open(self.path.join(&file.name))
    }
}

/// The destination of the files in a backup.
pub trait Sink {
    type File: Write;

    /// Creates a file. Its name is unique and contains no path separators.
    fn create(&mut self, file: &SnapshotFile) -> io::Result<Self::File>;
}

impl Sink for SnapshotDir {
    type File = File;

    fn create(&mut self, file: &SnapshotFile) -> io::Result<File> {
        File::create_new(self.path.join(&file.name))
    }
}

/// A destination that discards all files. Use it to verify a backup without unpacking it.
#[derive(Debug)]
pub struct NullSink;

impl Sink for NullSink {
    type File = io::Sink;

    fn create(&mut self, _file: &SnapshotFile) -> io::Result<io::Sink> {
        Ok(io::sink())
    }
}

/// Reading from an `Archive` produces the bytes of the backup file. One source file is open at a time.
#[derive(Debug)]
pub struct Archive<F: Files> {
    files: F,
    remaining: VecDeque<SnapshotFile>,
    part: Part<F::File>,
    hasher: blake3::Hasher,
}

/// The part of the backup file that an [`Archive`] is currently producing.
#[derive(Debug)]
enum Part<R> {
    Header(Cursor<Vec<u8>>),
    File(io::Take<R>),
    Trailer(Cursor<Vec<u8>>),
}

impl<F: Files> Archive<F> {
    /// Prepares a backup of the files that `manifest` lists. Fails if a file name is invalid or the manifest is too
    /// large.
    pub fn new(manifest: &Manifest, files: F) -> io::Result<Self> {
        check_manifest(&manifest.files)?;
        Ok(Self {
            files,
            remaining: manifest.files.iter().cloned().collect(),
            part: Part::Header(Cursor::new(header(manifest)?)),
            hasher: blake3::Hasher::new(),
        })
    }

    /// Advances to the next file, or to the trailer after the last file. Fails if the previous file was shorter than
    /// the manifest says.
    fn next_part(&mut self) -> io::Result<Part<F::File>> {
        if let Part::File(file) = &self.part
            // `limit` is the number of bytes that the manifest declares, but that were not read.
            && file.limit() > 0
        {
            let message = format!("a file shrank by {} bytes while being read", file.limit());
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, message));
        }
        match self.remaining.pop_front() {
            Some(file) => Ok(Part::File(self.files.open(&file)?.take(file.bytes))),
            None => Ok(Part::Trailer(Cursor::new(self.hasher.finalize().as_bytes().to_vec()))),
        }
    }
}

impl<F: Files> Read for Archive<F> {
    /// Produces the next bytes of the backup: the header, then each file, then the trailer. All bytes before the
    /// trailer are also hashed, because the trailer is their checksum.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() {
            let read = match &mut self.part {
                Part::Header(header) => header.read(buffer)?,
                Part::File(file) => file.read(buffer)?,
                Part::Trailer(trailer) => return trailer.read(buffer),
            };
            if read > 0 {
                self.hasher.update(&buffer[..read]);
                return Ok(read);
            }
            self.part = self.next_part()?;
        }
        Ok(0)
    }
}

/// Encodes the header of a backup file, including its checksum.
fn header(manifest: &Manifest) -> io::Result<Vec<u8>> {
    let manifest = serde_json::to_vec(manifest).expect("a manifest is plain JSON");
    let length = u32::try_from(manifest.len()).ok().filter(|length| *length <= MANIFEST_BYTES_MAX);
    let length = length.ok_or_else(|| io::Error::other("the backup manifest is too large"))?;
    let mut header = [&MAGIC[..], &FORMAT.to_be_bytes(), &length.to_be_bytes(), &manifest].concat();
    let crc32 = crc32fast::hash(&header);
    header.extend_from_slice(&crc32.to_be_bytes());
    Ok(header)
}

/// Opens a backup file, or stdin for [`STANDARD_STREAM`].
pub fn open_backup(path: &Path) -> io::Result<File> {
    if path.as_os_str() == STANDARD_STREAM {
        Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
    } else {
        File::open(path)
    }
}

/// Reads and verifies a backup, and writes its files to `sink`. If this fails, the written files must not be used.
pub fn read_archive<S: Sink>(input: impl Read, sink: &mut S) -> Result<Verified, ArchiveError> {
    let mut input = Input { inner: input, hasher: blake3::Hasher::new(), bytes: 0 };
    let manifest = read_header(&mut input)?;
    let mut buffer = vec![0; READ_BYTES];
    for file in &manifest.files {
        read_file(&mut input, file, sink, &mut buffer)?;
    }
    let expected = input.hasher.finalize();
    let mut trailer = [0; blake3::OUT_LEN];
    input.read_all(&mut trailer, "the final checksum")?;
    if trailer != *expected.as_bytes() {
        return Err(ArchiveError::Corrupt("final checksum mismatch".into()));
    }
    // Try to read one more byte, to check that the input ends here.
    if input.read_some(&mut [0])? > 0 {
        return Err(ArchiveError::Corrupt("trailing bytes after the final checksum".into()));
    }
    Ok(Verified { manifest, bytes: input.bytes, checksum: expected.to_hex().to_string() })
}

/// Reads and checks the header of a backup, and returns its manifest. The files after the header are not verified.
pub fn read_manifest(input: impl Read) -> Result<Manifest, ArchiveError> {
    read_header(&mut Input { inner: input, hasher: blake3::Hasher::new(), bytes: 0 })
}

/// Reads the header, and checks its format, its checksum and the file names in its manifest.
fn read_header(input: &mut Input<impl Read>) -> Result<Manifest, ArchiveError> {
    let mut magic = [0; MAGIC.len()];
    let found = input.read_up_to(&mut magic)?;
    // Compare only the bytes that exist, so that a very short backup is reported as truncated rather than as the wrong
    // file type.
    if magic[..found] != MAGIC[..found] {
        return Err(ArchiveError::Foreign);
    }
    if found < magic.len() {
        return Err(truncated_header());
    }
    let format = input.read_u32()?;
    let length = input.read_u32()?;
    if format != FORMAT {
        return Err(ArchiveError::OtherFormat(format));
    }
    if length > MANIFEST_BYTES_MAX {
        return Err(ArchiveError::Corrupt("the manifest is too large".into()));
    }
    let mut text = Vec::new();
    // `length` may be corrupt, so allocate memory only for bytes that exist.
    let read = input.by_ref().take(length.into()).read_to_end(&mut text).map_err(ArchiveError::Unreadable)?;
    if read < length as usize {
        return Err(truncated_header());
    }
    let header = [&MAGIC[..], &format.to_be_bytes(), &length.to_be_bytes(), &text].concat();
    if input.read_u32()? != crc32fast::hash(&header) {
        return Err(ArchiveError::Corrupt("header checksum mismatch".into()));
    }
    let corrupt = |error: &dyn std::error::Error| ArchiveError::Corrupt(format!("invalid manifest: {error}"));
    let manifest: Manifest = serde_json::from_slice(&text).map_err(|error| corrupt(&error))?;
    check_manifest(&manifest.files).map_err(|error| corrupt(&error))?;
    Ok(manifest)
}

/// Copies the next file of the backup to `sink`, and checks its size and checksum against the manifest.
fn read_file<S: Sink>(
    input: &mut Input<impl Read>,
    file: &SnapshotFile,
    sink: &mut S,
    buffer: &mut [u8],
) -> Result<(), ArchiveError> {
    let mut output = sink.create(file).map_err(ArchiveError::Unwritable)?;
    let mut hasher = crc32fast::Hasher::new();
    let mut remaining = file.bytes;
    while remaining > 0 {
        let length = usize::try_from(remaining).unwrap_or(usize::MAX).min(buffer.len());
        let read = input.read_some(&mut buffer[..length])?;
        if read == 0 {
            return Err(ArchiveError::Truncated(format!(
                "file '{}', of which {remaining} bytes are missing",
                file.name
            )));
        }
        hasher.update(&buffer[..read]);
        output.write_all(&buffer[..read]).map_err(ArchiveError::Unwritable)?;
        remaining -= read as u64;
    }
    output.flush().map_err(ArchiveError::Unwritable)?;
    if hasher.finalize() == file.crc32 {
        Ok(())
    } else {
        Err(ArchiveError::Corrupt(format!("checksum mismatch in file '{}'", file.name)))
    }
}

fn truncated_header() -> ArchiveError {
    ArchiveError::Truncated("the header".into())
}

/// Counts and hashes the bytes that are read.
struct Input<R> {
    inner: R,
    hasher: blake3::Hasher,
    bytes: u64,
}

impl<R: Read> Read for Input<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        self.bytes += read as u64;
        Ok(read)
    }
}

impl<R: Read> Input<R> {
    /// Reads some bytes into `buffer` and returns the count, which is 0 at the end of the input.
    fn read_some(&mut self, buffer: &mut [u8]) -> Result<usize, ArchiveError> {
        loop {
            match self.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result.map_err(ArchiveError::Unreadable),
            }
        }
    }

    /// Reads until `buffer` is full or the input ends, and returns the number of bytes read.
    fn read_up_to(&mut self, buffer: &mut [u8]) -> Result<usize, ArchiveError> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.read_some(&mut buffer[filled..])? {
                0 => break,
                read => filled += read,
            }
        }
        Ok(filled)
    }

    /// Fills `buffer` completely. On early EOF, the error mentions `part`.
    fn read_all(&mut self, buffer: &mut [u8], part: &str) -> Result<(), ArchiveError> {
        let found = self.read_up_to(buffer)?;
        if found == buffer.len() { Ok(()) } else { Err(ArchiveError::Truncated(part.into())) }
    }

    /// Reads one big-endian integer from the header.
    fn read_u32(&mut self) -> Result<u32, ArchiveError> {
        let mut bytes = [0; 4];
        self.read_all(&mut bytes, "the header")?;
        Ok(u32::from_be_bytes(bytes))
    }
}
