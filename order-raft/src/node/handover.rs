//! Planned leadership transfers: before a stop, on an operator's request, or to a preferred replica.

use std::{
    cmp::Reverse,
    time::{Duration, Instant},
};

use bazaar_protocol::{ApiError, ErrorKind, ReplicaId, status::events::EventDetails};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;

use super::Node;
use crate::{
    network::messages::{LinkKind, ToPeer},
    raft::types::{RaftId, RaftMetrics},
};

/// A follower that lacks more log entries than this cannot take over.
pub(super) const LAG_ENTRIES_MAX: u64 = 1_000;
/// How long the successor may take to receive the rest of the log. This timeout and the two below are extended by the
/// time for the network and for the successor's disk.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the successor may take to answer a heartbeat. Without a response the transfer does not start.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the successor may take to win its election and commit its first entry.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The successor of the leadership transfer in progress. The leader accepts no trades or reads meanwhile.
#[derive(Debug, Default)]
pub(super) struct Handover(Mutex<Option<ReplicaId>>);

impl Handover {
    /// The replica to which the leadership is being transferred; `None` if no transfer is in progress.
    pub(super) fn successor(&self) -> Option<ReplicaId> {
        *self.0.lock()
    }

    /// Marks a transfer to the replica `to` as in progress. Returns `None` if another transfer is in progress.
    fn begin(&self, to: ReplicaId) -> Option<HandoverGuard<'_>> {
        let mut successor = self.0.lock();
        if successor.is_some() {
            return None;
        }
        *successor = Some(to);
        Some(HandoverGuard(self))
    }
}

/// Ends the transfer when dropped.
struct HandoverGuard<'a>(&'a Handover);

impl Drop for HandoverGuard<'_> {
    fn drop(&mut self) {
        // Clear the successor in the `Handover` that this guard refers to, so that the leader accepts requests again.
        *self.0.0.lock() = None;
    }
}

impl Node {
    /// Transfers the leadership, if this replica has it, to the follower with the longest log. A replica does this
    /// before it stops, so that clients need not wait for failure detection and an election.
    ///
    /// # Errors
    /// `transfer_failed`: no follower answers, or as [`Self::hand_over_to`].
    pub async fn hand_over(&self, why: &str) -> Result<(), ApiError> {
        let report = self.raft_metrics();
        if !report.state.is_leader() {
            return Ok(());
        }
        // Choose among the voters that have answered recently, because in an idle cluster even a dead follower has the
        // whole log. Prefer one that is fit to lead, because a damaged one would hand the leadership straight back.
        // Then prefer the smallest lag, and then the highest id.
        let followers = report.membership_config.voter_ids().filter(|id| *id != self.raft_id);
        let best = followers
            .filter(|id| self.answered_recently(&report, *id))
            .filter_map(|id| Some((self.is_fit_to_lead(&report, id), Reverse(lag_entries(&report, id)?), id)))
            .max();
        let Some((_, _, to)) = best else {
            return Err(ApiError::new(ErrorKind::TransferFailed, "no other voter answers"));
        };
        self.hand_over_to(to, why).await
    }

    /// Whether a follower could take over: it answers, stores entries, has room on its disk, and can read all its data.
    pub(super) fn is_fit_to_lead(&self, report: &RaftMetrics, id: RaftId) -> bool {
        self.why_not_working(report, id).is_none()
            && !self.peers.get(id).status().is_some_and(|status| status.is_damaged)
    }

    /// Tells the leader that this replica could take over. Called when a frontend reaches this replica but not the
    /// leader. The leader accepts if no frontend reaches it. Does nothing unless this replica is a voter that hears its
    /// leader.
    pub fn offer_to_lead(&self) {
        let report = self.raft_metrics();
        let is_voter = report.membership_config.voter_ids().any(|voter| voter == self.raft_id);
        let Some(leader) = report.current_leader else { return };
        if !is_voter || !self.hears_leader() {
            return;
        }
        // Mark the present leader as unreachable for frontends. Otherwise, after taking over, this replica might give
        // the leadership straight back because the configuration prefers the highest id.
        self.frontends.note_unreachable(leader, Instant::now());
        if let Some(link) = self.peers.get(leader).link(LinkKind::Control) {
            link.offer(&ToPeer::OfferToLead);
        }
    }

    /// Transfers the leadership to a voter: rejects new requests, waits until the voter has the whole log, starts its
    /// election, and waits until it leads.
    ///
    /// # Errors
    /// `transfer_failed`: the voter does not answer or lags, and nothing happened; or it did not take over in time.
    /// Only an election ends a transfer, so in the last case this replica accepts no trades until a leader is elected.
    pub async fn hand_over_to(&self, to: RaftId, why: &str) -> Result<(), ApiError> {
        let result = self.transfer(to, why).await;
        if let Err(error) = &result {
            self.events.note(self.status().term, EventDetails::TransferFailed { reason: error.message.clone() });
        }
        result
    }

    /// Asks the voter `to` to take over at once, without the checks of [`Self::hand_over_to`]. If that voter lacks
    /// entries or misses the message, the replicas hold an ordinary election.
    pub(super) async fn resign_for(&self, to: RaftId, why: &str) {
        self.events.note(self.status().term, EventDetails::Transferring { to: to.replica, reason: why.into() });
        // This fails only when Raft has stopped.
        let _ = self.raft.trigger().transfer_leader(to).await;
    }

    /// Transfers the leadership to the voter `to`, in the steps of section 3.10 of the Raft dissertation: stop
    /// accepting requests, let the voter catch up, and tell it to start an election. `why` is the reason for the event
    /// log.
    async fn transfer(&self, to: RaftId, why: &str) -> Result<(), ApiError> {
        let failed = |why: &str| ApiError::new(ErrorKind::TransferFailed, format!("replica {to} {why}"));
        let report = self.raft_metrics();
        // These two checks come first, while trades still flow. A transfer to a dead or lagging voter would stop
        // trading until openraft's timer starts the next election.
        if !self.answers_within(ANSWER_TIMEOUT, to).await {
            return Err(ApiError::new(ErrorKind::TransferFailed, self.why_silent(&report, to)));
        }
        if lag_entries(&report, to).is_none_or(|lag| lag > LAG_ENTRIES_MAX) {
            return Err(failed("lags too far behind to take over; try again when it has caught up"));
        }
        // While the guard exists, `admit` rejects new requests. The log stops growing, so the successor can reach its
        // end.
        let Some(_guard) = self.handover.begin(to.replica) else {
            return Err(failed("cannot take over: another leadership transfer is in progress"));
        };
        self.events.note(report.current_term, EventDetails::Transferring { to: to.replica, reason: why.into() });
        // Wait until the successor has the whole log, because it would otherwise reject the transfer.
        let caught_up = |report: &RaftMetrics| !report.state.is_leader() || lag_entries(report, to) == Some(0);
        let has_caught_up = self.wait_until(self.peers.get(to).timeout(CATCH_UP_TIMEOUT), caught_up).await;
        if !has_caught_up {
            return Err(failed("did not receive the rest of the log in time"));
        }
        // The successor starts an election at once. Its log is as new as any, so the others can vote for it.
        let transferred = self.raft.trigger().transfer_leader(to).await;
        transferred.map_err(|error| ApiError::new(ErrorKind::Internal, error.to_string()))?;
        // Wait for the new leader's first commit. A stopping replica closes its databases next, which would slow that
        // commit down.
        let settled = |report: &RaftMetrics| {
            let committed = report.local_committed.is_some_and(|id| id.leader_id.term == report.current_term);
            committed && report.current_leader.is_some_and(|leader| leader != self.raft_id)
        };
        let took_over = self.wait_until(self.peers.get(to).timeout(TAKE_OVER_TIMEOUT), settled).await;
        if took_over { Ok(()) } else { Err(failed("did not take over in time")) }
    }

    /// Waits until the condition `holds` is true of Raft's metrics, and then returns true. Returns false if `limit`
    /// passes first, or if Raft stops.
    async fn wait_until(&self, limit: Duration, holds: impl Fn(&RaftMetrics) -> bool) -> bool {
        let mut metrics = self.raft.metrics();
        let waiting = async {
            while !holds(&metrics.borrow_watched().clone()) {
                if metrics.changed().await.is_err() {
                    return false;
                }
            }
            true
        };
        tokio::time::timeout(limit, waiting).await.unwrap_or(false)
    }

    /// Sends a new heartbeat, and returns whether `member` acknowledges it within `limit`, plus an allowance for the
    /// member's network and disk. An earlier answer is not enough, because the member may have failed since.
    pub(crate) async fn answers_within(&self, limit: Duration, member: RaftId) -> bool {
        let asked = Instant::now();
        if member == self.raft_id {
            return true;
        }
        self.send_heartbeats().await;
        let peer = self.peers.get(member);
        let term = self.status().term;
        // A delayed reply to an earlier message does not count.
        let answered = || peer.state().acknowledged(term).is_some_and(|ack| ack.sent >= asked);
        self.wait_acknowledged(peer.timeout(limit), answered).await
    }

    /// Explains to an operator why `member` does not answer the leader: the error of the last attempt to connect, or
    /// else a general sentence. Both name the member's address.
    pub(crate) fn why_silent(&self, report: &RaftMetrics, member: RaftId) -> String {
        let address = || self.addresses(report, member).map(|member| member.peers.clone());
        self.peers.failure(member).unwrap_or_else(|| {
            format!("replica {} at {} does not answer", member.replica, address().unwrap_or_default())
        })
    }

    /// Whether a follower answered the leader within `leader_silence_ms`.
    pub(crate) fn answered_recently(&self, report: &RaftMetrics, follower: RaftId) -> bool {
        let ack = self.peers.get(follower).state().acknowledged(report.current_term);
        ack.is_some_and(|ack| ack.received.elapsed() <= Duration::from_millis(self.config.raft.leader_silence_ms))
    }
}

/// How many of the leader's log entries `member` lacks. `None` if this replica does not know, because it does not lead
/// or the member has not confirmed any entry yet. The lag of this replica itself is 0.
pub(super) fn lag_entries(report: &RaftMetrics, member: RaftId) -> Option<u64> {
    if member == report.id {
        return Some(0);
    }
    let matched = report.replication.as_ref()?.get(&member)?.as_ref()?;
    Some(report.last_log_index.unwrap_or(0).saturating_sub(matched.index))
}

#[cfg(test)]
mod tests {
    use super::Handover;

    #[test]
    fn one_handover_runs_at_a_time_and_ends_when_its_guard_is_dropped() {
        let handover = Handover::default();
        let guard = handover.begin(2);
        assert!(guard.is_some());
        assert_eq!(handover.successor(), Some(2));
        assert!(handover.begin(3).is_none());
        drop(guard);
        assert_eq!(handover.successor(), None);
        assert!(handover.begin(3).is_some());
    }
}
