//! Counters for trades.

use super::{super::outages::TradeCounts, *};

#[test]
fn a_retried_trade_that_was_already_executed_counts_as_replayed() {
    let mut harness = Harness::with_leader();
    harness.trade("a");
    harness.call_succeeds();
    assert_eq!(harness.machine.counts(), TradeCounts { newest_order: 1, ..TradeCounts::default() });
    harness.run_to(40);
    harness.submit(vec![one_trade("b"), one_trade("c")]);
    harness.run_to(45);
    harness.call_fails(CallError::Broken("reset".into()));
    assert_eq!(harness.machine.counts().resent, 2);
    assert_eq!(harness.machine.waiting_since(), Some(MonotonicTime::from_millis(40)));
    harness.finds_leader(2, 6);
    let (call, ..) = harness.calls.remove(0);
    let first = Decision::Replayed(Outcome::Accepted { number: 2, stock_version: 3 });
    harness.step(GatewayEvent::Operations(Input::CallDone { call, result: Ok(vec![first, accepted(3)]) }));
    assert_eq!(harness.machine.counts(), TradeCounts { resent: 2, replayed: 1, expired: 0, newest_order: 3 });
    assert_eq!(harness.machine.waiting_since(), None);
}

#[test]
fn a_trade_that_fails_at_its_deadline_counts_as_expired() {
    let mut harness = Harness::new();
    harness.trade("a");
    harness.run_to(TRADE_DEADLINE_MS + 1);
    assert_eq!(harness.machine.counts(), TradeCounts { expired: 1, ..TradeCounts::default() });
}
