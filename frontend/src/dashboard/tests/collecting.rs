//! What a view says about the processes.

use std::fs;

use bazaar_protocol::{
    api::{
        frontends::{FrontendLink, LinkState},
        leases::HolderStatus,
    },
    status::{
        events::{EventDetails, RaftEvent},
        health::{Absence, CatalogProblem, ClusterState},
        incidents::SHOWN_MAX,
    },
};
use bazaar_test_support::wait_until;

use super::*;
use crate::dashboard::{
    collect::{EVENTS_KEPT_MAX, unix_ms},
    control::{Playground, ProcessState},
};

fn stop(cluster: &Cluster, id: ReplicaId) {
    cluster.replica(id).health = Err(Absence::Down(String::new()));
}

#[tokio::test]
async fn a_view_has_every_replica_in_order_and_the_leader_is_asked_last() {
    let (cluster, mut collector) = Cluster::start(true).await;
    let began = unix_ms();
    let view = cluster.view(&mut collector, None).await;
    assert!((began..=unix_ms()).contains(&view.at_unix_ms), "{}", view.at_unix_ms);
    // A request from an attempt that has timed out can come first.
    let asked = cluster.world.lock().asked.clone();
    assert!(asked.ends_with(&[3, 3]), "{asked:?}");
    let shown = Vec::from_iter(view.replicas.iter().map(|it| (it.id, it.current().map(|raft| raft.id), it.is_member)));
    assert_eq!(shown, VOTERS.map(|id| (id, Some(id), true)));
    assert_eq!((view.leader, view.route, view.catalog_problem), (Some(3), Some(3), None));
    assert_eq!(view.condition.state, ClusterState::Healthy, "{}", view.condition.summary);

    cluster.health(1).id = 5;
    let view = cluster.view(&mut collector, None).await;
    assert_eq!(view.replicas[0].health, Err(Absence::Down("this is the address of another replica".into())));
}

#[tokio::test]
async fn an_unreachable_replica_keeps_its_log_and_its_newest_events_until_it_returns_empty() {
    let (cluster, mut collector) = Cluster::start(true).await;
    // The replica must keep what its last view showed, not its first.
    cluster.view(&mut collector, None).await;
    let event = |index| RaftEvent::new(index, 7, EventDetails::Snapshot { index });
    let events = Vec::from_iter((0..=EVENTS_KEPT_MAX as u64).map(event));
    cluster.replica(1).events.clone_from(&events);
    assert_eq!(cluster.view(&mut collector, None).await.replicas[0].events, events[1..]);

    stop(&cluster, 1);
    let stopped = cluster.view(&mut collector, None).await.replicas.remove(0);
    assert_eq!((stopped.id, stopped.is_reachable(), stopped.current()), (1, false, None));
    assert_eq!((stopped.raft, &stopped.events[..]), (fixtures::replica(1).raft, &events[1..]));

    cluster.replica(1).raft = None;
    cluster.replica(1).health = Ok(Health::new(1, Role::Joining));
    let wiped = cluster.view(&mut collector, None).await.replicas.remove(0);
    assert_eq!((wiped.id, wiped.raft, wiped.events), (1, None, Vec::new()));
}

#[tokio::test]
async fn any_replica_can_name_a_new_one_but_only_the_leader_says_who_is_a_member_and_where() {
    let (cluster, mut collector) = Cluster::start(true).await;
    let members = |view: View| Vec::from_iter(view.replicas.iter().map(|it| (it.id, it.is_member)));
    let newcomer = cluster.members[&NEWCOMER].clone();
    let moved = MemberView { admin: cluster.members[&5].service.clone(), ..cluster.members[&5].clone() };
    cluster.set_members(1, &[newcomer.clone(), moved.clone()]);
    cluster.set_members(3, std::slice::from_ref(&cluster.members[&3]));
    cluster.view(&mut collector, None).await;
    assert_eq!(collector.admins(), cluster.members.iter().map(|(id, it)| (*id, it.admin.clone())).collect());
    assert_eq!(members(cluster.view(&mut collector, None).await), [(1, true), (3, true), (4, false), (5, true)]);

    stop(&cluster, NEWCOMER);
    assert_eq!(members(cluster.view(&mut collector, None).await), [(1, true), (3, true), (5, true)]);

    cluster.set_members(3, &[newcomer, moved.clone()]);
    assert_eq!(members(cluster.view(&mut collector, None).await), [(1, true), (3, true), (4, true), (5, true)]);
    assert_eq!(collector.admins()[&5], moved.admin);
}

#[tokio::test]
async fn the_state_of_the_cluster_counts_this_frontend_beside_those_that_the_replicas_know() {
    // In each case, exactly one of the two frontends accepts trades.
    for (is_linked, state, problem) in
        [(true, LinkState::Silent, "cannot reach any replica"), (false, LinkState::Up, "searching for the leader")]
    {
        let (cluster, mut collector) = Cluster::start(is_linked).await;
        for id in VOTERS {
            let other = FrontendLink { address: "other:80".into(), state, known_ms: 0, round_trip_ms: None };
            cluster.health(id).frontends = vec![other];
        }
        let condition = cluster.view(&mut collector, None).await.condition;
        assert!(condition.state == ClusterState::Degraded && condition.summary.contains(problem), "{condition:?}");
    }
}

#[tokio::test]
async fn a_frontend_that_the_catalog_has_lost_is_reported_without_its_address() {
    let (cluster, mut collector) = Cluster::start(true).await;
    let link = HolderStatus::disconnected("not connected to the catalog");
    cluster.world.lock().at_catalog = Some(vec![FrontendStatus { public: "secret:80".into(), link }]);
    let summary = cluster.view(&mut collector, None).await.condition.summary;
    assert!(summary.contains("not connected to the catalog") && !summary.contains("secret"), "{summary}");
}

#[tokio::test]
async fn a_catalog_that_refuses_this_frontend_is_absent_and_one_without_a_leader_is_only_not_ready() {
    let (cluster, mut collector) = Cluster::start(true).await;
    cluster.world.lock().catalog_error = Some(ErrorKind::NoLeader);
    let problem = cluster.view(&mut collector, None).await.catalog_problem;
    assert_eq!(problem, Some(CatalogProblem::NotReady("for a test".into())));
    cluster.world.lock().catalog_error = Some(ErrorKind::Forbidden);
    let problem = cluster.view(&mut collector, None).await.catalog_problem;
    let Some(CatalogProblem::Absent(Absence::Denied(reason))) = problem else { panic!("{problem:?}") };
    assert!(reason.contains("for a test"), "{reason}");
}

#[tokio::test]
async fn a_health_check_with_a_broken_response_is_repeated_within_the_same_view() {
    let (cluster, collector) = Cluster::start(true).await;
    let collector = tokio::sync::Mutex::new(collector);
    // A busy machine can make either request miss its timeout.
    let is_repeated = async || {
        cluster.world.lock().breaks_once = Some(1);
        let view = collector.lock().await.collect(None).await;
        (cluster.world.lock().breaks_once.is_none() && view.replicas[0].health.is_ok()).then_some(())
    };
    wait_until("the second response counts", is_repeated).await.unwrap();
}

#[tokio::test]
async fn a_failover_has_the_outage_that_this_frontend_saw_at_the_same_time() {
    // After a stall, the recorded election is too far from the outage.
    let attempt = async || {
        let (cluster, mut collector) = Cluster::start(true).await;
        cluster.view(&mut collector, None).await;
        let now = unix_ms() as u64;
        cluster.replica(5).events = vec![
            RaftEvent::new(now - 900, 7, EventDetails::LeaderChanged { leader: Some(3) }),
            RaftEvent::new(now, 8, EventDetails::Elected),
        ];
        cluster.world.lock().successor = Some(5);
        let collector = tokio::sync::Mutex::new(collector);
        let has_switched = async || (collector.lock().await.collect(None).await.route == Some(5)).then_some(());
        wait_until("the frontend uses the new leader", has_switched).await.unwrap();
        cluster.view(&mut collector.into_inner(), None).await.incidents.iter().find_map(|it| it.outage)
    };
    let outage = wait_until("the failover has an outage", attempt).await.unwrap();
    assert_eq!((outage.lost, outage.successor), (3, Some(5)));
}

#[tokio::test]
async fn a_view_counts_the_incidents_that_it_leaves_out() {
    let (cluster, mut collector) = Cluster::start(true).await;
    let event = |at| RaftEvent::new(at as u64, 7, EventDetails::Resumed);
    cluster.replica(1).events = (0..SHOWN_MAX + 2).map(event).collect();
    let view = cluster.view(&mut collector, None).await;
    assert_eq!((view.incidents.len(), view.incidents_left_out), (SHOWN_MAX, 2));
}

#[tokio::test]
async fn only_a_local_cluster_shows_paused_processes_and_the_text_of_warnings() {
    let (cluster, mut collector) = Cluster::start(true).await;
    cluster.health(3).warnings = [("catalog".into(), vec!["/srv is full".into()])].into();
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path();
    fs::create_dir(data.join("run")).unwrap();
    fs::write(data.join("playground-token"), "t".repeat(32)).unwrap();
    let control = Control::new(Playground::open(data, data, data).unwrap());
    let paused = tokio::process::Command::new("sh").args(["-c", "kill -STOP $$"]).kill_on_drop(true).spawn().unwrap();
    fs::write(data.join("run/replica-1.pid"), paused.id().unwrap().to_string()).unwrap();
    fs::write(data.join("run/replica-3.pid"), std::process::id().to_string()).unwrap();
    let is_paused = async || (control.state("replica-1") == ProcessState::Paused).then_some(());
    wait_until("the process is paused", is_paused).await.unwrap();
    assert_eq!(["replica-3", "replica-5"].map(|name| control.state(name)), [ProcessState::Running, ProcessState::Gone]);

    let shown = |view: View| {
        let absences = Vec::from_iter(view.replicas.into_iter().map(|it| it.health.err()));
        (absences, view.catalog_problem, view.warnings.iter().any(|warning| warning.contains("/srv")))
    };
    assert_eq!(shown(cluster.view(&mut collector, None).await), (vec![None; 3], None, false));
    let absences = vec![Some(Absence::Paused), None, None];
    assert_eq!(shown(cluster.view(&mut collector, Some(&control)).await), (absences, None, true));
    fs::rename(data.join("run/replica-1.pid"), data.join("run/catalog.pid")).unwrap();
    let problem = Some(CatalogProblem::Absent(Absence::Paused));
    assert_eq!(shown(cluster.view(&mut collector, Some(&control)).await), (vec![None; 3], problem, true));
}
