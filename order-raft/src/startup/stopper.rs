//! Stops a running replica whose storage has failed, and tells its next start why. That start runs `repair.rs`.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, Weak},
};

use anyhow::anyhow;
use bazaar_runtime::{
    process::start::{exit_now, restart_note, restart_now},
    storage::anchor,
};
use bazaar_shop::version::{self, ClusterVersion};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::{
    raft::{
        data_dir::{Part, record_fault},
        fault::Fault,
    },
    state_machine::ReplicatedState,
};

/// Exit code after a disk failure.
const DISK_FAILED: i32 = 70;

/// Stops a replica whose storage failed at runtime. Any thread may use it.
pub(crate) struct Stopper {
    data: PathBuf,
    shutdown: CancellationToken,
    state: OnceLock<Weak<ReplicatedState>>,
    /// Held from the first fault until the process exits. Several threads can hit the same corruption.
    stopping: Mutex<()>,
}

impl Stopper {
    pub(crate) fn new(data: &Path, shutdown: &CancellationToken) -> Arc<Self> {
        let data = data.to_owned();
        Arc::new(Self { data, shutdown: shutdown.clone(), state: OnceLock::new(), stopping: Mutex::new(()) })
    }

    /// Registers the state that [`Self::stop`] saves to disk before it restarts the replica.
    pub(crate) fn protect(&self, state: &Arc<ReplicatedState>) {
        self.state.get_or_init(|| Arc::downgrade(state));
    }

    /// Stops the replica because of a fault in `part`. After corruption, it records the fault and re-executes the
    /// binary in this process, which then starts the repair. A restart is the surest way to close all files and
    /// connections in one step. A failed read and incompatible data lead to a restart too, but leave no file, because
    /// the disk may recover and a newer binary may start. After other failures, such as a full disk, the process exits.
    pub(crate) fn stop(&self, part: Part, fault: &Fault) -> ! {
        let _first = self.stopping.lock();
        // A fault in a directory that is gone says nothing about the one that a restart would use.
        anchor::exit_if_displaced();
        if fault.is_untrusted() {
            // Restart only if the fault could be recorded in a file. Without that file, the next start might not find
            // the corruption, and the replica would restart in a loop.
            let is_recorded = !fault.is_unreadable() && record_fault(&self.data, part, fault).is_ok();
            // Save the state, because the newest orders are only in the log and in memory. If the log is lost, memory
            // has this replica's last copy of them.
            let saved = self.state.get().and_then(Weak::upgrade).map(|state| state.save());
            if let Some(Err(error)) = saved {
                tracing::warn!(%error, "cannot save the newest orders; only the log has them");
            }
            if is_recorded && self.shutdown.is_cancelled() {
                // The operator requested this exit and has nothing left to do, so it is not a failure.
                exit_now(&anyhow!("stopping with corrupt data; the repair will run on the next start: {fault}"), 0);
            }
            if is_recorded {
                let error = restart_now("");
                tracing::error!(%error, "cannot restart; the repair will run on the next start");
            }
        }
        if (fault.is_unreadable() || fault.is_incompatible()) && !self.shutdown.is_cancelled() {
            let note = RestartNote { binary_version: version::NEWEST, part, fault: fault.clone() };
            // A path that is not UTF-8 has no JSON. The restart then has to find the fault again.
            let error = restart_now(&serde_json::to_string(&note).unwrap_or_default());
            tracing::error!(%error, "cannot restart");
        }
        exit_now(&anyhow!("storage failed: {fault}"), DISK_FAILED)
    }

    /// Calls [`Self::stop`] if the state is corrupt or incompatible. If another thread is already stopping the replica, this never
    /// returns, because the caller would exit and interrupt that thread.
    pub(crate) fn stop_if_unusable(&self, state: &ReplicatedState) {
        match state.fault().filter(|fault| fault.is_untrusted() || fault.is_incompatible()) {
            Some(fault) => self.stop(Part::State, &fault),
            // A thread in `stop` holds this lock until the process exits, so taking it waits for that thread.
            None => drop(self.stopping.lock()),
        }
    }
}

/// What [`Stopper::stop`] tells the next run of this process about a fault that leaves no file.
#[derive(Serialize, Deserialize)]
struct RestartNote {
    binary_version: ClusterVersion,
    part: Part,
    fault: Fault,
}

/// The failed read or the incompatible data that made [`Stopper::stop`] restart this process, if any.
pub(crate) fn fault_before_restart() -> Option<(Part, Fault)> {
    fault_in_note(&restart_note()?)
}

fn fault_in_note(text: &str) -> Option<(Part, Fault)> {
    let note: RestartNote = serde_json::from_str(text).ok()?;
    // The restart may run a newer binary that was installed meanwhile. It must try the data itself.
    (note.binary_version == version::NEWEST).then_some((note.part, note.fault))
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command};

    use super::*;
    use crate::{
        raft::{data_dir::recorded_fault, fault::FaultKind},
        state_machine::{snapshot::stored_position, tests::list_many},
    };

    /// Holds the arguments of [`fail`], in a child process that repeats the test.
    const CHILD: &str = "BAZAAR_TEST_STOPPER";
    /// The exit codes of a child that has restarted, with and without a note about its fault.
    const TOLD: i32 = 11;
    const RESTARTED: i32 = 12;
    /// The message of a fault whose file cannot be written.
    const UNRECORDABLE: &str = "unrecordable";

    /// Acts as a replica whose state fails while it has an unsaved entry.
    fn fail((data, fault, is_shutting_down): (PathBuf, Fault, bool)) -> ! {
        if data.join("state").exists() {
            let code = if fault_before_restart() == Some((Part::State, fault)) { TOLD } else { RESTARTED };
            exit_now(&anyhow!("restarted"), code);
        }
        let shutdown = CancellationToken::new();
        if is_shutting_down {
            shutdown.cancel();
        }
        let stopper =
            Stopper::new(&if fault.message == UNRECORDABLE { data.join("missing") } else { data.clone() }, &shutdown);
        let state = ReplicatedState::open(&data).unwrap();
        stopper.protect(&state);
        list_many(&state, 1, 1);
        // This writes the entry to the database, but not to its files.
        state.flush_db().unwrap();
        state.fail(fault.clone());
        stopper.stop_if_unusable(&state);
        stopper.stop(Part::Log, &fault.during("the state is usable"))
    }

    #[test]
    fn a_fault_restarts_the_replica_unless_it_is_shutting_down_or_the_data_is_not_to_blame() {
        if let Ok(arguments) = env::var(CHILD) {
            fail(serde_json::from_str(&arguments).unwrap());
        }
        let test = "a_fault_restarts_the_replica_unless";
        let unreadable = || Fault::unreadable("1.sst".as_ref(), "why");
        for (fault, is_shutting_down, code, is_recorded, is_saved) in [
            (Fault::corrupt("why"), false, RESTARTED, true, true),
            (Fault::corrupt("why"), true, 0, true, true),
            (Fault::corrupt(UNRECORDABLE), false, DISK_FAILED, false, true),
            (unreadable(), false, TOLD, false, true),
            (unreadable(), true, DISK_FAILED, false, true),
            (Fault::new(FaultKind::Incompatible, "why"), false, TOLD, false, false),
            (Fault::new(FaultKind::NoSpace, "why"), false, DISK_FAILED, false, false),
        ] {
            let data = tempfile::tempdir().unwrap();
            let arguments = serde_json::to_string(&(data.path(), &fault, is_shutting_down)).unwrap();
            let mut child = Command::new(env::current_exe().unwrap());
            let output = child.args([test, "--nocapture"]).env(CHILD, &arguments).output().unwrap();
            assert_eq!(output.status.code(), Some(code), "{arguments}: {output:?}");
            let is_usable = String::from_utf8_lossy(&output.stderr).contains("the state is usable");
            assert_eq!(is_usable, fault.kind == FaultKind::NoSpace, "{output:?}");
            assert_eq!(recorded_fault(data.path(), Part::State).unwrap(), is_recorded.then_some(fault), "{arguments}");
            assert_eq!(stored_position(data.path()).unwrap().is_some(), is_saved, "{arguments}");
        }
    }

    #[test]
    fn a_restart_believes_only_a_note_of_its_own_release() {
        let fault = Fault::new(FaultKind::Incompatible, "too new");
        for (binary_version, is_believed) in [(version::NEWEST - 1, false), (version::NEWEST, true)] {
            let note = RestartNote { binary_version, part: Part::State, fault: fault.clone() };
            let found = fault_in_note(&serde_json::to_string(&note).unwrap());
            assert_eq!(found, is_believed.then(|| (Part::State, fault.clone())));
        }
        assert_eq!(fault_in_note("another format"), None);
    }
}
