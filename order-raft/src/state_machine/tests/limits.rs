//! When a limit truncates a list, the rest follows in the next page or step, with no gaps or duplicates.

use Side::{Buy, Sell};
use bazaar_protocol::query::{FindOrders, OrdersAfter};
use bazaar_shop::{
    apply::DIGEST_EVERY_ORDERS,
    feed::Progress,
    filter::{AccountFilter, OpenHolds},
};

use super::{shop::Shop, *};
use crate::adapters::state_machine::{APPLY_ENTRIES_MAX, StateMachine};
use crate::state_machine::{
    families::ORDERS,
    index::{LAG_ORDERS_MAX, Listed, ROW_ORDERS_MAX, SEARCHED_ORDERS_MAX, STEP_ORDERS_MAX},
    reads::QUERY_CHANGES_MAX,
    store::{LOOKUP_KEYS_MAX, STEP_BYTES},
};

/// Reads all pages. `read` takes the cursor and returns a page and the next cursor, if any.
fn pages<T, C>(first: C, mut read: impl FnMut(C) -> (Vec<T>, Option<C>)) -> Vec<Vec<T>> {
    let mut cursor = Some(first);
    let next_page = || {
        let (page, next) = read(cursor.take()?);
        cursor = next;
        Some(page)
    };
    // No test expects this many, so a stuck cursor fails the comparison.
    std::iter::from_fn(next_page).take(20).collect()
}

fn ann() -> AccountFilter {
    "ann".parse().ok().into()
}

/// `ann` creates orders 1 to `count`. Those that match `is_of_b` buy B, and the others trade A.
fn shop_with_orders(count: u64, is_of_b: impl Fn(u64) -> bool) -> Shop {
    let shop = Shop::new();
    let line = |number| if is_of_b(number) { ("B", Buy, 1) } else { ("A", [Buy, Sell][number as usize % 2], 1) };
    for lines in Vec::from_iter((1..=count).map(line)).chunks(BASKET_LINES_MAX) {
        shop.basket(lines, None).unwrap();
    }
    assert_eq!(shop.state.totals().orders, count);
    shop
}

fn search(name: Option<StockName>, account: AccountFilter, limit: usize) -> FindOrders {
    FindOrders { name, account, after: 0, before: u64::MAX, newest_first: false, limit }
}

/// The order numbers on each page.
fn found_orders(shop: &Shop, first: FindOrders) -> Vec<Vec<u64>> {
    pages(first, |find| {
        let page = query(&shop.state, find.clone()).0.unwrap();
        let next = page.next.map(|next| match find.newest_first {
            true => FindOrders { before: next, ..find },
            false => FindOrders { after: next, ..find },
        });
        (page.orders.iter().map(|order| order.number).collect(), next)
    })
}

/// The event numbers on each page.
fn found_events(shop: &Shop, first: FindEvents) -> Vec<Vec<u64>> {
    pages(first, |find| {
        let page = query(&shop.state, find.clone()).0;
        (page.events.iter().map(Event::number).collect(), page.next.map(|after| FindEvents { after, ..find }))
    })
}

#[test]
fn the_index_lists_every_order_once_across_its_steps_and_rows() {
    let count = 2 * STEP_ORDERS_MAX as u64 + 1;
    let shop = shop_with_orders(count, |_| false);
    shop.hold(1);
    let db = shop.state.flush_db().unwrap();
    assert!(shop.state.extend_index().unwrap(), "more is waiting");
    // The two listings count too.
    assert_eq!(indexed_orders(&shop.state), STEP_ORDERS_MAX as u64 - 2);
    // A query takes all remaining steps.
    let newest = FindOrders { after: count - 1, ..search(Some(name("A")), AccountFilter::Any, 9) };
    assert_eq!(found_orders(&shop, newest), [[count]]);
    assert!(!shop.state.extend_index().unwrap());

    let row = ROW_ORDERS_MAX as u64;
    for (account, stock, others) in [(ann(), None, vec![count + 3]), (None.into(), Some(name("A")), vec![1, count + 3])]
    {
        let listed = |what, range, direction| {
            let prefix = index::prefix_of(what, &account, stock).unwrap();
            index::listed(&db, &prefix, range, direction).map(Result::unwrap).collect::<Vec<_>>()
        };
        for range in [1..count + 1, row..row + 1, row + 1..2 * row, row - 1..2 * row + 2] {
            assert!(
                listed(Listed::Orders, range.clone(), rocksdb::Direction::Forward).into_iter().eq(range.clone()),
                "{range:?}"
            );
            assert!(
                listed(Listed::Orders, range.clone(), rocksdb::Direction::Reverse).into_iter().eq(range.clone().rev()),
                "{range:?}"
            );
        }
        assert_eq!(listed(Listed::OtherEvents, 1..u64::MAX, rocksdb::Direction::Forward), others);
    }
}

#[test]
fn if_the_index_is_far_behind_a_search_gives_up_and_the_feed_does_without_it() {
    let shop = shop_with_orders(5, |number| number % 2 == 1);
    let db = shop.state.flush_db().unwrap();
    let end = Progress { events: LAG_ORDERS_MAX + 1, orders: 5 };
    let of_b = Some(name("B"));
    assert_eq!(shop.state.index.find(&db, &search(of_b, AccountFilter::Any, 9), end).unwrap(), None);
    let find = FindEvents { name: of_b, limit: 9, ..FindEvents::default() };
    let found = feed::find(&db, &shop.state.index, &find, end).unwrap();
    assert_eq!(Vec::from_iter(found.events.iter().map(Event::number)), [2, 3, 5, 7]);
}

#[test]
fn a_search_that_has_examined_enough_continues_at_the_next_order() {
    let most = SEARCHED_ORDERS_MAX as u64;
    // In both directions, each page starts and ends with an order that matches.
    let shop = shop_with_orders(2 * most + 1, |number| number % most <= 2);
    let expected = [vec![1, 2, most], vec![most + 1, most + 2, 2 * most], vec![2 * most + 1]];
    let find = search(Some(name("B")), ann(), 100);
    assert_eq!(found_orders(&shop, find.clone()), expected);
    let backwards = [vec![2 * most + 1, 2 * most, most + 2], vec![most + 1, most, 2], vec![1]];
    assert_eq!(found_orders(&shop, FindOrders { newest_first: true, ..find }), backwards);

    // Events 1 and 2 are the listings.
    let events = expected.map(|page| Vec::from_iter(page.into_iter().map(|order| order + 2)));
    let of_b = FindEvents { name: Some(name("B")), limit: 100, ..FindEvents::default() };
    assert_eq!(found_events(&shop, FindEvents { account: ann(), ..of_b.clone() }), events);
    // The stock index skips orders for A, so one page is enough.
    assert_eq!(found_events(&shop, of_b), [[vec![2], events.concat()].concat()]);
}

#[test]
fn a_search_continues_after_a_page_without_a_match() {
    let last = SEARCHED_ORDERS_MAX as u64 + 1;
    let shop = shop_with_orders(last, |number| number == last);
    assert_eq!(found_orders(&shop, search(Some(name("B")), ann(), 100)), [vec![], vec![last]]);
    let of_b = FindEvents { name: Some(name("B")), account: ann(), limit: 100, ..FindEvents::default() };
    // Events 1 and 2 are the listings.
    assert_eq!(found_events(&shop, of_b), [vec![], vec![last + 2]]);
}

#[test]
fn a_page_of_events_ends_when_it_is_large_and_the_next_one_continues_there() {
    let count = 2 * BASKET_LINES_MAX as u64;
    let shop = shop_with_orders(count, |_| false);
    shop.hold(1);
    for (account, first) in [(AccountFilter::Any, 1), (ann(), 3)] {
        let found = found_events(&shop, FindEvents { account, limit: usize::MAX, ..FindEvents::default() });
        assert_eq!(found, Vec::from_iter(Vec::from_iter(first..=count + 3).chunks(BASKET_LINES_MAX)));
    }
}

#[test]
fn pages_of_changed_stocks_have_every_change_once() {
    let (_directory, state) = open();
    let names = list_many(&state, 2 * QUERY_CHANGES_MAX + 1, QUERY_CHANGES_MAX / 2);
    let found = pages(0, |after| {
        let (page, shown) = query(&state, StocksChangedAfter(after));
        let page = page.unwrap();
        assert_eq!((page.log_index, shown), ((after + 2).min(5), page.log_index));
        (page.items.iter().map(|stock| stock.name).collect(), page.more.then_some(page.log_index))
    });
    assert!(found.iter().eq(names.chunks(QUERY_CHANGES_MAX)));
}

#[test]
fn pages_of_orders_stocks_positions_and_holds_have_every_item_once() {
    let shop = Shop::new();
    // Some names are prefixes of others, and a removed stock sorts between two listed ones.
    let stocks = ["A", "AA", "AB", "B", "C", "D"];
    shop.apply(["AA", "AB", "BB", "C", "D"].map(|stock| listing(stock, 9).into()).into());
    let removal = Listing { key: key("remove"), change: ListingChange::Remove, ..listing("BB", 0) };
    shop.run(removal.into()).unwrap();
    shop.basket(&stocks.map(|stock| (stock, Buy, 1)), None).unwrap();
    let holds = stocks.map(|_| shop.hold(1));
    let stocks = stocks.map(name);
    for limit in 1..=stocks.len() + 1 {
        let found = pages(0, |after| {
            let page = query(&shop.state, OrdersAfter { after, limit }).0;
            let numbers: Vec<_> = page.items.iter().map(|order| order.number).collect();
            (numbers.clone(), numbers.last().copied().filter(|_| page.more))
        });
        assert_eq!(found, Vec::from_iter([1, 2, 3, 4, 5, 6].chunks(limit)));

        let found = pages(Bound::Unbounded, |from| {
            let page = query(&shop.state, StocksFrom { from, limit }).0;
            let names: Vec<_> = page.items.iter().map(|stock| stock.name).collect();
            (names.clone(), names.last().copied().filter(|_| page.more).map(Bound::Excluded))
        });
        assert_eq!(found, Vec::from_iter(stocks.chunks(limit)));

        let found = pages(None, |after| {
            let page = query(&shop.state, PositionsOf { account: "ann".parse().unwrap(), after, limit }).0;
            let names: Vec<_> = page.items.iter().map(|(name, _)| *name).collect();
            (names.clone(), page.more.then(|| names.last().copied()))
        });
        assert_eq!(found, Vec::from_iter(stocks.chunks(limit)));

        for (token, account) in [(None, None.into()), (Some("till".into()), None.into()), (None, ann())] {
            let found = found_holds(&shop, OpenHolds { token, account, after: 0, limit });
            assert_eq!(found, Vec::from_iter(holds.chunks(limit)));
        }
    }
}

/// The basket ids on each page.
fn found_holds(shop: &Shop, first: OpenHolds) -> Vec<Vec<u64>> {
    pages(first, |holds| {
        let page = query(&shop.state, holds.clone()).0;
        let ids: Vec<_> = page.items.iter().map(|basket| basket.id).collect();
        (ids.clone(), ids.last().filter(|_| page.more).map(|&after| OpenHolds { after, ..holds }))
    })
}

#[test]
fn a_page_of_holds_ends_when_it_has_many_lines_and_the_next_one_continues_there() {
    let shop = Shop::new();
    let change = ListingChange::list(Cents::new(1).unwrap(), 1_000_000);
    shop.run(Listing { change, ..listing("C", 0) }.into()).unwrap();
    for lines in [BASKET_LINES_MAX - 1, 1, BASKET_LINES_MAX, 1] {
        shop.basket(&vec![("C", Buy, 1); lines], Some(10)).unwrap();
    }
    let all = OpenHolds { token: None, account: None.into(), after: 0, limit: 9 };
    assert_eq!(found_holds(&shop, all), [vec![1, 2], vec![3], vec![4]]);
}

#[tokio::test]
async fn more_entries_than_one_batch_are_all_applied_in_order() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    // There are enough orders for several stored digests too.
    let last = 2 + 2 * DIGEST_EVERY_ORDERS.max(APPLY_ENTRIES_MAX as u64);
    let command = |index: u64| Command::new(vec![trade(&index.to_string(), "A", [Buy, Sell][index as usize % 2], 1)]);
    let entries = (2..=last).map(|index| Ok((entry(index, &command(index)), None)));
    StateMachine::new(Arc::clone(&state)).apply(futures::stream::iter(entries)).await.unwrap();
    let orders = state.flush_db().unwrap().orders_after(0, usize::MAX).unwrap();
    assert_eq!(Vec::from_iter(orders.iter().map(|order| order.log_index)), Vec::from_iter(2..=last));
    check_consistency(&state);
}

#[test]
fn changes_are_written_when_many_have_gathered_and_none_is_lost() {
    let trades = |entry: u64| {
        let one = |number| trade(&format!("{entry}-{number}"), "A", [Buy, Sell][number % 2], 1).into();
        (0..UNWRITTEN_OUTCOMES_MAX / 2).map(one).collect::<Vec<Operation>>()
    };
    let by_outcomes = |shop: &Shop| drop(shop.apply(trades(shop.state.applied_index())));
    let lines = [("A", Buy, 1), ("A", Sell, 1)].repeat(BASKET_LINES_MAX / 2);
    let by_rows = |shop: &Shop| _ = shop.basket(&lines, None).unwrap();
    for (add_entry, entries_per_write) in
        [(&by_outcomes as &dyn Fn(&Shop), 2), (&by_rows, (UNWRITTEN_ROWS_MAX / BASKET_LINES_MAX) as u64)]
    {
        let shop = Shop::new();
        let db = shop.state.flush_db().unwrap();
        for entries in 1..=entries_per_write + 1 {
            add_entry(&shop);
            let written = index_of(db.position().unwrap().last_applied);
            assert_eq!(written, 1 + entries - entries % entries_per_write, "after {entries} entries");
            assert_eq!(db.compute_totals().unwrap(), db.totals().unwrap());
        }
        assert_eq!(shop.state.flush_db().unwrap().compute_totals().unwrap(), shop.state.totals());
    }
}

#[test]
fn copies_and_scrubs_that_take_several_steps_miss_no_row() {
    let (directory, state) = open();
    apply(&state, 1, &listed());
    apply(&state, 2, &Command::new(bulky_trades()));
    let db = state.flush_db().unwrap();
    let rows = db.dump().unwrap();

    // On a file system without hard links, checkpoints are such copies.
    let copy = directory.path().join("copy");
    db.copy_rows(&copy).unwrap();
    assert!(StateDb::open_read_only(&copy).unwrap().dump().unwrap() == rows);
    assert_eq!(StateDb::position_in(&copy).unwrap(), state.position());

    let salvaged = StateDb::open(&directory.path().join("salvaged"), Faults::new(None)).unwrap();
    salvage::assemble(&db, &[], &salvaged).unwrap();
    assert!(salvaged.dump().unwrap() == rows);

    // Each scrub step ends with the row that exceeds the limit, and returns the next row as its cursor.
    let mut expected = Vec::new();
    let mut bytes = 0;
    for (key, record) in db.db().iterator_cf(db.family(ORDERS), rocksdb::IteratorMode::Start).map(Result::unwrap) {
        if bytes > STEP_BYTES {
            expected.push(key.to_vec());
            bytes = 0;
        }
        bytes += key.len() + record.len();
    }
    let steps = pages(Vec::new(), |from| {
        let next = db.scrub(ORDERS, &from).unwrap();
        (Vec::from_iter(next.clone()), next)
    });
    assert!(expected.len() >= 2, "the orders take only {} steps", expected.len() + 1);
    assert_eq!(steps.concat(), expected);
}

/// A leader without disk space looks up the keys of a whole batch at once. A retry that missed its outcome there would
/// be told that its trade has not happened.
#[test]
fn more_keys_than_one_lookup_takes_each_get_their_own_outcome() {
    let (_directory, state) = open();
    apply(&state, 1, &listed());
    let trades = Vec::from_iter((0..=2 * LOOKUP_KEYS_MAX).map(|number| trade(&number.to_string(), "A", Buy, 1)));
    let decisions = apply(&state, 2, &Command::new(trades.clone()));
    let mut expected = Vec::from_iter(decisions.iter().map(|first| first.outcome().map(Decision::Replayed)));
    let mut operations = Vec::from_iter(trades.into_iter().map(Operation::from));
    operations.insert(LOOKUP_KEYS_MAX, trade("new", "A", Buy, 1).into());
    expected.insert(LOOKUP_KEYS_MAX, Some(Decision::NoSpace));
    assert_eq!(state.decide_without_log(&operations).unwrap().0, expected);
}
