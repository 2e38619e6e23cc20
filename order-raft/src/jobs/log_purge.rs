//! Decides when a replica deletes old entries from its log.
//!
//! An entry can be *purged* once a snapshot covers it. But a follower that is still missing the entry then needs the
//! whole snapshot, which costs far more. So there are two rules. [`LogPurger::purge_log`] normally keeps what a
//! follower is about to need. [`LogPurger::limit_log_size`] protects the disk, and purges regardless of what the
//! followers need. The loop in [`super::leader_duties`] calls both, on every replica. On request,
//! [`LogPurger::compact_log`] purges the whole log.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::{ApiError, ErrorKind};

use crate::{
    leadership::view::ClusterView,
    network::messages::LinkKind,
    raft::{
        log_store::LogStore,
        types::{LogId, RaftId, RaftMetrics},
    },
    state_machine::ReplicatedState,
};

/// How long a requested compaction may take.
const COMPACT_TIMEOUT: Duration = Duration::from_secs(10);
const COMPACT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Purges the log of one replica.
#[derive(Clone)]
pub(crate) struct LogPurger {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) state: Arc<ReplicatedState>,
    pub(crate) log: LogStore,
}

impl LogPurger {
    /// Starts a snapshot.
    ///
    /// # Errors
    /// If Raft has stopped.
    pub(crate) async fn start_snapshot(&self) -> Result<(), ApiError> {
        let started = self.view.raft.trigger().snapshot().await;
        started.map_err(|fatal| ApiError::new(ErrorKind::Internal, fatal.to_string()))
    }

    /// Takes a snapshot, and purges all entries that were applied before the call. Returns the index of the last one. A
    /// follower that is down and missing any of them will need the snapshot.
    ///
    /// # Errors
    /// `overloaded` if that takes too long, for example because a working follower still needs the entries. `internal`
    /// if the state is corrupt, or no snapshot can be taken. The log then remains unchanged.
    pub(crate) async fn compact_log(&self) -> Result<u64, ApiError> {
        let through = self.state.applied_index();
        let deadline = Instant::now() + COMPACT_TIMEOUT;
        let covers = |entry: Option<LogId>| entry.is_some_and(|entry| entry.index >= through);
        let failed = |kind, why: &str| Err(ApiError::new(kind, format!("cannot compact the log: {why}")));
        loop {
            let report = self.view.raft_metrics();
            let obstacle = if covers(report.purged) {
                return Ok(through);
            } else if let Some(fault) = self.state.old_corruption() {
                let why = format!("the state is {}, and its repair needs the log", fault.adjective());
                return failed(ErrorKind::Internal, &why);
            } else if !covers(report.snapshot) {
                // Raft ignores this while it builds a snapshot, which may be an older one.
                self.start_snapshot().await?;
                if let Some(problem) = self.state.snapshot_problem() {
                    return failed(ErrorKind::Internal, &problem);
                }
                "the snapshot is not finished; try again"
            } else {
                if !self.is_needed(&report, through) {
                    self.force_purge(&report, through).await;
                }
                "a follower is still catching up; try again"
            };
            if Instant::now() >= deadline {
                return failed(ErrorKind::Overloaded, obstacle);
            }
            tokio::time::sleep(COMPACT_POLL_INTERVAL).await;
        }
    }

    /// Purges the entries that are more than `log_kept_entries` before the snapshot, unless a follower is catching up
    /// and needs them. Otherwise a slow follower would need another snapshot after each one it receives. The log size
    /// limit still applies.
    pub(super) async fn purge_log(&self, report: &RaftMetrics) {
        // Keep the log while the state is corrupt. A corrupt snapshot cannot stand in for purged entries, and the
        // repair fetches a state from another replica, which this log must be able to continue.
        if self.state.old_corruption().is_some() {
            return;
        }
        // `through` is the last index to purge. Skip it if it is already purged.
        let through = report.snapshot.and_then(|last| last.index.checked_sub(self.view.config.raft.log_kept_entries));
        let Some(through) = through.filter(|through| Some(*through) > report.purged.map(|id| id.index)) else { return };
        if !self.is_needed(report, through) {
            // A trigger fails only when Raft has stopped, and then the process exits anyway.
            let _ = self.view.raft.trigger().purge_log(through).await;
        }
    }

    /// Whether a follower that is catching up may be missing the entry at `index`.
    fn is_needed(&self, report: &RaftMetrics, index: u64) -> bool {
        let follower = |id: RaftId, matched| {
            let is_restoring = self.view.peers.get(id).state().is_restoring();
            let has_failed = self.view.peers.failure(id).is_some() || self.view.peers.refusal(id).is_some();
            Follower { matched, is_restoring, has_failed, responds: self.view.responded_recently(report, id) }
        };
        report.replication.iter().flatten().any(|(id, matched)| follower(*id, *matched).needs(index))
    }

    /// Keeps the log within `raft.log_bytes_max`. Entries differ in size by a factor of thousands, so a count limit
    /// alone could fill the disk.
    pub(crate) async fn limit_log_size(&self, report: &RaftMetrics) {
        let bytes = match self.log.file_bytes() {
            Ok(bytes) => bytes,
            Err(error) => return tracing::warn!(%error, "cannot read the log size"),
        };
        let bounds = self.log.bounds();
        let Some(first) = bounds.first else { return };
        let Some(last) = bounds.last else { return };
        let snapshot = report.snapshot.map(|last| last.index);
        match log_action(bytes, self.view.config.raft.log_bytes_max, (first, last.index), snapshot) {
            LogAction::Keep => {}
            // A trigger fails only when Raft has stopped, and then the process exits anyway.
            LogAction::Snapshot => drop(self.view.raft.trigger().snapshot().await),
            LogAction::PurgeThrough(index) => {
                tracing::info!(bytes, index, "log exceeds its size limit; purging the older half");
                self.force_purge(report, index).await;
            }
        }
    }

    /// Purges the log up to `index`, even if these entries are in flight to a follower.
    async fn force_purge(&self, report: &RaftMetrics, index: u64) {
        let _ = self.view.raft.trigger().purge_log(index).await;
        // Raft postpones the purge while it sends these entries to a follower. A follower that hangs, or cannot keep
        // up, would delay the purge forever. So close the link to each such follower, which aborts the send. The
        // follower then gets a snapshot instead.
        for (id, matched) in report.replication.iter().flatten() {
            if may_be_missing(*matched, index)
                && let peer = self.view.peers.get(*id)
                && !peer.state().is_restoring()
                && let Some(link) = peer.link(LinkKind::Bulk)
            {
                link.close();
            }
        }
    }
}

/// What a leader knows about a follower when it wants to purge entries.
#[derive(Debug, Clone, Copy)]
struct Follower {
    matched: Option<LogId>,
    responds: bool,
    /// Whether the last attempt to connect to it, or to send it a snapshot, has failed.
    has_failed: bool,
    is_restoring: bool,
}

impl Follower {
    /// Whether the leader should keep the entry at `index` for this follower.
    fn needs(self, index: u64) -> bool {
        // A follower receiving a snapshot counts even if it seems to have failed. The transfer can starve heartbeats
        // and new connections, and a recorded rejection may belong to an earlier transfer.
        let is_catching_up = self.is_restoring || (self.responds && !self.has_failed);
        is_catching_up && may_be_missing(self.matched, index)
    }
}

/// Whether a follower may be missing the entry at `index`. `matched` is the last entry that it is known to have. A new
/// leader knows no follower's position yet.
fn may_be_missing(matched: Option<LogId>, index: u64) -> bool {
    matched.is_none_or(|last| last.index < index)
}

/// How to reduce the size of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LogAction {
    Keep,
    /// Build a snapshot first, so that the older half can be purged.
    Snapshot,
    PurgeThrough(u64),
}

/// Decides what to do with a log of size `bytes` with entries `first` to `last`. `snapshot` is the last index that a
/// snapshot covers. A log over its limit loses its older half as soon as a snapshot covers that half.
fn log_action(bytes: u64, bytes_max: u64, (first, last): (u64, u64), snapshot: Option<u64>) -> LogAction {
    let middle = first + (last - first) / 2;
    if bytes <= bytes_max {
        LogAction::Keep
    } else if snapshot.is_some_and(|snapshot| snapshot >= middle) {
        // Keep the newer half, so that a slightly lagging follower needs no snapshot.
        LogAction::PurgeThrough(middle)
    } else {
        // Until a snapshot covers these entries, a restart or a follower may need them (Raft paper, section 7).
        LogAction::Snapshot
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        leadership::view::lag_entries,
        node::tests::{Cluster, wait_until},
        raft::{fault::Fault, log_store::test_entries::log_id},
    };

    #[test]
    fn entries_are_kept_only_for_a_follower_that_is_catching_up() {
        let behind = Follower { matched: Some(log_id(4, 8)), responds: true, has_failed: false, is_restoring: false };
        let down = Follower { responds: false, has_failed: true, ..behind };
        for (situation, follower, is_kept) in [
            ("it is behind", behind, true),
            ("it has the entry", Follower { matched: Some(log_id(4, 9)), ..behind }, false),
            ("its position is unknown", Follower { matched: None, ..behind }, true),
            ("it hangs", Follower { responds: false, ..behind }, false),
            ("it rejects snapshots", Follower { has_failed: true, ..behind }, false),
            ("a snapshot congests its link", Follower { is_restoring: true, ..down }, true),
        ] {
            assert_eq!(follower.needs(9), is_kept, "{situation}");
        }
    }

    #[test]
    fn a_log_over_its_limit_loses_its_older_half_once_a_snapshot_covers_it() {
        assert_eq!(log_action(100, 100, (10, 30), Some(30)), LogAction::Keep);
        assert_eq!(log_action(101, 100, (10, 30), None), LogAction::Snapshot);
        assert_eq!(log_action(101, 100, (10, 30), Some(19)), LogAction::Snapshot);
        assert_eq!(log_action(101, 100, (10, 30), Some(20)), LogAction::PurgeThrough(20));
        assert_eq!(log_action(101, 100, (10, 31), Some(31)), LogAction::PurgeThrough(20));
        assert_eq!(log_action(101, 100, (10, 10), Some(10)), LogAction::PurgeThrough(10));
    }

    #[tokio::test]
    async fn the_log_is_purged_up_to_the_kept_entries_unless_a_follower_or_a_repair_needs_more() {
        let cluster = Cluster::with_successors().await;
        let keeping = |entries| LogPurger {
            view: cluster.view_with(|config| config.raft.log_kept_entries = entries),
            ..cluster.replica.purger.clone()
        };
        let LogPurger { view, state, log } = &cluster.replica.purger;
        cluster.write_entries(10).await;
        let last = state.applied_index();
        keeping(0).start_snapshot().await.unwrap();
        wait_until("the snapshot is built", || view.raft_metrics().snapshot.is_some()).await;
        cluster.wait_for_statuses().await;
        let report = view.raft_metrics();
        let mut with_lag = report.clone();
        with_lag.replication.as_mut().unwrap().insert(RaftId::initial(1), None);

        // Neither of these may purge, which would show in the first assertion below.
        keeping(0).purge_log(&with_lag).await;
        let fault = Fault::corrupt("a bit");
        state.known_corruption().note(fault.clone());
        keeping(0).purge_log(&report).await;
        state.known_corruption().end(&fault);

        let purged = || log.bounds().purged.map(|id| id.index);
        keeping(5).purge_log(&report).await;
        wait_until("the log is purged", || purged().is_some()).await;
        assert_eq!(purged(), Some(last - 5));
        view.peers.refusals.note(RaftId::initial(1), "no space");
        keeping(3).purge_log(&with_lag).await;
        wait_until("a follower that refuses snapshots is left behind", || purged() == Some(last - 3)).await;
        view.peers.refusals.end(&RaftId::initial(1));
        keeping(2).purge_log(&RaftMetrics { purged: log.bounds().purged, ..report }).await;
        wait_until("even a single entry is purged", || purged() == Some(last - 2)).await;

        // A compaction waits for a follower that is catching up. A forced purge spares only a snapshot transfer.
        let purger = keeping(0);
        cluster.stall(0);
        let last = cluster.write(Vec::new()).await.log_index;
        purger.start_snapshot().await.unwrap();
        let is_ready = || {
            let report = view.raft_metrics();
            report.snapshot.is_some_and(|id| id.index == last) && lag_entries(&report, RaftId::initial(2)) == Some(0)
        };
        wait_until("the snapshot is built", is_ready).await;
        let peers = [1, 2].map(|id| view.peers.get(RaftId::initial(id)));
        let links = peers.each_ref().map(|peer| peer.link(LinkKind::Bulk).unwrap());
        let are_open = || links.each_ref().map(|link| link.is_open());
        assert!(futures::poll!(std::pin::pin!(purger.compact_log())).is_pending());
        peers[0].state().installed_at = Some(Instant::now() + COMPACT_TIMEOUT);
        purger.force_purge(&view.raft_metrics(), last).await;
        assert_eq!(are_open(), [true, true]);
        peers[0].state().installed_at = None;
        purger.force_purge(&view.raft_metrics(), last).await;
        assert_eq!(are_open(), [false, true]);
    }
}
