//! What clients and operators are told, and what a query costs.

use bazaar_protocol::{
    ApiError, Attempt, ClusterId, CommitStatus, ErrorKind,
    api::{
        Health, OrderView, ReplicaProblem, Role, ServiceAddress, TradeBody, baskets::BasketBody, events::EventView,
        stock_list::StockPageQuery, trade_result,
    },
    connection::handshake_failure,
    internal::Serving,
    limits::READS_ORDERS_MAX,
    operations::{describe, kind},
    query::{
        BasketById, FindEvents, FindOrders, NewestOrder, OrderByNumber, OrdersAfter, OutcomeByKey, Query, ReadOrder,
        RejectedLinesOf, StocksChangedAfter,
    },
};
use bazaar_shop::{
    Cents, KeyScope, Listing, ListingChange, Operation, Order, Quantity, Sellers, Side, Stock, Timestamp, Trade,
    feed::{Event, EventType, OtherEvent, Progress},
    filter::{AccountFilter, OpenHolds},
    limits::STOCK_NAME_BYTES_MAX,
    operation::{Actor, BasketAction, BasketRequest, NewBasket, Return},
    order::Decision,
};
use serde_json::json;

#[test]
fn a_trade_without_space_may_be_retried_only_with_its_key_and_says_so_once() {
    let error = trade_result(&Decision::NoSpace).unwrap_err();
    assert_eq!((error.kind, error.outcome), (ErrorKind::NoSpace, Some(CommitStatus::Unknown)));
    assert_eq!(error.message, ApiError::no_space().message + " (retry only with the same idempotency key)");
    assert_eq!(error.clone().undecided(Attempt::MaybeRetry), error);
}

#[test]
fn after_the_connection_only_a_rejected_certificate_proves_that_the_request_was_not_read() {
    use rustls::AlertDescription::{InternalError, UnknownCA};
    for (alert, is_connect, expected) in
        [(UnknownCA, false, true), (InternalError, true, true), (InternalError, false, false)]
    {
        let error = std::io::Error::other(rustls::Error::AlertReceived(alert));
        assert_eq!(handshake_failure(&error, is_connect).is_some(), expected, "{alert:?}");
        let nested = std::io::Error::other(error);
        assert_eq!(handshake_failure(&nested, is_connect).is_some(), expected, "{alert:?}");
    }
}

#[test]
fn the_reference_of_a_stock_change_and_the_names_of_other_tokens_are_for_managers() {
    let stock = Stock::new("A".parse().unwrap(), Cents::new(1).unwrap(), 1);
    for (stock, reader, sees_all, expected) in [
        (Some(stock), "shop", false, (false, false)),
        (Some(stock), "shop", true, (true, true)),
        (None, "till", false, (true, true)),
        (None, "shop", false, (true, false)),
    ] {
        let event = Event::Other(Box::new(OtherEvent {
            progress: Progress::default(),
            kind: if stock.is_some() { EventType::StockChanged } else { EventType::HoldMade },
            time: Timestamp::default(),
            token: Some("till".into()),
            reference: "invoice-7".parse().ok(),
            account: None,
            basket: None,
            expires: None,
            stock,
            changes: Vec::new(),
        }));
        let view = EventView::seen_by(&event, KeyScope::new(reader).ok().as_ref(), sees_all);
        assert_eq!((view.reference.is_some(), view.token.is_some()), expected, "{view:?}");
    }
}

#[test]
fn only_a_buy_shows_its_returned_quantity() {
    for (side, returned) in [(Side::Buy, Some(2)), (Side::Sell, None)] {
        let trade = Trade::new("k".parse().unwrap(), "A".parse().unwrap(), side, Quantity::new(3).unwrap());
        let record = Order::of_trade(&trade, trade.key.clone(), 1, 2, Cents::new(1).unwrap(), Timestamp::default());
        assert_eq!(OrderView::seen_by(&ReadOrder { record, returned: 2 }, None).returned, returned);
    }
}

#[test]
fn a_basket_is_described_as_a_hold_only_if_it_is_one_and_its_account_counts_as_sent() {
    for (hold_seconds, expected) in [(None, "basket: buy 3 A"), (Some(9), "hold: buy 3 A")] {
        let body = json!({"lines": [{"name": "A", "type": "buy", "quantity": 3}], "account": "ann"});
        let mut body: BasketBody = serde_json::from_str(&body.to_string()).unwrap();
        body.hold_seconds = hold_seconds;
        let basket = body.with_key("k".parse().unwrap());
        assert!(!basket.is_account_implied);
        assert_eq!(describe(&Operation::Basket(basket.clone())), expected);
        let large = Operation::Basket(NewBasket { lines: basket.lines.repeat(2), ..basket });
        assert_eq!((kind(&large), describe(&large)), ("baskets", expected.replace("buy 3 A", "2 lines")));
    }
}

#[test]
fn the_log_names_the_kind_of_an_operation_and_what_it_does() {
    let key = || "k".parse().unwrap();
    let on_basket =
        |action| Operation::OnBasket(BasketRequest { key: key(), id: 7, action, actor: Actor::Token, lines: None });
    let refund = Return { key: key(), number: 9, quantity: Quantity::new(2).ok(), restock: true, actor: Actor::Token };
    let listing = |change| Listing::new(key(), "A".parse().unwrap(), change).into();
    let price = Cents::new(250).unwrap();
    let list = |max_quantity| ListingChange::List {
        price,
        quantity: 9,
        max_quantity,
        sellers: Sellers::Anyone,
        max_per_account: None,
    };
    for (operation, expected) in [
        (listing(list(None)), "listings: list A: 9 at 2.50"),
        (listing(list(Some(20))), "listings: list A: 9 at 2.50, at most 20"),
        (listing(ListingChange::Reprice { price }), "listings: reprice A to 2.50"),
        (listing(ListingChange::Remove), "listings: remove A"),
        (on_basket(BasketAction::Confirm { version: None }), "baskets: confirm basket 7"),
        (on_basket(BasketAction::Cancel), "baskets: cancel basket 7"),
        (on_basket(BasketAction::Change { lines: None, hold_seconds: Some(1) }), "baskets: change basket 7"),
        (on_basket(BasketAction::Return { lines: None, restock: true }), "baskets: return basket 7"),
        (Operation::Return(refund), "returns: return 2 of order 9"),
    ] {
        assert_eq!(format!("{}: {}", kind(&operation), describe(&operation)), expected);
    }
}

#[test]
fn the_account_in_the_body_of_a_trade_is_part_of_its_fingerprint() {
    let [ann, bob] = ["ann", "bob"].map(|account| {
        let body = json!({"name": "A", "type": "buy", "quantity": 3, "account": account});
        let body: TradeBody = serde_json::from_str(&body.to_string()).unwrap();
        body.with_key("k".parse().unwrap(), None).fingerprint()
    });
    assert_ne!(ann, bob);
}

#[test]
fn a_catalog_that_is_not_current_offers_a_stale_value() {
    for (serving, kind) in [
        (Serving::Silent, ErrorKind::CatalogUnavailable),
        (Serving::Behind, ErrorKind::CatalogUnavailable),
        (Serving::NoLease, ErrorKind::NoLeader),
    ] {
        let error = serving.check().unwrap_err();
        assert_eq!((error.kind, error.stale_available), (kind, true));
    }
}

#[test]
fn a_page_of_stocks_is_requested_with_all_its_parameters() {
    let page = |prefix: &str| {
        let query = json!({"after": "A/B", "limit": 5, "prefix": prefix, "removed": true});
        serde_json::from_value::<StockPageQuery>(query).unwrap().page()
    };
    assert_eq!(page("A").unwrap().unwrap().path(), "/stocks?after=A%2FB&limit=5&prefix=A&removed=true");
    page(&"A".repeat(STOCK_NAME_BYTES_MAX)).unwrap();
    assert_eq!(page(&"A".repeat(STOCK_NAME_BYTES_MAX + 1)).unwrap_err().0, "prefix: expected at most 64 characters");
}

#[test]
fn every_query_has_a_cost_and_a_long_search_gets_a_request_to_itself() {
    let find = |account, limit| {
        Query::Find(FindOrders { name: "A".parse().ok(), account, after: 0, before: 9, newest_first: false, limit })
    };
    let events = |limit| Query::Events(FindEvents { limit, ..FindEvents::default() });
    let holds = |limit| Query::Holds(OpenHolds { token: None, account: AccountFilter::Any, after: 0, limit });
    for (query, cost) in [
        (Query::Orders(OrdersAfter { after: 0, limit: 0 }), 1),
        (find(AccountFilter::Any, 0), 1),
        (find(AccountFilter::Any, 7), 7),
        (find("ann".parse().ok().into(), 7), READS_ORDERS_MAX),
        (events(1), 128),
        (events(129), 129),
        (Query::Events(FindEvents { name: "A".parse().ok(), limit: 1, ..FindEvents::default() }), READS_ORDERS_MAX),
        (Query::Changed(StocksChangedAfter(7)), READS_ORDERS_MAX),
        (Query::Order(OrderByNumber(7)), 1),
        (Query::Basket(BasketById(7)), READS_ORDERS_MAX / 64),
        (Query::Outcome(OutcomeByKey("k".parse().unwrap())), 1),
        (Query::Newest(NewestOrder), 1),
        (Query::Rejected(RejectedLinesOf("k".parse().unwrap())), READS_ORDERS_MAX / 64),
        (holds(1), 32),
        (holds(33), 33),
    ] {
        assert_eq!(query.items_max(), cost, "{query:?}");
    }
}

#[test]
fn the_name_of_a_role_says_why_a_replica_cannot_use_its_data() {
    let troubled = |role| Health { problems: vec![ReplicaProblem::new(1, "trouble")], ..Health::new(1, role) };
    let outdated = Health { outdated: true, ..troubled(Role::Joining) };
    let names = [troubled(Role::Follower), troubled(Role::Joining), outdated].map(|health| health.role_name());
    assert_eq!(names, ["follower", "corrupt", "outdated"]);
}

#[test]
fn an_isolated_leader_accepts_trades_only_as_the_sole_voter() {
    for count in [1, 2] {
        let voters = (1..=count).map(|id| ServiceAddress { id, service: String::new() }).collect();
        let leader = Health { ready: true, isolated: true, voters, ..Health::new(1, Role::Leader) };
        assert_eq!(leader.accepts_trades(), count == 1);
    }
}

#[test]
fn the_id_of_a_restored_cluster_is_safe_in_a_file_name() {
    let is_restored = |digits: &str| format!("restored-{digits}").parse::<ClusterId>().unwrap().is_restored();
    assert_eq!([&*"f".repeat(32), &"f".repeat(33), "../f"].map(is_restored), [true, false, false]);
}
