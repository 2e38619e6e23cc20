//! Tests the health assessment with hand-written reports, for what the states of `transcripts.rs` do not have.

use crate::api::{ReplicaProblem, ServiceAddress, leases::HolderStatus};

use super::{diagnosis::LAG_ENTRIES_MAX, *};

pub(super) fn assess(
    reports: &[ReplicaReport],
    catalog: Option<&CatalogProblem>,
    frontends: &[FrontendReport],
) -> ClusterHealth {
    super::assess(&Overview::new(reports.to_vec()), catalog, frontends, Audience::Operator)
}

pub(super) fn replica(id: ReplicaId, role: Role, leader: Option<ReplicaId>) -> ReplicaReport {
    let health = Health {
        leader,
        term: 7,
        ready: true,
        last_log_index: Some(40),
        committed: Some(40),
        applied: Some(40),
        orders: 9,
        ..Health::new(id, role)
    };
    ReplicaReport { id, health: Ok(health) }
}

pub(super) fn frontend(address: &str, problem: Option<&str>) -> FrontendReport {
    FrontendReport::new(address, problem.map(Into::into))
}

pub(super) fn ready() -> [FrontendReport; 1] {
    [frontend("a:1", None)]
}

pub(super) fn down(id: ReplicaId, reason: &str) -> ReplicaReport {
    ReplicaReport { id, health: Err(Absence::Down(reason.into())) }
}

pub(super) fn follower(id: ReplicaId) -> ReplicaReport {
    replica(id, Role::Follower, Some(3))
}

pub(super) fn no_lease() -> CatalogProblem {
    CatalogProblem::NotReady("no lease".into())
}

pub(super) fn leader() -> ReplicaReport {
    replica(3, Role::Leader, Some(3))
}

#[test]
fn machines_that_disagree_degrade_the_cluster() {
    let mut first = follower(1);
    first.health.as_mut().unwrap().disagreement = Some("other tokens".into());
    let found = assess(&[first, follower(2), leader()], None, &ready());
    assert_eq!(found.summary, "Degraded: replica 3 leads term 7; can lose 1 more replica; other tokens");
    assert_eq!(found.findings[0].suspects, [].into(), "either machine may be the wrong one");
}

#[test]
fn without_reports_the_state_is_unknown() {
    let found = assess(&[], None, &ready());
    assert_eq!((found.state, found.blocker), (ClusterState::Unknown, None));
}

#[test]
fn a_frontend_speaks_for_a_leader_that_refuses_the_caller() {
    let refusing = |id| ReplicaReport { health: Err(Absence::Denied("not permitted".into())), ..follower(id) };
    let reports = [follower(1), follower(2), refusing(3)];
    let found = assess(&reports, None, &ready());
    assert_eq!(found.summary, "Degraded: frontend a:1 accepts trades; replica 3: not permitted");
    assert_eq!((found.state, found.blocker), (ClusterState::Degraded, None));
    assert_eq!(assess(&reports, None, &[frontend("a:1", Some("no leader"))]).state, ClusterState::Unknown);
    assert_eq!(
        assess(&[1, 2, 3].map(refusing), None, &ready()).state,
        ClusterState::Unknown,
        "the credentials are wrong"
    );
}

#[test]
fn no_leader_and_a_leader_that_is_not_ready_are_unavailable() {
    let found = assess(&[follower(1), follower(2), replica(3, Role::Candidate, None)], None, &ready());
    assert!(found.summary.starts_with("Unavailable: no leader: 3 voting replicas reachable"), "{}", found.summary);
    assert_eq!((found.blocker, found.next_steps), (Some(Blocker::Leader), vec![NextStep::AwaitLeader]));
    assert_eq!(found.findings, [FindingView { what: "an election is in progress".into(), suspects: [].into() }]);
    let mut unready = leader();
    unready.health.as_mut().unwrap().ready = false;
    let found = assess(&[follower(1), follower(2), unready], None, &ready());
    assert_eq!(found.state, ClusterState::Unavailable);
    assert_eq!(found.summary, "Unavailable: replica 3 leads term 7 but does not accept trades yet");
}

#[test]
fn a_candidate_or_a_catalog_without_a_lease_degrades_the_cluster() {
    let lost = replica(1, Role::Candidate, None);
    let found = assess(&[lost, follower(2), leader()], None, &ready());
    assert!(found.summary.contains("replica 1 does not follow replica 3 (candidate)"), "{}", found.summary);
    assert!(found.summary.contains("cannot lose another replica"), "{}", found.summary);
    let found = assess(&[follower(1), follower(2), leader()], Some(&no_lease()), &ready());
    assert_eq!(
        found.summary,
        "Degraded: replica 3 leads term 7; can lose 1 more replica; the catalog is not in sync with replica 3: no lease"
    );
}

#[test]
fn the_leader_with_the_highest_term_counts() {
    let mut old = replica(1, Role::Leader, Some(1));
    old.health.as_mut().unwrap().term = 6;
    let found = assess(&[old, follower(2), leader()], None, &ready());
    assert!(found.summary.starts_with("Degraded: replica 3 leads term 7"), "{}", found.summary);
}

#[test]
fn one_working_frontend_is_enough_for_trades() {
    let all = [follower(1), follower(2), leader()];
    let [works, gone] = [frontend("a:1", None), frontend("b:1", Some("refused"))];
    let found = assess(&all, None, &[works, gone.clone()]);
    assert_eq!(found.summary, "Degraded: replica 3 leads term 7; can lose 1 more replica; frontend b:1: refused");
    let found = assess(&all, None, &[gone]);
    assert_eq!(found.state, ClusterState::Unavailable);
    assert_eq!(found.summary, "Unavailable: replica 3 leads, but no frontend accepts trades; frontend b:1: refused");
    assert_eq!(found.blocker, Some(Blocker::Frontend));
}

#[test]
fn a_follower_that_is_catching_up_does_not_count_as_a_spare() {
    let with = |applied| {
        let mut young = follower(1);
        let mut leader = leader();
        leader.health.as_mut().unwrap().committed = Some(8_928);
        young.health.as_mut().unwrap().applied = Some(applied);
        let mut second = follower(2);
        second.health.as_mut().unwrap().applied = Some(8_928);
        assess(&[young, second, leader], None, &ready())
    };
    let found = with(1_031);
    assert_eq!(found.state, ClusterState::Degraded);
    let expected = "cannot lose another replica; replica 1 is catching up (7897 log entries behind)";
    assert!(found.summary.ends_with(expected), "{}", found.summary);
    assert_eq!(with(8_928 - LAG_ENTRIES_MAX).state, ClusterState::Healthy);
}

pub(super) fn blaming(mut report: ReplicaReport, ids: &[ReplicaId]) -> ReplicaReport {
    let problems = ids.iter().map(|&id| ReplicaProblem::new(id, format!("{} blames {id}", report.id)));
    report.health.as_mut().unwrap().problems = problems.collect();
    report
}

#[test]
fn a_replica_with_a_problem_is_not_a_spare_whoever_reports_it() {
    for (observer, id) in (1..=3).flat_map(|observer| (1..=3).map(move |id| (observer, id))) {
        let all = [follower(1), follower(2), leader()];
        let all = all.map(|report| if report.id == observer { blaming(report, &[id]) } else { report });
        let expected = format!("Degraded: replica 3 leads term 7; cannot lose another replica; {observer} blames {id}");
        assert_eq!(assess(&all, None, &ready()).summary, expected);
    }
    let mut stuck = follower(1);
    stuck.health.as_mut().unwrap().ready = false;
    let found = assess(&[stuck, follower(2), leader()], None, &ready());
    assert_eq!(found.state, ClusterState::Degraded);
    assert_eq!(found.findings[0].what, "replica 1 is not keeping up with replica 3");
}

#[test]
fn a_replica_that_is_cut_off_does_not_discredit_the_others() {
    let five = [blaming(follower(1), &[2, 3, 4, 5]), follower(2), blaming(leader(), &[1]), follower(4), follower(5)];
    assert!(assess(&five, None, &ready()).summary.ends_with("can lose 1 more replica; 3 blames 1"));
}

#[test]
fn an_unavailable_cluster_shows_what_its_replicas_know() {
    let found = assess(&[blaming(follower(1), &[2]), follower(2), follower(3)], None, &ready());
    assert!(found.state == ClusterState::Unavailable && found.summary.contains("1 blames 2"), "{}", found.summary);
}

#[test]
fn a_leader_whose_entries_no_quorum_stores_is_unavailable_and_each_cause_is_named_once() {
    let mut stalled = blaming(leader(), &[1, 2, 2]);
    stalled.health.as_mut().unwrap().ready = false;
    let found = assess(&[blaming(follower(1), &[2]), down(2, "refused"), stalled], None, &ready());
    let expected =
        "Unavailable: replica 3 leads term 7, but no quorum stores new trades; replica 2 is down (refused), 3 blames 1";
    assert_eq!((found.summary.as_str(), found.blocker), (expected, Some(Blocker::Stalled)));
}

#[test]
fn a_deposed_leader_is_not_said_to_lead() {
    let mut deposed = blaming(leader(), &[1, 2]);
    deposed.health.as_mut().unwrap().ready = false;
    let mut survivor = blaming(follower(1), &[2, 3]);
    survivor.health.as_mut().unwrap().term += 1;
    let found = assess(&[survivor, down(2, "refused"), deposed], None, &ready());
    assert!(found.blocker == Some(Blocker::Stalled) && !found.summary.contains("leads term"), "{}", found.summary);
}

#[test]
fn the_status_names_what_only_the_leader_knows_about_the_catalog() {
    let mut leader = leader();
    let problem = Some("a second catalog is running".into());
    leader.health.as_mut().unwrap().catalog =
        Some(HolderStatus { round_trip_micros: Some(1), problem, is_slow: false });
    assert!(
        assess(&[follower(1), follower(2), leader], Some(&no_lease()), &ready()).summary.contains("second catalog")
    );
}

#[test]
fn replicas_that_can_elect_nobody_are_not_said_to_hold_an_election() {
    let mut cut_off = [1, 2, 3].map(follower);
    let mut foreign = cut_off.clone();
    for report in &mut cut_off {
        let others = (1..=3).filter(|id| *id != report.id);
        report.health.as_mut().unwrap().problems = others.map(|id| ReplicaProblem::new(id, "cut")).collect();
    }
    for report in &mut foreign {
        report.health.as_mut().unwrap().cluster_id = Some(crate::ClusterId::new(report.id));
    }
    assert_eq!(assess(&cut_off, None, &ready()).blocker, Some(Blocker::Stalled));
    assert_eq!(assess(&foreign, None, &ready()).blocker, Some(Blocker::Quorum));
}

#[test]
fn two_isolated_followers_are_a_lost_quorum_before_the_leader_has_noticed_them() {
    let mut reports = [follower(1), follower(2), leader()];
    for health in reports.iter_mut().flat_map(|report| &mut report.health) {
        (health.ready, health.isolated) = (false, health.id != 3);
    }
    assert_eq!(assess(&reports, None, &ready()).blocker, Some(Blocker::Quorum));
}

#[test]
fn a_slow_disk_is_named_with_and_without_a_leader() {
    let mut slow = follower(1);
    slow.health.as_mut().unwrap().sync_ms = 400;
    let remark = "replica 1's disk is slow (400 ms per fsync)";
    let found = assess(&[slow.clone(), follower(2), leader()], None, &ready());
    assert!(found.state == ClusterState::Healthy && found.summary.contains(remark), "{}", found.summary);
    let found = assess(&[slow, follower(2), down(3, "connection refused")], None, &ready());
    assert!(found.summary.contains(remark), "{}", found.summary);
}

#[test]
fn a_replica_can_restart_only_if_the_quorum_does_not_need_it() {
    let hidden = |id| ReplicaReport { id, health: Err(Absence::Silent("timeout".into())) };
    let leaderless = |id| ReplicaReport { id, health: Ok(Health::new(id, Role::Follower)) };
    let stopped = |id| down(id, "refused");
    for (situation, reports, expected) in [
        ("healthy", vec![follower(1), follower(2), leader()], vec![1, 2, 3]),
        ("one is down", vec![stopped(1), follower(2), leader()], vec![1]),
        ("one is cut off", vec![leaderless(1), follower(2), leader()], vec![1]),
        ("one is empty", vec![replica(1, Role::Joining, None), follower(2), leader()], vec![1]),
        ("one of five is down", vec![stopped(1), follower(2), leader(), follower(4), follower(5)], vec![1, 2, 3, 4, 5]),
        ("an election", vec![leaderless(1), leaderless(2), stopped(3)], vec![3]),
        ("no quorum", vec![leaderless(1), stopped(2), stopped(3)], vec![1]),
        ("no vote", vec![replica(1, Role::Learner, None), leaderless(2), stopped(3)], vec![1, 2]),
        ("no route to two", vec![follower(1), stopped(2), stopped(3)], vec![]),
        ("two may run unseen", vec![leaderless(1), hidden(2), hidden(3)], vec![]),
        ("a firewall", vec![hidden(1), hidden(2), hidden(3)], vec![]),
        ("a single replica", vec![leader()], vec![3]),
    ] {
        let allowed: Vec<_> = reports
            .iter()
            .map(|report| report.id)
            .filter(|id| can_restart(&Overview::new(reports.clone()), *id))
            .collect();
        assert_eq!(allowed, expected, "{situation}");
    }
}

fn with_late_catalog(mut report: ReplicaReport) -> ReplicaReport {
    let link = HolderStatus { round_trip_micros: Some(1), problem: Some("late".into()), is_slow: true };
    report.health.as_mut().unwrap().catalog = Some(link);
    report
}

fn starved(mut report: ReplicaReport) -> ReplicaReport {
    report.health.as_mut().unwrap().timer_lag_ms = 200;
    report
}

#[test]
fn the_catalog_is_blamed_alone_only_if_it_does_not_respond() {
    use Process::{Catalog, Replica};
    for (leader, catalog, what, suspects) in [
        (
            with_late_catalog(leader()),
            None,
            "the catalog's link with replica 3 is slow: late",
            vec![Replica(3), Catalog],
        ),
        (leader(), Some(no_lease()), "the catalog is not in sync with replica 3: no lease", vec![Replica(3), Catalog]),
        (
            with_late_catalog(leader()),
            Some(CatalogProblem::Absent(Absence::Paused)),
            "the catalog is paused",
            vec![Catalog],
        ),
    ] {
        let found = assess(&[follower(1), follower(2), leader], catalog.as_ref(), &ready());
        assert_eq!(found.findings, [FindingView { what: what.into(), suspects: suspects.into_iter().collect() }]);
    }
}

#[test]
fn a_starved_replica_is_named_and_degrades_the_cluster_if_it_leads() {
    for (reports, state, id) in [
        ([follower(1), follower(2), starved(leader())], ClusterState::Degraded, 3),
        ([starved(follower(1)), follower(2), leader()], ClusterState::Healthy, 1),
    ] {
        let found = assess(&reports, None, &ready());
        assert_eq!((found.state, &found.findings[0].suspects), (state, &[Process::Replica(id)].into()));
        let what = format!("replica {id} is short of CPU or blocked on I/O (its timers fire 200 ms late)");
        assert_eq!(found.findings[0].what, what);
    }
}

#[test]
fn a_transfer_is_suggested_only_if_it_can_help() {
    let with = |leader| [follower(1), follower(2), leader];
    let near = |report| changed(report, |health| health.round_trips_ms = [(2, 1.0)].into());
    let far = |report| changed(report, |health| health.round_trips_ms = [(1, 100.0), (2, 100.0)].into());
    for (situation, reports, expected) in [
        ("all is well", with(leader()), None),
        ("the leader is starved", with(starved(leader())), Some(2)),
        ("so is a follower", [follower(1), starved(follower(2)), starved(leader())], Some(1)),
        ("no follower is ready", [unready(follower(1)), unready(follower(2)), starved(leader())], None),
        ("the leader is merely far", [near(follower(1)), follower(2), far(leader())], None),
        ("all are starved", with(leader()).map(starved), None),
        ("its link to the catalog is slow", with(with_late_catalog(leader())), Some(2)),
        ("so is its link to a follower", with(with_late_catalog(blaming(leader(), &[2]))), Some(1)),
        ("all links to the catalog are slow", with(leader()).map(with_late_catalog), None),
        ("its link to one follower is faulty", with(blaming(leader(), &[1])), None),
        ("its links to both are", with(blaming(leader(), &[1, 2])), Some(2)),
    ] {
        assert_eq!(
            assess(&reports, None, &ready()).next_steps,
            Vec::from_iter(expected.map(NextStep::Transfer)),
            "{situation}"
        );
    }
    let late =
        FrontendReport { accepts_trades: true, other_ends: [Process::Catalog].into(), ..frontend("a:1", Some("late")) };
    let found = assess(&with(with_late_catalog(leader())), None, &[late]);
    assert!(matches!(found.next_steps[..], [NextStep::CheckFrontend(_)]), "both faulty links end at the catalog");
}

#[test]
fn the_public_summary_has_no_address_and_quotes_no_error() {
    const SECRET: &str = "10.0.0.7:80";
    let mut corrupt = blaming(follower(2), &[2]);
    let health = corrupt.health.as_mut().unwrap();
    health.problems[0].cause = Some(SECRET.into());
    health.disagreement = Some(SECRET.into());
    let reports = [down(1, SECRET), corrupt, leader()];
    let far = FrontendReport { round_trips_ms: [(3, 500.0)].into(), ..frontend(SECRET, None) };
    let frontends = [far, frontend(SECRET, Some("down"))];
    for catalog in [CatalogProblem::NotReady(SECRET.into()), CatalogProblem::Absent(Absence::Silent(SECRET.into()))] {
        assert_eq!(assess(&reports, Some(&catalog), &frontends).summary.matches(SECRET).count(), 6);
        let public = super::assess(&Overview::new(reports.to_vec()), Some(&catalog), &frontends, Audience::Public);
        assert!(public.findings.len() == 6 && !public.summary.contains(SECRET), "{}", public.summary);
    }
}

pub(super) fn changed(mut report: ReplicaReport, change: impl FnOnce(&mut Health)) -> ReplicaReport {
    change(report.health.as_mut().unwrap());
    report
}

pub(super) fn unready(report: ReplicaReport) -> ReplicaReport {
    changed(report, |health| health.ready = false)
}

pub(super) fn of_cluster(report: ReplicaReport, cluster: &str) -> ReplicaReport {
    changed(report, |health| health.cluster_id = Some(cluster.parse().unwrap()))
}

#[test]
fn only_the_newest_leader_of_the_main_cluster_counts() {
    let claims = |id, term| changed(replica(id, Role::Leader, Some(id)), |health| health.term = term);
    let without_1 =
        |health: &mut Health| health.voters = [2, 3].map(|id| ServiceAddress { id, service: "a:1".into() }).into();
    let foreign = [(claims(1, 9), "other"), (follower(2), "main"), (leader(), "main")];
    for (situation, mut reports, expected) in [
        ("an older term", [claims(1, 6), follower(2), leader()], Some(3)),
        ("another cluster", foreign.map(|(report, cluster)| of_cluster(report, cluster)), Some(3)),
        ("removed", [claims(1, 9), follower(2), changed(leader(), without_1)], Some(3)),
        ("a candidate", [changed(follower(1), |it| it.term = 8), follower(2), leader()], Some(3)),
        ("isolated", [follower(1), follower(2), changed(leader(), |it| it.isolated = true)], None),
        ("the successor is not ready", [claims(1, 6), follower(2), changed(leader(), |it| it.ready = false)], None),
    ] {
        for _ in 0..reports.len() {
            reports.rotate_left(1);
            assert_eq!(Overview::new(reports.to_vec()).ready_leader().map(|it| it.id), expected, "{situation}");
        }
    }
}

#[test]
fn a_replica_of_another_cluster_is_replaced_only_once_the_others_have_a_majority() {
    use NextStep::*;
    for (own, main, second, expected) in [
        ("old", "restored-2", follower(2), ReplaceOld(1, "old".parse().unwrap())),
        ("restored-1", "restored-2", follower(2), ReplaceOld(1, "restored-1".parse().unwrap())),
        ("restored-2", "old", follower(2), FinishOrAbandon(1, "restored-2".parse().unwrap())),
        ("other", "old", follower(2), ChooseCluster(1)),
        ("old", "restored-2", replica(2, Role::Joining, None), FinishRestore),
        ("restored-2", "old", replica(2, Role::Joining, None), FinishRestore),
    ] {
        let reports = [of_cluster(follower(1), own), of_cluster(second, main), of_cluster(leader(), main)];
        assert_eq!(assess(&reports, None, &ready()).next_steps, [expected], "{own} beside {main}");
    }
}

#[test]
fn with_one_replica_on_each_side_of_a_restore_the_restored_one_is_not_blamed() {
    let restored = crate::ClusterId::restored(7, 7);
    for [first, second] in [["old", &restored], [&restored, "old"]] {
        let overview = Overview::new(vec![of_cluster(follower(1), first), of_cluster(follower(2), second)]);
        assert_eq!(overview.cluster_id(), Some(&restored));
    }
}
