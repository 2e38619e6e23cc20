//! Facts about this machine, and checks before a measurement.

use std::{
    env, fs,
    io::Write as _,
    os::unix::fs::MetadataExt,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::process::BIN_DIR_VARIABLE;
use serde::Serialize;

const SYNCS: usize = 101;
/// In-memory file systems, as `stat` names them.
const IN_MEMORY: [&str; 2] = ["tmpfs", "ramfs"];

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Machine {
    /// In UTC.
    pub time: String,
    /// The project's Git revision, if this is a repository.
    pub revision: Option<String>,
    /// The directory of the measured binaries, relative to the current directory if it is inside.
    pub binaries: String,
    pub cores: usize,
    pub processor: String,
    pub kernel: String,
    /// The file system of the temporary directory.
    pub file_system: String,
    /// The median time to append a record to a file there and fsync it.
    pub sync_us: u128,
}

impl Machine {
    pub fn detect() -> Result<Self> {
        let processors = fs::read_to_string("/proc/cpuinfo")?;
        let model = processors.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
        let binaries = env::var_os(BIN_DIR_VARIABLE)
            .map_or_else(|| env::current_exe().map(|own| own.with_file_name("")), |set| Ok(set.into()))?;
        Ok(Self {
            time: output_of("date", &["-u", "+%Y-%m-%dT%H:%M:%SZ"]).context("date printed nothing")?,
            revision: output_of("git", &["describe", "--always", "--dirty"]),
            binaries: binaries.strip_prefix(env::current_dir()?).unwrap_or(&binaries).display().to_string(),
            cores: std::thread::available_parallelism()?.get(),
            processor: model.map_or("unknown", |(_, name)| name).trim().to_owned(),
            kernel: fs::read_to_string("/proc/sys/kernel/osrelease")?.trim().to_owned(),
            file_system: file_system("%T")?,
            sync_us: sync_time()?.as_micros(),
        })
    }
}

fn sync_time() -> Result<Duration> {
    let mut file = tempfile::NamedTempFile::new()?;
    let mut times = Vec::new();
    for _ in 0..SYNCS {
        let started = Instant::now();
        file.write_all(&[1; 200])?;
        file.as_file().sync_data()?;
        times.push(started.elapsed());
    }
    times.sort_unstable();
    Ok(times[SYNCS / 2])
}

/// The output of a command, if it exists and succeeds.
fn output_of(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

/// Runs `stat` with this format on the temporary directory's file system.
fn file_system(format: &str) -> Result<String> {
    let directory = env::temp_dir();
    output_of("stat", &["-f", "-c", format, &directory.to_string_lossy()])
        .with_context(|| format!("cannot use {}; set TMPDIR to another directory", directory.display()))
}

/// Rejects a temporary directory in memory, where fsync is free.
pub fn require_disk() -> Result<()> {
    let kind = file_system("%T")?;
    let directory = env::temp_dir();
    let is_disk = !IN_MEMORY.contains(&kind.as_str());
    ensure!(
        is_disk,
        "{} has the file system {kind}, which is not on a disk; set TMPDIR to a directory on a disk",
        directory.display()
    );
    Ok(())
}

pub fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0)
}

/// Returns the ids of a user and its group.
pub fn user_ids(name: &str) -> Result<(u32, u32)> {
    let id = |flag| output_of("id", &[flag, name]).and_then(|text| text.parse().ok());
    id("-u").zip(id("-g")).with_context(|| format!("unknown user '{name}'; its Debian package creates it"))
}

/// Searches `PATH` for a binary; the error names its Debian package.
pub fn find_program(name: &str, package: &str) -> Result<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&path).map(|directory| directory.join(name)).find(|path| path.is_file());
    found.with_context(|| format!("{name} not found; install it with: sudo apt-get install {package}"))
}

/// Running processes of other clusters, which would distort the results.
pub fn running_bazaars() -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().filter_map(Result::ok);
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let name = |pid: &u32| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    pids.filter(|pid| name(pid).starts_with("bazaar-")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /proc")]
    fn all_facts_of_this_machine_are_detected() {
        let machine = Machine::detect().unwrap();
        assert!(machine.cores > 0, "{machine:?}");
        assert!(machine.time.ends_with('Z') && !machine.kernel.is_empty(), "{machine:?}");
    }

    #[test]
    fn the_error_for_a_missing_program_names_its_package() {
        assert!(find_program("sh", "dash").is_ok());
        let error = find_program("no-such-program", "some-package").unwrap_err().to_string();
        assert!(error.contains("apt-get install some-package"), "{error}");
    }

    #[test]
    fn only_existing_users_have_ids() {
        assert_eq!(user_ids("root").unwrap(), (0, 0));
        assert!(user_ids("no-such-user-here").is_err());
    }
}
