//! What a replica and the frontends learn about each other from health checks.

use bazaar_protocol::{
    api::{Role, frontends::LinkState},
    config::HEALTH_CHECK_INTERVAL_MS_MAX,
    internal::{ClientHello, StatusReport, ToReplica},
    status::events::{CheckResult, EventDetails, HealthCheck},
};
use bazaar_runtime::{
    CallError,
    link::{Dialer, Link},
    security::tls::{
        Connector,
        Identity::{self as Process, Catalog, Frontend},
    },
};
use bazaar_shop::{
    codec::Extensible,
    version::{FIRST, NEWEST},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::TcpStream,
};

use super::{report::Reporter, *};

/// A frontend or the catalog.
struct Client(Link<ToReplica, Extensible<StatusReport>>);

impl Client {
    async fn connect(cluster: &Cluster, from: Process) -> Self {
        Self::dial(service_address(cluster), from, false).await
    }

    async fn dial(address: String, from: Process, wants_status: bool) -> Self {
        let mut dialer = Dialer::new(Connector::default(), from, Process::Replica(LEADER), address);
        Self(dialer.dial(ClientHello { wants_status }, Some(&CLUSTER.parse().unwrap())).await.unwrap())
    }

    /// Connects a frontend through a proxy that puts the first release into its handshake.
    async fn of_first_release(cluster: &Cluster) -> Self {
        let listener = listen().await;
        let address = listener.local_addr().unwrap().to_string();
        let mut replica = TcpStream::connect(service_address(cluster)).await.unwrap();
        tokio::spawn(async move {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut request = String::new();
            while !request.ends_with("\r\n\r\n") {
                request.push(client.read_u8().await.unwrap().into());
            }
            let [own, first] = [NEWEST, FIRST].map(|version| format!("\"binary_version\":{version}"));
            replica.write_all(request.replace(&own, &first).as_bytes()).await.unwrap();
            let _ = copy_bidirectional(&mut client, &mut replica).await;
        });
        Self::dial(address, Frontend, false).await
    }

    /// `None` if the replica has closed the link.
    async fn report(&mut self) -> Option<StatusReport> {
        in_time(self.0.receive()).await.map(|(Extensible(report), _)| report)
    }

    /// The replica responds after it has handled all earlier messages.
    async fn check_health(&mut self, public: Option<&str>, warnings: &[&str]) -> Option<StatusReport> {
        let frontend = public.map(|address| address.parse().unwrap());
        let warnings = warnings.iter().map(ToString::to_string).collect();
        self.0.send(&ToReplica::CheckHealth { frontend, warnings, fingerprints: Default::default() }, None);
        self.report().await
    }
}

fn service_address(cluster: &Cluster) -> String {
    cluster.config.replica(LEADER).unwrap().service.to_string()
}

/// The warnings of other processes in the replica's health.
fn warnings(cluster: &Cluster) -> Vec<String> {
    let others = cluster.replica.health().warnings.into_iter().filter(|(name, _)| !name.starts_with("replica"));
    others.map(|(name, warnings)| format!("{name}: {}", warnings.join(", "))).collect()
}

#[tokio::test]
async fn the_health_of_a_replica_shows_its_frontends_and_the_warnings_of_those_that_are_connected() {
    let cluster = Cluster::start(0).await;
    let frontends = || Vec::from_iter(cluster.replica.health().frontends.into_iter().map(|it| (it.address, it.state)));
    let [one, two] = ["127.0.0.1:81", "127.0.0.1:82"];
    let mut leaving = Client::connect(&cluster, Frontend).await;
    let mut crashing = Client::connect(&cluster, Frontend).await;
    let mut catalog = Client::connect(&cluster, Catalog).await;
    let report = leaving.check_health(Some(one), &["old"]).await.unwrap();
    let expected = StatusReport {
        role: Role::Leader,
        leader: Some(LEADER),
        term: cluster.node.status().term,
        ready: true,
        is_stalled: false,
        no_space: false,
        quorum_ack_age_ms: report.quorum_ack_age_ms,
        cluster_version: NEWEST,
        voters: cluster.replica.health().voters,
    };
    assert_eq!(report, expected);
    assert!(report.quorum_ack_age_ms.is_some());
    leaving.check_health(None, &["a", "b"]).await;
    crashing.check_health(Some(two), &["c"]).await;
    catalog.check_health(Some("127.0.0.1:83"), &["d"]).await;
    assert_eq!(frontends(), [(one.into(), LinkState::Up), (two.into(), LinkState::Up)]);
    assert_eq!(
        warnings(&cluster),
        [format!("{Catalog}: d"), format!("frontend {one}: a, b"), format!("frontend {two}: c")]
    );

    let round_trip_ms = || cluster.replica.health().frontends[0].round_trip_ms;
    in_time(async {
        while round_trip_ms().is_none() {
            leaving.check_health(None, &[]).await;
        }
    })
    .await;
    assert!(round_trip_ms() >= Some(0.002), "no ping returns as fast as {:?} ms", round_trip_ms());

    leaving.0.send(&ToReplica::Leave, None);
    drop(crashing);
    wait_until("both have gone", || warnings(&cluster) == [format!("{Catalog}: d")]).await;
    assert_eq!(frontends(), [(one.into(), LinkState::Stopped), (two.into(), LinkState::Silent)]);
}

#[tokio::test]
async fn a_frontend_of_the_first_release_holds_up_the_finalizing_and_is_disconnected_after_it() {
    let cluster = Cluster::start_with_version(0, FIRST).await;
    let mut links = [Client::of_first_release(&cluster).await, Client::of_first_release(&cluster).await];
    for link in &mut links {
        assert_eq!(link.check_health(Some("127.0.0.1:81"), &[]).await.unwrap().cluster_version, FIRST);
    }
    Client::connect(&cluster, Catalog).await.check_health(None, &[]).await;
    assert_eq!(warnings(&cluster), ["frontend 127.0.0.1:81: it runs an older release than the replicas"]);
    let refusal = cluster.replica.members.finalize().await.unwrap_err().message;
    assert_eq!(refusal.matches("frontend runs an older release").count(), 1, "{refusal}");

    // It connected just after the leader had checked the releases.
    cluster.write_command(&Command { version: NEWEST, time: cluster.node.clock.now(), operations: Vec::new() }).await;
    for link in &mut links {
        assert_eq!(link.check_health(None, &[]).await, None);
    }
    let known = || cluster.node.client_versions.lock();
    wait_until("all links have ended", || known().iter().all(|client| client.strong_count() == 0)).await;
    Client::connect(&cluster, Catalog).await.check_health(None, &[]).await;
    assert_eq!(known().len(), 1, "the list grows with each new link");
}

#[tokio::test]
async fn only_a_frontend_is_believed_about_the_way_to_the_leader() {
    let cluster = Cluster::start(0).await;
    let term = cluster.node.status().term;
    let check = |replica| HealthCheck { replica, result: CheckResult::Down, term };
    for (from, term, first) in [(Catalog, term, 1), (Frontend, term + 1, 2), (Frontend, term, 3), (Frontend, term, 4)] {
        let mut client = Client::connect(&cluster, from).await;
        client.0.send(&ToReplica::Found { term, checks: vec![check(first), check(7)] }, None);
        assert!(client.check_health(None, &[]).await.is_some(), "the link of the {from} stays open");
    }
    let events = cluster.replica.events.all().into_iter().map(|event| event.details);
    let found = Vec::from_iter(events.filter(|details| matches!(details, EventDetails::FoundByFrontend { .. })));
    assert_eq!(found, [EventDetails::FoundByFrontend { checks: vec![check(3)] }], "one check for each voter");

    let frontends = &cluster.replica.frontends;
    let other = RaftId::initial(1);
    for from in [Frontend, Catalog] {
        let mut client = Client::connect(&cluster, from).await;
        let before = Instant::now();
        client.check_health(None, &[]).await;
        frontends.offered(other);
        let successor = frontends.successor(before + Duration::from_millis(2 * HEALTH_CHECK_INTERVAL_MS_MAX));
        assert_eq!(successor.is_none(), from == Frontend, "{from}");
    }

    let admin = listen().await;
    let _leader = cluster.follow(&admin.local_addr().unwrap().to_string()).await;
    for from in [Catalog, Frontend] {
        let mut client = Client::connect(&cluster, from).await;
        client.0.send(&ToReplica::Lead, None);
        assert!(client.check_health(None, &[]).await.is_some(), "the link of the {from} stays open");
        assert_eq!(frontends.is_avoided(other, Instant::now()), from == Frontend, "{from}");
    }
}

#[tokio::test]
async fn the_status_follows_the_role_and_a_follower_is_ready_only_while_it_keeps_up() {
    let cluster = Cluster::start(0).await;
    let replica = &cluster.replica;
    let url = format!("http://{}/readyz", service_address(&cluster));
    assert_eq!(Caller::new().get(&url).send().await.unwrap().text().await.unwrap(), "ready\n");
    let lacks_space_on_full_disk = || {
        *replica.condition.room.lock() = Room::Exhausted;
        let no_space = replica.reporter.report().no_space;
        *replica.condition.room.lock() = Room::Enough;
        no_space
    };
    assert!(lacks_space_on_full_disk());
    replica.reporter.update();
    let mut client = Client::dial(service_address(&cluster), Frontend, true).await;
    assert_eq!(client.report().await.unwrap().leader, Some(LEADER));
    replica.reporter.update();
    let changes = replica.reporter.watch();
    replica.reporter.update();
    assert!(!changes.has_changed().unwrap());

    let admin = listen().await;
    let _leader = cluster.follow(&admin.local_addr().unwrap().to_string()).await;
    while client.report().await.unwrap().leader != Some(1) {}
    let StatusReport { role, term, quorum_ack_age_ms, .. } = replica.reporter.report();
    assert_eq!((role, term, quorum_ack_age_ms), (Role::Follower, cluster.node.status().term, None));
    assert!(!lacks_space_on_full_disk());
    let silent = "it has not received a recent heartbeat from the leader";
    let Err(CallError::Api(error)) = Caller::new().get_json::<()>(&url, WAIT_MAX).await else { panic!("it is ready") };
    assert_eq!((error.kind, &*error.message), (ErrorKind::NoLeader, silent));

    let applied = cluster.state.applied_index();
    let behind = "it is missing committed entries; if this persists, check its disk and network";
    for (committed, why) in [(applied + 1, Some(behind)), (applied, None)] {
        // A heartbeat counts only briefly, so retry in case the machine stalls.
        wait_until(&format!("the reason is {why:?}"), || {
            let condition = Arc::new(Condition::new(Arc::clone(&cluster.state)));
            condition.record_leader_commit(committed);
            let reporter = Reporter {
                node: Arc::clone(&cluster.node),
                log: replica.log.clone(),
                condition,
                events: Arc::clone(&replica.events),
                // This no longer matters once the replica has its vote.
                rejoins: true,
                reported: watch::Sender::new(None),
                found_in_term: 0.into(),
            };
            assert!(!reporter.is_ready(Role::Candidate) && !reporter.is_ready(Role::Joining));
            reporter.why_not_following().as_deref() == why
                && [reporter.report().ready, reporter.is_ready(Role::Learner)] == [why.is_none(); 2]
        })
        .await;
    }
}
