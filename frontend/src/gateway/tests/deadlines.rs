//! Errors at the deadline. Every request gets exactly one response.

use proptest::prelude::*;

use super::*;

#[test]
fn a_trade_that_was_never_sent_fails_as_not_applied() {
    let mut harness = Harness::new();
    let id = harness.trade("a");
    harness.run_to(TRADE_DEADLINE_MS - 1);
    assert!(!harness.has_response(id));
    harness.run_to(TRADE_DEADLINE_MS);
    let error = harness.error_of(id);
    assert_eq!((error.code, error.kind, error.outcome), (503, ErrorKind::NoQuorum, Some(CommitStatus::NotApplied)));
}

/// The result of a trade whose only call failed with `error`.
fn outcome_after(error: CallError) -> (ErrorKind, Option<CommitStatus>) {
    let mut harness = Harness::with_leader();
    let id = harness.trade("a");
    harness.call_fails(error);
    harness.loses_quorum();
    harness.run_to(TRADE_DEADLINE_MS);
    let error = harness.error_of(id);
    (error.kind, error.outcome)
}

#[test]
fn the_outcome_is_unknown_unless_the_leader_certainly_did_not_execute_the_trade() {
    let certain = (ErrorKind::NoQuorum, Some(CommitStatus::NotApplied));
    let unknown = (ErrorKind::OutcomeUnknown, Some(CommitStatus::Unknown));
    assert_eq!(outcome_after(CallError::Refused), certain);
    assert_eq!(outcome_after(error_response(ErrorKind::NotLeader, Some(CommitStatus::NotApplied), None)), certain);
    assert_eq!(outcome_after(CallError::Timeout), unknown);
    assert_eq!(outcome_after(CallError::Broken("reset".into())), unknown);
    assert_eq!(outcome_after(error_response(ErrorKind::NoQuorum, None, None)), unknown);
    assert_eq!(outcome_after(error_response(ErrorKind::OutcomeUnknown, Some(CommitStatus::Unknown), None)), unknown);
}

#[test]
fn the_outcome_stays_unknown_when_a_retry_certainly_fails() {
    let mut harness = Harness::with_leader();
    let id = harness.trade("a");
    harness.call_fails(CallError::Timeout);
    harness.finds_leader(2, 6);
    harness.call_fails(CallError::Refused);
    harness.loses_quorum();
    harness.run_to(TRADE_DEADLINE_MS);
    let error = harness.error_of(id);
    assert_eq!((error.kind, error.outcome), (ErrorKind::OutcomeUnknown, Some(CommitStatus::Unknown)));
    assert_eq!(error.message, "outcome unknown: 0 of 3 replicas reachable; retry with the same idempotency key");
}

/// A leader that is out of space knows only the keys that it has applied, and a lost call may still commit.
#[test]
fn a_refusal_for_full_disks_is_certain_only_if_no_earlier_call_may_have_been_executed() {
    for (earlier, outcome) in
        [(CallError::Refused, CommitStatus::NotApplied), (CallError::Timeout, CommitStatus::Unknown)]
    {
        let mut harness = Harness::with_leader();
        let id = harness.trade("a");
        harness.call_fails(earlier);
        let fresh = harness.trade("b");
        harness.finds_leader(2, 6);
        let (call, ..) = harness.calls.remove(0);
        harness.step(GatewayEvent::Operations(Input::CallDone { call, result: Ok(vec![Decision::NoSpace; 2]) }));
        for (id, outcome) in [(id, outcome), (fresh, CommitStatus::NotApplied)] {
            let error = harness.error_of(id);
            assert_eq!((error.kind, error.outcome), (ErrorKind::NoSpace, Some(outcome)));
        }
    }
}

#[test]
fn a_call_that_is_given_up_for_a_new_term_may_have_been_executed_whichever_replica_leads_it() {
    for replica in [2, 3] {
        let mut harness = Harness::with_leader();
        let id = harness.trade("a");
        harness.calls.clear();
        harness.finds_leader(replica, 6);
        harness.call_fails(CallError::Refused);
        harness.loses_quorum();
        harness.run_to(TRADE_DEADLINE_MS);
        let error = harness.error_of(id);
        assert_eq!((error.kind, error.outcome), (ErrorKind::OutcomeUnknown, Some(CommitStatus::Unknown)), "{replica}");
    }
}

#[test]
fn a_trade_that_has_failed_at_its_deadline_is_not_retried_with_the_rest_of_its_call() {
    for call_fails in [true, false] {
        let mut harness = Harness::new();
        let early = harness.trade("early");
        harness.run_to(1_000);
        let late = harness.trade("late");
        harness.finds_leader(3, 5);
        harness.run_to(TRADE_DEADLINE_MS);
        if call_fails {
            harness.call_fails(CallError::Timeout);
        }
        harness.calls.clear();
        harness.finds_leader(2, 6);
        assert_eq!(harness.keys(0), ["late"]);
        harness.call_succeeds();
        assert_eq!(Vec::from_iter(harness.responses.iter().map(|(id, _)| *id)), [early, late]);
    }
}

#[test]
fn a_sent_trade_is_unknown_at_its_deadline_and_the_others_in_its_call_continue() {
    let mut harness = Harness::new();
    let early = harness.trade("early");
    harness.run_to(9_000);
    let late = harness.trade("late");
    harness.finds_leader(3, 6);
    assert_eq!(harness.keys(0), ["early", "late"]);
    harness.run_to(10_000);
    let error = harness.error_of(early);
    assert_eq!((error.code, error.kind, error.outcome), (504, ErrorKind::OutcomeUnknown, Some(CommitStatus::Unknown)));
    assert!(!harness.has_response(late));
    harness.call_succeeds();
    assert_eq!(harness.response_of(late), &Ok(Response::Trades(vec![accepted(2)])));
    assert_eq!(harness.responses.len(), 2);
}

#[test]
fn a_read_fails_at_its_deadline_without_an_outcome() {
    let mut harness = Harness::with_leader();
    let id = harness.submit(vec![Work::Reads(vec![Query::Order(OrderByNumber(1))])])[0];
    harness.call_fails(CallError::Timeout);
    harness.loses_quorum();
    harness.run_to(10_000);
    let error = harness.error_of(id);
    assert_eq!((error.kind, error.outcome), (ErrorKind::NoQuorum, None));
}

#[derive(Debug, Clone)]
enum Op {
    Trades(usize),
    Read,
    Wait(u64),
    Leader(Option<(ReplicaId, u64)>),
    Call { oldest: bool, how: u8 },
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        (1..4_usize).prop_map(Op::Trades),
        Just(Op::Read),
        (1..700_u64).prop_map(Op::Wait),
        proptest::option::of((1..4_u64, 1..4_u64)).prop_map(Op::Leader),
        (any::<bool>(), 0..4_u8).prop_map(|(oldest, how)| Op::Call { oldest, how }),
    ]
}

/// The keys of all trades that a leader may have executed.
#[derive(Default)]
struct MaybeApplied(std::collections::BTreeSet<String>);

impl MaybeApplied {
    fn add(&mut self, request: &Work) {
        self.0.extend(request.keys().map(ToString::to_string));
    }
}

fn take<T>(from: &mut Vec<T>, oldest: bool) -> Option<T> {
    if oldest && !from.is_empty() { Some(from.remove(0)) } else { from.pop() }
}

proptest! {
    /// Random replica and network failures.
    #[test]
    fn every_request_gets_one_response_in_time_and_no_executed_trade_is_reported_as_not_applied(
        ops in proptest::collection::vec(op(), 1..120)
    ) {
        let mut harness = Harness::new();
        let mut applied = MaybeApplied::default();
        let mut keys = std::collections::BTreeMap::new();
        for op in ops {
            match op {
                Op::Trades(count) => {
                    let key = format!("k{}", harness.next_work);
                    let work = Work::Trades(vec![trade(&key); count]);
                    keys.insert(harness.submit(vec![work])[0], (key, harness.now));
                }
                Op::Read => {
                    let id = harness.submit(vec![Work::Reads(vec![Query::Order(OrderByNumber(1))])])[0];
                    keys.insert(id, (String::new(), harness.now));
                }
                Op::Wait(millis) => harness.run_to(harness.now + millis),
                Op::Leader(Some((replica, term))) => harness.finds_leader(replica, term),
                Op::Leader(None) => harness.loses_quorum(),
                Op::Call { oldest, how } => {
                    let Some((call, _, request)) = take(&mut harness.calls, oldest) else { continue };
                    let result = match how {
                        0 => Err(CallError::Refused),
                        1 => Err(error_response(ErrorKind::NotLeader, Some(CommitStatus::NotApplied), None)),
                        2 => { applied.add(&request); Err(CallError::Timeout) }
                        _ => { applied.add(&request); Ok(()) }
                    };
                    harness.step(call_done(call, &request, result));
                }
            }
        }
        harness.run_to(harness.now + TRADE_DEADLINE_MS);
        let mut completed_ids: Vec<WorkId> = harness.responses.iter().map(|(id, _)| *id).collect();
        completed_ids.sort_unstable();
        prop_assert_eq!(completed_ids, keys.keys().copied().collect::<Vec<_>>());
        for (id, result) in &harness.responses {
            let (key, _) = &keys[id];
            if matches!(result, Err(error) if error.outcome == Some(CommitStatus::NotApplied)) {
                prop_assert!(!applied.0.contains(key), "{} may have been executed", key);
            }
        }
    }
}

/// `NoSpace` is not stored under the key, so it must not reach the client as the result of a trade.
#[test]
fn a_batch_is_refused_if_any_of_its_trades_finds_no_space() {
    for position in 0..=2 {
        let mut harness = Harness::with_leader();
        let id = harness.submit(vec![Work::Trades(["a", "b", "c"].map(trade).into())])[0];
        let mut decisions = vec![Decision::Replayed(Outcome::Accepted { number: 1, stock_version: 2 }); 2];
        decisions.insert(position, Decision::NoSpace);
        let (call, ..) = harness.calls.remove(0);
        harness.step(GatewayEvent::Operations(Input::CallDone { call, result: Ok(decisions) }));
        assert_eq!(harness.error_of(id).kind, ErrorKind::NoSpace);
    }
}

#[test]
fn a_read_moves_to_a_new_leader_and_fails_without_an_outcome_at_its_deadline() {
    let mut harness = Harness::with_leader();
    let id = harness.submit(vec![Work::Reads(vec![OrderByNumber(1).into()])])[0];
    harness.finds_leader(2, 6);
    assert_eq!(Vec::from_iter(harness.calls.iter().map(|(_, replica, _)| *replica)), [3, 2]);
    harness.run_to(9_999);
    assert!(!harness.has_response(id));
    harness.now = 10_000;
    harness.step(GatewayEvent::Tick);
    let text = "replica 2 leads but did not handle the request in time; try again";
    assert_eq!(*harness.error_of(id), ApiError::new(ErrorKind::NoLeader, text));
}
