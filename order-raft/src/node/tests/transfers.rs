//! The steps and the outcomes of a planned leadership transfer.

use std::pin::pin;

use bazaar_protocol::{
    api::MemberChange,
    status::events::{EventDetails, TransferCause},
};
use futures::poll;

use super::*;
use crate::raft::{data_dir::Part, fault::Fault};

fn failed(text: &str) -> Result<(), ApiError> {
    Err(ApiError::new(ErrorKind::TransferFailed, text))
}

impl Cluster {
    /// The follower at this zero-based index reports that it has committed an entry as the leader of `term`.
    fn claim_term(&self, follower: usize, term: u64) {
        let peers = self.measurements_of(follower);
        *peers.leads_term.lock() = Some(term);
        peers.lost_leader.send_modify(|_| {});
    }

    /// Starts a new term, in which the followers acknowledge everything and claim nothing.
    async fn reset_transfers(&self) {
        for follower in &self.followers {
            follower.respond_to(RespondsTo::All);
            *follower.peers.leads_term.lock() = None;
        }
        self.lead_again().await;
        self.wait_for_statuses().await;
    }

    /// Writes an entry that the first follower does not acknowledge.
    async fn outrun_first(&self) {
        let view = &self.node.view;
        let id = self.followers[0].id;
        self.stall(0);
        self.write(Vec::new()).await;
        let lags = || lag_entries(&view.raft_metrics(), id) == Some(1) && view.peers.get(id).status().is_some();
        wait_until("the follower lags", lags).await;
    }
}

/// Waits for a `step` of a `transfer`, which must not end meanwhile.
async fn during<T>(transfer: Pin<&mut impl Future<Output: Debug>>, step: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        early = transfer => panic!("the transfer has ended early: {early:?}"),
        result = step => result,
    }
}

/// The cases share a cluster, because starting one takes longer than all of them.
#[tokio::test]
async fn a_transfer_ends_with_the_outcome_of_the_next_election() {
    let cluster = Cluster::with_successors().await;
    a_transfer_stops_trades_waits_for_the_log_and_ends_when_the_successor_leads_a_later_term(&cluster).await;
    cluster.reset_transfers().await;
    a_transfer_fails_if_the_successor_is_far_slower_or_an_election_intervenes(&cluster).await;
    cluster.reset_transfers().await;
    a_stopping_leader_asks_a_fit_follower_that_responds_and_accepts_any_successor(&cluster).await;
    cluster.reset_transfers().await;
    a_leader_that_is_to_be_removed_only_hands_over(&cluster).await;
    cluster.reset_transfers().await;
    a_transfer_fails_without_waiting_for_its_timeouts_if_raft_stops(&cluster).await;
}

async fn a_transfer_stops_trades_waits_for_the_log_and_ends_when_the_successor_leads_a_later_term(cluster: &Cluster) {
    let node = &cluster.node;
    let term = node.status().term;
    let successor = &cluster.followers[0];
    cluster.claim_term(1, term);
    cluster.wait_for_statuses().await;
    cluster.outrun_first().await;

    let mut transfer = pin!(node.transfers.transfer_to(successor.id, TransferCause::Request));
    during(transfer.as_mut(), wait_until("the transfer starts", || !cluster.transfer_events().is_empty())).await;
    assert_eq!(node.admit().unwrap_err().message, "the leader is transferring its leadership to replica 1; try again");
    assert_eq!(during(transfer.as_mut(), cluster.successor_in_raft()).await, None, "it would reject the transfer");
    successor.respond_to(RespondsTo::All);
    during(transfer.as_mut(), cluster.wait_for_catch_up(successor.id)).await;
    assert_eq!(during(transfer.as_mut(), cluster.successor_in_raft()).await, Some(1));
    cluster.claim_term(0, term + 1);
    assert_eq!(in_time(transfer).await, Ok(()));
    assert_eq!(cluster.transfer_events(), [EventDetails::transferring(1, TransferCause::Request)]);
}

async fn a_transfer_fails_if_the_successor_is_far_slower_or_an_election_intervenes(cluster: &Cluster) {
    let node = &cluster.node;
    let successor = &cluster.followers[0];
    let earlier = cluster.transfer_events().len();
    let start = || node.transfers.transfer_to(successor.id, TransferCause::Request);
    *successor.peers.sync_time.lock() = Duration::from_millis(2 * HOUR_MS);
    cluster.wait_for_statuses().await;
    let reason = "replica 1 cannot take over: its disk takes 7200000 ms per fsync";
    assert_eq!(in_time(start()).await, failed(reason));
    assert_eq!(cluster.transfer_events()[earlier..], [EventDetails::TransferFailed { reason: reason.into() }]);

    // The successor responds in the old term, but the transfer notices that only in the new one.
    *successor.peers.sync_time.lock() = WAIT_MAX;
    cluster.wait_for_statuses().await;
    let mut transfer = pin!(start());
    assert!(poll!(transfer.as_mut()).is_pending());
    assert!(node.view.responds_within(WAIT_MAX, successor.id).await);
    cluster.depose().await;
    assert_eq!(in_time(transfer).await, failed("replica 1 cannot take over: an election took place in the meantime"));

    // This replica wins an election while it waits for a successor that never gets the whole log.
    cluster.lead_again().await;
    cluster.wait_for_statuses().await;
    cluster.outrun_first().await;
    let mut transfer = pin!(start());
    during(transfer.as_mut(), wait_until("the transfer starts", || cluster.transfer_events().len() == earlier + 3))
        .await;
    cluster.lead_again().await;
    assert_eq!(in_time(transfer).await, failed("replica 1 did not take over; replica 9 was elected instead"));
    assert_eq!(cluster.successor_in_raft().await, None, "the new term is not given away");
}

async fn a_stopping_leader_asks_a_fit_follower_that_responds_and_accepts_any_successor(cluster: &Cluster) {
    let Replica { transfers, log, frontends, events, .. } = &*cluster.replica;
    let earlier = cluster.transfer_events().len();
    let deaf = Transfers {
        view: cluster.view_with(|config| config.raft.leader_silence_ms = 0),
        log: log.clone(),
        frontends: Arc::clone(frontends),
        events: Arc::clone(events),
        running: Default::default(),
    };
    assert_eq!(deaf.transfer_leadership(TransferCause::Stop).await, failed("no other voter is responding"));
    assert!(!deaf.is_fit_to_lead(&cluster.node.view.raft_metrics(), RaftId::initial(1)));

    cluster.condition_of(1).corruption_in(Part::Log).note(Fault::corrupt("a bit"));
    cluster.claim_term(1, cluster.node.status().term + 1);
    cluster.wait_for_statuses().await;
    assert_eq!(in_time(transfers.transfer_leadership(TransferCause::Stop)).await, Ok(()));
    let reason = "replica 1 did not take over; replica 2 was elected instead".into();
    let one_attempt = [EventDetails::transferring(1, TransferCause::Stop), EventDetails::TransferFailed { reason }];
    assert_eq!(cluster.transfer_events()[earlier..], one_attempt);

    cluster.depose().await;
    assert_eq!(transfers.transfer_leadership(TransferCause::Stop).await, Ok(()), "a follower has nothing to hand over");
    assert_eq!(cluster.transfer_events()[earlier..], one_attempt);
}

async fn a_leader_that_is_to_be_removed_only_hands_over(cluster: &Cluster) {
    let before = cluster.replica.log.bounds();
    cluster.claim_term(1, cluster.node.status().term + 1);
    cluster.wait_for_statuses().await;
    let error = cluster.change(MemberChange::Remove { id: LEADER }).await.unwrap_err();
    let text = "replica 9 transferred its leadership; send the request to the new leader";
    assert_eq!((error.kind, &*error.message), (ErrorKind::NotLeader, text));
    assert_eq!(cluster.replica.log.bounds(), before);
}

async fn a_transfer_fails_without_waiting_for_its_timeouts_if_raft_stops(cluster: &Cluster) {
    let node = &cluster.node;
    let earlier = cluster.transfer_events().len();
    cluster.outrun_first().await;
    let mut transfer = pin!(node.transfers.transfer_to(cluster.followers[0].id, TransferCause::Request));
    during(transfer.as_mut(), wait_until("the transfer starts", || cluster.transfer_events().len() > earlier)).await;
    in_time(node.view.raft.shutdown()).await.unwrap();
    let error = in_time(transfer).await.unwrap_err();
    assert!(error.kind == ErrorKind::TransferFailed && error.message.contains("has not taken over"), "{error}");
}
