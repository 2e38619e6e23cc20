//! A snapshot as a directory of files, and the manifest that verifies a copy.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::anchor::Shown;

/// The maximum number of files in a snapshot manifest.
pub const SNAPSHOT_FILES_MAX: usize = 100_000;
const READ_BYTES: usize = 256 * 1024;

/// A directory that holds the files of one snapshot, without subdirectories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotDir {
    pub path: PathBuf,
}

/// The name, size and checksum of one snapshot file. A list of these is the snapshot's manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotFile {
    pub name: String,
    pub bytes: u64,
    pub crc32: u32,
}

impl SnapshotDir {
    /// The files with their sizes and checksums, sorted by name. Reads all of them, so it blocks.
    pub fn files(&self) -> io::Result<Vec<SnapshotFile>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let name =
                entry.file_name().into_string().map_err(|name| corrupt(&format!("invalid file name {name:?}")))?;
            if !entry.file_type()?.is_file() {
                return Err(corrupt(&format!("{} is not a file", entry.path().shown())));
            }
            let (bytes, crc32) = checksum(&entry.path())?;
            files.push(SnapshotFile { name, bytes, crc32 });
        }
        files.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(files)
    }

    /// Checks that the directory contains exactly the files in a manifest. Reads all of them, so it blocks.
    pub fn verify(&self, manifest: &[SnapshotFile]) -> io::Result<()> {
        let found = self.files()?;
        for expected in manifest {
            match found.iter().find(|file| file.name == expected.name) {
                None => return Err(corrupt(&format!("'{}' is missing", expected.name))),
                Some(file) if file != expected => {
                    return Err(corrupt(&format!(
                        "'{}' has {} bytes with checksum {:08x}, expected {} bytes with checksum {:08x}",
                        file.name, file.bytes, file.crc32, expected.bytes, expected.crc32
                    )));
                }
                Some(_) => {}
            }
        }
        if found.len() == manifest.len() {
            Ok(())
        } else {
            Err(corrupt(&format!("it has {} files, expected {}", found.len(), manifest.len())))
        }
    }

    /// Creates one file of a manifest that has passed [`check_manifest`]. Fails if it exists.
    pub fn create(&self, file: &SnapshotFile) -> io::Result<File> {
        File::create_new(self.path.join(&file.name))
    }

    /// Makes the files and the directory durable. Blocks.
    pub fn sync(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.path)? {
            File::open(entry?.path())?.sync_all()?;
        }
        File::open(&self.path)?.sync_all()
    }
}

/// Validates the file names in a received manifest. Call this before using any of them as a path.
pub fn check_manifest(manifest: &[SnapshotFile]) -> io::Result<()> {
    if manifest.len() > SNAPSHOT_FILES_MAX {
        return Err(corrupt(&format!("it has {} files, the maximum is {SNAPSHOT_FILES_MAX}", manifest.len())));
    }
    let mut names = BTreeSet::new();
    for SnapshotFile { name, .. } in manifest {
        let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
        if name.is_empty() || name.len() > 255 || name.starts_with('.') || !name.bytes().all(allowed) {
            return Err(corrupt(&format!("invalid file name {name:?}")));
        }
        let is_new = names.insert(name);
        if !is_new {
            return Err(corrupt(&format!("duplicate file name '{name}'")));
        }
    }
    Ok(())
}

fn corrupt(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the snapshot is corrupt: {what}"))
}

/// The size and the CRC-32 of a file.
fn checksum(path: &Path) -> io::Result<(u64, u32)> {
    let mut file = File::open(path)?;
    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = vec![0; READ_BYTES];
    let mut bytes = 0;
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok((bytes, hasher.finalize())),
            read => {
                hasher.update(&buffer[..read]);
                bytes += read as u64;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled() -> (tempfile::TempDir, SnapshotDir) {
        let directory = tempfile::TempDir::new().unwrap();
        fs::write(directory.path().join("CURRENT"), b"MANIFEST-000001\n").unwrap();
        fs::write(directory.path().join("000012.sst"), vec![3; READ_BYTES + 1]).unwrap();
        fs::write(directory.path().join("empty"), b"").unwrap();
        let dir = SnapshotDir { path: directory.path().to_owned() };
        (directory, dir)
    }

    fn error(dir: &SnapshotDir, manifest: &[SnapshotFile]) -> String {
        dir.verify(manifest).unwrap_err().to_string()
    }

    fn manifest_error(manifest: &[SnapshotFile]) -> String {
        check_manifest(manifest).unwrap_err().to_string()
    }

    #[test]
    fn a_snapshot_matches_its_own_manifest() {
        let (_directory, dir) = filled();
        let files = dir.files().unwrap();
        let sizes: Vec<_> = files.iter().map(|file| (file.name.as_str(), file.bytes)).collect();
        assert_eq!(sizes, [("000012.sst", READ_BYTES as u64 + 1), ("CURRENT", 16), ("empty", 0)]);
        dir.verify(&files).unwrap();
        check_manifest(&files).unwrap();
        dir.sync().unwrap();
    }

    #[test]
    fn verify_detects_changed_missing_and_extra_files() {
        let (_directory, dir) = filled();
        let files = dir.files().unwrap();
        fs::write(dir.path.join("CURRENT"), b"MANIFEST-000002\n").unwrap();
        assert!(error(&dir, &files).contains("'CURRENT' has 16 bytes"));
        fs::write(dir.path.join("CURRENT"), b"cut").unwrap();
        let [found, expected] = [&b"cut"[..], b"MANIFEST-000001\n"].map(crc32fast::hash);
        let both = format!("has 3 bytes with checksum {found:08x}, expected 16 bytes with checksum {expected:08x}");
        assert_eq!(error(&dir, &files), format!("the snapshot is corrupt: 'CURRENT' {both}"));
        fs::remove_file(dir.path.join("CURRENT")).unwrap();
        assert!(error(&dir, &files).contains("'CURRENT' is missing"));
        assert!(error(&dir, &files[..1]).ends_with("it has 2 files, expected 1"));
    }

    #[test]
    fn a_subdirectory_is_rejected() {
        let (_directory, dir) = filled();
        fs::create_dir(dir.path.join("inner")).unwrap();
        assert!(dir.files().unwrap_err().to_string().contains("inner is not a file"));
    }

    #[test]
    fn file_names_with_paths_are_rejected() {
        for name in ["", ".", "..", "../x", "/etc/passwd", "a/b", "a\0b", ".hidden", "a\\b", &"a".repeat(256)] {
            let file = SnapshotFile { name: name.into(), bytes: 1, crc32: 0 };
            assert_eq!(manifest_error(&[file]), format!("the snapshot is corrupt: invalid file name {name:?}"));
        }
        check_manifest(&[SnapshotFile { name: "a".repeat(255), bytes: 1, crc32: 0 }]).unwrap();
        let file = SnapshotFile { name: "a".into(), bytes: 1, crc32: 0 };
        check_manifest(std::slice::from_ref(&file)).unwrap();
        assert_eq!(manifest_error(&[file.clone(), file]), "the snapshot is corrupt: duplicate file name 'a'");
    }

    #[test]
    fn a_manifest_with_too_many_files_is_rejected() {
        let file = |number: usize| SnapshotFile { name: number.to_string(), bytes: 1, crc32: 0 };
        let files: Vec<_> = (0..=SNAPSHOT_FILES_MAX).map(file).collect();
        check_manifest(&files[1..]).unwrap();
        assert!(
            manifest_error(&files)
                .ends_with(&format!("it has {} files, the maximum is {SNAPSHOT_FILES_MAX}", files.len()))
        );
    }
}
