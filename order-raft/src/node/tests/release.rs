//! Every response waits until the entries it reflects are released (lease rule R5).

use std::pin::pin;

use bazaar_protocol::{
    MonotonicTime,
    query::{FindOrders, OrderByNumber},
};
use bazaar_shop::{
    Outcome, Rejection,
    operation::{Actor, BasketAction, BasketRequest, Return},
};
use futures::poll;

use super::*;
use crate::state_machine::tests::shown::queries;

const FIRST_ORDER: Outcome = Outcome::Accepted { number: 1, stock_version: 2 };

fn cancel(id: u64) -> Operation {
    let key = key(&format!("cancel-{id}"));
    let action = BasketAction::Cancel;
    Operation::OnBasket(BasketRequest { key, id, action, actor: Actor::Admin, lines: None })
}

impl Cluster {
    /// Checks that `response` waits at the gate until exactly `index` is released, and returns it.
    async fn waits_for<T: Debug>(&self, index: u64, response: impl Future<Output = T>) -> T {
        let mut response = pin!(response);
        self.release(index - 1);
        self.run_to_gate(response.as_mut()).await;
        self.release(index);
        in_time(response).await
    }

    /// Polls `response` until entry `index` is applied and the proposer is notified. Panics if it completes.
    async fn run_until_applied(&self, index: u64, response: Pin<&mut impl Future<Output: Debug>>) {
        let applied = async {
            wait_until("the entry is applied", || self.state.applied_index() == index).await;
            // All tasks share this thread, so those woken by the entry run before this round trip completes.
            self.node.read_index().await.unwrap();
        };
        tokio::select! {
            biased;
            early = response => panic!("the response did not wait for its release: {early:?}"),
            () = applied => {}
        }
    }
}

#[tokio::test]
async fn each_kind_of_decision_waits_for_the_release_of_its_entry() {
    let cluster = Cluster::start(0).await;
    let missing = || trade("missing", "B", Side::Buy, 1).into();
    let not_found = Outcome::Rejected(Rejection::StockNotFound);
    let give_back = Return { key: key("return"), number: 1, quantity: None, restock: true, actor: Actor::Admin };
    for (operation, outcome, is_replayed) in [
        (buy("first"), Some(FIRST_ORDER), false),
        (buy("first"), Some(FIRST_ORDER), true),
        (missing(), Some(not_found), false),
        (missing(), Some(not_found), true),
        (trade("first", "A", Side::Buy, 2).into(), None, false),
        (hold(3_600), Some(Outcome::Basket { id: 1 }), false),
        (cancel(1), Some(Outcome::Basket { id: 1 }), false),
        (Operation::Return(give_back), Some(Outcome::Accepted { number: 2, stock_version: 5 }), false),
        (listing("C", 1).into(), Some(Outcome::Listed { stock_version: 1, shortfall: 0 }), false),
    ] {
        let index = cluster.state.applied_index() + 1;
        let mut response = pin!(cluster.node.submit(vec![operation]));
        cluster.run_until_applied(index, response.as_mut()).await;
        cluster.release(index);
        let Submitted { log_index, decisions } = in_time(response).await.unwrap();
        let [decision] = &decisions[..] else { panic!("{decisions:?}") };
        assert_eq!((log_index, decision.outcome()), (index, outcome));
        assert_eq!(matches!(decision, Decision::Replayed(_)), is_replayed, "{decision:?}");
        assert_eq!(*decision == Decision::KeyReused, outcome.is_none(), "{decision:?}");
    }
}

#[tokio::test]
async fn responses_without_disk_space_wait_for_the_release() {
    let cluster = Cluster::start(2).await;
    cluster.write(vec![buy("first"), hold(3_600), hold_with_key("second", 3_600)]).await;
    cluster.fill_disks(&[&cluster.followers[0], &cluster.followers[1]]).await;
    for (number, (operation, decision)) in (0..).zip([
        (buy("first"), Decision::Replayed(FIRST_ORDER)),
        (trade("first", "A", Side::Buy, 2).into(), Decision::KeyReused),
        (buy("new"), Decision::NoSpace),
    ]) {
        let log_index = cluster.write(vec![buy(number)]).await.log_index;
        let response = cluster.waits_for(log_index, cluster.node.submit(vec![operation])).await;
        assert_eq!(response, Ok(Submitted { log_index, decisions: vec![decision] }));
    }

    // Ending a hold takes a separate entry, and the whole response waits for it.
    let index = cluster.state.applied_index() + 1;
    let mut response = pin!(cluster.node.submit(vec![buy("new"), cancel(1), buy("first"), cancel(2)]));
    cluster.run_until_applied(index, response.as_mut()).await;
    cluster.release(index);
    let Submitted { log_index, decisions } = in_time(response).await.unwrap();
    let [Decision::NoSpace, first, Decision::Replayed(FIRST_ORDER), second] = &decisions[..] else {
        panic!("{decisions:?}")
    };
    assert_eq!(
        (log_index, [first, second].map(Decision::outcome)),
        (index, [1, 2].map(|id| Some(Outcome::Basket { id })))
    );
}

#[tokio::test]
async fn the_end_of_a_hold_on_full_disks_is_unknown_and_not_refused_if_the_leader_is_deposed() {
    let cluster = Cluster::start(0).await;
    let index = cluster.write(vec![hold(3_600)]).await.log_index;
    cluster.release(index);
    let mut response = pin!(cluster.node.submit_without_space(vec![cancel(1)]));
    cluster.run_until_applied(index + 1, response.as_mut()).await;
    cluster.depose().await;
    let error = in_time(response).await.unwrap_err();
    assert_eq!((error.kind, error.outcome), (ErrorKind::OutcomeUnknown, Some(CommitStatus::Unknown)));
    assert!(error.message.contains("the leader changed"), "{error}");
}

/// Ending the hold writes no entry here, so the proposer does not delay the response.
#[tokio::test]
async fn a_retry_waits_for_the_release_if_the_end_of_a_hold_beside_it_finds_no_room() {
    let cluster = Cluster::start(2).await;
    let log_index = cluster.write(vec![buy("first"), hold(3_600)]).await.log_index;
    for follower in &cluster.followers {
        *follower.condition.room.lock() = Room::Exhausted;
    }
    wait_until("the leader knows that no room is left", || cluster.node.view.is_exhausted()).await;
    let response = cluster.waits_for(log_index, cluster.node.submit(vec![cancel(1), buy("first")])).await;
    assert_eq!(
        response,
        Ok(Submitted { log_index, decisions: vec![Decision::NoSpace, Decision::Replayed(FIRST_ORDER)] })
    );
}

/// Some results reflect no entry, so only the first of the two waits in [`Node::read`] can delay them.
#[tokio::test]
async fn each_kind_of_read_waits_for_the_release_of_all_that_was_committed_before_it() {
    let cluster = Cluster::start(0).await;
    for (number, query) in queries().into_iter().enumerate() {
        let index = cluster.write(vec![buy(number)]).await.log_index;
        let results = cluster.waits_for(index, cluster.node.read(std::slice::from_ref(&query))).await;
        assert_eq!(results, Ok(vec![cluster.state.read(&query).unwrap().0]), "{query:?}");
    }
}

/// The read index is already released, so only the second of the two waits in [`Node::read`] can delay the result.
#[tokio::test]
async fn a_read_waits_for_the_release_of_an_entry_that_overtakes_it() {
    let cluster = Cluster::start(0).await;
    let absent = || Query::from(OrderByNumber(u64::MAX));
    let order = |number| Query::from(OrderByNumber(number));
    // A search runs on another thread.
    let search =
        FindOrders { name: None, account: None.into(), after: 0, before: u64::MAX, newest_first: true, limit: 1 };
    for (number, reads) in
        (1..).zip([vec![order(1)], vec![order(2), absent()], vec![absent(), order(3)], vec![search.into()]])
    {
        let mut response = pin!(cluster.node.read(&reads));
        // The read takes its read index now, then is suspended until the next poll.
        assert!(poll!(response.as_mut()).is_pending());
        cluster.node.view.raft.with_raft_state(|_| ()).await.unwrap();
        let index = cluster.write(vec![buy(number)]).await.log_index;
        let results = cluster.waits_for(index, response).await.unwrap();
        assert_eq!(results, Vec::from_iter(reads.iter().map(|read| cluster.state.read(read).unwrap().0)));
    }
}

/// No catalog reports anything and no other request arrives, so only a timer can wake the two responses.
#[tokio::test]
async fn the_end_of_the_last_lease_releases_the_waiting_responses() {
    let cluster = Cluster::start(0).await;
    let node = &cluster.node;
    let mut traded = pin!(node.submit(vec![buy("first")]));
    cluster.run_until_applied(cluster.state.applied_index() + 1, traded.as_mut()).await;
    let mut read = pin!(node.query(OrderByNumber(1)));
    cluster.run_to_gate(read.as_mut()).await;
    node.gate.earlier_leases_end(node.status().term, node.view.peers.clock.now().plus(Duration::from_millis(200)));
    let (traded, read) = in_time(async { tokio::join!(traded, read) }).await;
    assert_eq!(order_numbers(&traded.unwrap().decisions), [1]);
    assert!(read.is_ok(), "{read:?}");
}

#[tokio::test]
async fn a_leader_that_is_deposed_sends_no_response_that_was_not_released() {
    let cluster = Cluster::start(0).await;
    let node = &cluster.node;
    let mut traded = pin!(node.submit(vec![buy("first")]));
    cluster.run_until_applied(cluster.state.applied_index() + 1, traded.as_mut()).await;
    let mut read = pin!(node.query(OrderByNumber(1)));
    let mut repeated = pin!(node.submit_without_space(vec![buy("first")]));
    tokio::select! {
        early = &mut read => panic!("{early:?}"),
        early = &mut repeated => panic!("{early:?}"),
        () = wait_until("both wait", || node.gate.watchers() == cluster.idle_watchers + 2) => {}
    }
    // This is what the node does when Raft steps down.
    node.gate.set_term(None);
    assert_eq!(node.admit().map(drop).map_err(|error| error.kind), Err(ErrorKind::NoLeader));
    let text = "the leader changed during the read; try again";
    assert_eq!(poll!(read), Err(ApiError::new(ErrorKind::NoLeader, text).with_leader(Some(LEADER))).into());
    let text = "the leader has changed or failed; try again";
    assert_eq!(
        poll!(repeated),
        Err(ApiError::new(ErrorKind::NoLeader, text).with_outcome(CommitStatus::NotApplied)).into()
    );
    let text = "outcome unknown: the leader changed; retry with the same idempotency key";
    let unknown = ApiError::new(ErrorKind::OutcomeUnknown, text).with_outcome(CommitStatus::Unknown);
    assert_eq!(in_time(traded).await, Err(unknown));
}

#[tokio::test]
async fn a_lease_is_promised_and_recorded_before_the_catalog_gets_it() {
    let cluster = Cluster::start(0).await;
    let node = &cluster.node;
    let term = node.status().term;
    let clock = node.view.peers.clock;
    // Forget the leases of earlier processes and leaders, so that only the new one counts.
    let brief = bazaar_protocol::config::LeaseConfig { ttl_ms: 0, ..cluster.config.leases };
    *node.view.peers.promises.lock() = crate::network::Promises::new(brief, MonotonicTime::ZERO);
    node.gate.earlier_leases_end(term, MonotonicTime::ZERO);
    let floor = cluster.write(vec![buy(1)]).await.log_index;
    assert_eq!(node.gate.released(), floor);

    let granted_at = clock.now();
    let lease = grant(node, granted_at).unwrap();
    assert_eq!(lease.floor, floor);
    cluster.write(vec![buy(2)]).await;
    assert_eq!(node.gate.released(), floor, "the lease holds back later entries");
    assert!(node.view.peers.promises.lock().remaining_before(term + 1, granted_at) >= lease.duration);
    assert_eq!(grant(node, clock.now()), None, "the next leader has been told when the leases end");
}

/// Lease rule R2. The gate reads a state that applies nothing, as on a leader whose state machine is behind its log.
#[tokio::test]
async fn a_lease_requires_every_committed_entry_even_if_it_is_not_applied_yet() {
    let cluster = Cluster::start(0).await;
    let committed = cluster.write(vec![buy(1)]).await.log_index;
    let leader = &cluster.node;
    wait_until("Raft reports the commit", || leader.status().committed.map(|id| id.index) == Some(committed)).await;

    let clock = leader.view.peers.clock;
    let (_, unapplied) = &cluster.empty;
    let behind = Node {
        view: Arc::clone(&leader.view),
        state: Arc::clone(unapplied),
        submissions: leader.submissions.clone(),
        gate: Arc::new(Gate::new(cluster.config.leases, Arc::clone(unapplied), clock)),
        clock: Arc::clone(&leader.clock),
        transfers: Arc::clone(&leader.transfers),
        catalog: Arc::clone(&leader.catalog),
        claims: ClusterClaims::default(),
        client_versions: Mutex::default(),
        caller: leader.caller.clone(),
    };
    behind.gate.set_term(leader.gate.term());
    assert_eq!(grant(&behind, clock.now()).map(|lease| lease.floor), Some(committed));
}
