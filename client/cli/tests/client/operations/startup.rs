//! `bazaar init` and `bazaar ready` while the cluster is not up.

use std::fs;

use bazaar_protocol::ErrorKind;
use serde_json::{Value, json};

use super::scripted::{CLUSTER, OTHER_CLUSTER, Scripted, printed, with};
use crate::support::ended;

#[tokio::test]
async fn no_replica_begins_a_cluster_unless_all_have_stored_the_plan() {
    for (kind, wait_s, code) in [(ErrorKind::Forbidden, 3_600, 5), (ErrorKind::Internal, 0, 3)] {
        let cluster = Scripted::start().await;
        for id in 1..=3 {
            cluster.wipe(id);
            let view = json!({"id": id, "incarnation": 8, "hears_catalog": true});
            cluster.replica(id).reply("POST /admin/bootstrap", [if id == 2 { Err(kind) } else { Ok(view) }]);
        }
        let output = cluster.run(&format!("init --wait-s {wait_s}")).await;
        ended(&output, code, "cannot create the cluster: replica 2: ");
        ended(&output, code, kind.as_str());
        assert_eq!(cluster.plain(&output.stderr).ends_with("then run this command again"), code == 3, "{output:?}");
        assert_eq!(cluster.replicas.each_ref().map(|it| it.posted("/admin/bootstrap").len()), [1; 3]);
    }
}

/// What the empty replica `id` tells `bazaar init`.
fn empty(id: usize) -> Value {
    json!({"id": id, "incarnation": 8, "hears_catalog": true})
}

async fn with_empty_replicas() -> Scripted {
    let cluster = Scripted::start().await;
    for id in 1..=3 {
        cluster.wipe(id);
        cluster.replica(id).reply("POST /admin/bootstrap", [Ok(empty(id))]);
    }
    cluster
}

fn steps(cluster: &Scripted) -> [Vec<Value>; 3] {
    cluster.replicas.each_ref().map(|it| it.posted("/admin/bootstrap").iter().map(|it| it["step"].clone()).collect())
}

#[tokio::test]
async fn init_waits_for_all_replicas_and_says_why_once() {
    let cluster = with_empty_replicas().await;
    let starting = || Err(ErrorKind::Internal);
    cluster.replica(2).reply("GET /admin/bootstrap", [starting(), starting(), Ok(empty(2))]);
    // Without a bundle, the frontends may start later.
    cluster.frontend.set_down(true);
    let output = cluster.run("init").await;
    printed(&output, 0, "created cluster bazaar-");
    let notes = cluster.plain(&output.stderr);
    assert!(notes.starts_with("waiting: replica 2 is not responding at ") && notes.lines().count() == 1, "{notes}");
    assert_eq!(steps(&cluster), [["prepare", "begin"]; 3]);
    assert_eq!(cluster.replica(2).requests("GET /admin/bootstrap").len(), 3);
}

#[tokio::test]
async fn init_asks_again_before_it_trusts_what_the_replicas_know_of_an_earlier_cluster() {
    for (line, view) in [
        ("init --unattended", json!({})),
        ("init", json!({"hears_catalog": false})),
        ("init", json!({"expected_cluster_id": CLUSTER})),
    ] {
        let cluster = with_empty_replicas().await;
        for id in 1..=3 {
            let replies = [Ok(with(empty(id), view.clone())), Err(ErrorKind::Forbidden)];
            cluster.replica(id).reply("GET /admin/bootstrap", replies);
        }
        ended(&cluster.run(line).await, 5, "cannot access the replicas");
        cluster.assert_unchanged();
    }
}

#[tokio::test]
async fn the_time_to_hear_of_an_earlier_cluster_begins_when_the_last_replica_responds() {
    let cluster = with_empty_replicas().await;
    for id in 1..=3 {
        // The pauses between these attempts add up to more than that time.
        let early = vec![if id == 2 { Err(ErrorKind::Internal) } else { Ok(empty(id)) }; 85];
        let replies = early.into_iter().chain([Ok(empty(id)), Err(ErrorKind::Forbidden)]);
        cluster.replica(id).reply("GET /admin/bootstrap", replies);
    }
    ended(&cluster.run("init --unattended --wait-s 3600").await, 5, "cannot access the replicas");
    cluster.assert_unchanged();
}

#[tokio::test]
async fn without_the_catalog_only_an_attended_init_creates_a_cluster() {
    let init = async |line| {
        let cluster = with_empty_replicas().await;
        cluster.replicas.iter().for_each(|it| it.amend("GET /admin/bootstrap", json!({"hears_catalog": false})));
        (cluster.run(line).await, cluster)
    };
    let ((refused, cluster), (created, _)) =
        tokio::join!(init("init --unattended --wait-s 0"), init("init --wait-s 0"));
    ended(&refused, 3, "cannot create the cluster: the catalog cannot reach the replicas");
    assert_eq!(cluster.plain(&refused.stderr).lines().count(), 1);
    cluster.assert_unchanged();
    printed(&created, 0, "created cluster");
}

#[tokio::test]
async fn init_finishes_an_interrupted_run_and_explains_a_replica_that_is_left_out() {
    let cluster = Scripted::start().await;
    cluster.wipe(3);
    let output = cluster.run("init").await;
    printed(&output, 0, &format!("cluster {CLUSTER} already exists"));
    ended(&output, 0, "hint: if replica-3 has lost its data, replace it");
    cluster.assert_unchanged();

    cluster.replica(3).amend("GET /admin/bootstrap", json!({"prepared": {"cluster_id": CLUSTER, "members": []}}));
    cluster.replica(3).reply("POST /admin/bootstrap", [Ok(empty(3))]);
    let output = cluster.run("init").await;
    printed(&output, 0, &format!("created cluster {CLUSTER}"));
    assert_eq!(cluster.plain(&output.stderr), "");
    assert_eq!(steps(&cluster), [&[][..], &[], &["begin"]]);
}

#[tokio::test]
async fn only_a_quorum_decides_between_the_clusters_of_the_replicas() {
    let cluster = Scripted::start().await;
    for route in ["GET /health", "GET /admin/bootstrap"] {
        cluster.replica(1).amend(route, json!({"cluster_id": OTHER_CLUSTER}));
    }
    printed(&cluster.run("init --wait-s 0").await, 0, &format!("cluster {CLUSTER} already exists"));
    cluster.replica(2).set_down(true);
    let output = cluster.run("init --wait-s 0").await;
    let clusters = format!("the replicas belong to different clusters, {OTHER_CLUSTER} and {CLUSTER}; ");
    ended(&output, 3, &format!("cannot create the cluster: {clusters}"));
    ended(&output, 3, "hint: start replica-2");
}

#[tokio::test]
async fn with_a_bundle_a_new_cluster_must_have_a_ready_frontend() {
    let new = with_empty_replicas().await;
    let existing = Scripted::start().await;
    let unready = "the cluster exists but cannot accept trades yet (see 'bazaar status')";
    for (cluster, code, reason) in [(new, 3, unready), (existing, 0, "")] {
        fs::write(cluster.path("operator.toml"), "").unwrap();
        cluster.frontend.reply("GET /readyz", [Err(ErrorKind::NoLeader)]);
        cluster.ended(&cluster.run("init --wait-s 0").await, code, reason);
    }
}

#[tokio::test]
async fn a_probe_of_one_process_says_nothing_about_the_cluster() {
    let cluster = Scripted::start().await;
    let url = format!("http://{}", cluster.frontend.address());
    cluster.frontend.reply("GET /livez", [Ok(json!({}))]);
    cluster.frontend.reply("GET /readyz", [Err(ErrorKind::NoLeader)]);
    let report: Value = serde_json::from_slice(&cluster.run("ready --live --output json").await.stdout).unwrap();
    assert_eq!(report, json!({"url": url, "ready": null}));
    printed(&cluster.run("ready --live").await, 0, &format!("{url} is live\n"));
    cluster.frontend.reply("GET /readyz", [Ok(json!({}))]);
    printed(&cluster.run("ready").await, 0, &format!("{url} is ready\n"));
    cluster.frontend.set_down(true);
    for (line, explains) in [("ready", true), ("ready --live", false), (&format!("ready {url}"), false)] {
        let output = cluster.run(line).await;
        ended(&output, 3, &format!("{url} is not {}: ", if line.ends_with("--live") { "live" } else { "ready" }));
        assert_eq!(cluster.plain(&output.stderr).contains("\nstatus: Unavailable"), explains, "{line}");
    }
}

#[tokio::test]
async fn ready_does_not_wait_for_a_process_that_denies_access() {
    let cluster = Scripted::start().await;
    cluster.frontend.reply("GET /readyz", [Err(ErrorKind::Forbidden)]);
    ended(&cluster.run("ready --wait-s 3600").await, 5, "cannot access http://");
}
