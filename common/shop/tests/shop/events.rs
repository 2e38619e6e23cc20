//! What operations leave behind: their events, the fields of their orders, and the changes for the catalog.

use bazaar_shop::{
    Command, Listing, ListingChange, Operation, Reference,
    Side::Buy,
    Timestamp, Trade,
    apply::{Applier, Store, holds::Hold, rows},
    feed::{EventType, OtherEvent, Progress, UnitChange},
    operation::{Actor, BasketAction, NewBasket, Return},
};

use crate::shop::{CONFIRM, Shop, name, trade};

/// The event with this number, which must not be an order.
fn event(shop: &Shop, number: u64) -> OtherEvent {
    shop.memory.store.row(&rows::numbered(rows::EVENT, number)).unwrap().unwrap()
}

#[test]
fn a_hold_passes_its_account_and_reference_to_its_events_orders_and_returns() {
    let mut shop = Shop::new();
    let account = "ann".parse().ok();
    let reference = Reference::new("cart 17").ok();
    let hold = NewBasket {
        key: shop.key(),
        lines: vec![trade("k", "A", Buy, 2).line()],
        account: account.clone(),
        is_account_implied: false,
        reference: reference.clone(),
        hold_seconds: Some(10),
    };
    shop.run(Operation::Basket(hold)).unwrap();
    let open: Hold = shop.memory.store.row(&rows::numbered(rows::HOLD, 1)).unwrap().unwrap();
    assert_eq!((&open.account, open.token.as_deref()), (&account, Some("till")));
    shop.settle(1, CONFIRM).unwrap();
    let refund = Return { key: shop.key(), number: 1, quantity: None, restock: false, actor: Actor::Token };
    shop.run(Operation::Return(refund)).unwrap();

    for (number, kind) in [(3, EventType::HoldMade), (5, EventType::HoldConfirmed)] {
        let event = event(&shop, number);
        assert_eq!((event.kind, &event.account, &event.reference), (kind, &account, &reference));
        assert_eq!((event.basket, event.expires), (Some(1), shop.read(1).expires));
    }
    let [bought, returned] = [1, 2].map(|number| shop.order(number));
    assert_eq!((&bought.account, &bought.reference, bought.basket), (&account, &reference, Some(1)));
    assert_eq!((&returned.account, &returned.reference, returned.restock), (&account, &reference, false));
}

#[test]
fn an_event_says_who_caused_it_and_when_and_which_units_have_moved() {
    let mut shop = Shop::new();
    let start_ms = shop.now_ms;
    shop.trade(Buy, 1).unwrap();
    let [confirmed, cancelled, _expired] = [2, 3, 4].map(|units| shop.hold(units));
    shop.actor = Actor::Admin;
    for (token, id, action) in [
        (
            "app",
            cancelled,
            BasketAction::Change { lines: Some(vec![trade("k", "A", Buy, 8).line()]), hold_seconds: None },
        ),
        ("desk", cancelled, BasketAction::Cancel),
        ("web", confirmed, CONFIRM),
    ] {
        shop.token = token;
        shop.now_ms += 1;
        shop.settle(id, action).unwrap();
    }
    shop.now_ms = start_ms + 10_000;
    shop.apply(Vec::new());

    for (events, orders, kind, token, later_ms, on_hand, held) in [
        (1, 0, EventType::StockChanged, Some("till"), 0, 100, 0),
        (4, 1, EventType::HoldMade, Some("till"), 0, 0, 2),
        (7, 1, EventType::HoldChanged, Some("app"), 1, 0, 5),
        (8, 1, EventType::HoldCancelled, Some("desk"), 2, 0, -8),
        (10, 2, EventType::HoldConfirmed, Some("web"), 3, 0, -2),
        (11, 2, EventType::HoldExpired, None, 10_000, 0, -4),
    ] {
        let event = event(&shop, events);
        assert_eq!((event.progress, event.kind, event.token.as_deref()), (Progress { events, orders }, kind, token));
        assert_eq!(event.time, Timestamp::from_millis(start_ms + later_ms), "{kind:?}");
        assert_eq!(event.changes, [UnitChange { name: name("A"), on_hand, held }], "{kind:?}");
    }
}

#[test]
fn an_event_has_only_the_units_that_have_changed() {
    let mut shop = Shop::new();
    let reference = Reference::new("delivery").ok();
    let restock = Listing::new(shop.key(), name("A"), ListingChange::Restock { quantity: 7 });
    shop.run(Listing { reference: reference.clone(), ..restock }.into()).unwrap();
    let restocked = event(&shop, 3);
    assert_eq!(restocked.changes, [UnitChange { name: name("A"), on_hand: 7, held: 0 }]);
    assert_eq!((restocked.reference, restocked.stock.map(|stock| stock.on_hand)), (reference, Some(107)));

    let id = shop.hold(1);
    let lines = [trade("k", "A", Buy, 1), trade("k", "B", Buy, 2)].iter().map(Trade::line).collect();
    shop.settle(id, BasketAction::Change { lines: Some(lines), hold_seconds: None }).unwrap();
    assert_eq!(event(&shop, 5).changes, [UnitChange { name: name("B"), on_hand: 0, held: 2 }]);
}

#[test]
fn an_order_knows_its_place_in_the_log_and_in_the_feed() {
    let mut shop = Shop::new();
    shop.trade(Buy, 1).unwrap();
    assert_eq!((shop.order(1).log_index, shop.order(1).other_events), (3, 2));
    assert_eq!(shop.memory.store.orders[0].log_index, 3);
}

#[test]
fn an_order_keeps_the_side_as_a_legacy_client_spelled_it() {
    let mut shop = Shop::new();
    shop.run(Trade { legacy_side: Some("Buy".into()), ..trade("k", "A", Buy, 1) }.into()).unwrap();
    assert_eq!(shop.order(1).legacy_side.as_deref(), Some("Buy"));
}

#[test]
fn an_entry_reports_each_changed_stock_once_and_in_name_order() {
    let mut shop = Shop::new();
    let mut applier = Applier::new(&mut shop.memory.state, &shop.memory.store);
    let trades = ["B", "A", "B"].into_iter().zip(["1", "2", "3"]).map(|(stock, key)| trade(key, stock, Buy, 1));
    let changed = applier.apply(3, &Command::new(trades.collect())).unwrap().changed;
    let versions = changed.iter().map(|change| (change.stock.name, change.previous_version, change.stock.version));
    assert_eq!(Vec::from_iter(versions), [(name("A"), Some(1), 2), (name("B"), Some(1), 3)]);
    assert_eq!(applier.state().totals.orders, 3);
}

#[test]
fn the_last_event_before_times_step_back_is_marked() {
    let mut shop = Shop::new();
    let start = shop.now_ms;
    // These make the events 3 to 11. A sweep makes none, so its time does not count.
    for ms in [10, 50, 50, 20, 21, 50, 24, 60, 30] {
        shop.now_ms = start + 99;
        shop.apply(Vec::new());
        shop.now_ms = start + ms;
        shop.trade(Buy, 1).unwrap();
    }
    let peak = |ms| Some((ms, shop.memory.store.row(&rows::numbered(rows::TIME_PEAK, start + ms)).unwrap()?));
    assert_eq!(Vec::from_iter((0..100).filter_map(peak)), [(50, 5_u64), (60, 10)]);
}
