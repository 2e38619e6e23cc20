//! The timeline of a replica's catch-up: how it learned of the new term, and how it got the entries that it had missed.

use super::{Action, History, Step};
use crate::{
    ReplicaId,
    status::events::{EventDetails, RaftEvent},
};

/// One completed catch-up after a first start, a restart, a pause or a partition.
#[derive(Debug, Clone, PartialEq)]
pub struct CatchUp {
    pub replica: ReplicaId,
    /// The replica's term when it returned; 0 for a new replica.
    pub old_term: u64,
    /// The term in which it caught up.
    pub term: u64,
    /// The replica's own steps, from its return to [`Action::CaughtUp`]. If its leader was waiting for a quorum, the
    /// leader's [`Action::QuorumLost`] and [`Action::QuorumBack`] enclose them.
    pub steps: Vec<Step>,
}

impl CatchUp {
    /// Returns all completed catch-ups, oldest first for each replica.
    pub fn all(history: &History<'_>) -> Vec<Self> {
        let mut all = Vec::new();
        for replica in history.replicas() {
            let events: Vec<&RaftEvent> = history.of_replica(replica).collect();
            for events in events.split_inclusive(|event| matches!(event.details, EventDetails::CaughtUp { .. })) {
                // If a catch-up was interrupted, only the last attempt counts.
                if let Some(start) = events.iter().rposition(|event| event.is_return()) {
                    all.extend(Self::of(replica, &events[start..], history));
                }
            }
        }
        all
    }

    /// Builds the timeline from the `events` since the replica's return; `None` if it is still catching up.
    fn of(replica: ReplicaId, events: &[&RaftEvent], history: &History<'_>) -> Option<Self> {
        let [start, between @ .., end] = events else { return None };
        let EventDetails::CaughtUp { result } = end.details else { return None };
        let between: Vec<Step> = between.iter().filter_map(|event| Step::of(replica, event)).collect();
        let mut steps = vec![Step::of(replica, start)?];
        // A replica adopts the new term before it changes its log, but can record that a moment later.
        let is_new_term =
            |step: &&Step| (1..end.term).contains(&start.term) && step.action == Action::SteppedDown { term: end.term };
        steps.extend(between.iter().find(is_new_term).cloned());
        let changes_log = |step: &Step| matches!(step.action, Action::Truncated { .. } | Action::Installed { .. });
        steps.extend(between.into_iter().filter(changes_log));
        steps.extend(Step::of(replica, end));

        let is_about_quorum =
            |event: &&RaftEvent| matches!(event.details, EventDetails::QuorumLost | EventDetails::QuorumBack);
        let of_leader = history.of_replica(result.leader).filter(|event| event.term == end.term);
        let (before, after): (Vec<_>, Vec<_>) =
            of_leader.filter(is_about_quorum).partition(|event| event.unix_ms < start.unix_ms);
        if let Some(lost) = before.last().filter(|event| event.details == EventDetails::QuorumLost) {
            steps.splice(..0, Step::of(result.leader, lost));
            steps.extend(after.first().and_then(|back| Step::of(result.leader, back)));
        }
        for next in 1..steps.len() {
            steps[next].at = steps[next].at.max(steps[next - 1].at);
        }
        Some(Self { replica, old_term: start.term, term: end.term, steps })
    }

    /// The steps, excluding the leader's.
    pub fn own_steps(&self) -> impl Iterator<Item = &Step> {
        self.steps.iter().filter(|step| !matches!(step.action, Action::QuorumLost | Action::QuorumBack))
    }

    /// Whether the replica had missed the start of its new term. The [`super::Failover`] to that term then contains its
    /// steps.
    pub fn follows_failover(&self) -> bool {
        (1..self.term).contains(&self.old_term)
    }
}
