//! Deterministic simulation testing: runs the four unmodified binaries under faults, in virtual time, reproducibly from
//! a seed (ADR 0024).
//!
//! - The `kernel` owns the time and the network, and runs one thread of one process at a time. It does that through a
//!   library that is preloaded into each process, in `preload/`. The binaries contain no simulation code.
//! - The `driver` is the test. It is the first simulated process, and an ordinary binary too: it starts a cluster,
//!   runs clients, injects faults, and checks the rules.
//! - The [`shim`] injects disk and wall-clock faults. Chaos uses it too.

mod driver;
mod kernel;
pub mod shim;

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use rustix::fs::statvfs;
use tempfile::TempDir;

pub use self::driver::{Fault, Options, Summary, drive};
use self::kernel::{
    Kernel,
    call::{Host, Program},
};

/// The driver's log of a run, in its directory.
const STORY: &str = "story.log";
/// The binaries that the driver starts.
const BINARIES: [&str; 4] = ["bazaar", "bazaar-catalog", "bazaar-frontend", "bazaar-order-raft"];
/// Leaves space for many runs in parallel. A disk that really fills up would be a fault that no seed injected.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// A completed run.
#[derive(Debug)]
pub struct Run {
    /// Its coverage, or the violated rule.
    pub verdict: Result<Summary, String>,
    /// The faults and phases, with their times.
    pub story: String,
    /// Equal for two runs only if all processes have sent the same bytes at the same times.
    pub trace: String,
    pub simulated: Duration,
    /// The logs and data of all processes.
    pub directory: TempDir,
}

/// The seed with which the simulation or chaos starts. A run with a time limit is a search for new bugs, so it must not
/// repeat the seeds of earlier runs.
pub fn first_seed(given: Option<u64>, has_time_limit: bool) -> u64 {
    given.unwrap_or_else(|| if has_time_limit { rand::random::<u32>().into() } else { 1 })
}

/// Runs one seed. `simulator` is the `bazaar-sim` binary.
///
/// # Errors
/// If the simulation itself fails. A broken rule is in [`Run::verdict`].
pub fn run(simulator: &Path, options: &Options) -> Result<Run> {
    let directory = create_run_directory(simulator)?;
    let driver = Program {
        host: Host::DRIVER,
        path: simulator.to_owned(),
        arguments: vec!["--drive".into(), serde_json::to_string(options)?],
        variables: Vec::new(),
        output: PathBuf::from(STORY),
        restart_reasons: Vec::new(),
    };
    let binaries = BINARIES.map(|name| options.bin_dir.join(name));
    let ended = Kernel::run(options.seed, directory.path(), &driver, &binaries);
    let story = fs::read_to_string(directory.path().join(STORY)).unwrap_or_default();
    // Hints name the configuration, whose directory is the only thing that differs between two runs of a seed.
    let story = story.replace(&*directory.path().to_string_lossy(), ".");
    let failed = || format!("the simulation of seed {} failed after:\n{story}", options.seed);
    let ended = ended.with_context(failed)?;
    let verdict = fs::read(directory.path().join(driver::VERDICT)).with_context(failed)?;
    let mut verdict: Result<Summary, String> = serde_json::from_slice(&verdict)?;
    if let Ok(summary) = &mut verdict {
        summary.counts.insert("partial writes".into(), ended.partial_writes);
    }
    Ok(Run { verdict, story, trace: ended.trace, simulated: ended.simulated, directory })
}

/// Only one thread of a run works at a time, and a context switch is much faster within a core. Children inherit this.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub fn use_one_core(job: usize) {
    #[cfg(target_os = "linux")]
    if let Ok(allowed) = rustix::thread::sched_getaffinity(None) {
        let cores: Vec<usize> = (0..rustix::thread::CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)).collect();
        let mut one = rustix::thread::CpuSet::new();
        // The OS starts a process on the least busy core, so concurrent simulators get different ones.
        static FIRST: std::sync::OnceLock<usize> = std::sync::OnceLock::new();
        let first = FIRST.get_or_init(rustix::thread::sched_getcpu);
        one.set(cores[(cores.partition_point(|core| core < first) + job) % cores.len()]);
        let _ = rustix::thread::sched_setaffinity(None, &one);
    }
}

/// Creates the directory for the data and the preloaded libraries of one run.
///
/// A run writes many small files and needs no real disk, so memory is the first choice. But containers have a tiny
/// `/dev/shm` with `noexec`, and hardened hosts mount `/tmp` with `noexec` too. The simulator's own directory is the last
/// resort, because it evidently allows execution.
fn create_run_directory(simulator: &Path) -> Result<TempDir> {
    let candidates = ["/dev/shm".into(), env::temp_dir(), simulator.with_file_name("")];
    let has_room = |path: &Path| statvfs(path).is_ok_and(|disk| disk.f_bavail * disk.f_frsize >= FREE_BYTES_MIN);
    let mut suitable = candidates.iter().filter(|path| shim::allows_execution(path) && has_room(path));
    // The processes see their directory without symbolic links, and `run` must recognize it in their output.
    suitable.find_map(|path| TempDir::with_prefix_in("bazaar-sim-", path.canonicalize().ok()?).ok()).with_context(
        || {
            format!(
                "the simulation needs a writable directory that has {} MiB free and is not mounted with noexec; \
             set TMPDIR to one (tried {candidates:?})",
                FREE_BYTES_MIN >> 20
            )
        },
    )
}
