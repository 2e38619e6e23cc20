//! Who may join the cluster, how a leader steps down, and when a member must stop.

use bazaar_protocol::{
    api::{BootstrapStep, BootstrapView, Finalized, MemberChange},
    internal::JoinRequest,
    status::events::{EventDetails, TransferCause},
};
use bazaar_runtime::CallError;
use bazaar_shop::version::{FIRST, NEWEST};
use serde_json::Value;

use super::{
    quorum::{busy, conflict, despite_late_responses},
    scenes::refusing_port,
    *,
};
use crate::{
    membership::joining::join_reply,
    raft::fault::{Fault, FaultKind},
    state_machine::tests::apply,
};

#[tokio::test]
async fn a_running_replica_accepts_only_the_bootstrap_steps_of_its_own_cluster() {
    let cluster = Cluster::start(0).await;
    let url = format!("http://{}/admin/bootstrap", cluster.config.replica(LEADER).unwrap().admin);
    let caller = Caller::new();
    for step in [BootstrapStep::Prepare, BootstrapStep::Begin] {
        let send = async |cluster_id: &str| -> Result<Value, CallError> {
            let plan = BootstrapPlan { cluster_id: cluster_id.parse().unwrap(), members: Vec::new() };
            caller.post_json(&url, &step(plan), WAIT_MAX).await
        };
        let view: BootstrapView = serde_json::from_value(send(CLUSTER).await.unwrap()["data"].take()).unwrap();
        assert_eq!((view.id, view.incarnation), (LEADER, RaftId::initial(LEADER).incarnation));
        assert_eq!((view.cluster_id.as_deref(), view.hears_catalog), (Some(CLUSTER), false));
        let Err(CallError::Api(error)) = send("other").await else { panic!("the step is not refused") };
        let text = format!("replica 9 belongs to cluster {CLUSTER}");
        assert_eq!((error.kind, error.message), (ErrorKind::WrongCluster, text));
    }
}

#[tokio::test]
async fn a_replica_is_not_added_if_it_is_unreachable_has_another_number_or_belongs_to_another_cluster() {
    let cluster = Cluster::start(0).await;
    // The admin address of a replica 4 that belongs to the cluster `own`.
    let replica_of = async |own: &'static str| {
        let listener = listen().await;
        let address = listener.local_addr().unwrap().to_string();
        let join = move |axum::Json(request): axum::Json<JoinRequest>| {
            std::future::ready(join_reply(4, 7, Some(&own.parse().unwrap()), &request))
        };
        let routes = axum::Router::new().route("/admin/join", axum::routing::post(join));
        tokio::spawn(serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
        address
    };
    let willing = replica_of(CLUSTER).await;
    let foreign = replica_of("other").await;
    let add = |id, peers: &str, admin: &str| MemberChange::Add {
        id,
        service: "127.0.0.1:2".into(),
        peers: peers.into(),
        admin: admin.into(),
    };

    let (_socket, closed) = refusing_port();
    let closed = &closed.to_string();
    let why = bazaar_runtime::connection::connect(closed).await.map(drop).unwrap_err();
    let text =
        format!("cannot add replica 4: the leader (replica 9) cannot connect to its peers address {closed}: {why}");
    cluster.refuses(add(4, closed, &willing), conflict(text)).await;

    let new = Follower::start(RaftId { replica: 4, incarnation: 7 }, listen().await, &cluster.config, &cluster.empty);
    let peers = new.address.to_string();
    let why = Caller::new().get_json::<()>(&format!("http://{closed}/admin/join"), WAIT_MAX).await.unwrap_err();
    cluster.refuses(add(4, &peers, closed), conflict(format!("cannot add replica 4 at {closed}: {why}"))).await;
    let text = format!("cannot add replica 4 at {foreign}: replica 4 belongs to cluster other");
    cluster.refuses(add(4, &peers, &foreign), conflict(text)).await;
    let text = format!("address {willing} belongs to replica 4, not replica 5");
    cluster.refuses(add(5, &peers, &willing), conflict(text)).await;

    cluster.change(add(4, &peers, &willing)).await.unwrap();
    cluster.wait_for_catch_up(new.id).await;
}

#[tokio::test]
async fn a_learner_gets_no_vote_while_it_is_silent_or_its_release_is_too_old_or_unknown() {
    let cluster = Cluster::start(0).await;
    let Replica { view, members, .. } = &*cluster.replica;
    let silent = cluster.start_fake(1).await;
    silent.respond_to(RespondsTo::Nothing);
    let member = Member { peers: silent.address.to_string(), ..Member::default() };
    in_time(view.raft.add_learner(silent.id, member, false)).await.unwrap();
    wait_until("Raft reports the learner", || view.others().any(|id| id == silent.id)).await;
    let refused = members.change_members(MemberChange::Promote { id: 1 }).await.unwrap_err();
    assert_eq!(refused.kind, ErrorKind::MembershipBusy);
    assert!(refused.message.contains(&format!("replica 1 at {}", silent.address)), "{refused}");

    // A learner's next report may arrive before the check, which then succeeds. Another learner takes its place.
    let mut promoted = Vec::new();
    for id in 2..LEADER {
        let learner = cluster.add_learner(RaftId::initial(id)).await;
        let peer = view.peers.get(learner.id);
        wait_until("it has reported", || peer.status().is_some()).await;
        let promote = async || {
            peer.state().status.as_mut().unwrap().0.binary_version = FIRST;
            members.change_members(MemberChange::Promote { id }).await
        };
        if let Err(error) = despite_late_responses(promote).await {
            assert_eq!(error, conflict(format!("replica {id} runs too old a release for this cluster; upgrade it")));
            let promote = async || {
                peer.state().status = None;
                members.change_members(MemberChange::Promote { id }).await
            };
            if let Err(error) = despite_late_responses(promote).await {
                assert_eq!(error, busy(format!("replica {id} has not reported its release yet; try again")));
                return;
            }
        }
        promoted.push(learner);
    }
    panic!("every learner of an old or unknown release got a vote");
}

#[tokio::test]
async fn a_change_that_raft_refuses_says_whether_to_wait_or_to_ask_another_replica() {
    let cluster = Cluster::with_successors().await;
    let Replica { view, members, log, .. } = &*cluster.replica;
    let before = log.bounds();
    in_time(members.finish_joint_membership()).await;
    assert_eq!(log.bounds(), before, "there is no change to finish");

    let learner = cluster.start_fake(3).await;
    let member = Member { peers: learner.address.to_string(), ..Member::default() };
    let removal = MemberChange::Remove { id: 3 };
    cluster.followers.iter().for_each(|follower| follower.respond_to(RespondsTo::Heartbeats));
    let remove_meanwhile = async {
        wait_until("the entry is appended", || view.others().any(|id| id == learner.id)).await;
        let error = members.change_members(removal.clone()).await.unwrap_err();
        cluster.followers.iter().for_each(|follower| follower.respond_to(RespondsTo::All));
        error
    };
    let (added, error) = tokio::join!(in_time(view.raft.add_learner(learner.id, member, false)), remove_meanwhile);
    added.unwrap();
    // On a slow machine, the leader may have noticed the lost quorum first.
    let is_busy = error == busy("another membership change is in progress; try again when it is done");
    assert!(is_busy || error.kind == ErrorKind::NoQuorum, "{error}");

    // Raft takes no entry once it is handing over.
    wait_until("the leader has its quorum", || cluster.node.admit().is_ok()).await;
    view.raft.trigger().transfer_leader(RaftId::initial(1)).await.unwrap();
    let error = in_time(members.change_members(removal)).await.unwrap_err();
    let text = "this replica is no longer the leader; send the request to the new leader";
    assert_eq!((error.kind, &*error.message), (ErrorKind::NotLeader, text));
}

#[tokio::test]
async fn a_leader_is_not_removed_unless_another_voter_has_taken_over() {
    let cluster = Cluster::start(2).await;
    for follower in &cluster.followers {
        cluster.wait_for_catch_up(follower.id).await;
    }
    // A fake never takes over.
    let text = "cannot remove replica 9: it is the leader, and the leadership transfer failed: replica 2 has not taken over \
         yet, and the election is still in progress; check with: bazaar members list";
    cluster.refuses(MemberChange::Remove { id: LEADER }, busy(text)).await;
    assert_eq!(cluster.voters(), [1, 2, LEADER].map(RaftId::initial));

    // The history needs the cause, and for its durations a clock that is never set.
    let events = cluster.replica.events.all();
    let removal = EventDetails::transferring(2, TransferCause::Removal);
    assert!(events.iter().any(|event| event.details == removal), "{events:?}");
    assert!(events.iter().all(|event| event.uptime_ms.is_some()), "{events:?}");
}

#[tokio::test]
async fn trades_go_on_after_a_transfer_to_a_voter_that_is_silent_or_stores_nothing() {
    let cluster = Cluster::start(4).await;
    let node = &cluster.node;
    cluster.release(u64::MAX);
    let [silent, stuck] = [&cluster.followers[0], &cluster.followers[1]];
    for (follower, responds_to) in [(silent, RespondsTo::Nothing), (stuck, RespondsTo::Heartbeats)] {
        cluster.wait_for_catch_up(follower.id).await;
        follower.respond_to(responds_to);
    }
    cluster.write(vec![buy(1)]).await;
    let failed = |text: &str| Err(ApiError::new(ErrorKind::TransferFailed, text));

    let transfer = in_time(node.transfers.transfer_to(silent.id, TransferCause::Request)).await;
    assert_eq!(transfer, failed(&format!("replica 1 at {} is not responding", silent.address)));
    let transfer =
        despite_late_responses(async || node.transfers.transfer_to(stuck.id, TransferCause::Request).await).await;
    assert_eq!(transfer, failed("replica 2 did not receive the rest of the log in time"));
    assert_eq!(order_numbers(&in_time(node.submit(vec![buy(2)])).await.unwrap().decisions), [2]);
}

#[tokio::test]
async fn a_replica_stops_only_when_its_orders_differ_from_those_of_a_majority() {
    let cluster = Cluster::start(0).await;
    let node = &cluster.node;
    let mut voters = Vec::new();
    for id in 1..=3 {
        let voter = Follower::start(RaftId::initial(id), listen().await, &cluster.config, &open_for_tasks());
        let member = Member { peers: voter.address.to_string(), ..Member::default() };
        in_time(node.view.raft.add_learner(voter.id, member, false)).await.unwrap();
        cluster.wait_for_catch_up(voter.id).await;
        cluster.change(MemberChange::Promote { id }).await.unwrap();
        voters.push(voter);
    }
    let diverge = async |voter: &Follower| {
        apply(&voter.condition.state, 1, &Command::new(vec![listing("A", 1).into(), buy(1)]));
        let is_noticed = || cluster.replica.comparisons.lock().get(&voter.id).is_some_and(|it| it.has_other_orders);
        wait_until("the difference is noticed", is_noticed).await;
    };
    // Replica 3 is the last one in a round, and the verdict follows before any other task runs.
    diverge(&voters[1]).await;
    diverge(&voters[2]).await;
    assert_eq!(cluster.state.fault(), None, "two of four voters are no majority");
    let problems = format!("{:?}", cluster.replica.health().problems);
    let is_reported = |id| problems.contains(&format!("replicas {LEADER} and {id} have different orders"));
    assert_eq!([1, 2, 3].map(is_reported), [false, true, true], "{problems}");

    diverge(&voters[0]).await;
    let text = "its orders differ from the majority's (replicas 1, 2, 3); it has 0 orders";
    assert_eq!(in_time(cluster.state.failed()).await, Fault::new(FaultKind::Diverged, text));
}

/// The leader's periodic checks also make it resign if its disk hangs, so they must never wait for a commit.
#[tokio::test]
async fn a_leader_that_cannot_finish_an_earlier_membership_change_still_notices_a_lost_quorum() {
    let cluster = Cluster::start(4).await;
    let Replica { view, members, events, .. } = &*cluster.replica;
    let is_joint = || view.membership().get_joint_config().len() > 1;
    let postponed = members.changing.lock().await;
    // A change that is dropped after its first step leaves a joint membership, like a leader that crashes.
    let removal = openraft::ChangeMembers::RemoveVoters([1, 2].map(RaftId::initial).into());
    let mut change = Box::pin(view.raft.change_membership(removal, false));
    assert!(futures::poll!(&mut change).is_pending());
    wait_until("the first step is applied", || {
        cluster.state.position().membership.membership().get_joint_config().len() > 1
    })
    .await;
    drop(change);
    wait_until("the leader reports it", is_joint).await;

    cluster.followers.iter().for_each(|follower| follower.respond_to(RespondsTo::Heartbeats));
    let earlier = events.all().len();
    drop(postponed);
    // On a slow machine, the leader may have noticed the lost quorum first.
    let refused = members.change_members(MemberChange::Remove { id: 5 }).await.unwrap_err();
    assert!(matches!(refused.kind, ErrorKind::MembershipBusy | ErrorKind::NoQuorum), "{refused}");
    wait_until("the leader appends the second step", || !is_joint()).await;
    let has_noticed = || events.all()[earlier..].iter().any(|event| event.details == EventDetails::QuorumLost);
    wait_until("the leader notices that nothing commits", has_noticed).await;
}

#[tokio::test]
async fn an_upgrade_is_final_only_if_every_member_and_client_is_known_to_run_the_new_release() {
    let cluster = Cluster::start(2).await;
    let finalize = || cluster.replica.members.finalize();
    let refusal = async || finalize().await.unwrap_err().message;
    let view = &cluster.node.view;
    wait_until("the followers have reported", || view.others().all(|id| view.peers.get(id).status().is_some())).await;
    let applied = cluster.state.applied_index();
    assert_eq!(finalize().await.unwrap(), Finalized { cluster_version: NEWEST, changed: false });

    let connect = |name: &str, version| {
        let client = Arc::new((name.to_owned(), version));
        cluster.node.client_versions.lock().push(Arc::downgrade(&client));
        client
    };
    let _clients = [connect("frontend", NEWEST + 1), connect("catalog", NEWEST)];
    drop(connect("a frontend that has gone", NEWEST));
    let (_socket, closed) = refusing_port();
    let silent = Member { peers: closed.to_string(), ..Member::default() };
    in_time(view.raft.add_learner(RaftId::initial(4), silent, false)).await.unwrap();
    let message = refusal().await;
    for obstacle in ["catalog runs an older release", "replica 4 does not respond", "replica 9 runs an older release"] {
        assert!(message.contains(obstacle), "{message}");
    }
    assert!(!message.contains("frontend"), "{message}");
    assert_eq!((cluster.state.applied_index(), cluster.state.cluster_version()), (applied + 1, NEWEST));
}
