//! Each idempotency key has one outcome.

use bazaar_shop::{
    KeyScope, Outcome,
    Side::{Buy, Sell},
    order::Decision,
};

use crate::shop::{Shop, key, trade};

const ACCEPTED: Outcome = Outcome::Accepted { number: 1, stock_version: 2 };

#[test]
fn a_replayed_key_returns_its_outcome_and_changes_nothing() {
    let mut shop = Shop::new();
    let mut buy = |quantity| shop.apply(vec![trade("k", "A", Buy, quantity).into()]).remove(0);
    assert!(matches!(buy(30), Decision::Ordered { number: 1, stock_version: 2, .. }));
    assert_eq!([buy(30), buy(31)], [Decision::Replayed(ACCEPTED), Decision::KeyReused]);
    assert_eq!(buy(31).outcome(), None, "the outcome of the key belongs to another request");
    assert_eq!((shop.units(), shop.memory.state.totals.orders), ((70, 0, 0), 1));
}

#[test]
fn a_key_repeated_within_one_entry_is_decided_once() {
    let decisions = Shop::new().apply(vec![trade("k", "A", Buy, 1).into(); 2]);
    assert!(matches!(decisions[..], [Decision::Ordered { .. }, Decision::Replayed(ACCEPTED)]), "{decisions:?}");
}

#[test]
fn a_rejected_key_stays_rejected_even_if_the_trade_becomes_possible() {
    let mut shop = Shop::new();
    let too_many = trade("k", "A", Buy, 101);
    let rejection = shop.run(too_many.clone().into()).unwrap_err();
    shop.trade(Sell, 1).unwrap();
    assert_eq!(shop.apply(vec![too_many.into()]), [Decision::Replayed(Outcome::Rejected(rejection))]);
}

#[test]
fn keys_with_a_time_are_stored_in_the_order_of_that_time() {
    let scope = KeyScope::new("till").ok();
    let uuid = |millis: u64| key(&format!("019a0000-{millis:04x}-7000-8000-000000000000")).scoped(scope.as_ref());
    assert!((0..300).map(|millis| uuid(millis).stored().to_bytes()).is_sorted());
}
