//! How a finished report is shown.

use bazaar_protocol::{
    api::ReplicaProblem,
    status::health::{FrontendReport, Process},
};

use super::{tests::degraded, *};

type Change = fn(&mut StatusReport);

/// A cluster of one replica and one frontend, in which everything works.
fn working() -> StatusReport {
    let mut status = StatusReport { catalog: None, absent: BTreeMap::new(), leader: Some(1), ..degraded() };
    status.replicas.truncate(1);
    status.frontends =
        vec![FrontendRow { name: Name::Frontend(1), url: String::new(), report: FrontendReport::new("f:1", None) }];
    status
}

fn health(status: &mut StatusReport) -> &mut Health {
    status.replicas[0].health.as_mut().unwrap()
}

/// The row of this process, without its name and padding.
fn row(status: &StatusReport, name: &str) -> String {
    let text = status.to_text(false);
    let line = text.lines().find(|line| line.trim_start().starts_with(name)).unwrap();
    Vec::from_iter(line.split_whitespace().skip(1)).join(" ")
}

#[test]
fn a_state_says_whether_the_process_does_its_work() {
    let cases: [(Change, &str, &str); 11] = [
        (|_| {}, "replica-1", "follower 5 "),
        (|it| health(it).ready = false, "replica-1", "follower 5 "),
        (|it| health(it).isolated = true, "replica-1", "isolated follower 5 "),
        (|it| it.replicas[0].removed = true, "replica-1", "removed 5 "),
        (
            |it| {
                *health(it) =
                    Health { problems: vec![ReplicaProblem::new(1, "bad log")], ..Health::new(1, Role::Joining) }
            },
            "replica-1",
            "corrupt - - - ",
        ),
        (|_| {}, "catalog", "ready - - - "),
        (|it| it.catalog = Some("no lease".into()), "catalog", "not ready "),
        (|it| it.catalog_link = Some(HolderStatus::disconnected("slow")), "catalog", "degraded "),
        (|_| {}, "frontend", "ready - - - f:1"),
        (|it| it.frontends[0].report.problem = Some("no catalog".into()), "frontend", "degraded "),
        (|it| it.frontends[0].report = FrontendReport::new("f:1", Some("no leader".into())), "frontend", "not ready "),
    ];
    for (change, name, expected) in cases {
        let mut status = working();
        change(&mut status);
        assert!(row(&status, name).starts_with(expected), "{expected}: {:?}", row(&status, name));
    }
}

#[test]
fn only_a_state_without_a_problem_is_green() {
    let cases: [(Change, bool); 5] = [
        (|_| {}, true),
        (|it| health(it).ready = false, false),
        (|it| health(it).isolated = true, false),
        (|it| it.replicas[0].removed = true, false),
        (|it| it.replicas[0].health = None, false),
    ];
    for (change, is_good) in cases {
        let mut status = working();
        change(&mut status);
        let cell = &replica_cells(&status, &status.replicas[0])[1];
        assert_eq!(*cell, verdict_cell(cell.content(), is_good));
    }
    let of_catalog = |problem| working().process_cells(Name::Catalog, "", problem, true).remove(1);
    let slow = "slow".to_owned();
    assert_eq!([None, Some(&slow)].map(of_catalog), [verdict_cell("ready", true), verdict_cell("degraded", false)]);
}

#[test]
fn each_process_of_a_local_cluster_has_its_own_pid() {
    let process = |name, pid, by_hand| LocalProcess { name, pid, paused: false, by_hand };
    let processes = vec![process(Name::Catalog, 41, true), process(Name::Replica(1), 42, false)];
    let status = StatusReport { processes, ..working() };
    for (name, end) in
        [("PROCESS", "ADDRESS PID"), ("replica-1", " 42"), ("catalog", " 41 (by hand)"), ("frontend", "f:1 -")]
    {
        assert!(row(&status, name).ends_with(end), "{}", row(&status, name));
    }
}

#[test]
fn round_trips_are_shown_unasked_only_if_they_can_tell_which_end_of_a_link_is_faulty() {
    let is_shown = |suspects: &[Process], has_absent: bool, round_trip_ms| {
        let mut status = working();
        status.frontends[0].report.catalog_round_trip_ms = round_trip_ms;
        status.findings = vec![FindingView { what: String::new(), suspects: suspects.iter().cloned().collect() }];
        status.absent.extend(has_absent.then_some((Name::Catalog, Absence::Paused)));
        status.to_text(false).contains("ROUND TRIP")
    };
    let link = [Process::Replica(1), Process::Catalog];
    assert!(is_shown(&link, false, Some(0.5)));
    assert!(!is_shown(&link[..1], false, Some(0.5)));
    assert!(!is_shown(&link, true, Some(0.5)));
    assert!(!is_shown(&link, false, None));
}

#[test]
fn an_outage_leaves_its_steps_to_the_error_and_casts_no_doubt_on_an_applied_log() {
    let status = StatusReport { state: ClusterState::Unavailable, ..degraded() };
    let text = status.to_text(false);
    assert!(!text.contains("start replica-2") && !text.contains("ORDERS may omit"), "{text}");
    assert_eq!(status.verdict().unwrap_err().to_string(), "the cluster accepts no trades; start replica-2");
}

#[test]
fn a_start_suggests_steps_only_if_a_process_is_missing_or_takes_no_part() {
    assert_eq!(working().steps_for_missing(), [""; 0]);
    let changes: [Change; 7] = [
        |it| it.absent = [(Name::Catalog, Absence::Paused)].into(),
        |it| it.replicas[0].health = None,
        |it| it.replicas[0].removed = true,
        |it| health(it).ready = false,
        |it| health(it).isolated = true,
        |it| health(it).role = Role::Learner,
        |it| it.frontends[0].report.is_foreign = true,
    ];
    for change in changes {
        let mut status = working();
        change(&mut status);
        assert_eq!(status.steps_for_missing(), status.next_steps, "{status:?}");
    }
}
