//! The guards of `bazaar members` and `bazaar finalize`.

use bazaar_protocol::ErrorKind;
use futures::future::join_all;
use serde_json::json;

use super::{
    backup::{archive, manifest, save},
    scripted::{CLUSTER, OTHER_CLUSTER, Scripted, members, printed, unpadded, with},
};
use crate::support::ended;

#[tokio::test]
async fn an_unsafe_change_is_not_sent() {
    type Case = (&'static str, fn(&Scripted), i32, &'static str);
    let cases: [Case; 6] = [
        (
            "members add 3",
            |it| it.wipe(3),
            1,
            "replica 3 is already a member; if it lost its data, run: bazaar members replace 3\n",
        ),
        (
            "members replace 3",
            |it| it.replica(1).reply("GET /admin/members", [Ok(members([it.voter(1), it.voter(2)]))]),
            1,
            "replica 3 is not a member; add it with: bazaar members add 3\n",
        ),
        // Its data directory is not the one that votes, but it is not empty either.
        (
            "members replace 3",
            |it| it.replica(3).amend("GET /admin/bootstrap", json!({"incarnation": 8})),
            1,
            "replica 3 still has its data",
        ),
        ("members replace 3", |it| it.replica(3).set_down(true), 3, "start it with an empty data directory first"),
        ("members replace 2", |it| it.replica(2).set_down(true), 3, "error: replica 2 is not responding (status 502"),
        (
            "finalize",
            |it| it.catalog.set_down(true),
            5,
            "cannot finalize the upgrade unless the cluster is healthy. Degraded: ",
        ),
    ];
    join_all(cases.map(async |(line, arrange, code, reason)| {
        let cluster = Scripted::start().await;
        arrange(&cluster);
        cluster.ended(&cluster.run(line).await, code, reason);
        cluster.assert_unchanged();
    }))
    .await;
}

#[tokio::test]
async fn a_learner_is_promoted_only_after_it_has_caught_up() {
    let cluster = Scripted::start().await;
    cluster.wipe(3);
    let with_learner = |fields| {
        let mut learner = cluster.voter(3);
        learner["voter"] = false.into();
        let (lag, problem): (Option<u64>, Option<&str>) = fields;
        (learner["lag"], learner["problem"]) = (json!(lag), json!(problem));
        Ok(members([cluster.voter(1), cluster.voter(2), learner]))
    };
    let leader = cluster.replica(1);
    leader.reply("POST /admin/members", [with_learner((None, None))]);
    // The command reads the members three times before it adds the learner. An error ends it in the midst of its wait.
    let blocked = (None, Some("its disk is full"));
    let waiting = [(None, None), (None, None), (None, None), blocked, blocked, (Some(501), None)];
    leader.reply("GET /admin/members", waiting.map(with_learner).into_iter().chain([Err(ErrorKind::Forbidden)]));
    let actions = || Vec::from_iter(leader.posted("/admin/members").iter().map(|change| change["action"].clone()));
    let output = cluster.run("members add 3").await;
    ended(&output, 5, "error: not permitted");
    assert_eq!(cluster.plain(&output.stderr).matches("waiting: its disk is full").count(), 1);
    assert_eq!(actions(), ["add"]);

    leader.reply("GET /admin/members", [with_learner((Some(500), None))]);
    leader.reply("POST /admin/members", [with_learner((None, None)), Err(ErrorKind::MembershipConflict)]);
    ended(&cluster.run("members add 3").await, 5, "membership_conflict");
    assert_eq!(actions(), ["add", "add", "promote"]);
}

#[tokio::test]
async fn finalize_reports_the_change_even_if_its_first_attempt_seemed_to_fail() {
    let cluster = Scripted::start().await;
    let replies = [Err(ErrorKind::NoLeader), Ok(json!({"cluster_version": 2, "changed": false}))];
    cluster.replica(1).reply("POST /admin/finalize", replies);
    printed(&cluster.run("finalize").await, 0, "finalized the upgrade to cluster version 2");
    assert_eq!(cluster.replicas.each_ref().map(|it| it.posted("/admin/finalize").len()), [2, 0, 0]);
}

#[tokio::test]
async fn a_request_to_the_leader_is_repeated_only_after_a_temporary_error() {
    use ErrorKind::*;
    let cases = [(NotLeader, 2), (NoQuorum, 2), (MembershipBusy, 2), (MembershipConflict, 1), (Forbidden, 1)];
    join_all(cases.map(async |(kind, attempts)| {
        let cluster = Scripted::start().await;
        let leader = cluster.replica(1);
        leader.reply("POST /admin/finalize", [Err(kind), Ok(json!({"cluster_version": 2, "changed": true}))]);
        let output = cluster.run("finalize").await;
        let observed = (leader.posted("/admin/finalize").len(), output.status.success());
        assert_eq!(observed, (attempts, attempts == 2), "{kind}: {output:?}");
    }))
    .await;
}

#[tokio::test]
async fn the_list_names_a_leader_only_if_one_responds() {
    let cluster = Scripted::start().await;
    let member = |id, fields| with(cluster.voter(id), with(json!({"peers": "p:1", "admin": "a:2"}), fields));
    let learner = member(3, json!({"voter": false, "incarnation": 255, "lag": null, "problem": "its disk is full"}));
    let all = members([member(1, json!({})), member(2, json!({"lag": 4})), learner]);
    cluster.replicas.iter().for_each(|it| it.reply("GET /admin/members", [Ok(all.clone())]));
    let expected = unpadded(
        "ID INCARNATION ROLE LAG SERVICE PEERS ADMIN
        1 7 leader 0 <replica-1> p:1 a:2
        2 7 voter 4 <replica-2> p:1 a:2
        3 ff learner - <replica-3> p:1 a:2
        its disk is full",
    );
    assert_eq!(cluster.plain(&cluster.run("members list").await.stdout), expected);
    cluster.replica(1).set_down(true);
    assert_eq!(cluster.plain(&cluster.run("members list").await.stdout), expected.replace("leader", "voter"));
}

#[tokio::test]
async fn a_change_is_sent_to_the_leader_unless_it_has_been_made() {
    let cluster = Scripted::start().await;
    printed(&cluster.run("members add 3").await, 0, "replica 3 already votes with its current data directory");
    printed(&cluster.run("members replace 3").await, 0, "replica 3 already votes with its current data directory");
    printed(&cluster.run("members remove 4").await, 0, "replica 4 is not a member; nothing changed");
    cluster.assert_unchanged();

    let leader = cluster.replica(1);
    leader.reply("POST /admin/members", [Ok(members([cluster.voter(1), cluster.voter(2)]))]);
    let output = cluster.run("members remove 3").await;
    printed(&output, 0, "removed replica 3; stop it, and delete it from the configuration\n\n");
    assert_eq!(cluster.plain(&output.stdout).matches("<replica-").count(), 2);
    assert_eq!(leader.posted("/admin/members"), [json!({"action": "remove", "id": 3})]);

    leader.reply("POST /admin/transfer", [Ok(json!({"to": 2}))]);
    cluster.replica(2).amend("GET /admin/members", json!({"leader": 2}));
    let shown = cluster.plain(&cluster.run("members transfer 2").await.stdout);
    assert!(shown.starts_with("replica 2 is the leader\n") && shown.contains("\n2 7 leader "), "{shown}");
    assert_eq!(leader.posted("/admin/transfer"), [json!({"to": 2})]);
}

#[tokio::test]
async fn a_refused_transfer_can_be_tried_again_only_if_the_successor_is_down() {
    let cluster = Scripted::start().await;
    cluster.replica(1).reply("POST /admin/transfer", [Err(ErrorKind::MembershipConflict)]);
    ended(&cluster.run("members transfer 2").await, 5, "membership_conflict");
    cluster.replica(2).set_down(true);
    ended(&cluster.run("members transfer 2").await, 3, "replica 2 is not responding");
}

#[tokio::test]
async fn an_interrupted_addition_or_replacement_is_resumed() {
    for (line, has_old_voter) in [("members add 3", false), ("members replace 3", true)] {
        let cluster = Scripted::start().await;
        let incarnation = if has_old_voter { 8 } else { 7 };
        cluster.replica(3).amend("GET /health", json!({"role": "learner"}));
        cluster.replica(3).amend("GET /admin/bootstrap", json!({"incarnation": incarnation}));
        let member = |id, fields| with(cluster.voter(id), fields);
        // Neither another learner nor the old voter will ever catch up.
        let mut all = vec![cluster.voter(1), member(3, json!({"voter": false, "incarnation": incarnation}))];
        all.push(member(2, json!({"voter": false, "lag": null})));
        all.extend(has_old_voter.then(|| member(3, json!({"lag": null}))));
        let leader = cluster.replica(1);
        leader.reply("GET /admin/members", [Ok(members(all.clone()))]);
        leader.reply("POST /admin/members", [Ok(members(all)), Err(ErrorKind::MembershipConflict)]);
        ended(&cluster.run(line).await, 5, "membership_conflict");
        let own = cluster.voter(3);
        let add =
            json!({"action": "add", "id": 3, "service": own["service"], "peers": own["peers"], "admin": own["admin"]});
        assert_eq!(leader.posted("/admin/members"), [add, json!({"action": "promote", "id": 3})], "{line}");
        assert!(cluster.replica(3).requests("POST").is_empty());
    }
}

#[tokio::test]
async fn a_replica_of_another_cluster_is_added_only_after_it_has_set_its_data_aside() {
    let cluster = Scripted::start().await;
    let leader = cluster.replica(1);
    let old = cluster.replica(3);
    for route in ["GET /health", "GET /admin/restore", "GET /admin/bootstrap"] {
        old.amend(route, json!({"cluster_id": OTHER_CLUSTER}));
    }
    old.reply("POST /admin/restore", [Err(ErrorKind::WrongCluster), Ok(json!({"id": 3}))]);
    ended(&cluster.run("members replace 3").await, 5, "cannot replace replica 3: wrong_cluster");
    assert!(leader.requests("POST").is_empty());

    let restarting = old.clone();
    old.on("POST /admin/restore", move |_| restarting.amend_after("GET /health", 3, json!({"role": "joining"})));
    leader.reply("POST /admin/members", [Err(ErrorKind::MembershipConflict)]);
    ended(&cluster.run(&format!("members replace 3 --discard-orders {OTHER_CLUSTER}")).await, 5, "membership_conflict");
    assert!(old.is_settled());
    let consent = |id: Option<&str>| json!({"plan": null, "discard_orders": id});
    assert_eq!(old.posted("/admin/restore"), [consent(None), consent(Some(OTHER_CLUSTER))]);
}

#[tokio::test]
async fn nothing_changes_if_the_url_belongs_to_another_cluster() {
    let cluster = Scripted::start().await;
    let other = Scripted::start().await;
    other.frontend.amend("GET /leader", json!({"cluster_id": OTHER_CLUSTER}));
    save(&cluster, &archive(manifest(), b"orders"));
    let run = async |line: &str| cluster.run(&format!("{line} --url http://{}", other.frontend.address())).await;
    for line in ["members remove 3", "finalize", "init", &format!("restore backup --discard-orders {CLUSTER}")] {
        ended(&run(line).await, 2, "is not known to belong to it");
    }
    cluster.assert_unchanged();
    printed(&run("members list").await, 0, "leader");
}

#[tokio::test]
async fn replicas_that_deny_access_are_not_taken_for_an_outage() {
    let cluster = Scripted::start().await;
    for route in ["GET /health", "GET /admin/members", "GET /admin/bootstrap"] {
        cluster.replicas.iter().for_each(|it| it.reply(route, [Err(ErrorKind::Forbidden)]));
    }
    for line in ["members list", "finalize", "init", "backup orders.backup"] {
        ended(&cluster.run(line).await, 5, "error: cannot access the replicas: not permitted");
    }
}

#[tokio::test]
async fn finalize_waits_for_a_healthy_cluster_only_if_there_is_an_upgrade() {
    let cluster = Scripted::start().await;
    cluster.replica(1).reply("POST /admin/finalize", [Ok(json!({"cluster_version": 2, "changed": true}))]);
    cluster.catalog.reply("GET /readyz", [Err(ErrorKind::NoLeader), Ok(json!({}))]);
    printed(&cluster.run("finalize").await, 0, "finalized the upgrade to cluster version 2");
    assert_eq!(cluster.catalog.requests("GET /readyz").len(), 2);

    cluster.replica(1).amend("GET /health", json!({"cluster_version": 2}));
    cluster.catalog.set_down(true);
    printed(&cluster.run("finalize").await, 0, "the cluster has version 2, the newest that its servers support");
}
