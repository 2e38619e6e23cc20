//! What the state tells its readers, beyond the rows themselves.

use Side::{Buy, Sell};
use bazaar_protocol::query::{FindOrders, OrdersAfter, ReadOrder};
use bazaar_runtime::{RequestContext, RequestId};
use bazaar_shop::{
    limits::BASKET_LINES_USUAL,
    operation::{Actor, BasketRequest, QuantityChange, Update},
};

use super::{shop::Shop, *};

fn confirm(shop: &Shop, id: u64, lines: Option<u16>) -> Operation {
    Operation::OnBasket(BasketRequest { key: shop.key(), id, action: CONFIRM, actor: Actor::Admin, lines })
}

#[test]
fn every_page_of_orders_says_how_much_of_each_was_returned() {
    let shop = Shop::new();
    shop.basket(&["A", "A", "B", "A", "A"].map(|stock| (stock, Buy, 9)), None).unwrap();
    for number in [1, 2, 4, 5] {
        shop.give_back(number, number).unwrap();
    }
    let returned = |orders: &[ReadOrder]| Vec::from_iter(orders.iter().map(|order| (order.number, order.returned)));
    let consecutive = query(&shop.state, OrdersAfter { after: 1, limit: 2 }).0.items;
    assert_eq!(returned(&consecutive), [(2, 2), (3, 0)]);
    for (name, newest_first, expected) in [
        (None, false, vec![(2, 2), (3, 0), (4, 4)]),
        (None, true, vec![(4, 4), (3, 0), (2, 2)]),
        (Some(name("A")), false, vec![(2, 2), (4, 4)]),
    ] {
        let find = FindOrders { name, account: None.into(), after: 1, before: 5, newest_first, limit: 9 };
        assert_eq!(returned(&query(&shop.state, find).0.unwrap().orders), expected);
    }
    let first_two = FindOrders { name: None, account: None.into(), after: 0, before: 9, newest_first: false, limit: 2 };
    let page = query(&shop.state, first_two).0.unwrap();
    assert_eq!((returned(&page.orders), page.next), (vec![(1, 1), (2, 2)], Some(2)));
    assert_eq!(page.log_index, 6);
    // Only an order with returns has to wait for the release of later entries.
    assert_eq!([3, 4].map(|number| query(&shop.state, OrderByNumber(number)).1), [2, 6]);
    assert_eq!(query(&shop.state, OrderByNumber(99)), (None, 0));
}

#[test]
fn a_read_leaves_out_what_is_written_while_it_runs() {
    let shop = Shop::new();
    shop.trade(Buy, 1).unwrap();
    let db = shop.state.flush_db().unwrap();
    let snapshot = db.db().snapshot();
    let before = db.position().unwrap();
    shop.trade(Buy, 1).unwrap();
    shop.state.flush_db().unwrap();
    assert_eq!(db.read_in(&snapshot, families::META, store::LAST_APPLIED_KEY).unwrap(), Some(before.clone()));
    shop.state.inner.write().position = before;
    let page = query(&shop.state, OrdersAfter { after: 0, limit: 9 }).0;
    assert_eq!((page.items.len(), page.log_index), (1, 2));
}

#[test]
fn without_space_a_request_that_understates_the_lines_of_its_basket_is_told_their_number() {
    let shop = Shop::new();
    let lines = BASKET_LINES_USUAL + 1;
    shop.basket(&vec![("A", Buy, 1); lines.into()], Some(10)).unwrap();
    let requests = [lines - 1, lines, lines + 1].map(|stated| confirm(&shop, 1, Some(stated)));
    let decisions = shop.state.decide_without_log(&requests).unwrap().0;
    assert_eq!(decisions, [Some(Decision::RetryWithLineCount { lines }), None, None]);
}

#[test]
fn only_new_counts_of_a_traded_stock_and_confirmations_of_a_changed_hold_need_a_version() {
    let shop = Shop::new();
    let count = |text, stock, on_hand| {
        let update = Update { quantity: Some(QuantityChange::Count { on_hand, since: None }), ..Update::default() };
        Operation::from(Listing::new(key(text), name(stock), ListingChange::Update(update)))
    };
    shop.run(count("decided", "A", 70)).unwrap();
    shop.trade(Buy, 1).unwrap();
    let [unchanged, changed] = [1, 1].map(|units| shop.hold(units));
    shop.settle(
        changed,
        BasketAction::Change { lines: Some(vec![trade("k", "A", Buy, 2).line()]), hold_seconds: None },
    )
    .unwrap();
    let operations = [
        trade("new", "A", Sell, 1).into(),
        count("decided", "A", 70),
        count("new", "A", 70),
        count("new", "B", 70),
        confirm(&shop, unchanged, None),
        confirm(&shop, changed, None),
    ];
    assert_eq!(shop.state.lacking_versions(&operations).unwrap(), [2, 5]);
}

#[test]
fn an_entry_has_changed_only_the_expected_stocks_if_it_is_known_and_has_changed_no_other() {
    let shop = Shop::new();
    shop.trade(Buy, 1).unwrap();
    let only_a = [1, 2, 3].map(|index| shop.state.has_changed_only(index, |stock| stock == name("A")));
    assert_eq!(only_a, [false, true, false]);
}

#[test]
fn the_catalog_learns_the_checksum_after_each_entry_and_the_request_that_led_to_it() {
    let (_directory, state) = open();
    let empty = store::Inventory { log_index: 0, events: 0, stocks: Vec::new() };
    assert_eq!((state.inventory().unwrap(), state.cluster_version()), (empty, version::NEWEST));
    assert_eq!(state.current_db().version(), Ok(0));
    let checksum = || Some(StocksChecksum::of(&state.inventory().unwrap().stocks));
    apply(&state, 1, &listed());
    let after_listing = checksum();
    let buy = Command::new(vec![trade("k", "A", Buy, 1)]);
    let command = LogCommand::encode(&buy).with_context(Some(RequestContext::of(RequestId::fresh())));
    let context = command.context.clone().unwrap();
    apply_now(&state, &Entry { log_id: log_id(2), payload: EntryPayload::Normal(command) }).unwrap();
    assert_eq!([1, 2, 3].map(|index| state.checksum_at(index)), [after_listing, checksum(), None]);
    assert!(matches!(&state.recent_after(0, 9).unwrap().contexts[..], [only] if Arc::ptr_eq(only, &context)));
}

#[test]
fn only_saved_orders_count_as_being_in_files_and_the_index_is_no_part_of_a_dump() {
    let shop = Shop::new();
    // The key of this stock is as long as that of an order.
    shop.run(listing("ZZZZZZZZ", 1).into()).unwrap();
    shop.trade(Buy, 1).unwrap();
    assert_eq!((shop.state.orders_in_files().unwrap(), shop.state.file_bytes().unwrap()), (0, 0));
    shop.state.save().unwrap();
    let saved = shop.state.current_db();
    saved.db().wait_for_compact(&Default::default()).unwrap();
    let bytes: usize = saved.db().live_files().unwrap().iter().map(|file| file.size).sum();
    assert_eq!(shop.state.file_bytes().unwrap(), bytes as u64);
    shop.trade(Buy, 1).unwrap();
    let db = shop.state.flush_db().unwrap();
    assert_eq!(shop.state.orders_in_files().unwrap(), 1);

    let rows = db.dump().unwrap();
    assert_eq!([(); 2].map(|()| shop.state.extend_index().unwrap()), [false; 2], "nothing more is waiting");
    assert!(indexed_orders(&shop.state) == 2 && db.dump().unwrap() == rows);
    assert!(rows.iter().any(|(key, _)| *key == rows::numbered(rows::EVENT, 1)));
}

#[test]
fn the_index_does_not_confuse_an_account_with_one_whose_name_is_longer() {
    let shop = Shop::new();
    for account in ["ann", "anna", ""] {
        shop.run(Trade { key: shop.key(), account: account.parse().ok(), ..trade("k", "A", Buy, 1) }.into()).unwrap();
    }
    let ann = || "ann".parse().ok().into();
    let events = query(&shop.state, FindEvents { account: ann(), limit: 9, ..FindEvents::default() }).0.events;
    assert_eq!((events.len(), indexed_orders(&shop.state)), (1, 3));
    for (account, number) in [(ann(), 1), (bazaar_shop::filter::AccountFilter::NoAccount, 3)] {
        let find = FindOrders { name: None, account, after: 0, before: u64::MAX, newest_first: false, limit: 9 };
        assert!(query(&shop.state, find).0.unwrap().orders.iter().map(|order| order.number).eq([number]));
    }
}

#[test]
fn a_later_step_of_the_index_keeps_what_the_earlier_ones_have_listed() {
    let shop = Shop::new();
    for count in 1..=3 {
        shop.trade(Buy, 1).unwrap();
        let account = "ann".parse().ok().into();
        let find = FindOrders { name: None, account, after: 0, before: u64::MAX, newest_first: true, limit: 9 };
        let orders = query(&shop.state, find).0.unwrap().orders;
        assert_eq!(Vec::from_iter(orders.iter().map(|order| order.number)), Vec::from_iter((1..=count).rev()));
    }
}

#[test]
fn the_index_finds_orders_after_an_event_that_changes_no_stock() {
    let shop = Shop::new();
    shop.trade(Buy, 1).unwrap();
    let hold = shop.hold(1);
    shop.settle(hold, BasketAction::Change { lines: None, hold_seconds: Some(900) }).unwrap();
    for _ in 0..2 {
        let account = "ann".parse().ok().into();
        let find = FindOrders { name: None, account, after: 0, before: u64::MAX, newest_first: true, limit: 9 };
        assert_eq!(query(&shop.state, find).0.map(|found| found.orders.len()), Some(1));
        shop.settle(hold, BasketAction::Change { lines: None, hold_seconds: Some(901) }).unwrap();
    }
}
