//! Tells the rest of the replica when Raft's role, term or members have changed. This is how a won election turns into
//! a leader that frontends can find.

use std::{collections::BTreeSet, sync::Arc};

use bazaar_protocol::{
    api::Role,
    status::events::{EventDetails, RaftEvent},
};
use openraft::{
    async_runtime::watch::{RecvError, WatchReceiver},
    metrics::RaftServerMetrics,
    type_config::alias::WatchReceiverOf,
};
use tokio_util::sync::CancellationToken;

use crate::{
    catalog_sync::gate::Gate,
    node::{Node, report::Reporter},
    raft::{
        events::{Events, describe},
        status::ReplicaStatus,
        types::{RaftId, TypeConfig},
    },
    state_machine::condition::Condition,
};

/// The job that follows Raft's role.
pub(crate) struct RoleWatcher {
    pub(crate) node: Arc<Node>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) condition: Arc<Condition>,
    pub(crate) events: Arc<Events>,
}

impl RoleWatcher {
    /// Updates the gate, the events and the report when Raft's role, members or snapshot change, until `shutdown`.
    ///
    /// # Errors
    /// If Raft stopped, for example because its storage failed. The process must exit.
    pub(crate) async fn run(self, shutdown: CancellationToken) -> anyhow::Result<()> {
        // Raft updates its full metrics about ten times per trade. So the loop normally wakes only for the role, the
        // members and the snapshot, which rarely change.
        let mut server = self.node.view.raft.server_metrics();
        let mut snapshot = self.node.view.raft.watch_snapshot_progress();
        let mut all = self.node.view.raft.metrics();
        let mut before = self.node.status();
        let mut voters: BTreeSet<RaftId> = self.node.view.membership().voter_ids().collect();
        loop {
            let role = role_of(&server.borrow_and_update());
            let status = self.node.status();
            let leads = if status.role == Role::Leader { Some(status.term) } else { None };
            if self.gate.term() != leads {
                self.gate.set_term(leads);
            }
            // Read the status again, because it depends on the term that the gate has just been given.
            let after = self.node.status();
            self.note_changes(&before, &after, &mut voters);
            before = after;
            self.reporter.update();
            // Wake the failure detector, which may have another leader to watch.
            self.node.view.peers.changed.notify_waiters();
            let changed = tokio::select! {
                () = shutdown.cancelled() => return Ok(()),
                changed = role_changed(&mut server, &role) => changed,
                changed = snapshot.changed() => changed,
                // A new leader becomes ready when it has applied its first entry.
                changed = all.changed(), if leads.is_some() && !before.own_term_applied => changed,
            };
            if changed.is_err() {
                let fatal = self.node.view.raft_metrics().running_state.err().map(|fatal| fatal.to_string());
                anyhow::bail!("Raft failed: {}", fatal.as_deref().unwrap_or("it stopped unexpectedly"));
            }
        }
    }

    /// Records the differences between two statuses as events, and a change of the `voters`.
    fn note_changes(&self, before: &ReplicaStatus, after: &ReplicaStatus, voters: &mut BTreeSet<RaftId>) {
        for event in describe(before, after).into_iter().filter(|event| !self.is_received_snapshot(event)) {
            self.events.note(after.term, event);
        }
        // A change is complete when the joint membership has ended. The first members that an empty replica learns
        // of are no change.
        if let [now] = &self.node.view.membership().membership().get_joint_config()[..]
            && now != voters
            && !std::mem::replace(voters, now.clone()).is_empty()
        {
            let voters = now.iter().map(|voter| voter.replica).collect();
            self.events.note(after.term, EventDetails::VotersChanged { voters });
        }
    }

    /// Whether `event` reports a new snapshot that came from the leader. Its installation has an event of its own.
    fn is_received_snapshot(&self, event: &EventDetails) -> bool {
        let EventDetails::Snapshot { index: new } = *event else { return false };
        let is_its_installation =
            |event: &RaftEvent| matches!(event.details, EventDetails::SnapshotInstalled { index, .. } if index == new);
        // Raft may report the snapshot before or after the installation is recorded.
        self.condition.installing.try_lock().is_err() || self.events.all().iter().any(is_its_installation)
    }
}

/// Raft's role, vote and members, without the time of the leader's last message, which changes with each append.
fn role_of(report: &RaftServerMetrics<TypeConfig>) -> RaftServerMetrics<TypeConfig> {
    RaftServerMetrics { last_leader_contact: None, ..report.clone() }
}

/// Waits until [`role_of`] differs from `known`. Fails if Raft stops.
async fn role_changed(
    reports: &mut WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    known: &RaftServerMetrics<TypeConfig>,
) -> Result<(), RecvError> {
    while role_of(&reports.borrow_and_update()) == *known {
        reports.changed().await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;
    use crate::node::tests::{Cluster, in_time};

    fn watcher(cluster: &Cluster, events: Arc<Events>) -> RoleWatcher {
        let replica = &cluster.replica;
        RoleWatcher {
            node: replica.node.clone(),
            reporter: replica.reporter.clone(),
            gate: replica.gate.clone(),
            condition: replica.condition.clone(),
            events,
        }
    }

    #[tokio::test]
    async fn a_leader_that_was_elected_again_between_two_rounds_serves_in_its_new_term() {
        let cluster = Cluster::start(0).await;
        let node = &cluster.node;
        node.gate.set_term(Some(node.status().term - 1));
        assert!(node.admit().is_err());
        let watching = watcher(&cluster, cluster.replica.events.clone()).run(CancellationToken::new());
        assert!(poll!(pin!(watching)).is_pending());
        assert_eq!(node.admit().map(drop), Ok(()));
    }

    #[tokio::test]
    async fn the_voters_at_the_start_are_no_change_and_the_job_fails_with_the_reason_why_raft_has_stopped() {
        let cluster = Cluster::start(2).await;
        let replica = &cluster.replica;
        let directory = tempfile::tempdir().unwrap();
        let events = Arc::new(Events::open(directory.path()));
        let mut watching = pin!(watcher(&cluster, events.clone()).run(CancellationToken::new()));
        assert!(poll!(watching.as_mut()).is_pending());
        assert_eq!(events.all(), []);

        in_time(replica.view.raft.shutdown()).await.unwrap();
        let error = in_time(watching).await.unwrap_err();
        let reason = replica.view.raft_metrics().running_state.unwrap_err();
        assert_eq!(error.to_string(), format!("Raft failed: {reason}"));
    }
}
