//! When a leader hands over, and when a follower leaves its leader alone.

use bazaar_protocol::status::events::{EventDetails, TransferCause};
use bazaar_runtime::{
    CallError,
    link::Dialer,
    security::tls::{self, Connector},
};
use openraft::EntryPayload;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, copy},
    net::TcpStream,
};

use super::*;
use crate::network::messages::{LinkKind, PeerHello, ToPeer};

#[tokio::test]
async fn a_leader_whose_disk_is_full_hands_over() {
    let cluster = Cluster::start(2).await;
    let replica = &cluster.replica;
    let cause = || {
        replica.events.all().into_iter().find_map(|event| match event.details {
            EventDetails::Transferring { cause, .. } => Some(cause),
            _ => None,
        })
    };
    wait_until("the leader hands over", || {
        // The replica keeps replacing this value with what it measures on the real disk.
        *replica.condition.room.lock() = Room::Reserve;
        cause().is_some()
    })
    .await;
    assert_eq!(cause(), Some(TransferCause::FullDisk));
}

#[tokio::test]
async fn a_stopping_leader_tries_a_second_successor_if_the_first_has_just_gone_silent() {
    let cluster = Cluster::start(2).await;
    let node = &cluster.node;
    for follower in &cluster.followers {
        assert!(node.view.responds_within(WAIT_MAX, follower.id).await);
    }
    wait_until("both followers could take over", || {
        let report = node.view.raft_metrics();
        let could_lead = |id| node.transfers.is_fit_to_lead(&report, id) && lag_entries(&report, id) == Some(0);
        cluster.followers.iter().all(|follower| could_lead(follower.id))
    })
    .await;
    // Among equals, the highest id is the first choice.
    cluster.followers[1].respond_to(RespondsTo::Nothing);
    in_time(node.transfers.transfer_leadership(TransferCause::Stop)).await.unwrap_err();

    // A fake cannot lead, so each attempt ends with a failure that names its successor.
    let failure = |details| match details {
        EventDetails::TransferFailed { reason } => Some(reason),
        _ => None,
    };
    let failures: Vec<String> = cluster.replica.events.all().into_iter().filter_map(|it| failure(it.details)).collect();
    assert_eq!(failures.len(), 2, "{failures:?}");
    assert!(failures[0].starts_with("replica 2 ") && failures[0].ends_with("is not responding"), "{failures:?}");
    assert!(failures[1].starts_with("replica 1 "), "{failures:?}");
}

/// The response to the first request may have been lost.
#[tokio::test]
async fn a_transfer_that_is_repeated_at_the_former_leader_succeeds() {
    let cluster = Cluster::start(0).await;
    let _leader = cluster.follow("unused:1").await;
    let url = format!("http://{}/admin/transfer", cluster.config.replica(LEADER).unwrap().admin);
    let transfer = async |to: ReplicaId| Caller::new().post_json::<Value>(&url, &json!({"to": to}), WAIT_MAX).await;
    assert_eq!(transfer(1).await.unwrap(), json!({"data": {"to": 1}}));
    let other = transfer(LEADER).await;
    assert!(matches!(&other, Err(CallError::Api(error)) if error.kind == ErrorKind::NotLeader), "{other:?}");
}

/// Proxies one connection to `target`, and passes only the first `bytes` in that direction. Returns its address.
async fn congested_link(target: String, bytes: u64) -> String {
    let listener = listen().await;
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (requests, mut client) = listener.accept().await.unwrap().0.into_split();
        let (mut replies, mut server) = TcpStream::connect(target).await.unwrap().into_split();
        let mut requests = requests.take(bytes);
        let _ = tokio::join!(copy(&mut requests, &mut server), copy(&mut replies, &mut client));
    });
    address
}

/// No heartbeat arrives here, as on a link where they queue behind the packets of the append.
#[tokio::test]
async fn a_follower_stops_its_election_timer_while_a_large_append_is_arriving() {
    const APPEND_BYTES: usize = 200_000;
    let cluster = Cluster::start(0).await;
    let view = &cluster.node.view;
    let _leader = cluster.follow("unused:1").await;
    // Recent progress holds the timer too.
    *view.peers.progress_at.lock() = None;
    let timer_runs = || view.raft.runtime_config().is_elect_enabled();
    wait_until("the timer runs", timer_runs).await;

    let leader = RaftId::initial(1);
    let target = cluster.config.replica(LEADER).unwrap().peers.to_string();
    let address = congested_link(target, APPEND_BYTES as u64 / 2).await;
    let mut dialer =
        Dialer::new(Connector::default(), tls::Identity::Replica(1), tls::Identity::Replica(LEADER), address);
    let hello = PeerHello { from: leader, to: view.raft_id(), kind: LinkKind::Bulk };
    let link = dialer.dial(hello, Some(&CLUSTER.parse().unwrap())).await.unwrap();
    let term = view.status().term;
    let mut entry = blank(term, 1);
    entry.payload = EntryPayload::Normal(LogCommand { bytes: vec![7; APPEND_BYTES].into(), context: None });
    let vote = Vote::new_committed(term, leader);
    let request = AppendEntriesRequest { vote, prev_log_id: None, entries: vec![entry], leader_commit: None };
    let _reply = link.call(move |caller| ToPeer::Append { request, lease: Duration::ZERO, caller }, None);
    wait_until("the timer is held", || !timer_runs()).await;
}
