//! Request batching and retries.

use super::*;

#[test]
fn a_trade_is_sent_immediately_if_no_call_is_running() {
    let mut harness = Harness::with_leader();
    let id = harness.trade("k");
    assert_eq!(harness.calls.len(), 1);
    harness.call_succeeds();
    assert_eq!(harness.response_of(id), &Ok(Response::Trades(vec![accepted(1)])));
}

#[test]
fn trades_that_wait_for_a_leader_share_a_call() {
    let mut harness = Harness::new();
    harness.trade("a");
    harness.trade("b");
    assert!(harness.calls.is_empty());
    harness.finds_leader(3, 5);
    assert_eq!(harness.keys(0), ["a", "b"]);
}

#[test]
fn trades_that_arrive_while_two_calls_are_running_share_the_next_one() {
    let mut harness = Harness::with_leader();
    let ids: Vec<WorkId> = ["a", "b", "c", "d"].iter().map(|key| harness.trade(key)).collect();
    assert_eq!(harness.calls.len(), 2);
    harness.call_succeeds();
    assert_eq!(harness.calls.len(), 2);
    assert_eq!((harness.keys(0), harness.keys(1)), (vec!["b".to_owned()], vec!["c".to_owned(), "d".to_owned()]));
    harness.call_succeeds();
    harness.call_succeeds();
    assert_eq!(harness.response_of(ids[3]), &Ok(Response::Trades(vec![accepted(2)])));
}

#[test]
fn while_a_large_call_is_running_the_next_one_waits_until_it_is_as_large() {
    let mut harness = Harness::with_leader();
    let many = 2;
    harness.submit((0..many).map(|number| one_trade(&format!("first-{number}"))).collect());
    assert_eq!(harness.calls.len(), 1);
    harness.submit((1..many).map(|number| one_trade(&format!("second-{number}"))).collect());
    assert_eq!(harness.calls.len(), 1, "one trade too few");
    harness.trade("the last");
    assert_eq!((harness.calls.len(), harness.keys(1).len()), (2, many));
}

#[test]
fn while_a_single_trade_is_in_flight_the_next_is_sent_immediately() {
    let mut harness = Harness::with_leader();
    harness.trade("first");
    harness.trade("alone");
    assert_eq!((harness.calls.len(), harness.keys(1)), (2, vec!["alone".to_owned()]));
}

#[test]
fn waiting_trades_are_sent_when_a_large_call_ends() {
    let mut harness = Harness::with_leader();
    harness.submit(vec![one_trade("a"), one_trade("b")]);
    harness.trade("alone");
    assert_eq!(harness.calls.len(), 1);
    harness.call_succeeds();
    assert_eq!(harness.keys(0), ["alone"]);
}

#[test]
fn trades_that_arrive_together_share_a_call() {
    let mut harness = Harness::with_leader();
    harness.submit(vec![one_trade("a"), one_trade("b")]);
    assert_eq!(harness.keys(0), ["a", "b"]);
}

#[test]
fn reads_and_trades_do_not_wait_for_each_other() {
    let mut harness = Harness::with_leader();
    harness.trade("a");
    harness.trade("b");
    let id = harness.submit(vec![Work::Reads(vec![Query::Order(OrderByNumber(7))])])[0];
    assert_eq!(harness.calls[2].2, Work::Reads(vec![Query::Order(OrderByNumber(7))]));
    for _ in 0..3 {
        harness.call_succeeds();
    }
    assert_eq!(harness.response_of(id), &Ok(Response::Reads(vec![OrderByNumber(7).encode_output(&None)])));
}

#[test]
fn after_a_failure_the_trade_is_sent_to_the_next_leader_with_the_same_key() {
    let mut harness = Harness::with_leader();
    let id = harness.trade("a");
    harness.call_fails(CallError::Broken("reset".into()));
    harness.finds_leader(2, 6);
    assert_eq!((harness.calls[0].1, harness.keys(0)), (2, vec!["a".to_owned()]));
    harness.call_succeeds();
    assert!(harness.response_of(id).is_ok());
}

#[test]
fn failed_trades_are_retried_first_and_in_order() {
    let mut harness = Harness::with_leader();
    for key in ["a", "b", "c"] {
        harness.trade(key);
    }
    // The second call fails first.
    let (call, ..) = harness.calls.remove(1);
    harness.step(GatewayEvent::Operations(Input::CallDone { call, result: Err(CallError::Refused) }));
    harness.call_fails(CallError::Refused);
    harness.finds_leader(2, 6);
    assert_eq!(harness.keys(0), ["a", "b", "c"]);
}

#[test]
fn running_calls_to_a_lost_leader_are_sent_to_the_new_one_immediately() {
    let mut harness = Harness::with_leader();
    let id = harness.trade("a");
    harness.finds_leader(2, 6);
    assert_eq!((harness.calls[1].1, harness.keys(1)), (2, vec!["a".to_owned()]));
    let waits_for: Vec<bool> = harness.calls.iter().map(|(call, ..)| harness.machine.waits_for(*call)).collect();
    assert_eq!(waits_for, [false, true], "the call to the old leader was given up");
    // The old leader's failure arrives late and has no effect.
    harness.call_fails(CallError::Timeout);
    assert_eq!(harness.machine.leader(), Some(2));
    harness.call_succeeds();
    assert!(harness.response_of(id).is_ok());
}

#[test]
fn an_overloaded_leader_is_called_again_after_a_pause() {
    let mut harness = Harness::with_leader();
    harness.trade("a");
    harness.call_fails(error_response(ErrorKind::Overloaded, Some(CommitStatus::NotApplied), None));
    assert_eq!((harness.machine.leader(), harness.calls.len()), (Some(3), 0));
    harness.run_to(20);
    assert_eq!(harness.keys(0), ["a"]);
}

#[test]
fn a_response_that_does_not_match_the_call_is_a_failure() {
    let mut harness = Harness::with_leader();
    let id = harness.trade("a");
    let (call, ..) = harness.calls.remove(0);
    harness.step(GatewayEvent::Operations(Input::CallDone { call, result: Ok(vec![]) }));
    assert!(!harness.has_response(id));
    harness.run_to(20);
    assert_eq!(harness.keys(0), ["a"]);
}

#[test]
fn a_retried_trade_has_been_waiting_since_it_first_arrived() {
    let mut harness = Harness::with_leader();
    harness.run_to(40);
    harness.trade("a");
    harness.run_to(45);
    harness.call_fails(CallError::Broken("reset".into()));
    assert_eq!(harness.machine.waiting_since(), Some(MonotonicTime::from_millis(40)));
    harness.finds_leader(2, 6);
    harness.call_succeeds();
    assert_eq!(harness.machine.waiting_since(), None);
}

#[test]
fn a_report_of_the_same_leader_neither_repeats_a_call_nor_ends_the_pause_after_a_failure() {
    let mut harness = Harness::with_leader();
    harness.trade("a");
    harness.loses_quorum();
    harness.finds_leader(3, 5);
    assert_eq!(harness.calls.len(), 1);
    harness.call_fails(CallError::Timeout);
    harness.finds_leader(3, 5);
    assert_eq!(harness.calls.len(), 0);
}
