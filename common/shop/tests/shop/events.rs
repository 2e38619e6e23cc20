//! What operations leave behind: their events, the fields of their orders, and the changes for the catalog.

use bazaar_shop::{
    Command, Listing, ListingChange, Operation, Reference,
    Side::Buy,
    Trade,
    apply::{Applier, Store, rows},
    feed::{EventType, OtherEvent, UnitChange},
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
