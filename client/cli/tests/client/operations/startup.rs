//! `bazaar init`, `bazaar ready` and `bazaar status` when a process turns them away.

use bazaar_protocol::ErrorKind;
use serde_json::json;

use super::scripted::{Scripted, printed};
use crate::support::{closed_port, ended};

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
        assert_eq!(cluster.replicas.each_ref().map(|it| it.posted("/admin/bootstrap").len()), [1; 3]);
    }
}

#[tokio::test]
async fn ready_does_not_wait_for_a_process_that_denies_access() {
    let cluster = Scripted::start().await;
    cluster.frontend.reply("GET /readyz", [Err(ErrorKind::Forbidden)]);
    ended(&cluster.run("ready --wait-s 3600").await, 5, "cannot access http://");
}

#[tokio::test]
async fn status_suggests_another_url_if_only_the_given_frontend_is_down() {
    let cluster = Scripted::start().await;
    printed(&cluster.run("status").await, 0, "Healthy");
    let (_reserved, closed) = closed_port().await;
    ended(&cluster.run(&format!("status --url http://{closed}")).await, 3, "or specify another frontend with --url");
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
