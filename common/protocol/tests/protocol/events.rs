//! What a replica records with each event.

use bazaar_protocol::{
    LogPosition,
    status::events::{
        self, CheckResult,
        EventDetails::{self, *},
        HealthCheck, RaftEvent, Refusal, TransferCause,
    },
};
use serde_json::json;

const ONE_ENTRY: events::CaughtUp =
    events::CaughtUp { leader: 2, by_snapshot: false, entries: 1, index: 9, took_ms: 30 };

fn voted(is_pre_vote: bool) -> EventDetails {
    Voted { candidate: 2, term: 8, is_pre_vote }
}

fn refused(is_pre_vote: bool) -> EventDetails {
    VoteRefused { candidate: 2, term: 8, is_pre_vote, refusal: Refusal::AlreadyWon }
}

fn why() -> String {
    "why".into()
}

#[test]
fn each_event_has_its_kind_and_the_steps_of_an_election_or_a_catch_up_have_the_log() {
    for (kind, with_log, without_log) in [
        (
            "process",
            vec![Started { starts: 2, last_entry_unix_ms: None }, Resumed],
            vec![SetAside { directory: "corrupt-1".into(), reason: why() }, ReadFailed, Stopping],
        ),
        ("election", vec![StoodForElection, LeaderLost { leader: 3, exited: true }, Elected, Ready], vec![]),
        ("vote", vec![voted(false), refused(false)], vec![voted(true), refused(true)]),
        ("log", vec![Truncated { first: 4, last: 6 }], vec![]),
        ("step_down", vec![], vec![SteppedDown { successor: None }]),
        (
            "leader",
            vec![QuorumLost, FoundByFrontend { checks: Vec::new() }],
            vec![LeaderChanged { leader: Some(2) }, NoLeader { reason: why() }, QuorumBack],
        ),
        (
            "transfer",
            vec![EventDetails::transferring(2, TransferCause::Request)],
            vec![TransferFailed { reason: why() }],
        ),
        ("snapshot", vec![SnapshotSent { to: 2, index: 9, took_ms: 30 }], vec![Snapshot { index: 9 }]),
        (
            "snapshot",
            vec![],
            vec![SnapshotRefused { by: 2, reason: why() }, SnapshotInstalled { from: 3, index: 9, bytes: 512 }],
        ),
        ("membership", vec![], vec![VotersChanged { voters: vec![1] }, BecameLearner]),
        ("membership", vec![], vec![AddingLearner { replica: 4 }, Promoting { replica: 4 }, Removing { replica: 4 }]),
        ("catch_up", vec![CaughtUp { result: ONE_ENTRY }], vec![]),
        (
            "contact",
            vec![Isolated, Healed, FollowerBack { replica: 2, silent_ms: 30 }],
            vec![FollowerLost { replica: 2, reason: why() }],
        ),
        ("other", vec![], vec![Other]),
    ] {
        for details in with_log.iter().chain(&without_log) {
            assert_eq!(json!(RaftEvent::new(5, 7, details.clone()))["kind"], kind, "{details:?}");
            assert_eq!(details.has_log(), with_log.contains(details), "{details:?}");
        }
    }
}

#[test]
fn a_sentence_names_each_detail_of_its_event() {
    use CheckResult::*;
    let refused = |is_pre_vote, refusal| VoteRefused { candidate: 2, term: 8, is_pre_vote, refusal };
    let results =
        [(Down, 0), (Silent, 0), (Rejected, 0), (Follower, 7), (Follower, 8), (Candidate, 8), (StaleLeader, 7)];
    let checks = (1..).zip(results).map(|(replica, (result, term))| HealthCheck { replica, result, term }).collect();
    for (details, sentence) in [
        (
            refused(true, Refusal::LaterTerm { term: 9 }),
            "refused replica 2 its pre-vote for term 8: term 9 has already begun",
        ),
        (
            refused(false, Refusal::NewerLog { last: LogPosition { term: 7, index: 40 } }),
            "refused replica 2 its vote for term 8: its own log is newer, and ends with entry 40 of term 7",
        ),
        (Truncated { first: 4, last: 4 }, "removed uncommitted entry 4 from its log"),
        (Truncated { first: 4, last: 6 }, "removed uncommitted entries 4 to 6 from its log"),
        (
            EventDetails::transferring(2, TransferCause::Distance { successor_ms: 3, leader_ms: 90 }),
            "transferring leadership to replica 2: it reaches a quorum in 3 ms, the leader in 90 ms",
        ),
        (
            FoundByFrontend { checks },
            "was found by a frontend: 1 is down, 2 is silent, 3 rejects the check, 4 is still in term 7, \
             5 follows, 6 is a candidate, 7 last said that it leads term 7",
        ),
        (Started { starts: 4, last_entry_unix_ms: None }, "restarted (start number 4)"),
        (SetAside { directory: "corrupt-1".into(), reason: why() }, "moved its corrupt files to corrupt-1: why"),
        (LeaderLost { leader: 3, exited: true }, "the leader, replica 3, has exited; starting an election"),
        (voted(false), "voted for replica 2 in term 8"),
        (voted(true), "would vote for replica 2 in term 8 (pre-vote)"),
        (SteppedDown { successor: Some(2) }, "stepped down; replica 2 is the new leader"),
        (LeaderChanged { leader: Some(2) }, "follows replica 2"),
        (TransferFailed { reason: why() }, "leadership transfer failed: why"),
        (Snapshot { index: 9 }, "new snapshot of the log up to entry 9"),
        (SnapshotSent { to: 2, index: 9, took_ms: 1_500 }, "sent replica 2 a snapshot up to entry 9 in 1.5 s"),
        (
            SnapshotInstalled { from: 3, index: 9, bytes: 512 },
            "installed a snapshot up to entry 9 from replica 3 (512 bytes)",
        ),
        (VotersChanged { voters: vec![1, 2, 4] }, "the voters are replicas 1, 2, 4"),
        (AddingLearner { replica: 4 }, "adding replica 4 as a learner"),
        (Promoting { replica: 4 }, "promoting replica 4 to a voter"),
        (Removing { replica: 4 }, "removing replica 4"),
        (FollowerBack { replica: 2, silent_ms: 4_200 }, "replica 2 is responding again after 4.2 s"),
        (CaughtUp { result: ONE_ENTRY }, "caught up in 30 ms by replaying entry 9"),
    ] {
        assert_eq!(details.to_string(), sentence);
    }
}
