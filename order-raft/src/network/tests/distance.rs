//! Late replies and narrow links.

use openraft::EntryPayload;

use super::*;
use crate::{network::PeerClient, raft::log_store::test_entries::blank};

/// Relays each connection with about 400 KB per second towards the server.
async fn narrow_link(server: &TestServer) -> Member {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = server.address;
    let member = Member { peers: listener.local_addr().unwrap().to_string(), ..Member::default() };
    let relay = move |stream: TcpStream| async move {
        let (mut requests, mut client) = stream.into_split();
        let (mut replies, mut server) = TcpStream::connect(target).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut replies, &mut client).await });
        let mut piece = [0; 4_000];
        while let Ok(bytes @ 1..) = requests.read(&mut piece).await {
            server.write_all(&piece[..bytes]).await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(relay(stream));
        }
    });
    member
}

fn large(index: u64) -> AppendEntriesRequest<TypeConfig> {
    let mut request = append(index);
    request.entries[0].payload = EntryPayload::Normal(LogCommand { bytes: vec![7; 1_400_000].into(), context: None });
    request
}

/// The matched index after one request, or else the reason.
async fn send(client: &mut PeerClient, request: AppendEntriesRequest<TypeConfig>) -> Result<u64, String> {
    let mut results =
        client.stream_append(stream::iter([request]), option()).await.map_err(|error| error.to_string())?;
    Ok(results.next().await.unwrap().unwrap().map_err(|rejection| rejection.to_string())?.unwrap().index)
}

#[tokio::test]
async fn an_append_that_takes_longer_than_any_timeout_arrives_over_one_connection() {
    let server = TestServer::start(TestPeer::answering()).await;
    let mut network = network(CLUSTER);
    let mut client = network.new_client(SERVER_ID, &narrow_link(&server).await).await;
    let results = client.stream_append(stream::iter([append(1), large(2)]), option()).await.unwrap();
    assert_eq!(results.map(|result| result.unwrap().unwrap().unwrap().index).collect::<Vec<_>>().await, [1, 2]);
}

#[tokio::test]
async fn a_late_reply_counts_for_its_own_heartbeat_and_not_for_later_ones() {
    let peer = TestPeer::paused();
    let server = TestServer::start(peer.clone()).await;
    let peers = peers(FIRST, CLUSTER);
    let mut client = network_of(&peers).new_heartbeat_client(SERVER_ID, &server.member()).await;
    assert!(send(&mut client, commit(7)).await.unwrap_err().contains("no answer within"));
    let between = Instant::now();
    assert!(send(&mut client, commit(7)).await.unwrap_err().contains("no answer within"));
    peer.wait_for_started(2).await;
    peer.answers.add_permits(1);
    let follower = peers.get(SERVER_ID);
    eventually("the first reply counts", || follower.state().acknowledged(1).is_some()).await;
    assert_eq!(send(&mut client, commit(7)).await, Ok(7));
    assert!(follower.state().acknowledged(1).unwrap().sent < between);
    assert!(follower.state().acknowledged(2).is_none());
}

#[tokio::test]
async fn a_new_leader_skips_only_entries_that_its_voter_is_known_to_have() {
    for (log_end, term, sent) in
        [(log_id(1, 6), 3, vec![7]), (log_id(0, 6), 3, vec![1, 5]), (log_id(1, 6), 4, vec![1, 5])]
    {
        let peer = TestPeer { log_end: Some(log_end), ..TestPeer::answering() };
        let server = TestServer::start(peer.clone()).await;
        let mut client = server.client().await;
        client.vote(VoteRequest::new(Vote::new(3, FIRST), Some(log_id(1, 8))), option()).await.unwrap();
        for (first, last) in [(1, 4), (5, 8)] {
            let entries = (first..=last).map(|index| blank(1, index)).collect();
            let request = AppendEntriesRequest { vote: Vote::new_committed(term, FIRST), entries, ..append(first) };
            assert_eq!(send(&mut client, request).await, Ok(last));
        }
        assert_eq!(*peer.started.borrow(), sent);
    }
}

#[tokio::test]
async fn large_entries_are_not_sent_to_a_follower_that_has_them_or_would_reject_them() {
    let conflict = StreamAppendError::<TypeConfig>::Conflict(log_id(1, 4)).to_string();
    for (conflict_at, matched) in [(None, Ok(5)), (Some(0), Err(conflict))] {
        let peer = TestPeer { conflict_at, ..TestPeer::answering() };
        let server = TestServer::start(peer.clone()).await;
        assert_eq!(send(&mut server.client().await, large(5)).await, matched);
        assert_eq!(*peer.started.borrow(), [0, 0]);
    }
}

#[tokio::test]
async fn large_entries_are_sent_to_a_follower_whose_log_ends_just_before_them() {
    let peer = TestPeer { lacks: Some(log_id(1, 5)), ..TestPeer::answering() };
    let server = TestServer::start(peer.clone()).await;
    assert_eq!(send(&mut server.client().await, large(5)).await, Ok(5));
    assert_eq!(*peer.started.borrow(), [0, 0, 5]);
}
