//! Late replies and low-bandwidth links.

use openraft::EntryPayload;
use tokio::task::JoinHandle;

use super::*;
use crate::network::Peers;

/// Proxies each connection, throttled to about 400 KB/s towards the server.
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

/// Sends one heartbeat. The task ends when Raft would get a successful result.
async fn heartbeat(peers: &Arc<Peers>, server: &TestServer) -> JoinHandle<()> {
    let mut client = network_of(peers).new_heartbeat_client(SERVER_ID, &server.member()).await;
    tokio::spawn(async move {
        let results = client.stream_append(stream::iter([commit(7)]), option()).await.unwrap();
        assert_eq!(results.map(Result::unwrap).collect::<Vec<_>>().await, [Ok(Some(log_id(1, 7)))]);
    })
}

#[tokio::test]
async fn an_append_that_takes_longer_than_any_timeout_arrives_over_one_connection() {
    let server = TestServer::start(TestPeer::responsive()).await;
    let mut network = network(CLUSTER);
    let mut client = network.new_client(SERVER_ID, &narrow_link(&server).await).await;
    let results = client.stream_append(stream::iter([append(1), large(2)]), option()).await.unwrap();
    assert_eq!(results.map(|result| result.unwrap().unwrap().unwrap().index).collect::<Vec<_>>().await, [1, 2]);
}

#[tokio::test]
async fn a_link_that_arrives_late_does_not_hide_the_progress_on_the_one_in_use() {
    let server = TestServer::start(TestPeer::responsive()).await;
    let mut network = network(CLUSTER);
    let mut client = network.new_client(SERVER_ID, &narrow_link(&server).await).await;
    client.append_entries(append(1), option()).await.unwrap().unwrap();
    let _late = snapshot_connection(&server).await;
    let sending = tokio::spawn(async move { client.append_entries(large(2), option()).await });
    eventually("the follower sees the append arrive", || server.peers.is_receiving(FIRST)).await;
    sending.abort();
}

#[tokio::test]
async fn a_late_reply_counts_for_its_own_heartbeat_and_not_for_later_ones() {
    let peer = TestPeer::paused();
    let server = TestServer::start(peer.clone()).await;
    let peers = peers(FIRST, CLUSTER);
    let sending = heartbeat(&peers, &server).await;
    peer.wait_for_started(1).await;
    let between = Instant::now();
    peer.wait_for_started(3).await;
    assert!(!sending.is_finished(), "Raft gets no result before the follower replies");
    peer.responses.add_permits(1);
    sending.await.unwrap();
    let follower = peers.get(SERVER_ID);
    assert!(follower.state().acknowledged(1).unwrap().sent < between);
    assert!(follower.state().acknowledged(2).is_none());
}

#[tokio::test]
async fn a_read_does_not_wait_for_the_reply_to_an_earlier_heartbeat() {
    let peer = TestPeer::paused();
    let server = TestServer::start(peer.clone()).await;
    let mut peers = peers(FIRST, CLUSTER);
    Arc::get_mut(&mut peers).unwrap().heartbeat_interval = 2 * WAIT_MAX;
    let _sending = heartbeat(&peers, &server).await;
    peer.wait_for_started(1).await;
    peers.heartbeat_wanted.notify_waiters();
    peer.wait_for_started(2).await;
}
