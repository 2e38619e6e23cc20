//! What an operator or a repaired replica asks for at the admin listener.

use bazaar_protocol::{
    LogPosition,
    api::{MemberChange, MemberView, Role},
    internal::{JoinRequest, RejoinRequest},
    status::{
        events::{EventDetails, TransferCause},
        raft_view::{DiskView, FollowerView, LogView, MembershipView, RaftView, StateDigest, VoteView},
    },
};
use bazaar_runtime::CallError;
use serde::Serialize;
use serde_json::{Value, json};

use super::{quorum::despite_late_responses, *};
use crate::{membership::joining::join_reply, raft::data_dir::LOG_DIRECTORY};

fn url(cluster: &Cluster, path: &str) -> String {
    format!("http://{}{path}", cluster.config.replica(LEADER).unwrap().admin)
}

async fn get(cluster: &Cluster, path: &str) -> Value {
    Caller::new().get_json::<Value>(&url(cluster, path), WAIT_MAX).await.unwrap()["data"].take()
}

/// The response, with what `observe` returned both before and after it. The background jobs may change that any time.
async fn get_with<T: PartialEq>(cluster: &Cluster, path: &str, observe: impl Fn() -> T) -> (Value, T) {
    in_time(async {
        loop {
            let before = observe();
            let response = get(cluster, path).await;
            if observe() == before {
                return (response, before);
            }
        }
    })
    .await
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
        let (follower, member) = newcomer(&cluster, id).await;
        running.push(follower);
        let Member { peers, service, admin } = member.clone();
        let add = MemberChange::Add { id: id.replica, service, peers, admin };
        cluster.change(add.clone()).await.unwrap();
        repeat(add).await;
        assert_eq!(members(), expected);
        assert_eq!(cluster.state.position().membership.get_node(&id), Some(&member));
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
    let is_step = |it: &EventDetails| matches!(it, AddingLearner { .. } | Promoting { .. } | Removing { .. });
    let added = [3, 4, 4].map(|replica| AddingLearner { replica });
    assert_eq!(
        cluster.events_where(is_step),
        [&added[..], &[Promoting { replica: 4 }, Removing { replica: 4 }]].concat()
    );
    assert_eq!(cluster.terms_where(is_step), [cluster.node.status().term; 5]);
}

#[tokio::test]
async fn a_repaired_replica_gets_its_vote_back_only_when_it_asks_to_replace_its_predecessor() {
    let cluster = Cluster::start(1).await;
    let [old, new] = [RaftId::initial(2), RaftId { replica: 2, incarnation: 7 }];
    let (_new, member) = newcomer(&cluster, new).await;
    // The predecessor had the same addresses, so it is added without being asked.
    let voter = openraft::ChangeMembers::AddVoters([(old, member.clone())].into());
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
    assert_eq!(cluster.state.position().membership.get_node(&new), Some(&member));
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
    assert!(cluster.transfer_events().contains(&EventDetails::transferring(1, TransferCause::Request)));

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
    let term = cluster.depose().await.leader_id.term;
    let view = get(&cluster, "/admin/raft").await;
    assert_eq!([&view["released"], &view["catalog_exposed"], &view["followers"][0]], [&Value::Null; 3]);
    let RaftView { role, term: shown, vote, leader, problem, quorum_ack_age_ms, .. } =
        serde_json::from_value(view).unwrap();
    assert_eq!((role, shown, vote), (Role::Follower, term, VoteView { candidate: 1, committed: true }));
    let no_contact = "this replica has no contact with a leader; an election may be in progress";
    assert_eq!((leader, problem.as_deref(), quorum_ack_age_ms), (None, Some(no_contact), None));
}

/// The cases share a cluster, because starting one takes longer than all of them.
#[tokio::test]
async fn the_admin_views_show_the_state_and_the_log_of_a_leader() {
    // This leader keeps sending heartbeats, however long its last entry waits.
    let cluster = Cluster::with_successors().await;
    the_digest_the_inventory_and_the_audit_describe_the_applied_orders(&cluster).await;
    the_raft_view_shows_the_positions_the_followers_and_the_files(&cluster).await;
    the_read_index_is_the_committed_entry_and_comes_with_the_last_one(&cluster).await;
}

async fn the_digest_the_inventory_and_the_audit_describe_the_applied_orders(cluster: &Cluster) {
    cluster.write((1..=3).map(buy).collect()).await;
    let of_three = cluster.state.totals().digest.to_string();
    let index = cluster.write((4..=7).map(buy).chain([hold(3_600), listing("B", 5).into()]).collect()).await.log_index;
    let of_all = cluster.state.totals().digest.to_string();
    assert_eq!(get(cluster, "/admin/digest").await, json!({"number": 7, "digest": of_all, "orders": 7}));
    assert_eq!(get(cluster, "/admin/digest?number=3").await, json!({"number": 3, "digest": of_three, "orders": 7}));
    let beyond = Caller::new().get_json::<Value>(&url(cluster, "/admin/digest?number=8"), WAIT_MAX).await;
    let Err(CallError::Api(error)) = beyond else { panic!("{beyond:?}") };
    assert_eq!(
        (error.kind, &*error.message),
        (ErrorKind::OrderNotFound, "order 8 not found; this replica has 7 orders")
    );

    let rows = |list: &Value, fields: &[&str]| -> Value {
        let row = |item: &Value| Value::from_iter(fields.iter().map(|field| item[field].clone()));
        list.as_array().unwrap().iter().map(row).collect()
    };
    let inventory = get(cluster, "/admin/inventory").await;
    // The two listings and the hold are events too.
    assert_eq!([&inventory["log_index"], &inventory["events"]], [index, 10]);
    assert_eq!(rows(&inventory["stocks"], &["name", "on_hand", "held"]), json!([["A", 999_993, 1], ["B", 5, 0]]));
    let audit = get(cluster, "/admin/audit").await;
    assert_eq!(rows(&audit, &["checked", "problems"]), json!([[1, []], [1, []], [0, []], [0, []]]));
}

async fn the_raft_view_shows_the_positions_the_followers_and_the_files(cluster: &Cluster) {
    let Replica { view, state, purger, events, data, .. } = &*cluster.replica;
    let term = view.status().term;
    let exposed = cluster.node.gate.catalog_exposed();
    let snapshot = state.applied_index();
    purger.start_snapshot().await.unwrap();
    wait_until("the snapshot is built", || view.raft_metrics().snapshot.is_some()).await;
    cluster.wait_for_catch_up(RaftId::initial(1)).await;
    cluster.stall(0);
    // The state's files have only the seven orders from before the snapshot.
    cluster.write(vec![buy(8)]).await;
    let last = cluster.write(vec![buy(9)]).await.log_index;
    cluster.wait_for_catch_up(RaftId::initial(2)).await;
    wait_until("Raft reports the entry", || view.raft_metrics().last_applied.is_some_and(|id| id.index == last)).await;
    let lag_ms = || view.members().members[0].lag_ms;
    wait_until("the follower is behind", || lag_ms() > Some(0)).await;

    let disk = || {
        let files = std::fs::read_dir(data.join(LOG_DIRECTORY)).unwrap();
        let log_bytes = files.filter_map(|file| file.unwrap().metadata().ok()).map(|file| file.len()).sum();
        let state_bytes = state.file_bytes().unwrap();
        DiskView { log_bytes, state_bytes, state_bytes_per_order: Some(state_bytes / 7) }
    };
    let least = lag_ms();
    let (shown, (disk, brief)) = get_with(cluster, "/admin/raft", || (disk(), events.brief())).await;
    let shown: RaftView = serde_json::from_value(shown).unwrap();
    assert!((least..=lag_ms()).contains(&shown.followers[0].lag_ms) && shown.quorum_ack_age_ms.is_some(), "{shown:?}");
    let at = |index| Some(LogPosition { term, index });
    let follower =
        |id, lag, lag_ms| FollowerView { id, matched: Some(last - lag), lag: Some(lag), lag_ms, problem: None };
    let members = view.members().members.into_iter().map(|it| MemberView { lag: None, lag_ms: None, ..it }).collect();
    let expected = RaftView {
        role: Role::Leader,
        term,
        leader: Some(LEADER),
        problem: None,
        id: LEADER,
        cluster_id: CLUSTER.parse().unwrap(),
        vote: VoteView { candidate: LEADER, committed: true },
        log: LogView { first: Some(0), last: Some(last), committed: at(last), applied: at(last), ..shown.log.clone() },
        snapshot: at(snapshot),
        snapshot_problem: None,
        membership: MembershipView { set_at: shown.log.entry(0), members },
        followers: vec![follower(1, 2, shown.followers[0].lag_ms), follower(2, 0, Some(0))],
        quorum_ack_age_ms: shown.quorum_ack_age_ms,
        released: Some(exposed),
        catalog_exposed: Some(exposed),
        disk,
        digest: StateDigest { number: 9, digest: state.totals().digest.to_string() },
        events: brief,
    };
    assert_eq!(shown, expected);
    let (shown, all) = get_with(cluster, "/admin/events", || events.all()).await;
    assert_eq!(shown, json!(all));
}

async fn the_read_index_is_the_committed_entry_and_comes_with_the_last_one(cluster: &Cluster) {
    let view = &cluster.node.view;
    let index = cluster.state.applied_index();
    cluster.stall(1);
    let mut uncommitted = Box::pin(cluster.write(Vec::new()));
    assert!(futures::poll!(&mut uncommitted).is_pending());
    wait_until("the entry is appended", || view.raft_metrics().last_log_index > Some(index)).await;
    assert_eq!(
        get(cluster, "/admin/read-index").await,
        json!({"cluster_id": CLUSTER, "index": index, "last": index + 1})
    );
}
