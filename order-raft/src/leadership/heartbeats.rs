//! Decides whether a leader keeps sending heartbeats.
//!
//! A follower that hears from its leader votes for nobody else. So a leader that cannot commit must fall silent, or it
//! would block a majority that could. Silence is safer than stepping down: replication continues, and if it succeeds
//! before the followers elect a successor, the leader keeps its role.
//!
//! There are two reasons to fall silent. The leader's links reach no quorum, which it knows before any trade is stuck.
//! Or the links look fine but its entries do not get through, for example because a router drops large packets. A slow
//! link is not a reason: while new bytes keep arriving, a successor would only have to start the transmission over.
//!
//! [`Observation::of`] collects the facts, and [`Heartbeats::why_silent`] decides without any I/O.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

use super::view::ClusterView;
use crate::{
    membership::{is_quorum, quorum_value},
    raft::{
        log_store::LogStore,
        types::{RaftId, RaftMetrics, StoredMembership},
    },
    state_machine::condition::STALL_MAX,
};

/// A working disk syncs about once a second. This is shorter than [`STALL_MAX`], so that a disk that has suddenly
/// become slow is noticed before the leader is blamed.
const UNSYNCED_MAX: Duration = Duration::from_secs(2);

/// Why a leader sends no heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Silence {
    NoQuorum,
    NoProgress,
}

impl fmt::Display for Silence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoQuorum => "its links reach no majority",
            Self::NoProgress => "its entries are not reaching a majority, although those replicas could store them",
        })
    }
}

/// What a replica knows about its replication at one moment.
pub(crate) struct Observation<'a> {
    own: RaftId,
    members: &'a StoredMembership,
    term: u64,
    committed: Option<u64>,
    /// Whether this replica leads and has uncommitted entries.
    awaits_commit: bool,
    sends_heartbeats: bool,
    /// The time since this replica's own disk completed a sync.
    unsynced_for: Duration,
    /// The other voters to which this replica has a working link.
    reached: BTreeMap<RaftId, Voter>,
}

/// What a leader knows about another voter.
#[derive(Debug, Default)]
struct Voter {
    /// The last index that the voter is known to have stored.
    matched: Option<u64>,
    is_receiving: bool,
    unsynced_for: Duration,
    is_full: bool,
    is_restoring: bool,
    /// Whether this leader's snapshots keep breaking off on their way to the voter.
    loses_snapshots: bool,
    /// How long the voter may take to store an entry, given its distance and its disk.
    timeout: Duration,
}

impl Voter {
    fn has_working_disk(&self) -> bool {
        self.unsynced_for < UNSYNCED_MAX && !self.is_full
    }

    /// Whether the voter would store an entry that reached it.
    fn could_store(&self) -> bool {
        self.has_working_disk() && !self.is_restoring
    }

    /// Whether the voter counts for a successor. An election would restart a snapshot, which is no loss if it never
    /// arrives anyway.
    fn could_serve_successor(&self) -> bool {
        self.has_working_disk() && (!self.is_restoring || self.loses_snapshots)
    }
}

impl<'a> Observation<'a> {
    /// Combines Raft's metrics with the latest status of each voter.
    pub(crate) fn of(view: &ClusterView, log: &LogStore, report: &'a RaftMetrics) -> Self {
        let voter = |id| {
            let peer = view.peers.get(id);
            let status = peer.status()?;
            let is_restoring = peer.state().is_restoring();
            let loses_snapshots = peer.state().loses_snapshots(report.current_term);
            Some(Voter {
                matched: report.replication.as_ref().and_then(|all| *all.get(&id)?).map(|entry| entry.index),
                is_receiving: status.is_receiving,
                unsynced_for: status.unsynced_for,
                is_full: status.is_full(),
                is_restoring,
                loses_snapshots,
                timeout: peer.timeout(STALL_MAX),
            })
        };
        let others = report.membership_config.voter_ids().filter(|id| *id != report.id);
        let committed = report.local_committed.map(|entry| entry.index);
        Self {
            own: report.id,
            members: &report.membership_config,
            term: report.current_term,
            committed,
            awaits_commit: report.replication.is_some() && report.last_log_index > committed,
            sends_heartbeats: view.sends_heartbeats(),
            unsynced_for: log.unsynced_for(),
            reached: others.filter_map(|id| Some((id, voter(id)?))).collect(),
        }
    }

    /// Whether this replica has working links to a quorum. With five replicas, a leader that reaches one follower would
    /// otherwise keep that follower from forming a majority with two others.
    ///
    /// Links respond to pings regardless of disk latency. openraft's own `quorum_loss_probe_interval` uses
    /// acknowledgements instead, and would silence a new leader while its followers sync their votes to slow disks.
    pub(crate) fn reaches_quorum(&self) -> bool {
        is_quorum(self.members, &self.reached.keys().copied().chain([self.own]).collect())
    }

    /// Whether a leader whose commits are late still has its majority, as when a large entry crosses a slow link. That
    /// holds while a quorum could store the entry, unless the leader has fallen silent for lack of progress.
    pub(crate) fn expects_commit(&self) -> bool {
        let others = self.reached.iter().filter(|(_, voter)| voter.could_store()).map(|(id, _)| *id);
        let own = (self.unsynced_for < UNSYNCED_MAX).then_some(self.own);
        self.sends_heartbeats && is_quorum(self.members, &others.chain(own).collect())
    }

    /// How long the leader may go without progress. `None` if the other voters could not commit without it either,
    /// because too many are down, have hung or full disks, or are receiving a snapshot. An election would then gain
    /// nothing, and would stop the reads that still work.
    fn patience(&self) -> Option<Duration> {
        let useful = |id| self.reached.get(&id).filter(|voter| voter.could_serve_successor());
        quorum_value(self.members, |id| Some(useful(id)?.timeout))
    }

    /// How close the leader is to its next commit.
    fn progress(&self) -> Progress {
        // A snapshot can take much longer than an election, so its bytes are no reason to wait.
        let lagging = self.reached.iter().filter(|(_, voter)| voter.matched <= self.committed && !voter.is_restoring);
        let is_receiving = lagging.clone().any(|(_, voter)| voter.is_receiving);
        let lagging = lagging.map(|(id, voter)| (*id, voter.matched)).collect();
        Progress { term: self.term, committed: self.committed, lagging, is_receiving }
    }
}

/// How close a leader is to its next commit.
#[derive(Debug, Default)]
struct Progress {
    term: u64,
    committed: Option<u64>,
    /// The voters that are missing the next entry to commit, each with its last index. Such a voter may have a long way
    /// to catch up.
    lagging: BTreeMap<RaftId, Option<u64>>,
    /// Whether one of them is getting new parts of a large append.
    is_receiving: bool,
}

impl Progress {
    /// Raises these high-water marks to `now`, and returns whether the leader has come closer. A link that merely closes
    /// or reopens does not count.
    fn advance(&mut self, now: Self) -> bool {
        if (now.term, now.committed) != (self.term, self.committed) {
            *self = now;
            return true;
        }
        let mut has_risen = now.is_receiving;
        for (id, matched) in now.lagging {
            let highest = self.lagging.entry(id).or_insert(matched);
            has_risen |= matched > *highest;
            *highest = matched.max(*highest);
        }
        has_risen
    }
}

/// Tracks how long a leader's commits have been stalled without explanation.
#[derive(Debug, Default)]
pub(crate) struct Heartbeats {
    progress: Progress,
    stalled_since: Option<Instant>,
}

impl Heartbeats {
    /// Why this replica must send no heartbeats if it leads; `None` if it should send them. Call it several times a
    /// second.
    pub(crate) fn why_silent(&mut self, seen: &Observation<'_>, now: Instant) -> Option<Silence> {
        let has_advanced = self.progress.advance(seen.progress());
        let patience = seen.patience().filter(|_| seen.awaits_commit);
        if patience.is_none() || has_advanced {
            self.stalled_since = None;
        }
        if !seen.reaches_quorum() {
            return Some(Silence::NoQuorum);
        }
        let patience = patience?;
        let stalled_for = now - *self.stalled_since.get_or_insert(now);
        (stalled_for > patience).then_some(Silence::NoProgress)
    }
}

#[cfg(test)]
mod tests {
    use bazaar_runtime::storage::disk::Room;

    use super::{Silence::*, *};
    use crate::{
        node::tests::{Cluster, wait_until},
        raft::log_store::IDLE_SYNC_EVERY,
    };

    /// Changes what the leader sees in the given second.
    type Change = fn(&mut Observation<'_>, usize);

    fn voter<'a>(seen: &'a mut Observation<'_>, id: u64) -> &'a mut Voter {
        seen.reached.get_mut(&RaftId::initial(id)).unwrap()
    }

    fn lose(seen: &mut Observation<'_>, ids: &[u64]) {
        seen.reached.retain(|id, _| !ids.contains(&id.replica));
    }

    /// The first bytes of each attempt arrive.
    fn break_snapshots(seen: &mut Observation<'_>, second: usize) {
        let follower = voter(seen, 2);
        follower.is_restoring = true;
        follower.loses_snapshots = true;
        follower.is_receiving = second.is_multiple_of(3);
    }

    fn members(voters: u64) -> StoredMembership {
        let voters = (1..=voters).map(RaftId::initial).collect();
        StoredMembership::new(None, openraft::Membership::new_with_defaults(vec![voters], []))
    }

    /// Replica 1 leads healthy followers, and waits to commit entry 51.
    fn waiting(members: &StoredMembership) -> Observation<'_> {
        let healthy = |id| (id, Voter { matched: Some(50), timeout: STALL_MAX, ..Voter::default() });
        Observation {
            own: RaftId::initial(1),
            members,
            term: 7,
            committed: Some(50),
            awaits_commit: true,
            sends_heartbeats: true,
            unsynced_for: Duration::ZERO,
            reached: members.voter_ids().skip(1).map(healthy).collect(),
        }
    }

    /// The leader's decision after it has waited for ten seconds.
    fn decision(voters: u64, change: Change) -> Option<Silence> {
        let members = members(voters);
        let start = Instant::now();
        let mut heartbeats = Heartbeats::default();
        let mut decision = None;
        for second in 0..=10 {
            let mut seen = waiting(&members);
            change(&mut seen, second);
            decision = heartbeats.why_silent(&seen, start + Duration::from_secs(second as u64));
        }
        decision
    }

    #[test]
    fn a_late_commit_is_no_lost_majority_while_a_quorum_could_store_it() {
        let members = members(3);
        let without_one = |change: fn(&mut Observation<'_>)| {
            let mut seen = waiting(&members);
            lose(&mut seen, &[3]);
            change(&mut seen);
            seen.expects_commit()
        };
        assert!(waiting(&members).expects_commit() && without_one(|_| {}));
        assert!(Observation { unsynced_for: UNSYNCED_MAX, ..waiting(&members) }.expects_commit());
        assert!(without_one(|seen| seen.unsynced_for = IDLE_SYNC_EVERY), "an idle disk syncs no more often");
        assert!(without_one(|seen| voter(seen, 2).unsynced_for = IDLE_SYNC_EVERY));
        assert!(!without_one(|seen| seen.unsynced_for = UNSYNCED_MAX));
        assert!(!without_one(|seen| voter(seen, 2).unsynced_for = UNSYNCED_MAX));
        assert!(!without_one(|seen| lose(seen, &[2])));
        assert!(!Observation { sends_heartbeats: false, ..waiting(&members) }.expects_commit());
    }

    #[test]
    fn a_leader_falls_silent_only_if_a_successor_could_do_better() {
        let table: &[(&str, u64, Change, Option<Silence>)] = &[
            ("nothing gets through", 3, |_, _| {}, Some(NoProgress)),
            ("there is nothing to commit", 3, |seen, _| seen.awaits_commit = false, None),
            ("the entry is new", 3, |seen, second| seen.awaits_commit = second > 8, None),
            ("entries are committed", 3, |seen, second| seen.committed = Some(second as u64), None),
            ("a follower catches up", 3, |seen, second| voter(seen, 2).matched = Some(second as u64), None),
            ("the other one catches up", 3, |seen, second| voter(seen, 3).matched = Some(second as u64), None),
            (
                "it keeps falling back to the same entry",
                3,
                |seen, second| voter(seen, 2).matched = Some(40 + second as u64 % 2),
                Some(NoProgress),
            ),
            (
                "a hung disk has just recovered",
                3,
                |seen, second| voter(seen, 2).unsynced_for = if second == 8 { UNSYNCED_MAX } else { Duration::ZERO },
                None,
            ),
            (
                "only a minority stores entries",
                5,
                |seen, second| voter(seen, 2).matched = Some(51 + second as u64),
                Some(NoProgress),
            ),
            ("new bytes keep arriving", 3, |seen, second| voter(seen, 2).is_receiving = second % 2 == 1, None),
            ("they have stopped", 3, |seen, second| voter(seen, 2).is_receiving = second < 5, Some(NoProgress)),
            (
                "only a snapshot arrives",
                5,
                |seen, _| {
                    voter(seen, 2).is_restoring = true;
                    voter(seen, 2).is_receiving = true;
                },
                Some(NoProgress),
            ),
            ("one link of four flaps", 5, |seen, second| lose(seen, &[2][..second % 2]), Some(NoProgress)),
            ("a follower's disk hangs", 3, |seen, _| voter(seen, 2).unsynced_for = UNSYNCED_MAX, None),
            ("one disk of five hangs", 5, |seen, _| voter(seen, 2).unsynced_for = UNSYNCED_MAX, Some(NoProgress)),
            ("a follower's disk is full", 3, |seen, _| voter(seen, 2).is_full = true, None),
            ("a follower's disk is slow", 3, |seen, _| voter(seen, 2).timeout *= 5, None),
            ("a follower installs a snapshot", 3, |seen, _| voter(seen, 2).is_restoring = true, None),
            ("its snapshot keeps breaking off", 3, break_snapshots, Some(NoProgress)),
            (
                "so does the snapshot for a full disk",
                3,
                |seen, second| {
                    break_snapshots(seen, second);
                    voter(seen, 2).is_full = true;
                },
                None,
            ),
            ("a follower is down", 3, |seen, _| lose(seen, &[2]), None),
            ("it reaches one follower of four", 5, |seen, _| lose(seen, &[2, 3, 4]), Some(NoQuorum)),
            ("it is the only voter", 1, |_, _| {}, None),
        ];
        for &(situation, voters, change, expected) in table {
            assert_eq!(decision(voters, change), expected, "{situation}");
        }
    }

    #[tokio::test]
    async fn an_observation_has_the_position_of_the_leader_and_the_status_of_each_voter() {
        let cluster = Cluster::with_successors().await;
        let view = &cluster.replica.view;
        let log = &cluster.replica.log;
        let report = view.raft_metrics();
        let last = report.last_log_index;
        let [troubled, healthy] = [1, 2].map(|id| view.peers.get(RaftId::initial(id)));
        troubled.state().installed_at = Some(Instant::now() + Duration::from_secs(3_600));
        (0..2).for_each(|_| troubled.state().note_broken_snapshot(report.current_term));
        // A link counts as silent after a pause of the machine.
        let seen = loop {
            for (peer, has_trouble, unsynced_s) in [(&troubled, true, 7), (&healthy, false, 1)] {
                let mut state = peer.state();
                let (status, _) = state.status.as_mut().unwrap();
                status.is_receiving = has_trouble;
                status.room = if has_trouble { Room::Reserve } else { Room::Enough };
                status.unsynced_for = Duration::from_secs(unsynced_s);
                status.sync_time = Duration::ZERO;
            }
            let seen = Observation::of(view, log, &report);
            if seen.reached.len() == 2 {
                break seen;
            }
            wait_until("both links work", || troubled.status().is_some() && healthy.status().is_some()).await;
        };
        let voters = seen.reached.values();
        let voters =
            voters.map(|it| (it.matched, it.is_receiving, it.is_full, it.is_restoring, it.unsynced_for.as_secs()));
        assert_eq!(Vec::from_iter(voters), [(last, true, true, true, 7), (last, false, false, false, 1)]);
        assert_eq!(Vec::from_iter(seen.reached.values().map(|voter| voter.loses_snapshots)), [true, false]);
        assert!(seen.reached.values().all(|voter| voter.timeout >= STALL_MAX));
        assert_eq!((seen.term, seen.committed, seen.awaits_commit), (report.current_term, last, false));
        assert_eq!(seen.sends_heartbeats, view.sends_heartbeats());
    }
}
