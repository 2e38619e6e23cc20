//! What the two ends of a call record about it, for leases, the failure detector, log purging and the history.

use std::{pin::pin, time::SystemTime};

use bazaar_runtime::storage::disk::Room;
use bazaar_shop::{Timestamp, version};
use futures::poll;
use openraft::{EntryPayload, raft::AppendError};
use tokio::io::copy;

use super::*;
use crate::{
    network::Peers,
    raft::{data_dir::Part, fault::Fault, log_store::IDLE_SYNC_EVERY},
    state_machine::tests::list_many,
};

/// Whether an election or a leader has made progress since the last call. That holds back the election timer.
fn has_progressed(peers: &Peers) -> bool {
    peers.progress_at.lock().take().is_some()
}

/// An append with an entry that does not begin a term.
fn ordinary(index: u64) -> AppendEntriesRequest<TypeConfig> {
    let mut request = append(index);
    request.entries[0].payload = EntryPayload::Normal(LogCommand { bytes: vec![7; 8].into(), context: None });
    request
}

#[tokio::test]
async fn votes_are_recorded_once_and_hold_back_the_election_timers() {
    for grants_pre_votes in [false, true] {
        let voter = TestServer::start(TestPeer { grants_pre_votes, ..TestPeer::responsive() }).await;
        let candidate = peers(FIRST, CLUSTER);
        let mut client = network_of(&candidate).new_client(SERVER_ID, &voter.member()).await;
        let request = VoteRequest::new(Vote::new(4, FIRST), None);
        client.pre_vote(request.clone(), option()).await.unwrap();
        assert_eq!((has_progressed(&candidate), has_progressed(&voter.peers)), (grants_pre_votes, false));
        voter.events.lock().clear();

        let mut detector = pin!(voter.peers.changed.notified());
        for _ in 0..2 {
            client.vote(request.clone(), option()).await.unwrap();
            assert!(has_progressed(&candidate) && has_progressed(&voter.peers));
        }
        assert!(poll!(&mut detector).is_ready());
        assert_eq!(*voter.events.lock(), [(4, EventDetails::Voted { candidate: 1, term: 4, is_pre_vote: false })]);
    }
}

#[tokio::test]
async fn an_append_shows_that_the_leader_is_alive_before_it_is_stored() {
    let peer = TestPeer::paused();
    let follower = TestServer::start(peer.clone()).await;
    let link = snapshot_connection(&follower).await;
    assert_eq!(follower.peers.liveness(FIRST), Liveness::Heard, "a link is a first sign of life");
    let sent = Instant::now();
    let request = AppendEntriesRequest { leader_commit: Some(log_id(1, 4)), ..append(5) };
    let _reply = call(&link, |caller| ToPeer::Append { request, lease: Duration::ZERO, caller });
    peer.wait_for_started(1).await;
    assert!(follower.peers.get(FIRST).state().last_sign_of_life() > Some(sent));
    assert!(has_progressed(&follower.peers) && follower.condition.lacks_committed_entries());
    list_many(&follower.state, 4, 1);
    assert!(!follower.condition.lacks_committed_entries());

    let detector = follower.peers.changed.notified();
    link.close();
    tokio::time::timeout(WAIT_MAX, detector).await.expect("a closed link wakes the failure detector");
}

#[tokio::test]
async fn only_an_append_that_the_follower_stores_backs_a_lease() {
    let peer = TestPeer { conflict_at: Some(5), ..TestPeer::responsive() };
    let follower = TestServer::start(peer.clone()).await;
    let leader = peers(FIRST, CLUSTER);
    let mut client = network_of(&leader).new_client(SERVER_ID, &follower.member()).await;
    let mut reader = pin!(leader.acknowledged.notified());
    let is_acknowledged = || leader.get(SERVER_ID).state().acknowledged(1).is_some();
    assert_eq!(client.append_entries(append(5), option()).await.unwrap(), conflict(log_id(1, 4)));
    *follower.condition.room.lock() = Room::Exhausted;
    let error = client.append_entries(ordinary(6), option()).await.unwrap_err();
    assert!(error.to_string().contains("its disk is full"), "{error}");
    assert!(!is_acknowledged() && poll!(&mut reader).is_pending());

    *follower.condition.room.lock() = Room::Reserve;
    client.append_entries(ordinary(7), option()).await.unwrap().unwrap();
    assert!(is_acknowledged() && poll!(&mut reader).is_ready());
    assert_eq!(peer.wait_for_started(2).await, [5, 7]);
}

#[tokio::test]
async fn a_follower_with_a_newer_vote_backs_neither_a_lease_nor_a_read() {
    let vote = Vote::new(4, SERVER_ID);
    let follower = TestServer::start(TestPeer { newer_vote: Some(vote), ..TestPeer::responsive() }).await;
    let leader = peers(FIRST, CLUSTER);
    let mut client = network_of(&leader).new_client(SERVER_ID, &follower.member()).await;
    for request in [append(5), commit(4)] {
        assert_eq!(client.append_entries(request, option()).await.unwrap(), Err(AppendError::HigherVote(vote)));
        assert!(leader.get(SERVER_ID).state().acknowledged(1).is_none());
    }
}

#[tokio::test]
async fn bytes_count_as_progress_again_after_a_new_entry_or_a_chunk() {
    let follower = TestServer::start(TestPeer::responsive()).await;
    let link = offer(&follower).await;
    let expects_new_bytes = || follower.peers.get(FIRST).state().resent.is_exceeded_by(1);
    for (index, is_new) in [(5, true), (5, false), (6, true), (6, false)] {
        let request = ordinary(index);
        call(&link, |caller| ToPeer::Append { request, lease: Duration::ZERO, caller }).await.unwrap();
        assert_eq!(expects_new_bytes(), is_new, "entry {index}");
    }
    call(&link, |caller| ToPeer::SnapshotChunk("ab".into(), caller)).await.unwrap();
    assert!(expects_new_bytes());
}

#[tokio::test]
async fn links_are_shared_until_the_address_of_the_member_changes() {
    let server = TestServer::start(TestPeer::responsive()).await;
    let peers = peers(FIRST, CLUSTER);
    let dialers = network_of(&peers).dialers;
    let changed = || tokio::time::timeout(WAIT_MAX, peers.changed.notified());
    let (_socket, old) = closed_port().await;
    let links = dialers.connect(SERVER_ID, &old);
    assert!(Arc::ptr_eq(&links, &dialers.connect(SERVER_ID, &old)));
    while peers.failure(SERVER_ID).is_none() {
        changed().await.expect("a failed dial wakes the failure detector");
    }
    assert!(peers.failure(SERVER_ID).unwrap().starts_with(&format!("replica 2 at {} cannot be reached", old.peers)));

    let moved = dialers.connect(SERVER_ID, &server.member());
    assert!(!Arc::ptr_eq(&links, &moved));
    drop(links);
    while peers.get(SERVER_ID).status().is_none() {
        changed().await.expect("a status wakes the failure detector");
    }
}

#[tokio::test]
async fn a_snapshot_is_recorded_as_installed_only_if_it_advances_the_follower() {
    let installed = (3, EventDetails::SnapshotInstalled { from: 1, index: 7, bytes: 4 });
    for (newer_vote, applied, expected) in
        [(None, 6, vec![installed]), (None, 7, vec![]), (Some(Vote::new(4, SERVER_ID)), 0, vec![])]
    {
        let follower = TestServer::start(TestPeer { newer_vote, ..TestPeer::responsive() }).await;
        list_many(&follower.state, applied, 1);
        let link = offer(&follower).await;
        call(&link, |caller| ToPeer::SnapshotChunk("abcd".into(), caller)).await.unwrap();
        call(&link, ToPeer::SnapshotEnd).await.unwrap();
        assert_eq!(*follower.events.lock(), expected, "{newer_vote:?}, {applied}");
        follower.stop().await;
    }
}

#[tokio::test]
async fn the_leader_records_a_repeated_refusal_once_and_then_the_snapshot_that_arrives() {
    let follower = TestServer::start(TestPeer::responsive()).await;
    let (_directory, dir) = snapshot_directory();
    let snapshot = Snapshot { meta: meta(), snapshot: dir };
    let leader = peers(FIRST, CLUSTER);
    let events = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&events);
    let on_event = Arc::new(move |term, event| recorded.lock().push((term, event)));
    let dialers = Dialers::new(Arc::clone(&leader), Connector::default());
    let checks = Mutex::new(vec![Ok(()), Err(anyhow::anyhow!("corrupt")), Err(anyhow::anyhow!("corrupt"))]);
    let mut network = PeerNetwork::new(dialers, Arc::new(move |_| checks.lock().pop().unwrap()), on_event);
    network.rejected_snapshot_pause = Duration::ZERO;
    let mut client = network.new_snapshot_client(SERVER_ID, &follower.member()).await;
    let peer = leader.get(SERVER_ID);
    let link = peer.wait_for_link(LinkKind::Bulk).await.unwrap();
    for arrives in [false, false, true] {
        let sent = client.full_snapshot(Vote::new_committed(3, FIRST), snapshot.clone(), future::pending(), option());
        assert_eq!(sent.await.is_ok(), arrives);
        let state = peer.state();
        assert_eq!((state.snapshots, state.installed_at.is_some()), (0, arrives));
    }
    assert!(link.is_open(), "the entries after the snapshot need this link");
    let events = events.lock();
    let [(3, EventDetails::SnapshotRefused { by: 2, .. }), (3, EventDetails::SnapshotSent { to: 2, index: 7, .. })] =
        events[..]
    else {
        panic!("{events:?}")
    };
}

#[tokio::test]
async fn a_follower_loses_snapshots_after_two_broken_transfers_of_a_term_and_until_one_arrives() {
    let follower = TestServer::start(TestPeer::responsive()).await;
    let (_directory, dir) = snapshot_directory();
    let snapshot = Snapshot { meta: meta(), snapshot: dir };
    let leader = peers(FIRST, CLUSTER);
    let peer = leader.get(SERVER_ID);
    let transfers = [(2, true, false), (3, true, false), (3, true, true), (3, true, true), (3, false, false)];
    let breaks = Mutex::new(transfers.into_iter().map(|(_, breaks, _)| breaks));
    let receiver = Arc::clone(&peer);
    // The check runs after the transfer has chosen its link.
    let check = Arc::new(move |_: &std::path::Path| {
        if breaks.lock().next().unwrap() {
            receiver.link(LinkKind::Bulk).unwrap().close();
        }
        Ok(())
    });
    let mut network = PeerNetwork::new(Dialers::new(leader, Connector::default()), check, Arc::new(|_, _| {}));
    let mut client = network.new_snapshot_client(SERVER_ID, &follower.member()).await;
    for (term, breaks, loses_snapshots) in transfers {
        eventually("the link is open", || peer.link(LinkKind::Bulk).is_some()).await;
        let vote = Vote::new_committed(term, FIRST);
        assert_eq!(client.full_snapshot(vote, snapshot.clone(), future::pending(), option()).await.is_err(), breaks);
        assert_eq!(peer.state().loses_snapshots(term), loses_snapshots);
        assert!(!peer.state().loses_snapshots(term + 1));
    }
}

#[tokio::test]
async fn the_follower_deletes_a_snapshot_whose_transfer_is_cancelled() {
    let follower = TestServer::start(TestPeer::responsive()).await;
    let (_directory, dir) = snapshot_directory();
    let link = snapshot_connection(&follower).await;
    // The follower receives all files, but cannot install them.
    let installing = follower.condition.installing.lock().await;
    tokio::select! {
        sent = crate::network::snapshot_send::send(&link, Vote::new_committed(3, FIRST), meta(), dir) => {
            panic!("{sent:?}")
        }
        () = eventually("the transfer has begun", || follower.incoming_directories() == 1) => {}
    }
    assert!(!link.is_open());
    drop(installing);
    eventually("the received files are deleted", || follower.incoming_directories() == 0).await;
}

#[tokio::test]
async fn bytes_that_are_sent_again_after_a_broken_link_are_no_sign_of_life() {
    const PASSED_BYTES: u64 = 12_000;
    let follower = TestServer::start(TestPeer::responsive()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = follower.address;
    let address = listener.local_addr().unwrap().to_string();
    // Only the start of each connection gets through.
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (requests, mut client) = client.into_split();
            let (mut replies, mut server) = TcpStream::connect(target).await.unwrap().into_split();
            let mut requests = requests.take(PASSED_BYTES);
            tokio::spawn(
                async move { tokio::join!(copy(&mut requests, &mut server), copy(&mut replies, &mut client)) },
            );
        }
    });
    let mut dialer = Dialer::new(Connector::default(), Identity::Replica(1), Identity::Replica(2), address);
    let hello = PeerHello { from: FIRST, to: SERVER_ID, kind: LinkKind::Bulk };
    let link = dialer.dial(hello, Some(&CLUSTER.parse().unwrap())).await.unwrap();
    let sent = Instant::now();
    let _reply = call(&link, |caller| ToPeer::SnapshotChunk(vec![7; 1 << 20].into(), caller));
    eventually("a part has arrived", || follower.peers.is_receiving(FIRST)).await;
    assert!(follower.peers.get(FIRST).state().last_sign_of_life() > Some(sent));
    let _again = snapshot_connection(&follower).await;
    assert!(!follower.peers.is_receiving(FIRST));
}

#[tokio::test]
async fn a_status_carries_each_measurement_and_a_slow_disk_extends_the_timeouts() {
    let seconds = Duration::from_secs;
    let server = TestServer::start(TestPeer::responsive()).await;
    *server.peers.quorum_round_trip.lock() = Some(seconds(2));
    *server.peers.sync_time.lock() = seconds(3);
    *server.peers.unsynced_for.lock() = seconds(5);
    *server.peers.read_wait.lock() = seconds(7);
    *server.peers.leads_term.lock() = Some(11);
    *server.condition.room.lock() = Room::Reserve;
    server.condition.corruption_in(Part::Log).note(Fault::corrupt("a bit"));
    let before = Timestamp::of(SystemTime::now());
    let peers = peers(FIRST, CLUSTER);
    let _links = network_of(&peers).dialers.connect(SERVER_ID, &server.member());
    let peer = peers.get(SERVER_ID);
    eventually("a status arrives", || peer.status().is_some()).await;

    let (status, _) = peer.state().status.clone().unwrap();
    assert!((before..=Timestamp::of(SystemTime::now())).contains(&status.time));
    assert_eq!((status.binary_version, status.leads_term), (version::NEWEST, Some(11)));
    assert_eq!((status.is_corrupt, status.room, status.is_receiving), (true, Room::Reserve, false));
    assert_eq!(
        (status.quorum_round_trip, status.sync_time, status.unsynced_for, status.read_wait),
        (Some(seconds(2)), seconds(3), seconds(5), seconds(7))
    );
    assert_eq!(status.disk_wait(), seconds(7));
    assert_eq!(PeerStatus { read_wait: Duration::ZERO, ..status }.disk_wait(), seconds(5) - IDLE_SYNC_EVERY);

    let allows_for_delays =
        || peer.round_trip().is_some_and(|time| peer.timeout(seconds(1)) == seconds(1) + 4 * time + 6 * seconds(3));
    eventually("a timeout allows for four round trips and six syncs", allows_for_delays).await;
}
