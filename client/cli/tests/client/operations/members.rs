//! The guards of `bazaar members` and `bazaar finalize`.

use bazaar_protocol::ErrorKind;
use futures::future::join_all;
use serde_json::json;

use super::scripted::{Scripted, members, printed};
use crate::support::ended;

#[tokio::test]
async fn an_unsafe_change_is_not_sent() {
    type Case = (&'static str, fn(&Scripted), i32, &'static str);
    let cases: [Case; 5] = [
        ("members add 3", |it| it.wipe(3), 1, "replica 3 is already a member; if it lost its data, run: "),
        (
            "members replace 3",
            |it| it.replica(1).reply("GET /admin/members", [Ok(members([it.voter(1), it.voter(2)]))]),
            1,
            "replica 3 is not a member; add it with: ",
        ),
        // Its data directory is not the one that votes, but it is not empty either.
        (
            "members replace 3",
            |it| it.replica(3).amend("GET /admin/bootstrap", json!({"incarnation": 8})),
            1,
            "replica 3 still has its data",
        ),
        ("members replace 3", |it| it.replica(3).set_down(true), 3, "start it with an empty data directory first"),
        ("finalize", |it| it.catalog.set_down(true), 5, "cannot finalize the upgrade unless the cluster is healthy"),
    ];
    join_all(cases.map(async |(line, arrange, code, reason)| {
        let cluster = Scripted::start().await;
        arrange(&cluster);
        ended(&cluster.run(line).await, code, reason);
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
    let waiting = [(None, None), (None, None), (None, None), (None, Some("its disk is full")), (Some(501), None)];
    leader.reply("GET /admin/members", waiting.map(with_learner).into_iter().chain([Err(ErrorKind::Forbidden)]));
    let actions = || Vec::from_iter(leader.posted("/admin/members").iter().map(|change| change["action"].clone()));
    ended(&cluster.run("members add 3").await, 5, "waiting: its disk is full");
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
