//! Admission control: when a leader rejects requests, and which outcome it reports.

use std::{future::poll_fn, pin::pin, task::Poll};

use bazaar_protocol::{internal::ClientHello, query::OrderByNumber, status::events::TransferCause};
use bazaar_runtime::{
    CallError,
    link::Dialer,
    security::tls::{self, Connector},
};
use bazaar_shop::operation::NewBasket;

use super::{quorum::despite_late_responses, *};
use crate::state_machine::tests::key;

/// The state machine assumes valid operations, so an invalid one in the log could stop every replica.
#[tokio::test]
async fn one_invalid_operation_keeps_the_whole_call_out_of_the_log() {
    let cluster = Cluster::start(0).await;
    cluster.release(u64::MAX);
    let empty = Operation::Basket(NewBasket {
        key: key("empty"),
        lines: Vec::new(),
        account: None,
        is_account_implied: false,
        reference: None,
        hold_seconds: None,
    });
    let refusal = ApiError::from(empty.validate().unwrap_err()).with_outcome(CommitStatus::NotApplied);
    let before = cluster.replica.log.bounds();
    for position in 0..=2 {
        let mut operations = vec![buy(1), buy(2)];
        operations.insert(position, empty.clone());
        assert_eq!(in_time(cluster.node.submit(operations)).await, Err(refusal.clone()), "at {position}");
    }
    assert_eq!(cluster.replica.log.bounds(), before);
}

#[tokio::test]
async fn a_leader_that_transfers_leadership_gives_no_trade_read_lease_or_backup_until_it_has_given_up() {
    let cluster = Cluster::start(2).await;
    let node = &cluster.node;
    cluster.release(u64::MAX);
    let successor = &cluster.followers[0];
    cluster.wait_for_catch_up(successor.id).await;
    successor.respond_to(RespondsTo::Heartbeats);
    cluster.write(vec![buy(1)]).await;
    // The transfer waits for the successor to store that entry. It is not polled any further, so it never times out.
    // An attempt ends early only if the successor responded late.
    let transfer = in_time(async {
        loop {
            let mut attempt = Box::pin(node.transfers.transfer_to(successor.id, TransferCause::Request));
            let has_begun = poll_fn(|context| match attempt.as_mut().poll(context) {
                Poll::Pending if node.transfers.running.successor(node.status().term).is_none() => Poll::Pending,
                polled => Poll::Ready(polled.is_pending()),
            });
            if has_begun.await {
                return Some(attempt);
            }
        }
    })
    .await;

    let text = "the leader is transferring its leadership to replica 1; try again";
    let refusal = ApiError::new(ErrorKind::NoLeader, text).with_leader(Some(1));
    assert_eq!(node.query(OrderByNumber(1)).await, Err(refusal.clone()));
    let url = format!("http://{}/readyz", cluster.config.replica(LEADER).unwrap().service);
    let Err(CallError::Api(unready)) = Caller::new().get_json::<()>(&url, WAIT_MAX).await else {
        panic!("it is ready")
    };
    assert_eq!((unready.kind, &*unready.message, unready.outcome), (ErrorKind::NoLeader, text, None));
    assert_eq!(node.submit(vec![buy(2)]).await, Err(refusal.with_outcome(CommitStatus::NotApplied)));
    assert_eq!(grant(node, node.view.peers.clock.now()), None);
    let url = format!("http://{}/admin/backup", cluster.config.replica(LEADER).unwrap().admin);
    let backup = Caller::new().post(url).send().await.unwrap();
    assert_eq!(backup.status(), 503);
    assert!(backup.text().await.unwrap().contains(text));
    let second = async || node.transfers.transfer_to(cluster.followers[1].id, TransferCause::Request).await;
    let text = "replica 2 cannot take over: another leadership transfer is in progress";
    assert_eq!(despite_late_responses(second).await, Err(ApiError::new(ErrorKind::TransferFailed, text)));

    drop(transfer);
    assert_eq!(order_numbers(&in_time(node.submit(vec![buy(3)])).await.unwrap().decisions), [2]);
}

/// Replicas started from their old directories after a restore would sell the same units twice.
#[tokio::test]
async fn a_leader_does_not_serve_if_the_catalog_belongs_to_a_later_restore() {
    let cluster = Cluster::start(0).await;
    let node = &cluster.node;
    let address = cluster.config.replica(LEADER).unwrap().service.to_string();
    let admit_after_call = async |named: &str| loop {
        let from = tls::Identity::Catalog;
        let to = tls::Identity::Replica(LEADER);
        let mut dialer = Dialer::new(Connector::default(), from, to, address.clone());
        let refused = dialer
            .dial(ClientHello { wants_status: false }, Some(&named.parse().unwrap()))
            .await
            .map(drop)
            .unwrap_err();
        assert!(refused.to_string().contains(&format!("belongs to cluster {CLUSTER}, not to {named}")), "{refused}");
        let admitted = node.admit().map(drop);
        let is_ready = cluster.replica.reporter.report().ready;
        // The call is only remembered briefly, so retry in case the machine stalls.
        if node.claims.expected().as_deref() == Some(named) {
            assert_eq!(is_ready, admitted.is_ok());
            return admitted;
        }
    };
    for earlier in ["bazaar-1", "restored-a"] {
        assert_eq!(in_time(admit_after_call(earlier)).await, Ok(()), "{earlier}");
    }
    let text = format!("the replicas have no data for the catalog's cluster restored-f; {LOST_CLUSTER_HINT}");
    let refusal = ApiError::new(ErrorKind::NoLeader, text).with_outcome(CommitStatus::NotApplied);
    assert_eq!(in_time(admit_after_call("restored-f")).await, Err(refusal));
}

#[tokio::test]
async fn a_trade_that_waits_when_the_replica_stops_has_an_unknown_outcome() {
    let cluster = Cluster::start(0).await;
    let node = Arc::clone(&cluster.node);
    let mut traded = pin!(node.submit(vec![buy(1)]));
    tokio::select! {
        early = &mut traded => panic!("the response did not wait for its release: {early:?}"),
        () = wait_until("the trade is applied", || cluster.state.totals().orders == 1) => {}
    }
    drop(cluster);
    let error = in_time(traded).await.unwrap_err();
    assert_eq!((error.kind, error.outcome), (ErrorKind::OutcomeUnknown, Some(CommitStatus::Unknown)));
    assert!(error.message.contains("the replica is stopping"), "{error}");
}

/// Another replica may still have the entry, and commit it as a later leader (Raft paper, figure 8).
#[tokio::test]
async fn a_trade_whose_entry_the_next_leader_overwrites_has_an_unknown_outcome() {
    let cluster = Cluster::start(2).await;
    (0..2).for_each(|follower| cluster.stall(follower));
    let error = cluster.overwrite_entry_of(cluster.node.submit(vec![buy(1)])).await.unwrap_err();
    assert_eq!((error.kind, error.outcome), (ErrorKind::OutcomeUnknown, Some(CommitStatus::Unknown)));
    assert!(error.message.contains("the leader changed"), "{error}");
}

/// A hold could otherwise get a deadline that has already passed.
#[tokio::test]
async fn after_a_jump_of_its_clock_a_leader_takes_no_trade_without_a_new_reading() {
    let cluster = Cluster::start(0).await;
    let node = &cluster.node;
    cluster.release(u64::MAX);
    let before = cluster.replica.log.bounds();
    let arrived = Instant::now();
    let mut traded = pin!(node.submit(vec![buy(1)]));
    // The node keeps discarding these old readings because they are not from members.
    let with_old_readings = poll_fn(|context| {
        for replica in [1, 2] {
            node.clock.heard(replica, bazaar_shop::Timestamp::from_millis(0), arrived);
        }
        traded.as_mut().poll(context)
    });
    let text = "the leader's clock jumped, and no other replica has reported its time; try again";
    let refusal = ApiError::new(ErrorKind::NoQuorum, text).with_outcome(CommitStatus::NotApplied);
    assert_eq!(in_time(with_old_readings).await, Err(refusal));
    assert_eq!(cluster.replica.log.bounds(), before);
}

#[tokio::test]
async fn a_trade_that_arrives_after_the_proposer_has_stopped_is_not_applied() {
    let mut cluster = Cluster::start(0).await;
    cluster.stop_jobs().await;
    let refusal = ApiError::new(ErrorKind::NoLeader, "this replica is stopping; try again");
    assert_eq!(in_time(cluster.node.submit(vec![buy(1)])).await, Err(refusal.with_outcome(CommitStatus::NotApplied)));
}

/// The key may have traded, so the response must not be that there is no space.
#[tokio::test]
async fn a_leader_without_space_decides_nothing_if_it_cannot_read_the_outcome_of_a_key() {
    let cluster = Cluster::start(1).await;
    cluster.release(cluster.write(vec![buy(1)]).await.log_index);
    cluster.fill_disks(&[&cluster.followers[0]]).await;
    cluster.fail_outcome_reads();
    let before = cluster.replica.log.bounds();
    let refusal = ApiError::new(ErrorKind::NoLeader, "the leader has changed or failed; try again");
    assert_eq!(in_time(cluster.node.submit(vec![buy(1)])).await, Err(refusal.with_outcome(CommitStatus::NotApplied)));
    assert_eq!(cluster.replica.log.bounds(), before);
}
