//! The rules of the ledger, with their numbers (R) from `docs/leases.md`.

mod incoming;

use bazaar_domain::Cents;

use super::{FrontendLease::Refused, *};

const INCARNATION: u64 = 77;
/// The end of the silence after a start at zero: the TTL of 1 s plus 10 %.
const SILENT_UNTIL_MS: u64 = 1_100;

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
        quantity,
        trade_volume: 0,
        version,
        max_quantity: None,
        is_removed: false,
        held: 0,
        sellers: bazaar_domain::Sellers::Anyone,
        max_per_account: None,
    }
}

/// A ledger with A and B at log index 10.
fn ledger() -> Ledger {
    let stocks = [stock("A", 100, 1), stock("B", 100, 1)].map(|stock| (stock.name, stock));
    let copy = InventoryCopy { cluster_id: Some("c1".into()), applied: 10, stocks: BTreeMap::from(stocks) };
    Ledger::new(INCARNATION, LeaseConfig::default(), copy, MonotonicTime::ZERO)
}

/// The same, with a usable lease of one second from `now_ms` on.
fn leased_ledger(now_ms: u64) -> Ledger {
    let mut ledger = ledger();
    ledger.lease_granted("c1", at(now_ms), Duration::from_secs(1), 10, at(now_ms));
    ledger
}

fn changed(through: u64, stocks: Vec<Stock>) -> Change {
    Change { cluster_id: "c1".into(), through, update: StockUpdate::Changed(stocks) }
}

/// Changes A, which a frontend may have cached.
fn change_a(ledger: &mut Ledger, through: u64, now_ms: u64) -> Vec<SendInvalidation> {
    for frontend in [1, 2] {
        ledger.lookup(frontend, name("A"), at(now_ms));
    }
    ledger.begin(changed(through, vec![stock("A", 90, 2)]), at(now_ms))
}

fn request(frontend: u128, session: u64) -> SubscribeRequest {
    SubscribeRequest { frontend, session }
}

fn ack(send: &SendInvalidation) -> InvalidationAck {
    let InvalidationBatch { incarnation, session, batch, .. } = send.batch;
    InvalidationAck { frontend: send.frontend, incarnation, session, batch }
}

fn exposed(advance: &Advance) -> bool {
    matches!(advance, Advance::Exposed(_))
}

#[test]
fn a_change_is_exposed_only_when_every_frontend_with_a_lease_has_acknowledged() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(1, 1), at(2_000));
    ledger.subscribe(&request(2, 9), at(2_000));
    let sends = change_a(&mut ledger, 11, 2_100);
    let seen: Vec<_> = sends.iter().map(|send| (send.frontend, send.batch.session)).collect();
    assert_eq!(seen, [(1, 1), (2, 9)]);
    assert_eq!((sends[0].batch.index, &sends[0].batch.stocks), (11, &InvalidatedStocks::Named(vec![name("A")])));
    assert!(!exposed(&ledger.advance(at(2_100))));
    assert!(ledger.acknowledge(ack(&sends[0])) && !ledger.awaits_ack(&sends[0]) && ledger.awaits_ack(&sends[1]));
    assert!(!exposed(&ledger.advance(at(2_101))));
    assert_eq!(
        (ledger.applied(), ledger.reply(at(2_101)).exposed),
        (11, 10),
        "R7: the reply contains the exposed index"
    );
    assert!(ledger.acknowledge(ack(&sends[1])));
    assert!(exposed(&ledger.advance(at(2_102))));
    assert_eq!(ledger.reply(at(2_102)).exposed, 11);
}

#[test]
fn an_ack_of_another_incarnation_session_batch_or_frontend_does_not_count() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(1, 5), at(2_000));
    let first = change_a(&mut ledger, 11, 2_000);
    assert!(ledger.acknowledge(ack(&first[0])) && exposed(&ledger.advance(at(2_000))));
    let second = change_a(&mut ledger, 12, 2_000);
    let right = ack(&second[0]);
    assert!(!ledger.acknowledge(ack(&first[0])), "a repeated ack of the batch before");
    assert!(!ledger.acknowledge(InvalidationAck { incarnation: INCARNATION + 1, ..right }));
    assert!(!ledger.acknowledge(InvalidationAck { session: 6, ..right }));
    assert!(!ledger.acknowledge(InvalidationAck { frontend: 2, ..right }));
    assert!(!exposed(&ledger.advance(at(2_000))));
    assert!(ledger.acknowledge(right) && exposed(&ledger.advance(at(2_000))));
}

#[test]
fn a_change_waits_no_longer_than_the_frontends_lease_plus_the_margin() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(1, 1), at(2_000));
    let sends = change_a(&mut ledger, 11, 2_500);
    assert_eq!(ledger.advance(at(3_099)), Advance::Waits(at(3_100)), "one TTL plus the margin");
    assert!(exposed(&ledger.advance(at(3_100))));
    assert!(!ledger.awaits_ack(&sends[0]));
    assert_eq!(ledger.frontends(), 0, "changes do not wait for it until it subscribes again");
}

#[test]
fn a_change_does_not_wait_for_a_frontend_that_unsubscribed_its_current_session() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(1, 2), at(2_000));
    change_a(&mut ledger, 11, 2_000);
    ledger.unsubscribe(UnsubscribeRequest { frontend: 1, session: 1 });
    assert!(!exposed(&ledger.advance(at(2_000))));
    ledger.unsubscribe(UnsubscribeRequest { frontend: 1, session: 2 });
    assert!(exposed(&ledger.advance(at(2_000))));
}

#[test]
fn a_change_does_not_wait_for_a_session_that_was_replaced() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(1, 1), at(2_000));
    let sends = change_a(&mut ledger, 11, 2_000);
    assert_ne!(ledger.subscribe(&request(1, 2), at(2_001)).lease, Refused);
    assert!(!ledger.awaits_ack(&sends[0]) && exposed(&ledger.advance(at(2_001))));
    assert_eq!(ledger.frontends(), 1);
}

#[test]
fn a_batch_that_changes_no_stock_is_exposed_at_once() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(1, 1), at(2_000));
    assert_eq!(ledger.begin(changed(15, Vec::new()), at(2_000)), []);
    assert!(exposed(&ledger.advance(at(2_000))));
    assert_eq!(ledger.exposed(), 15);
}

#[test]
fn only_stocks_that_were_looked_up_since_their_last_invalidation_are_invalidated() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(1, 1), at(2_000));
    let both = |through| changed(through, vec![stock("A", 90, through), stock("B", 90, through)]);
    assert_eq!(ledger.begin(both(11), at(2_000)), []);
    assert!(ledger.lookup(1, name("A"), at(2_000)).value.is_some_and(|stock| stock.version == 1));
    assert!(exposed(&ledger.advance(at(2_000))));
    ledger.lookup(1, name("B"), at(2_000));
    let sends = ledger.begin(both(12), at(2_000));
    assert_eq!(
        sends[0].batch.stocks,
        InvalidatedStocks::Named(vec![name("B")]),
        "A was looked up while it changed, so it was not cached"
    );
    assert!(!exposed(&ledger.advance(at(2_000))));
    assert!(ledger.acknowledge(ack(&sends[0])) && exposed(&ledger.advance(at(2_000))));
    assert_eq!(ledger.begin(both(13), at(2_000)), []);
}

#[test]
fn while_a_change_is_pending_reads_return_the_old_values_as_not_cacheable() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(1, 1), at(2_000));
    assert!(ledger.lookup(1, name("A"), at(2_000)).cacheable);
    ledger.begin(changed(11, vec![stock("A", 90, 2), stock("C", 5, 1)]), at(2_000));
    let reading = ledger.lookup(1, name("A"), at(2_001));
    assert_eq!((reading.value.unwrap().quantity, reading.index, reading.cacheable), (100, 10, false));
    let unlisted = ledger.lookup(1, name("C"), at(2_001));
    assert_eq!((unlisted.value, unlisted.cacheable), (None, false));
    assert!(ledger.lookup(1, name("B"), at(2_001)).cacheable);
}

#[test]
fn a_pending_change_does_not_wait_for_a_frontend_that_subscribes_later() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(1, 1), at(2_000));
    let sends = change_a(&mut ledger, 11, 2_000);
    assert_ne!(ledger.subscribe(&request(2, 1), at(2_001)).lease, Refused);
    ledger.acknowledge(ack(&sends[0]));
    assert!(exposed(&ledger.advance(at(2_002))));
}

#[test]
fn after_its_start_the_catalog_serves_exposes_and_grants_nothing_for_one_ttl_plus_the_margin() {
    let mut ledger = leased_ledger(500);
    change_a(&mut ledger, 11, 600);
    assert_eq!(ledger.advance(at(1_099)), Advance::Waits(at(SILENT_UNTIL_MS)));
    assert_eq!(ledger.applied(), 11);
    assert_eq!(ledger.reply(at(1_099)).exposed, 0);
    assert_eq!(ledger.serving(at(1_099)), Serving::Silent);
    assert!(!ledger.lookup(1, name("B"), at(1_099)).cacheable);
    assert_eq!(ledger.subscribe(&request(1, 1), at(1_099)).lease, Refused);
    assert_eq!(ledger.frontends(), 0);
    assert!(exposed(&ledger.advance(at(SILENT_UNTIL_MS))));
    assert_eq!(ledger.serving(at(SILENT_UNTIL_MS)), Serving::Yes);
    assert_eq!(ledger.reply(at(SILENT_UNTIL_MS)).exposed, 11);
}

#[test]
fn a_lease_from_another_cluster_is_ignored() {
    let mut ledger = ledger();
    ledger.lease_granted("c2", at(2_000), Duration::from_secs(1), 10, at(2_000));
    assert_eq!(ledger.serving(at(2_010)), Serving::NoLease);
}

#[test]
fn reads_need_a_valid_lease_whose_floor_is_exposed() {
    let mut ledger = ledger();
    assert_eq!(ledger.serving(at(2_000)), Serving::NoLease);
    ledger.lease_granted("c1", at(2_000), Duration::from_secs(1), 11, at(2_010));
    assert_eq!(ledger.serving(at(2_010)), Serving::Behind);
    ledger.lease_granted("c1", at(2_000), Duration::from_millis(500), 10, at(2_010));
    assert_eq!(ledger.serving(at(2_499)), Serving::Yes);
    assert_eq!(ledger.serving(at(2_500)), Serving::Behind, "the lease starts when the catalog sent its request");
    ledger.begin(changed(11, Vec::new()), at(2_500));
    ledger.advance(at(2_500));
    assert_eq!(ledger.serving(at(2_999)), Serving::Yes);
    assert_eq!(ledger.serving(at(3_000)), Serving::NoLease);
}

fn granted(millis: u64) -> FrontendLease {
    FrontendLease::Granted(Duration::from_millis(millis))
}

/// Requests a lease for frontend 1.
fn lease(ledger: &mut Ledger, now_ms: u64) -> FrontendLease {
    ledger.subscribe(&request(1, 1), at(now_ms)).lease
}

#[test]
fn a_frontends_lease_never_outlasts_the_catalogs_longest_usable_lease() {
    let mut ledger = leased_ledger(2_000);
    ledger.lease_granted("c1", at(2_000), Duration::from_secs(5), 11, at(2_000));
    assert_eq!(lease(&mut ledger, 2_300), granted(700));
    ledger.begin(changed(11, Vec::new()), at(2_400));
    ledger.advance(at(2_400));
    assert_eq!(lease(&mut ledger, 2_400), granted(1_000), "never longer than one TTL");
    assert_eq!(lease(&mut ledger, 6_500), granted(500));
    assert_eq!(lease(&mut ledger, 7_000), Refused);
}

#[test]
fn only_frontends_that_looked_a_stock_up_under_their_lease_get_its_invalidation() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(2, 1), at(2_000));
    assert!(!ledger.lookup(1, name("A"), at(2_000)).cacheable);
    lease(&mut ledger, 2_000);
    assert!(ledger.lookup(2, name("A"), at(2_000)).cacheable);
    let sends = ledger.begin(changed(11, vec![stock("A", 90, 2)]), at(2_000));
    assert_eq!(sends.iter().map(|send| send.frontend).collect::<Vec<_>>(), [2]);
}

#[test]
fn a_renewal_never_shortens_the_recorded_lease() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(1, 1), at(2_000));
    ledger.lookup(1, name("A"), at(2_000));
    assert_eq!(ledger.subscribe(&request(1, 1), at(2_990)).lease, granted(10));
    change_a(&mut ledger, 11, 2_995);
    assert_eq!(ledger.advance(at(2_995)), Advance::Waits(at(3_100)));
}

#[test]
fn a_request_from_an_older_session_is_ignored() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(1, 5), at(2_000));
    let reply = ledger.subscribe(&request(1, 4), at(2_001));
    assert_eq!((reply.session, reply.lease), (4, Refused));
    let sends = change_a(&mut ledger, 11, 2_002);
    assert_eq!(sends[0].batch.session, 5);
}

#[test]
fn a_frontend_that_renews_but_never_acknowledges_delays_a_change_for_one_lease() {
    let mut ledger = leased_ledger(2_000);
    lease(&mut ledger, 2_000);
    change_a(&mut ledger, 11, 2_000);
    ledger.lease_granted("c1", at(2_500), Duration::from_secs(1), 11, at(2_500));
    assert_eq!(lease(&mut ledger, 2_600), granted(400));
    assert_eq!(lease(&mut ledger, 3_000), Refused);
    assert_eq!(ledger.advance(at(3_000)), Advance::Waits(at(3_100)));
    assert!(exposed(&ledger.advance(at(3_100))));
}

#[test]
fn frontends_over_the_limit_get_no_lease() {
    let mut ledger = leased_ledger(2_000);
    for frontend in 1..=FRONTENDS_MAX as u128 {
        assert_ne!(ledger.subscribe(&request(frontend, 1), at(2_000)).lease, Refused);
    }
    assert_eq!(ledger.subscribe(&request(u128::MAX, 1), at(2_000)).lease, Refused);
    assert_ne!(ledger.subscribe(&request(1, 1), at(2_000)).lease, Refused);
}

#[test]
fn a_snapshot_invalidates_and_replaces_all_stocks() {
    let mut ledger = leased_ledger(2_000);
    ledger.subscribe(&request(1, 1), at(2_000));
    let whole = BTreeMap::from([(name("A"), stock("A", 7, 9))]);
    let change = Change { cluster_id: "c1".into(), through: 20, update: StockUpdate::All(whole) };
    let sends = ledger.begin(change, at(2_000));
    assert_eq!(sends[0].batch.stocks, InvalidatedStocks::All);
    assert!(!exposed(&ledger.advance(at(2_000))));
    assert!(!ledger.lookup(1, name("B"), at(2_000)).cacheable);
    ledger.acknowledge(ack(&sends[0]));
    assert!(exposed(&ledger.advance(at(2_000))));
    assert_eq!(ledger.lookup(1, name("B"), at(2_000)).value, None);
    assert_eq!(ledger.lookup(1, name("A"), at(2_000)).value, Some(stock("A", 7, 9)));
    assert_eq!(ledger.exposed(), 20);
}
