use bazaar_shop::Cents;

use super::*;

const LEASE_MS: u64 = 1_000;

fn at(millis: u64) -> MonotonicTime {
    MonotonicTime::from_millis(millis)
}

fn name(text: &str) -> StockName {
    StockName::new(text).unwrap()
}

fn stock(text: &str, version: u64) -> Stock {
    Stock {
        name: name(text),
        price: Cents::new(1_599).unwrap(),
        on_hand: 100,
        trade_volume: 0,
        version,
        held: 0,
        sellers: bazaar_shop::Sellers::Anyone,
        max_per_account: None,
        max_quantity: None,
        is_removed: false,
        is_open: true,
        counted_version: 1,
    }
}

fn renew(cache: &mut Cache, asked_at: u64, millis: u64, now: u64) {
    cache.renewed(at(asked_at), Duration::from_millis(millis), at(now));
}

/// A cache for two stocks, with a lease from 0 to `LEASE_MS`.
fn leased(stocks: &[&str]) -> Cache {
    let mut cache = Cache::new(2);
    renew(&mut cache, 0, LEASE_MS, 1);
    stocks.iter().for_each(|text| fill(&mut cache, text));
    cache
}

fn is_hit(cache: &mut Cache, text: &str, now: u64) -> bool {
    matches!(cache.lookup(&name(text), at(now)), Lookup::Hit(_))
}

fn names(cache: &Cache) -> Vec<StockName> {
    cache.names().collect()
}

fn fill(cache: &mut Cache, text: &str) {
    cache.fill(Arc::new(StockResponse::new(&stock(text, 1), None)));
}

fn invalidate(cache: &mut Cache, text: &str) -> Vec<StockName> {
    cache.invalidate(&InvalidatedStocks::Named(vec![name(text)]))
}

/// Invalidates a stock, and sends its new value if the cache wants it. Returns whether it did.
fn change(cache: &mut Cache, text: &str, version: u64) -> bool {
    let is_wanted = invalidate(cache, text) == [name(text)];
    if is_wanted {
        cache.refill(&stock(text, version), None);
    }
    is_wanted
}

#[test]
fn a_changed_stock_is_refilled_and_keeps_its_place_in_the_lru_order() {
    let mut cache = leased(&["A", "B"]);
    assert!(change(&mut cache, "A", 6));
    assert!(!change(&mut cache, "uncached", 7));
    assert_eq!(names(&cache), [name("B"), name("A")]);
    assert!(matches!(cache.lookup(&name("A"), at(4)), Lookup::Hit(hit) if hit.stock.version == 6));
}

#[test]
fn a_stock_that_nobody_looks_up_is_no_longer_refilled() {
    let mut cache = leased(&["A"]);
    let mut versions = 6..;
    for is_looked_up in [true, false] {
        assert!(versions.by_ref().take(UNREAD_CHANGES_MAX.into()).all(|version| change(&mut cache, "A", version)));
        assert!(!is_looked_up || is_hit(&mut cache, "A", 3));
    }
    assert!(!change(&mut cache, "A", 99));
}

#[test]
fn a_refill_is_dropped_after_an_eviction_or_a_removal() {
    let disturbances: [fn(&mut Cache); 2] =
        [|cache| ["B", "C"].iter().for_each(|text| fill(cache, text)), |cache| assert!(!cache.remove(&name("A")))];
    for disturb in disturbances {
        let mut cache = leased(&["A"]);
        invalidate(&mut cache, "A");
        disturb(&mut cache);
        cache.refill(&stock("A", 2), None);
        assert!(!is_hit(&mut cache, "A", 4));
    }
}

#[test]
fn a_removed_stock_is_not_refilled_into_the_cache() {
    let mut cache = leased(&["A"]);
    invalidate(&mut cache, "A");
    cache.refill(&Stock { is_removed: true, ..stock("A", 2) }, None);
    assert!(!is_hit(&mut cache, "A", 4));
}

#[test]
fn a_cached_stock_is_a_hit_with_the_documented_body() {
    let mut cache = leased(&["GameStart"]);
    let Lookup::Hit(hit) = cache.lookup(&name("GameStart"), at(3)) else { panic!("not cached") };
    let expected = "{\"data\":{\"name\":\"GameStart\",\"price\":15.99,\"quantity\":100,\"on_hand\":100,\"open\":true,\"trade_volume\":0,\
         \"version\":1,\"held\":0,\"sellers\":\"anyone\"}}\n";
    assert_eq!(hit.body, expected);
    assert_eq!(hit.etag, "\"1\"");
}

#[test]
fn a_cache_of_size_0_bypasses_every_lookup() {
    let mut cache = Cache::new(0);
    assert_eq!(cache.capacity(), 0);
    renew(&mut cache, 0, LEASE_MS, 1);
    fill(&mut cache, "A");
    assert_eq!(cache.lookup(&name("A"), at(3)), Lookup::Bypass);
}

#[test]
fn the_least_recently_used_stock_is_evicted() {
    let mut cache = leased(&["A", "B"]);
    assert!(is_hit(&mut cache, "A", 3));
    fill(&mut cache, "C");
    assert_eq!(names(&cache), [name("C"), name("A")]);
}

#[test]
fn without_a_lease_there_are_no_hits_until_the_next_one() {
    let mut cache = leased(&["A"]);
    assert!(is_hit(&mut cache, "A", LEASE_MS - 1));
    assert_eq!(cache.lookup(&name("A"), at(LEASE_MS)), Lookup::Bypass);
    assert_eq!(cache.counts().lapses, 1);
    renew(&mut cache, LEASE_MS, LEASE_MS, LEASE_MS + 1);
    assert!(is_hit(&mut cache, "A", LEASE_MS + 2));
}

#[test]
fn a_lease_starts_when_it_was_requested() {
    let mut cache = Cache::new(2);
    renew(&mut cache, 50, 100, 140);
    assert_eq!(cache.leased_until(at(149)), Some(at(150)));
    assert_eq!(cache.leased_until(at(150)), None);
}

#[test]
fn a_shorter_renewal_does_not_shorten_a_lease() {
    let mut cache = leased(&[]);
    renew(&mut cache, 10, 100, 11);
    assert_eq!(cache.leased_until(at(500)), Some(at(LEASE_MS)));
}

/// A full cache of `size` stocks with a lease, and the stock names.
fn full(size: usize) -> (Cache, Vec<StockName>) {
    let mut cache = Cache::new(size);
    renew(&mut cache, 0, LEASE_MS, 1);
    let names: Vec<StockName> = (0..size).map(|number| name(&format!("S{number}"))).collect();
    names.iter().for_each(|name| fill(&mut cache, name.as_str()));
    assert_eq!(cache.len(), size);
    (cache, names)
}

#[test]
fn an_invalidation_drops_every_named_stock_although_only_some_are_refilled() {
    for count in [1, REFILLS_MAX, REFILLS_MAX + 1, 2 * REFILLS_MAX + 1, STOCKS_MAX - 1] {
        let (mut cache, mut changed) = full(count + 1);
        let unchanged = changed.pop().unwrap();
        let refill = cache.invalidate(&InvalidatedStocks::Named(changed.clone()));
        assert_eq!((cache.len(), cache.names().next()), (1, Some(unchanged)), "{count} names");
        assert_eq!(refill, changed[..count.min(REFILLS_MAX)]);
        assert!(changed.iter().all(|name| cache.lookup(name, at(2)) == Lookup::Miss));
    }
}

#[test]
fn a_cached_stock_is_dropped_and_refilled_even_after_many_names_that_are_not_cached() {
    let mut cache = leased(&["A", "B"]);
    let evicted = (0..=REFILLS_MAX).map(|number| name(&format!("S{number}")));
    assert_eq!(cache.invalidate(&InvalidatedStocks::Named(evicted.chain([name("A")]).collect())), [name("A")]);
    assert_eq!(names(&cache), [name("B")]);
}

#[test]
fn an_invalidation_of_all_stocks_and_the_end_of_the_link_empty_a_large_cache() {
    let (mut cache, _) = full(2 * REFILLS_MAX + 1);
    let mut disconnected = cache.clone();
    disconnected.disconnect();
    assert_eq!(cache.invalidate(&InvalidatedStocks::All), []);
    assert_eq!((names(&cache), names(&disconnected)), (Vec::new(), Vec::new()));
}

#[test]
fn the_lease_and_the_entries_end_with_the_link() {
    let mut cache = leased(&["A"]);
    cache.disconnect();
    assert_eq!(cache.lookup(&name("A"), at(3)), Lookup::Bypass);
    renew(&mut cache, 3, LEASE_MS, 4);
    assert_eq!(cache.lookup(&name("A"), at(5)), Lookup::Miss);
}

#[test]
fn a_reply_to_a_request_that_was_not_sent_yet_extends_no_lease() {
    let mut cache = leased(&["A"]);
    renew(&mut cache, 100 * LEASE_MS, LEASE_MS, 2);
    assert!(!is_hit(&mut cache, "A", LEASE_MS + 1));
}

/// The cache log gets a line whenever this count grows.
#[test]
fn a_change_is_counted_only_if_the_cached_names_change() {
    type Act = fn(&mut Cache);
    let mut cache = leased(&["A", "B"]);
    let steps: [(Act, u64); 7] = [
        (|cache| _ = invalidate(cache, "A"), 1),
        (|cache| _ = invalidate(cache, "A"), 0),
        (|cache| _ = cache.remove(&name("A")), 0),
        (|cache| _ = cache.remove(&name("B")), 1),
        (Cache::disconnect, 0),
        (|cache| fill(cache, "A"), 1),
        (Cache::disconnect, 1),
    ];
    for (number, (act, changes)) in steps.into_iter().enumerate() {
        let before = cache.counts().changes;
        act(&mut cache);
        assert_eq!(cache.counts().changes - before, changes, "step {number}");
    }
}

/// Otherwise the model checker would skip states.
#[test]
fn caches_that_differ_in_their_lease_or_their_entries_have_different_hashes() {
    let hash = |cache: &Cache| {
        let mut hasher = std::hash::DefaultHasher::new();
        cache.hash(&mut hasher);
        hasher.finish()
    };
    let mut invalidated = leased(&["A"]);
    invalidate(&mut invalidated, "A");
    let caches = [Cache::new(2), leased(&[]), leased(&["A"]), leased(&["B"]), invalidated];
    assert_eq!(std::collections::BTreeSet::from_iter(caches.iter().map(hash)).len(), caches.len());
}

#[test]
fn a_cache_is_no_larger_than_the_largest_inventory() {
    assert_eq!(Cache::new(STOCKS_MAX + 1).capacity(), STOCKS_MAX);
}
