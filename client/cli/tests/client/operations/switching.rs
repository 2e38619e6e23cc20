//! How `bazaar restore` takes the replicas to the new cluster, and what it reports.

use std::{process::Stdio, sync::Arc};

use bazaar_protocol::{
    ErrorKind,
    api::restore::{RESTORE_PATH, UPLOAD_PATH},
};
use bazaar_runtime::backup::Manifest;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::{
    backup::{archive, manifest, save},
    scripted::{CLUSTER, OTHER_CLUSTER, Scripted, printed, unpadded},
};
use crate::support::{ended, in_time};

/// More than the command reads ahead, and than a pipe holds.
const LARGE_BYTES: usize = 1_000_000;
const OVERTAKEN: &str = "the cluster has a quorum, or more orders than were recovered, so nothing was restored";

/// Writes a backup, and makes the processes follow a restore of it, each a little late. Returns their steps.
fn prepare(cluster: &Scripted, bytes: Vec<u8>) -> Arc<Mutex<Vec<String>>> {
    let backup = save(cluster, &bytes);
    let steps = Arc::new(Mutex::new(Vec::new()));
    for (id, replica) in (1..).zip(&cluster.replicas) {
        let own = replica.clone();
        let backup = backup.clone();
        let bytes = bytes.clone();
        replica.reply(&format!("POST {UPLOAD_PATH}"), [Ok(json!({}))]);
        replica.on(&format!("POST {UPLOAD_PATH}"), move |body| {
            let upload = (body == bytes).then(|| json!({"backup": backup, "incarnation": 10 + id}));
            own.amend("GET /admin/restore", json!({"upload": upload}));
        });

        let own = replica.clone();
        let steps = Arc::clone(&steps);
        let first = cluster.replica(3).clone();
        let frontend = cluster.frontend.clone();
        let catalog = cluster.catalog.clone();
        replica.reply(&format!("POST {RESTORE_PATH}"), [Ok(json!({"id": id}))]);
        replica.on(&format!("POST {RESTORE_PATH}"), move |body| {
            let Value::Object(request) = serde_json::from_slice(body).unwrap() else { panic!() };
            let early = if first.is_settled() { "" } else { " too early" };
            steps.lock().push(format!(
                "replica {id} discards {}{early}",
                request["discard_orders"].as_str().unwrap_or("nothing")
            ));
            let new = &request["plan"]["cluster_id"];
            let orders = json!({"log_end": {"term": 5, "index": 20 + id % 3}, "total": 9, "not_in_backup": 5});
            let set_aside = json!({"cluster_id": CLUSTER, "directory": format!("old-{id}"), "orders": orders});
            let switched = json!({"plan": request["plan"], "set_aside": set_aside});
            own.amend_after("GET /health", [4, 0, 2][id - 1], json!({"cluster_id": new, "orders": 4}));
            let view = json!({"cluster_id": new, "upload": null, "switched": switched});
            own.amend_after("GET /admin/restore", usize::from(id == 2), view);
            if id == 1 {
                frontend.amend_after("GET /leader", 4, json!({"cluster_id": new}));
                catalog.reply("GET /readyz", [Err(ErrorKind::NoLeader), Err(ErrorKind::NoLeader), Ok(json!({}))]);
            }
        });
    }
    steps
}

#[tokio::test]
async fn a_restore_switches_one_replica_first_and_a_rerun_keeps_the_new_cluster() {
    let cluster = Scripted::start().await;
    let steps = prepare(&cluster, archive(manifest(), &Vec::from_iter((0..251).cycle().take(LARGE_BYTES))));
    cluster.replica(1).amend("GET /admin/restore", json!({"cluster_id": null}));
    let line = format!("restore backup --discard-orders {CLUSTER}");
    let output = cluster.run(&line).await;
    assert_eq!((output.status.code(), &*cluster.plain(&output.stderr)), (Some(0), ""));
    assert_eq!(
        *steps.lock(),
        [(3, CLUSTER), (2, CLUSTER), (1, "nothing")].map(|(id, old)| format!("replica {id} discards {old}"))
    );
    assert!(cluster.replicas.iter().chain([&cluster.frontend, &cluster.catalog]).all(|it| it.is_settled()));
    assert_eq!(
        cluster.replica(2).requests(&format!("POST {UPLOAD_PATH}")),
        [format!("POST {UPLOAD_PATH}?discard_orders={CLUSTER}")]
    );
    let plans = cluster.replicas.each_ref().map(|it| it.posted(RESTORE_PATH)[0]["plan"].clone());
    assert!(plans.iter().all(|plan| *plan == plans[0]), "{plans:?}");
    let new = plans[0]["cluster_id"].as_str().unwrap();
    let set_aside = format!(
        "set aside 5 orders that the backup lacks, among the 9 of cluster {CLUSTER}:
        replica 1: old-1
        replica 2: old-2 (newest)
        replica 3: old-3
        now read \"After a restore\" in docs/guides/backup.md"
    );
    let expected = format!("restored 4 orders of cluster {OTHER_CLUSTER} as cluster {new}\n{set_aside}");
    assert_eq!(cluster.plain(&output.stdout), unpadded(&expected));

    let rerun = cluster.run(&line).await;
    let expected = format!(
        "cluster {new} was already restored from this backup; nothing changed\nthat earlier restore {set_aside}"
    );
    assert_eq!(cluster.plain(&rerun.stdout), unpadded(&expected));
    let offer = "to restore the backup again, which undoes all later orders, holds and stock changes, \
                 stop the clients and add:";
    assert_eq!(cluster.plain(&rerun.stderr), format!("{offer} --discard-orders {new}"));
    assert_eq!(cluster.plain(&cluster.run(&format!("{line} --output json")).await.stderr), "");

    cluster.replica(2).amend("GET /health", json!({"orders": 5}));
    let rerun = cluster.run(&line).await;
    for part in
        [&format!("replaces: cluster {new}, 5 orders"), "--events --after 5 ", "to restore the backup again, add: "]
    {
        ended(&rerun, 0, part);
    }
    assert_eq!(steps.lock().len(), 3);
}

#[tokio::test]
async fn a_switch_with_an_unknown_outcome_is_repeated_with_the_same_plan() {
    let cluster = Scripted::start().await;
    let bytes = archive(Manifest { cluster_version: 2, ..manifest() }, b"orders");
    let upload = json!({"upload": {"backup": save(&cluster, &bytes), "incarnation": 8}});
    for replica in &cluster.replicas {
        replica.amend("GET /health", json!({"cluster_version": 2}));
        replica.amend("GET /admin/restore", upload.clone());
    }
    // The first response is not one of ours. The second ends the command.
    let first = cluster.replica(3).clone();
    let route = format!("POST {RESTORE_PATH}");
    cluster.replica(3).on(&route.clone(), move |_| first.reply(&route, [Err(ErrorKind::Forbidden)]));
    let output = cluster.run(&format!("restore backup --discard-orders {CLUSTER}")).await;
    ended(&output, 5, "cannot switch replica 3: not permitted");
    ended(&output, 5, "about the backup: only releases with cluster version 2 can run it");
    let requests = cluster.replica(3).posted(RESTORE_PATH);
    assert!(matches!(&requests[..], [first, second] if first == second), "{requests:?}");
}

#[tokio::test]
async fn only_a_recovery_straight_from_a_pipe_must_not_replace_its_working_cluster() {
    const NO_CONSENT: &str = "the replicas have data; to agree";
    let cluster = Scripted::start().await;
    let without_quorum = |orders| json!({"voters": [], "orders": orders});
    for (origin, is_piped_recovery, file, health, reason) in [
        (CLUSTER, true, "-", json!({}), OVERTAKEN),
        (CLUSTER, true, "backup", json!({}), NO_CONSENT),
        (CLUSTER, false, "-", json!({}), NO_CONSENT),
        (OTHER_CLUSTER, true, "-", json!({}), NO_CONSENT),
        (CLUSTER, true, "-", without_quorum(manifest().orders), NO_CONSENT),
        (CLUSTER, true, "-", without_quorum(manifest().orders + 1), OVERTAKEN),
    ] {
        cluster.replicas.iter().for_each(|it| it.amend("GET /health", health.clone()));
        let manifest = Manifest { cluster_id: origin.parse().unwrap(), is_piped_recovery, ..manifest() };
        let bytes = archive(manifest, &vec![7; LARGE_BYTES]);
        save(&cluster, &bytes);
        let mut command = cluster.command(&format!("restore {file}"));
        let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut pipe = child.stdin.take().unwrap();
        if file == "-" {
            in_time(pipe.write_all(&bytes)).await.expect("a refused restore still reads its whole input");
        }
        drop(pipe);
        ended(&in_time(child.wait_with_output()).await.unwrap(), 5, reason);
    }
    cluster.assert_unchanged();
}

#[tokio::test]
async fn a_piped_recovery_switches_no_replica_if_the_quorum_returns_during_the_upload() {
    let cluster = Scripted::start().await;
    let manifest = Manifest { cluster_id: CLUSTER.parse().unwrap(), is_piped_recovery: true, ..manifest() };
    let bytes = archive(manifest, b"orders");
    let upload = json!({"upload": {"backup": save(&cluster, &bytes), "incarnation": 8}});
    for replica in &cluster.replicas {
        replica.amend("GET /health", json!({"voters": []}));
        replica.reply(&format!("POST {UPLOAD_PATH}"), [Ok(json!({}))]);
        replica.reply(&format!("POST {RESTORE_PATH}"), [Err(ErrorKind::Forbidden)]);
        let own = replica.clone();
        let upload = upload.clone();
        replica.on(&format!("POST {UPLOAD_PATH}"), move |_| {
            own.amend("GET /admin/restore", upload.clone());
            own.amend("GET /health", json!({"voters": ([1, 2, 3].map(|id| json!({"id": id, "service": ""})))}));
        });
    }
    let mut command = cluster.command(&format!("restore - --discard-orders {CLUSTER}"));
    let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    in_time(child.stdin.take().unwrap().write_all(&bytes)).await.unwrap();
    ended(&in_time(child.wait_with_output()).await.unwrap(), 5, OVERTAKEN);
    for replica in &cluster.replicas {
        assert_eq!([UPLOAD_PATH, RESTORE_PATH].map(|path| replica.posted(path).len()), [1, 0]);
    }
}

#[tokio::test]
async fn a_rerun_names_the_replicas_that_are_left_out_and_marks_no_stale_directory_as_the_newest() {
    let cluster = Scripted::start().await;
    let backup = save(&cluster, &archive(manifest(), b"orders"));
    let member = |id| json!({"id": id, "incarnation": 1, "service": "", "peers": "", "admin": ""});
    let switched = |id: usize, into: &str, ids: &[u64], old: &str| {
        let members = Vec::from_iter(ids.iter().copied().map(member));
        let plan =
            json!({"cluster_id": into, "backup": backup, "last_basket": 0, "members": members, "old_voters": []});
        let orders = json!({"log_end": {"term": 5, "index": id}, "total": 9, "not_in_backup": 1});
        let set_aside = json!({"cluster_id": old, "directory": format!("old-{id}"), "orders": orders});
        let view = json!({"cluster_id": into, "switched": {"plan": plan, "set_aside": set_aside}});
        cluster.replica(id).amend("GET /admin/restore", view);
    };
    for (id, old) in [(1, "main"), (2, "main"), (3, "stale")] {
        switched(id, CLUSTER, &[1, 2, 3], old);
    }
    let output = cluster.run("restore backup").await;
    printed(&output, 0, "replica 2: old-2 (newest)\n");
    printed(&output, 0, "of cluster stale; its other replicas may have had more:\n  replica 3: old-3\n");

    for (id, into) in [(1, CLUSTER), (2, CLUSTER), (3, "abandoned")] {
        switched(id, into, &[1, 2, 3, 4], "main");
    }
    cluster.replica(3).amend("GET /health", json!({"orders": 70}));
    let output = cluster.run("restore backup").await;
    // Two are a majority of the replicas that respond, but not of the members.
    let end = "of cluster main; its other replicas may have had more:
        replica 1: old-1
        replica 2: old-2 (newest)
        replica 3 missed the restore; replace it with: bazaar members replace 3 --discard-orders abandoned
        replica 4 is down or empty; 'bazaar status' says how to bring it back";
    assert!(cluster.plain(&output.stdout).contains(&unpadded(end)), "{output:?}");
    ended(&output, 0, "to restore the backup again, which undoes");
}
