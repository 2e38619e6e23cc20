//! Simulates a power failure: discards unsynced data.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt::{self, Write as _},
    fs::{self, File, Metadata},
    ops::AddAssign,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use anyhow::{Context, Result};
use rand::{RngExt, rngs::StdRng};

/// Recorded instead of a size when a sync fails.
pub(super) const FAILED: &str = "failed";
/// Recorded when a sync was delayed.
pub(super) const SLOW: &str = "slow";
/// Recorded before the names in a directory.
const DIRECTORY: &str = "directory ";
/// The byte that follows the records of a write-ahead file; see `order-raft/src/raft/log_store/padding.rs`.
const PADDING: u8 = 0xff;
const SECTOR_BYTES: u64 = 512;

/// What a power failure removed.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Lost {
    /// Files that were truncated, or lost sectors.
    pub files: u64,
    pub bytes: u64,
    /// Files and directories that disappeared or got their old name back, because their directory was not synced.
    pub names: u64,
}

impl AddAssign for Lost {
    fn add_assign(&mut self, other: Self) {
        self.files += other.files;
        self.bytes += other.bytes;
        self.names += other.names;
    }
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { files, bytes, names } = self;
        write!(f, "{bytes} bytes of {files} files, {names} names")
    }
}

/// Identifies a file by its inode and creation time. The inode alone is not enough, since new files often reuse the inode of
/// a removed one.
type Identity = String;

/// A file at the time of its last sync.
#[derive(Debug, Default, Clone, Copy)]
struct SyncedFile {
    length: u64,
    /// Where its writer continued. In a write-ahead file, the rest was padding.
    offset: u64,
}

/// The synced part of each file, and the synced names in each directory.
#[derive(Debug, Default)]
struct Synced {
    files: HashMap<Identity, SyncedFile>,
    directories: HashMap<Identity, BTreeMap<String, Identity>>,
}

/// In the format of `shim.c`.
fn identity(metadata: &Metadata) -> Identity {
    let made = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    format!("{}.{}", metadata.ino(), made.unwrap_or_default().as_nanos())
}

pub(super) fn cut(records: &str, data: &Path, with_names: bool, rng: &mut StdRng) -> Result<Lost> {
    let synced = Synced::parse(records)?;
    let mut lost = Lost::default();
    if with_names {
        synced.lose_names(data, &mut lost)?;
    }
    let mut seen = HashSet::new();
    for path in files(data)? {
        let metadata = path.metadata()?;
        let file = identity(&metadata);
        let written = metadata.len();
        let synced = synced.files.get(&file).copied().unwrap_or_default();
        // Files of a checkpoint are hard links and appear twice.
        if !seen.insert(file) {
            continue;
        }
        let mut bytes =
            if written > synced.length { written - cut_file(&path, synced.length, written, rng)? } else { 0 };
        if is_write_ahead(&path) {
            bytes += lose_sectors(&path, synced, rng)?;
        }
        lost.files += u64::from(bytes > 0);
        lost.bytes += bytes;
    }
    Ok(lost)
}

/// Whether the whole content of a file and its name in its directory have been synced.
pub(super) fn is_durable(records: &str, path: &Path) -> Result<bool> {
    let Synced { files, directories } = Synced::parse(records)?;
    let (directory, name) = path.parent().zip(path.file_name()).context("expected the path of a file")?;
    let metadata = path.metadata()?;
    let file = identity(&metadata);
    let names = directories.get(&identity(&directory.metadata()?));
    let is_named = names.is_some_and(|names| names.get(&*name.to_string_lossy()) == Some(&file));
    Ok(is_named && files.get(&file).is_some_and(|synced| synced.length == metadata.len()))
}

/// Whether this is a write-ahead file of the Raft log.
pub fn is_write_ahead(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log") && path.parent().is_some_and(|it| it.ends_with("raft"))
}

/// The length of a file, without the padding of a write-ahead file. Corruption in padding has no effect.
pub fn used_length(path: &Path) -> Result<u64> {
    if !is_write_ahead(path) {
        return Ok(path.metadata()?.len());
    }
    Ok(fs::read(path)?.iter().rposition(|byte| *byte != PADDING).map_or(0, |last| last as u64 + 1))
}

/// Gives half of the unsynced sectors of a write-ahead file their earlier content: padding, or zeros where the file has
/// grown since. Returns how many bytes that were.
fn lose_sectors(path: &Path, synced: SyncedFile, rng: &mut StdRng) -> Result<u64> {
    let file = File::options().write(true).open(path)?;
    let used = used_length(path)?;
    let mut lost = 0;
    for sector in synced.offset / SECTOR_BYTES..used.div_ceil(SECTOR_BYTES) {
        let start = synced.offset.max(sector * SECTOR_BYTES);
        let end = used.min((sector + 1) * SECTOR_BYTES);
        if rng.random_bool(0.5) {
            let earlier = Vec::from_iter((start..end).map(|offset| if offset < synced.length { PADDING } else { 0 }));
            file.write_all_at(&earlier, start)?;
            lost += earlier.len() as u64;
        }
    }
    Ok(lost)
}

/// Truncates a file, in half of the cases exactly to its synced length; returns the new length.
fn cut_file(path: &Path, synced: u64, written: u64, rng: &mut StdRng) -> Result<u64> {
    let left = if rng.random_bool(0.5) { synced } else { rng.random_range(synced..=written) };
    File::options().write(true).open(path)?.set_len(left)?;
    Ok(left)
}

/// Records that mark everything in a directory as synced.
pub(super) fn records_of(data: &Path) -> Result<String> {
    let metadata = data.metadata()?;
    if !metadata.is_dir() {
        return Ok(format!("{} {length} {length}\n", identity(&metadata), length = metadata.len()));
    }
    let mut names = String::new();
    let mut below = String::new();
    for entry in fs::read_dir(data)? {
        let entry = entry?;
        write!(names, "{}/{}/", identity(&entry.metadata()?), entry.file_name().to_string_lossy())?;
        below.push_str(&records_of(&entry.path())?);
    }
    Ok(format!("{} {DIRECTORY}{names}\n{below}", identity(&metadata)))
}

/// The number of `records` before the first sync of the parent of `path` in which it had that name, for whichever file.
pub(super) fn syncs_before_name(records: &str, path: &Path) -> Result<usize> {
    let (parent, name) = path.parent().zip(path.file_name()).context("expected an absolute path")?;
    let start = format!("{} {DIRECTORY}", identity(&parent.metadata()?));
    let has_name = |line: &str| {
        line.strip_prefix(&start).and_then(parse_names).is_some_and(|it| it.contains_key(&*name.to_string_lossy()))
    };
    records.lines().position(has_name).with_context(|| format!("the name {} was never synced", path.display()))
}

impl Synced {
    /// Parses the records. Later ones replace earlier ones. After a failed sync nothing more of that file counts, since it
    /// would have a gap.
    fn parse(records: &str) -> Result<Self> {
        let mut synced = Self::default();
        let mut failed = HashSet::new();
        for line in records.lines() {
            let invalid = || format!("invalid sync record: {line}");
            let (file, what) = line.split_once(' ').with_context(invalid)?;
            if let Some(names) = what.strip_prefix(DIRECTORY) {
                synced.directories.insert(file.into(), parse_names(names).with_context(invalid)?);
            } else if what == FAILED {
                failed.insert(file);
            } else if what != SLOW && !failed.contains(file) {
                let (length, offset) = what.split_once(' ').with_context(invalid)?;
                let length = length.parse().with_context(invalid)?;
                let offset = offset.parse().with_context(invalid)?;
                synced.files.insert(file.into(), SyncedFile { length, offset });
            }
        }
        Ok(synced)
    }

    fn lose_names(&self, directory: &Path, lost: &mut Lost) -> Result<()> {
        let nothing = BTreeMap::new();
        let synced = self.directories.get(&identity(&directory.metadata()?)).unwrap_or(&nothing);
        for entry in fs::read_dir(directory)?.collect::<Result<Vec<_>, _>>()? {
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            let file = identity(&entry.metadata()?);
            let is_directory = entry.file_type()?.is_dir();
            // The name may have belonged to another file before. That one does not come back.
            if synced.contains_key(&name) {
                if is_directory {
                    self.lose_names(&path, lost)?;
                }
                continue;
            }
            lost.names += 1;
            let earlier = synced.iter().find(|(earlier, of)| **of == file && !directory.join(earlier).exists());
            match earlier {
                Some((earlier, _)) => fs::rename(path, directory.join(earlier))?,
                None if is_directory => fs::remove_dir_all(path)?,
                None => fs::remove_file(path)?,
            }
        }
        Ok(())
    }
}

/// Parses `file/name/file/name/`.
fn parse_names(line: &str) -> Option<BTreeMap<String, Identity>> {
    let mut names = BTreeMap::new();
    let mut words = line.split_terminator('/');
    while let Some(file) = words.next() {
        names.insert(words.next()?.to_owned(), file.to_owned());
    }
    Some(names)
}

/// All files below a directory, sorted by path.
pub fn files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).with_context(|| format!("cannot read {}", directory.display()))? {
            let path = entry?.path();
            if path.is_dir() { directories.push(path) } else { files.push(path) }
        }
    }
    files.sort();
    Ok(files)
}
