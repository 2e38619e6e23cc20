//! What `bazaar status` shows, and what it tells the operator to do.

use std::{fs, time::SystemTime};

use bazaar_protocol::{
    ErrorKind,
    status::events::{CaughtUp, EventDetails, RaftEvent},
};
use bazaar_shop::Timestamp;
use serde_json::{Value, json};

use super::scripted::{Scripted, members, printed, unpadded, with};
use crate::support::{closed_port, command, ended, in_time};

async fn report(cluster: &Scripted, line: &str) -> Value {
    let output = cluster.run(&format!("{line} --output json")).await;
    serde_json::from_str(&cluster.plain(&output.stdout)).unwrap_or_else(|_| panic!("{output:?}"))
}

/// One field of each row.
fn column(rows: &Value, field: &str) -> Value {
    rows.as_array().unwrap().iter().map(|row| row[field].clone()).collect()
}

/// The health of a replica that has links to the frontends at these addresses.
fn linked_to(addresses: &[&str]) -> Value {
    let link = |address| json!({"address": address, "state": "up", "known_ms": 9_000, "round_trip_ms": 0.7});
    json!({"frontends": Vec::from_iter(addresses.iter().map(link))})
}

#[tokio::test]
async fn the_wide_report_has_each_replica_s_own_figures() {
    let cluster = Scripted::start().await;
    for (id, replica) in (1..).zip(&cluster.replicas) {
        let health = json!({
            "last_log_index": 40 - id, "committed": 30 - id, "applied": 20 - id, "orders": 10 - id,
            "corrupt_copies": id / 3, "warnings": {"catalog": ["its disk is almost full"]},
        });
        replica.amend("GET /health", with(health, linked_to(&[&cluster.frontend.address()])));
        replica
            .reply("GET /admin/digest", [Ok(json!({"number": 7, "digest": id.to_string().repeat(64), "orders": 7}))]);
    }
    let leader = cluster.replica(1);
    leader.amend("GET /health", json!({"warnings": {"replica 1": ["its disk is almost full"]}}));
    leader.reply("GET /admin/members", [Ok(members([with(cluster.voter(2), json!({"lag_ms": 55}))]))]);
    cluster.replica(2).amend("GET /health", json!({"round_trips_ms": {"1": 0.21, "3": 0.4}}));
    let expected = "
        PROCESS STATE TERM COMMIT ORDERS ADDRESS LEADER LAST APPLIED LAG LAG MS ACK AGE MS DIGEST@7
        replica-1 leader 5 29 9 <replica-1> 1 39 19 20 - 3 111111111111
        replica-2 follower 5 28 8 <replica-2> 1 38 18 21 55 3 222222222222
        replica-3 follower 5 27 7 <replica-3> 1 37 17 22 - 3 333333333333
        catalog ready - - - <catalog> - - - - - - -
        frontend ready - - - <frontend> - - - - - - -

        ROUND TRIP MS TO 1 TO 2 TO 3 TO CATALOG
        from replica-1 - - - 0.1
        from replica-2 0.2 - 0.4 -
        from frontend 0.7 0.7 0.7 -

        Healthy: replica 1 leads term 5; can lose 1 more replica
        replica 3 was repaired; check its disk, then delete the corrupt-N subdirectories of its data directory
        you can still go back; once all processes run the new release and you keep it, finalize the upgrade with: bazaar finalize
        Warning from catalog, replica 1: its disk is almost full";
    assert_eq!(cluster.plain(&cluster.run("status --wide").await.stdout), unpadded(expected));
    assert_eq!(leader.requests("GET /admin/digest"), ["GET /admin/digest?number=7"]);
}

#[tokio::test]
async fn a_faulty_replica_gets_one_explanation_and_a_command_to_paste() {
    const BLAME: &str = "the leader does not reach replica 3";
    const OWN: &str = "replica 3 is not ready: internal";
    let empty = json!({"role": "joining", "ready": false, "cluster_id": null, "voters": []});
    let corrupt = with(empty.clone(), json!({"problems": [{"id": 3, "problem": "its log is corrupt"}]}));
    for (health, is_blamed, fault, step) in [
        (json!({"binary_version": 1}), true, Some("replica 3 runs an older release than the others"), ""),
        (json!({"ready": false}), true, Some(BLAME), ""),
        (json!({"ready": false, "corrupt_copies": 1}), false, Some(OWN), ""),
        (json!({}), false, None, "bazaar finalize"),
        (json!({"isolated": true}), true, None, "reconnect replica-3 with: bazaar cluster heal"),
        (empty, true, None, "replace it with: bazaar members replace 3"),
        (corrupt, true, Some(OWN), "replace it; see: bazaar members replace --help"),
    ] {
        let cluster = Scripted::start().await;
        cluster.replica(3).amend("GET /health", health.clone());
        cluster.replica(3).reply("GET /readyz", [Err(ErrorKind::Internal)]);
        let blamed = with(cluster.voter(3), json!({"problem": is_blamed.then_some(BLAME)}));
        cluster.replica(1).reply("GET /admin/members", [Ok(members([blamed]))]);
        let report = report(&cluster, "status").await;
        assert_eq!(column(&report["replicas"], "problem"), json!([null, null, fault]), "{health}");
        assert!(report["next_steps"][0].as_str().unwrap_or_default().ends_with(step), "{report}");
    }
}

#[tokio::test]
async fn without_a_quorum_only_a_corrupt_replica_is_asked_why_it_is_not_ready() {
    let cluster = Scripted::start().await;
    cluster.replicas.iter().for_each(|it| it.reply("GET /readyz", [Err(ErrorKind::Internal)]));
    cluster.replica(1).set_down(true);
    cluster.replica(2).amend("GET /health", json!({"ready": false}));
    cluster.wipe(3);
    cluster.replica(3).amend("GET /health", json!({"problems": [{"id": 3, "problem": "its log is corrupt"}]}));
    let report = report(&cluster, "status").await;
    assert_eq!(column(&report["replicas"], "problem"), json!([null, null, "replica 3 is not ready: internal"]));
    assert_eq!(report["next_steps"], json!(["start replica-1 by hand, as before"]));
}

#[tokio::test]
async fn the_cluster_and_not_the_configuration_says_who_votes() {
    let cluster = Scripted::start().await;
    let voters = [(1, 1), (2, 2), (4, 3)].map(|(id, at)| json!({"id": id, "service": cluster.replica(at).address()}));
    cluster.replica(1).amend("GET /health", json!({"committed": 1, "voters": voters[..2]}));
    cluster.replica(3).amend("GET /health", json!({"corrupt_copies": 1}));
    cluster.replica(1).amend("GET /health", json!({"role": "follower", "leader": 2}));
    cluster.replica(2).amend("GET /health", json!({"role": "leader", "leader": 2}));
    let rows = &report(&cluster, "status").await["replicas"];
    assert_eq!(cluster.replicas.each_ref().map(|it| it.requests("GET /admin/members").len()), [0, 1, 0]);
    assert_eq!(
        [column(rows, "removed"), column(rows, "problem")],
        [json!([false, false, true]), json!([null, null, null])]
    );

    let config = fs::read_to_string(cluster.path("cluster.toml")).unwrap();
    cluster.edit_config(&config[config.rfind("[[replica]]").unwrap()..], "");
    cluster.replicas.iter().for_each(|it| it.amend("GET /health", json!({"voters": voters})));
    cluster.replica(3).amend("GET /health", json!({"id": 4, "leader": 2}));
    let report = report(&cluster, "status").await;
    assert_eq!([column(&report["replicas"], "id"), report["state"].clone()], [json!([1, 2, 4]), json!("healthy")]);
}

#[tokio::test]
async fn a_stopped_process_is_named_with_the_way_to_start_it() {
    let cluster = Scripted::start().await;
    let (_first, catalog) = closed_port().await;
    let (_second, frontend) = closed_port().await;
    cluster.edit_config(&cluster.catalog.address(), &catalog.to_string());
    let own = format!("http://{}", cluster.frontend.address());
    let found = report(&cluster, &format!("status --frontend http://{frontend},{own},http://{frontend}")).await;
    assert_eq!(column(&found["frontends"], "address"), json!(["<frontend>", frontend]));
    assert_eq!(found["silent"], json!(["catalog", "frontend-2"]));
    assert_eq!(found["next_steps"], json!(["start catalog, frontend-2 by hand, as before"]));
    assert_eq!(found["catalog"], "refused", "{found}");
    let table = cluster.plain(&cluster.run("status").await.stdout);
    assert!(table.contains(&format!("\ncatalog down - - - {catalog}\n")), "{table}");

    // With no replica running, 'bazaar cluster' cannot start a second cluster by mistake.
    cluster.replicas.iter().for_each(|it| it.set_down(true));
    let start = "start replica-1, replica-2, replica-3, catalog";
    assert_eq!(report(&cluster, "status").await["next_steps"], json!([format!("{start} with: bazaar cluster start")]));
    fs::write(cluster.path("operator.toml"), "").unwrap();
    let by_the_guide = format!("{start} as \"Start and stop\" in docs/guides/operations.md shows");
    assert_eq!(report(&cluster, "status").await["next_steps"], json!([by_the_guide]));
}

#[tokio::test]
async fn json_says_why_a_replica_is_missing_and_that_no_other_can_be_spared() {
    let cluster = Scripted::start().await;
    let (_reserved, closed) = closed_port().await;
    cluster.edit_config(&cluster.replica(3).address(), &closed.to_string());
    cluster.replica(1).amend("GET /health", json!({"last_log_index": 9, "applied": 7}));
    cluster.replica(2).amend("GET /health", json!({"applied": null}));
    let found = report(&cluster, "status").await;
    assert_eq!(
        ["unreachable", "can_restart", "lag_entries"].map(|field| column(&found["replicas"], field)),
        [json!([null, null, "refused"]), json!([false, false, true]), json!([2, 9, null])]
    );
    assert_eq!(found["findings"], json!([{"what": "replica 3 is down (refused)", "suspects": [{"replica": 3}]}]));
}

#[tokio::test]
async fn a_frontend_gets_one_row_under_two_spellings_of_its_address() {
    let cluster = Scripted::start().await;
    let address = cluster.frontend.address();
    let found = report(&cluster, &format!("status --frontend http://{}", address.replace("127.0.0.1", "127.1"))).await;
    assert_eq!(column(&found["frontends"], "url"), json!(["http://<frontend>"]));
}

#[tokio::test]
async fn each_host_of_a_setup_must_have_a_frontend() {
    for file in ["listen.environment", "operator.toml"] {
        let cluster = Scripted::start().await;
        fs::write(cluster.path(file), "").unwrap();
        cluster.frontend.reply("GET /readyz", [Err(ErrorKind::NoLeader)]);
        let report = report(&cluster, &format!("status --url {}", cluster.fake.url())).await;
        let on_host = "http://<frontend>";
        assert_eq!(
            column(&report["frontends"], "url"),
            json!([on_host, on_host, on_host, cluster.fake.url()]),
            "{file}"
        );
    }
}

#[tokio::test]
async fn if_the_leader_denies_access_the_known_frontends_are_asked_whether_trades_commit() {
    let cluster = Scripted::start().await;
    let other = Scripted::start().await.frontend;
    let links = linked_to(&[&cluster.frontend.address(), &other.address()]);
    cluster.replicas.iter().for_each(|it| it.amend("GET /health", links.clone()));
    let asked = || [&cluster.frontend, &other].map(|it| it.requests("GET /readyz").len());
    cluster.replica(3).reply("GET /health", [Err(ErrorKind::Forbidden)]);
    let found = report(&cluster, "status").await;
    assert_eq!(found["silent"], json!([]));
    assert_eq!(column(&found["frontends"], "url"), json!(["http://<frontend>", format!("http://{}", other.address())]));
    assert_eq!(asked(), [1, 0]);
    cluster.replica(1).reply("GET /health", [Err(ErrorKind::Forbidden)]);
    cluster.frontend.reply("GET /readyz", [Err(ErrorKind::NoLeader)]);
    printed(&cluster.run("status").await, 0, "Degraded");
    assert_eq!(asked(), [2, 1]);
    other.reply("GET /readyz", [Err(ErrorKind::NoLeader)]);
    ended(&cluster.run("status").await, 1, "not permitted to read the status of the replicas");
    [1, 3].into_iter().for_each(|id| cluster.replica(id).set_down(true));
    printed(&cluster.run("status").await, 3, "Unavailable");
    assert_eq!(asked(), [4, 2]);
}

#[tokio::test]
async fn without_access_to_the_replicas_only_a_frontend_that_the_user_named_counts_as_stopped() {
    let cluster = Scripted::start().await;
    let (_first, default) = closed_port().await;
    let (_second, named) = closed_port().await;
    cluster.edit_config(&cluster.frontend.address(), &default.to_string());
    let shown = async |url| {
        let report = report(&cluster, &format!("status --url {url} --frontend http://{named}")).await;
        column(&report["frontends"], "address")
    };
    assert_eq!(shown(format!("http://{default}")).await, json!([default, named]));
    cluster.replicas.iter().for_each(|it| it.reply("GET /health", [Err(ErrorKind::Forbidden)]));
    assert_eq!(shown(format!("http://{default}")).await, json!([named]));
    assert_eq!(shown(format!("http://{named}")).await, json!([named]));
    cluster.edit_config(&default.to_string(), &cluster.frontend.address());
    assert_eq!(shown(format!("http://{}", cluster.frontend.address())).await, json!(["<frontend>", named]));
}

#[tokio::test]
async fn another_command_explains_an_outage_only_if_the_status_has_advice() {
    let cluster = Scripted::start().await;
    cluster.replicas.iter().for_each(|it| it.amend("GET /health", json!({"cluster_version": 2})));
    cluster.replica(1).reply("GET /admin/log", [Err(ErrorKind::Overloaded)]);
    let after_the_error = async |line| {
        let output = cluster.run(line).await;
        ended(&output, 3, "cannot read the log of replica 1");
        Vec::from_iter(cluster.plain(&output.stderr).lines().skip(1).map(str::to_owned))
    };
    assert_eq!(after_the_error("log").await, [""; 0]);
    cluster.replica(3).set_down(true);
    let notes = after_the_error("log").await;
    assert!(notes[0].starts_with("status: Degraded: replica 1 leads term 5"), "{notes:?}");
    assert_eq!(notes[1..], ["hint: start replica-3 by hand, as before"]);
    assert_eq!(after_the_error("log --output json").await, [""; 0]);

    // The default configuration may describe another cluster than the URL.
    fs::create_dir(cluster.path("config")).unwrap();
    fs::copy(cluster.path("cluster.toml"), cluster.path("config/cluster.toml")).unwrap();
    let output = in_time(command(&cluster.fake, &["log"]).current_dir(cluster.path("")).output()).await.unwrap();
    ended(&output, 3, "cannot read the log of replica 1");
    assert!(!cluster.plain(&output.stderr).contains("hint: "), "{output:?}");

    cluster.replica(2).reply("GET /health", [Err(ErrorKind::Forbidden)]);
    assert_eq!(after_the_error("log").await, [""; 0]);
}

#[tokio::test]
async fn the_history_says_whose_records_are_missing() {
    let cluster = Scripted::start().await;
    ended(&cluster.run("status --history").await, 3, "no replica responds with its events");
    let events = json!([RaftEvent::new(5_000, 7, EventDetails::QuorumLost)]);
    cluster.replica(2).reply("GET /admin/events", [Ok(events)]);
    let report = report(&cluster, "status --history").await;
    assert_eq!([&report["unread"], &report["state"]], [&json!([1, 3]), &json!("healthy")]);
    assert_eq!(column(&report["recoveries"], "what"), json!(["replica 2 lost quorum"]));
    let text = cluster.plain(&cluster.run("status --history").await.stdout);
    assert!(text.starts_with("the records begin at 1970-01-01 00:00:05 UTC") && !text.contains("are shown"), "{text}");
}

#[tokio::test]
async fn the_history_has_the_time_the_duration_and_the_steps_of_each_entry() {
    let cluster = Scripted::start().await;
    // The seconds count from 2027-01-15 08:00:00 UTC.
    let event = |second: u64, term, details| RaftEvent::new(1_800_000_000_000 + second * 1_000, term, details);
    let result = CaughtUp { leader: 1, by_snapshot: true, entries: 0, index: 9, took_ms: 2_000 };
    let second = [event(5, 3, EventDetails::QuorumLost), event(8, 3, EventDetails::QuorumBack)];
    let third = [event(20, 4, EventDetails::Resumed), event(22, 4, EventDetails::CaughtUp { result })];
    cluster.replica(2).reply("GET /admin/events", [Ok(json!(second))]);
    cluster.replica(3).reply("GET /admin/events", [Ok(json!(third))]);
    let before = Timestamp::of(SystemTime::now());
    let found = report(&cluster, "status --history").await;
    let now: Timestamp = serde_json::from_value(found["now"].clone()).unwrap();
    assert!((before..=Timestamp::of(SystemTime::now())).contains(&now), "{now}");
    let lost = json!({
        "time": "2027-01-15T08:00:05.000Z", "term": 3, "kind": "lost_quorum", "intent": "unknown", "replicas": [2],
        "what": "replica 2 lost quorum", "detail": "without a majority for 3.0 s", "duration_ms": 3_000, "steps": [],
    });
    let resumed = json!({
        "time": "2027-01-15T08:00:20.000Z", "term": 4, "kind": "return", "intent": "unknown", "replicas": [3],
        "what": "replica 3 was resumed after a pause", "detail": "", "duration_ms": null,
        "steps": [
            {"time": "2027-01-15T08:00:20.000Z", "what": "replica 3 was resumed"},
            {"time": "2027-01-15T08:00:22.000Z", "what": "replica 3 caught up in 2.0 s by snapshot"},
        ],
    });
    let expected = json!({
        "recoveries": [lost, resumed], "complete_since": "2027-01-15T08:00:20.000Z", "unread": [1], "now": now,
        "state": "healthy", "summary": "Healthy: replica 1 leads term 5; can lose 1 more replica",
    });
    assert_eq!(found, expected);

    let text = cluster.plain(&cluster.run("status --history").await.stdout).replace('\n', " ");
    for part in [
        "replica 3 has no records before 2027-01-15 08:00:20 UTC; cannot read the records of replica 1 ",
        "after a pause 08:00:20.000 replica 3 was resumed 08:00:22.000 replica 3 caught up",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[tokio::test]
async fn status_suggests_another_url_if_only_the_given_frontend_is_down() {
    let cluster = Scripted::start().await;
    printed(&cluster.run("status").await, 0, "Healthy");
    let (_reserved, closed) = closed_port().await;
    let suggests = async |flags: &str| {
        let output = cluster.run(&format!("status {flags}")).await;
        cluster.plain(&[output.stdout, output.stderr].concat()).contains("or specify another frontend with --url")
    };
    let down = format!("--url http://{closed}");
    ended(&cluster.run(&format!("status {down}")).await, 3, "or specify another frontend with --url");
    assert!(!suggests(&format!("{down} --frontend {}", cluster.fake.url())).await);
    cluster.replica(1).set_down(true);
    assert!(!suggests(&down).await);
    cluster.replica(1).set_down(false);
    cluster.edit_config(&cluster.frontend.address(), &closed.to_string());
    assert!(!suggests(&down).await);
}

#[tokio::test]
async fn status_knows_that_a_frontend_trades_without_the_catalog_but_not_without_a_leader() {
    let cluster = Scripted::start().await;
    for (kind, code, verdict) in
        [(ErrorKind::CatalogUnavailable, 0, "Degraded"), (ErrorKind::NoLeader, 3, "Unavailable")]
    {
        cluster.frontend.reply("GET /readyz", [Err(kind)]);
        printed(&cluster.run("status").await, code, verdict);
    }
}

#[tokio::test]
async fn the_history_of_a_restored_cluster_is_complete_only_since_the_restore() {
    let cluster = Scripted::start().await;
    let restored = json!({"cluster_id": format!("restored-{:011x}00abc", 9_250)});
    cluster.replicas.iter().for_each(|it| it.amend("GET /health", restored.clone()));
    cluster.replica(2).reply("GET /admin/events", [Ok(json!([RaftEvent::new(5_000, 7, EventDetails::QuorumLost)]))]);
    assert_eq!(report(&cluster, "status --history").await["complete_since"], "1970-01-01T00:00:09.250Z");
}
