mod distance;
mod peer;

use std::{
    collections::BTreeMap,
    future,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bazaar_domain::{Command, status::events::EventDetails};
use bazaar_service::security::tls::{Connector, Stream};
use futures::{SinkExt, StreamExt, stream};
use openraft::{
    RaftNetworkFactory, Snapshot,
    errors::{RPCError, ReplicationClosed, StreamingError},
    network::{RPCOption, RaftNetworkV2},
    raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendError, TransferLeaderRequest, VoteRequest},
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use self::peer::{CLUSTER, SERVER_ID, TestPeer, TestServer, WAIT_MAX, append, eventually, network};
use super::{
    PeerNetwork, PeerState,
    connection::{CallError, Connection, Endpoint},
    frame::{self, Call, Channel, HELLO_BYTES_MAX, Hello, HelloReply, PEER_FRAME_BYTES_MAX, Reply, SnapshotOffer},
    peers::PAUSE_MAX,
};
use crate::{
    raft::{
        log_store::{LogStore, test_entries::log_id},
        types::{LogCommand, Member, RaftId, SnapshotMeta, StoredMembership, TypeConfig, Vote},
    },
    snapshot_dir::{SnapshotDir, SnapshotFile},
    state_machine::{State, adapter::StateMachine},
};

const FIRST: RaftId = RaftId { replica: 1, incarnation: 0 };

fn option() -> RPCOption {
    RPCOption::new(WAIT_MAX)
}

fn meta() -> SnapshotMeta {
    SnapshotMeta { last_log_id: Some(log_id(1, 7)), last_membership: StoredMembership::default() }
}

fn hello(channel: Channel) -> Hello {
    Hello { cluster_id: CLUSTER.into(), from: FIRST, to: SERVER_ID, channel, version: bazaar_domain::version::NEWEST }
}

#[tokio::test]
async fn every_call_gets_its_own_answer() {
    let server = TestServer::start(TestPeer::answering()).await;
    let mut client = server.client().await;
    assert_eq!(client.append_entries(append(5), option()).await.unwrap(), AppendEntriesResponse::Success);
    let request = VoteRequest::new(Vote::new(4, FIRST), None);
    assert!(client.vote(request.clone(), option()).await.unwrap().vote_granted);
    assert!(!client.pre_vote(request, option()).await.unwrap().vote_granted);
}

#[tokio::test]
async fn a_replica_reports_a_leader_as_lost_only_if_it_lost_that_leader() {
    let server = TestServer::start(TestPeer::answering()).await;
    let leader = Vote::new_committed(4, FIRST);
    let mut leaders_client = server.client().await;
    leaders_client.append_entries(append(5), option()).await.unwrap();
    let mut asker = network(CLUSTER);
    let ask = async |asker: &mut PeerNetwork, vote| {
        asker.ask_leader_lost(SERVER_ID, &server.member(), vote, WAIT_MAX).await.unwrap().agrees
    };
    assert!(!ask(&mut asker, leader).await, "the leader is connected");
    let of_a_third = Vote::new_committed(4, RaftId::initial(3));
    assert!(!ask(&mut asker, of_a_third).await, "it follows another leader");
    drop((leaders_client, asker));
    eventually("all connections of replica 1 are closed", || server.liveness.state(FIRST) == PeerState::Disconnected)
        .await;
    let mut third = PeerNetwork::new(CLUSTER.into(), RaftId::initial(3), WAIT_MAX);
    assert!(ask(&mut third, leader).await);
}

#[tokio::test]
async fn a_failed_call_returns_the_reason() {
    let server = TestServer::start(TestPeer::answering()).await;
    let request = TransferLeaderRequest::new(Vote::new_committed(4, FIRST), SERVER_ID, None);
    let error = server.client().await.transfer_leader(request, option()).await.unwrap_err();
    assert!(matches!(error, RPCError::Unreachable(_)), "{error:?}");
    assert!(error.to_string().contains("the replica is stopping"), "{error}");
}

#[tokio::test]
async fn appends_are_pipelined_and_reach_the_follower_in_order() {
    let peer = TestPeer::paused();
    let server = TestServer::start(peer.clone()).await;
    let mut client = server.client().await;
    let answers = client.stream_append(stream::iter((1..=40).map(append)), option()).await.unwrap();
    let collecting = async { answers.map(|answer| answer.unwrap().unwrap().unwrap().index).collect::<Vec<_>>().await };
    let following = async {
        // Sixteen are in flight before the first answer.
        assert_eq!(peer.wait_for_started(16).await, (1..=16).collect::<Vec<_>>());
        peer.answers.add_permits(40);
        peer.wait_for_started(40).await
    };
    let (answered, started) = tokio::join!(collecting, following);
    assert_eq!(started, (1..=40).collect::<Vec<_>>());
    assert_eq!(answered, (1..=40).collect::<Vec<_>>());
}

/// An append that only tells the follower the commit index.
fn commit(index: u64) -> AppendEntriesRequest<TypeConfig> {
    let last = Some(log_id(1, index));
    AppendEntriesRequest { entries: Vec::new(), prev_log_id: last, leader_commit: last, ..append(index) }
}

#[tokio::test]
async fn a_commit_index_waits_for_the_next_entries_but_not_forever() {
    let peer = TestPeer::answering();
    let server = TestServer::start(peer.clone()).await;
    let mut client = server.client().await;
    let burst = stream::iter([commit(0), append(1), commit(1), commit(1), append(2), commit(2)]);
    let answers = client.stream_append(burst.chain(stream::pending()), option()).await.unwrap();
    let answers: Vec<_> = answers.take(4).map(|answer| answer.unwrap().unwrap().unwrap().index).collect().await;
    assert_eq!(answers, [0, 1, 2, 2]);
    // The first append is sent at once, and the last one after a pause. Both have no entries.
    assert_eq!(peer.wait_for_started(4).await, [0, 1, 2, 0]);
}

/// Raft expects a response to each of its requests or a later one.
#[tokio::test]
async fn raft_continues_without_answers_to_dropped_appends() {
    const WRITES: usize = 200;
    let peer = TestPeer::answering();
    let server = TestServer::start(peer.clone()).await;
    let folder = tempfile::TempDir::new().unwrap();
    let log = LogStore::open(&folder.path().join("raft"), |fault| panic!("{fault}")).unwrap();
    let state = StateMachine::new(State::open(folder.path()).unwrap());
    // Without heartbeats, which have no entries either, the leader's lease must outlast the test.
    let config = openraft::Config {
        enable_heartbeat: false,
        election_timeout_min: 600_000,
        election_timeout_max: 1_200_000,
        ..openraft::Config::default()
    };
    let leader = openraft::Raft::new(FIRST, Arc::new(config), network(CLUSTER), log, state).await.unwrap();
    leader.initialize(BTreeMap::from([(FIRST, Member::default()), (SERVER_ID, server.member())])).await.unwrap();
    leader.trigger().elect(false).await.unwrap();
    leader.wait(Some(WAIT_MAX)).leader_with_quorum_acked(None, "the follower votes for it").await.unwrap();
    let nothing = LogCommand::encode(&Command::new(Vec::<bazaar_domain::Operation>::new()));
    for _ in 0..WRITES {
        leader.client_write(nothing.clone()).await.unwrap();
    }
    let without_entries = peer.started.borrow().iter().filter(|first| **first == 0).count();
    assert!(without_entries < WRITES / 2, "{without_entries} of {:?}", peer.started.borrow());
    leader.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_pipeline_ends_after_a_conflict() {
    let peer = TestPeer { conflict_at: Some(3), ..TestPeer::answering() };
    let server = TestServer::start(peer).await;
    let mut client = server.client().await;
    let input = stream::iter((1..=10).map(append)).chain(stream::pending());
    let answers = client.stream_append(input, option()).await.unwrap();
    let answers: Vec<_> = answers.map(Result::unwrap).collect().await;
    let conflict = Err(StreamAppendError::Conflict(log_id(1, 2)));
    assert_eq!(answers, [Ok(Some(log_id(1, 1))), Ok(Some(log_id(1, 2))), conflict]);
}

#[tokio::test]
async fn a_heartbeat_does_not_wait_for_appends() {
    let peer = TestPeer::paused();
    let server = TestServer::start(peer.clone()).await;
    let mut network = network(CLUSTER);
    let mut appends = network.new_client(SERVER_ID, &server.member()).await;
    let mut heartbeats = network.new_heartbeat_client(SERVER_ID, &server.member()).await;
    let held = tokio::spawn(async move { appends.append_entries(append(1), option()).await });
    peer.wait_for_started(1).await;
    let heartbeat = heartbeats.append_entries(append(2), option());
    let (answer, started) = tokio::join!(heartbeat, async {
        let started = peer.wait_for_started(2).await;
        peer.answers.add_permits(2);
        started
    });
    assert_eq!((answer.unwrap(), started), (AppendEntriesResponse::Success, vec![1, 2]));
    held.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_connection_to_the_wrong_cluster_replica_or_incarnation_is_rejected() {
    let server = TestServer::start(TestPeer::answering()).await;
    let cases = [
        ("other-cluster", SERVER_ID, &server, "wrong cluster: this is 'test-cluster', not 'other-cluster'"),
        (CLUSTER, RaftId::initial(3), &server, "wrong replica: this is 2, not 3"),
        (CLUSTER, RaftId { replica: 2, incarnation: 7 }, &server, "wrong replica: this is 2, not 2/7"),
    ];
    for (cluster, target, server, reason) in cases {
        let mut client = network(cluster).new_client(target, &server.member()).await;
        let error = client.append_entries(append(1), option()).await.unwrap_err();
        assert!(matches!(error, RPCError::Unreachable(_)), "{error:?}");
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test]
async fn a_peer_with_a_closed_port_is_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let member = Member { peers: listener.local_addr().unwrap().to_string(), ..Member::default() };
    drop(listener);
    let mut client = network(CLUSTER).new_client(SERVER_ID, &member).await;
    let error = client.append_entries(append(1), option()).await.unwrap_err();
    assert!(matches!(error, RPCError::Unreachable(_)), "{error:?}");
    let stream = client.stream_append(stream::iter([append(1)]), option()).await;
    assert!(matches!(stream.err().unwrap(), RPCError::Unreachable(_)));
}

/// Attempts before the pauses reach their maximum.
const QUICK_ATTEMPTS: usize = 5;

#[tokio::test]
async fn a_failed_peer_gets_few_connection_attempts_and_is_found_when_it_is_back() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let member = Member { peers: address.to_string(), ..Member::default() };
    let attempts = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&attempts);
    let turning_away = tokio::spawn(async move {
        while listener.accept().await.is_ok() {
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    let mut one = network(CLUSTER);
    let (other, peers) = (one.clone(), one.peers());
    let mut appends = one.new_client(SERVER_ID, &member).await;
    let mut heartbeats = one.new_heartbeat_client(SERVER_ID, &member).await;
    // Retry without pauses, which is worse than what Raft does.
    let replicating = async { while appends.stream_append(stream::iter([append(1)]), option()).await.is_err() {} };
    let beating = async { while heartbeats.append_entries(append(1), RPCOption::new(PAUSE_MAX)).await.is_err() {} };
    let asking = async {
        let vote = Vote::new_committed(4, FIRST);
        while other.ask_leader_lost(SERVER_ID, &member, vote, PAUSE_MAX).await.is_none() {}
    };
    let coming_back = async {
        let began = Instant::now();
        eventually("several attempts are made", || attempts.load(Ordering::Relaxed) >= QUICK_ATTEMPTS + 5).await;
        let most = QUICK_ATTEMPTS + 1 + (began.elapsed().as_millis() / PAUSE_MAX.as_millis()) as usize;
        assert!(attempts.load(Ordering::Relaxed) <= most, "{attempts:?} attempts, {most} at most");
        assert!(peers.failure(SERVER_ID).unwrap().contains(&address.to_string()));
        turning_away.abort();
        assert!(turning_away.await.unwrap_err().is_cancelled());
        TestServer::start_at(address, TestPeer::answering()).await
    };
    let everybody = async { tokio::join!(replicating, beating, asking, coming_back) };
    let ((), (), (), server) = tokio::time::timeout(WAIT_MAX, everybody).await.expect("all find the peer again");
    assert_eq!(peers.failure(SERVER_ID), None);
    server.stop().await;
}

#[tokio::test]
async fn no_connection_is_opened_before_raft_sends_its_first_request() {
    let server = TestServer::start(TestPeer::answering()).await;
    let mut client = server.client().await;
    let liveness = Arc::clone(&server.liveness);
    let input = Box::pin(stream::once(async move {
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!liveness.hears(FIRST), "connected too early");
        append(1)
    }));
    let answers: Vec<_> = client.stream_append(input, option()).await.unwrap().collect().await;
    assert_eq!(answers.len(), 1);
}

#[tokio::test]
async fn a_broken_connection_fails_its_calls_and_the_next_call_reconnects() {
    let peer = TestPeer::paused();
    let server = TestServer::start(peer.clone()).await;
    let (mut client, address) = (server.client().await, server.address);
    let input = stream::iter((1..=3).map(append)).chain(stream::pending());
    let mut answers = client.stream_append(input, option()).await.unwrap();
    let (first, ()) = tokio::join!(answers.next(), async {
        peer.wait_for_started(3).await;
        server.stop().await;
    });
    assert!(matches!(first, Some(Err(RPCError::Network(_)))), "{first:?}");
    assert!(answers.next().await.is_none());
    drop(answers);

    let server = TestServer::start_at(address, TestPeer::answering()).await;
    client.append_entries(append(1), option()).await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn a_call_without_an_answer_times_out() {
    let server = TestServer::start(TestPeer::paused()).await;
    let mut network = network(CLUSTER);
    let mut client = network.new_heartbeat_client(SERVER_ID, &server.member()).await;
    let error = client.append_entries(append(1), RPCOption::new(Duration::from_millis(1))).await.unwrap_err();
    assert!(matches!(error, RPCError::Timeout(_)), "{error:?}");
}

#[tokio::test]
async fn a_connection_to_a_silent_peer_is_replaced() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let member = Member { peers: listener.local_addr().unwrap().to_string(), ..Member::default() };
    let (accepted, mut count) = tokio::sync::watch::channel(0);
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((stream, _)) = listener.accept().await {
            let mut frames = frame::framed(Stream::Left(stream));
            frames.next().await.unwrap().unwrap();
            frames.send(frame::encode(&HelloReply::Welcome)).await.unwrap();
            open.push(frames);
            accepted.send_modify(|count| *count += 1);
        }
    });
    let mut network = PeerNetwork::new(CLUSTER.into(), FIRST, Duration::from_millis(500));
    let mut client = network.new_heartbeat_client(SERVER_ID, &member).await;
    let calling = async {
        loop {
            client.append_entries(append(1), RPCOption::new(Duration::from_millis(75))).await.unwrap_err();
        }
    };
    tokio::select! {
        () = calling => unreachable!("an endless loop"),
        found = tokio::time::timeout(WAIT_MAX, count.wait_for(|count| *count == 2)) => drop(found.unwrap().unwrap()),
    }
}

#[tokio::test]
async fn oversized_frames_and_an_invalid_hello_close_the_connection() {
    let server = TestServer::start(TestPeer::answering()).await;
    let oversized_hello = u32::try_from(HELLO_BYTES_MAX + 1).unwrap().to_be_bytes();
    for bytes in [&oversized_hello[..], b"\0\0\0\x05hello", b"GET / HTTP/1.1\r\n\r\n"] {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        assert_closed(stream).await;
    }
    let stream = TcpStream::connect(server.address).await.unwrap();
    let mut frames = frame::framed(Stream::Left(stream));
    frames.send(frame::encode(&hello(Channel::Calls))).await.unwrap();
    let reply: HelloReply = frame::decode(&frames.next().await.unwrap().unwrap()).unwrap();
    assert_eq!(reply, HelloReply::Welcome);
    let mut stream = frames.into_inner();
    let length = u32::try_from(PEER_FRAME_BYTES_MAX + 1).unwrap();
    stream.write_all(&length.to_be_bytes()).await.unwrap();
    assert_closed(stream).await;
    server.client().await.append_entries(append(1), option()).await.unwrap();
}

async fn assert_closed(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let read = tokio::time::timeout(WAIT_MAX, stream.read(&mut [0; 16])).await.unwrap();
    assert!(matches!(read, Ok(0) | Err(_)), "{read:?}");
}

fn snapshot_folder() -> (tempfile::TempDir, SnapshotDir) {
    let folder = tempfile::TempDir::new().unwrap();
    let pattern: Vec<u8> = (0..3_000_000_u32).map(|i| i.to_le_bytes()[i as usize % 3]).collect();
    for (name, content) in [("000012.sst", pattern.as_slice()), ("CURRENT", b"MANIFEST-1\n"), ("empty", b"")] {
        std::fs::write(folder.path().join(name), content).unwrap();
    }
    let dir = SnapshotDir { path: folder.path().to_owned() };
    (folder, dir)
}

#[tokio::test]
async fn a_snapshot_arrives_as_it_was_sent() {
    let peer = TestPeer::answering();
    let server = TestServer::start(peer.clone()).await;
    let (_folder, dir) = snapshot_folder();
    let vote = Vote::new_committed(3, FIRST);
    let snapshot = Snapshot { meta: meta(), snapshot: dir.clone() };
    let mut client = server.client().await;
    let response = client.full_snapshot(vote, snapshot, future::pending(), option()).await.unwrap();
    assert_eq!(response.vote, vote);
    let installed = std::mem::take(&mut *peer.installed.lock());
    let [(found, files)] = installed.as_slice() else { panic!("{} installed", installed.len()) };
    assert_eq!(found, &meta());
    assert_eq!(files.keys().collect::<Vec<_>>(), ["000012.sst", "CURRENT", "empty"]);
    for (name, content) in files {
        assert_eq!(&std::fs::read(dir.path.join(name)).unwrap(), content, "{name}");
    }
    eventually("the received files are deleted", || server.incoming_folders() == 0).await;
}

#[tokio::test]
async fn a_corrupt_snapshot_is_not_sent_and_is_a_storage_error() {
    let peer = TestPeer::answering();
    let server = TestServer::start(peer.clone()).await;
    let (_folder, dir) = snapshot_folder();
    let snapshot = Snapshot { meta: meta(), snapshot: dir };
    let mut network = network(CLUSTER).with_snapshot_check(|path| Err(format!("{} is damaged", path.display())));
    let mut client = network.new_snapshot_client(SERVER_ID, &server.member()).await;
    let sent = client.full_snapshot(Vote::new_committed(3, FIRST), snapshot, future::pending(), option()).await;
    let Err(StreamingError::StorageError(error)) = sent else { panic!("{sent:?}") };
    assert!(error.to_string().contains("is damaged"), "{error}");
    assert!(peer.installed.lock().is_empty());
}

#[tokio::test]
async fn a_rejected_snapshot_can_be_sent_again_at_once() {
    let peer = TestPeer::answering();
    let server = TestServer::start(peer.clone()).await;
    let torn = offer(&server).await;
    call(&torn, Call::SnapshotChunk("abXd".into())).await.unwrap();
    call(&torn, Call::SnapshotEnd).await.unwrap_err();
    let again = offer_more(&server).await;
    call(&again, Call::SnapshotChunk("abcd".into())).await.unwrap();
    call(&again, Call::SnapshotEnd).await.unwrap();
    let installed = std::mem::take(&mut *peer.installed.lock());
    let [(_, files)] = installed.as_slice() else { panic!("{} installed", installed.len()) };
    assert_eq!(files["file"], b"abcd");
}

#[tokio::test]
async fn the_reason_for_a_rejected_snapshot_is_reported_and_kept_until_one_is_accepted() {
    let server = TestServer::start(TestPeer::answering()).await;
    let (_folder, dir) = snapshot_folder();
    let reported = Arc::new(Mutex::new(Vec::new()));
    let reports = Arc::clone(&reported);
    let mut network = network(CLUSTER).with_on_snapshot(Arc::new(move |_, what| reports.lock().push(what)));
    let peers = network.peers();
    let mut client = network.new_snapshot_client(SERVER_ID, &server.member()).await;
    let (vote, snapshot) = (Vote::new_committed(3, FIRST), Snapshot { meta: meta(), snapshot: dir });
    // A file in place of the folder makes the peer reject the snapshot.
    let incoming = server.incoming.path();
    std::fs::remove_dir_all(incoming).unwrap();
    std::fs::write(incoming, "").unwrap();
    let noted = Arc::clone(&peers);
    let cancel = async move {
        while noted.refusal(SERVER_ID).is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        ReplicationClosed::new("no longer the leader")
    };
    let refused = client.full_snapshot(vote, snapshot.clone(), cancel, option()).await;
    assert!(matches!(refused, Err(StreamingError::Closed(_))), "{refused:?}");
    let problem = peers.refusal(SERVER_ID).unwrap();
    assert!(problem.contains(&incoming.display().to_string()), "{problem}");
    let expected = EventDetails::SnapshotRefused { by: SERVER_ID.replica, reason: problem };
    assert_eq!(*reported.lock(), [expected]);
    std::fs::remove_file(incoming).unwrap();
    client.full_snapshot(vote, snapshot, future::pending(), option()).await.unwrap();
    assert_eq!(peers.refusal(SERVER_ID), None);
}

#[tokio::test]
async fn a_cancelled_snapshot_is_not_sent() {
    let peer = TestPeer::answering();
    let server = TestServer::start(peer.clone()).await;
    let (_folder, dir) = snapshot_folder();
    let snapshot = Snapshot { meta: meta(), snapshot: dir };
    let cancel = future::ready(ReplicationClosed::new("no longer the leader"));
    let result = server.client().await.full_snapshot(Vote::new_committed(3, FIRST), snapshot, cancel, option()).await;
    assert!(matches!(result, Err(StreamingError::Closed(_))), "{result:?}");
    assert!(peer.installed.lock().is_empty());
}

/// Offers a snapshot of one file with the content `abcd`.
async fn offer(server: &TestServer) -> Connection {
    let connection = offer_more(server).await;
    assert_eq!(server.incoming_folders(), 1);
    connection
}

/// The same, while the folder of an earlier snapshot may still exist.
async fn offer_more(server: &TestServer) -> Connection {
    let connection = snapshot_connection(server).await;
    let files = vec![SnapshotFile { name: "file".into(), bytes: 4, crc32: crc32fast::hash(b"abcd") }];
    let offer = SnapshotOffer { vote: Vote::new_committed(3, FIRST), meta: meta(), files };
    call(&connection, Call::SnapshotBegin(Box::new(offer))).await.unwrap();
    connection
}

async fn snapshot_connection(server: &TestServer) -> Connection {
    let (address, hello, connector) = (server.address.to_string(), hello(Channel::Snapshot), Connector::default());
    Connection::open(&Endpoint { address, hello, connector, peer: Arc::default(), work_max: WAIT_MAX }).await.unwrap()
}

async fn call(connection: &Connection, call: Call) -> Result<Reply, CallError> {
    connection.start(call).await.unwrap().reply().await
}

async fn assert_rejected(server: &TestServer, peer: &TestPeer, answer: Result<Reply, CallError>, reason: &str) {
    let error = answer.unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
    eventually("the received files are deleted", || server.incoming_folders() == 0).await;
    assert!(peer.installed.lock().is_empty());
}

#[tokio::test]
async fn a_snapshot_with_a_corrupt_chunk_is_rejected_and_deleted() {
    let peer = TestPeer::answering();
    let server = TestServer::start(peer.clone()).await;
    let connection = offer(&server).await;
    call(&connection, Call::SnapshotChunk("abXd".into())).await.unwrap();
    let refused = call(&connection, Call::SnapshotEnd).await;
    assert_rejected(&server, &peer, refused, "'file' has 4 bytes with checksum").await;
}

#[tokio::test]
async fn a_snapshot_with_missing_or_extra_bytes_is_rejected() {
    let peer = TestPeer::answering();
    let server = TestServer::start(peer.clone()).await;
    let connection = offer(&server).await;
    call(&connection, Call::SnapshotChunk("abc".into())).await.unwrap();
    let refused = call(&connection, Call::SnapshotEnd).await;
    assert_rejected(&server, &peer, refused, "the transfer ended before the end of 'file'").await;

    let connection = offer(&server).await;
    let refused = call(&connection, Call::SnapshotChunk("abcde".into())).await;
    assert_rejected(&server, &peer, refused, "a chunk of 5 bytes").await;
}

#[tokio::test]
async fn an_interrupted_transfer_is_deleted() {
    let peer = TestPeer::answering();
    let server = TestServer::start(peer.clone()).await;
    let connection = offer(&server).await;
    call(&connection, Call::SnapshotChunk("ab".into())).await.unwrap();
    drop(connection);
    eventually("the received files are deleted", || server.incoming_folders() == 0).await;
    assert!(peer.installed.lock().is_empty());
}

#[tokio::test]
async fn a_manifest_with_a_path_outside_the_folder_is_rejected() {
    let peer = TestPeer::answering();
    let server = TestServer::start(peer.clone()).await;
    let connection = snapshot_connection(&server).await;
    let files = vec![SnapshotFile { name: "../outside".into(), bytes: 4, crc32: 0 }];
    let offer = SnapshotOffer { vote: Vote::new_committed(3, FIRST), meta: meta(), files };
    let refused = call(&connection, Call::SnapshotBegin(Box::new(offer))).await;
    assert_rejected(&server, &peer, refused, "../outside").await;
}

#[tokio::test]
async fn a_snapshot_that_does_not_fit_on_the_disk_is_rejected_before_the_transfer() {
    let peer = TestPeer::answering();
    let server = TestServer::start(peer.clone()).await;
    let connection = snapshot_connection(&server).await;
    let files = vec![SnapshotFile { name: "file".into(), bytes: u64::MAX, crc32: 0 }];
    let offer = SnapshotOffer { vote: Vote::new_committed(3, FIRST), meta: meta(), files };
    let refused = call(&connection, Call::SnapshotBegin(Box::new(offer))).await;
    assert_rejected(&server, &peer, refused, "18446744073710 MB").await;
}

#[tokio::test]
async fn incomplete_snapshots_are_deleted_at_the_start() {
    let folder = tempfile::TempDir::new().unwrap();
    std::fs::create_dir(folder.path().join("incoming-7")).unwrap();
    std::fs::write(folder.path().join("incoming-7/file"), b"ab").unwrap();
    super::snapshot_receive::IncomingRoot::new(folder.path().to_owned()).clear().unwrap();
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_follower_that_rejects_a_heartbeat_stops_and_does_not_confirm_the_leader() {
    let server = TestServer::start(TestPeer { conflict_at: Some(0), ..TestPeer::answering() }).await;
    let mut client = network(CLUSTER).new_heartbeat_client(SERVER_ID, &server.member()).await;
    let heartbeat = AppendEntriesRequest { entries: Vec::new(), ..append(8) };
    let mut answers = client.stream_append(futures::stream::iter([heartbeat]), option()).await.unwrap();
    answers.next().await.unwrap().unwrap_err();
    let fault = tokio::time::timeout(WAIT_MAX, server.state.failed()).await.unwrap();
    assert!(fault.contains("lacks entry 7") && crate::raft::disk_errors::is_untrusted(&fault), "{fault}");
}
