//! Finding the leader.

use super::*;

#[test]
fn replicas_are_asked_highest_id_first() {
    let mut harness = Harness::new();
    assert_eq!(harness.asked(), [3]);
    harness.probe_answers(3, Err(CallError::Refused));
    assert_eq!(harness.asked(), [2]);
    harness.probe_answers(2, follower(2, None));
    assert_eq!(harness.asked(), [1]);
    harness.probe_answers(1, leader(1, 5));
    assert_eq!(harness.machine.leader(), Some(1));
}

#[test]
fn a_replica_that_another_one_reports_as_leader_is_asked_next() {
    let mut harness = Harness::new();
    harness.probe_answers(3, follower(3, Some(1)));
    assert_eq!(harness.asked(), [1]);
}

#[test]
fn the_search_does_not_wait_for_a_slow_replica() {
    let mut harness = Harness::new();
    harness.run_to(29);
    assert_eq!(harness.asked(), [3]);
    harness.run_to(30);
    assert_eq!(harness.asked(), [3, 2]);
    harness.run_to(60);
    assert_eq!(harness.asked(), [3, 2, 1]);
    harness.probe_answers(1, leader(1, 5));
    assert_eq!(harness.machine.leader(), Some(1));
}

#[test]
fn only_a_leader_that_is_ready_gets_requests() {
    let mut harness = Harness::new();
    harness.trade("k");
    let mut unready = leader(3, 5).unwrap();
    unready.ready = false;
    harness.probe_answers(3, Ok(unready));
    assert!(harness.calls.is_empty());
    assert_eq!((harness.machine.leader(), harness.asked()), (None, vec![2]));
}

#[test]
fn a_replica_with_an_unexpected_id_is_ignored() {
    let mut harness = Harness::new();
    harness.probe_answers(3, leader(2, 5));
    assert_eq!(harness.machine.leader(), None);
}

#[test]
fn while_requests_wait_the_pause_between_searches_starts_short_and_doubles() {
    let mut harness = Harness::new();
    harness.trade("k");
    let mut now = 0;
    for pause in [5, 10, 20, 40, 50, 50] {
        for replica in [3, 2, 1] {
            harness.probe_answers(replica, Err(CallError::Refused));
        }
        harness.run_to(now + pause - 1);
        assert!(harness.asked().is_empty(), "{pause}");
        now += pause;
        harness.run_to(now);
        assert_eq!(harness.asked(), [3], "{pause}");
    }
}

#[test]
fn a_paused_replica_does_not_delay_the_next_search() {
    let mut harness = Harness::new();
    harness.trade("k");
    harness.run_to(30);
    harness.probe_answers(2, follower(2, None));
    harness.run_to(60);
    harness.probe_answers(1, follower(1, None));
    // Replica 3 has still not answered. The next search starts without it.
    harness.run_to(100);
    harness.probe_answers(2, leader(2, 6));
    assert_eq!(harness.machine.leader(), Some(2));
}

#[test]
fn while_the_leader_is_slow_the_other_replicas_are_asked() {
    let mut harness = Harness::with_leader();
    let id = harness.trade("k");
    harness.run_to(149);
    assert!(harness.asked().is_empty());
    harness.run_to(150);
    assert_eq!(harness.asked(), [2, 1]);
    harness.probe_answers(2, follower(2, Some(3)));
    harness.probe_answers(1, follower(1, Some(3)));
    assert_eq!(harness.machine.leader(), Some(3), "no other replica leads");
    harness.run_to(200);
    harness.probe_answers(2, leader(2, 6));
    assert_eq!(harness.machine.leader(), Some(2));
    harness.call_fails(CallError::Timeout);
    harness.call_succeeds();
    assert!(harness.answer_of(id).is_ok());
}

#[test]
fn a_leader_missing_in_the_configuration_is_found_through_a_follower() {
    let mut harness = Harness::new();
    let mut health = follower(3, Some(5)).unwrap();
    health.voters = [5, 3].map(|id| ServiceAddress { id, service: format!("host-{id}:1") }).to_vec();
    harness.probe_answers(3, Ok(health));
    harness.probe_answers(5, leader(5, 9));
    assert_eq!(harness.machine.leader(), Some(5));
}

#[test]
fn the_leader_reports_the_current_voters() {
    let mut harness = Harness::new();
    let mut health = leader(3, 5).unwrap();
    health.voters = [5, 4, 3].map(|id| ServiceAddress { id, service: format!("host-{id}:1") }).to_vec();
    harness.probe_answers(3, Ok(health));
    harness.trade("k");
    harness.call_fails(CallError::Refused);
    assert_eq!(harness.asked(), [5], "highest ID first, of the current voters");
}

#[test]
fn without_requests_searches_start_at_the_health_check_interval() {
    let mut harness = Harness::new();
    for replica in [3, 2, 1] {
        harness.probe_answers(replica, Err(CallError::Refused));
    }
    harness.run_to(CHECK_EVERY_MS - 1);
    assert!(harness.asked().is_empty());
    harness.run_to(CHECK_EVERY_MS);
    assert_eq!(harness.asked(), [3]);
}

#[test]
fn a_leader_that_reports_another_leader_is_replaced() {
    let mut harness = Harness::with_leader();
    harness.run_to(CHECK_EVERY_MS);
    assert_eq!(harness.asked(), [3]);
    harness.probe_answers(3, leader(3, 5));
    assert_eq!(harness.machine.leader(), Some(3));
    harness.run_to(2 * CHECK_EVERY_MS);
    harness.probe_answers(3, follower(3, Some(1)));
    assert_eq!((harness.machine.leader(), harness.asked()), (None, vec![1]));
}

#[test]
fn any_failed_call_starts_a_search() {
    let failures = [
        CallError::Refused,
        CallError::Timeout,
        CallError::Broken("reset".into()),
        answered(ErrorKind::NotLeader, None, None),
        answered(ErrorKind::NoLeader, None, None),
        answered(ErrorKind::NoQuorum, None, None),
        answered(ErrorKind::OutcomeUnknown, Some(CommitStatus::Unknown), None),
    ];
    for failure in failures {
        let mut harness = Harness::with_leader();
        harness.trade("k");
        harness.call_fails(failure.clone());
        assert_eq!((harness.machine.leader(), harness.asked()), (None, vec![3]), "{failure}");
    }
}

#[test]
fn the_leader_named_in_a_rejection_is_asked_first() {
    let mut harness = Harness::with_leader();
    harness.trade("k");
    harness.call_fails(answered(ErrorKind::NotLeader, Some(CommitStatus::NotApplied), Some(1)));
    assert_eq!(harness.asked(), [1]);
}

#[test]
fn a_late_answer_to_an_earlier_search_does_not_restore_a_failed_leader() {
    let mut harness = Harness::new();
    harness.run_to(30);
    harness.probe_answers(2, leader(2, 5));
    harness.trade("k");
    harness.call_fails(CallError::Refused);
    // Replica 3 was asked before the failure.
    harness.probe_answers(3, leader(3, 4));
    assert_eq!(harness.machine.leader(), None);
}

#[test]
fn a_busy_leader_is_found_again_although_it_answers_after_the_search() {
    let mut harness = Harness::with_leader();
    harness.trade("k");
    harness.call_fails(CallError::Timeout);
    harness.run_to(200);
    harness.probe_answers(3, leader(3, 5));
    assert_eq!(harness.machine.leader(), Some(3));
}

#[test]
fn a_leader_with_a_higher_term_replaces_the_current_one() {
    let mut harness = Harness::new();
    harness.run_to(30);
    harness.probe_answers(2, leader(2, 5));
    harness.probe_answers(3, leader(3, 4));
    assert_eq!(harness.machine.leader(), Some(2));
    let mut harness = Harness::new();
    harness.run_to(30);
    harness.probe_answers(2, leader(2, 5));
    harness.probe_answers(3, leader(3, 6));
    assert_eq!(harness.machine.leader(), Some(3));
}

#[test]
fn a_request_for_the_leader_returns_the_confirmed_one() {
    let mut harness = Harness::with_leader();
    let id = LEADER_REQUEST;
    harness.step(Event::LeaderRequested);
    let Ok(Answer::Leader(view)) = harness.answer_of(id) else { panic!("no leader") };
    assert_eq!((view.leader, view.term, view.ready, view.quorum_ack_age_ms), (3, 5, true, Some(12)));
}

#[test]
fn a_request_for_the_leader_waits_for_the_end_of_the_search() {
    let mut harness = Harness::new();
    let id = LEADER_REQUEST;
    harness.step(Event::LeaderRequested);
    assert!(!harness.is_answered(id));
    harness.probe_answers(3, Err(CallError::Timeout));
    harness.probe_answers(2, Err(CallError::Refused));
    harness.probe_answers(1, follower(1, None));
    let error = harness.error_of(id);
    assert_eq!(error.kind, ErrorKind::NoQuorum);
    let (refused, timeout) = (CallError::Refused, CallError::Timeout);
    let expected = format!("1 of 3 replicas reachable, need 2 (replica 2: {refused}, replica 3: {timeout}); try again");
    assert_eq!(error.message, expected);
    assert_eq!(error.outcome, None);
}

#[test]
fn a_follower_is_asked_to_take_over_from_an_unreachable_leader() {
    let mut harness = Harness::new();
    let work = harness.trade("k");
    harness
        .run_to_with(4_500, |replica| if replica == 3 { Err(CallError::Refused) } else { follower(replica, Some(3)) });
    let times: Vec<u64> = harness.asked_to_lead.iter().map(|(_, at)| *at).collect();
    assert!(times[0] >= 1_000 && times.len() == 4, "{times:?}");
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] >= 1_000), "{times:?}");
    assert!(harness.asked_to_lead.iter().all(|(asked, _)| *asked != 3), "{:?}", harness.asked_to_lead);
    harness.run_to_with(TRADE_DEADLINE_MS + 100, |replica| {
        if replica == 3 { Err(CallError::Refused) } else { follower(replica, Some(3)) }
    });
    let message = &harness.error_of(work).message;
    assert!(message.contains("replica 3 leads, but this frontend cannot reach it"), "{message}");
}

#[test]
fn no_follower_is_asked_to_take_over_during_an_election_or_while_the_leader_answers() {
    let silent = |replica| {
        let mut health = follower(replica, Some(3)).unwrap();
        health.ready = false;
        if replica == 3 { Err(CallError::Refused) } else { Ok(health) }
    };
    let not_ready = |replica| {
        let mut health = leader(3, 5).unwrap();
        health.ready = false;
        if replica == 3 { Ok(health) } else { follower(replica, Some(3)) }
    };
    let leaderless = |replica| follower(replica, None);
    let answers: [&dyn Fn(ReplicaId) -> Result<Health, CallError>; 3] = [&silent, &not_ready, &leaderless];
    for answer in answers {
        let mut harness = Harness::new();
        harness.trade("k");
        harness.run_to_with(5_000, answer);
        assert!(harness.asked_to_lead.is_empty(), "{:?}", harness.asked_to_lead);
    }
}

#[test]
fn a_replica_that_reports_its_election_gets_the_open_trades_at_once() {
    let of = |cluster: &str, id, term| Health { cluster_id: Some(cluster.into()), ..leader(id, term).unwrap() };
    let mut harness = Harness::new();
    harness.step(Event::Elected(of("other", 1, 9)));
    harness.probe_answers(3, Ok(of("ours", 3, 5)));
    harness.trade("k");
    for ignored in [of("ours", 1, 4), of("other", 1, 9)] {
        harness.step(Event::Elected(ignored));
    }
    harness.step(Event::Elected(of("ours", 2, 6)));
    assert_eq!(harness.calls.iter().map(|(_, replica, _)| *replica).collect::<Vec<_>>(), [3, 2]);
}

#[test]
fn a_distant_leader_gets_the_time_that_its_responses_need() {
    let mut harness = Harness::new();
    harness.step(Event::RoundTrip { replica: 3, time: std::time::Duration::from_millis(200) });
    harness.step(Event::LeaderRequested);
    harness.run_to(210);
    harness.probe_answers(2, follower(2, Some(3)));
    harness.probe_answers(1, follower(1, Some(3)));
    harness.probe_answers(3, leader(3, 5));
    assert!(harness.answer_of(LEADER_REQUEST).is_ok());
    harness.trade("k");
    harness.run_to(1_100);
    assert_eq!(harness.asked(), [3], "only the regular check");
}

#[test]
fn a_health_check_that_waits_behind_a_large_batch_does_not_end_the_route() {
    for (trades, leader) in [(1, None), (8_192, Some(3))] {
        let mut harness = Harness::with_leader();
        harness.submit(vec![Work::Trades(vec![trade("k"); trades])]);
        harness.run_to(CHECK_EVERY_MS);
        harness.probe_answers(3, Err(CallError::Timeout));
        assert_eq!(harness.machine.leader(), leader);
    }
}
