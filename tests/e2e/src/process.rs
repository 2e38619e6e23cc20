//! A child process whose output goes to a log file.

use std::{
    env,
    ffi::OsStr,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use tokio::signal::{
    ctrl_c,
    unix::{SignalKind, signal},
};

use crate::wait::POLL_INTERVAL;

/// Path of a built program. It is next to the running program, or one level up if that is a test in `deps/`.
pub fn binary(name: &str) -> PathBuf {
    let program = env::current_exe().expect("a running program has a path");
    let folder = program.parent().expect("a program lies in a folder");
    let folder = if folder.ends_with("deps") { folder.parent().expect("deps lies in target/release") } else { folder };
    folder.join(name)
}

/// Looks a program up in `PATH`.
pub fn program(name: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|folder| folder.join(name)).find(|file| file.is_file())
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
    /// Starts a program of this repository by its name, or any other by its absolute path. Its output is appended to `log`.
    pub fn start<A: AsRef<OsStr>>(name: &str, arguments: impl IntoIterator<Item = A>, log: &Path) -> Result<Self> {
        Self::start_wrapped(&[], name, arguments, log)
    }

    /// Starts a program through another one that runs its arguments, such as `env A=B`.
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
        let child = Command::new(words.next().context("no program to start")?)
            .args(words)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .with_context(|| format!("cannot start {name}; scripts/test builds it"))?;
        Ok(Self { child, log: log.to_owned(), log_from })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal by name (`KILL`, `TERM`, `STOP`, `CONT`).
    pub fn signal(&self, signal: &str) -> Result<()> {
        let status = Command::new("kill").arg(format!("-{signal}")).arg(self.child.id().to_string()).status()?;
        ensure!(status.success(), "cannot send SIG{signal} to process {}", self.id());
        Ok(())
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
