//! Fuzzes the decoders of the messages between frontend, replicas and catalog.

use std::{marker::PhantomData, ops::Bound, time::Duration};

use bazaar_domain::{
    Operation, Order, Rejection, Stock, StockChange, StockName,
    api::{Role, ServiceAddress},
    basket::Basket,
    codec,
    internal::{
        CatalogToFrontend, CatalogToReplica, FrontendToCatalog, InvalidatedStocks, InventorySnapshot, PublishBatch,
        PublishReply, Refusal, ReplicaToCatalog, ReplyTo, StatusReport, Submitted, ToReplica,
    },
    inventory::AccountPosition,
    order::{Decision, Outcome, StoredOutcome},
    query::{
        BasketById, FindOrders, FoundOrders, NewestOrder, OpenHolds, OrderByNumber, OrdersAfter, OutcomeByKey, Page,
        PositionsOf, Query, QueryResult, StocksFrom, TypedQuery,
    },
};

use super::{listing, order, outcome, round_trip, samples, selected, stock, trade, with_selector};

/// Message types.
const KINDS: usize = 11;

/// The first byte selects the message type, the others are the message.
pub(crate) fn inner_messages(bytes: &[u8]) -> bool {
    let Some((kind, body)) = selected(bytes, KINDS) else { return false };
    match kind {
        0 | 3 => round_trip::<ToReplica>(body).is_some(),
        1 => query_output(body),
        2 => round_trip::<Result<Submitted, Refusal>>(body).is_some(),
        4 => round_trip::<Result<Vec<QueryResult>, Refusal>>(body).is_some(),
        5 | 6 => round_trip::<ReplicaToCatalog>(body).is_some(),
        7 => round_trip::<CatalogToReplica>(body).is_some(),
        8 => round_trip::<StatusReport>(body).is_some(),
        9 => round_trip::<CatalogToFrontend>(body).is_some(),
        _ => round_trip::<FrontendToCatalog>(body).is_some(),
    }
}

/// A [`QueryResult`] only carries bytes. The frontend decodes them as one of these types.
fn query_output(body: &[u8]) -> bool {
    round_trip::<Option<Order>>(body).is_some()
        | round_trip::<Option<(StoredOutcome, Option<Order>)>>(body).is_some()
        | round_trip::<Page<Order>>(body).is_some()
        | round_trip::<Page<Stock>>(body).is_some()
        | round_trip::<Option<FoundOrders>>(body).is_some()
        | round_trip::<Option<Basket>>(body).is_some()
        | round_trip::<Page<Basket>>(body).is_some()
        | round_trip::<Page<(StockName, AccountPosition)>>(body).is_some()
}

/// One message of each type.
pub(crate) fn inner_message_seeds() -> Vec<Vec<u8>> {
    let address = || "127.0.0.1:8082".to_owned();
    let decisions = vec![
        Decision::Fresh(Outcome::Accepted { number: 1, stock_version: 2 }),
        Decision::Replayed(Outcome::Rejected(Rejection::StockNotFound)),
        Decision::KeyReused,
        Decision::Basket(Box::new(samples::basket())),
        Decision::BasketRejected(samples::rejected_lines()),
        Decision::Ordered { number: 1, stock_version: 2, price: stock().price, time: order().time },
    ];
    let reads = vec![
        Query::Order(OrderByNumber(1)),
        Query::Outcome(OutcomeByKey(order().key)),
        Query::Orders(OrdersAfter { after: 0, limit: 100 }),
        Query::Newest(NewestOrder),
        Query::Find(FindOrders {
            name: Some(stock().name),
            account: None,
            after: 0,
            before: 9,
            newest_first: true,
            limit: 5,
        }),
        Query::Basket(BasketById(1)),
        Query::Holds(OpenHolds { token: None, account: Some(samples::account()), after: 0, limit: 5 }),
        Query::Positions(PositionsOf { account: samples::account(), after: None, limit: 5 }),
        Query::Stocks(StocksFrom { from: Bound::Included(stock().name), limit: 1 }),
    ];
    let results = vec![
        NewestOrder.encode_output(&Some(order())),
        OutcomeByKey(order().key).encode_output(&Some((outcome(), None))),
    ];
    let listed = samples::changes().map(listing).map(Operation::from);
    let changes = vec![StockChange { previous_version: Some(1), stock: stock() }];
    let stocks: Vec<Stock> = vec![stock(), samples::stock_with_rules()];
    let voters = vec![ServiceAddress { id: 1, service: address() }];
    let names = InvalidatedStocks::Named(vec![stock().name]);
    let operations = (1..4).map(trade).map(Operation::from).chain(listed).chain(samples::shop_operations()).collect();
    let batch = PublishBatch { previous: 7, through: 9, changes };
    let reply = PublishReply { applied: 9, exposed: 8, needs_inventory: false };
    let messages = [
        codec::encode(&ToReplica::Submit(operations, ReplyTo(1, PhantomData))),
        codec::encode(&Page { items: vec![order(), samples::order_with_account()], more: true, log_index: 7 }),
        codec::encode(&Ok::<_, Refusal>(Submitted { log_index: 7, decisions })),
        codec::encode(&ToReplica::Read(reads, ReplyTo(2, PhantomData))),
        codec::encode(&Ok::<_, Refusal>(results)),
        codec::encode(&ReplicaToCatalog::Batch { batch, commit_time: Duration::from_millis(2) }),
        codec::encode(&ReplicaToCatalog::Inventory(InventorySnapshot { index: 9, stocks })),
        codec::encode(&CatalogToReplica::Published { reply, waited_for_frontends: Duration::ZERO }),
        codec::encode(&StatusReport {
            role: Role::Leader,
            leader: Some(1),
            term: 3,
            ready: true,
            is_stalled: false,
            no_space: false,
            quorum_ack_age_ms: Some(7),
            cluster_version: 1,
            voters,
        }),
        codec::encode(&CatalogToFrontend::Invalidate(names)),
        codec::encode(&FrontendToCatalog::Acknowledge { prefetch: vec![stock().name] }),
    ];
    messages.iter().zip(0..).map(|(body, kind)| with_selector(kind, body)).collect()
}
