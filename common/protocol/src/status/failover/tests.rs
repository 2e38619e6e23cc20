use super::{EventDetails::*, *};
use crate::status::events::TransferCause;

type Recorded = (ReplicaId, u64, u64, EventDetails);

fn voted(candidate: ReplicaId, term: u64) -> EventDetails {
    Voted { candidate, term, is_pre_vote: false }
}

/// Replica 3 leads term 7 and is killed; replica 2 takes over. Each event has a replica, a time and a term.
fn crash() -> Vec<Recorded> {
    vec![
        (1, 100, 7, LeaderChanged { leader: Some(3) }),
        (2, 100, 7, LeaderChanged { leader: Some(3) }),
        (2, 9_002, 7, LeaderLost { leader: 3, exited: true }),
        (1, 9_004, 8, voted(2, 8)),
        (2, 9_005, 8, StoodForElection),
        (2, 9_006, 8, Elected),
        (1, 9_007, 8, LeaderChanged { leader: Some(2) }),
        (2, 9_009, 8, Ready),
    ]
}

fn failovers(mut recorded: Vec<Recorded>) -> Vec<Failover> {
    recorded.sort_by_key(|(_, unix_ms, ..)| *unix_ms);
    let events: Vec<_> =
        recorded.into_iter().map(|(id, unix_ms, term, what)| (id, RaftEvent::new(unix_ms, term, what))).collect();
    Failover::all(&events.iter().map(|(id, event)| (*id, event)).collect())
}

/// The steps of the newest failover after the crash and the `other` events.
fn story(other: Vec<Recorded>) -> Vec<String> {
    let newest = failovers([crash(), other].concat()).pop().unwrap();
    newest.steps.iter().map(|step| format!("{} {step}", step.at)).collect()
}

#[test]
fn the_survivors_tell_the_whole_election_with_each_cause_before_its_effect() {
    let expected = [
        "9002 replica 2 noticed that the leader, replica 3, has exited",
        "9004 replica 2 began term 8 as a candidate, and asked for votes",
        "9004 replica 1 voted for replica 2",
        "9006 replica 2 was elected, and leads term 8",
        "9009 replica 2 committed its first entry",
    ];
    assert_eq!(story(vec![]), expected);
    let [found] = &failovers(crash())[..] else { panic!("not one failover") };
    assert_eq!((found.old_leader, found.old_term, &found.followers), (3, 7, &[1, 2].into()));
}

#[test]
fn the_old_leader_is_known_from_its_own_election_or_transfer() {
    for own in [Elected, EventDetails::transferring(2, TransferCause::Request)] {
        let found = failovers(vec![(3, 99, 7, own), (2, 9_006, 8, Elected)]);
        assert_eq!(Vec::from_iter(found.iter().map(|it| (it.old_leader, it.old_term, it.leader))), [(3, 7, 2)]);
    }
}

#[test]
fn a_step_of_the_frontend_names_the_replica_that_it_is_about() {
    for (action, sentence) in [
        (Action::TradesStalled, "trades began to wait, because replica 3 did not respond"),
        (Action::RouteLost, "the frontend stopped sending trades to replica 3"),
        (Action::TradeAcknowledged, "replica 3 acknowledged its first trade"),
    ] {
        assert_eq!(Step::new(9_000.0, 3, action).to_string(), sentence);
    }
}

#[test]
fn the_first_election_of_a_cluster_is_no_failover() {
    assert_eq!(failovers(vec![(3, 90, 1, StoodForElection), (3, 99, 1, Elected)]), []);
}

#[test]
fn what_happened_earlier_in_the_old_term_is_left_out() {
    let refusal = Refusal::HasLeader { leader: 3 };
    let earlier = vec![
        (3, 99, 7, Elected),
        (3, 5_000, 7, VoteRefused { candidate: 1, term: 8, is_pre_vote: true, refusal }),
        (2, 5_001, 7, Voted { candidate: 1, term: 8, is_pre_vote: true }),
        (3, 6_000, 7, Isolated),
        (3, 6_010, 7, Healed),
        (3, 7_000, 7, EventDetails::transferring(2, TransferCause::Request)),
        (3, 7_500, 7, TransferFailed { reason: "timeout".into() }),
        (1, 7_600, 7, Truncated { first: 4, last: 4 }),
    ];
    assert_eq!(story(earlier), story(vec![]));
}

#[test]
fn a_transfer_is_the_cause_only_of_the_election_that_it_has_started() {
    let transfer = (3, 9_001, 7, EventDetails::transferring(2, TransferCause::Request));
    let mut events = crash();
    events[2] = transfer;
    assert_eq!(failovers(events.clone())[0].caused(), Some(9_001.0));
    let first = failovers(events.clone()).remove(0).steps.remove(0);
    assert_eq!(first.action, Action::Transferred { to: 2, reason: "requested by an operator".into() });
    assert_eq!(first.to_string(), "replica 3 asked replica 2 to take over: requested by an operator");
    // The successor stood because it had lost its leader.
    let noticed = (2, 9_003, 7, LeaderLost { leader: 3, exited: true });
    assert_eq!(failovers([events.clone(), vec![noticed]].concat())[0].caused(), Some(9_003.0));
    let started = || Started { starts: 2, last_entry_unix_ms: None };
    let failed = || TransferFailed { reason: "timeout".into() };
    for (other, is_cause) in [
        // The whole cluster was stopped before the transfer could take effect.
        ((2, 9_003, 7, started()), false),
        // The successor's clock may be 100 ms behind.
        ((2, 8_901, 7, started()), false),
        ((2, 8_900, 7, started()), true),
        ((2, 8_950, 6, started()), true),
        ((3, 9_001, 7, failed()), false),
        ((3, 9_000, 7, failed()), true),
        ((3, 9_500, 8, failed()), true),
    ] {
        let caused = failovers([events.clone(), vec![other.clone()]].concat())[0].caused();
        assert_eq!(caused, is_cause.then_some(9_001.0), "{other:?}");
    }
}

#[test]
fn an_election_that_failed_belongs_to_the_next_one() {
    let refusal = Refusal::AlreadyVoted { candidate: 1 };
    let mut events = crash();
    events.truncate(3);
    events.extend([
        (2, 9_004, 8, StoodForElection),
        (1, 9_005, 8, VoteRefused { candidate: 2, term: 8, is_pre_vote: false, refusal }),
        (1, 9_500, 9, StoodForElection),
        (2, 9_501, 9, voted(1, 9)),
        (1, 9_502, 9, Elected),
    ]);
    let [found] = &failovers(events)[..] else { panic!("not one failover") };
    assert_eq!((found.leader, found.steps.len(), found.ready()), (1, 6, None));
}

#[test]
fn only_the_vote_that_explains_the_victory_is_moved_before_it() {
    let mut events = crash();
    events[3].1 = 9_050;
    assert_eq!(failovers(events)[0].steps[2].to_string(), "replica 1 voted for replica 2");
    let refusal = Refusal::AlreadyVoted { candidate: 2 };
    let late = (2, 20_000, 8, VoteRefused { candidate: 5, term: 8, is_pre_vote: false, refusal });
    let steps = story(vec![(4, 9_050, 8, voted(2, 8)), late]);
    assert_eq!(steps[5], "9050 replica 4 voted for replica 2");
    assert!(steps[6].starts_with("20000 replica 2 refused"), "{steps:?}");
}

#[test]
fn a_replica_that_returned_just_before_the_election_is_not_known_to_have_followed() {
    for event in [Healed, Resumed, Started { starts: 2, last_entry_unix_ms: None }] {
        assert_eq!(failovers([crash(), vec![(1, 9_000, 7, event)]].concat())[0].followers, [2].into());
    }
}

#[test]
fn only_a_cut_that_lasts_until_the_election_is_its_cause() {
    for end in [Healed, Started { starts: 2, last_entry_unix_ms: None }] {
        let mut events = vec![(3, 6_000, 7, Isolated), (3, 6_010, 7, end)];
        assert_eq!(story(events.clone()), story(vec![]));
        events.push((3, 8_650, 7, Isolated));
        assert_eq!(story(events)[0], "8650 replica 3 was isolated from the other replicas");
    }
}

#[test]
fn the_story_of_a_cut_ends_when_the_old_leader_has_returned() {
    let steps = story(vec![
        (3, 8_650, 7, Isolated),
        (3, 12_000, 7, Healed),
        (3, 12_002, 8, Truncated { first: 41, last: 41 }),
        (3, 12_003, 8, SteppedDown { successor: Some(2) }),
        (3, 15_000, 8, Started { starts: 2, last_entry_unix_ms: None }),
    ]);
    assert_eq!(steps[0], "8650 replica 3 was isolated from the other replicas");
    let end = [
        "12000 replica 3 was reconnected",
        "12003 replica 3 learned of term 8, and became a follower",
        "12003 replica 3 removed uncommitted entry 41 from its log",
    ];
    assert_eq!(steps[6..], end);
}

#[test]
fn each_failover_has_only_its_own_steps() {
    let second = vec![
        (3, 10_000, 7, Started { starts: 2, last_entry_unix_ms: None }),
        (3, 10_100, 8, LeaderChanged { leader: Some(2) }),
        (3, 20_000, 8, LeaderLost { leader: 2, exited: false }),
        (3, 20_001, 9, StoodForElection),
        (3, 20_003, 9, Elected),
    ];
    let found = failovers([crash(), second].concat());
    let sizes: Vec<_> = found.iter().map(|failover| (failover.old_leader, failover.steps.len())).collect();
    assert_eq!(sizes, [(3, 7), (2, 3)]);
}

#[test]
fn a_return_after_the_new_leader_was_replaced_too_is_left_out() {
    let steps =
        story(vec![(3, 8_650, 7, Isolated), (3, 12_000, 7, Healed), (3, 12_400, 9, SteppedDown { successor: None })]);
    assert_eq!(steps[1..], story(vec![]));
}

fn caught_up(by_snapshot: bool, entries: u64) -> EventDetails {
    EventDetails::CaughtUp { result: super::CaughtUp { leader: 2, by_snapshot, entries, index: 500, took_ms: 30 } }
}

#[test]
fn the_story_goes_on_until_the_old_leader_has_caught_up() {
    let steps = story(vec![
        (3, 12_000, 7, Started { starts: 2, last_entry_unix_ms: None }),
        (3, 12_010, 8, LeaderChanged { leader: Some(2) }),
        (3, 12_030, 8, SnapshotInstalled { from: 2, index: 490, bytes: 1 }),
        (3, 12_040, 8, caught_up(true, 10)),
        // A later return in the same term is a separate incident.
        (3, 15_000, 8, Resumed),
        (3, 15_010, 8, caught_up(false, 0)),
    ]);
    let end = [
        "12000 replica 3 restarted",
        "12010 replica 3 learned of term 8, and became a follower",
        "12030 replica 3 installed a snapshot up to entry 490 from replica 2",
        "12040 replica 3 caught up in 30 ms by snapshot and entries 491 to 500",
    ];
    assert_eq!(steps[5..], end);
}

#[test]
fn only_the_first_frontend_is_shown_and_never_before_the_first_commit() {
    use crate::status::events::CheckResult::{Down, Leader};
    let checks = [(3, Down, 0), (2, Leader, 8)].map(|(replica, result, term)| HealthCheck { replica, result, term });
    let found = |unix_ms| (2, unix_ms, 8, FoundByFrontend { checks: checks.into() });
    assert_eq!(
        story(vec![found(9_008), found(9_020)])[5..],
        ["9009 frontend: 3 is down, 2 confirms that it leads term 8"]
    );
}

#[test]
fn a_late_election_names_the_lost_quorum_and_the_return_that_restored_it() {
    let cases = [
        (Started { starts: 2, last_entry_unix_ms: None }, "restarted"),
        (Resumed, "was resumed"),
        (Healed, "was reconnected"),
    ];
    for (event, sentence) in cases {
        let steps = story(vec![
            (1, 1_000, 7, QuorumLost),
            (2, 2_000, 7, QuorumLost),
            (1, 8_900, 7, event),
            (1, 9_040, 8, caught_up(false, 3)),
            (2, 9_050, 8, QuorumBack),
        ]);
        let start = [
            "2000 replica 2 could not reach a majority: the quorum was lost",
            &format!("8900 replica 1 {sentence}"),
            "9002 replica 2 reached a majority again: the quorum was restored",
        ];
        assert_eq!(steps[..3], start);
        assert_eq!(steps[3..8], story(vec![]));
        assert_eq!(steps[8..], ["9040 replica 1 caught up in 30 ms by replaying entries 498 to 500"]);
    }
}

#[test]
fn a_partition_that_ended_under_the_old_leader_is_left_out() {
    let earlier = vec![(1, 1_000, 7, QuorumLost), (1, 2_000, 7, Healed), (1, 2_010, 7, caught_up(false, 3))];
    assert_eq!(story(earlier[..2].to_vec()), story(vec![]));
    assert_eq!(story(earlier), story(vec![]));
}

#[test]
fn a_catch_up_begins_with_the_last_return_and_names_the_quorum_that_it_restored() {
    let recorded = [
        (2, 1_000, QuorumLost),
        (1, 2_000, Resumed),
        (1, 3_000, Started { starts: 2, last_entry_unix_ms: None }),
        (1, 3_010, LeaderChanged { leader: Some(2) }),
        (1, 3_040, caught_up(false, 1)),
        (2, 3_050, QuorumBack),
        (1, 4_000, Resumed),
    ];
    let events = recorded.map(|(id, unix_ms, details)| (id, RaftEvent::new(unix_ms, 8, details)));
    let [found] = &CatchUp::all(&events.iter().map(|(id, event)| (*id, event)).collect())[..] else { panic!() };
    let steps: Vec<_> = found.steps.iter().map(|step| (step.replica, step.at)).collect();
    assert_eq!(steps, [(2, 1_000.0), (1, 3_000.0), (1, 3_040.0), (2, 3_050.0)]);
    assert!(!found.follows_failover());
    assert!(found.own_steps().eq(&found.steps[1..3]));
}

/// The steps that the `other` events add to those of the crash, each after its place.
fn added(other: Vec<Recorded>) -> Vec<String> {
    let usual = story(vec![]);
    let steps = story(other).into_iter().enumerate();
    steps.filter(|(_, step)| !usual.contains(step)).map(|(place, step)| format!("{place}: {step}")).collect()
}

#[test]
fn what_belongs_to_another_term_or_to_a_replacement_is_left_out() {
    let follows = || LeaderChanged { leader: Some(2) };
    for other in [
        vec![(1, 20_000, 8, Resumed), (1, 20_020, 9, caught_up(false, 1))],
        vec![(2, 20_000, 10, FoundByFrontend { checks: Vec::new() })],
        vec![(2, 20_000, 8, QuorumLost)],
        vec![(3, 12_000, 0, Started { starts: 1, last_entry_unix_ms: None }), (3, 12_010, 8, follows())],
        [1, 2].into_iter().flat_map(|id| [(id, 1_000, 7, QuorumLost), (id, 2_000, 7, caught_up(false, 1))]).collect(),
    ] {
        assert_eq!(added(other.clone()), [""; 0], "{other:?}");
    }
    let terms = failovers([crash(), vec![(1, 5_000, 9, Elected)]].concat()).into_iter().map(|it| it.term);
    assert!(terms.eq([8, 9]), "the terms give the order, not the clocks");
}

#[test]
fn a_step_is_placed_by_whether_it_can_have_led_to_the_victory() {
    let refusal = Refusal::AlreadyWon;
    for (other, expected) in [
        ((4, 9_006, 8, voted(2, 8)), "3: 9006 replica 4 voted for replica 2"),
        (
            (1, 9_050, 7, LeaderLost { leader: 3, exited: false }),
            "1: 9004 replica 1 noticed that the leader, replica 3, is silent",
        ),
        (
            (4, 9_005, 8, VoteRefused { candidate: 2, term: 8, is_pre_vote: false, refusal }),
            "4: 9006 replica 4 refused to vote for replica 2: the request came late, and that replica has already won",
        ),
    ] {
        assert_eq!(added(vec![other]), [expected]);
    }
    // Beyond the clock skew, even the only known vote came after the election.
    for (unix_ms, place) in [(9_106, 2), (9_107, 4)] {
        let mut events = crash();
        events[3].1 = unix_ms;
        assert_eq!(failovers(events)[0].steps[place].action, Action::Voted { candidate: 2, term: 8 });
    }
}

#[test]
fn neither_the_old_leader_nor_a_voter_from_an_earlier_term_has_followed() {
    let votes = [(3, 7), (4, 6)].map(|(id, term)| [(id, 99, term, Snapshot { index: 1 }), (id, 9_004, 8, voted(2, 8))]);
    assert_eq!(failovers([crash(), votes.concat()].concat())[0].followers, [1, 2].into());
}

#[test]
fn the_old_leader_is_said_to_learn_of_the_new_term_unless_its_vote_has_shown_that() {
    let steps_down = |unix_ms, term| (3, unix_ms, term, SteppedDown { successor: None });
    let vote = (3, 12_000, 8, voted(2, 8));
    assert_eq!(added(vec![vote.clone(), steps_down(12_000, 8)]), ["5: 12000 replica 3 voted for replica 2"]);
    let truncated = (1, 9_020, 8, Truncated { first: 4, last: 6 });
    assert_eq!(
        added(vec![truncated, steps_down(10_000, 7), (3, 10_500, 7, Healed), steps_down(11_000, 8), vote]),
        [
            "5: 9020 replica 1 removed uncommitted entries 4 to 6 from its log",
            "6: 11000 replica 3 learned of term 8, and became a follower",
            "7: 12000 replica 3 voted for replica 2",
        ]
    );
}

#[test]
fn a_catch_up_adds_what_is_not_yet_said_about_its_replica() {
    for (replica, term, is_new) in [(1, 8, false), (1, 9, true), (4, 8, true)] {
        let mut failover = failovers(crash()).remove(0);
        let steps = vec![Step::new(9_500.0, replica, Action::SteppedDown { term })];
        failover.add_catch_up(&CatchUp { replica, old_term: 7, term, steps });
        assert_eq!(failover.steps.len(), 5 + usize::from(is_new), "replica {replica}, term {term}");
    }
}

#[test]
fn the_quorum_is_back_when_its_witness_says_so_or_else_when_the_election_proves_it() {
    let steps = added(vec![
        (2, 500, 7, QuorumBack),
        (2, 2_000, 7, QuorumLost),
        (1, 8_950, 7, Resumed),
        (2, 8_950, 7, QuorumBack),
        (3, 8_990, 7, Isolated),
        (1, 9_040, 8, caught_up(false, 0)),
    ]);
    let expected = [
        "0: 2000 replica 2 could not reach a majority: the quorum was lost",
        "1: 8950 replica 1 was resumed",
        "2: 8950 replica 2 reached a majority again: the quorum was restored",
        "3: 8990 replica 3 was isolated from the other replicas",
        "9: 9040 replica 1 was already up to date",
    ];
    assert_eq!(steps, expected);

    // The quorum was lost between two candidacies. Replicas 4 and 5 have not elected the winner.
    let mut events = crash();
    events.truncate(3);
    events.extend([
        (4, 1_000, 7, QuorumLost),
        (5, 1_000, 7, QuorumLost),
        (5, 9_004, 8, StoodForElection),
        (4, 9_005, 8, voted(5, 8)),
        (2, 9_100, 8, QuorumLost),
        (1, 9_500, 9, StoodForElection),
        (2, 9_502, 9, voted(1, 9)),
        (1, 9_502, 9, Elected),
        (5, 9_900, 9, voted(1, 9)),
    ]);
    let found = failovers(events).remove(0);
    let expected =
        [(9_100.0, 2, Action::QuorumLost), (9_500.0, 2, Action::QuorumBack), (9_500.0, 1, Action::Stood { term: 9 })];
    assert_eq!(found.steps[3..6], expected.map(|(at, replica, action)| Step::new(at, replica, action)));
}

#[test]
fn a_catch_up_has_the_new_term_before_the_changes_of_the_log_and_no_loss_that_had_ended() {
    let recorded = [
        (2, 1_000, 8, QuorumLost),
        (2, 2_000, 8, QuorumBack),
        (1, 3_000, 7, Healed),
        (1, 3_005, 7, LeaderChanged { leader: Some(3) }),
        (1, 3_008, 8, Truncated { first: 4, last: 4 }),
        (1, 3_010, 8, LeaderChanged { leader: Some(2) }),
        (1, 3_040, 8, caught_up(true, 0)),
    ];
    let events = recorded.map(|(id, unix_ms, term, details)| (id, RaftEvent::new(unix_ms, term, details)));
    let [found] = &CatchUp::all(&events.iter().map(|(id, event)| (*id, event)).collect())[..] else { panic!() };
    let expected = [
        "3000 replica 1 was reconnected",
        "3010 replica 1 learned of term 8, and became a follower",
        "3010 replica 1 removed uncommitted entry 4 from its log",
        "3040 replica 1 caught up in 30 ms by snapshot",
    ];
    assert_eq!(Vec::from_iter(found.steps.iter().map(|step| format!("{} {step}", step.at))), expected);
}
