//! Hand-written histories with a known verdict.

use bazaar_linear::{
    BadRecord, Fault, Op, Recorded, by_stock, read,
    stock::{Answer, Shown},
};

use crate::common::{STOCK, shortest, verdict};

const LISTED: u64 = 10;

fn lookup(times: [u64; 2], quantity: u64, version: u64) -> Recorded {
    let answer = Answer::Shown(Shown::both(quantity, version));
    Recorded::lookup(STOCK, "reader", times[0]).answered(times[1], answer)
}

fn buy(called: u64, quantity: u64, key: &str) -> Recorded {
    Recorded::buy(STOCK, "buyer", called, quantity, key)
}

fn sell(called: u64, quantity: u64, key: &str) -> Recorded {
    Recorded::sell(STOCK, "seller", called, quantity, key)
}

fn accepted(version: u64) -> Answer {
    Answer::Accepted(Shown::version(version))
}

const REJECTED: Answer = Answer::Rejected(Shown { quantity: None, version: None });

/// Number of answers in the shortest violation of a history that starts with quantity 10, version 1.
fn violation<const N: usize>(operations: [Recorded; N]) -> Option<usize> {
    let mut records = vec![Recorded::listed(STOCK, LISTED, 1)];
    records.extend(operations);
    shortest(&verdict(&records))
}

fn is_linearizable<const N: usize>(operations: [Recorded; N]) -> bool {
    violation(operations).is_none()
}

#[test]
fn a_stale_read_is_a_violation() {
    assert_eq!(violation([buy(0, 3, "a").answered(5, accepted(2)), lookup([6, 7], 10, 1)]), Some(2));
}

#[test]
fn a_stale_read_after_another_clients_fresh_read_is_a_violation() {
    // The trade is still in progress, so each lookup alone would be valid.
    let history = [buy(0, 3, "a").answered(20, accepted(2)), lookup([5, 6], 7, 2), lookup([7, 8], 10, 1)];
    assert_eq!(violation(history), Some(2));
}

#[test]
fn a_lost_update_is_a_violation() {
    let trades = [buy(0, 3, "a").answered(5, accepted(2)), buy(1, 2, "b").answered(6, accepted(3))];
    let [a, b] = trades;
    assert_eq!(violation([a, b, lookup([7, 8], 8, 3)]), Some(3));
}

#[test]
fn a_trade_applied_twice_is_a_violation() {
    assert_eq!(violation([buy(0, 3, "a"), buy(10, 3, "a").answered(15, accepted(2)), lookup([16, 17], 4, 3)]), Some(2));
}

#[test]
fn a_second_outcome_for_a_key_is_a_violation() {
    let twice = [buy(0, 3, "a").answered(5, accepted(2)), buy(10, 3, "a").answered(15, accepted(3))];
    assert_eq!(violation(twice), Some(2));
}

#[test]
fn a_rejected_trade_accepted_on_retry_is_a_violation() {
    let [first, more] = [buy(0, 11, "a").answered(5, REJECTED), sell(6, 5, "b").answered(7, accepted(2))];
    assert_eq!(violation([first, more, buy(8, 11, "a").answered(9, accepted(3))]), Some(3));
}

#[test]
fn two_trades_with_the_same_version_are_a_violation() {
    assert_eq!(violation([buy(0, 1, "a").answered(9, accepted(2)), buy(0, 1, "b").answered(9, accepted(2))]), Some(2));
}

#[test]
fn a_quantity_that_never_existed_is_a_violation() {
    assert_eq!(violation([lookup([0, 1], 10, 1), lookup([2, 3], 11, 1)]), Some(2));
}

#[test]
fn a_version_that_no_trade_made_is_a_violation() {
    assert_eq!(violation([buy(0, 1, "a").answered(5, accepted(3))]), Some(1));
}

#[test]
fn a_lost_acknowledged_trade_is_a_violation() {
    let [lost, next] = [buy(0, 3, "a").answered(5, accepted(2)), buy(6, 1, "b").answered(9, accepted(2))];
    assert_eq!(violation([lost, next, lookup([10, 11], 9, 2)]), Some(2));
}

#[test]
fn an_effect_before_the_call_is_a_violation() {
    assert_eq!(violation([lookup([0, 1], 7, 2), buy(2, 3, "a").answered(5, accepted(2))]), Some(1));
}

#[test]
fn a_rejection_with_enough_stock_is_a_violation() {
    assert_eq!(violation([buy(0, 10, "a").answered(5, REJECTED)]), Some(1));
}

#[test]
fn overselling_is_a_violation() {
    let both = [buy(0, 6, "a").answered(9, accepted(2)), buy(0, 6, "b").answered(9, accepted(3))];
    assert_eq!(violation(both), Some(2));
}

#[test]
fn an_unanswered_trade_cannot_take_effect_before_its_call() {
    // The trade may take effect at any time after its call, but the lookup came before.
    assert_eq!(violation([lookup([0, 1], 7, 2), buy(2, 3, "a")]), Some(1));
}

#[test]
fn one_unanswered_trade_does_not_explain_two_effects() {
    assert_eq!(violation([buy(0, 3, "a"), lookup([1, 2], 7, 2), lookup([3, 4], 4, 3)]), Some(2));
}

#[test]
fn the_shortest_violation_ends_when_no_operation_in_progress_can_explain_it() {
    // Until the sell is answered with version 3, the lookups could have seen it.
    let history = [
        sell(0, 1, "a").answered(20, accepted(3)),
        lookup([5, 6], 11, 2),
        lookup([7, 8], 11, 2),
        buy(9, 1, "b").answered(30, accepted(4)),
    ];
    assert_eq!(violation(history), Some(3));
}

#[test]
fn an_unanswered_trade_may_take_effect_much_later() {
    assert!(is_linearizable([buy(0, 3, "a"), lookup([100, 101], 10, 1), lookup([1_000, 1_001], 7, 2)]));
}

#[test]
fn an_unanswered_trade_may_never_take_effect() {
    assert!(is_linearizable([buy(0, 3, "a"), lookup([100, 101], 10, 1), buy(200, 1, "b").answered(201, accepted(2))]));
}

#[test]
fn a_retry_may_take_effect_before_the_unanswered_first_attempt() {
    let [late, answered] = [buy(0, 3, "a"), buy(10, 3, "a").answered(15, accepted(2))];
    assert!(is_linearizable([late, answered, lookup([20, 21], 7, 2), lookup([500, 501], 7, 2)]));
}

#[test]
fn a_retry_gets_the_first_outcome_despite_later_trades() {
    let [first, between] = [buy(0, 3, "a").answered(5, accepted(2)), sell(6, 1, "b").answered(9, accepted(3))];
    assert!(is_linearizable([first, between, buy(10, 3, "a").answered(15, accepted(2))]));
}

#[test]
fn concurrent_lookups_may_differ() {
    let trade = buy(0, 3, "a").answered(20, accepted(2));
    assert!(is_linearizable([trade, lookup([5, 10], 7, 2), lookup([4, 9], 10, 1), lookup([11, 12], 7, 2)]));
}

#[test]
fn answers_may_arrive_in_a_different_order_than_effects() {
    assert!(is_linearizable([buy(0, 1, "a").answered(90, accepted(2)), buy(1, 1, "b").answered(5, accepted(3))]));
}

#[test]
fn a_rejection_during_a_temporary_shortage_is_valid() {
    // Ten are bought and sold back while another client wants to buy ten.
    let [out, back] = [buy(0, 10, "a").answered(9, accepted(2)), sell(0, 10, "b").answered(9, accepted(3))];
    assert!(is_linearizable([out, back, buy(1, 10, "c").answered(8, REJECTED), lookup([10, 11], 10, 3)]));
}

#[test]
fn operations_that_touch_in_time_overlap() {
    assert!(is_linearizable([buy(0, 3, "a").answered(5, accepted(2)), lookup([5, 6], 10, 1)]));
}

#[test]
fn an_empty_history_is_linearizable() {
    assert!(is_linearizable([]));
}

fn fault(records: &[Recorded]) -> (usize, Fault) {
    let BadRecord { number, fault } = by_stock(records).unwrap_err();
    (number, fault)
}

#[test]
fn invalid_records_are_rejected() {
    let listed = Recorded::listed(STOCK, LISTED, 1);
    let after = |record: Recorded| fault(&[listed.clone(), record]);
    let lookup = lookup([3, 4], 10, 1);
    assert_eq!(after(listed.clone()), (2, Fault::ListedTwice));
    assert_eq!(after(Recorded::lookup("S1", "", 0)), (2, Fault::NotListed));
    assert_eq!(after(Recorded { quantity: None, ..buy(0, 1, "a") }), (2, Fault::MissingQuantity));
    assert_eq!(after(Recorded { call_us: 5, ..lookup.clone() }), (2, Fault::AnsweredBeforeCall));
    assert_eq!(after(Recorded { return_us: None, ..lookup.clone() }), (2, Fault::IncompleteAnswer));
    assert_eq!(after(Recorded { answer: None, ..lookup.clone() }), (2, Fault::IncompleteAnswer));
    assert_eq!(after(lookup.answered(5, REJECTED)), (2, Fault::WrongAnswerKind));
    assert_eq!(fault(&[listed.clone(), buy(0, 1, "a"), buy(0, 2, "a")]), (3, Fault::KeyReused));
    assert_eq!(fault(&[Recorded { answer: None, ..listed }]), (1, Fault::IncompleteListing));
}

#[test]
fn a_record_is_one_line_of_json() {
    let line = r#"{"op":"buy","stock":"S0","client":"buyer","call_us":0,"return_us":5,"quantity":3,"key":"a","answer":{"accepted":{"version":2}}}"#;
    let record = buy(0, 3, "a").answered(5, accepted(2));
    assert_eq!(serde_json::to_string(&record).unwrap(), line);
    assert_eq!(read::<Recorded>(line).unwrap(), [record]);
    assert_eq!(read::<Recorded>("{\"op\":\"lookup\",\"stock\":\"S0\"}\n").unwrap()[0].op, Op::Lookup);
    assert_eq!(read::<Recorded>(&format!("{line}\n\n")).unwrap_err().number, 2);
    assert_eq!(read::<Recorded>(r#"{"op":"lookup","stock":"S0","colour":1}"#).unwrap_err().number, 1);
}
