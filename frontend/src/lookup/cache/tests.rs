use std::time::Duration;

use bazaar_domain::Cents;
use proptest::prelude::*;

use super::*;

const LEASE_MS: u64 = 1_000;

fn at(millis: u64) -> MonotonicTime {
    MonotonicTime::from_millis(millis)
}

fn name(text: &str) -> StockName {
    StockName::new(text).unwrap()
}

fn response(text: &str, version: u64, log_index: u64) -> Arc<StockResponse> {
    let price = Cents::new(1_599).unwrap();
    let stock = StockView {
        name: name(text),
        price,
        quantity: 100,
        trade_volume: 0,
        version,
        held: 0,
        sellers: bazaar_domain::Sellers::Anyone,
        max_per_account: None,
        max_quantity: None,
    };
    Arc::new(StockResponse::new(stock, log_index, None))
}

fn reply(session: u64, millis: u64) -> SubscribeReply {
    SubscribeReply { incarnation: 1, session, lease: FrontendLease::Granted(Duration::from_millis(millis)) }
}

fn batch(session: u64, index: u64, names: &[&str]) -> InvalidationBatch {
    let stocks = InvalidatedStocks::Named(names.iter().map(|text| name(text)).collect());
    InvalidationBatch { incarnation: 7, session, batch: 3, index, stocks }
}

/// A cache of two stocks with a lease from 0 to `LEASE_MS`.
fn leased() -> Cache {
    let mut cache = Cache::new(2);
    let session = cache.session(at(0));
    cache.lease_reply(&reply(session, LEASE_MS), at(0), at(1));
    cache
}

fn ticket(cache: &mut Cache, text: &str, now: u64) -> Ticket {
    match cache.lookup(&name(text), at(now)) {
        Lookup::Miss(ticket) | Lookup::Bypass(ticket) => ticket,
        Lookup::Hit(_) => panic!("{text} is cached already"),
    }
}

fn is_hit(cache: &mut Cache, text: &str, now: u64) -> bool {
    matches!(cache.lookup(&name(text), at(now)), Lookup::Hit(_))
}

fn names(cache: &Cache) -> Vec<StockName> {
    cache.names().collect()
}

fn fill(cache: &mut Cache, text: &str, log_index: u64, now: u64) -> bool {
    let ticket = ticket(cache, text, now);
    cache.fill(ticket, &response(text, 1, log_index), true, at(now))
}

/// Invalidates a stock at a log index, and offers its new value if the cache wants it. Returns whether it was stored.
fn change(cache: &mut Cache, text: &str, index: u64) -> bool {
    let batch = batch(1, index, &[text]);
    cache.invalidate(9, &batch, at(3));
    cache
        .to_prefetch(&batch)
        .is_some_and(|(ticket, _)| cache.refill(ticket, &response(text, index, index), true, at(3)))
}

#[test]
fn a_changed_stock_is_prefetched_and_keeps_its_place_in_the_lru_order() {
    let mut cache = leased();
    assert!(fill(&mut cache, "A", 5, 2) && fill(&mut cache, "B", 5, 2));
    assert!(change(&mut cache, "A", 6) && !change(&mut cache, "uncached", 7));
    assert_eq!(names(&cache), [name("B"), name("A")]);
    assert!(matches!(cache.lookup(&name("A"), at(4)), Lookup::Hit(hit) if hit.stock.version == 6));
}

#[test]
fn a_stock_that_nobody_looks_up_is_no_longer_prefetched() {
    let (mut cache, mut indexes) = (leased(), 6..);
    assert!(fill(&mut cache, "A", 5, 2));
    for is_looked_up in [true, false] {
        assert!(indexes.by_ref().take(UNREAD_CHANGES_MAX.into()).all(|index| change(&mut cache, "A", index)));
        assert!(!is_looked_up || is_hit(&mut cache, "A", 3));
    }
    assert!(!change(&mut cache, "A", 99));
}

#[test]
fn a_prefetch_is_rejected_after_an_eviction_a_drop_or_the_next_change() {
    let disturbances: [fn(&mut Cache); 3] = [
        |cache| assert!(fill(cache, "B", 6, 3) && fill(cache, "C", 6, 3)),
        |cache| assert!(!cache.drop_stock(&name("A"), at(3))),
        |cache| _ = cache.invalidate(9, &batch(1, 7, &["A"]), at(3)),
    ];
    for disturb in disturbances {
        let (mut cache, batch) = (leased(), batch(1, 6, &["A"]));
        assert!(fill(&mut cache, "A", 5, 2));
        cache.invalidate(9, &batch, at(3));
        let (ticket, _) = cache.to_prefetch(&batch).unwrap();
        disturb(&mut cache);
        assert!(!cache.refill(ticket, &response("A", 2, 6), true, at(4)) && !is_hit(&mut cache, "A", 4));
    }
}

#[test]
fn a_cached_stock_is_a_hit_with_the_documented_body() {
    let mut cache = leased();
    assert!(fill(&mut cache, "GameStart", 5, 2));
    let Lookup::Hit(hit) = cache.lookup(&name("GameStart"), at(3)) else { panic!("not cached") };
    let expected = "{\"data\":{\"name\":\"GameStart\",\"price\":15.99,\"quantity\":100,\"trade_volume\":0,\
         \"version\":1,\"held\":0,\"sellers\":\"anyone\"}}\n";
    assert_eq!(hit.body, expected);
    assert_eq!(hit.etag, "\"1\"");
}

#[test]
fn a_cache_of_size_0_bypasses_every_lookup() {
    let mut cache = Cache::new(0);
    cache.lease_reply(&reply(1, LEASE_MS), at(0), at(1));
    let Lookup::Bypass(ticket) = cache.lookup(&name("A"), at(2)) else { panic!("the cache is off") };
    assert!(!cache.fill(ticket, &response("A", 1, 5), true, at(2)));
    assert!(matches!(cache.lookup(&name("A"), at(3)), Lookup::Bypass(_)));
}

#[test]
fn the_least_recently_used_stock_is_evicted() {
    let mut cache = leased();
    assert!(fill(&mut cache, "A", 5, 2) && fill(&mut cache, "B", 5, 2));
    assert!(is_hit(&mut cache, "A", 3));
    assert!(fill(&mut cache, "C", 5, 4));
    assert_eq!(names(&cache), [name("C"), name("A")]);
}

#[test]
fn without_a_lease_there_are_no_hits() {
    let mut cache = leased();
    assert!(fill(&mut cache, "A", 5, 2));
    assert!(is_hit(&mut cache, "A", LEASE_MS - 1));
    assert!(matches!(cache.lookup(&name("A"), at(LEASE_MS)), Lookup::Bypass(_)));
}

#[test]
fn after_a_lapse_the_next_session_starts_empty() {
    let mut cache = leased();
    assert!(fill(&mut cache, "A", 5, 2));
    assert_eq!(cache.session(at(LEASE_MS)), 2);
    assert_eq!(cache.counts().lapses, 1);
    assert!(names(&cache).is_empty());
    cache.lease_reply(&reply(2, LEASE_MS), at(LEASE_MS), at(LEASE_MS + 1));
    assert!(!is_hit(&mut cache, "A", LEASE_MS + 2));
}

#[test]
fn a_lease_response_of_another_session_is_ignored() {
    let mut cache = leased();
    assert_eq!(cache.session(at(LEASE_MS)), 2);
    cache.lease_reply(&reply(1, LEASE_MS), at(LEASE_MS - 1), at(LEASE_MS));
    assert_eq!(cache.leased_until(at(LEASE_MS)), None);
}

#[test]
fn a_refusal_grants_no_lease() {
    let mut cache = Cache::new(2);
    cache.lease_reply(&SubscribeReply { lease: FrontendLease::Refused, ..reply(1, 0) }, at(0), at(0));
    assert_eq!(cache.leased_until(at(0)), None);
}

#[test]
fn a_lease_starts_when_it_was_requested() {
    let mut cache = Cache::new(2);
    cache.lease_reply(&reply(1, 100), at(50), at(140));
    assert_eq!(cache.leased_until(at(149)), Some(at(150)));
    assert_eq!(cache.leased_until(at(150)), None);
}

#[test]
fn a_shorter_renewal_does_not_shorten_a_lease() {
    let mut cache = leased();
    cache.lease_reply(&reply(1, 100), at(10), at(11));
    assert_eq!(cache.leased_until(at(500)), Some(at(LEASE_MS)));
}

#[test]
fn a_fetch_started_without_a_lease_is_not_cached() {
    let mut cache = Cache::new(2);
    let early = ticket(&mut cache, "A", 0);
    cache.lease_reply(&reply(1, LEASE_MS), at(0), at(1));
    assert!(!cache.fill(early, &response("A", 1, 5), true, at(2)));
}

#[test]
fn a_fetch_of_another_session_is_not_cached() {
    let mut cache = leased();
    let old = ticket(&mut cache, "A", 2);
    assert_eq!(cache.session(at(LEASE_MS)), 2);
    cache.lease_reply(&reply(2, LEASE_MS), at(LEASE_MS), at(LEASE_MS + 1));
    assert!(!cache.fill(old, &response("A", 1, 5), true, at(LEASE_MS + 2)));
}

#[test]
fn a_response_marked_not_cacheable_is_not_cached() {
    let mut cache = leased();
    let ticket = ticket(&mut cache, "A", 2);
    assert!(!cache.fill(ticket, &response("A", 1, 5), false, at(3)));
}

#[test]
fn a_response_older_than_the_newest_invalidation_is_not_cached() {
    let mut cache = leased();
    let ticket = ticket(&mut cache, "A", 2);
    cache.invalidate(9, &batch(1, 6, &["B"]), at(3));
    assert!(!cache.fill(ticket, &response("A", 1, 5), true, at(4)));
    assert!(cache.fill(ticket, &response("A", 1, 6), true, at(4)));
}

#[test]
fn an_older_invalidation_does_not_lower_the_floor() {
    let mut cache = leased();
    cache.invalidate(9, &batch(1, 6, &["A"]), at(2));
    cache.invalidate(9, &batch(1, 4, &["A"]), at(3));
    assert!(!fill(&mut cache, "A", 5, 4));
}

#[test]
fn an_older_response_does_not_replace_a_newer_entry() {
    let mut cache = leased();
    let slow = ticket(&mut cache, "A", 2);
    assert!(fill(&mut cache, "A", 8, 3));
    assert!(!cache.fill(slow, &response("A", 1, 7), true, at(4)));
}

#[test]
fn an_invalidation_drops_the_named_stocks_and_is_acknowledged() {
    let mut cache = leased();
    assert!(fill(&mut cache, "A", 5, 2) && fill(&mut cache, "B", 5, 2));
    let ack = cache.invalidate(9, &batch(1, 6, &["A"]), at(3));
    assert_eq!(ack, InvalidationAck { frontend: 9, incarnation: 7, session: 1, batch: 3 });
    assert!(!is_hit(&mut cache, "A", 4) && is_hit(&mut cache, "B", 4));
}

#[test]
fn an_invalidation_of_all_stocks_drops_everything() {
    let mut cache = leased();
    assert!(fill(&mut cache, "A", 5, 2) && fill(&mut cache, "B", 5, 2));
    cache.invalidate(9, &InvalidationBatch { stocks: InvalidatedStocks::All, ..batch(1, 6, &[]) }, at(3));
    assert!(names(&cache).is_empty());
}

#[test]
fn an_invalidation_for_another_session_drops_nothing_and_is_acknowledged_for_the_current_one() {
    let mut cache = leased();
    assert!(fill(&mut cache, "A", 5, 2));
    let ack = cache.invalidate(9, &batch(4, 6, &["A"]), at(3));
    assert_eq!(ack.session, 1);
    assert!(is_hit(&mut cache, "A", 4));
}

#[test]
fn after_an_operator_dropped_a_stock_current_fetches_are_not_cached() {
    let mut cache = leased();
    let ticket = ticket(&mut cache, "A", 2);
    assert!(!cache.drop_stock(&name("A"), at(3)));
    assert!(!cache.fill(ticket, &response("A", 1, 5), true, at(4)));
    assert!(fill(&mut cache, "A", 5, 5));
    assert!(cache.drop_stock(&name("A"), at(6)));
}

#[test]
fn ending_a_session_ends_its_lease() {
    let mut cache = leased();
    assert!(fill(&mut cache, "A", 5, 2));
    assert_eq!(cache.end_session(), 1);
    assert!(matches!(cache.lookup(&name("A"), at(3)), Lookup::Bypass(_)));
    assert_eq!(cache.session(at(3)), 2);
}

#[derive(Debug, Clone)]
enum Op {
    Wait(u64),
    Subscribe { session_back: u64, asked_ago: u64, millis: u64 },
    Lookup(u8),
    Fill { ticket: usize, stock: u8, log_index: u64, cacheable: bool },
    Invalidate { session_back: u64, index: u64, stock: Option<u8> },
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        (0..60_u64).prop_map(Op::Wait),
        (0..2_u64, 0..50_u64, 0..150_u64).prop_map(|(session_back, asked_ago, millis)| Op::Subscribe {
            session_back,
            asked_ago,
            millis
        }),
        (0..3_u8).prop_map(Op::Lookup),
        (0..8_usize, 0..3_u8, 0..20_u64, any::<bool>()).prop_map(|(ticket, stock, log_index, cacheable)| Op::Fill {
            ticket,
            stock,
            log_index,
            cacheable
        }),
        (0..2_u64, 0..20_u64, proptest::option::of(0..3_u8)).prop_map(|(session_back, index, stock)| Op::Invalidate {
            session_back,
            index,
            stock
        }),
    ]
}

proptest! {
    /// Compares random operations with a simple model of leases and floors.
    #[test]
    fn hits_need_a_lease_and_cached_responses_are_never_older_than_an_invalidation(
        ops in proptest::collection::vec(op(), 1..200)
    ) {
        let stocks = ["A", "B", "C"];
        let mut cache = Cache::new(2);
        let (mut now, mut session, mut lease_end, mut floor) = (0_u64, 1_u64, 0_u64, 0_u64);
        let mut tickets: Vec<(Ticket, u64, bool)> = Vec::new();
        for op in ops {
            if let Op::Wait(millis) = op {
                now += millis;
            }
            if lease_end != 0 && now >= lease_end {
                (session, lease_end, floor) = (session + 1, 0, 0);
            }
            match op {
                Op::Wait(_) => prop_assert_eq!(cache.session(at(now)), session),
                Op::Subscribe { session_back, asked_ago, millis } => {
                    let asked = now.saturating_sub(asked_ago);
                    let asked_for = session.saturating_sub(session_back);
                    cache.lease_reply(&reply(asked_for, millis), at(asked), at(now));
                    if asked_for == session && asked + millis > now {
                        lease_end = lease_end.max(asked + millis);
                    }
                }
                Op::Lookup(stock) => match cache.lookup(&name(stocks[usize::from(stock)]), at(now)) {
                    Lookup::Hit(hit) => {
                        prop_assert!(now < lease_end);
                        prop_assert_eq!(hit.stock.name.as_str(), stocks[usize::from(stock)]);
                    }
                    Lookup::Miss(ticket) => tickets.push((ticket, session, true)),
                    Lookup::Bypass(ticket) => {
                        prop_assert_eq!(lease_end, 0);
                        tickets.push((ticket, session, false));
                    }
                },
                Op::Fill { ticket, stock, log_index, cacheable } => {
                    let Some((ticket, sent_in, leased)) = tickets.get(ticket).copied() else { continue };
                    let stock = stocks[usize::from(stock)];
                    if cache.fill(ticket, &response(stock, 1, log_index), cacheable, at(now)) {
                        prop_assert!(leased && sent_in == session && now < lease_end && cacheable);
                        prop_assert!(log_index >= floor);
                    }
                }
                Op::Invalidate { session_back, index, stock } => {
                    let names: Vec<&str> = stock.map(|stock| stocks[usize::from(stock)]).into_iter().collect();
                    let meant = session.saturating_sub(session_back);
                    let mut batch = batch(meant, index, &names);
                    if stock.is_none() {
                        batch.stocks = InvalidatedStocks::All;
                    }
                    let ack = cache.invalidate(9, &batch, at(now));
                    prop_assert_eq!(ack.session, session);
                    if meant == session {
                        floor = floor.max(index);
                        for stock in if names.is_empty() { stocks.to_vec() } else { names } {
                            prop_assert!(cache.names().all(|cached| cached != name(stock)));
                        }
                    }
                }
            }
        }
    }
}
