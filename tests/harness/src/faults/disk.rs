//! File systems for disk faults, and operations on whole directories.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read as _},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Result, bail, ensure};
pub use bazaar_sim::shim::{files, is_write_ahead, used_length};

/// A small file system, mounted on one directory until this is dropped.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Creates the directory and mounts a file system of this size on it.
    pub fn mount(directory: &Path, mebibytes: u64) -> Result<Self> {
        fs::create_dir(directory)?;
        let size = format!("size={mebibytes}m");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(directory).output()?;
        let errors = String::from_utf8_lossy(&mounted.stderr);
        ensure!(mounted.status.success(), "cannot mount a file system, which needs root: {}", errors.trim());
        Ok(Self(directory.to_owned()))
    }

    /// The space that is neither written nor reserved.
    pub fn free_bytes(&self) -> Result<u64> {
        let disk = rustix::fs::statvfs(&self.0)?;
        Ok(disk.f_bavail * disk.f_frsize)
    }

    /// Writes a file that fills the currently free space. A replica releases its reserve when it notices that. Writing
    /// until the disk is full would take the reserve too, but only on a slow machine.
    pub fn fill(&self) -> Result<Ballast> {
        let path = self.0.join("incoming").join("ballast");
        let mut file = File::create(&path)?;
        match io::copy(&mut io::repeat(0).take(self.free_bytes()?), &mut file) {
            Err(error) if error.kind() != ErrorKind::StorageFull => bail!("cannot fill the disk: {error}"),
            _ => Ok(Ballast { path }),
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily, since processes may still have files open.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// A file that fills a disk. Dropping it removes the file.
#[derive(Debug)]
pub struct Ballast {
    path: PathBuf,
}

impl Drop for Ballast {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Copies a directory recursively.
pub fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    ensure!(Command::new("cp").arg("-a").args([from, to]).status()?.success(), "cannot copy {}", from.display());
    Ok(())
}

/// Removes the contents of a directory, but not the directory itself, since a disk may be mounted on it.
pub fn empty_directory(directory: &Path) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path())? } else { fs::remove_file(entry.path())? }
    }
    Ok(())
}
