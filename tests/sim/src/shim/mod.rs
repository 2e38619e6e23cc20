//! A library that is preloaded into a process (`LD_PRELOAD`) to simulate power failures, failing or slow disks, and wall
//! clocks that jump.
//!
//! It records how much of each file was synced. To simulate a power failure, a test kills the processes and truncates every
//! file to its synced length, or to a random length between that and its end. The monotonic clock is never changed, because
//! leases depend on it, see `docs/internals/leases.md`.
//!
//! Truncation matches file systems that extend a file only after its data is written (ext4 with ordered data, XFS). The
//! write-ahead files of the Raft log are overwritten, so they also lose a random subset of their unsynced sectors. Files that
//! were removed or replaced do not come back.

mod disk;
mod power;

use std::{
    fmt::Display,
    fs::{self, File, OpenOptions},
    io::ErrorKind,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;

pub(crate) use self::disk::{Effect, Writes};
pub use self::disk::{FileCall, Reads};
pub use self::power::{Lost, files, is_write_ahead, used_length};

const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/shim.so"));

/// A directory with the library, and with the control files of each process (see `preload/shim.c`).
#[derive(Debug)]
pub struct Shim {
    directory: PathBuf,
}

impl Shim {
    /// Whether this system has Linux and the GNU C library.
    pub const IS_SUPPORTED: bool = !LIBRARY.is_empty();

    /// Puts the library into `directory`, unless it is already there.
    pub fn install(directory: &Path) -> Result<Self> {
        ensure!(Self::IS_SUPPORTED, "this needs Linux with the GNU C library");
        // The dynamic linker only warns about a library that it cannot preload, so no fault would be injected.
        ensure!(
            allows_execution(directory),
            "{} is mounted with noexec; set TMPDIR to another directory",
            directory.display()
        );
        let shim = Self { directory: directory.join("shim") };
        if !shim.library().exists() {
            fs::create_dir_all(&shim.directory)?;
            fs::write(shim.library(), LIBRARY)?;
        }
        Ok(shim)
    }

    pub(crate) fn library(&self) -> PathBuf {
        self.directory.join("shim.so")
    }

    /// The environment variables that load the library into a process with this data directory.
    pub fn variables(&self, process: impl Display + Copy, data: &Path) -> Result<[String; 3]> {
        let directory = self.controls(process);
        fs::create_dir_all(&directory)?;
        for mapped in ["clock", "disk"].map(|name| directory.join(name)).into_iter().filter(|file| !file.exists()) {
            fs::write(mapped, [0; 128])?;
        }
        let set = |name: &str, path: &Path| format!("{name}={}", path.display());
        let preload = set("LD_PRELOAD", &self.library());
        ensure!(
            !preload.contains([' ', ':']),
            "{preload} cannot contain a space or a colon; set TMPDIR to another directory"
        );
        Ok([preload, set("SHIM_DIRECTORY", &directory), set("SHIM_DATA", &without_symlinks(data)?)])
    }

    fn controls(&self, process: impl Display + Copy) -> PathBuf {
        self.directory.join(process.to_string())
    }

    /// Writes a control file, or removes it if `content` is `None`.
    fn set_control(&self, process: impl Display + Copy, name: &str, content: Option<&str>) -> Result<()> {
        let file = self.controls(process).join(name);
        match content {
            Some(content) => fs::write(file, content)?,
            None => match fs::remove_file(file) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            },
        }
        Ok(())
    }

    /// Makes a process's fsyncs fail, or succeed again.
    pub fn fail_syncs(&self, process: impl Display + Copy, fail: bool) -> Result<()> {
        self.set_control(process, "fail", fail.then_some(""))
    }

    /// Sets or clears a process's fsync delay.
    pub fn slow_syncs(&self, process: impl Display + Copy, milliseconds: Option<u64>) -> Result<()> {
        self.set_control(process, "slow", milliseconds.map(|it| it.to_string()).as_deref())
    }

    /// Makes hard link creation fail in a process.
    pub fn refuse_links(&self, process: impl Display + Copy) -> Result<()> {
        self.set_control(process, "nolinks", Some(""))
    }

    /// Makes thread creation fail in a process.
    pub fn refuse_threads(&self, process: impl Display + Copy) -> Result<()> {
        self.set_control(process, "nothreads", Some(""))
    }

    /// Shifts a process's wall clock.
    pub fn set_clock(&self, process: impl Display + Copy, seconds: i64) -> Result<()> {
        let clock = OpenOptions::new().write(true).open(self.controls(process).join("clock"))?;
        Ok(clock.write_all_at(&(seconds * 1_000_000_000).to_ne_bytes(), 0)?)
    }

    /// How often a process has read a shifted wall clock.
    pub fn shifted_reads(&self, process: impl Display + Copy) -> Result<i64> {
        let mut reads = [0; 8];
        File::open(self.controls(process).join("clock"))?.read_exact_at(&mut reads, 8)?;
        Ok(i64::from_ne_bytes(reads))
    }

    /// How many syncs of a process were delayed.
    pub fn slow_sync_count(&self, process: impl Display + Copy) -> Result<usize> {
        Ok(self.sync_records(process)?.lines().filter(|line| line.ends_with(power::SLOW)).count())
    }

    /// How many syncs of a process came before the one that made the name of `path` durable. Fails if there was none.
    pub fn syncs_before_name(&self, process: impl Display + Copy, path: &Path) -> Result<usize> {
        power::syncs_before_name(&self.sync_records(process)?, path)
    }

    fn sync_records(&self, process: impl Display + Copy) -> Result<String> {
        match fs::read_to_string(self.controls(process).join("synced")) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
            records => Ok(records?),
        }
    }

    /// Removes what a killed process had not synced. Each file is truncated to a length between its synced length and its end.
    /// With `with_names`, files that were created or renamed since the last sync of their directory disappear or get
    /// their old name back: POSIX guarantees no more, although most file systems do.
    pub fn cut_power(
        &self,
        process: impl Display + Copy,
        data: &Path,
        with_names: bool,
        rng: &mut StdRng,
    ) -> Result<Lost> {
        let lost = power::cut(&self.sync_records(process)?, data, with_names, rng)?;
        self.sync_all(process, data)?;
        Ok(lost)
    }

    /// Whether a power failure would leave a file of this process whole and under its name.
    pub fn is_durable(&self, process: impl Display + Copy, file: &Path) -> Result<bool> {
        power::is_durable(&self.sync_records(process)?, file)
    }

    /// Marks everything in `data` as synced.
    pub(crate) fn sync_all(&self, process: impl Display + Copy, data: &Path) -> Result<()> {
        Ok(fs::write(self.controls(process).join("synced"), power::records_of(data)?)?)
    }
}

/// Whether libraries can be loaded from a directory, which the mount option `noexec` forbids.
#[cfg(target_os = "linux")]
pub(crate) fn allows_execution(directory: &Path) -> bool {
    rustix::fs::statvfs(directory).is_ok_and(|disk| !disk.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC))
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn allows_execution(_: &Path) -> bool {
    true
}

/// Normalizes a path as `/proc/self/fd` does, which is how the library recognizes a watched file. It need not exist
/// yet.
fn without_symlinks(path: &Path) -> Result<PathBuf> {
    path.canonicalize().or_else(|_| {
        let (parent, name) = path.parent().zip(path.file_name()).context("expected an absolute path")?;
        Ok(without_symlinks(parent)?.join(name))
    })
}
