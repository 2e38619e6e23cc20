//! Fuzzes the decoders of the messages between frontend, replicas and catalog.

use std::ops::Bound;

use bazaar_domain::{
    Operation, Order, Rejection, Stock, StockChange, StockName,
    api::ServiceAddress,
    basket::Basket,
    codec,
    internal::{
        CatalogToFrontend, CatalogToReplica, FrontendLease, FrontendToCatalog, InvalidatedStocks, InvalidationAck,
        InvalidationBatch, InventorySnapshot, JoinReply, JoinRequest, LeaseGrant, PublishBatch, PublishReply,
        ReplicaToCatalog, Submitted, SubscribeReply, SubscribeRequest, UnsubscribeRequest,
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
const KINDS: usize = 16;

/// The first byte selects the message type, the others are the message.
pub(crate) fn inner_messages(bytes: &[u8]) -> bool {
    let Some((kind, body)) = selected(bytes, KINDS) else { return false };
    match kind {
        0 => round_trip::<Vec<Operation>>(body).is_some(),
        1 => query_output(body),
        2 => round_trip::<Submitted>(body).is_some(),
        3 => round_trip::<Vec<Query>>(body).is_some(),
        4 => round_trip::<Vec<QueryResult>>(body).is_some(),
        5 => round_trip::<PublishBatch>(body).is_some(),
        6 => round_trip::<InventorySnapshot>(body).is_some(),
        7 => round_trip::<PublishReply>(body).is_some(),
        8 => link_message(body),
        9 => round_trip::<LeaseGrant>(body).is_some(),
        10 => round_trip::<JoinRequest>(body).is_some() | round_trip::<JoinReply>(body).is_some(),
        11 => round_trip::<SubscribeRequest>(body).is_some(),
        12 => round_trip::<SubscribeReply>(body).is_some(),
        13 => round_trip::<UnsubscribeRequest>(body).is_some(),
        14 => round_trip::<InvalidationBatch>(body).is_some(),
        _ => round_trip::<InvalidationAck>(body).is_some(),
    }
}

fn link_message(body: &[u8]) -> bool {
    round_trip::<CatalogToReplica>(body).is_some()
        | round_trip::<ReplicaToCatalog>(body).is_some()
        | round_trip::<FrontendToCatalog>(body).is_some()
        | round_trip::<CatalogToFrontend>(body).is_some()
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
    let cluster_id = || "bazaar-0123456789abcdef".to_owned();
    let address = || "127.0.0.1:8082".to_owned();
    let decisions = vec![
        Decision::Fresh(Outcome::Accepted { number: 1, stock_version: 2 }),
        Decision::Replayed(Outcome::Rejected(Rejection::StockNotFound)),
        Decision::KeyReused,
        Decision::Basket(Box::new(samples::basket())),
        Decision::Fresh(samples::rejected_basket()),
        Decision::Ordered { number: 1, stock_version: 2, price: stock().price, time: None },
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
        Query::Holds(OpenHolds { account: Some(samples::account()), after: 0, limit: 5 }),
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
    let frontend = 0x0123_4567_89ab_cdef_u128;
    let names = InvalidatedStocks::Named(vec![stock().name]);
    let lease = FrontendLease::Granted(std::time::Duration::from_secs(1));
    let messages = [
        codec::encode(
            &(1..4).map(trade).map(Operation::from).chain(listed).chain(samples::shop_operations()).collect::<Vec<_>>(),
        ),
        codec::encode(&Page { items: vec![order(), samples::order_with_account()], more: true, log_index: 7 }),
        codec::encode(&Submitted { log_index: 7, decisions }),
        codec::encode(&reads),
        codec::encode(&results),
        codec::encode(&PublishBatch { cluster_id: cluster_id(), previous: 7, through: 9, changes }),
        codec::encode(&InventorySnapshot { cluster_id: cluster_id(), index: 9, stocks }),
        codec::encode(&PublishReply { incarnation: 5, applied: 9, exposed: 8, needs_inventory: false }),
        codec::encode(&CatalogToReplica::Renew { asked_at: std::time::Duration::from_secs(5) }),
        codec::encode(&LeaseGrant {
            cluster_id: cluster_id(),
            leader: 1,
            term: 3,
            duration_micros: 1_000_000,
            floor: 7,
            voters,
        }),
        codec::encode(&JoinRequest { cluster_id: cluster_id() }),
        codec::encode(&SubscribeRequest { frontend, session: 2 }),
        codec::encode(&SubscribeReply { incarnation: 5, session: 2, lease }),
        codec::encode(&UnsubscribeRequest { frontend, session: 2 }),
        codec::encode(&InvalidationBatch { incarnation: 5, session: 2, batch: 1, index: 9, stocks: names }),
        codec::encode(&InvalidationAck { frontend, incarnation: 5, session: 2, batch: 1 }),
    ];
    messages.iter().zip(0..).map(|(body, kind)| with_selector(kind, body)).collect()
}
