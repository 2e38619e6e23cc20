//! Detects a failed leader and starts an election before the election timeout (ADR 0007).
//!
//! A follower that has lost the leader asks the other voters whether they have lost it too. If a majority has, the one
//! with the longest log starts an election at once, with the same message as a leadership transfer. The election itself
//! follows Raft's rules; only the wait is skipped.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_domain::status::events::EventDetails;
use bazaar_service::dns;
use futures::future::join_all;
use openraft::{ServerState, async_runtime::watch::WatchReceiver, raft::TransferLeaderRequest};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::{
    network::{LeaderLost, PeerLiveness, PeerNetwork, PeerState, RaftPeer},
    raft::{
        events::Events,
        types::{LogId, Member, RaftId, RaftMetrics, Vote},
    },
    state_machine::adapter::OrderRaft,
};

/// Interval between two checks of the leader.
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// A check that runs later than this means that this replica was suspended, not that the leader is silent.
const CHECK_LATE: Duration = Duration::from_millis(100);
/// Time for a connection attempt to the leader's port. This and the other timeouts grow with the round trip.
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);
/// The leader's process counts as dead if two connection attempts are refused that begin this far apart.
const PROBE_PAUSE: Duration = Duration::from_millis(2);
/// Time for another voter to answer whether it has lost the leader.
const ASK_TIMEOUT: Duration = Duration::from_millis(50);
/// Pause before the next check of a leader that closed its connections but still has an open port.
const DISCONNECTED_PAUSE: Duration = Duration::from_millis(20);
/// Pause before the other voters are asked again.
const ASK_PAUSE_MIN: Duration = Duration::from_millis(5);
/// The pause doubles, up to this, while the others still hear the leader: perhaps only this replica is cut off.
const ASK_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time for one attempt to agree and elect a leader. The next check starts another one.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);

/// What a follower does about a lost leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// Start an election.
    Campaign,
    /// Let a voter with a longer log, or with the same log and a higher id, start the election.
    Defer,
    /// Wait: no majority has lost the leader.
    Wait,
}

/// Decides from the replies of the other voters. `own` is the end of this replica's log and its id; `voters` counts all
/// voters, including the lost leader. A wrong decision costs an election but never an entry, because Raft still checks
/// each vote.
fn next_action(own: (Option<LogId>, RaftId), replies: &[(RaftId, LeaderLost)], voters: usize) -> Action {
    assert!(replies.iter().all(|(id, _)| *id != own.1), "a replica counts itself twice");
    let agreeing = || replies.iter().filter(|(_, reply)| reply.agrees);
    if agreeing().count() + 1 < voters / 2 + 1 {
        // Even with this replica, only a minority has lost the leader. The leader may be serving the others, and an
        // election would depose it for nothing (Raft dissertation, section 9.6).
        Action::Wait
    } else if agreeing().any(|(id, reply)| (reply.last_log_id, *id) > own) {
        // A voter with a newer log would refuse its vote (Raft paper, section 5.4.1). Between equal logs the id
        // decides, because two candidates at once could split the vote.
        Action::Defer
    } else {
        Action::Campaign
    }
}

/// The leader that this replica follows.
#[derive(Debug, Clone)]
struct Leader {
    id: RaftId,
    vote: Vote,
    address: String,
    /// The voters without the leader and this replica.
    others: Vec<(RaftId, Member)>,
    /// The number of all voters.
    voters: usize,
}

impl Leader {
    /// Returns the leader if this replica is a voter that follows one.
    fn followed(report: &RaftMetrics) -> Option<Self> {
        let membership = report.membership_config.membership();
        let voters: Vec<RaftId> = membership.voter_ids().collect();
        let id = report.current_leader?;
        // Followers compare the vote to be sure that they mean the same leader in the same term, so it must name that
        // leader.
        if id == report.id || report.vote.leader_id.voted_for != id {
            return None;
        }
        // A candidate is in an election already, and a learner cannot start one. openraft calls a vote committed once a
        // quorum has granted it; before that, there is no leader to lose.
        if report.state != ServerState::Follower || !report.vote.committed || !voters.contains(&report.id) {
            return None;
        }
        let others = voters.iter().filter(|voter| **voter != id && **voter != report.id);
        Some(Self {
            id,
            vote: report.vote,
            address: membership.get_node(&id)?.peers.clone(),
            others: others.filter_map(|voter| Some((*voter, membership.get_node(voter)?.clone()))).collect(),
            voters: voters.len(),
        })
    }
}

pub struct Detector {
    raft: OrderRaft,
    liveness: Arc<PeerLiveness>,
    network: PeerNetwork,
    events: Arc<Events>,
    ask_pause: Duration,
}

impl Detector {
    pub fn new(raft: OrderRaft, liveness: Arc<PeerLiveness>, network: PeerNetwork, events: Arc<Events>) -> Self {
        Self { raft, liveness, network, events, ask_pause: ASK_PAUSE_MIN }
    }

    /// Watches the leader until `shutdown`.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let mut ticks = tokio::time::interval(CHECK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_check = Instant::now();
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                _ = ticks.tick() => {}
                () = self.liveness.wait_disconnected() => {}
            }
            // This process was suspended or starved, so heartbeats may wait unread in its sockets. Without the reset,
            // it would blame the leader for its own pause.
            if last_check.elapsed() > CHECK_LATE {
                self.liveness.reset_silence();
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = self.check_leader() => {}
            }
            last_check = Instant::now();
        }
    }

    async fn check_leader(&mut self) {
        let report = self.raft.metrics().borrow_watched().clone();
        let Some(leader) = Leader::followed(&report) else { return };
        let state = self.liveness.state(leader.id);
        if state == PeerState::Alive {
            self.ask_pause = ASK_PAUSE_MIN;
            return;
        }
        let peers = self.network.peers();
        // The attempt must outlast the pause within it, or the timeout would cut every long pause short.
        let work = ATTEMPT_TIMEOUT.max(self.ask_pause * 2);
        let limit = leader.others.iter().map(|(id, _)| peers.get(*id).timeout(work)).fold(work, Duration::max);
        // Try the port and ask the others at the same time, because each takes a round trip.
        let refuses = async {
            state == PeerState::Disconnected
                && refuses_connections(&leader.address, peers.get(leader.id).timeout(PROBE_TIMEOUT)).await
        };
        let (exited, replies) = tokio::join!(refuses, self.ask_others(&leader));
        // If the leader's machine is up but nothing listens on its port, the process is gone. If the leader is silent,
        // it hangs, has lost power, or is cut off. That looks the same as a fault of this replica's own link, so only
        // the other voters can tell.
        if exited || self.liveness.is_overdue(leader.id) {
            let _ = tokio::time::timeout(limit, self.replace(&leader, exited, replies)).await;
        } else {
            // The port is still open: the leader may be alive, or about to exit.
            tokio::time::sleep(DISCONNECTED_PAUSE).await;
        }
    }

    /// Asks the other voters until a majority has lost the leader, and starts an election if it is this replica's turn.
    async fn replace(&mut self, leader: &Leader, exited: bool, mut replies: Vec<(RaftId, LeaderLost)>) {
        let mut metrics = self.raft.metrics();
        while self.liveness.state(leader.id) != PeerState::Alive {
            let Ok((vote, last_log_id)) = RaftPeer::position(&self.raft).await else { return };
            // Another replica has started an election meanwhile. A second one would only disturb it.
            if vote != leader.vote {
                return;
            }
            let own = metrics.borrow_watched().id;
            match next_action((last_log_id, own), &replies, leader.voters) {
                Action::Campaign => {
                    let event = EventDetails::LeaderLost { leader: leader.id.replica, exited };
                    self.events.note(leader.vote.leader_id.term, event);
                    // Voters ignore an ordinary candidate shortly after a message from the leader (Raft dissertation,
                    // section 4.2.3). The candidate of a leadership transfer is exempt (section 3.10), so this replica
                    // sends itself the message that the leader would have sent.
                    let request = TransferLeaderRequest::new(leader.vote, own, last_log_id);
                    if self.raft.handle_transfer_leader(request).await.is_err() {
                        return;
                    }
                    // Wait for the result. If the election fails, Raft's own timer starts the next one.
                    while metrics.borrow_watched().current_leader.is_none_or(|known| known == leader.id) {
                        if metrics.changed().await.is_err() {
                            return;
                        }
                    }
                    return;
                }
                // The better candidate reaches the same conclusion by itself. Ask again, in case it fails too.
                Action::Defer => tokio::time::sleep(self.ask_pause).await,
                // The others may notice a moment later, so ask again soon at first. If only this replica's link is
                // broken they never will, so ask less and less often.
                Action::Wait => {
                    let pause = self.ask_pause;
                    self.ask_pause = (pause * 2).min(ASK_PAUSE_MAX);
                    tokio::time::sleep(pause).await;
                }
            }
            replies = self.ask_others(leader).await;
        }
    }

    async fn ask_others(&self, leader: &Leader) -> Vec<(RaftId, LeaderLost)> {
        let questions = leader.others.iter().map(|(id, member)| {
            let question = self.network.ask_leader_lost(*id, member, leader.vote, ASK_TIMEOUT);
            async move { Some((*id, question.await?)) }
        });
        // A voter that does not reply counts as one that still hears the leader.
        join_all(questions.collect::<Vec<_>>()).await.into_iter().flatten().collect()
    }
}

/// Whether the port at `address` is closed. A slow or disconnected machine does not refuse connections; it does not
/// answer.
async fn refuses_connections(address: &str, limit: Duration) -> bool {
    let refuses = || async move {
        let attempt = tokio::time::timeout(limit, dns::connect(address)).await;
        matches!(attempt, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
    };
    let again = async {
        tokio::time::sleep(PROBE_PAUSE).await;
        refuses().await
    };
    tokio::join!(refuses(), again) == (true, true)
}

#[cfg(test)]
mod tests {
    use super::{Action, LeaderLost, RaftId, next_action};
    use crate::raft::log_store::test_entries::log_id;

    fn id(replica: u64) -> RaftId {
        RaftId::initial(replica)
    }

    fn reply(replica: u64, agrees: bool, index: u64) -> (RaftId, LeaderLost) {
        (id(replica), LeaderLost { agrees, last_log_id: Some(log_id(4, index)) })
    }

    fn own(replica: u64, index: u64) -> (Option<crate::raft::types::LogId>, RaftId) {
        (Some(log_id(4, index)), id(replica))
    }

    #[test]
    fn no_election_starts_unless_a_majority_has_lost_the_leader() {
        assert_eq!(next_action(own(1, 9), &[reply(2, false, 5)], 3), Action::Wait);
        assert_eq!(next_action(own(1, 9), &[], 3), Action::Wait);
        let replies = [reply(2, true, 5), reply(3, false, 5), reply(4, false, 5)];
        assert_eq!(next_action(own(1, 9), &replies, 5), Action::Wait);
    }

    #[test]
    fn exactly_one_of_the_agreeing_voters_starts_the_election() {
        assert_eq!(next_action(own(1, 9), &[reply(2, true, 8)], 3), Action::Campaign);
        assert_eq!(next_action(own(2, 8), &[reply(1, true, 9)], 3), Action::Defer);
        assert_eq!(next_action(own(1, 9), &[reply(2, true, 9)], 3), Action::Defer, "the higher id goes first");
        assert_eq!(next_action(own(2, 9), &[reply(1, true, 9)], 3), Action::Campaign);
    }

    #[test]
    fn the_log_of_a_voter_that_still_hears_the_leader_does_not_matter() {
        let replies = [reply(2, true, 8), reply(3, true, 8), reply(4, false, 99)];
        assert_eq!(next_action(own(1, 9), &replies, 5), Action::Campaign);
    }

    #[test]
    fn with_two_voters_one_alone_starts_no_election() {
        assert_eq!(next_action(own(1, 9), &[], 2), Action::Wait);
    }
}
