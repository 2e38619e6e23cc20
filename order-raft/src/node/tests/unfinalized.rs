//! A cluster of the first version rejects unsafe counts and confirmations, although its log would accept them.

use bazaar_shop::{
    Outcome, Rejection,
    operation::{Actor, BasketAction, BasketRequest, NewBasket, QuantityChange, Update},
    order::Decision::{self, Fresh, Replayed},
    version::FIRST,
};

use super::*;
use crate::state_machine::tests::key;

async fn submit(cluster: &Cluster, operations: Vec<Operation>) -> Vec<Decision> {
    cluster.release(u64::MAX);
    in_time(cluster.node.submit(operations)).await.unwrap().decisions
}

fn count(text: &str, on_hand: u64) -> Operation {
    let update = Update { quantity: Some(QuantityChange::Count { on_hand, since: None }), ..Update::default() };
    Listing { key: key(text), change: ListingChange::Update(update), ..listing("A", 0) }.into()
}

fn on_hold(text: &str, id: u64, action: BasketAction) -> Operation {
    Operation::OnBasket(BasketRequest { key: key(text), id, action, actor: Actor::Admin, lines: None })
}

#[tokio::test]
async fn a_count_overwrites_no_sale_and_retries_keep_their_outcomes() {
    let cluster = Cluster::start_with_version(0, FIRST).await;
    let counted = Outcome::Listed { stock_version: 2, shortfall: 0 };
    assert_eq!(submit(&cluster, vec![count("early", 10)]).await, [Fresh(counted)]);
    submit(&cluster, vec![buy(1)]).await;

    let rejected = Outcome::Rejected(Rejection::StockChanged { version: 3 });
    let decisions = submit(&cluster, vec![count("early", 10), count("late", 10), buy(2)]).await;
    assert!(matches!(decisions[2], Decision::Ordered { number: 2, .. }), "{decisions:?}");
    assert_eq!(decisions[..2], [Replayed(counted), Fresh(rejected)]);
    assert_eq!(submit(&cluster, vec![count("late", 10)]).await, [Replayed(rejected)]);
    assert_eq!(cluster.state.cluster_version(), FIRST);
}

#[tokio::test]
async fn a_changed_hold_is_not_confirmed_without_its_version() {
    let cluster = Cluster::start_with_version(0, FIRST).await;
    let lines = |units| vec![trade("k", "A", Side::Buy, units).line()];
    let hold = |text| {
        Operation::Basket(NewBasket {
            key: key(text),
            lines: lines(1),
            account: None,
            is_account_implied: false,
            reference: None,
            hold_seconds: Some(6_000),
        })
    };
    let grow = BasketAction::Change { lines: Some(lines(100)), hold_seconds: None };
    submit(&cluster, vec![hold("kept"), hold("grown"), on_hold("grow", 2, grow)]).await;

    let confirm = |text, id| on_hold(text, id, BasketAction::Confirm { version: None });
    let decisions = submit(&cluster, vec![confirm("first", 1), confirm("second", 2)]).await;
    let outcomes = Vec::from_iter(decisions.iter().filter_map(Decision::outcome));
    assert_eq!(outcomes, [Outcome::Basket { id: 1 }, Outcome::Rejected(Rejection::BasketChanged)]);
    assert_eq!(cluster.state.totals().orders, 1);
}
