//! A child process whose output goes to a log file.

use std::{
    env,
    ffi::OsStr,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::{
    ctrl_c,
    unix::{SignalKind, signal},
};

use crate::{
    project,
    wait::{POLL_INTERVAL, WAIT_MAX},
};

/// The binaries that tests start.
const BINARIES: [&str; 5] = ["bazaar", "bazaar-catalog", "bazaar-frontend", "bazaar-order-raft", "bazaar-sim"];
/// The scripts set this variable to the directory with the binaries that they just built. It saves a Cargo invocation
/// in each test process, and lets the benchmarks measure another build.
pub const BIN_DIR_VARIABLE: &str = "BAZAAR_TEST_BIN_DIR";

/// Path of a workspace binary. In a test, the first call builds the binaries from the current sources, with
/// the profile of the test.
///
/// # Panics
/// If the build fails.
pub fn binary(name: &str) -> PathBuf {
    static DIRECTORY: LazyLock<Result<PathBuf>> = LazyLock::new(|| {
        if let Some(built) = env::var_os(BIN_DIR_VARIABLE) {
            return Ok(project().join(built).canonicalize()?);
        }
        let own = env::current_exe()?;
        let directory = own.parent().context("a binary has a parent directory")?;
        // Tools such as chaos are next to the binaries, and their scripts have built both.
        if directory.join(BINARIES[0]).exists() {
            return Ok(directory.into());
        }
        refuse_settings()?;
        // The path of the running binary does not reveal the profile: examples in doc comments are in a temporary
        // directory.
        let build = Path::new(env!("OUT_DIR")).ancestors().find(|directory| directory.ends_with("build"));
        let bin_dir = build.and_then(Path::parent).context("OUT_DIR is not below a directory 'build'")?;
        build_binaries(bin_dir)?;
        Ok(bin_dir.into())
    });
    DIRECTORY.as_ref().unwrap_or_else(|error| panic!("cannot prepare the binaries: {error:#}")).join(name)
}

/// The binaries inherit the environment, so a setting such as `BAZAAR_URL` could send a test's trades to a real
/// cluster, and `RUST_LOG` could hide a log line for which a test waits.
fn refuse_settings() -> Result<()> {
    match env::vars_os().find(|(name, _)| name.as_encoded_bytes().starts_with(b"BAZAAR_") || name == "RUST_LOG") {
        Some((name, _)) => bail!("{} is set; unset it, or use scripts/test, which ignores it", name.display()),
        None => Ok(()),
    }
}

/// Builds the binaries into a directory such as `target/debug`. For a test, Cargo builds only the binaries of the
/// test's own package, so without this the test would run old binaries or find none.
fn build_binaries(directory: &Path) -> Result<()> {
    let name = directory.file_name().context("the directory has no name")?;
    let mut cargo = Command::new(env!("CARGO"));
    cargo
        .current_dir(project())
        .args(["build", "--locked", "--workspace"])
        .args(BINARIES.map(|name| format!("--bin={name}")));
    cargo.arg("--profile").arg(if name == "debug" { "dev".as_ref() } else { name });
    cargo.arg("--target-dir").arg(directory.parent().context("the directory has no parent")?);
    // Cargo set these for the test. Some build scripts watch them, so their crates would be recompiled.
    for (name, _) in env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            cargo.env_remove(name);
        }
    }
    let output = cargo.output().context("cannot start cargo")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Looks up a binary in `PATH`.
pub fn program(name: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|directory| directory.join(name)).find(|file| file.is_file())
}

/// Sends a signal by its name without `SIG`, such as `TERM`. After `STOP`, waits until the process is suspended.
pub fn send_signal(process: u32, name: &str) -> Result<()> {
    let signal = match name {
        "CONT" => Signal::CONT,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "QUIT" => Signal::QUIT,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        _ => bail!("unknown signal '{name}'"),
    };
    let pid = Pid::from_raw(process.try_into()?).context("invalid process id 0")?;
    kill_process(pid, signal).with_context(|| format!("cannot send SIG{name} to process {process}"))?;
    // Threads keep running for a moment after the signal was sent, and could still serve a request or change a file.
    let deadline = Instant::now() + WAIT_MAX;
    while signal == Signal::STOP && has_running_thread(process) {
        ensure!(Instant::now() < deadline, "process {process} did not stop within {WAIT_MAX:?}");
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Whether a thread of a process is neither suspended nor dead. Always `false` without `/proc`.
fn has_running_thread(process: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let mut stats = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    // The state follows the name, which is in parentheses: running, sleeping, or waiting for a disk.
    stats.any(|stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['R', 'S', 'D'])))
}

/// Waits for SIGINT, SIGTERM or SIGHUP, then returns an error.
pub async fn interrupted() -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    tokio::select! {
        interrupted = ctrl_c() => interrupted?,
        _ = terminate.recv() => {}
        _ = hang_up.recv() => {}
    }
    bail!("interrupted")
}

/// A child process. Dropping it kills it.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: PathBuf,
    /// Length of the log when the process started: earlier processes may have written to the same file.
    log_from: usize,
}

impl Process {
    /// Starts a workspace binary by its name, or any other by its absolute path. Its output is appended to `log`.
    pub fn start<A: AsRef<OsStr>>(name: &str, arguments: impl IntoIterator<Item = A>, log: &Path) -> Result<Self> {
        Self::start_wrapped(&[], name, arguments, log)
    }

    /// Starts a binary through a wrapper command, such as `env A=B`.
    pub fn start_wrapped<A: AsRef<OsStr>>(
        wrapper: &[&str],
        name: &str,
        arguments: impl IntoIterator<Item = A>,
        log: &Path,
    ) -> Result<Self> {
        let output = File::options().create(true).append(true).open(log).context("cannot open the log file")?;
        let log_from = usize::try_from(output.metadata()?.len())?;
        let binary = binary(name).into_os_string();
        let mut words = wrapper.iter().map(|word| OsStr::new(word).to_owned()).chain([binary]);
        let child = Command::new(words.next().context("the command is empty")?)
            .args(words)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        Ok(Self { child, log: log.to_owned(), log_from })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// See [`send_signal`].
    pub fn signal(&self, name: &str) -> Result<()> {
        send_signal(self.id(), name)
    }

    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    pub async fn wait(&mut self, limit: Duration) -> Result<ExitStatus> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = self.try_wait()? {
                return Ok(status);
            }
            ensure!(Instant::now() < deadline, "the process did not exit within {limit:?}:\n{}", self.output());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) {
        // Fails only if the process has exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// What the process has written so far.
    pub fn output(&self) -> String {
        let log = fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(log.get(self.log_from..).unwrap_or_default()).into_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
