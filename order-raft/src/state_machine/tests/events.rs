//! The feed: event contents, filtering and pagination.

use Side::Buy;
use bazaar_protocol::query::FoundEvents;
use bazaar_shop::feed::Progress;

use super::{shop::Shop, *};

fn all() -> FindEvents {
    FindEvents { limit: usize::MAX, ..FindEvents::default() }
}

fn numbers(found: &FoundEvents) -> Vec<u64> {
    found.events.iter().map(Event::number).collect()
}

/// The event numbers on one page, and the `after` of the next page.
fn page(shop: &Shop, find: FindEvents) -> (Vec<u64>, Option<u64>) {
    let found = query(&shop.state, find).0;
    (numbers(&found), found.next)
}

/// Events 1 and 2 list A and B. Then, at seconds 1, 2 and 3, `ann` holds A (3, 6, 9), a client without an account
/// buys B (4, 7, 10), and `ann` buys A (5, 8, 11).
fn shop_with_eleven_events() -> Shop {
    let mut shop = Shop::new();
    for second in 1..=3 {
        shop.now_ms = second * 1_000;
        shop.hold(1);
        shop.run(Trade { key: shop.key(), ..trade("k", "B", Buy, 1) }.into()).unwrap();
        shop.trade(Buy, 1).unwrap();
    }
    shop
}

#[test]
fn a_page_has_the_next_matching_events_wherever_it_starts() {
    let shop = shop_with_eleven_events();
    for (stock, account, matching) in [
        (None, None, (1..=11).collect()),
        (Some("B"), None, vec![2, 4, 7, 10]),
        (None, Some("ann"), vec![3, 5, 6, 8, 9, 11]),
        (Some("B"), Some("ann"), vec![]),
    ] {
        for after in 0..=12 {
            let account = account.map(|account| account.parse().unwrap());
            let find = FindEvents { name: stock.map(name), account: account.into(), after, since: None, limit: 2 };
            let mut rest = matching.iter().copied().filter(|number| *number > after);
            let expected: Vec<u64> = rest.by_ref().take(2).collect();
            let next = rest.next().and(expected.last().copied());
            assert_eq!(page(&shop, find.clone()), (expected, next), "{find:?}");
        }
    }
}

#[test]
fn a_search_by_time_starts_at_the_first_event_that_is_not_older() {
    let shop = shop_with_eleven_events();
    for (since_ms, first) in [(0, 1), (1_000, 3), (1_001, 6), (2_000, 6), (3_000, 9), (3_001, 12)] {
        for after in 0..=11 {
            let find = FindEvents { since: Some(Timestamp::from_millis(since_ms)), after, ..all() };
            assert_eq!(page(&shop, find.clone()).0, Vec::from_iter(first.max(after + 1)..=11), "{find:?}");
        }
    }
}

#[test]
fn a_search_by_time_misses_no_event_when_times_fall() {
    let mut shop = Shop::new();
    for now_ms in [10, 50, 20, 21, 22, 23, 50, 24, 60, 60, 30, 31, 32, 33, 34, 35, 36, 70] {
        shop = Shop::restarted(shop);
        shop.now_ms = now_ms;
        shop.hold(1);
    }
    let events = query(&shop.state, all()).0.events;
    for since in (0..=71).map(Timestamp::from_millis) {
        let expected: Vec<u64> = events.iter().skip_while(|event| event.time() < since).map(|it| it.number()).collect();
        assert_eq!(page(&shop, FindEvents { since: Some(since), ..all() }).0, expected, "{since}");
    }
    // Event 12 is the next peak, but was applied during the read.
    let find = FindEvents { since: Some(Timestamp::from_millis(60)), ..all() };
    let end = Progress { events: 5, orders: 0 };
    let found = feed::find(&shop.state.flush_db().unwrap(), &shop.state.index, &find, end).unwrap();
    assert_eq!((found.events, found.previous_time), (Vec::new(), Some(Timestamp::from_millis(20))));
}

#[test]
fn a_page_leaves_out_the_events_that_are_applied_during_the_read() {
    let shop = shop_with_eleven_events();
    let db = shop.state.flush_db().unwrap();
    let end = Progress { events: 6, orders: 2 };
    let find = |query| numbers(&feed::find(&db, &shop.state.index, &query, end).unwrap());
    assert_eq!(find(all()), [1, 2, 3, 4, 5, 6]);
    assert_eq!(find(FindEvents { name: Some(name("A")), ..all() }), [1, 3, 5, 6]);
}

#[test]
fn a_page_has_the_time_of_the_event_before_it() {
    let shop = shop_with_eleven_events();
    let previous_time = |after| query(&shop.state, FindEvents { after, ..all() }).0.previous_time.map(|it| it.millis());
    assert_eq!([0, 5, 6, 11, 12].map(previous_time), [None, Some(1_000), Some(2_000), Some(3_000), Some(3_000)]);
}

#[test]
fn the_events_of_an_account_are_found_without_the_index_too() {
    let shop = shop_with_eleven_events();
    let far_ahead = Progress { events: index::LAG_ORDERS_MAX + 1, orders: 6 };
    let find = FindEvents { account: "ann".parse().ok().into(), ..all() };
    let found = feed::find(&shop.state.flush_db().unwrap(), &shop.state.index, &find, far_ahead).unwrap();
    assert_eq!(numbers(&found), [3, 5, 6, 8, 9, 11]);
}

/// A reader that follows the feed would never learn that it has missed an event.
#[test]
fn a_page_fails_instead_of_leaving_out_an_event_that_cannot_be_read() {
    let last_order = 6_u64.to_be_bytes().to_vec();
    for (family, key) in [(families::ORDERS, last_order), (families::ROWS, rows::numbered(rows::EVENT, 6))] {
        let shop = shop_with_eleven_events();
        let db = shop.state.flush_db().unwrap();
        db.db().put_cf(db.family(family), key, b"\xff").unwrap();
        let fault = shop.state.read(&all().into()).unwrap_err();
        let place = format!("cannot use the state database {} ({family})", db.path.display());
        assert!(fault.is_incompatible() && fault.message.starts_with(&place), "{fault}");
    }
}
