//! Finds and signals the processes that `bazaar cluster` started.
//!
//! Each has a [`Label`] in its environment, so the operating system keeps our list of processes: it is never out
//! of date, it survives the deletion of the data directory, and an unrelated process with a reused pid is not on it.

use std::{
    path::PathBuf,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result};
use bazaar_runtime::process::start::LABEL_VARIABLE;
use rustix::{
    io::Errno,
    process::{Pid, Signal, kill_process},
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::names::{Listener, Name};
use crate::{
    output::terminal::print_note,
    system::{ProcessState, candidates_with_variable, process_state, variable_of_group_leader},
};

/// How long a process may take to exit or to pause.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(5);

/// Identifies a process as ours, and records the configuration and binary with which it was started. The files
/// themselves may have changed since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Label {
    pub(crate) name: Name,
    /// The data directory of its cluster, without symbolic links.
    pub(crate) data: PathBuf,
    /// The inode of that directory, which stays the same when it is moved.
    pub(crate) data_inode: u64,
    pub(crate) config: PathBuf,
    pub(crate) config_text: String,
    pub(crate) binary_modified: SystemTime,
    pub(crate) listeners: Vec<Listener>,
}

/// A process that was running or paused when it was found.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Running {
    pub(crate) pid: u32,
    pub(crate) label: Label,
}

impl Running {
    /// Returns the process with this pid, or `None` unless `bazaar cluster` started it.
    pub(crate) fn find(pid: u32) -> Result<Option<Self>> {
        let label = variable_of_group_leader(pid, LABEL_VARIABLE)?.and_then(|text| serde_json::from_str(&text).ok());
        Ok(label.map(|label| Self { pid, label }))
    }

    /// The processes of all local clusters that this user can control.
    pub(crate) fn all() -> Result<Vec<Self>> {
        candidates_with_variable(LABEL_VARIABLE)?.into_iter().filter_map(|pid| Self::find(pid).transpose()).collect()
    }

    /// Whether the process has been stopped by a signal such as SIGSTOP.
    pub(crate) fn is_paused(&self) -> Result<bool> {
        Ok(process_state(self.pid)? == ProcessState::Paused)
    }

    /// Sends a signal. Returns `false` if the process has exited.
    fn signal(&self, signal: Signal) -> Result<bool> {
        // Check the label again: the process may have exited since it was found, and the system reuses pids.
        if Self::find(self.pid)?.as_ref() != Some(self) {
            return Ok(false);
        }
        match kill_process(Pid::from_raw(self.pid.cast_signed()).context("invalid pid 0")?, signal) {
            Ok(()) => Ok(true),
            Err(Errno::SRCH) => Ok(false),
            Err(error) => Err(error).with_context(|| format!("cannot signal process {}", self.pid)),
        }
    }

    /// Stops the process with SIGTERM, or with SIGKILL if that takes too long.
    pub(crate) async fn stop(&self) -> Result<()> {
        self.stop_within(SIGNAL_TIMEOUT).await
    }

    pub(super) async fn stop_within(&self, limit: Duration) -> Result<()> {
        if !self.signal(Signal::TERM)? {
            return Ok(());
        }
        // A paused process handles SIGTERM only when it runs again, so send SIGCONT too. Any other replica would
        // record a pause that never happened.
        if self.is_paused().unwrap_or(true) {
            self.signal(Signal::CONT)?;
        }
        if let Ok(exited) = timeout(limit, self.wait_for(ProcessState::Exited)).await {
            return exited;
        }
        print_note(&format!("{} did not stop within {} s; killing it", self.label.name, limit.as_secs()));
        self.kill().await
    }

    /// Sends SIGKILL, and waits until the process has exited.
    pub(crate) async fn kill(&self) -> Result<()> {
        self.change(Signal::KILL, ProcessState::Exited).await
    }

    /// Sends SIGSTOP, and waits until the process is paused.
    pub(crate) async fn pause(&self) -> Result<()> {
        self.change(Signal::STOP, ProcessState::Paused).await
    }

    /// Sends SIGCONT, and waits until the process runs again.
    pub(crate) async fn resume(&self) -> Result<()> {
        self.change(Signal::CONT, ProcessState::Running).await
    }

    /// Signals a replica to cut its peer links.
    pub(super) fn isolate(&self) -> Result<()> {
        self.signal(Signal::USR1).map(drop)
    }

    /// Signals an isolated replica to restore its peer links.
    pub(super) fn heal(&self) -> Result<()> {
        self.signal(Signal::USR2).map(drop)
    }

    /// Sends a signal and waits until the process reaches `state` or exits, so that the next command sees the effect.
    async fn change(&self, signal: Signal, state: ProcessState) -> Result<()> {
        if !self.signal(signal)? {
            return Ok(());
        }
        let changed = timeout(SIGNAL_TIMEOUT, self.wait_for(state)).await;
        changed.with_context(|| format!("process {} did not respond to the signal; check the disk", self.pid))?
    }

    /// Waits until the process reaches this state or exits.
    async fn wait_for(&self, state: ProcessState) -> Result<()> {
        while ![state, ProcessState::Exited].contains(&process_state(self.pid)?) {
            sleep(PAUSE).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use tokio::process::Command;

    use super::*;

    #[tokio::test]
    async fn a_process_with_a_reused_pid_or_an_inherited_label_gets_no_signal() {
        let label = Label {
            name: Name::Catalog,
            data: "/data".into(),
            data_inode: 0,
            config: "/cluster.toml".into(),
            config_text: String::new(),
            binary_modified: SystemTime::UNIX_EPOCH,
            listeners: Vec::new(),
        };
        let mut stranger = Command::new("sleep");
        stranger.process_group(0);
        let mut heir = Command::new("sleep");
        heir.env(LABEL_VARIABLE, serde_json::to_string(&label).unwrap());
        for mut command in [stranger, heir] {
            let mut child = command.arg("600").kill_on_drop(true).spawn().unwrap();
            let process = Running { pid: child.id().unwrap(), label: label.clone() };
            process.stop().await.unwrap();
            process.pause().await.unwrap();
            assert!(!process.is_paused().unwrap());
            child.start_kill().unwrap();
            assert_eq!(child.wait().await.unwrap().signal(), Some(Signal::KILL.as_raw()));
        }
    }
}
