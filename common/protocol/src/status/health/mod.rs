//! Assesses the health of a cluster from the reports of its processes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{
    ReplicaId,
    api::{Health, Role},
};

/// A follower with more unapplied committed entries than this is catching up. Its vote counts for the quorum, but the
/// cluster cannot afford to lose another replica, because this one could not take over quickly. Followers under load lag
/// far less. A learner is promoted at the same lag.
const LAG_ENTRIES_MAX: u64 = 500;
/// A round trip stands out if it exceeds twice the usual one by this much.
const FAR_MARGIN_MS: f64 = 30.0;
/// A disk that needs this long for a sync is named as slow. Even a rotating disk needs far less.
const SLOW_SYNC_MS: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterState {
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
    /// It runs, but did not accept the caller's credentials, or was not trusted.
    pub is_denied: bool,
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
    /// The replicas lack the data of the cluster that the catalog or a frontend remembers.
    LostCluster,
    /// Too few voting replicas are reachable.
    Quorum,
    /// Enough are, but too few of them reach each other and store entries.
    Stalled,
    /// Too few replicas have room on their disks.
    NoSpace,
    /// An election is in progress, or the new leader is not ready.
    Leader,
    /// No frontend accepts trades.
    Frontend,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ClusterHealth {
    pub state: ClusterState,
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
        return ClusterHealth { state: ClusterState::Unknown, sentence, blocker: None, leader_last: None };
    }
    let reports = &without_other_clusters(reports);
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
    let healths = || reports.iter().filter_map(|report| report.health.as_ref().ok());
    // A single empty replica is expected in the cluster of the others, and only needs a replacement.
    if let Some(expected) = healths().find_map(|health| health.expected_cluster_id.as_ref())
        && healths().all(|health| health.cluster_id.as_ref() != Some(expected) && !health.is_damaged())
        && healths().count() >= quorum
    {
        let reason = format!("cluster {expected} has run here, but no running replica has its data");
        return unavailable(Blocker::LostCluster, reason, &problems);
    }
    if reports.iter().all(|report| is_joining(report)) {
        let reason = "no cluster yet: the data directories of all replicas are empty".to_owned();
        return unavailable(Blocker::NotBootstrapped, reason, &[]);
    }
    let newest = newest_leader(reports.iter().copied());
    if voters.len() < quorum || !newest.is_some_and(|leader| leader.ready) {
        if reports.iter().any(|report| report.is_denied) {
            // The replicas that could not be asked may have a leader and a quorum, and a frontend knows that. But if no
            // replica can be asked, the caller's credentials are wrong, and that must fail.
            let witness = frontends.iter().find(|frontend| frontend.takes_trades && !voters.is_empty());
            let problems = problems.join(", ");
            let (state, sentence) = match witness {
                Some(FrontendReport { address, .. }) => {
                    (ClusterState::Degraded, format!("Degraded: frontend {address} accepts trades; {problems}"))
                }
                None => (ClusterState::Unknown, format!("Unknown: {problems}")),
            };
            return ClusterHealth { state, sentence, blocker: None, leader_last: None };
        }
        // Each replica is named once, with what it knows itself if possible. What the others say about one that is down
        // follows from that. Without a leader, no witness is better than another.
        for report in &reports {
            let Ok(health) = &report.health else { continue };
            let witnessed =
                || [health].into_iter().chain(voters.iter().copied()).find_map(|it| reported(it, health.id));
            problems.extend(not_voting(report).or_else(witnessed));
        }
        problems.extend(slow_disks(&voters));
    }
    if voters.len() < quorum {
        let total = counted(members.len() as u64, "replica");
        let reason = format!("no quorum: {} of {total} reachable, need {quorum}", voters.len());
        return unavailable(Blocker::Quorum, reason, &problems);
    }
    let Some(leader) = newest else {
        let reason = format!("no leader: {} reachable", counted(voters.len() as u64, "voting replica"));
        // A replica that knows no fault of its own, nor of enough others, will be elected or will vote.
        let can_win = |candidate: &&Health| {
            voters.iter().filter(|voter| reported(candidate, voter.id).is_none()).count() >= quorum
        };
        if !voters.iter().any(can_win) {
            return unavailable(Blocker::Stalled, reason, &problems);
        }
        problems.push("an election is in progress".into());
        return unavailable(Blocker::Leader, reason, &problems);
    };
    if !leader.ready {
        let storing = voters.iter().filter(|health| health.id == leader.id || reported(leader, health.id).is_none());
        if storing.count() < quorum {
            let reason = format!("replica {} leads term {}, but no quorum stores new trades", leader.id, leader.term);
            return unavailable(Blocker::Stalled, reason, &problems);
        }
        let reason = format!("replica {} leads term {} but does not accept trades yet", leader.id, leader.term);
        return unavailable(Blocker::Leader, reason, &problems);
    }
    if leader.no_space {
        problems.extend(voters.iter().filter_map(|health| reported(health, health.id)));
        let reason = format!("replica {} leads, but too few replicas have space on their disks", leader.id);
        return unavailable(Blocker::NoSpace, reason, &problems);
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
    // The catalog may know only that it has no lease. While it is connected, the leader knows why.
    let link = leader.catalog.as_ref().filter(|link| catalog.is_none() || link.round_trip_micros.is_some());
    let catalog = link.and_then(|link| link.problem.as_deref()).or(catalog);
    problems.extend(catalog.map(|reason| format!("catalog: {reason}")));
    for FrontendReport { address, problem, .. } in frontends {
        problems.extend(problem.as_ref().map(|problem| format!("frontend {address}: {problem}")));
    }
    if trading.is_empty() {
        let reason = format!("replica {} leads, but no frontend accepts trades", leader.id);
        return unavailable(Blocker::Frontend, reason, &problems);
    }
    let state = if problems.is_empty() { ClusterState::Healthy } else { ClusterState::Degraded };
    if state == ClusterState::Healthy {
        // Such a link is needed only after a failover, and trades would go on without it.
        let cut_off = voters.iter().filter(|health| health.catalog.as_ref().is_some_and(|link| link.problem.is_some()));
        problems.extend(cut_off.map(|health| format!("the catalog loses contact with replica {}", health.id)));
    }
    problems.extend(slow_disks(&voters));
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

/// The cluster to which most replicas belong.
pub fn main_cluster(reports: &[ReplicaReport]) -> Option<&String> {
    let clusters = || reports.iter().filter_map(|report| report.health.as_ref().ok()?.cluster_id.as_ref());
    clusters().max_by_key(|cluster| clusters().filter(|other| other == cluster).count())
}

/// A replica that runs with the data of another cluster is as good as down.
fn without_other_clusters(reports: &[ReplicaReport]) -> Vec<ReplicaReport> {
    let main = main_cluster(reports);
    let mut reports = reports.to_vec();
    for report in &mut reports {
        if let (Ok(Health { cluster_id: Some(own), .. }), Some(main)) = (&report.health, main)
            && own != main
        {
            report.health = Err(format!("its data belongs to cluster {own}, not to {main}"));
        }
    }
    reports
}

/// A deposed leader that is cut off still calls itself the leader. The higher term wins (Raft paper, section 5.1).
pub fn newest_leader<'a>(reports: impl IntoIterator<Item = &'a ReplicaReport>) -> Option<&'a Health> {
    let healths = reports.into_iter().filter_map(|report| report.health.as_ref().ok());
    healths.filter(|health| health.role == Role::Leader).max_by_key(|health| health.term)
}

/// Remarks on slow disks. They delay trades and elections, but do not degrade the cluster, because both still succeed.
fn slow_disks(voters: &[&Health]) -> Vec<String> {
    let slow = voters.iter().filter(|health| health.sync_ms >= SLOW_SYNC_MS);
    slow.map(|health| format!("the disk of replica {} is slow ({} ms for a sync)", health.id, health.sync_ms)).collect()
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
    ClusterHealth { state: ClusterState::Unavailable, sentence, blocker: Some(blocker), leader_last: None }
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
    Some(if report.is_denied { format!("replica {id}: {reason}") } else { format!("replica {id} is down ({reason})") })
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
mod tests;
