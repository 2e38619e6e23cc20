//! What an operator or a repaired replica asks for at the admin listener.

use bazaar_protocol::{
    api::MemberChange,
    internal::{JoinRequest, RejoinRequest},
    status::events::EventDetails,
};
use bazaar_runtime::CallError;
use serde::Serialize;
use serde_json::{Value, json};

use super::{quorum::despite_late_responses, *};
use crate::membership::joining::join_reply;

fn url(cluster: &Cluster, path: &str) -> String {
    format!("http://{}{path}", cluster.config.replica(LEADER).unwrap().admin)
}

async fn get(cluster: &Cluster, path: &str) -> Value {
    Caller::new().get_json::<Value>(&url(cluster, path), WAIT_MAX).await.unwrap()["data"].take()
}

async fn post(cluster: &Cluster, path: &str, body: impl Serialize) -> Result<Value, ApiError> {
    Caller::new().post_json(&url(cluster, path), &body, WAIT_MAX).await.map_err(|error| match error {
        CallError::Api(error) => error,
        other => panic!("{other}"),
    })
}

fn reason(result: Result<Value, ApiError>) -> (ErrorKind, String) {
    let error = result.unwrap_err();
    (error.kind, error.message)
}

/// Starts a replica that agrees to join. Returns it with its addresses.
async fn newcomer(cluster: &Cluster, id: RaftId) -> (Follower, Member) {
    let follower = Follower::start(id, listen().await, &cluster.config, &cluster.empty);
    let listener = listen().await;
    let admin = listener.local_addr().unwrap().to_string();
    let join = move |axum::Json(request): axum::Json<JoinRequest>| {
        std::future::ready(join_reply(id.replica, id.incarnation, Some(&request.cluster_id), &request))
    };
    let routes = axum::Router::new().route("/admin/join", axum::routing::post(join));
    tokio::spawn(serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
    let member = Member { peers: follower.address.to_string(), service: "unused:1".into(), admin };
    (follower, member)
}

/// Promotes a learner once it has reported its release.
async fn promote(cluster: &Cluster, id: RaftId) {
    cluster.wait_for_catch_up(id).await;
    wait_until("it has reported", || cluster.node.view.peers.get(id).status().is_some()).await;
    cluster.change(MemberChange::Promote { id: id.replica }).await.unwrap();
}

#[tokio::test]
async fn each_step_of_a_membership_change_touches_only_its_replica_and_is_safe_to_repeat() {
    let cluster = Cluster::start(0).await;
    let members = || Vec::from_iter(cluster.state.position().membership.nodes().map(|(id, _)| *id));
    let repeat = async |change| {
        let before = cluster.replica.log.bounds();
        cluster.change(change).await.unwrap();
        assert_eq!(cluster.replica.log.bounds(), before);
    };
    let [three, old, new, leader] =
        [RaftId::initial(3), RaftId::initial(4), RaftId { replica: 4, incarnation: 7 }, RaftId::initial(LEADER)];
    let mut running = Vec::new();
    for (id, expected) in [(three, &[three, leader][..]), (old, &[three, old, leader]), (new, &[three, new, leader])] {
        let (follower, Member { peers, service, admin }) = newcomer(&cluster, id).await;
        running.push(follower);
        let add = MemberChange::Add { id: id.replica, service, peers, admin };
        cluster.change(add.clone()).await.unwrap();
        repeat(add).await;
        assert_eq!(members(), expected);
    }
    promote(&cluster, new).await;
    repeat(MemberChange::Promote { id: 4 }).await;
    repeat(MemberChange::Remove { id: 5 }).await;
    for (id, expected) in [(4, &[three, leader][..]), (3, &[leader])] {
        cluster.change(MemberChange::Remove { id }).await.unwrap();
        repeat(MemberChange::Remove { id }).await;
        assert_eq!(members(), expected);
    }

    use EventDetails::{AddingLearner, Promoting, Removing};
    let events = cluster.replica.events.all().into_iter().map(|event| event.details);
    let steps = events.filter(|details| matches!(details, AddingLearner { .. } | Promoting { .. } | Removing { .. }));
    let added = [3, 4, 4].map(|replica| AddingLearner { replica });
    assert_eq!(Vec::from_iter(steps), [&added[..], &[Promoting { replica: 4 }, Removing { replica: 4 }]].concat());
}

#[tokio::test]
async fn a_repaired_replica_gets_its_vote_back_only_when_it_asks_to_replace_its_predecessor() {
    let cluster = Cluster::start(1).await;
    let [old, new] = [RaftId::initial(2), RaftId { replica: 2, incarnation: 7 }];
    let (_new, member) = newcomer(&cluster, new).await;
    // The predecessor had the same addresses, so it is added without being asked.
    let voter = openraft::ChangeMembers::AddVoters([(old, member)].into());
    in_time(cluster.node.view.raft.change_membership(voter, false)).await.unwrap();
    let voters = |second| [RaftId::initial(1), second, RaftId::initial(LEADER)];

    let readmitted = json!({"cluster_id": CLUSTER});
    assert_eq!(post(&cluster, "/admin/rejoin", RejoinRequest::Confirm(2)).await, Ok(readmitted.clone()));
    assert_eq!((cluster.voters(), cluster.state.position().membership.nodes().count()), (voters(old).into(), 3));
    let replace = async {
        loop {
            match despite_late_responses(async || post(&cluster, "/admin/rejoin", RejoinRequest::Replace(2)).await)
                .await
            {
                Err(error) if error.kind == ErrorKind::MembershipBusy => {}
                result => return result,
            }
        }
    };
    assert_eq!(in_time(replace).await, Ok(readmitted));
    assert_eq!(cluster.voters(), voters(new));
}

#[tokio::test]
async fn a_transfer_fails_unless_its_target_is_a_working_voter_or_known_to_lead() {
    let cluster = Cluster::start(2).await;
    let transfer = async |to: ReplicaId| {
        despite_late_responses(async || post(&cluster, "/admin/transfer", json!({"to": to})).await).await
    };
    assert_eq!(transfer(LEADER).await, Ok(json!({"data": {"to": LEADER}})));
    assert_eq!(reason(transfer(3).await), (ErrorKind::InvalidRequest, "replica 3 is not a voter".into()));
    cluster.fill_disks(&[&cluster.followers[1]]).await;
    assert_eq!(reason(transfer(2).await), (ErrorKind::TransferFailed, "replica 2's disk is full".into()));

    let (kind, message) = reason(transfer(1).await);
    assert!(kind == ErrorKind::TransferFailed && message.starts_with("replica 1 has not taken over"), "{message}");

    cluster.depose().await;
    assert_eq!(reason(transfer(1).await).0, ErrorKind::NotLeader);
    let no_contact = "this replica has no contact with a leader; an election may be in progress";
    assert_eq!(cluster.replica.reporter.why_not_following().as_deref(), Some(no_contact));
    assert_eq!(cluster.node.catch_up().await, Err(ApiError::new(ErrorKind::NoLeader, no_contact)));
    let refused = cluster.change(MemberChange::Remove { id: 4 }).await.unwrap_err();
    assert_eq!((refused.kind, refused.outcome), (ErrorKind::NotLeader, None));
}

#[tokio::test]
async fn a_snapshot_purges_the_log_only_on_request_and_only_a_leader_shows_its_progress() {
    let cluster = Cluster::start(1).await;
    let exposed = cluster.state.applied_index();
    cluster.write(vec![buy(1)]).await;
    let applied = cluster.state.applied_index();
    let started = post(&cluster, "/admin/snapshot", ()).await.unwrap()["data"].take();
    assert_eq!((&started["started"], &started["purged"]), (&json!(true), &Value::Null));
    wait_until("the snapshot exists", || cluster.node.status().snapshot.is_some_and(|id| id.index == applied)).await;
    assert_eq!(cluster.replica.log.bounds().purged, None);
    let compacted = post(&cluster, "/admin/snapshot?compact=true", ()).await.unwrap();
    assert_eq!(compacted["data"], json!({"started": true, "purged": applied}));

    cluster.wait_for_catch_up(RaftId::initial(1)).await;
    cluster.node.gate.covered(applied);
    let view = get(&cluster, "/admin/raft").await;
    assert_eq!([&view["released"], &view["catalog_exposed"]], [applied, exposed]);
    let [follower] = &view["followers"].as_array().unwrap()[..] else { panic!("{view}") };
    assert_eq!([&follower["id"], &follower["matched"], &follower["lag"]], [1, applied, 0]);
    assert!(view["membership"]["members"].as_array().unwrap().iter().all(|it| it["lag"].is_null()), "{view}");
    cluster.depose().await;
    let view = get(&cluster, "/admin/raft").await;
    assert_eq!([&view["released"], &view["catalog_exposed"], &view["followers"][0]], [&Value::Null; 3]);
}
