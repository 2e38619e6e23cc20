//! What the commands conclude from the health and the events of the replicas, while they wait for them.

use bazaar_cli::{
    api::{
        admin::{Replica, removed_stocks_at},
        catch_up,
        election::{self, FaultOutcome},
        health::{first_leader, overview, voters, wait_healthy},
    },
    output::{Printer, terminal::Format},
};
use bazaar_protocol::{
    ErrorKind,
    api::ServiceAddress,
    status::{
        events::{CaughtUp, EventDetails, RaftEvent},
        failover::Step,
        health::Absence,
    },
};
use bazaar_runtime::Caller;
use serde_json::{Value, json};

use crate::{
    canned::{Canned, health, refusal},
    support::in_time,
};

const HEALTH: &str = "GET /health";
const EVENTS: &str = "GET /admin/events";
const PRINTER: Printer = Printer { format: Format::Json, colour: false };
/// A time that never comes, so that no wait that begins then can time out.
const LATER: u64 = 1 << 50;

/// Three healthy voters, and a fourth replica that has been removed.
async fn start() -> (Vec<Canned>, Vec<Replica>) {
    let mut servers = Vec::new();
    let mut replicas = Vec::new();
    let caller = Caller::default();
    for id in 1..=4 {
        let server = Canned::start().await;
        server.data(HEALTH, health(id, if id == 4 { json!({"applied": 1, "leader": null}) } else { json!({}) }));
        server.data(EVENTS, json!([]));
        let address = ServiceAddress { id, service: server.fake.address.to_string() };
        replicas.push(Replica::of_voter(&address, &caller).unwrap());
        servers.push(server);
    }
    (servers, replicas)
}

fn data(data: impl serde::Serialize) -> Value {
    json!({"data": data})
}

fn elected(at: u64, term: u64) -> RaftEvent {
    RaftEvent::new(at, term, EventDetails::Elected)
}

/// The events of a replica that starts in `old_term`, and catches up in `term`.
fn rejoin(at: u64, old_term: u64, term: u64) -> [RaftEvent; 2] {
    let result = CaughtUp { leader: 1, by_snapshot: false, entries: 0, index: 0, took_ms: 0 };
    [
        RaftEvent::new(at, old_term, EventDetails::Started { starts: 2, last_entry_unix_ms: None }),
        RaftEvent::new(at + 7, term, EventDetails::CaughtUp { result }),
    ]
}

/// Half a millisecond after `LATER`. Events that follow it may have the time `LATER`, because theirs is rounded down.
fn since() -> f64 {
    LATER as f64 + 0.5
}

fn timeline(steps: &[Step]) -> String {
    election::text(&election::lines(steps, LATER as f64))
}

#[tokio::test]
async fn a_cluster_is_healthy_once_every_voter_follows_the_leader_closely() {
    let (servers, replicas) = start().await;
    let states = [json!({"applied": 399}), json!({"leader": null}), json!({"applied": 400})];
    servers[2].bodies(HEALTH, states.map(|state| data(health(3, state))));
    assert_eq!(in_time(wait_healthy(PRINTER, &replicas)).await.unwrap(), 1);
    assert_eq!(servers[2].requests(HEALTH).len(), 3);
    assert_eq!(Vec::from_iter(voters(replicas).await.iter().map(|replica| replica.id)), [1, 2, 3]);
}

#[tokio::test]
async fn nobody_waits_for_a_replica_that_is_isolated_paused_or_denies_access() {
    let (servers, mut replicas) = start().await;
    servers[2].data(HEALTH, health(3, json!({"isolated": true})));
    let error = wait_healthy(PRINTER, &replicas).await.unwrap_err().to_string();
    assert!(error.starts_with("replica 3 is isolated; reconnect it with: "), "{error}");
    assert!(error.ends_with(" cluster heal"), "{error}");

    replicas[1].is_paused = true;
    assert_eq!(overview(&replicas).await.absence(2), Some(&Absence::Paused));

    servers[1..].iter().for_each(|server| server.refuse(HEALTH, ErrorKind::Internal));
    assert_eq!(first_leader(&replicas[1..]).await.unwrap_err(), "there is no leader");
    servers[0].refuse(HEALTH, ErrorKind::Unauthenticated);
    let denied = "not permitted: unauthenticated; check --token or BAZAAR_TOKEN";
    assert_eq!(first_leader(&replicas).await.unwrap_err(), format!("replica 1 may be the leader: {denied}"));
    let error = wait_healthy(PRINTER, &replicas).await.unwrap_err();
    assert_eq!(error.to_string(), format!("cannot access the replicas: {denied}"));
}

#[tokio::test]
async fn a_replica_that_cannot_catch_up_says_why() {
    let (servers, replicas) = start().await;
    // Each of these waits began long ago.
    let why = async |id| catch_up::wait(id, &replicas, 0.0).await.unwrap_err();
    let late = why(3).await;
    assert!(late.starts_with("replica 3 has not caught up after 60 s; see: ") && late.ends_with(" status"), "{late}");
    assert_eq!(why(4).await, "replica 4 cannot catch up yet: it is not a voting member");
    for (body, obstacle) in [
        (data(health(3, json!({"isolated": true}))), "it is isolated"),
        (data(health(3, json!({"role": "joining"}))), "it has no usable data"),
        (data(health(3, json!({"cluster_id": "c2"}))), "it has the data of another cluster"),
        (refusal(ErrorKind::Internal), "it is down"),
    ] {
        servers[2].bodies(HEALTH, [body]);
        assert_eq!(why(3).await, format!("replica 3 cannot catch up yet: {obstacle}"));
    }
    servers[0].refuse(HEALTH, ErrorKind::Internal);
    assert_eq!(why(2).await, "replica 2 cannot catch up yet: 1 of 3 replicas cannot form a majority");
    assert!(matches!(election::aftermath(&replicas, 0.0).await, FaultOutcome::NoMajority(_)));
}

#[tokio::test]
async fn a_catch_up_has_the_replicas_new_steps_and_only_an_election_that_followed_its_return() {
    let (servers, replicas) = start().await;
    let steps = async || timeline(&in_time(catch_up::wait(3, &replicas, since())).await.unwrap());
    let own = "    0 ms  replica 3 started with an empty log\n    7 ms  replica 3 was already up to date";
    servers[0].data(EVENTS, json!([elected(1, 4), elected(2, 5), RaftEvent::new(LATER, 5, EventDetails::Ready)]));
    servers[1].data(EVENTS, json!(rejoin(LATER, 5, 5)));
    servers[2].bodies(EVENTS, [data(rejoin(3, 5, 5)), data(rejoin(LATER, 0, 5))]);
    assert_eq!(steps().await, own);
    assert_eq!(timeline(&catch_up::of_new_member(&replicas[2]).await), own);

    servers[0].data(EVENTS, json!([elected(1, 3), elected(LATER, 5)]));
    servers[1].data(EVENTS, json!([elected(LATER, 4)]));
    assert_eq!(steps().await, format!("    0 ms  replica 1 was elected, and leads term 5\n{own}"));
}

#[tokio::test]
async fn a_failover_is_reported_once_a_connected_frontend_has_found_the_leader() {
    let (servers, replicas) = start().await;
    // The new leader's election, its first commit, and the frontend's visit.
    for (at, link, steps) in [(LATER, "up", 3), (LATER, "stopped", 2), (10, "up", 2)] {
        let frontends = [json!({"address": "", "state": link, "known_ms": 1})];
        servers[0].data(HEALTH, health(1, json!({"frontends": frontends})));
        let later = [EventDetails::Ready, EventDetails::FoundByFrontend { checks: Vec::new() }];
        let mut events = vec![elected(1, 3), elected(2, 4), elected(at, 5)];
        events.extend(later.map(|details| RaftEvent::new(at, 5, details)));
        let growing = (3..=5).map(|count| data(&events[..count]));
        servers[0].bodies(EVENTS, [refusal(ErrorKind::Internal)].into_iter().chain(growing));
        let outcome = election::aftermath(&replicas, at as f64 + 0.5).await;
        let FaultOutcome::Failover(failover) = outcome else { panic!("{outcome:?}") };
        assert_eq!((failover.term, failover.steps.len()), (5, steps), "{failover:?}");
    }
    assert!(matches!(election::aftermath(&replicas, since()).await, FaultOutcome::SameLeader));
}

#[tokio::test]
async fn the_events_of_a_silent_or_foreign_replica_are_left_out() {
    let (servers, replicas) = start().await;
    servers[1].refuse(HEALTH, ErrorKind::Internal);
    servers[2].data(HEALTH, health(3, json!({"cluster_id": "c2"})));
    assert_eq!(Vec::from_iter(election::events(&replicas, &overview(&replicas).await).await.into_keys()), [1, 4]);
}

#[tokio::test]
async fn each_page_of_the_removed_stocks_continues_after_the_one_before() {
    let server = Canned::start().await;
    let stocks = Vec::from_iter(server.fake.state().stocks.values().map(|stock| json!(stock)));
    let pages = [json!({"data": stocks[..1], "next_after": "Boar"}), json!({"data": stocks[1..], "next_after": null})];
    server.bodies("GET /stocks", pages);
    assert_eq!(json!(removed_stocks_at(&Caller::default(), &server.fake.url()).await.unwrap()), json!(stocks));
    let requests = server.requests("GET /stocks");
    assert_eq!(Vec::from_iter(requests.iter().map(|it| it.line.contains("after=Boar"))), [false, true]);
}
