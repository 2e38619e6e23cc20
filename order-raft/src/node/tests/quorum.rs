//! The leader needs a quorum for reads and writes, and rejects changes that would lose that quorum.

use std::pin::pin;

use bazaar_protocol::{
    MonotonicTime,
    api::MemberChange,
    config::LeaseConfig,
    internal::RejoinRequest,
    query::OrderByNumber,
    status::events::{EventDetails, TransferCause},
};
use bazaar_runtime::{
    ApiFailure, CallError,
    backup::read_archive,
    link::Dialer,
    security::tls::{self, Connector},
};
use futures::poll;

use super::*;
use crate::{
    jobs::leases::shorten_wait,
    leadership::{stalls::READ_WAIT_MAX, transfer::LAG_ENTRIES_MAX, view::PROMOTE_LAG_ENTRIES_MAX},
    network::messages::{LinkKind, PeerHello, PeerStatus},
    raft::{
        types::StoredMembership,
        waits::{DiskWaits, tests::hang},
    },
};

pub(super) fn conflict(text: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::MembershipConflict, text)
}

pub(super) fn busy(text: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::MembershipBusy, text)
}

/// Retries `attempt` while it fails only because a follower responded late, as it may on a busy machine.
pub(super) async fn despite_late_responses<T>(attempt: impl AsyncFn() -> Result<T, ApiError>) -> Result<T, ApiError> {
    let is_late =
        |error: &ApiError| ["is not responding", "has not stored"].iter().any(|it| error.message.contains(it));
    in_time(async {
        loop {
            match attempt().await {
                Err(error) if is_late(&error) => tokio::task::yield_now().await,
                result => return result,
            }
        }
    })
    .await
}

impl Cluster {
    pub(super) fn voters(&self) -> Vec<RaftId> {
        self.state.summary().position.membership.voter_ids().collect()
    }

    pub(super) async fn change(&self, change: MemberChange) -> Result<(), ApiError> {
        despite_late_responses(async || self.replica.members.change_members(change.clone()).await.map(drop)).await
    }

    /// Replica 1 joins with this admin address and starts the next term. It stays active until the result is dropped.
    pub(super) async fn follow(&self, admin: &str) -> impl Sized + use<> {
        let node = &self.node;
        let next = Follower::start(RaftId::initial(1), listen().await, &self.config, &self.empty);
        let member = Member { peers: next.address.to_string(), admin: admin.to_owned(), ..Member::default() };
        in_time(node.view.raft.add_learner(next.id, member, false)).await.unwrap();
        self.wait_for_catch_up(next.id).await;
        self.change(MemberChange::Promote { id: 1 }).await.unwrap();
        let address = self.config.replica(LEADER).unwrap().peers.to_string();
        let mut dialer =
            Dialer::new(Connector::default(), tls::Identity::Replica(1), tls::Identity::Replica(LEADER), address);
        let hello = PeerHello { from: next.id, to: node.view.raft_id(), kind: LinkKind::Control };
        let sign_of_life = dialer.dial(hello, Some(&CLUSTER.parse().unwrap())).await.unwrap();
        let vote = Vote::new_committed(node.status().term + 1, next.id);
        let heartbeat = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        in_time(node.view.raft.append_entries(heartbeat)).await.unwrap().unwrap();
        wait_until("the replica follows", || node.status().leader == Some(1) && node.view.hears_leader()).await;
        (next, sign_of_life)
    }

    /// Checks that `change` fails with exactly this error, and writes no log entry.
    pub(super) async fn refuses(&self, change: MemberChange, error: ApiError) {
        let before = self.replica.log.bounds();
        assert_eq!(self.change(change).await, Err(error));
        assert_eq!(self.replica.log.bounds(), before);
    }
}

#[tokio::test]
async fn a_voter_is_not_removed_while_another_one_is_silent() {
    let cluster = Cluster::start(2).await;
    let silent = &cluster.followers[0];
    silent.respond_to(RespondsTo::Nothing);
    let refused = cluster.replica.members.change_members(MemberChange::Remove { id: 2 }).await.map(drop);
    let why = format!("replica 1 at {} is not responding", silent.address);
    assert_eq!(refused, Err(conflict(format!("only 1 of 2 voters would be healthy, which is not a majority; {why}"))));
    assert_eq!(cluster.voters(), [1, 2, LEADER].map(RaftId::initial));

    cluster.change(MemberChange::Remove { id: 1 }).await.unwrap();
    assert_eq!(cluster.voters(), [2, LEADER].map(RaftId::initial));
}

#[tokio::test]
async fn a_voter_that_the_quorum_needs_is_neither_removed_nor_stopped() {
    let cluster = Cluster::start(2).await;
    cluster.change(MemberChange::CheckStop { id: 2 }).await.unwrap();
    let unreported = busy("a voter has not reported the state of its disk yet; try again");
    // The next report may arrive during the check, which then succeeds.
    in_time(async {
        loop {
            cluster.node.view.peers.get(RaftId::initial(1)).state().status = None;
            if let Err(error) = cluster.change(MemberChange::CheckStop { id: 2 }).await {
                break assert_eq!(error, unreported);
            }
        }
    })
    .await;
    cluster.fill_disks(&[&cluster.followers[0]]).await;
    let too_few = |voters| {
        conflict(format!(
            "only 1 of {voters} voters would be healthy, which is not a majority; replica 1's disk is full"
        ))
    };
    for id in [2, LEADER] {
        cluster.refuses(MemberChange::Remove { id }, too_few(2)).await;
        cluster.refuses(MemberChange::CheckStop { id }, too_few(3)).await;
    }
    cluster.change(MemberChange::CheckStop { id: 1 }).await.unwrap();
}

#[tokio::test]
async fn the_only_voter_stays_and_strangers_get_no_vote() {
    let cluster = Cluster::start(0).await;
    let only = conflict("replica 9 is the only voter; add another replica first");
    cluster.refuses(MemberChange::Remove { id: LEADER }, only).await;
    let none = conflict("only 0 of 1 voters would be healthy, which is not a majority");
    cluster.refuses(MemberChange::CheckStop { id: LEADER }, none).await;
    cluster.refuses(MemberChange::Promote { id: 4 }, conflict("replica 4 is not a member; add it first")).await;
    let stranger = cluster.replica.members.readmit(RejoinRequest::Confirm(4)).await.unwrap_err();
    assert!(stranger.message.starts_with("replica 4 is not a voter;"), "{stranger}");

    let _other_change = cluster.replica.members.changing.lock().await;
    let in_progress = busy("another membership change is in progress; try again when it is done");
    cluster.refuses(MemberChange::Remove { id: 4 }, in_progress).await;
}

#[tokio::test]
async fn a_learner_is_promoted_only_if_a_majority_works_or_it_brings_a_disk_with_room() {
    let cluster = Cluster::start(2).await;
    let full = cluster.add_learner(RaftId::initial(3)).await;
    let _with_room = cluster.add_learner(RaftId::initial(4)).await;
    cluster.fill_disks(&[&cluster.followers[0], &cluster.followers[1], &full]).await;
    let reasons = [1, 2, 3].map(|id| format!("; replica {id}'s disk is full")).concat();
    let too_few = conflict(format!("only 1 of 4 voters would be healthy, which is not a majority{reasons}"));
    cluster.refuses(MemberChange::Promote { id: 3 }, too_few).await;

    cluster.change(MemberChange::Promote { id: 4 }).await.unwrap();
    assert_eq!(cluster.voters(), [1, 2, 4, LEADER].map(RaftId::initial));
}

#[tokio::test]
async fn a_new_incarnation_takes_the_vote_of_the_old_one() {
    let cluster = Cluster::start(2).await;
    let new = cluster.add_learner(RaftId { replica: 1, incarnation: 7 }).await;
    cluster.change(MemberChange::Promote { id: 1 }).await.unwrap();
    assert_eq!(cluster.voters(), [new.id, RaftId::initial(2), RaftId::initial(LEADER)]);
}

#[tokio::test]
async fn a_replica_that_lags_gets_neither_a_vote_nor_the_leadership() {
    let cluster = Cluster::start(2).await;
    let voter = &cluster.followers[0];
    let learner = cluster.add_learner(RaftId::initial(3)).await;
    cluster.wait_for_catch_up(voter.id).await;
    voter.respond_to(RespondsTo::Heartbeats);
    learner.respond_to(RespondsTo::Heartbeats);
    let lag = PROMOTE_LAG_ENTRIES_MAX.max(LAG_ENTRIES_MAX) + 1;
    cluster.write_entries(lag).await;
    cluster.wait_for_catch_up(cluster.followers[1].id).await;

    let lacks = busy(format!("replica 3 is {lag} log entries behind; try again when it has caught up"));
    cluster.refuses(MemberChange::Promote { id: 3 }, lacks).await;
    let transfer =
        despite_late_responses(async || cluster.node.transfers.transfer_to(voter.id, TransferCause::Request).await)
            .await;
    let text = "replica 1 lags too far behind to take over; try again when it has caught up";
    assert_eq!(transfer, Err(ApiError::new(ErrorKind::TransferFailed, text)));
}

#[tokio::test]
async fn a_read_waits_until_a_majority_has_acknowledged_a_new_heartbeat() {
    let cluster = Cluster::start(4).await;
    let node = &cluster.node;
    let learner = cluster.add_learner(RaftId::initial(5)).await;
    cluster.release(u64::MAX);
    cluster.followers[1..].iter().for_each(|follower| follower.respond_to(RespondsTo::Nothing));
    let mut read = pin!(node.query(OrderByNumber(1)));
    assert!(poll!(read.as_mut()).is_pending());
    let minority_responds = async {
        for id in [cluster.followers[0].id, learner.id] {
            assert!(node.view.responds_within(WAIT_MAX, id).await);
        }
    };
    tokio::select! {
        biased;
        early = &mut read => panic!("only two of five voters have confirmed the leader: {early:?}"),
        () = minority_responds => {}
    }
    cluster.followers[1].respond_to(RespondsTo::All);
    assert_eq!(read.await, Ok(None));
}

/// The replica discards its files after the reply, and they may hold entries that a deposed leader is missing.
#[tokio::test]
async fn a_corrupt_replica_is_readmitted_only_after_a_majority_has_confirmed_the_leader() {
    let cluster = Cluster::start(4).await;
    let node = &cluster.node;
    cluster.followers[1..].iter().for_each(|follower| follower.respond_to(RespondsTo::Nothing));
    let mut reply = pin!(cluster.replica.members.readmit(RejoinRequest::Confirm(4)));
    tokio::select! {
        biased;
        early = &mut reply => panic!("only two of five voters have confirmed the leader: {early:?}"),
        has_responded = node.view.responds_within(WAIT_MAX, cluster.followers[0].id) => assert!(has_responded),
    }
    cluster.followers[1].respond_to(RespondsTo::All);
    assert_eq!(&*reply.await.unwrap().cluster_id, CLUSTER);
}

/// A restored cluster reuses the old cluster's addresses. A backup that used its index could miss orders.
#[tokio::test]
async fn a_follower_takes_no_read_index_from_another_cluster() {
    let cluster = Cluster::start(0).await;
    let node = &cluster.node;
    let listener = listen().await;
    let admin = listener.local_addr().unwrap().to_string();
    let (responds_with, reply) = watch::channel(Err("no term yet"));
    let response = move || {
        let reply = (*reply.borrow()).map(|(cluster_id, index): (&str, u64)| {
            axum::Json(serde_json::json!({"data": {"cluster_id": cluster_id, "index": index, "last": index + 1}}))
        });
        std::future::ready(reply.map_err(|why| ApiFailure::new(ErrorKind::NoQuorum, why)))
    };
    let routes = axum::Router::new().route("/admin/read-index", axum::routing::get(response));
    tokio::spawn(serve(listener, routes, HttpLimits::default(), CancellationToken::new()));

    let _leader = cluster.follow(&admin).await;

    let ApiError { kind, message, .. } = node.catch_up().await.unwrap_err();
    let start = format!("the leader at {admin} did not confirm its log index: ");
    assert!(kind == ErrorKind::NoLeader && message.starts_with(&start) && message.contains("no term yet"), "{message}");
    // The leader's last entry is not committed, so the follower does not wait for it.
    responds_with.send_modify(|reply| *reply = Ok((CLUSTER, cluster.state.applied_index())));
    assert_eq!(node.catch_up().await, Ok(()));
    let url = format!("http://{}/admin/backup", cluster.config.replica(LEADER).unwrap().admin);
    let backup = in_time(Caller::new().post(url).send()).await.unwrap().bytes().await.unwrap();
    let manifest = read_archive(&backup[..], |_| Ok(std::io::sink())).unwrap().manifest;
    assert_eq!(manifest.replica, node.view.id(), "a backup names its source, not the leader");
    responds_with.send_modify(|reply| *reply = Ok(("restored", 1)));
    let text = format!("address {admin} now belongs to cluster restored");
    assert_eq!(node.catch_up().await, Err(ApiError::new(ErrorKind::NoLeader, text)));
}

/// Requests a backup that must be rejected. Returns the error kind and message.
async fn refused_backup(cluster: &Cluster) -> (ErrorKind, String) {
    let url = format!("http://{}/admin/backup", cluster.config.replica(LEADER).unwrap().admin);
    match Caller::new().post_json::<serde_json::Value>(&url, &(), WAIT_MAX).await {
        Err(CallError::Api(error)) => (error.kind, error.message),
        other => panic!("the backup is not refused: {other:?}"),
    }
}

#[tokio::test]
async fn a_follower_that_never_gets_the_last_entry_of_its_leader_gives_no_backup() {
    let cluster = Cluster::start(0).await;
    let listener = listen().await;
    let _leader = cluster.follow(&listener.local_addr().unwrap().to_string()).await;
    let applied = cluster.state.applied_index();
    let data = serde_json::json!({"data": {"cluster_id": CLUSTER, "index": applied + 1, "last": applied + 1}});
    let response = move || std::future::ready(axum::Json(data.clone()));
    let routes = axum::Router::new().route("/admin/read-index", axum::routing::get(response));
    tokio::spawn(serve(listener, routes, HttpLimits::default(), CancellationToken::new()));

    let text = format!("this replica is behind, at log index {applied} of {}; use another replica", applied + 1);
    assert_eq!(refused_backup(&cluster).await, (ErrorKind::Overloaded, text));
}

#[tokio::test]
async fn a_leader_that_no_majority_confirms_gives_up_on_reads_and_backups() {
    let cluster = Cluster::start(2).await;
    cluster.release(u64::MAX);
    cluster.followers.iter().for_each(|follower| follower.respond_to(RespondsTo::Nothing));
    let (read, backup) = tokio::join!(in_time(cluster.node.query(OrderByNumber(1))), refused_backup(&cluster));
    let text = format!("the read was not confirmed by a quorum within {READ_TIMEOUT:?}; try again");
    assert_eq!(read, Err(ApiError::new(ErrorKind::NoQuorum, text).with_leader(Some(LEADER))));
    let text = "cannot confirm this replica's leadership with a quorum; try again";
    assert_eq!(backup, (ErrorKind::NoQuorum, text.into()));
}

#[tokio::test]
async fn writes_stop_only_when_full_disks_prevent_a_quorum() {
    use Room::{Enough, Exhausted, Reserve};
    let cluster = Cluster::start(2).await;
    let node = &cluster.node;
    let peers = [1, 2].map(|id| node.view.peers.get(RaftId::initial(id)));
    wait_until("both report", || peers.iter().all(|peer| peer.status().is_some())).await;
    let status = peers[0].status().unwrap();
    // No other task runs during this loop, so nothing overwrites these disk reports. `None` means the follower is down.
    for (own, others, lacks_space, is_exhausted) in [
        (Enough, [Some(Enough), Some(Exhausted)], false, false),
        (Reserve, [Some(Enough), Some(Enough)], false, false),
        (Enough, [None, None], false, false),
        (Enough, [Some(Reserve), None], true, false),
        (Reserve, [Some(Reserve), Some(Enough)], true, false),
        (Enough, [Some(Exhausted), Some(Reserve)], true, false),
        (Enough, [Some(Exhausted), Some(Exhausted)], true, true),
        (Exhausted, [Some(Enough), Some(Enough)], true, true),
    ] {
        *cluster.replica.condition.room.lock() = own;
        for (peer, room) in peers.iter().zip(others) {
            peer.state().status = room.map(|room| (PeerStatus { room, ..status.clone() }, Instant::now()));
        }
        assert_eq!(
            (node.view.lacks_space(), node.view.is_exhausted()),
            (lacks_space, is_exhausted),
            "{own:?}, {others:?}"
        );
    }
}

/// The next leader waits only for what the followers have promised (lease rules R1 and R4).
#[tokio::test]
async fn a_lease_ends_with_the_promises_of_a_majority_in_its_own_term() {
    let cluster = Cluster::start(4).await;
    let node = &cluster.node;
    let term = node.status().term;
    let clock = node.view.peers.clock;
    for follower in &cluster.followers {
        assert!(node.view.responds_within(WAIT_MAX, follower.id).await);
    }
    let (loyal, silent) = cluster.followers.split_first().unwrap();
    silent.iter().for_each(|follower| follower.respond_to(RespondsTo::Nothing));
    // From now on, only the leader and one follower promise more. The longer this takes, the greater the difference.
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(node.view.responds_within(WAIT_MAX, loyal.id).await);

    let acknowledged = |follower: &Follower, term| node.view.peers.get(follower.id).state().acknowledged(term);
    let promised = silent.iter().map(|follower| acknowledged(follower, term).unwrap().lease_end).max().unwrap();
    let now = clock.now();
    let granted = grant(node, now).map_or(Duration::ZERO, |grant| grant.duration);
    assert!(granted <= clock.at(promised).since(now), "{granted:?} is more than was promised");
    assert!(acknowledged(loyal, term + 1).is_none(), "a promise counts in a later term");
}

/// Only such a majority is guaranteed to include a replica that backed an earlier leader's last lease (rule R4).
#[tokio::test]
async fn only_a_majority_of_voters_from_before_its_term_shortens_the_wait_of_a_new_leader() {
    let cluster = Cluster::start(0).await;
    let node = &cluster.node;
    let term = node.status().term;
    // The leader itself has promised nothing. No other task runs from here on, and no other voter has responded.
    let brief = LeaseConfig { ttl_ms: 0, ..cluster.config.leases };
    *node.view.peers.promises.lock() = crate::network::Promises::new(brief, MonotonicTime::ZERO);
    let in_own_term = cluster.state.last_applied();
    for (changed, voters, is_over) in
        [(None, &[1, 2, LEADER][..], false), (in_own_term, &[LEADER], false), (None, &[LEADER], true)]
    {
        let ids = voters.iter().copied().map(RaftId::initial).collect();
        let members = StoredMembership::new(changed, openraft::Membership::new_with_defaults(vec![ids], []));
        shorten_wait(&node.view, &node.gate, &members, term);
        assert_eq!(node.gate.has_outlasted_predecessors(term), is_over, "{voters:?} since {changed:?}");
    }
}

#[tokio::test]
async fn a_new_leader_waits_for_as_long_as_its_follower_has_backed_earlier_leases() {
    let cluster = Cluster::start(1).await;
    let Node { view, gate, .. } = &*cluster.node;
    let term = view.status().term;
    let clock = view.peers.clock;
    let follower = &cluster.followers[0];
    // The follower's promise ends before the leader's own limit of a full TTL. The leader itself has promised nothing.
    let promises = |ttl_ms, now| crate::network::Promises::new(LeaseConfig { ttl_ms, ..cluster.config.leases }, now);
    let promised_at = clock.now();
    *follower.peers.promises.lock() = promises(HOUR_MS / 2, follower.peers.clock.now());
    *view.peers.promises.lock() = promises(0, MonotonicTime::ZERO);
    assert!(view.responds_within(WAIT_MAX, follower.id).await);
    shorten_wait(view, gate, &view.membership(), term);
    let minutes = gate.next_change().unwrap().since(promised_at).as_secs() / 60;
    assert!((29..40).contains(&minutes), "{minutes}");
}

#[tokio::test]
async fn a_leader_that_gets_too_little_cpu_time_reports_it() {
    let cluster = Cluster::start(0).await;
    wait_until("the health report shows the lag", || {
        // The test shares the replica's only thread.
        std::thread::sleep(Duration::from_millis(300));
        cluster.replica.health().timer_lag_ms >= 100
    })
    .await;
}

#[tokio::test]
async fn a_leader_whose_reads_hang_says_so_and_resigns_for_a_follower_whose_disk_works() {
    type Waits = fn(&Replica) -> &DiskWaits;
    type FollowerWait = fn(&Peers) -> &Mutex<Duration>;
    let cases: [(Waits, FollowerWait); 2] =
        [(|own| &own.state.waits, |peer| &peer.read_wait), (|own| &own.log.waits, |peer| &peer.unsynced_for)];
    for (waits, follower_wait) in cases {
        let cluster = Cluster::start(2).await;
        let replica = &cluster.replica;
        // Without its disk's stall, this follower would be chosen for its higher id.
        let stalled = &cluster.followers[1];
        *follower_wait(&stalled.peers).lock() = 2 * READ_WAIT_MAX;
        let status = || replica.view.peers.get(stalled.id).status();
        wait_until("the leader knows", || status().is_some_and(|status| status.disk_wait() > READ_WAIT_MAX)).await;
        assert!(!status().unwrap().is_corrupt);
        // An earlier network fault is no reason to keep a leader that hangs.
        replica.frontends.note_unreachable(cluster.followers[0].id, std::time::Instant::now());

        let _hung = hang(waits(replica));
        let successor = || {
            replica.events.all().into_iter().find_map(|event| match event.details {
                EventDetails::Transferring { to, cause, .. } => Some((to, cause)),
                _ => None,
            })
        };
        wait_until("the leader resigns", || successor().is_some()).await;
        assert_eq!(successor(), Some((1, TransferCause::HungDisk)));
        let problems = replica.health().problems;
        assert!(problems.iter().any(|it| it.problem == "replica 9's disk is not completing reads"), "{problems:?}");
    }
}

/// The alert for a lagging follower needs this value most when the follower has been behind for long.
#[tokio::test]
async fn a_follower_has_a_time_lag_even_if_its_missing_entry_is_older_than_the_samples() {
    let cluster = Cluster::start(2).await;
    let view = &cluster.replica.view;
    let first = || view.members().members.into_iter().find(|member| member.id == 1).unwrap();
    wait_until("the follower has caught up", || first().lag == Some(0)).await;
    cluster.followers[0].respond_to(RespondsTo::Heartbeats);
    cluster.write_entries(2).await;
    wait_until("the follower is behind", || first().lag >= Some(2)).await;
    *view.followers.lock() = Default::default();
    wait_until("its lag grows", || first().lag_ms > Some(0)).await;
}

/// This is the state of a replacement that is stuck in its snapshot, for which the same alert must fire.
#[tokio::test]
async fn a_learner_that_has_acknowledged_nothing_has_a_time_lag() {
    let cluster = Cluster::start(2).await;
    let view = &cluster.replica.view;
    let mute = listen().await;
    let member = Member { peers: mute.local_addr().unwrap().to_string(), ..Member::default() };
    in_time(view.raft.add_learner(RaftId::initial(3), member, false)).await.unwrap();
    let lags = || view.members().members.into_iter().find(|member| member.id == 3).map(|it| (it.lag, it.lag_ms));
    wait_until("its lag grows", || lags().is_some_and(|(entries, ms)| entries.is_none() && ms > Some(0))).await;
}

#[tokio::test]
async fn the_raft_view_lists_a_replica_once_while_it_is_replaced() {
    let cluster = Cluster::start(2).await;
    let mute = listen().await;
    let member = Member { peers: mute.local_addr().unwrap().to_string(), ..Member::default() };
    let replacement = RaftId { incarnation: RaftId::initial(2).incarnation + 1, ..RaftId::initial(2) };
    in_time(cluster.replica.view.raft.add_learner(replacement, member, false)).await.unwrap();
    cluster.replica.view.peers.refusals.note(replacement, "no space");
    let url = format!("http://{}/admin/raft", cluster.config.replica(LEADER).unwrap().admin);
    let view: serde_json::Value = Caller::new().get(url).send().await.unwrap().json().await.unwrap();
    let followers = view["data"]["followers"].as_array().unwrap().iter();
    // Only the replacement has acknowledged nothing.
    let shown = Vec::from_iter(followers.map(|it| (it["id"].as_u64().unwrap(), it["matched"].is_null())));
    assert_eq!((shown.len(), shown[1]), (2, (2, true)), "{view}");
    assert!(view["data"]["followers"][1]["problem"].is_string(), "{view}");
}
