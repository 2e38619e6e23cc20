//! What a follower must have recorded before it passes a message to Raft.

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

/// Otherwise the follower could acknowledge an append without reporting the lease it backs to the next leader.
#[tokio::test]
async fn a_promise_is_recorded_before_raft_sees_the_append() {
    let peer = TestPeer::paused();
    let server = TestServer::start(peer.clone()).await;
    let link = snapshot_connection(&server).await;
    let sent_at = server.peers.clock.now();
    let _reply = call(&link, |caller| ToPeer::Append { request: append(1), lease: HOUR, caller });
    peer.wait_for_started(1).await;
    assert!(server.peers.promises.lock().remaining_before(2, sent_at) >= HOUR);
}

/// Until Raft has seen the new term, the old leader can still get promises.
#[tokio::test]
async fn promises_to_earlier_leaders_are_read_after_raft_has_seen_the_new_term() {
    let peer = TestPeer::paused();
    let server = TestServer::start(peer.clone()).await;
    let link = snapshot_connection(&server).await;
    let request = AppendEntriesRequest { vote: Vote::new_committed(2, FIRST), ..append(1) };
    let reply = call(&link, |caller| ToPeer::Append { request, lease: Duration::ZERO, caller });
    peer.wait_for_started(1).await;
    server.peers.promises.lock().give(1, HOUR, server.peers.clock.now());
    peer.responses.add_permits(1);
    assert!(reply.await.unwrap().earlier_leases > HOUR / 2);
}

/// Raft purges its log after the installation, and these files are then the only copy.
#[test]
fn a_received_snapshot_is_synced_before_it_counts_as_complete() {
    let directory = tempfile::TempDir::new().unwrap();
    let files = vec![SnapshotFile { name: "file".into(), bytes: 0, crc32: 0 }];
    let offer = SnapshotOffer { vote: Vote::new_committed(3, FIRST), meta: meta(), files };
    let incoming = IncomingSnapshot::begin(directory.path(), offer).unwrap();
    let own = directory.path().read_dir().unwrap().next().unwrap().unwrap().path();
    // The sync cannot open this link. The verification would reject it too, but as invalid data.
    std::os::unix::fs::symlink("nowhere", own.join("link")).unwrap();
    assert_eq!(incoming.finish().unwrap_err().kind(), std::io::ErrorKind::NotFound);
}
