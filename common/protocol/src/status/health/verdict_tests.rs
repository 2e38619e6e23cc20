//! Which obstacle or finding follows from reports that differ in one detail.

use super::{
    tests::{
        assess, blaming, changed, down, follower, frontend, leader, no_lease, of_cluster, ready, replica, unready,
    },
    *,
};
use crate::api::leases::HolderStatus;

fn findings(reports: &[ReplicaReport], catalog: Option<&CatalogProblem>) -> Vec<String> {
    assess(reports, catalog, &ready()).findings.into_iter().map(|finding| finding.what).collect()
}

#[test]
fn a_cluster_is_lost_only_if_a_quorum_responds_and_none_of_it_may_have_the_data() {
    let empty = |id| changed(replica(id, Role::Joining, None), |it| it.expected_cluster_id = "c".parse().ok());
    for (situation, second, third, blocker) in [
        ("a quorum is empty", empty(2), down(3, "refused"), Blocker::LostCluster),
        ("only one responds", down(2, "refused"), down(3, "refused"), Blocker::Quorum),
        ("one has the data", empty(2), of_cluster(follower(3), "c"), Blocker::Quorum),
        ("one cannot read its data", empty(2), blaming(empty(3), &[3]), Blocker::Quorum),
    ] {
        let found = assess(&[empty(1), second, third], None, &ready());
        assert_eq!(found.blocker, Some(blocker), "{situation}");
        assert_eq!(found.next_steps.contains(&NextStep::FindLostCluster), blocker == Blocker::LostCluster);
    }
}

#[test]
fn a_lost_cluster_is_named_with_the_replicas_that_may_still_have_it() {
    let empty = |id| changed(replica(id, Role::Joining, None), |it| it.expected_cluster_id = "shop-7".parse().ok());
    let reports = [empty(1), empty(2), down(3, "refused")];
    let summary = assess(&reports, None, &ready()).summary;
    assert!(summary.contains("shop-7"), "{summary}");
    assert_eq!(findings(&reports, None), ["replica 3 is down (refused)"]);
}

#[test]
fn both_ends_of_a_faulty_link_are_suspects() {
    use Process::{Frontend, Replica};
    let cut_off = FrontendReport { other_ends: [Replica(2)].into(), ..frontend("b:1", Some("late")) };
    let frontends = [frontend("a:1", None), cut_off];
    for first in [replica(1, Role::Candidate, None), unready(follower(1))] {
        let found = assess(&[first, follower(2), leader()], None, &frontends).findings;
        let suspects = Vec::from_iter(found.into_iter().map(|finding| finding.suspects));
        assert_eq!(suspects, [[Replica(1), Replica(3)].into(), [Replica(2), Frontend("b:1".into())].into()]);
    }
}

#[test]
fn the_next_step_names_the_frontend_that_needs_it() {
    let process = Process::Frontend("b:1".into());
    let faulty = || frontend("b:1", Some("refused"));
    for (report, step) in [
        (FrontendReport { absence: Some(Absence::Paused), ..faulty() }, NextStep::Resume(process.clone())),
        (FrontendReport { is_foreign: true, ..faulty() }, NextStep::RestartForeign(process)),
    ] {
        let steps = assess(&[follower(1), follower(2), leader()], None, &[frontend("a:1", None), report]).next_steps;
        assert_eq!(steps, [step]);
    }
}

#[test]
fn the_running_replicas_are_suspected_only_if_no_process_is_missing() {
    let start = |ids: &[ReplicaId]| NextStep::Start(ids.iter().copied().map(Process::Replica).collect());
    let stopped = |id| down(id, "refused");
    for (reports, blocker, step) in [
        ([stopped(1), stopped(2), leader()], Blocker::Quorum, start(&[1, 2])),
        ([follower(1), follower(2), unready(leader())], Blocker::Leader, NextStep::AwaitLeader),
        ([follower(1), stopped(2), blaming(unready(leader()), &[3])], Blocker::Leader, start(&[2])),
        ([follower(1), follower(2), blaming(unready(leader()), &[1, 2])], Blocker::Stalled, NextStep::CheckReplicas),
        ([follower(1), stopped(2), blaming(unready(leader()), &[1])], Blocker::Stalled, start(&[2])),
    ] {
        let found = assess(&reports, None, &ready());
        assert_eq!((found.blocker, found.next_steps), (Some(blocker), vec![step]), "{}", found.summary);
    }
}

#[test]
fn full_disks_block_trades_and_each_replica_says_what_it_lacks() {
    let reports = [blaming(follower(1), &[1]), follower(2), changed(blaming(leader(), &[3]), |it| it.no_space = true)];
    let found = assess(&reports, None, &ready());
    assert_eq!((found.blocker, found.next_steps), (Some(Blocker::NoSpace), vec![NextStep::MakeSpace]));
    assert_eq!(findings(&reports, None), ["1 blames 1", "3 blames 3"]);
    assert!(found.summary.starts_with("Unavailable: replica 3 leads, but too few replicas have free disk space"));
}

#[test]
fn a_voter_that_no_trading_frontend_reaches_is_not_a_spare() {
    let reaching = |id| FrontendReport { round_trips_ms: [(id, 1.0)].into(), ..frontend("a:1", None) };
    let missing = FrontendReport { unreachable: [1].into(), ..reaching(3) };
    for (other, spare) in
        [(reaching(2), "cannot lose another replica; no frontend reaches replica 1"), (reaching(1), "can lose 1 more")]
    {
        let summary = assess(&[follower(1), follower(2), leader()], None, &[missing.clone(), other]).summary;
        assert!(summary.contains(spare), "{summary}");
    }
    let alone = assess(&[leader()], None, &ready());
    assert_eq!((alone.state, alone.can_spare_leader), (ClusterState::Healthy, false));
}

#[test]
fn a_frontend_is_suspected_beside_the_catalog_only_if_it_blocks_trades() {
    for accepts_trades in [false, true] {
        let faulty = FrontendReport { accepts_trades, ..frontend("a:1", Some("late")) };
        let steps = assess(&[follower(1), follower(2), leader()], Some(&no_lease()), &[faulty]).next_steps;
        assert_eq!(
            steps,
            Vec::from_iter((!accepts_trades).then(|| NextStep::CheckFrontend(Process::Frontend("a:1".into()))))
        );
    }
}

#[test]
fn a_delay_is_a_finding_from_its_threshold_on() {
    for (sync_ms, timer_lag_ms, catalog_ms, count) in [(99, 49, 30.0, 0), (100, 50, 31.0, 3)] {
        let slow = changed(follower(1), |it| (it.sync_ms, it.timer_lag_ms) = (sync_ms, timer_lag_ms));
        let far = FrontendReport { catalog_round_trip_ms: Some(catalog_ms), ..frontend("a:1", None) };
        assert_eq!(assess(&[slow, follower(2), leader()], None, &[far]).findings.len(), count);
    }
}

#[test]
fn the_catalog_is_quoted_only_if_the_leader_has_no_link_to_it() {
    for (round_trip_micros, own, reason) in
        [(None, Some(no_lease()), "no lease"), (None, None, "seen"), (Some(1), Some(no_lease()), "seen")]
    {
        let link = HolderStatus { round_trip_micros, problem: Some("seen".into()), is_slow: false };
        let reports = [follower(1), follower(2), changed(leader(), |it| it.catalog = Some(link))];
        assert_eq!(findings(&reports, own.as_ref()), [format!("the catalog is not in sync with replica 3: {reason}")]);
    }
}

#[test]
fn a_replica_is_unreliable_by_its_own_report_or_that_of_the_observer_with_the_fewest_complaints() {
    for (first, second, finding) in [
        (replica(1, Role::Candidate, Some(3)), follower(2), "replica 1 does not follow replica 3"),
        (replica(1, Role::Follower, Some(2)), follower(2), "replica 1 does not follow replica 3"),
        (changed(follower(1), |it| it.committed = Some(941)), follower(2), "replica 1 is catching up (901 log"),
        (blaming(follower(1), &[2, 3]), blaming(follower(2), &[1]), "2 blames 1"),
    ] {
        let found = findings(&[first, second, leader()], None);
        assert!(found.len() == 1 && found[0].starts_with(finding), "{found:?}");
    }
}

#[test]
fn a_working_leader_disowns_the_processes_of_a_cluster_that_it_does_not_succeed() {
    let disowned = |third| {
        let overview = Overview::new([follower(1), follower(2), third].map(|it| of_cluster(it, "restored-2")).into());
        ["restored-2", "restored-1", "restored-3"].map(|other| overview.disowns(Some(&other.parse().unwrap())))
    };
    assert_eq!(disowned(leader()), [false, false, true]);
    assert_eq!(disowned(unready(leader())), [false; 3]);
}

#[test]
fn a_voter_may_vote_unless_it_is_known_not_to_run_or_has_no_data() {
    let absent = |id, why| ReplicaReport { id, health: Err(why) };
    let overview = Overview::new(vec![
        down(1, "refused"),
        absent(2, Absence::Paused),
        of_cluster(leader(), "main"),
        absent(4, Absence::Silent("timeout".into())),
        replica(5, Role::Joining, None),
    ]);
    assert_eq!(Vec::from_iter((1..=6).filter(|id| overview.may_vote(*id))), [3, 4]);
    assert!(!overview.is_foreign(overview.health(5).unwrap()));
}

#[test]
fn a_replica_that_has_missed_a_restore_is_replaced_even_while_the_catalog_is_down() {
    let reports =
        [of_cluster(follower(1), "old"), of_cluster(follower(2), "restored-2"), of_cluster(leader(), "restored-2")];
    let steps = assess(&reports, Some(&CatalogProblem::Absent(Absence::Paused)), &ready()).next_steps;
    assert!(steps.contains(&NextStep::ReplaceOld(1, "old".parse().unwrap())), "{steps:?}");
}

#[test]
fn a_replica_without_a_vote_is_replaced_even_while_the_leader_accepts_no_trades() {
    let full = changed(leader(), |it| it.no_space = true);
    for (leader, blocker) in [(unready(leader()), Blocker::Leader), (full, Blocker::NoSpace)] {
        let found = assess(&[replica(1, Role::Joining, None), follower(2), leader], None, &ready());
        assert_eq!(found.blocker, Some(blocker));
        assert!(found.next_steps.contains(&NextStep::Replace(1)), "{:?}", found.next_steps);
    }
}

#[test]
fn the_words_and_the_command_of_a_step_name_its_process() {
    for (step, words, command) in [
        (NextStep::Add(4), "replica 4 has no vote", Some("members add 4")),
        (NextStep::Transfer(2), "transfer leadership", Some("members transfer 2")),
        (NextStep::CheckDisk(2), "check the disk of replica 2;", None),
        (NextStep::ChooseCluster(2), "replica 2 and another replica have the data of different clusters", None),
        (NextStep::AwaitLeader, "in a few seconds, check the network between the replicas", None),
        (NextStep::CheckFrontend(Process::Frontend("b:1".into())), "check frontend b:1 and its network", None),
    ] {
        let sentence = step.sentence(|process| Audience::Operator.name(process));
        assert!(sentence.contains(words), "{sentence}");
        assert_eq!(step.command().as_deref(), command);
    }
}
