mod distance;
mod limits;
mod peer;
mod records;
mod write_order;

use std::{
    collections::BTreeMap,
    future,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::status::events::EventDetails;
use bazaar_runtime::{
    link::{Dialer, Link},
    security::tls::{Connector, Identity},
};
use bazaar_shop::{Command, codec::Extensible};
use futures::{FutureExt, StreamExt, stream};
use openraft::{
    RaftNetworkFactory, Snapshot,
    errors::{RPCError, ReplicationClosed, StreamingError},
    network::{RPCOption, RaftNetworkV2},
    raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest},
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
};

use self::peer::{
    CLUSTER, SERVER_ID, TestPeer, TestServer, WAIT_MAX, append, conflict, eventually, network, network_of, peers,
};
use super::{
    Dialers, Liveness,
    call::{PeerError, call},
    messages::{LinkKind, LostLeader, PeerHello, PeerStatus, SnapshotOffer, ToPeer},
    snapshot_receive::{self, IncomingSnapshot},
};
use crate::{
    adapters::{network::PeerNetwork, state_machine::StateMachine},
    raft::{
        log_store::{LogStore, test_entries::log_id},
        types::{LogCommand, Member, RaftId, SnapshotMeta, StoredMembership, TypeConfig, Vote},
    },
    snapshot_dir::{SnapshotDir, SnapshotFile},
    state_machine::ReplicatedState,
};

const FIRST: RaftId = RaftId { replica: 1, incarnation: 0 };

fn option() -> RPCOption {
    RPCOption::new(WAIT_MAX)
}

fn meta() -> SnapshotMeta {
    SnapshotMeta { last_log_id: Some(log_id(1, 7)), last_membership: StoredMembership::default() }
}

#[tokio::test]
async fn every_call_gets_its_own_response() {
    let server = TestServer::start(TestPeer::responsive()).await;
    let mut client = server.client().await;
    assert_eq!(client.append_entries(append(5), option()).await.unwrap(), Ok(Some(log_id(1, 5))));
    let request = VoteRequest::new(Vote::new(4, FIRST), None);
    assert!(client.vote(request.clone(), option()).await.unwrap().vote_granted);
    assert!(!client.pre_vote(request, option()).await.unwrap().vote_granted);
}

#[tokio::test]
async fn the_status_of_a_peer_follows_its_changes_and_ends_with_the_link() {
    let server = TestServer::start(TestPeer::responsive()).await;
    let peers = peers(FIRST, CLUSTER);
    let _connection = network_of(&peers).dialers.connect(SERVER_ID, &server.member());
    let lost_leader = || peers.get(SERVER_ID).status().map(|status| status.lost_leader);
    eventually("the first status arrives", || lost_leader() == Some(None)).await;
    let lost = LostLeader { vote: Vote::new_committed(4, RaftId::initial(3)), last_log_id: None };
    server.peers.lost_leader.send_replace(Some(lost));
    eventually("the change arrives", || lost_leader() == Some(Some(lost))).await;
    server.stop().await;
    eventually("the status is dropped", || lost_leader().is_none()).await;
}

#[tokio::test]
async fn a_leader_has_exited_only_if_its_port_and_its_links_are_closed() {
    let follower = TestServer::start(TestPeer::responsive()).await;
    assert_eq!(follower.peers.liveness(FIRST), Liveness::Unknown);
    let mut leader = follower.client().await;
    leader.append_entries(append(5), option()).await.unwrap().unwrap();
    let (_socket, member) = closed_port().await;
    let _connection = network_of(&follower.peers).dialers.connect(FIRST, &member);
    eventually("the port refuses", || follower.peers.failure(FIRST).is_some()).await;
    assert_eq!(follower.peers.liveness(FIRST), Liveness::Heard, "a firewall may refuse one direction");
    drop(leader);
    eventually("the links are closed", || follower.peers.liveness(FIRST) == Liveness::Exited).await;
}

#[tokio::test]
async fn a_new_leader_learns_what_the_follower_has_promised_to_the_old_one() {
    for entry_or_heartbeat in [append(5), commit(5)] {
        let server = TestServer::start(TestPeer::responsive()).await;
        let hour = Duration::from_secs(3_600);
        let old = peers(RaftId::initial(3), CLUSTER);
        *old.short_lease.lock() = Some((1, hour));
        let mut client = network_of(&old).new_client(SERVER_ID, &server.member()).await;
        client.append_entries(entry_or_heartbeat, option()).await.unwrap().unwrap();
        let ack = old.get(SERVER_ID).state().acknowledged(1).unwrap();
        assert!(ack.lease_end == ack.sent + hour && ack.earlier_leases < hour / 2);
        let new = peers(FIRST, CLUSTER);
        let mut client = network_of(&new).new_client(SERVER_ID, &server.member()).await;
        let request = AppendEntriesRequest { vote: Vote::new_committed(2, FIRST), ..append(6) };
        client.append_entries(request, option()).await.unwrap().unwrap();
        assert!(new.get(SERVER_ID).state().acknowledged(2).unwrap().earlier_leases > hour);
    }
}

/// A member that refuses connections. No other test can get its port until the sockets are dropped.
async fn closed_port() -> ((TcpStream, TcpListener), Member) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    // macOS ignores connections to a port that is only bound, but refuses them on a connected one.
    let peer = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = socket.connect(peer.local_addr().unwrap()).await.unwrap();
    let member = Member { peers: socket.local_addr().unwrap().to_string(), ..Member::default() };
    ((socket, peer), member)
}

#[tokio::test]
async fn a_failed_call_returns_the_reason() {
    let server = TestServer::start(TestPeer::responsive()).await;
    let request = TransferLeaderRequest::new(Vote::new_committed(4, FIRST), SERVER_ID, None);
    let error = server.client().await.transfer_leader(request, option()).await.unwrap_err();
    assert!(matches!(error, RPCError::Unreachable(_)), "{error:?}");
    assert!(error.to_string().contains("the replica is stopping"), "{error}");
}

/// An append that carries only the commit index.
fn commit(index: u64) -> AppendEntriesRequest<TypeConfig> {
    let last = Some(log_id(1, index));
    AppendEntriesRequest { entries: Vec::new(), prev_log_id: last, leader_commit: last, ..append(index) }
}

#[tokio::test]
async fn a_follower_learns_the_commit_index_in_steps() {
    let appends = (1..=9).map(|index| {
        let mut request = AppendEntriesRequest { leader_commit: Some(log_id(1, index - 1)), ..append(index) };
        let command = LogCommand { bytes: vec![0; 1024].into(), context: None };
        request.entries[0].payload = openraft::EntryPayload::Normal(command);
        request
    });
    let sent = super::append::commit_in_steps(stream::iter(appends.chain([commit(9)])));
    let told: Vec<_> = sent.map(|request| request.leader_commit.map(|id| id.index)).collect().await;
    assert_eq!(told, [None, None, None, Some(3), None, None, None, Some(7), None]);
}

#[tokio::test]
async fn only_the_first_append_of_a_stream_may_be_empty() {
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    let mut client = server.client().await;
    let burst = stream::iter([commit(0), append(1), commit(1), commit(1), append(2), commit(2)]);
    let responses = client.stream_append(burst, option()).await.unwrap();
    let responses: Vec<_> = responses.map(|response| response.unwrap().unwrap().unwrap().index).collect().await;
    // Raft probes a follower's log with the first one, so it needs a reply.
    assert_eq!(responses, [0, 1, 2]);
}

/// Raft expects a response to each of its requests or a later one.
#[tokio::test]
async fn raft_continues_without_responses_to_dropped_appends() {
    const DROPPED: usize = 100;
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    let directory = tempfile::TempDir::new().unwrap();
    let log = LogStore::open(&directory.path().join("raft"), |fault| panic!("{fault}")).unwrap();
    let state = StateMachine::new(ReplicatedState::open(directory.path()).unwrap());
    // Heartbeats are off so that their replies cannot help, and so the leader's lease must outlast the test.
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
    let nothing = LogCommand::encode(&Command::new(Vec::<bazaar_shop::Operation>::new()));
    // Each commit triggers an empty append.
    let writing = async {
        for _ in 0..DROPPED {
            leader.client_write(nothing.clone()).await.unwrap();
        }
    };
    tokio::time::timeout(WAIT_MAX, writing).await.expect("appends are dropped, and Raft continues");
    leader.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_pipeline_ends_after_a_conflict() {
    let peer = TestPeer { conflict_at: Some(3), ..TestPeer::responsive() };
    let server = TestServer::start(peer).await;
    let mut client = server.client().await;
    let input = stream::iter((1..=10).map(append)).chain(stream::pending());
    let responses = client.stream_append(input, option()).await.unwrap();
    let responses: Vec<_> = responses.map(Result::unwrap).collect().await;
    assert_eq!(responses, [Ok(Some(log_id(1, 1))), Ok(Some(log_id(1, 2))), conflict(log_id(1, 2))]);
}

#[test]
fn a_reply_that_names_the_wrong_entry_fails_the_call() {
    for reply in [Ok(None), Ok(Some(log_id(1, 7))), conflict(log_id(1, 6))] {
        let error = super::append::append_item(reply, Some(log_id(1, 4)), Some(log_id(1, 6))).unwrap_err();
        assert!(error.to_string().contains("wrong log entry"), "{error}");
    }
    let deposed = Err(openraft::raft::AppendError::HigherVote(Vote::new(2, SERVER_ID)));
    assert!(super::append::append_item(deposed, None, None).is_ok(), "Raft must learn of a higher term");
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
    let (response, started) = tokio::join!(heartbeat, async {
        let started = peer.wait_for_started(2).await;
        peer.responses.add_permits(2);
        started
    });
    assert_eq!((response.unwrap(), started), (Ok(Some(log_id(1, 2))), vec![1, 2]));
    held.await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn a_connection_to_the_wrong_cluster_replica_or_incarnation_is_rejected() {
    let server = TestServer::start(TestPeer::responsive()).await;
    let cases = [
        ("other-cluster", SERVER_ID, &server, "belongs to cluster test-cluster, not to other-cluster"),
        (CLUSTER, RaftId::initial(3), &server, "this is the address of replica-2, not of replica-3"),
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
    let (_socket, member) = closed_port().await;
    let mut client = network(CLUSTER).new_client(SERVER_ID, &member).await;
    let error = client.append_entries(append(1), option()).await.unwrap_err();
    let stream = client.stream_append(stream::iter([append(1)]), option()).await;
    for error in [error, stream.err().unwrap()] {
        assert!(matches!(error, RPCError::Unreachable(_)) && error.to_string().contains("refused"), "{error:?}");
    }
}

#[tokio::test]
async fn a_broken_connection_fails_its_calls_and_is_opened_again() {
    let peer = TestPeer::paused();
    let server = TestServer::start(peer.clone()).await;
    let mut client = server.client().await;
    let address = server.address;
    let input = stream::iter((1..=3).map(append)).chain(stream::pending());
    let mut responses = client.stream_append(input, option()).await.unwrap();
    let (first, ()) = tokio::join!(responses.next(), async {
        peer.wait_for_started(3).await;
        server.stop().await;
    });
    let Some(Err(RPCError::Network(error))) = first else { panic!("{first:?}") };
    assert!(error.to_string().contains("the link closed"), "{error}");
    assert!(responses.next().await.is_none());
    drop(responses);

    let server = TestServer::start_at(address, TestPeer::responsive()).await;
    let reconnecting = async { while client.append_entries(append(1), option()).await.is_err() {} };
    tokio::time::timeout(WAIT_MAX, reconnecting).await.unwrap();
    server.stop().await;
}

fn snapshot_directory() -> (tempfile::TempDir, SnapshotDir) {
    let directory = tempfile::TempDir::new().unwrap();
    let pattern: Vec<u8> = (0..3_000_u32).map(|i| i.to_le_bytes()[i as usize % 3]).collect();
    for (name, content) in [("000012.sst", pattern.as_slice()), ("CURRENT", b"MANIFEST-1\n"), ("empty", b"")] {
        std::fs::write(directory.path().join(name), content).unwrap();
    }
    let dir = SnapshotDir { path: directory.path().to_owned() };
    (directory, dir)
}

#[tokio::test]
async fn a_corrupt_snapshot_is_not_sent_and_does_not_stop_raft() {
    assert_not_sent(|path| Err(anyhow::anyhow!("{} is corrupt", path.display())), "is corrupt").await;
}

#[tokio::test]
async fn a_snapshot_whose_check_panics_is_not_sent() {
    assert_not_sent(|_| panic!("for the test"), "panicked").await;
}

#[tokio::test]
async fn a_snapshot_that_is_deleted_after_its_check_is_not_sent() {
    assert_not_sent(|path| Ok(std::fs::remove_dir_all(path)?), "cannot read the snapshot: ").await;
}

async fn assert_not_sent(check: fn(&std::path::Path) -> anyhow::Result<()>, reason: &str) {
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    let (_directory, dir) = snapshot_directory();
    let snapshot = Snapshot { meta: meta(), snapshot: dir };
    let check = Arc::new(check);
    let mut network =
        PeerNetwork::new(Dialers::new(peers(FIRST, CLUSTER), Connector::default()), check, Arc::new(|_, _| {}));
    network.rejected_snapshot_pause = Duration::ZERO;
    let mut client = network.new_snapshot_client(SERVER_ID, &server.member()).await;
    let sent = client.full_snapshot(Vote::new_committed(3, FIRST), snapshot, future::pending(), option()).await;
    let Err(StreamingError::Unreachable(error)) = sent else { panic!("{sent:?}") };
    assert!(error.to_string().contains(reason), "{error}");
    assert!(peer.installed.lock().is_empty());
}

#[tokio::test]
async fn a_rejected_snapshot_can_be_sent_again_at_once() {
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    let torn = offer(&server).await;
    call(&torn, |caller| ToPeer::SnapshotChunk("abXd".into(), caller)).await.unwrap();
    let error = call(&torn, ToPeer::SnapshotEnd).await.unwrap_err().to_string();
    assert!(error.contains("'file' has 4 bytes with checksum"), "{error}");
    let again = offer_more(&server).await;
    call(&again, |caller| ToPeer::SnapshotChunk("abcd".into(), caller)).await.unwrap();
    call(&again, ToPeer::SnapshotEnd).await.unwrap();
    let installed = std::mem::take(&mut *peer.installed.lock());
    let [(_, files)] = installed.as_slice() else { panic!("{} installed", installed.len()) };
    assert_eq!(files["file"], b"abcd");
}

#[tokio::test]
async fn the_reason_for_a_rejected_snapshot_is_reported_and_kept_until_one_is_accepted() {
    let server = TestServer::start(TestPeer::responsive()).await;
    let (_directory, dir) = snapshot_directory();
    let reported = Arc::new(Mutex::new(Vec::new()));
    let reports = Arc::clone(&reported);
    let peers = peers(FIRST, CLUSTER);
    let on_event = Arc::new(move |_, what| reports.lock().push(what));
    let mut network =
        PeerNetwork::new(Dialers::new(Arc::clone(&peers), Connector::default()), Arc::new(|_| Ok(())), on_event);
    let mut client = network.new_snapshot_client(SERVER_ID, &server.member()).await;
    let vote = Vote::new_committed(3, FIRST);
    let snapshot = Snapshot { meta: meta(), snapshot: dir };
    // A file in place of the directory makes the peer reject the snapshot.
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
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    let (_directory, dir) = snapshot_directory();
    let snapshot = Snapshot { meta: meta(), snapshot: dir };
    let cancel = future::ready(ReplicationClosed::new("no longer the leader"));
    let result = server.client().await.full_snapshot(Vote::new_committed(3, FIRST), snapshot, cancel, option()).await;
    assert!(matches!(result, Err(StreamingError::Closed(_))), "{result:?}");
    assert!(peer.installed.lock().is_empty());
}

/// Offers a snapshot of one file with the content `abcd`.
async fn offer(server: &TestServer) -> Link<ToPeer, Extensible<PeerStatus>> {
    let connection = offer_more(server).await;
    assert_eq!(server.incoming_directories(), 1);
    connection
}

/// As above, but an earlier snapshot's directory may still exist.
async fn offer_more(server: &TestServer) -> Link<ToPeer, Extensible<PeerStatus>> {
    let connection = snapshot_connection(server).await;
    offer_on(&connection).await;
    connection
}

async fn offer_on(connection: &Link<ToPeer, Extensible<PeerStatus>>) {
    let files = vec![SnapshotFile { name: "file".into(), bytes: 4, crc32: crc32fast::hash(b"abcd") }];
    let offer = SnapshotOffer { vote: Vote::new_committed(3, FIRST), meta: meta(), files };
    call(connection, |caller| ToPeer::SnapshotBegin(Box::new(offer), caller)).await.unwrap();
}

async fn snapshot_connection(server: &TestServer) -> Link<ToPeer, Extensible<PeerStatus>> {
    let address = server.address.to_string();
    let mut dialer = Dialer::new(Connector::default(), Identity::Replica(1), Identity::Replica(2), address);
    dialer
        .dial(PeerHello { from: FIRST, to: SERVER_ID, kind: LinkKind::Bulk }, Some(&CLUSTER.parse().unwrap()))
        .await
        .unwrap()
}

async fn assert_rejected<T: std::fmt::Debug>(
    server: &TestServer,
    peer: &TestPeer,
    response: Result<T, PeerError>,
    reason: &str,
) {
    let error = response.unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
    eventually("the received files are deleted", || server.incoming_directories() == 0).await;
    assert!(peer.installed.lock().is_empty());
}

#[tokio::test]
async fn a_snapshot_with_a_corrupt_chunk_is_rejected_and_deleted() {
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    let connection = offer(&server).await;
    call(&connection, |caller| ToPeer::SnapshotChunk("abXd".into(), caller)).await.unwrap();
    let refused = call(&connection, ToPeer::SnapshotEnd).await;
    assert_rejected(&server, &peer, refused, "'file' has 4 bytes with checksum").await;
}

#[tokio::test]
async fn a_snapshot_with_missing_or_extra_bytes_is_rejected() {
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    let connection = offer(&server).await;
    call(&connection, |caller| ToPeer::SnapshotChunk("abc".into(), caller)).await.unwrap();
    let refused = call(&connection, ToPeer::SnapshotEnd).await;
    assert_rejected(&server, &peer, refused, "the transfer ended before the end of 'file'").await;

    let connection = offer(&server).await;
    let refused = call(&connection, |caller| ToPeer::SnapshotChunk("abcde".into(), caller)).await;
    assert_rejected(&server, &peer, refused, "a chunk of 5 bytes, but only 4 bytes remain").await;

    let connection = offer(&server).await;
    let refused = call(&connection, |caller| ToPeer::SnapshotChunk("".into(), caller)).await;
    assert_rejected(&server, &peer, refused, "a chunk of 0 bytes").await;

    let connection = offer(&server).await;
    call(&connection, |caller| ToPeer::SnapshotChunk("abcd".into(), caller)).await.unwrap();
    let refused = call(&connection, |caller| ToPeer::SnapshotChunk("e".into(), caller)).await;
    assert_rejected(&server, &peer, refused, "more bytes than the manifest lists").await;
}

/// The sender has many chunks in flight, and the link must stay open until it has read the reason.
#[tokio::test]
async fn the_steps_after_a_rejected_chunk_are_ignored() {
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    let connection = offer(&server).await;
    let [refused, late] =
        ["abcde", "abcd"].map(|chunk| call(&connection, move |caller| ToPeer::SnapshotChunk(chunk.into(), caller)));
    let end = call(&connection, ToPeer::SnapshotEnd);
    assert_rejected(&server, &peer, refused.await, "a chunk of 5 bytes").await;
    // The peer handles the steps in order, so it has seen the others when it accepts this one.
    offer_on(&connection).await;
    assert!(late.now_or_never().is_none() && end.now_or_never().is_none());
    assert!(peer.installed.lock().is_empty());
}

#[tokio::test]
async fn an_interrupted_transfer_is_deleted() {
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    let connection = offer(&server).await;
    call(&connection, |caller| ToPeer::SnapshotChunk("ab".into(), caller)).await.unwrap();
    drop(connection);
    eventually("the received files are deleted", || server.incoming_directories() == 0).await;
    assert!(peer.installed.lock().is_empty());
}

/// A new attempt can begin before the receiver notices that the previous one has ended.
#[test]
fn unfinished_transfers_have_separate_directories_which_the_next_process_deletes() {
    let root = tempfile::tempdir().unwrap();
    let begin = || {
        let files = vec![SnapshotFile { name: "file".into(), bytes: 4, crc32: 0 }];
        let offer = SnapshotOffer { vote: Vote::new_committed(3, FIRST), meta: meta(), files };
        IncomingSnapshot::begin(root.path(), offer).unwrap()
    };
    let directories = || root.path().read_dir().unwrap().count();
    let _unfinished = [begin(), begin()];
    assert_eq!(directories(), 2);
    snapshot_receive::clear(root.path()).unwrap();
    assert_eq!(directories(), 0);
}

#[tokio::test]
async fn a_manifest_with_a_path_outside_the_directory_is_rejected() {
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    let connection = snapshot_connection(&server).await;
    let files = vec![SnapshotFile { name: "../outside".into(), bytes: 4, crc32: 0 }];
    let offer = SnapshotOffer { vote: Vote::new_committed(3, FIRST), meta: meta(), files };
    let refused = call(&connection, |caller| ToPeer::SnapshotBegin(Box::new(offer), caller)).await;
    assert_rejected(&server, &peer, refused, "../outside").await;
}

#[tokio::test]
async fn a_snapshot_that_does_not_fit_on_the_disk_is_rejected_before_the_transfer() {
    const EXABYTE: u64 = 10_u64.pow(18);
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    for (sizes, needed) in [([u64::MAX, 1], "18446744073710 MB"), ([EXABYTE, 2 * EXABYTE], " 3000000000000 MB needed")]
    {
        let connection = snapshot_connection(&server).await;
        let files = sizes.map(|bytes| SnapshotFile { name: bytes.to_string(), bytes, crc32: 0 }).into();
        let offer = SnapshotOffer { vote: Vote::new_committed(3, FIRST), meta: meta(), files };
        let refused = call(&connection, |caller| ToPeer::SnapshotBegin(Box::new(offer), caller)).await;
        assert_rejected(&server, &peer, refused, needed).await;
    }
}

#[tokio::test]
async fn incomplete_snapshots_are_deleted_at_the_start() {
    // The server shares this thread, so it starts only at the next `await`.
    let server = TestServer::start(TestPeer::responsive()).await;
    for name in ["incoming-7", "lost+found"] {
        std::fs::create_dir(server.incoming.path().join(name)).unwrap();
        std::fs::write(server.incoming.path().join(name).join("file"), b"ab").unwrap();
    }
    snapshot_connection(&server).await;
    assert!(server.incoming_directories() == 1 && server.incoming.path().join("lost+found/file").exists());
}

#[tokio::test]
async fn a_follower_that_rejects_a_heartbeat_stops_and_does_not_confirm_the_leader() {
    let server = TestServer::start(TestPeer { conflict_at: Some(0), ..TestPeer::responsive() }).await;
    let mut client = network(CLUSTER).new_heartbeat_client(SERVER_ID, &server.member()).await;
    let heartbeat = AppendEntriesRequest { entries: Vec::new(), ..append(8) };
    let error = client.stream_append(stream::iter([heartbeat]), option()).await.err().unwrap().to_string();
    assert!(error.contains("has lost entry 7"), "{error}");
    let fault = tokio::time::timeout(WAIT_MAX, server.state.failed()).await.unwrap();
    let lost = "missing entry 7, which it acknowledged to replica 1:";
    assert!(fault.message.contains(lost) && fault.is_untrusted(), "{fault}");
}
