//! When `bazaar restore` stops, and what it has sent by then.

use bazaar_protocol::{
    ErrorKind,
    api::restore::{RESTORE_PATH, UPLOAD_PATH},
};
use bazaar_runtime::backup::Manifest;
use futures::future::join_all;
use serde_json::json;

use super::{
    backup::{archive, manifest, save},
    scripted::{CLUSTER, OTHER_CLUSTER, Scripted, unpadded},
};
use crate::{canned::Canned, support::ended};

/// Writes a backup of [`OTHER_CLUSTER`] to the file `backup`, and returns its id.
fn write_backup(cluster: &Scripted, cluster_version: u8) -> String {
    save(cluster, &archive(Manifest { cluster_version, ..manifest() }, b"orders"))
}

fn with_consent() -> String {
    format!("restore backup --discard-orders {CLUSTER}")
}

#[tokio::test]
async fn an_unsafe_restore_sends_nothing_even_with_consent() {
    type Case = (u8, fn(&Scripted), i32, &'static str);
    let cases: [Case; 7] = [
        (
            1,
            |it| it.replicas[1..].iter().for_each(|replica| replica.set_down(true)),
            3,
            "needs a majority of the replicas (replica 2: status 502",
        ),
        (
            1,
            |it| {
                let voters = [1, 2, 4].map(|id| json!({"id": id, "service": it.replica(3).address()}));
                it.replica(1).amend("GET /health", json!({"voters": voters}));
            },
            5,
            "the old cluster could keep trading with the replicas 4,",
        ),
        (
            1,
            |it| it.replica(3).amend("GET /admin/restore", json!({"id": 2})),
            1,
            "the address of replica 3 belongs to replica 2",
        ),
        // The other two would be a majority.
        (1, |it| it.replica(3).reply("GET /admin/restore", [Err(ErrorKind::Forbidden)]), 5, "cannot access replica 3"),
        (
            2,
            |it| it.replica(2).amend("GET /health", json!({"binary_version": 1})),
            5,
            "the backup has cluster version 2; it is too new for the release of replica 2; install 7.8.9 or later",
        ),
        (
            2,
            |_| {},
            5,
            "this cluster has version 1, so the restore would finalize an upgrade; choose an earlier backup, \
             or give up the way back first with: bazaar finalize",
        ),
        (
            2,
            |it| {
                it.wipe(1);
                it.wipe(2);
                it.replica(1).amend("GET /health", json!({"expected_cluster_id": CLUSTER}));
                it.replica(3).set_down(true);
            },
            5,
            "a silent replica may have cluster bazaar-00000000000000aa with a lower one",
        ),
    ];
    join_all(cases.map(async |(version, arrange, code, reason)| {
        let cluster = Scripted::start().await;
        write_backup(&cluster, version);
        arrange(&cluster);
        cluster.ended(&cluster.run(&with_consent()).await, code, reason);
        cluster.assert_unchanged();
    }))
    .await;
}

#[tokio::test]
async fn a_json_request_for_consent_includes_the_comparison() {
    let cluster = Scripted::start().await;
    write_backup(&cluster, 1);
    let output = cluster.run("restore backup --output json").await;
    let error: serde_json::Value = serde_json::from_slice(&output.stderr).unwrap();
    for part in [&format!("add: --discard-orders {CLUSTER}"), "4 orders", "the backup is of ANOTHER cluster"] {
        assert!(error["error"]["message"].as_str().unwrap().contains(part), "{error}");
    }
    assert_eq!(output.status.code(), Some(5));
    cluster.assert_unchanged();
}

#[tokio::test]
async fn the_time_of_the_last_order_is_asked_only_of_the_cluster_that_would_be_replaced() {
    let cluster = Scripted::start().await;
    write_backup(&cluster, 1);
    let frontend = Canned::start().await;
    let address = cluster.replica(1).address();
    frontend
        .data("GET /leader", json!({"leader": 1, "address": address, "term": 5, "ready": true, "cluster_id": CLUSTER}));
    frontend.refuse("GET /orders", ErrorKind::WrongCluster);
    let output = cluster.run(&format!("restore backup --url {}", frontend.fake.url())).await;
    ended(&output, 5, &format!("replaces: cluster {CLUSTER}, 0 orders\n"));
    assert_eq!(frontend.requests("GET /orders")[0].cluster.as_deref(), Some(CLUSTER));
}

#[tokio::test]
async fn no_replica_switches_while_a_running_one_lacks_the_backup() {
    let cluster = Scripted::start().await;
    let upload = json!({"upload": {"backup": write_backup(&cluster, 1), "incarnation": 8}});
    cluster.replica(2).amend("GET /admin/restore", upload.clone());
    cluster.replica(3).amend("GET /admin/restore", upload);
    cluster.replica(1).reply(&format!("POST {UPLOAD_PATH}"), [Err(ErrorKind::WrongCluster)]);
    ended(&cluster.run(&with_consent()).await, 3, "replica 1 does not have the backup (wrong_cluster");
    assert_eq!(cluster.replicas.each_ref().map(|it| it.posted(UPLOAD_PATH).len()), [1, 0, 0]);
    assert!(cluster.replicas.iter().all(|it| it.posted(RESTORE_PATH).is_empty()));
}

#[tokio::test]
async fn the_others_keep_running_if_the_first_replica_does_not_switch() {
    let unfinished = "the restore is not finished: cannot switch replica 3: overloaded; see 'bazaar status', and run \
                      this command again";
    let cases = [
        (ErrorKind::Overloaded, 3, unfinished, 5),
        (ErrorKind::Forbidden, 5, "error: cannot switch replica 3: not permitted", 1),
    ];
    join_all(cases.map(async |(kind, code, reason, attempts)| {
        let cluster = Scripted::start().await;
        let upload = json!({"upload": {"backup": write_backup(&cluster, 1), "incarnation": 8}});
        cluster.replicas.iter().for_each(|it| it.amend("GET /admin/restore", upload.clone()));
        cluster.replica(3).reply(&format!("POST {RESTORE_PATH}"), [Err(kind)]);
        cluster.ended(&cluster.run(&with_consent()).await, code, reason);
        assert_eq!(cluster.replicas.each_ref().map(|it| it.posted(RESTORE_PATH).len()), [0, 0, attempts]);
    }))
    .await;
}

#[tokio::test]
async fn the_request_for_consent_says_what_would_be_lost_and_how_to_save_it() {
    let cluster = Scripted::start().await;
    let backup = write_backup(&cluster, 1);
    cluster.fake.make_orders(1);
    for (id, orders) in [(1, 8), (2, 9), (3, 70)] {
        cluster.replica(id).amend("GET /health", json!({"orders": orders}));
    }
    cluster.replica(3).amend("GET /health", json!({"cluster_id": "stale"}));
    let output = cluster.run("restore backup --discard-orders=").await;
    let expected = format!(
        "a restore undoes all orders, holds, returns and stock changes that the backup lacks
        backup: cluster {OTHER_CLUSTER}, 4 orders, as of 1970-01-01T00:00:06Z
        releases: every release can run it (cluster version 1, written by 7.8.9)
        replaces: cluster {CLUSTER}, 9 orders, the last at 1970-01-01T00:00:00.000Z
        the backup is of ANOTHER cluster, or from before a restore; check that it is the right file
        sold units will be for sale again, so stop the clients, and save the output of: bazaar orders --events --output json
        then restore, reconcile those orders, repeat the counts, closures and prices, and reopen the shop
        error: the replicas have data; to agree, add: --discard-orders {CLUSTER}"
    );
    assert_eq!((output.status.code(), cluster.plain(&output.stderr)), (Some(5), unpadded(&expected)));

    // The backup's event numbers count only in its own cluster, and in one that was restored from it.
    for (restored_as, from, continues) in
        [(CLUSTER, "another", false), ("gone", backup.as_str(), false), (OTHER_CLUSTER, "", true)]
    {
        let plan =
            json!({"cluster_id": restored_as, "backup": from, "last_basket": 0, "members": [], "old_voters": []});
        let own = if continues { OTHER_CLUSTER } else { CLUSTER };
        cluster
            .replicas
            .iter()
            .for_each(|it| it.amend("GET /admin/restore", json!({"cluster_id": own, "switched": {"plan": plan}})));
        let notes = cluster.plain(&cluster.run("restore backup").await.stderr);
        let found = [notes.contains("bazaar orders --events --after 5 --output json"), notes.contains("ANOTHER")];
        assert_eq!(found, [continues, !continues], "{notes}");
    }
    cluster.assert_unchanged();
}

#[tokio::test]
async fn a_replica_that_refuses_the_upload_ends_the_restore() {
    for (kind, code, why) in
        [(ErrorKind::InvalidRequest, 1, "invalid_request"), (ErrorKind::Forbidden, 5, "not permitted")]
    {
        let cluster = Scripted::start().await;
        let upload = json!({"upload": {"backup": write_backup(&cluster, 1), "incarnation": 8}});
        cluster.replicas.iter().for_each(|it| it.amend("GET /admin/restore", upload.clone()));
        // It is restarting at first, and has the upload of another backup.
        let view = json!({"id": 2, "cluster_id": CLUSTER, "upload": {"backup": "another", "incarnation": 8}});
        cluster.replica(2).reply("GET /admin/restore", [Err(ErrorKind::Internal), Ok(view)]);
        cluster.replica(2).reply(&format!("POST {UPLOAD_PATH}"), [Err(kind)]);
        let reason = format!("cannot restore backup, and no replica has stopped: replica 2 refused the backup: {why}");
        ended(&cluster.run(&with_consent()).await, code, &reason);
        assert!(cluster.replicas.iter().all(|it| it.posted(RESTORE_PATH).is_empty()));
    }
}

#[tokio::test]
async fn empty_replicas_that_all_respond_may_take_a_newer_backup() {
    let cluster = Scripted::start().await;
    write_backup(&cluster, 2);
    for id in 1..=3 {
        cluster.wipe(id);
        cluster.replica(id).amend("GET /health", json!({"expected_cluster_id": CLUSTER}));
        cluster.replica(id).reply(&format!("POST {UPLOAD_PATH}"), [Err(ErrorKind::InvalidRequest)]);
    }
    ended(&cluster.run("restore backup").await, 1, "refused the backup: invalid_request");
}
