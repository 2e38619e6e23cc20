//! Detects a failed leader and starts an election before the election timeout (ADR 0007).
//!
//! A follower that has lost the leader says so in its status. If a majority has, the one with the newest log starts an
//! election immediately, with the same message as a leadership transfer. The election itself follows Raft's rules; only
//! the wait is skipped.
//!
//! Raft's own timer starts all other elections. On slow disks, the detector holds that timer back until the current
//! election has had time to finish.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::status::events::EventDetails;
use bazaar_runtime::ticks;
use openraft::{ServerState, async_runtime::watch::WatchReceiver, raft::TransferLeaderRequest};
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;

use crate::{
    adapters::OrderRaft,
    network::{Liveness, Peers, messages::LostLeader},
    raft::{
        events::Events,
        types::{LogId, RaftId, RaftMetrics, Vote},
    },
};

/// The maximum interval between leader checks.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// If a check runs this much later than planned, this process was paused. The leader's silence during the pause then
/// proves nothing.
const CHECK_LATE: Duration = Duration::from_millis(80);

/// How long a candidate waits for the status of the remaining voters, after a majority has lost the leader.
const STATUS_WAIT: Duration = Duration::from_millis(20);

/// How many disk syncs one step of an election may take before Raft's timer starts another election. At most four
/// happen in a row: two on the candidate and two on a voter, because each may first wait for a sync already in
/// progress. The rest is headroom for slow ones.
const SYNCS_PER_ELECTION_STEP: u32 = 6;
/// A voter waits this many more syncs for each voter with a higher id, so that they start elections one after the
/// other. On slow disks, all their random timeouts have expired by then, and they would otherwise split the vote.
const SYNCS_PER_RANK: u32 = 2;

/// Orders the voters as candidates: first by last log entry, then by id. The highest one goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    last_log_id: Option<LogId>,
    id: RaftId,
}

/// What a follower does about a lost leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ElectionAction {
    /// Start an election.
    Campaign,
    /// Start an election after [`STATUS_WAIT`], unless a better candidate appears meanwhile.
    CampaignSoon,
    /// Let a voter with a longer log, or with the same log and a higher id, start the election.
    Defer,
    /// Wait: no majority has lost the leader.
    Wait,
}

/// Decides whether this follower, which has lost its leader, should start an election. `own` is its rank, and `others`
/// are the ranks of the other voters that have lost the same leader. `voters` counts all voters, including that leader.
/// A wrong decision costs an election but never an entry, because Raft still checks each vote.
fn next_action(own: Rank, others: &[Rank], voters: usize) -> ElectionAction {
    assert!(others.iter().all(|other| other.id != own.id), "a replica counts itself twice");
    if others.len() + 1 < voters / 2 + 1 {
        // Even with this replica, only a minority has lost the leader. The leader may be serving the others, and an
        // election would depose it needlessly (Raft dissertation, section 9.6).
        ElectionAction::Wait
    } else if others.iter().any(|other| *other > own) {
        // A voter with a newer log would deny its vote (Raft paper, section 5.4.1). Between equal logs the id breaks
        // the tie, because two simultaneous candidates could split the vote.
        ElectionAction::Defer
    } else if others.len() + 2 < voters {
        // Besides the leader, another voter has not reported the loss, which takes at least five voters. That voter may
        // be starting an election itself, so wait briefly for its status. Two candidates would split the vote.
        ElectionAction::CampaignSoon
    } else {
        ElectionAction::Campaign
    }
}

/// The ranks of the voters that report the loss of the leader elected by `vote`. A voter whose status is unknown is
/// assumed to still hear from that leader.
fn ranks_of_agreeing(losses: impl IntoIterator<Item = (RaftId, Option<LostLeader>)>, vote: Vote) -> Vec<Rank> {
    let rank = |(id, lost): (RaftId, Option<LostLeader>)| {
        Some(Rank { last_log_id: lost.filter(|lost| lost.vote == vote)?.last_log_id, id })
    };
    losses.into_iter().filter_map(rank).collect()
}

/// What decides whether Raft's own timer may start an election.
#[derive(Debug, Default)]
struct ElectionTimer {
    /// Whether the cluster is new, and the replica with the highest id still has its head start.
    awaits_first_election: bool,
    /// Whether new parts of a large append are arriving from the leader.
    is_receiving: bool,
    /// The time since this replica last got an append or took part in an election; `None` if it never has.
    quiet_for: Option<Duration>,
    quorum_sync_time: Duration,
    /// The number of voters with a higher id. Each of them gets its chance before this replica.
    higher_voters: u32,
}

impl ElectionTimer {
    fn may_fire(&self) -> bool {
        // On a congested link, the leader's heartbeats queue behind the packets of a large append. Raft sees only whole
        // messages, and would replace a leader that is working.
        if self.awaits_first_election || self.is_receiving {
            return false;
        }
        // An election in progress may still be waiting for slow disks. With fast disks, this wait is far shorter than
        // any election timeout.
        let wait = self.quorum_sync_time * (SYNCS_PER_ELECTION_STEP + self.higher_voters * SYNCS_PER_RANK);
        self.quiet_for.is_none_or(|time| time >= wait)
    }
}

/// The leader that this replica follows.
#[derive(Debug, Clone)]
struct FollowedLeader {
    id: RaftId,
    vote: Vote,
    /// The voters other than the leader and this replica.
    others: Vec<RaftId>,
    /// The total number of voters.
    voters: usize,
}

impl FollowedLeader {
    /// Reads from Raft's metrics which leader this replica follows. Returns `None` unless this replica is a voter that
    /// follows an elected leader.
    fn followed(report: &RaftMetrics) -> Option<Self> {
        let membership = report.membership_config.membership();
        let voters: Vec<RaftId> = membership.voter_ids().collect();
        let id = report.current_leader?;
        // Followers compare their votes to be sure that they mean the same leader in the same term. So a leader counts
        // only if it is another replica, and this replica's vote names it.
        if id == report.id || report.vote.leader_id.voted_for != id {
            return None;
        }
        // A candidate is in an election already, and a learner cannot start one. openraft calls a vote committed once a
        // quorum has granted it; before that, there is no leader to lose.
        if report.state != ServerState::Follower || !report.vote.committed || !voters.contains(&report.id) {
            return None;
        }
        let others = voters.iter().filter(|voter| **voter != id && **voter != report.id);
        Some(Self { id, vote: report.vote, others: others.copied().collect(), voters: voters.len() })
    }
}

/// The task that watches the leader, and starts an election when a majority has lost it.
pub struct Detector {
    raft: OrderRaft,
    peers: Arc<Peers>,
    events: Arc<Events>,
    /// The vote that elected the lost leader, once this replica has tried to replace that leader. It tries only once;
    /// if that fails, Raft's own timer starts the next election.
    campaigned_against: Option<Vote>,
    /// When this replica started waiting for the remaining voters' statuses before an election.
    waiting_since: Option<Instant>,
    /// In a new cluster, Raft's timer is held until this time, so that the replica with the highest id can go first. It
    /// is cleared when it expires or a leader is known.
    first_election_at: Option<Instant>,
}

impl Detector {
    /// Creates the detector. In a new cluster, `first_election_at` is the time before which this replica starts no
    /// election, so that another one can go first. It is `None` if there is no such wait.
    pub fn new(raft: OrderRaft, peers: Arc<Peers>, events: Arc<Events>, first_election_at: Option<Instant>) -> Self {
        Self { raft, peers, events, campaigned_against: None, waiting_since: None, first_election_at }
    }

    /// Watches the leader until `shutdown`. Each round checks whether this replica has lost its leader, tells the peers
    /// if that has changed, and may start an election. It also switches Raft's own election timer on or off.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let peers = Arc::clone(&self.peers);
        // An undetected process pause must be too short to look like a silent leader. So both intervals are limited to
        // a fraction of the silence after which a leader counts as lost.
        let check_every = CHECK_EVERY.min(peers.leader_silence_max / 3);
        let late = CHECK_LATE.min(peers.leader_silence_max / 4);
        let mut ticks = ticks(check_every);
        let watching = async {
            loop {
                // Subscribe before the check, or a change during it would be missed.
                let changed = peers.changed.notified();
                let began = Instant::now();
                // Enable or disable Raft's election timer first. `check_leader` may have to wait while Raft syncs a
                // vote, and the timer could start an election meanwhile.
                let may_time_out = self.may_time_out();
                // Setting the flag wakes Raft, so set it only when it changes.
                if self.raft.runtime_config().is_elect_enabled() != may_time_out {
                    self.raft.runtime_config().elect(may_time_out);
                }
                let lost = self.check_leader().await;
                if *peers.lost_leader.borrow() != lost {
                    peers.lost_leader.send_replace(lost);
                }
                let heard_at = self.leader_heard_at();
                // Check again when the leader would count as silent, or very soon if it is lost already.
                let deadline = match (lost, heard_at) {
                    (None, Some(at)) => at + peers.leader_silence_max,
                    (None, None) => began + peers.leader_silence_max,
                    (Some(_), _) => began + STATUS_WAIT,
                };
                tokio::select! {
                    () = changed => {}
                    _ = ticks.tick() => {}
                    () = sleep_until(deadline.into()) => {}
                }
                // If this round ends much later than planned, the process was suspended or starved, and heartbeats may
                // be unread in its sockets. Reset the leader's silence timer, so that it is not blamed for this pause.
                let planned = deadline.min(began + check_every);
                if planned.elapsed() > late {
                    peers.reset_silence();
                }
            }
        };
        shutdown.run_until_cancelled(watching).await;
    }

    /// Whether Raft's timer may start an election now.
    fn may_time_out(&mut self) -> bool {
        let metrics = self.raft.metrics();
        let report = metrics.borrow_watched();
        // End the wait for a new cluster's first election if it has expired or a leader is known.
        self.first_election_at.take_if(|at| Instant::now() >= *at || report.current_leader.is_some());
        let timer = ElectionTimer {
            awaits_first_election: self.first_election_at.is_some(),
            is_receiving: report.current_leader.is_some_and(|leader| self.peers.is_receiving(leader)),
            quiet_for: self.peers.progress_at.lock().map(|at| at.elapsed()),
            quorum_sync_time: *self.peers.quorum_sync_time.lock(),
            higher_voters: report.membership_config.voter_ids().filter(|id| *id > report.id).count() as u32,
        };
        timer.may_fire()
    }

    /// When the leader's last message arrived; `None` unless this replica follows a leader that it still hears from.
    fn leader_heard_at(&self) -> Option<Instant> {
        let leader = FollowedLeader::followed(&self.raft.metrics().borrow_watched())?;
        match self.peers.liveness(leader.id) {
            Liveness::Heard => self.peers.get(leader.id).state().last_sign_of_life(),
            Liveness::Unknown | Liveness::Silent | Liveness::Exited => None,
        }
    }

    /// Checks whether this replica has lost its leader, and starts an election if a majority agrees and this replica is
    /// the best candidate. Returns the loss to report to the peers, or `None` if there is none.
    async fn check_leader(&mut self) -> Option<LostLeader> {
        let waiting_since = self.waiting_since.take().unwrap_or_else(Instant::now);
        let leader = FollowedLeader::followed(&self.raft.metrics().borrow_watched())?;
        let liveness = self.peers.liveness(leader.id);
        if matches!(liveness, Liveness::Heard | Liveness::Unknown) {
            self.campaigned_against = None;
            return None;
        }
        let position = self.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied()));
        let (vote, last_log_id) = position.await.ok()?;
        // The vote changed, so an election is already in progress. A second one would only disrupt it.
        if vote != leader.vote {
            return None;
        }
        let losses =
            leader.others.iter().map(|id| (*id, self.peers.get(*id).status().and_then(|status| status.lost_leader)));
        let others = ranks_of_agreeing(losses, vote);
        let own = self.peers.own;
        let campaigns = match next_action(Rank { last_log_id, id: own }, &others, leader.voters) {
            ElectionAction::Campaign => true,
            ElectionAction::CampaignSoon => {
                self.waiting_since = Some(waiting_since);
                waiting_since.elapsed() >= STATUS_WAIT
            }
            ElectionAction::Defer | ElectionAction::Wait => false,
        };
        if campaigns && self.campaigned_against != Some(vote) {
            self.campaigned_against = Some(vote);
            let event = EventDetails::LeaderLost { leader: leader.id.replica, exited: liveness == Liveness::Exited };
            self.events.note(vote.leader_id.term, event);
            // Voters ignore an ordinary candidate shortly after a message from the leader (Raft dissertation, section
            // 4.2.3). The candidate of a leadership transfer is exempt (section 3.10), so this replica sends itself the
            // message that the leader would have sent. It specifies no entry, because Raft would wait for the sync of
            // that entry, and give up if the disk is slow. Syncing the vote covers the log anyway.
            let _ = self.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, own, None)).await.ok()?;
        }
        Some(LostLeader { vote, last_log_id })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log_store::test_entries::log_id;

    fn voter(replica: u64, index: u64) -> Rank {
        Rank { last_log_id: Some(log_id(4, index)), id: RaftId::initial(replica) }
    }

    #[test]
    fn each_voter_that_has_lost_the_same_leader_is_ranked_by_its_own_log() {
        let vote = |term| Vote::new_committed(term, RaftId::initial(5));
        let lost = |term, index| Some(LostLeader { vote: vote(term), last_log_id: Some(log_id(4, index)) });
        let losses = [(1, lost(4, 9)), (2, lost(4, 7)), (3, lost(3, 9)), (4, None)];
        let losses = losses.map(|(replica, lost)| (RaftId::initial(replica), lost));
        assert_eq!(ranks_of_agreeing(losses, vote(4)), [voter(1, 9), voter(2, 7)]);
    }

    #[test]
    fn no_election_starts_unless_a_majority_has_lost_the_leader() {
        assert_eq!(next_action(voter(1, 9), &[], 2), ElectionAction::Wait);
        assert_eq!(next_action(voter(1, 9), &[], 3), ElectionAction::Wait);
        assert_eq!(next_action(voter(1, 9), &[voter(2, 5)], 5), ElectionAction::Wait);
    }

    #[test]
    fn a_candidate_waits_briefly_for_a_voter_that_may_be_a_better_one() {
        assert_eq!(next_action(voter(3, 9), &[voter(1, 9), voter(2, 9)], 5), ElectionAction::CampaignSoon);
        assert_eq!(next_action(voter(3, 9), &[voter(1, 9), voter(2, 9), voter(4, 9)], 5), ElectionAction::Defer);
        assert_eq!(next_action(voter(3, 9), &[voter(1, 9), voter(2, 9), voter(4, 8)], 5), ElectionAction::Campaign);
    }

    #[test]
    fn exactly_one_of_the_agreeing_voters_starts_the_election() {
        assert_eq!(next_action(voter(1, 9), &[voter(2, 8)], 3), ElectionAction::Campaign);
        assert_eq!(next_action(voter(2, 8), &[voter(1, 9)], 3), ElectionAction::Defer);
        assert_eq!(next_action(voter(1, 9), &[voter(2, 9)], 3), ElectionAction::Defer, "the higher id goes first");
        assert_eq!(next_action(voter(2, 9), &[voter(1, 9)], 3), ElectionAction::Campaign);
    }

    #[test]
    fn the_election_timer_interrupts_neither_a_slow_election_nor_a_slow_append() {
        let idle = ElectionTimer::default;
        let on_slow_disks = |quiet_s, higher_voters| ElectionTimer {
            quiet_for: Some(Duration::from_secs(quiet_s)),
            quorum_sync_time: Duration::from_secs(1),
            higher_voters,
            ..idle()
        };
        for (situation, timer, may_fire) in [
            ("nothing has happened yet", idle(), true),
            ("another replica has a head start", ElectionTimer { awaits_first_election: true, ..idle() }, false),
            ("an append is arriving", ElectionTimer { is_receiving: true, ..idle() }, false),
            ("votes are being synced", on_slow_disks(5, 0), false),
            ("that election has failed", on_slow_disks(6, 0), true),
            ("a higher id goes first", on_slow_disks(7, 1), false),
            ("that replica has had its chance", on_slow_disks(8, 1), true),
        ] {
            assert_eq!(timer.may_fire(), may_fire, "{situation}");
        }
    }
}
