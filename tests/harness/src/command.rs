//! Runs a command with a timeout, capturing stdout and stderr separately.

use std::{
    fs::{self, File},
    process::{Child, Command, ExitStatus, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use tempfile::TempDir;

use crate::wait::POLL_INTERVAL;

/// Much longer than a command takes.
const FINISH_MAX: Duration = Duration::from_secs(300);

/// A command whose output is captured. Dropping it kills the process.
pub struct Running {
    pub child: Child,
    directory: TempDir,
}

impl Running {
    pub fn start(command: &mut Command) -> Result<Self> {
        Self::start_with(command, Stdio::null())
    }

    pub fn start_with(command: &mut Command, stdin: Stdio) -> Result<Self> {
        let directory = TempDir::new()?;
        let file = |name: &str| File::create(directory.path().join(name));
        let child = command.stdin(stdin).stdout(file("out")?).stderr(file("err")?).spawn()?;
        Ok(Self { child, directory })
    }

    pub fn output(&self, name: &str) -> String {
        fs::read_to_string(self.directory.path().join(name)).unwrap_or_default()
    }

    pub fn finish(mut self) -> Result<Finished> {
        let deadline = Instant::now() + FINISH_MAX;
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(Finished { status, out: self.output("out"), err: self.output("err") });
            }
            ensure!(
                Instant::now() < deadline,
                "the command did not exit in time:\n{}{}",
                self.output("out"),
                self.output("err")
            );
            sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Fails only if the process has exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[derive(Debug)]
pub struct Finished {
    pub status: ExitStatus,
    pub out: String,
    pub err: String,
}

pub fn run(mut command: Command) -> Result<Finished> {
    Running::start(&mut command)?.finish()
}
