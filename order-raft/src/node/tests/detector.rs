//! When a follower reports its leader as lost, and when it starts an election.

use std::pin::pin;

use bazaar_protocol::{api::Role, status::events::EventDetails};
use futures::poll;

use super::{scenes::refusing_port, *};
use crate::{leadership::detector::Detector, network::messages::LostLeader, raft::log_store::test_entries::log_id};

impl Cluster {
    /// Waits for a whole round of the detector. Then returns the loss that it reports.
    async fn loss_after_a_round(&self) -> Option<LostLeader> {
        let ClusterView { raft, peers, .. } = &*self.node.view;
        // Each round starts by switching the election timer on.
        for _ in 0..2 {
            raft.runtime_config().elect(false);
            peers.changed.notify_waiters();
            wait_until("a round starts", || raft.runtime_config().is_elect_enabled()).await;
        }
        *peers.lost_leader.borrow()
    }

    async fn learn_of_loss(&self, from: &Follower, loss: LostLeader) {
        from.peers.lost_leader.send_replace(Some(loss));
        let peer = self.node.view.peers.get(from.id);
        wait_until("the report arrives", || peer.status().is_some_and(|it| it.lost_leader == Some(loss))).await;
    }

    fn campaigns(&self) -> Vec<EventDetails> {
        self.events_where(|event| matches!(event, EventDetails::LeaderLost { .. }))
    }
}

#[tokio::test]
async fn an_exited_leader_is_replaced_only_by_the_best_of_a_majority_of_voters_that_has_lost_it() {
    let cluster = Cluster::start(0).await;
    let view = &cluster.node.view;
    let (_port, exited) = refusing_port();
    let fakes = join_all((2..=5).map(|id| cluster.start_fake(id))).await;
    let members = Vec::from_iter(fakes.iter().map(|fake| (fake.id.replica, fake.address)).chain([(1, exited)]));
    let voters = [1, 2, 3, 4, LEADER];
    cluster.be_led_among(&members, &voters).await;
    wait_until("a dial is refused", || view.peers.failure(RaftId::initial(1)).is_some()).await;
    assert_eq!(cluster.loss_after_a_round().await, None, "the leader has never connected");
    let link = cluster.hear_from_first().await;
    assert_eq!(cluster.loss_after_a_round().await, None, "its link is open");
    drop(link);
    wait_until("the leader is lost", || view.peers.lost_leader.borrow().is_some()).await;
    cluster.be_led_among(&members, &voters[..4]).await;
    assert_eq!(cluster.loss_after_a_round().await, None, "a learner has no say");

    let vote = cluster.be_led_among(&members, &voters).await;
    let loss = LostLeader { vote, last_log_id: cluster.replica.log.bounds().last };
    let with_newer_log = LostLeader { last_log_id: Some(log_id(vote.leader_id.term, 1_000)), ..loss };
    let [second, third, _, learner] = &fakes[..] else { unreachable!() };
    for (from, report) in [(second, loss), (learner, loss), (third, with_newer_log)] {
        cluster.learn_of_loss(from, report).await;
        assert_eq!(cluster.loss_after_a_round().await, Some(loss), "after the report of {}", from.id);
    }
    assert_eq!(cluster.campaigns(), []);

    // Replica 4 never reports, and Raft's own timer would take an hour.
    third.peers.lost_leader.send_replace(Some(loss));
    wait_until("the replica leads", || view.status().role == Role::Leader).await;
    assert_eq!(view.status().term, vote.leader_id.term + 1);
    assert_eq!(cluster.campaigns(), [EventDetails::LeaderLost { leader: 1, exited: true }]);
    assert_eq!(cluster.loss_after_a_round().await, None);

    wait_until("it has committed its first entry", || cluster.node.admit().is_ok()).await;
    the_election_timer_waits_for_the_first_election_and_for_each_voter_with_a_higher_id(&cluster).await;
}

async fn the_election_timer_waits_for_the_first_election_and_for_each_voter_with_a_higher_id(cluster: &Cluster) {
    let raft = &cluster.node.view.raft;
    let (_port, down) = refusing_port();
    cluster.be_led_among(&[1, 2, 10].map(|id| (id, down)), &[1, 2, LEADER, 10]).await;
    // Runs the first round of a new detector. No other task runs meanwhile.
    let timer_runs = async |first_election_at, quiet_for: Option<Duration>| {
        let peers = Peers::new(RaftId::initial(LEADER), CLUSTER.parse().unwrap(), &cluster.config, Clock::start());
        *peers.quorum_sync_time.lock() = WAIT_MAX;
        *peers.progress_at.lock() = quiet_for.map(|time| Instant::now() - time);
        let detector = Detector::new(raft.clone(), peers, Arc::clone(&cluster.replica.events), first_election_at);
        assert!(poll!(pin!(detector.run(CancellationToken::new()))).is_pending());
        raft.runtime_config().is_elect_enabled()
    };
    // Six syncs for the election in progress, and two for replica 10.
    assert!(!timer_runs(None, Some(7 * WAIT_MAX)).await);
    assert!(timer_runs(None, Some(8 * WAIT_MAX)).await);

    let later = Some(Instant::now() + 10 * WAIT_MAX);
    assert!(timer_runs(later, None).await, "the cluster has had its first election");
    raft.trigger().elect(false).await.unwrap();
    wait_until("no leader is known", || cluster.node.view.status().leader.is_none()).await;
    assert!(!timer_runs(later, None).await);
    assert!(timer_runs(Some(Instant::now()), None).await, "the head start is over");
}

#[tokio::test]
async fn a_leader_is_blamed_for_its_silence_but_not_for_a_pause_of_its_follower() {
    let impatient = |config: &mut ClusterConfig| config.raft.leader_silence_ms = 100;
    let cluster = Cluster::start_with(0, bazaar_shop::version::NEWEST, impatient).await;
    let view = &cluster.node.view;
    let [leader, other] = [cluster.start_fake(1).await, cluster.start_fake(2).await];
    let vote = cluster.be_led_among(&[(1, leader.address), (2, other.address)], &[1, 2, LEADER]).await;
    let _link = cluster.hear_from_first().await;

    // The test shares the replica's only thread. Even a pause that is shorter than the allowed silence must count.
    std::thread::sleep(view.peers.leader_silence_max * 2 / 3);
    let resumed = Instant::now();
    let heard_at = || view.peers.get(leader.id).state().last_sign_of_life();
    wait_until("the silence counts from the end of the pause", || heard_at() >= Some(resumed)).await;

    let loss = LostLeader { vote, last_log_id: cluster.replica.log.bounds().last };
    cluster.learn_of_loss(&leader, loss).await;
    wait_until("the leader is lost", || *view.peers.lost_leader.borrow() == Some(loss)).await;
    assert_eq!(cluster.campaigns(), [], "only the other follower can confirm the loss");
    other.peers.lost_leader.send_replace(Some(loss));
    wait_until("the replica leads", || view.status().role == Role::Leader).await;
    assert_eq!(cluster.campaigns(), [EventDetails::LeaderLost { leader: 1, exited: false }]);
}
