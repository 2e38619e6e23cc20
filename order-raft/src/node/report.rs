//! The status that a replica sends to the frontends and the catalog, in response to their health checks and whenever it
//! changes. From these reports they learn who leads.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use bazaar_protocol::{
    api::Role,
    internal::StatusReport,
    status::events::{EventDetails, HealthCheck},
};
use tokio::sync::watch;

use super::Node;
use crate::{
    raft::{events::Events, log_store::LogStore},
    state_machine::condition::{Condition, STALL_MAX},
};

/// Builds the reports, and notifies the links that wait for a change.
pub struct Reporter {
    pub(crate) node: Arc<Node>,
    pub(crate) log: LogStore,
    pub(crate) condition: Arc<Condition>,
    pub(crate) events: Arc<Events>,
    /// Whether a repair created this incarnation, which is not ready until it has its predecessor's vote.
    pub(crate) rejoins: bool,
    /// The report as of the last [`Self::update`].
    pub(crate) reported: watch::Sender<Option<StatusReport>>,
    /// The last term in which a frontend discovered this replica as the leader.
    pub(crate) found_in_term: AtomicU64,
}

impl Reporter {
    /// The status that this replica sends to the frontends and the catalog, which use it for leader discovery.
    pub(crate) fn report(&self) -> StatusReport {
        let status = self.node.view.status();
        StatusReport {
            role: status.role,
            leader: status.leader,
            term: status.term,
            ready: self.is_ready(status.role),
            is_stalled: self.node.view.is_stalled(status.role),
            no_space: status.role == Role::Leader && self.node.view.lacks_space(),
            quorum_ack_age_ms: status.quorum_ack_age_ms(Instant::now()),
            cluster_version: self.node.state.cluster_version(),
            voters: self.node.view.voters(),
        }
    }

    /// Returns a receiver that is notified whenever the result of [`Self::report`] changes.
    pub(crate) fn watch(&self) -> watch::Receiver<Option<StatusReport>> {
        self.reported.subscribe()
    }

    /// Recomputes the status for the frontends and the catalog, and notifies its watchers if it has changed. The age of
    /// the quorum's acknowledgement is left out, because it would differ every time.
    pub(crate) fn update(&self) {
        let report = Some(StatusReport { quorum_ack_age_ms: None, ..self.report() });
        if *self.reported.borrow() != report {
            self.reported.send_replace(report);
        }
    }

    /// Whether this replica is ready for its `role`: a leader accepts requests, and a follower or learner hears from
    /// the leader and keeps up with the log.
    pub(crate) fn is_ready(&self, role: Role) -> bool {
        match role {
            Role::Leader => self.node.admit().is_ok(),
            Role::Follower | Role::Learner => self.why_not_following().is_none(),
            Role::Candidate | Role::Joining => false,
        }
    }

    /// Why this replica is not a reliable follower; `None` if it is.
    pub(crate) fn why_not_following(&self) -> Option<String> {
        if self.rejoins && self.node.view.status().role == Role::Learner {
            Some("it is being repaired and cannot vote yet".into())
        } else if !self.node.view.hears_leader() {
            Some(self.node.view.why_no_leader())
        } else if self.log.unsynced_for() > STALL_MAX {
            Some("its disk is not completing writes".into())
        } else if self.condition.keeps_up() {
            None
        } else if self.condition.lacks_committed_entries() {
            Some("it is missing committed entries; if this persists, check its disk and network".into())
        } else {
            // With long timeouts, a leader can be silent for many seconds before it counts as lost.
            Some("it has not received a recent heartbeat from the leader".into())
        }
    }

    /// Records the health checks with which a frontend discovered this leader. Only the first frontend of each term
    /// counts, or a flapping link would flood the event log.
    pub(crate) fn note_found(&self, term: u64, mut checks: Vec<HealthCheck>) {
        if term == self.node.view.status().term && self.found_in_term.swap(term, Ordering::Relaxed) != term {
            checks.truncate(self.node.view.voters().len());
            self.events.note(term, EventDetails::FoundByFrontend { checks });
        }
    }
}
