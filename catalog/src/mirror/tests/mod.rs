//! The mirror's rules, numbered (R) as in `docs/internals/leases.md`.

mod announcements;
mod incoming;

use bazaar_shop::{Cents, limits::STOCKS_MAX};

use super::*;

/// The end of the silence after a start at zero: the TTL of 1 s plus 10 %.
const SILENT_UNTIL_MS: u64 = 1_100;

impl Mirror {
    /// Ends the silence after the start, for tests that read a real clock.
    pub(crate) fn without_silence(self) -> Self {
        Self { silent_until: MonotonicTime::ZERO, ..self }
    }
}

fn at(millis: u64) -> MonotonicTime {
    MonotonicTime::from_millis(millis)
}

fn name(text: &str) -> StockName {
    StockName::new(text).unwrap()
}

fn stock(text: &str, quantity: u64, version: u64) -> Stock {
    let price = Cents::new(1_599).unwrap();
    Stock {
        name: name(text),
        price,
        on_hand: quantity,
        trade_volume: 0,
        version,
        max_quantity: None,
        is_removed: false,
        is_open: true,
        counted_version: 1,
        held: 0,
        sellers: bazaar_shop::Sellers::Anyone,
        max_per_account: None,
    }
}

/// A mirror with A and B at log index 10.
fn mirror() -> Mirror {
    let stocks = [stock("A", 100, 1), stock("B", 100, 1)].map(|stock| (stock.name, stock));
    let copy = InventoryCopy { applied: 10, stocks: BTreeMap::from(stocks) };
    Mirror::new(LeaseConfig::default(), copy, MonotonicTime::ZERO)
}

fn grant(mirror: &mut Mirror, asked_at: u64, millis: u64, floor: u64) {
    mirror.lease_granted(at(asked_at), LeaseGrant { duration: Duration::from_millis(millis), floor }, at(asked_at));
}

/// The same, with a usable lease from 2 s to 3 s.
fn leased_mirror() -> Mirror {
    let mut mirror = mirror();
    grant(&mut mirror, 2_000, 1_000, 10);
    mirror
}

/// A frontend that cached these stocks and was granted a lease at 2 s.
fn frontend(mirror: &mut Mirror, stocks: &[&str]) -> CacheId {
    let cache = mirror.connect();
    assert!(mirror.renew(cache, at(2_000)).is_some());
    for text in stocks {
        assert!(fetch(mirror, cache, text).cacheable);
    }
    cache
}

fn fetch(mirror: &mut Mirror, cache: CacheId, text: &str) -> Reading<Option<Stock>> {
    mirror.fetch(cache, Fetch { name: name(text), for_cache: true }, at(2_000))
}

fn changed(through: u64, stocks: Vec<Stock>) -> Change {
    Change { through, update: StockUpdate::Changed(stocks) }
}

fn change(mirror: &mut Mirror, through: u64, stocks: &[&str]) -> Vec<(CacheId, InvalidatedStocks)> {
    mirror.begin(changed(through, stocks.iter().map(|text| stock(text, 90, through)).collect()))
}

fn named(text: &str) -> InvalidatedStocks {
    InvalidatedStocks::Named(vec![name(text)])
}

fn exposes(mirror: &mut Mirror, now_ms: u64) -> bool {
    matches!(mirror.advance(at(now_ms)), Advance::Exposed(_))
}

fn lease_ms(mirror: &mut Mirror, cache: CacheId, now_ms: u64) -> Option<u128> {
    mirror.renew(cache, at(now_ms)).map(|lease| lease.as_millis())
}

#[test]
fn a_change_is_exposed_only_when_every_frontend_with_a_lease_has_acknowledged() {
    let mut mirror = leased_mirror();
    let caches = [frontend(&mut mirror, &["A"]), frontend(&mut mirror, &["A"])];
    assert_eq!(change(&mut mirror, 11, &["A"]), caches.map(|cache| (cache, named("A"))));
    for cache in caches {
        assert!(!exposes(&mut mirror, 2_100));
        assert_eq!((mirror.applied(), mirror.reply(at(2_100)).exposed), (11, 10));
        mirror.acknowledge(cache, Vec::new());
    }
    assert!(exposes(&mut mirror, 2_100));
    assert_eq!(mirror.reply(at(2_100)).exposed, 11);
}

#[test]
fn a_late_acknowledgement_does_not_count_for_the_next_change() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["A", "B"]);
    change(&mut mirror, 11, &["A"]);
    assert!(exposes(&mut mirror, 3_100));
    grant(&mut mirror, 3_100, 1_000, 11);
    assert_eq!(lease_ms(&mut mirror, cache, 3_100), Some(1_000));
    change(&mut mirror, 12, &["B"]);
    for _ in 0..2 {
        assert!(!exposes(&mut mirror, 3_100));
        mirror.acknowledge(cache, Vec::new());
    }
    assert!(exposes(&mut mirror, 3_100));
}

#[test]
fn a_change_waits_for_one_lease_plus_the_margin_whether_the_frontend_renews_or_disconnects() {
    for disconnects in [false, true] {
        let mut mirror = leased_mirror();
        let cache = frontend(&mut mirror, &["A"]);
        change(&mut mirror, 11, &["A"]);
        grant(&mut mirror, 2_500, 1_000, 10);
        if disconnects {
            mirror.disconnect(cache);
        } else {
            assert_eq!(lease_ms(&mut mirror, cache, 2_500), Some(1_000));
        }
        assert_eq!(mirror.advance(at(3_099)), Advance::Waits(at(3_100)));
        assert!(exposes(&mut mirror, 3_100));
    }
}

#[test]
fn a_change_does_not_wait_for_a_frontend_that_has_left_or_came_later() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["A"]);
    change(&mut mirror, 11, &["A"]);
    frontend(&mut mirror, &["B"]);
    assert!(!exposes(&mut mirror, 2_000));
    mirror.leave(cache);
    assert!(exposes(&mut mirror, 2_000));
}

#[test]
fn a_batch_that_changes_no_stock_is_exposed_at_once() {
    let mut mirror = leased_mirror();
    frontend(&mut mirror, &["A"]);
    assert_eq!(change(&mut mirror, 15, &[]), []);
    assert!(exposes(&mut mirror, 2_000));
    assert_eq!(mirror.exposed(), 15);
}

#[test]
fn only_stocks_that_a_frontend_has_fetched_since_their_last_invalidation_are_invalidated() {
    let mut mirror = leased_mirror();
    frontend(&mut mirror, &[]);
    let cache = frontend(&mut mirror, &["B"]);
    assert_eq!(change(&mut mirror, 11, &["A", "B"]), [(cache, named("B"))]);
    mirror.acknowledge(cache, Vec::new());
    assert!(exposes(&mut mirror, 2_000));
    assert_eq!(change(&mut mirror, 12, &["A", "B"]), []);
}

#[test]
fn a_change_of_all_stocks_of_the_largest_shop_invalidates_and_exposes_each_of_them() {
    let old: Vec<Stock> = (0..STOCKS_MAX).map(|number| stock(&format!("S{number:06}"), 100, 1)).collect();
    let new: Vec<Stock> = old.iter().map(|stock| Stock { on_hand: 90, version: 2, ..*stock }).collect();
    let names: Vec<StockName> = old.iter().map(|stock| stock.name).collect();
    let mut mirror = leased_mirror();
    mirror.begin(bazaar_protocol::internal::InventorySnapshot { index: 11, stocks: old }.into());
    assert!(exposes(&mut mirror, 2_000));
    let cache = frontend(&mut mirror, &Vec::from_iter(names.iter().map(StockName::as_str)));
    let last = names[STOCKS_MAX - 1];
    assert!(mirror.begin(changed(12, new.clone())) == [(cache, InvalidatedStocks::Named(names))]);
    assert!(!fetch(&mut mirror, cache, last.as_str()).cacheable);
    assert!(!exposes(&mut mirror, 2_000));
    mirror.acknowledge(cache, Vec::new());
    assert!(exposes(&mut mirror, 2_000));
    assert!(mirror.stocks.values().eq(&new));
}

#[test]
fn a_frontend_without_a_lease_gets_its_invalidations_but_delays_nothing() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["A"]);
    assert_eq!(change(&mut mirror, 11, &["A"]), [(cache, named("A"))]);
    assert!(exposes(&mut mirror, 3_100));
}

#[test]
fn while_a_change_is_pending_reads_return_the_old_values_as_not_cacheable() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["A"]);
    change(&mut mirror, 11, &["A", "C"]);
    let reading = fetch(&mut mirror, cache, "A");
    assert_eq!((reading.value.unwrap().on_hand, reading.index, reading.cacheable), (100, 10, false));
    let unlisted = fetch(&mut mirror, cache, "C");
    assert_eq!((unlisted.value, unlisted.cacheable), (None, false));
    assert!(fetch(&mut mirror, cache, "B").cacheable);
}

#[test]
fn a_refill_waits_for_the_exposure_and_is_invalidated_again() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["A"]);
    change(&mut mirror, 11, &["A"]);
    mirror.acknowledge(cache, vec![name("A")]);
    assert_eq!(mirror.take_refills(), []);
    assert!(exposes(&mut mirror, 2_000));
    assert_eq!(mirror.take_refills(), [(cache, vec![stock("A", 90, 11)])]);
    assert_eq!(change(&mut mirror, 12, &["A"]), [(cache, named("A"))]);
}

#[test]
fn after_its_start_the_catalog_serves_exposes_and_grants_nothing_for_one_ttl_plus_the_margin() {
    let mut mirror = mirror();
    grant(&mut mirror, 500, 1_000, 10);
    let cache = mirror.connect();
    change(&mut mirror, 11, &["A"]);
    assert_eq!(mirror.advance(at(1_099)), Advance::Waits(at(SILENT_UNTIL_MS)));
    assert_eq!((mirror.applied(), mirror.reply(at(1_099)).exposed), (11, 0));
    assert_eq!(mirror.serving(at(1_099)), Serving::Silent);
    assert_eq!(lease_ms(&mut mirror, cache, 1_099), None);
    assert!(exposes(&mut mirror, SILENT_UNTIL_MS));
    assert_eq!(mirror.serving(at(SILENT_UNTIL_MS)), Serving::Yes);
    assert_eq!(mirror.reply(at(SILENT_UNTIL_MS)).exposed, 11);
}

#[test]
fn reads_need_a_valid_lease_whose_floor_is_exposed() {
    let mut mirror = mirror();
    assert_eq!(mirror.serving(at(2_000)), Serving::NoLease);
    grant(&mut mirror, 2_000, 1_000, 11);
    assert_eq!(mirror.serving(at(2_010)), Serving::Behind);
    mirror.lease_granted(at(2_000), LeaseGrant { duration: Duration::from_millis(500), floor: 10 }, at(2_010));
    assert_eq!(mirror.serving(at(2_499)), Serving::Yes);
    assert_eq!(mirror.serving(at(2_500)), Serving::Behind, "the lease starts when the catalog sent its request");
    change(&mut mirror, 11, &[]);
    assert_eq!(mirror.serving(at(2_500)), Serving::Behind, "lookups do not see a change that is only applied");
    assert!(exposes(&mut mirror, 2_500));
    assert_eq!(mirror.serving(at(2_999)), Serving::Yes);
    assert_eq!(mirror.serving(at(3_000)), Serving::NoLease);
}

#[test]
fn a_frontends_lease_never_outlasts_the_catalogs_longest_usable_lease() {
    let mut mirror = leased_mirror();
    let cache = mirror.connect();
    grant(&mut mirror, 2_000, 5_000, 11);
    assert_eq!(lease_ms(&mut mirror, cache, 2_300), Some(700));
    change(&mut mirror, 11, &[]);
    assert!(exposes(&mut mirror, 2_400));
    assert_eq!(lease_ms(&mut mirror, cache, 2_400), Some(1_000), "never longer than one TTL");
    assert_eq!(lease_ms(&mut mirror, cache, 6_500), Some(500));
    assert_eq!(lease_ms(&mut mirror, cache, 7_000), None);
}

#[test]
fn a_renewal_never_shortens_the_recorded_lease() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["A"]);
    assert_eq!(lease_ms(&mut mirror, cache, 2_990), Some(10));
    change(&mut mirror, 11, &["A"]);
    assert_eq!(mirror.advance(at(2_995)), Advance::Waits(at(3_100)));
}

#[test]
fn a_snapshot_invalidates_and_replaces_all_stocks() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["B"]);
    let whole = BTreeMap::from([(name("A"), stock("A", 7, 9))]);
    assert_eq!(
        mirror.begin(Change { through: 20, update: StockUpdate::All(whole) }),
        [(cache, InvalidatedStocks::All)]
    );
    assert!(!exposes(&mut mirror, 2_000));
    assert!(!fetch(&mut mirror, cache, "B").cacheable);
    mirror.acknowledge(cache, Vec::new());
    assert!(exposes(&mut mirror, 2_000));
    assert_eq!(fetch(&mut mirror, cache, "B").value, None);
    assert_eq!(fetch(&mut mirror, cache, "A").value, Some(stock("A", 7, 9)));
    assert_eq!(mirror.exposed(), 20);
}

#[test]
fn a_grant_for_a_request_that_was_not_sent_yet_is_no_lease() {
    let mut mirror = mirror();
    mirror.lease_granted(at(90_000), LeaseGrant { duration: Duration::from_secs(1), floor: 10 }, at(2_000));
    assert_eq!(mirror.serving(at(2_001)), Serving::NoLease);
}

#[test]
fn a_closed_link_gets_nothing_more_and_is_forgotten_when_its_lease_ends() {
    let mut mirror = leased_mirror();
    let [open, closed] = [(); 2].map(|()| frontend(&mut mirror, &["A"]));
    mirror.acknowledge(closed, vec![name("A")]);
    mirror.announce(Announcement { entry: LogPosition { term: 1, index: 11 }, stocks: vec![name("B")] });
    mirror.take_confirmations(at(2_000));
    assert!(matches!(fetch(&mut mirror, closed, "B").serving, Serving::Awaits(_)));
    mirror.disconnect(closed);
    assert_eq!((mirror.take_refills(), mirror.take_awaited(at(3_099))), Default::default());
    for (now_ms, leased, known) in [(3_099, 2, vec![open, closed]), (3_100, 0, vec![open])] {
        assert_eq!(mirror.frontends(at(now_ms)), leased);
        mirror.tick(at(now_ms));
        assert_eq!(Vec::from_iter(mirror.caches.by_id.keys().copied()), known);
    }
}

#[test]
fn a_frontend_gets_a_limited_number_of_refills_at_once() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &[]);
    mirror.acknowledge(cache, vec![name("A"); REFILLS_MAX]);
    mirror.acknowledge(cache, vec![name("B")]);
    assert_eq!(mirror.take_refills(), [(cache, vec![stock("A", 100, 1); REFILLS_MAX])]);
}

#[test]
fn a_value_that_is_not_for_the_cache_is_never_invalidated() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &[]);
    assert!(!mirror.fetch(cache, Fetch { name: name("A"), for_cache: false }, at(2_000)).cacheable);
    assert!(!fetch(&mut mirror, cache, "Unknown").cacheable);
    assert!(!mirror.peek(name("A"), None, at(2_000)).cacheable && !mirror.list(None, None, at(2_000)).cacheable);
    assert_eq!(mirror.begin(Change { through: 11, update: StockUpdate::All(BTreeMap::new()) }), []);
}

#[test]
fn the_reply_has_the_checksum_of_the_exposed_stocks() {
    let mut mirror = leased_mirror();
    let check = |mirror: &Mirror, stocks: &[Stock]| {
        assert_eq!(mirror.reply(at(2_000)).checksum, StocksChecksum::of(stocks));
    };
    change(&mut mirror, 11, &["A", "C"]);
    check(&mirror, &[stock("A", 100, 1), stock("B", 100, 1)]);
    assert!(exposes(&mut mirror, 2_000));
    check(&mirror, &[stock("A", 90, 11), stock("B", 100, 1), stock("C", 90, 11)]);
    mirror.begin(bazaar_protocol::internal::InventorySnapshot { index: 12, stocks: vec![stock("D", 1, 1)] }.into());
    for _ in 0..2 {
        assert!(exposes(&mut mirror, 2_000));
        check(&mirror, &[stock("D", 1, 1)]);
    }
}

#[test]
fn after_it_discards_its_copy_the_catalog_is_as_empty_and_silent_as_a_new_one() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["A"]);
    let change = mirror.discard(at(2_000));
    assert_eq!((mirror.applied(), mirror.exposed()), (0, 0));
    assert_eq!(mirror.begin(change), [(cache, InvalidatedStocks::All)]);
    mirror.acknowledge(cache, Vec::new());
    mirror.announce(Announcement { entry: LogPosition { term: 1, index: 1 }, stocks: vec![name("B")] });
    let end = 2_000 + SILENT_UNTIL_MS;
    assert_eq!(mirror.advance(at(end - 1)), Advance::Waits(at(end)));
    assert_eq!((mirror.serving(at(end - 1)), mirror.take_confirmations(at(end - 1))), (Serving::Silent, Vec::new()));
    assert!(exposes(&mut mirror, end));
    assert_eq!((mirror.applied(), mirror.exposed(), mirror.record_count()), (0, 0, 0));
    assert_eq!(mirror.begin(Change::to_empty()), [], "the cache is known to be empty");
}
