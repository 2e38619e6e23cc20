//! Simulates a cloud for the `zones` rows: each server has a network disk and its own availability zone.
//!
//! A disk is a real ext4 file system with a journal, on a device that delays each read and write. A delay for each fsync
//! would be simpler, but would hide that one fsync can need several writes, one after the other.
//!
//! Clients stay next to their HTTP server, because their distance would add the same time to both systems. pgbench has
//! no such server, and is one round trip from PostgreSQL.

use std::{
    fs::{self, DirBuilder, File},
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown, symlink},
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    faults::zones::{self, NearPort},
    process::Process,
    wait::POLL_INTERVAL,
};
use tempfile::TempDir;

use super::{child, machine::find_program};

/// The latency added to each round trip between servers, and to each read and write of a disk.
pub const DELAY_MS: u64 = 1;
/// The size of a disk. Its image is sparse.
const DISK_BYTES: u64 = 8 << 30;
/// How many reads and writes a disk serves at the same time.
const QUEUE_DEPTH: &str = "16";
const CALL_MAX: Duration = Duration::from_secs(60);

static IS_ENTERED: AtomicBool = AtomicBool::new(false);

/// Adds the delays for this thread and all processes that it starts from now on.
///
/// # Errors
/// Without root, or without one of the tools that build a disk.
pub async fn enter() -> Result<()> {
    zones::separate(Duration::from_millis(DELAY_MS))?;
    // In a mount namespace of its own, even a run that is killed leaves nothing mounted.
    #[cfg(target_os = "linux")]
    #[expect(deprecated, reason = "`unshare` is unsafe only with `FILES`, which we do not pass")]
    rustix::thread::unshare(rustix::thread::UnshareFlags::NEWNS)?;
    call("mount", "mount", &["--make-rprivate", "/"]).await?;
    // Try it now, so that a machine without FUSE or loop devices skips these rows.
    Disk::mount().await.context("cannot build a simulated disk")?;
    IS_ENTERED.store(true, Ordering::Relaxed);
    Ok(())
}

/// Whether the delays apply.
pub fn is_entered() -> bool {
    IS_ENTERED.load(Ordering::Relaxed)
}

/// Lets clients reach this port without a delay, for as long as the result is kept.
pub fn near_clients(port: u16) -> Result<Option<NearPort>> {
    is_entered().then(|| NearPort::new(port)).transpose()
}

/// After [`enter`], gives each of these new data directories a disk of its own. They become links to empty directories,
/// which have the same owner as their parent. Keep the result until the servers have exited.
pub async fn disks_for(directories: impl IntoIterator<Item = PathBuf>) -> Result<Vec<Disk>> {
    let mut disks = Vec::new();
    for directory in directories.into_iter().filter(|_| is_entered()) {
        let disk = Disk::mount().await?;
        let data = disk.directory.path().join("mounted/data");
        let parent = directory.parent().context("a data directory has a parent")?.metadata()?;
        DirBuilder::new().mode(0o700).create(&data)?;
        chown(&data, Some(parent.uid()), Some(parent.gid()))?;
        symlink(data, directory)?;
        disks.push(disk);
    }
    Ok(disks)
}

/// A simulated network disk. nbdkit serves an image file with delays, nbdfuse shows that as a file again, and a loop
/// device turns this file into a disk. The kernel's own NBD client would be more direct, but many kernels lack it.
#[derive(Debug)]
pub struct Disk {
    // Fields are dropped in this order: the processes must exit before their directory is removed.
    processes: Vec<Process>,
    directory: TempDir,
}

impl Disk {
    async fn mount() -> Result<Self> {
        let mut disk = Self { processes: Vec::new(), directory: TempDir::new()? };
        // PostgreSQL runs as another user.
        fs::set_permissions(disk.directory.path(), fs::Permissions::from_mode(0o755))?;
        let [image, socket, fuse, file, mounted] = ["image", "socket", "fuse", "fuse/disk", "mounted"]
            .map(|name| disk.directory.path().join(name).to_string_lossy().into_owned());
        fs::create_dir(&fuse)?;
        fs::create_dir(&mounted)?;
        File::create(&image)?.set_len(DISK_BYTES)?;
        // By default, the kernel would initialize the file system in the background, during the measurement.
        let eager = "lazy_itable_init=0,lazy_journal_init=0";
        call("mkfs.ext4", "e2fsprogs", &["-q", "-O", "has_journal", "-E", eager, &image]).await?;

        let delays = [format!("delay-read={DELAY_MS}ms"), format!("delay-write={DELAY_MS}ms")];
        let server = ["--foreground", "--unix", &socket, "--filter=fua", "--filter=delay", "file", &image];
        // Like a cloud volume, the disk has no cache to flush.
        let settings = ["fuamode=discard", &delays[0], &delays[1]];
        disk.serve("nbdkit", "nbdkit", &[&server[..], &settings].concat(), &socket).await?;
        disk.serve("nbdfuse", "libnbd-bin", &["--connections", QUEUE_DEPTH, &file, "--unix", &socket], &file).await?;

        // The kernel frees this loop device with the mount, however the run ends.
        call("mount", "mount", &["-o", "loop", &file, &mounted]).await?;
        let device = call("findmnt", "util-linux", &["--noheadings", "--output", "SOURCE", &mounted]).await?;
        // Otherwise the page cache would hide the delays.
        call("losetup", "mount", &["--direct-io=on", device.trim()]).await?;
        Ok(disk)
    }

    /// Starts a program from this Debian package, and waits until it has created the file `created`.
    async fn serve(&mut self, program: &str, package: &str, arguments: &[&str], created: &str) -> Result<()> {
        let log = self.directory.path().join(format!("{program}.log"));
        // A real disk does not wait for the servers' CPU.
        let mut wrapper = child::wrapper(None);
        wrapper.extend(["nice", "-n", "-20"].map(str::to_owned));
        let mut process = child::start(&wrapper, &find_program(program, package)?, arguments, &log)?;
        let deadline = Instant::now() + CALL_MAX;
        while !Path::new(created).exists() {
            let is_starting = process.try_wait()?.is_none() && Instant::now() < deadline;
            ensure!(is_starting, "{program} did not start: {}", process.output().trim());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // Dropped first, because it uses the earlier one.
        self.processes.insert(0, process);
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        for name in ["mounted", "fuse"] {
            // Lazily, because a server's child process may not have exited yet. This fails for what was never mounted.
            let _ = Command::new("umount").arg("--lazy").arg(self.directory.path().join(name)).output();
        }
    }
}

/// Runs a program from this Debian package, and returns its output.
async fn call(program: &str, package: &str, arguments: &[&str]) -> Result<String> {
    child::succeeds(&child::wrapper(None), &find_program(program, package)?, arguments, CALL_MAX).await
}
