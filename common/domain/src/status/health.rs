//! Assesses the health of a cluster from the reports of its processes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{
    api::{Health, Role},
    values::ReplicaId,
};

/// A follower with more unapplied committed entries than this is catching up. Its vote counts for the quorum, but the
/// cluster cannot afford to lose another replica, because this one could not take over quickly. Followers under load lag
/// far less. A learner is promoted at the same lag.
const LAG_ENTRIES_MAX: u64 = 500;
/// A round trip stands out if it exceeds twice the usual one by this much.
const FAR_MARGIN_MS: f64 = 30.0;

/// Starts the reason in a report if the process runs, but did not accept the caller's credentials or was not trusted.
pub const NOT_PERMITTED: &str = "not permitted";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Healthy,
    /// The cluster accepts trades, but something is down.
    Degraded,
    /// The cluster does not accept trades.
    Unavailable,
    /// No process has been asked yet, or the caller is not permitted to ask.
    Unknown,
}

/// The report of a replica.
#[derive(Debug, Clone, PartialEq)]
pub struct ReplicaReport {
    pub id: ReplicaId,
    /// The health, or why the replica did not respond.
    pub health: Result<Health, String>,
    /// How long the replica has led its term, if known.
    pub leads_for: Option<Duration>,
}

/// What is known about a frontend.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct FrontendReport {
    /// `host:port`.
    pub address: String,
    /// What is wrong with the frontend or its links, if anything.
    pub problem: Option<String>,
    /// A frontend with a problem may still accept trades, for example without a catalog.
    pub takes_trades: bool,
    /// The round trip to each replica that it reaches.
    pub round_trips_ms: BTreeMap<ReplicaId, f64>,
    pub catalog_round_trip_ms: Option<f64>,
    /// The working replicas that it does not reach.
    #[serde(skip)]
    pub unreachable: BTreeSet<ReplicaId>,
}

impl FrontendReport {
    /// A frontend that accepts trades unless it has a problem.
    pub fn new(address: &str, problem: Option<String>) -> Self {
        Self { address: address.to_owned(), takes_trades: problem.is_none(), problem, ..Self::default() }
    }
}

/// Why the cluster does not accept trades.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocker {
    /// All replicas have empty data directories.
    NotBootstrapped,
    /// Too few voting replicas are reachable.
    Quorum,
    /// An election is in progress, or the new leader is not ready.
    Leader,
    /// No frontend accepts trades.
    Frontend,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ClusterHealth {
    pub state: State,
    /// The state with its reasons, in one line.
    pub sentence: String,
    pub blocker: Option<Blocker>,
    /// The last log index of the leader.
    pub leader_last: Option<u64>,
}

/// The voting members according to the replica with the newest log, because the configuration and removed replicas may be
/// outdated. If no replica knows the members, all replicas that were asked.
pub fn voters(reports: &[ReplicaReport]) -> BTreeSet<ReplicaId> {
    let healths = reports.iter().filter_map(|report| report.health.as_ref().ok());
    let newest =
        healths.filter(|health| !health.voters.is_empty()).max_by_key(|health| (health.committed, health.term));
    match newest {
        Some(health) => health.voters.iter().map(|voter| voter.id).collect(),
        None => reports.iter().map(|report| report.id).collect(),
    }
}

/// Whether a replica was removed from the cluster but does not know it yet.
pub fn is_removed(health: &Health, voters: &BTreeSet<ReplicaId>) -> bool {
    is_voter(&health) && !voters.contains(&health.id)
}

/// Decides whether the cluster accepts trades, and names the first obstacle if it does not.
///
/// `catalog` is the reason why the catalog is not ready, or `None` if it is.
pub fn assess(reports: &[ReplicaReport], catalog: Option<&str>, frontends: &[FrontendReport]) -> ClusterHealth {
    if reports.is_empty() {
        let sentence = "Unknown: no replica has been checked yet".to_owned();
        return ClusterHealth { state: State::Unknown, sentence, blocker: None, leader_last: None };
    }
    let members = voters(reports);
    // A removed replica does not count, whether it is down or still believes that it votes.
    let is_relevant = |report: &&ReplicaReport| match &report.health {
        Ok(health) => !is_removed(health, &members),
        Err(_) => members.contains(&report.id),
    };
    let reports: Vec<&ReplicaReport> = reports.iter().filter(is_relevant).collect();
    let quorum = members.len() / 2 + 1;
    let voters: Vec<&Health> =
        reports.iter().filter_map(|report| report.health.as_ref().ok()).filter(is_voter).collect();
    let mut problems: Vec<String> = reports.iter().filter_map(|report| unreachable(report)).collect();
    if reports.iter().all(|report| is_joining(report)) {
        let reason = "no cluster yet: the data directories of all replicas are empty".to_owned();
        return unavailable(Blocker::NotBootstrapped, reason, &[]);
    }
    let newest = newest_leader(reports.iter().copied());
    if voters.len() < quorum || !newest.is_some_and(|leader| leader.ready) {
        if reports.iter().any(|report| is_not_permitted(report)) {
            // The replicas that could not be asked may have a leader and a quorum.
            let sentence = format!("Unknown: {}", problems.join(", "));
            return ClusterHealth { state: State::Unknown, sentence, blocker: None, leader_last: None };
        }
        // Without a leader, no witness is better than another. Any of them may know why elections fail.
        let known = voters.iter().flat_map(|health| &health.problems);
        problems.extend(known.map(|found| found.problem.clone()).collect::<BTreeSet<_>>());
    }
    if voters.len() < quorum {
        problems.extend(reports.iter().filter_map(|report| not_voting(report)));
        let total = counted(members.len() as u64, "replica");
        let reason = format!("no quorum: {} of {total} reachable, need {quorum}", voters.len());
        return unavailable(Blocker::Quorum, reason, &problems);
    }
    let Some(leader) = newest else {
        let reason = format!("no leader: {} reachable", counted(voters.len() as u64, "voting replica"));
        problems.push("an election is in progress, try again in a second".into());
        return unavailable(Blocker::Leader, reason, &problems);
    };
    if !leader.ready {
        problems.push("try again in a second".into());
        let reason = format!("replica {} leads term {} but does not accept trades yet", leader.id, leader.term);
        return unavailable(Blocker::Leader, reason, &problems);
    }
    // From here on the replicas accept trades. What remains is how many of them the cluster could lose.
    let mut unreliable = unreliable(&reports, leader);
    let trading: Vec<&FrontendReport> = frontends.iter().filter(|frontend| frontend.takes_trades).collect();
    for id in voters.iter().map(|health| health.id) {
        // As the leader, it could serve nobody.
        let is_missed = trading.iter().any(|frontend| frontend.unreachable.contains(&id));
        if is_missed && !trading.iter().any(|frontend| frontend.round_trips_ms.contains_key(&id)) {
            unreliable.entry(id).or_insert_with(|| format!("no frontend reaches replica {id}"));
        }
    }
    let working = voters.iter().filter(|health| !unreliable.contains_key(&health.id)).count();
    problems.extend(unreliable.into_values());
    let catalog = catalog.or(leader.catalog.as_ref().and_then(|link| link.problem.as_deref()));
    problems.extend(catalog.map(|reason| format!("catalog: {reason}")));
    for FrontendReport { address, problem, .. } in frontends {
        problems.extend(problem.as_ref().map(|problem| format!("frontend {address}: {problem}")));
    }
    if trading.is_empty() {
        let reason = format!("replica {} leads, but no frontend accepts trades", leader.id);
        return unavailable(Blocker::Frontend, reason, &problems);
    }
    let state = if problems.is_empty() { State::Healthy } else { State::Degraded };
    if state == State::Healthy {
        // Such a link is needed only after a failover, and trades would go on without it.
        let cut_off = voters.iter().filter(|health| health.catalog.as_ref().is_some_and(|link| link.problem.is_some()));
        problems.extend(cut_off.map(|health| format!("the catalog loses contact with replica {}", health.id)));
    }
    problems.extend(distances(&voters, leader, frontends));
    let since = reports.iter().find(|report| report.id == leader.id).and_then(|report| report.leads_for);
    let since = since.map(|duration| format!(" for {}", format_duration(duration))).unwrap_or_default();
    let spare = match working.saturating_sub(quorum) {
        0 => "cannot lose another replica".to_owned(),
        spare => format!("can lose {}", counted(spare as u64, "more replica")),
    };
    let mut sentence = format!("{state:?}: replica {} leads term {}{since}; {spare}", leader.id, leader.term);
    if !problems.is_empty() {
        sentence += &format!("; {}", problems.join(", "));
    }
    ClusterHealth { state, sentence, blocker: None, leader_last: Some(leader.last_log_index.unwrap_or(0)) }
}

/// A deposed leader that is cut off still calls itself the leader. The higher term wins (Raft paper, section 5.1).
pub fn newest_leader<'a>(reports: impl IntoIterator<Item = &'a ReplicaReport>) -> Option<&'a Health> {
    let healths = reports.into_iter().filter_map(|report| report.health.as_ref().ok());
    healths.filter(|health| health.role == Role::Leader).max_by_key(|health| health.term)
}

/// Remarks on the round trips that stand out. They do not degrade the cluster, because the distance may be intended.
fn distances(voters: &[&Health], leader: &Health, frontends: &[FrontendReport]) -> Vec<String> {
    let mut pairs = BTreeMap::new();
    for health in voters {
        for (&other, &ms) in &health.round_trips_ms {
            let longer = pairs.entry((health.id.min(other), health.id.max(other))).or_insert(ms);
            *longer = longer.max(ms);
        }
    }
    let mut remarks = Vec::new();
    let mut compare = |from: &str, to: &str, ms: Option<f64>, usual_ms: f64| {
        let far = ms.filter(|ms| *ms > 2.0 * usual_ms + FAR_MARGIN_MS);
        remarks.extend(far.map(|ms| format!("{from} is {ms:.0} ms from {to}")));
    };
    let replica = |id: ReplicaId| format!("replica {id}");
    let shortest = pairs.values().copied().fold(f64::INFINITY, f64::min);
    for (&(from, to), &ms) in &pairs {
        compare(&replica(from), &replica(to), Some(ms), shortest);
    }
    // The other processes usually share the hosts of the replicas, and so have the same distances.
    let longest = pairs.values().copied().fold(0.0, f64::max);
    let to_catalog = |health: &Health| Some((health.id, health.catalog.as_ref()?.round_trip_ms()?));
    let links = voters.iter().copied().chain([leader]).filter_map(to_catalog);
    if let Some((id, ms)) = links.max_by(|a, b| a.1.total_cmp(&b.1)) {
        compare("the catalog", &replica(id), Some(ms), longest);
    }
    for frontend in frontends {
        let name = format!("frontend {}", frontend.address);
        if let Some((&id, &ms)) = frontend.round_trips_ms.iter().max_by(|a, b| a.1.total_cmp(b.1)) {
            compare(&name, &replica(id), Some(ms), longest);
        }
        compare(&name, "the catalog", frontend.catalog_round_trip_ms, longest);
    }
    remarks
}

/// `1 order`, `2 orders`.
pub fn counted(count: impl Into<u64>, noun: &str) -> String {
    let count = count.into();
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

/// `12 s`, `3 m 12 s`, `2 h 3 m`, `4 d 2 h`.
fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let minutes = seconds / 60;
    let hours = seconds / 3_600;
    let days = seconds / 86_400;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, _) => format!("{minutes} m {} s", seconds % 60),
        (0, _, _) => format!("{hours} h {} m", minutes % 60),
        (_, _, _) => format!("{days} d {} h", hours % 24),
    }
}

fn unavailable(blocker: Blocker, reason: String, problems: &[String]) -> ClusterHealth {
    let tail = if problems.is_empty() { String::new() } else { format!("; {}", problems.join(", ")) };
    let sentence = format!("Unavailable: {reason}{tail}");
    ClusterHealth { state: State::Unavailable, sentence, blocker: Some(blocker), leader_last: None }
}

fn is_joining(report: &ReplicaReport) -> bool {
    report.health.as_ref().is_ok_and(Health::has_no_data)
}

/// The number of committed entries that the replica has not applied.
fn lag(health: &Health, leader: &Health) -> u64 {
    leader.committed.max(health.committed).unwrap_or(0).saturating_sub(health.applied.unwrap_or(0))
}

fn is_voter(health: &&Health) -> bool {
    matches!(health.role, Role::Leader | Role::Follower | Role::Candidate)
}

fn unreachable(report: &ReplicaReport) -> Option<String> {
    let id = report.id;
    let reason = report.health.as_ref().err()?;
    Some(if is_not_permitted(report) {
        format!("replica {id}: {reason}")
    } else {
        format!("replica {id} is down ({reason})")
    })
}

fn is_not_permitted(report: &ReplicaReport) -> bool {
    report.health.as_ref().is_err_and(|reason| reason.starts_with(NOT_PERMITTED))
}

fn not_voting(report: &ReplicaReport) -> Option<String> {
    let health = report.health.as_ref().ok()?;
    if is_voter(&health) {
        return None;
    }
    reported(health, health.id)
        .or_else(|| Some(format!("replica {} does not vote ({})", report.id, health.role_name())))
}

/// The replicas that respond, but could not keep the cluster running if another one were lost, each with the reason.
pub(super) fn unreliable(reports: &[&ReplicaReport], leader: &Health) -> BTreeMap<ReplicaId, String> {
    let healths: Vec<&Health> = reports.iter().filter_map(|report| report.health.as_ref().ok()).collect();
    let mut found = BTreeMap::new();
    for health in &healths {
        let problem = reported(health, health.id).or_else(|| not_following(health, leader));
        found.extend(problem.map(|problem| (health.id, problem)));
    }
    // Followers that cannot reach each other could not elect a new leader. Only reliable ones are heard, because a
    // replica that is cut off blames all the others.
    for witness in &healths {
        if found.contains_key(&witness.id) {
            continue;
        }
        for health in &healths {
            if let Some(problem) = reported(witness, health.id) {
                found.entry(health.id).or_insert(problem);
            }
        }
    }
    found
}

/// The first problem that `witness` knows of a replica.
fn reported(witness: &Health, id: ReplicaId) -> Option<String> {
    witness.problems.iter().find(|found| found.id == id).map(|found| found.problem.clone())
}

fn not_following(health: &Health, leader: &Health) -> Option<String> {
    let id = health.id;
    let lag = lag(health, leader);
    if id == leader.id {
        None
    } else if health.role != Role::Follower || health.leader != Some(leader.id) {
        Some(format!("replica {id} does not follow replica {} ({})", leader.id, health.role_name()))
    } else if lag > LAG_ENTRIES_MAX {
        Some(format!("replica {id} is catching up ({lag} log entries behind)"))
    } else if let Some(problem) = reported(leader, id) {
        Some(problem)
    } else if !health.ready {
        Some(format!("replica {id} does not keep up with the leader"))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use crate::api::{ReplicaProblem, ServiceAddress};

    use super::*;

    fn replica(id: ReplicaId, role: Role, leader: Option<ReplicaId>) -> ReplicaReport {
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
        ReplicaReport { id, health: Ok(health), leads_for: None }
    }

    fn frontend(address: &str, problem: Option<&str>) -> FrontendReport {
        FrontendReport::new(address, problem.map(Into::into))
    }

    fn ready() -> [FrontendReport; 1] {
        [frontend("a:1", None)]
    }

    fn down(id: ReplicaId, reason: &str) -> ReplicaReport {
        ReplicaReport { id, health: Err(reason.into()), leads_for: None }
    }

    fn follower(id: ReplicaId) -> ReplicaReport {
        replica(id, Role::Follower, Some(3))
    }

    fn leader() -> ReplicaReport {
        replica(3, Role::Leader, Some(3))
    }

    #[test]
    fn a_leader_with_two_followers_is_healthy() {
        let found = assess(&[follower(1), follower(2), leader()], None, &ready());
        assert_eq!(found.sentence, "Healthy: replica 3 leads term 7; can lose 1 more replica");
        assert_eq!((found.state, found.leader_last), (State::Healthy, Some(40)));
    }

    #[test]
    fn the_sentence_says_how_long_the_leader_has_led() {
        let leader = ReplicaReport { leads_for: Some(Duration::from_secs(192)), ..leader() };
        let found = assess(&[follower(1), follower(2), leader], None, &ready());
        assert_eq!(found.sentence, "Healthy: replica 3 leads term 7 for 3 m 12 s; can lose 1 more replica");
        let texts = [0, 59, 3_661, 100_000].map(|seconds| format_duration(Duration::from_secs(seconds)));
        assert_eq!(texts, ["0 s", "59 s", "1 h 1 m", "1 d 3 h"]);
    }

    #[test]
    fn without_reports_the_state_is_unknown() {
        assert_eq!(assess(&[], None, &ready()).state, State::Unknown);
    }

    #[test]
    fn a_lost_replica_degrades_the_cluster_and_is_named() {
        let found = assess(&[down(1, "refused"), follower(2), leader()], None, &ready());
        assert_eq!(
            found.sentence,
            "Degraded: replica 3 leads term 7; cannot lose another replica; replica 1 is down (refused)"
        );
        assert_eq!(found.state, State::Degraded);
    }

    #[test]
    fn less_than_a_quorum_is_unavailable() {
        let found = assess(&[follower(1), down(2, "refused"), down(3, "timeout")], None, &ready());
        assert_eq!(
            found.sentence,
            "Unavailable: no quorum: 1 of 3 replicas reachable, need 2; replica 2 is down (refused), replica 3 is down (timeout)"
        );
        assert_eq!(found.state, State::Unavailable);
    }

    #[test]
    fn a_joining_replica_does_not_count_for_the_quorum() {
        let joining = replica(1, Role::Joining, None);
        let found = assess(&[joining, down(2, "refused"), leader()], None, &ready());
        assert_eq!(found.state, State::Unavailable);
        assert!(found.sentence.contains("replica 1 does not vote (joining)"), "{}", found.sentence);
    }

    #[test]
    fn the_membership_takes_precedence_over_the_configuration() {
        let voters: Vec<ServiceAddress> =
            [2, 3].map(|id| ServiceAddress { id, service: format!("127.0.0.1:1600{id}") }).into();
        let mut leader = leader();
        leader.health.as_mut().unwrap().voters = voters;
        let mut removed = follower(1);
        removed.health.as_mut().unwrap().committed = Some(30);
        let found = assess(&[removed.clone(), follower(2), leader.clone(), down(4, "refused")], None, &ready());
        assert_eq!(found.sentence, "Healthy: replica 3 leads term 7; cannot lose another replica");
        let found = assess(&[removed, down(2, "refused"), leader], None, &ready());
        assert_eq!(
            found.sentence,
            "Unavailable: no quorum: 1 of 2 replicas reachable, need 2; replica 2 is down (refused)"
        );
    }

    #[test]
    fn no_leader_and_a_leader_that_is_not_ready_are_unavailable() {
        let found = assess(&[follower(1), follower(2), replica(3, Role::Candidate, None)], None, &ready());
        assert!(
            found.sentence.starts_with("Unavailable: no leader: 3 voting replicas reachable"),
            "{}",
            found.sentence
        );
        let mut unready = leader();
        unready.health.as_mut().unwrap().ready = false;
        assert_eq!(assess(&[follower(1), follower(2), unready], None, &ready()).state, State::Unavailable);
    }

    #[test]
    fn a_candidate_or_a_catalog_without_a_lease_degrades_the_cluster() {
        let lost = replica(1, Role::Candidate, None);
        let found = assess(&[lost, follower(2), leader()], None, &ready());
        assert!(found.sentence.contains("replica 1 does not follow replica 3 (candidate)"), "{}", found.sentence);
        assert!(found.sentence.contains("cannot lose another replica"), "{}", found.sentence);
        let found = assess(&[follower(1), follower(2), leader()], Some("no lease"), &ready());
        assert_eq!(found.sentence, "Degraded: replica 3 leads term 7; can lose 1 more replica; catalog: no lease");
    }

    #[test]
    fn the_leader_with_the_highest_term_counts() {
        let mut old = replica(1, Role::Leader, Some(1));
        old.health.as_mut().unwrap().term = 6;
        let found = assess(&[old, follower(2), leader()], None, &ready());
        assert!(found.sentence.starts_with("Degraded: replica 3 leads term 7"), "{}", found.sentence);
    }

    #[test]
    fn one_working_frontend_is_enough_for_trades() {
        let all = [follower(1), follower(2), leader()];
        let [works, gone] = [frontend("a:1", None), frontend("b:1", Some("refused"))];
        let found = assess(&all, None, &[works, gone.clone()]);
        assert_eq!(found.sentence, "Degraded: replica 3 leads term 7; can lose 1 more replica; frontend b:1: refused");
        let found = assess(&all, None, &[gone]);
        assert_eq!(found.state, State::Unavailable);
        assert_eq!(
            found.sentence,
            "Unavailable: replica 3 leads, but no frontend accepts trades; frontend b:1: refused"
        );
        assert_eq!(found.blocker, Some(Blocker::Frontend));
    }

    #[test]
    fn the_cluster_accepts_trades_without_a_catalog() {
        let all = [follower(1), follower(2), leader()];
        let waits = FrontendReport { takes_trades: true, ..frontend("a:1", Some("the catalog gives no lease")) };
        let found = assess(&all, Some("refused"), &[waits]);
        assert_eq!((found.state, found.blocker), (State::Degraded, None));
        assert!(
            found.sentence.ends_with("catalog: refused, frontend a:1: the catalog gives no lease"),
            "{}",
            found.sentence
        );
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
        assert_eq!(found.state, State::Degraded);
        let expected = "cannot lose another replica; replica 1 is catching up (7897 log entries behind)";
        assert!(found.sentence.ends_with(expected), "{}", found.sentence);
        assert_eq!(with(8_928 - LAG_ENTRIES_MAX).state, State::Healthy);
    }

    fn blaming(mut report: ReplicaReport, ids: &[ReplicaId]) -> ReplicaReport {
        let problems = ids.iter().map(|&id| ReplicaProblem { id, problem: format!("{} blames {id}", report.id) });
        report.health.as_mut().unwrap().problems = problems.collect();
        report
    }

    #[test]
    fn a_replica_with_a_problem_is_not_a_spare_whoever_reports_it() {
        for (witness, id) in (1..=3).flat_map(|witness| (1..=3).map(move |id| (witness, id))) {
            let all = [follower(1), follower(2), leader()];
            let all = all.map(|report| if report.id == witness { blaming(report, &[id]) } else { report });
            let expected =
                format!("Degraded: replica 3 leads term 7; cannot lose another replica; {witness} blames {id}");
            assert_eq!(assess(&all, None, &ready()).sentence, expected);
        }
        let mut stuck = follower(1);
        stuck.health.as_mut().unwrap().ready = false;
        assert_eq!(assess(&[stuck, follower(2), leader()], None, &ready()).state, State::Degraded);
    }

    #[test]
    fn a_replica_that_is_cut_off_does_not_discredit_the_others() {
        let five =
            [blaming(follower(1), &[2, 3, 4, 5]), follower(2), blaming(leader(), &[1]), follower(4), follower(5)];
        assert!(assess(&five, None, &ready()).sentence.ends_with("can lose 1 more replica; 3 blames 1"));
    }

    #[test]
    fn an_unavailable_cluster_shows_what_its_replicas_know() {
        let found = assess(&[blaming(follower(1), &[2]), follower(2), follower(3)], None, &ready());
        assert!(found.state == State::Unavailable && found.sentence.contains("1 blames 2"), "{}", found.sentence);
    }

    #[test]
    fn damaged_replicas_are_not_taken_for_a_new_cluster() {
        let damaged = [1, 2, 3].map(|id| blaming(replica(id, Role::Joining, None), &[id]));
        assert_eq!(assess(&damaged, None, &ready()).blocker, Some(Blocker::Quorum));
    }

    #[test]
    fn replicas_with_empty_data_directories_have_no_cluster() {
        let joining = [1, 2, 3].map(|id| replica(id, Role::Joining, None));
        let found = assess(&joining, None, &ready());
        let expected = "Unavailable: no cluster yet: the data directories of all replicas are empty";
        assert_eq!((found.sentence.as_str(), found.blocker), (expected, Some(Blocker::NotBootstrapped)));
        let found = assess(&[joining[0].clone(), down(2, "refused"), down(3, "refused")], None, &ready());
        assert_eq!(found.blocker, Some(Blocker::Quorum), "the replicas that are down may have a cluster");
    }
}
