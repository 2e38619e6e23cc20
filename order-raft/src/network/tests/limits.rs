//! Data that exceeds a peer link limit is deferred or rejected.

use super::*;
use crate::network::{
    append::PIPELINE_APPENDS_MAX,
    server::{CALLS_IN_FLIGHT_MAX, LINKS_MAX},
    snapshot_send::{CHUNK_BYTES, CHUNKS_IN_FLIGHT_MAX, SNAPSHOT_CHUNK_BYTES_MAX},
};

#[tokio::test]
async fn appends_are_pipelined_and_reach_the_follower_in_order() {
    let count = 2 * PIPELINE_APPENDS_MAX + 1;
    let all = Vec::from_iter(1..=count as u64);
    let peer = TestPeer::paused();
    let server = TestServer::start(peer.clone()).await;
    let mut client = server.client().await;
    let responses = client.stream_append(stream::iter((1..=count as u64).map(append)), option()).await.unwrap();
    let collecting = responses.map(|response| response.unwrap().unwrap().unwrap().index).collect::<Vec<_>>();
    let following = async {
        assert_eq!(peer.wait_for_started(PIPELINE_APPENDS_MAX).await, all[..PIPELINE_APPENDS_MAX]);
        peer.responses.add_permits(count);
        peer.wait_for_started(count).await
    };
    assert_eq!(tokio::join!(collecting, following), (all.clone(), all));
}

#[tokio::test]
async fn calls_beyond_the_limit_of_a_link_wait_and_start_in_order() {
    let count = 2 * CALLS_IN_FLIGHT_MAX + 1;
    let all = Vec::from_iter(1..=count as u64);
    let peer = TestPeer::paused();
    let server = TestServer::start(peer.clone()).await;
    let link = snapshot_connection(&server).await;
    let send =
        |index| call(&link, move |caller| ToPeer::Append { request: append(index), lease: Duration::ZERO, caller });
    let replies: Vec<_> = all.iter().copied().map(send).collect();
    assert_eq!(peer.wait_for_started(CALLS_IN_FLIGHT_MAX).await, all[..CALLS_IN_FLIGHT_MAX]);
    peer.responses.add_permits(count);
    assert_eq!(peer.wait_for_started(count).await, all);
    for reply in replies {
        assert!(reply.await.unwrap().response.is_ok());
    }
}

#[tokio::test]
async fn one_link_too_many_is_refused() {
    let server = TestServer::start(TestPeer::responsive()).await;
    let mut links = Vec::new();
    for _ in 0..LINKS_MAX {
        links.push(snapshot_connection(&server).await);
    }
    let mut dialer =
        Dialer::new(Connector::default(), Identity::Replica(1), Identity::Replica(2), server.address.to_string());
    let hello = PeerHello { from: FIRST, to: SERVER_ID, kind: LinkKind::Control };
    let error = dialer.dial(hello, Some(&CLUSTER.parse().unwrap())).await.map(drop).unwrap_err().to_string();
    assert!(error.contains("too many peers are connected"), "{error}");
    let error = server.client().await.append_entries(append(1), option()).await.unwrap_err().to_string();
    assert!(error.contains("too many peers are connected"), "{error}");
}

#[tokio::test]
async fn a_snapshot_of_more_chunks_than_may_be_in_flight_arrives_as_it_was_sent() {
    let sizes = [("a", 0), ("b", (CHUNKS_IN_FLIGHT_MAX + 1) * CHUNK_BYTES + 1), ("c", CHUNK_BYTES), ("d", 1), ("e", 0)];
    assert_snapshot_arrives(sizes).await;
    // An empty last file would arrive even if the sender stopped before it.
    assert_snapshot_arrives([("a", 1), ("b", 2)]).await;
}

/// Sends a snapshot of files with these names and sizes.
async fn assert_snapshot_arrives<const FILES: usize>(sizes: [(&str, usize); FILES]) {
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    let directory = tempfile::TempDir::new().unwrap();
    // No two chunks are equal, because the length of this pattern is prime.
    let pattern = Vec::from_iter(0..251_u8);
    let sent = BTreeMap::from(
        sizes.map(|(name, bytes)| (name.to_owned(), pattern.repeat(bytes / pattern.len() + 1)[..bytes].to_vec())),
    );
    sent.iter().for_each(|(name, content)| std::fs::write(directory.path().join(name), content).unwrap());
    let vote = Vote::new_committed(3, FIRST);
    let snapshot = Snapshot { meta: meta(), snapshot: SnapshotDir { path: directory.path().into() } };
    let response = server.client().await.full_snapshot(vote, snapshot, future::pending(), option()).await.unwrap();
    assert_eq!(response.vote, vote);
    assert!(*peer.installed.lock() == [(meta(), sent)]);
    eventually("the received files are deleted", || server.incoming_directories() == 0).await;
}

#[tokio::test]
async fn a_chunk_that_is_too_large_is_refused() {
    let peer = TestPeer::responsive();
    let server = TestServer::start(peer.clone()).await;
    let link = snapshot_connection(&server).await;
    let files = vec![SnapshotFile { name: "file".into(), bytes: 3 * SNAPSHOT_CHUNK_BYTES_MAX as u64, crc32: 0 }];
    let offer = Box::new(SnapshotOffer { vote: Vote::new_committed(3, FIRST), meta: meta(), files });
    call(&link, |caller| ToPeer::SnapshotBegin(offer, caller)).await.unwrap();
    let send = |bytes| call(&link, move |caller| ToPeer::SnapshotChunk(vec![0; bytes].into(), caller));
    send(SNAPSHOT_CHUNK_BYTES_MAX).await.unwrap();
    let bytes = SNAPSHOT_CHUNK_BYTES_MAX + 1;
    assert_rejected(&server, &peer, send(bytes).await, &format!("received a chunk of {bytes} bytes")).await;
}
