//! Tests the health report of a leader with two fake followers.

use std::time::{Duration, Instant};

use bazaar_protocol::api::{Health, ReplicaProblem, Role, ServiceAddress, frontends::LinkState};
use bazaar_runtime::storage::disk::Room;
use bazaar_shop::version;
use openraft::raft::AppendEntriesRequest;

use super::*;
use crate::{
    leadership::stalls::READ_WAIT_MAX,
    network::messages::LinkKind,
    node::tests::{CLUSTER, Cluster, LEADER, buy, in_time, wait_until},
    raft::{
        data_dir::Part,
        fault::Fault,
        types::{RaftId, Vote},
    },
    state_machine::condition::STALL_MAX,
};

/// Another handle on the leader, whose condition and records of its peers only the test changes.
fn observer(cluster: &Cluster, election_timeout_ms: u64) -> Replica {
    let real = &cluster.replica;
    let mut config = (*cluster.config).clone();
    config.raft.election_timeout_ms = election_timeout_ms;
    config.raft.unreadable_repair_delay_ms = 3_600_000;
    let condition = Arc::new(Condition::new(real.state.clone()));
    let view = ClusterView::new(real.view.raft.clone(), real.view.peers.clone(), Arc::new(config), condition.clone());
    Replica {
        node: real.node.clone(),
        view: Arc::new(view),
        reporter: real.reporter.clone(),
        members: real.members.clone(),
        transfers: real.transfers.clone(),
        purger: real.purger.clone(),
        frontends: real.frontends.clone(),
        catalog: real.catalog.clone(),
        gate: real.gate.clone(),
        state: real.state.clone(),
        log: real.log.clone(),
        condition,
        events: real.events.clone(),
        data: real.data.clone(),
        comparisons: Arc::default(),
        timer_lag: Arc::default(),
        heard_warnings: Mutex::default(),
    }
}

/// The problems, without the one that a very busy machine can cause at any time.
fn problems(replica: &Replica) -> Vec<(u64, String)> {
    let is_slow = || replica.log.unsynced_for() > STALL_MAX;
    let was_slow = is_slow();
    let mut problems = replica.health().problems;
    if was_slow || is_slow() {
        problems.retain(|it| it.problem != "replica 9's disk is not completing writes");
    }
    problems.iter().map(|problem| (problem.id, problem.to_string())).collect()
}

#[tokio::test]
async fn a_replica_reports_its_position_its_warnings_and_each_fault_of_its_own() {
    let cluster = Cluster::start(2).await;
    let last = Some(cluster.write(vec![buy("k")]).await.log_index);
    let replica = observer(&cluster, cluster.config.raft.election_timeout_ms);
    wait_until("Raft reports the entry as applied", || replica.health().applied == last).await;
    let heard = [("catalog".into(), vec!["a warning".into()]), ("frontend".into(), Vec::new())];
    *replica.heard_warnings.lock() = heard.into();
    *replica.view.peers.read_wait.lock() = READ_WAIT_MAX;
    replica.timer_lag.lock().note(Duration::from_millis(80));
    let roster = &replica.frontends.roster;
    roster.note(([127, 0, 0, 1], 8).into(), LinkState::Up, None, Instant::now());
    let uptime_before = roster.uptime();
    let health = replica.health();
    assert!((uptime_before.as_millis()..=roster.uptime().as_millis()).contains(&health.uptime_ms.into()));
    assert_eq!(Vec::from_iter(health.frontends.iter().map(|link| link.address.as_str())), ["127.0.0.1:8"]);
    assert!(health.quorum_ack_age_ms.is_some());
    let voter = |id| ServiceAddress { id, service: cluster.config.replica(id).unwrap().service.to_string() };
    let expected = Health {
        id: LEADER,
        role: Role::Leader,
        leader: Some(LEADER),
        term: 1,
        ready: true,
        last_log_index: last,
        committed: last,
        orders: 1,
        cluster_version: version::NEWEST,
        binary_version: version::NEWEST,
        voters: [1, 2, LEADER].map(voter).into(),
        timer_lag_ms: 10,
        outdated: false,
        unreadable: false,
        catalog: Some(replica.catalog.status()),
        cluster_id: CLUSTER.parse().ok(),
        no_space: false,
        corrupt_copies: 0,
        ..health.clone()
    };
    assert_eq!((&health, problems(&replica)), (&expected, Vec::new()));
    assert_eq!(["catalog", "frontend"].map(|process| health.warnings.get(process).map(Vec::len)), [Some(1), None]);

    let failed_at = Instant::now();
    replica.condition.corruption_in(Part::Log).note(Fault::unreadable(&replica.data, "EIO"));
    let shown = problems(&replica);
    let waiting = |passed| {
        let text = format!(
            "replica 9 cannot read some of its data from its disk, but keeps voting (a repair starts in {} s, unless \
             the disk recovers)",
            3_600 - passed
        );
        [(LEADER, text)]
    };
    assert!((0..=failed_at.elapsed().as_secs()).any(|passed| shown == waiting(passed)), "{shown:?}");

    replica.condition.corruption_in(Part::Log).note(Fault::corrupt("a bit"));
    replica.condition.repair_obstacle.note((), "no quorum");
    *replica.condition.room.lock() = Room::Exhausted;
    replica.state.snapshot_problem.note((), "no inodes");
    *replica.view.peers.read_wait.lock() += Duration::from_millis(1);
    let expected = [
        "replica 9 has corrupt data but keeps voting until it is repaired: no quorum",
        "replica 9's disk is full",
        "replica 9 cannot create a snapshot: no inodes",
        "replica 9's disk is not completing reads",
    ];
    assert_eq!(problems(&replica), expected.map(|text| (LEADER, text.to_owned())));
    assert!(replica.health().no_space);

    let shows_sync_time = || replica.log.sync_time().as_millis() == replica.health().sync_ms.into();
    wait_until("the disk's latency is shown in milliseconds", shows_sync_time).await;

    // It has no link from its successor.
    let vote = Vote::new_committed(2, RaftId::initial(1));
    let heartbeat = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    in_time(replica.view.raft.append_entries(heartbeat)).await.unwrap().unwrap();
    wait_until("the replica follows", || replica.health().role == Role::Follower).await;
    let Health { leader, ready, no_space, catalog, .. } = replica.health();
    assert_eq!((leader, ready, no_space, catalog), (None, false, false, Some(replica.catalog.status_as_follower())));
}

#[tokio::test]
async fn a_replica_reports_peers_that_are_silent_differ_lag_or_are_too_far_away() {
    let cluster = Cluster::start(2).await;
    let replica = observer(&cluster, cluster.config.raft.election_timeout_ms);
    let long_ago = Instant::now() - 2 * STALL_MAX;
    // Only replica 1 has ever sent a status.
    for id in [1, 4, 5, 6] {
        let mut comparisons = replica.comparisons.lock();
        let record = comparisons.entry(RaftId::initial(id)).or_default();
        record.known_since = Some(if id == 6 { Instant::now() + Duration::from_secs(3_600) } else { long_ago });
        record.has_other_orders = id == 5;
    }
    let expected = [(4, "replica 9 cannot reach replica 4"), (5, "replicas 9 and 5 have different orders")];
    let expected = expected.map(|(id, text)| (id, text.to_owned()));
    wait_until("only these peers have problems", || problems(&replica) == expected).await;
    let recently = Instant::now() - STALL_MAX / 2;
    replica.comparisons.lock().get_mut(&RaftId::initial(6)).unwrap().known_since = Some(recently);
    assert!(problems(&replica).iter().all(|(id, _)| *id != 6) || recently.elapsed() > STALL_MAX);

    replica.view.followers.lock().sample(u64::MAX, long_ago);
    let health = replica.health();
    let lags = ReplicaProblem::new(2, "replica 2 has not stored the entries from replica 9");
    assert!(!health.ready && health.problems.contains(&lags), "{health:?}");

    let impatient = observer(&cluster, 0);
    wait_until("both round trips are known", || impatient.health().round_trips_ms.len() == 2).await;
    let too_far = [1, 2].map(|id| {
        let measured = impatient.view.peers.get(RaftId::initial(id)).link(LinkKind::Control).unwrap().round_trip();
        assert_eq!(impatient.health().round_trips_ms[&id], measured.unwrap().as_micros() as f64 / 1_000.0);
        let millis = measured.unwrap().as_millis();
        let enough = (2 * millis).next_multiple_of(100);
        let text = format!(
            "the round trip from replica 9 to replica {id} takes {millis} ms, too long for an election; unless the \
             link is congested, set raft.election_timeout_ms = {enough}"
        );
        (id, text)
    });
    assert_eq!(problems(&impatient), too_far);
}
