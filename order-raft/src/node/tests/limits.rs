//! Work that does not fit into one leader round carries over to the next, or is rejected.

use bazaar_protocol::query::BasketById;
use bazaar_shop::{
    basket::BasketState,
    limits::BASKET_LINES_MAX,
    operation::{Actor, BasketAction, BasketRequest, NewBasket},
};
use futures::poll;

use super::*;
use crate::{
    proposer::PENDING_ITEMS_MAX,
    state_machine::tests::{INDEX_STEP_ORDERS, indexed_orders, key, query},
};

#[tokio::test]
async fn a_full_queue_refuses_the_next_request_and_serves_all_others() {
    let cluster = Cluster::start(0).await;
    cluster.release(u64::MAX);
    let count = crate::replica::start::SUBMISSIONS_MAX as u64;
    let mut responses: Vec<_> = (1..=count).map(|key| Box::pin(cluster.node.submit(vec![buy(key)]))).collect();
    // The proposer shares this thread, so it cannot drain the queue meanwhile.
    for response in &mut responses {
        assert!(poll!(response).is_pending());
    }
    assert_eq!(cluster.node.submit(vec![buy("one too many")]).await, Err(overloaded()));
    for (number, response) in (1..).zip(in_time(join_all(responses)).await) {
        assert_eq!(order_numbers(&response.unwrap().decisions), [number]);
    }
    assert_eq!(cluster.state.totals().orders, count);

    // One request may take only half of the proposer's capacity.
    let action = BasketAction::Cancel;
    let heavy = Operation::OnBasket(BasketRequest { key: key("k"), id: 1, action, actor: Actor::Admin, lines: None });
    let too_many = PENDING_ITEMS_MAX / 2 / heavy.weight() + 1;
    let before = cluster.replica.log.bounds();
    assert_eq!(in_time(cluster.node.submit(vec![heavy; too_many])).await, Err(overloaded()));
    assert_eq!(cluster.replica.log.bounds(), before);
    assert_eq!(order_numbers(&in_time(cluster.node.submit(vec![buy(0)])).await.unwrap().decisions), [count + 1]);
}

#[tokio::test]
async fn the_leader_sweeps_until_all_expired_holds_have_ended() {
    let cluster = Cluster::start(0).await;
    // Each of these holds has more lines than one sweep releases.
    let hold = |id: u64| NewBasket {
        key: key(&id.to_string()),
        lines: vec![trade("k", "A", Side::Buy, 1).line(); BASKET_LINES_MAX],
        account: None,
        is_account_implied: false,
        reference: None,
        hold_seconds: Some(1),
    };
    let holds: Vec<Operation> = (1..=3).map(hold).map(Operation::Basket).collect();
    // This command's timestamp is in 1970, so the holds have expired.
    let made = cluster.write_command(&Command::new(holds)).await.log_index;
    wait_until("three sweeps are applied", || cluster.state.applied_index() == made + 3).await;
    let states = [1, 2, 3].map(|id| query(&cluster.state, BasketById(id)).0.unwrap().state);
    assert_eq!((states, cluster.state.inventory().unwrap().stocks[0].held), ([BasketState::Expired; 3], 0));
}

#[tokio::test]
async fn the_index_is_extended_step_by_step_without_further_entries() {
    let cluster = Cluster::start(0).await;
    let basket = |id: usize| NewBasket {
        key: key(&id.to_string()),
        lines: vec![trade("k", "A", Side::Buy, 1).line(); BASKET_LINES_MAX],
        account: None,
        is_account_implied: false,
        reference: None,
        hold_seconds: None,
    };
    // The listing entry may still trigger one step, and this entry another. Only a third step is conclusive.
    let baskets = 2 * INDEX_STEP_ORDERS / BASKET_LINES_MAX + 1;
    cluster.write((0..baskets).map(basket).map(Operation::Basket).collect()).await;
    let indexed = || indexed_orders(&cluster.state);
    wait_until("all orders are indexed", || indexed() == (baskets * BASKET_LINES_MAX) as u64).await;
}
