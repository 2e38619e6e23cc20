//! Each idempotency key has one outcome.

use bazaar_shop::{
    Outcome,
    Side::{Buy, Sell},
    order::Decision,
};

use crate::shop::{Shop, trade};

const ACCEPTED: Outcome = Outcome::Accepted { number: 1, stock_version: 2 };

#[test]
fn a_replayed_key_returns_its_outcome_and_changes_nothing() {
    let mut shop = Shop::new();
    let mut buy = |quantity| shop.apply(vec![trade("k", "A", Buy, quantity).into()]).remove(0);
    assert!(matches!(buy(30), Decision::Ordered { number: 1, stock_version: 2, .. }));
    assert_eq!([buy(30), buy(31)], [Decision::Replayed(ACCEPTED), Decision::KeyReused]);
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
