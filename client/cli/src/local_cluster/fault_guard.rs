//! Stops, pauses and isolates replicas for a command, and restores them however the command ends.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::ReplicaId;
use parking_lot::Mutex;

use crate::{
    local_cluster::{LocalCluster, Name, Outcome, Verb, command_line},
    output::terminal::{interruptible, print_note},
};

/// Error context for a failed attempt to restore this replica.
#[derive(Debug, thiserror::Error)]
#[error("cannot restore replica {0}")]
struct NotRestored(ReplicaId);

/// Injects faults into the replicas of a local cluster, and remembers how to undo each. An experiment runs inside
/// [`Self::protect`], so that it leaves no replica stopped, even after an error or Ctrl-C.
#[derive(Debug)]
pub struct FaultGuard {
    cluster: LocalCluster,
    /// The faulted replicas, each with the command that restores it.
    faults: Mutex<BTreeMap<ReplicaId, Verb>>,
}

impl FaultGuard {
    /// Creates a guard with no faults injected.
    pub fn new(cluster: LocalCluster) -> Self {
        Self { cluster, faults: Mutex::default() }
    }

    pub fn cluster(&self) -> &LocalCluster {
        &self.cluster
    }

    /// Kills, stops, pauses or isolates a replica, and remembers how to undo that.
    pub async fn inject(&self, replica: ReplicaId, fault: Verb) -> Result<Outcome> {
        let remedy = match fault {
            Verb::Pause => Verb::Resume,
            Verb::Isolate => Verb::Heal,
            _ => Verb::Restart,
        };
        // Record the undo action before injecting the fault, so that the replica is also restored if the command is
        // interrupted in between.
        self.faults.lock().insert(replica, remedy);
        self.cluster.act(fault, Name::Replica(replica)).await
    }

    /// Undoes the fault of a replica. Returns a message for the user, which is empty if the replica had no fault.
    pub async fn restore(&self, replica: ReplicaId) -> Result<String> {
        let remedy = self.faults.lock().get(&replica).copied();
        let Some(remedy) = remedy else { return Ok(String::new()) };
        if matches!(remedy, Verb::Resume) {
            // An interrupted pause may not have taken effect yet, and `resume` skips a running process. So finish the
            // pause first. If that fails, the remedy reports why.
            let _ = self.cluster.act(Verb::Pause, Name::Replica(replica)).await;
        }
        let outcome = self.cluster.act(remedy, Name::Replica(replica)).await.context(NotRestored(replica))?;
        self.faults.lock().remove(&replica);
        Ok(outcome.message)
    }

    /// Runs `work` until it ends, or until Ctrl-C, SIGTERM or SIGHUP. Then restores all replicas.
    pub async fn protect<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let result = interruptible(work).await;
        match (result, self.restore_all().await) {
            (result, Ok(())) => result,
            // If the work itself failed to restore a replica, its error would duplicate the new one.
            (Err(first), Err(error)) if !first.is::<NotRestored>() => bail!("{first:#}; {error:#}"),
            (_, Err(error)) => Err(error),
        }
    }

    /// Undoes all remaining faults. It tries every replica even if one fails, and the error says how to restore those
    /// by hand.
    async fn restore_all(&self) -> Result<()> {
        let faults = self.faults.lock().clone();
        let mut failures = Vec::new();
        for (replica, remedy) in faults {
            print_note(&format!("restoring replica {replica}"));
            if let Err(error) = self.restore(replica).await {
                let command = command_line(remedy, Name::Replica(replica));
                failures.push(format!("{error:#}; try again with: {command}"));
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("; "));
        Ok(())
    }
}
