//! The history of a cluster, as one list: what failed, when, whether it was planned, how long nothing traded, and whether
//! it is over. `bazaar status --history` and the dashboard both show this list.
//!
//! A replica records only what it sees, and a crash leaves no record at all. So two passes over the events of all
//! replicas reconstruct what happened. `absences` finds the periods in which a replica was gone, and `outages` those in
//! which no leader accepted trades. Each outage is an incident, and the absences that began with it are its causes. Any
//! other absence is an incident of its own, through which trading went on.
//!
//! # Example
//!
//! ```text
//! 2027-01-02 01:12:07 UTC  replica 1 crashed
//!   FAILURE; trading went on; over after 1 h 30 min
//! 2027-01-02 02:30:00 UTC  lost quorum: replica 2 crashed
//!   FAILURE; nothing traded for 12 min 7 s; over after 12 min 9 s
//! ```
//!
//! Times are those at which a replica noticed something, by its own clock. The frontends and the catalog record no
//! events, so their failures are not in the list.

mod absences;
mod outages;

use std::collections::{BTreeMap, BTreeSet};

use bazaar_shop::Timestamp;
use serde::Serialize;

use self::{
    absences::{Absence, Cause},
    outages::Outage,
};
use super::{
    events::{EventDetails, PLANNED_TRANSFERS, RaftEvent},
    failover::{Action, CatchUp, Failover, History, Step},
};
use crate::ReplicaId;

/// How far apart two replicas may record the same fault. The leader needs a moment to miss a follower.
const NOTICE_MS_MAX: u64 = 2_000;

/// What is known of the cluster now. The events alone cannot tell whether their last incident is over.
#[derive(Debug, Clone, Default)]
pub struct Present {
    /// The replicas whose newest events could not be read.
    pub unread: BTreeSet<ReplicaId>,
    /// Whether a leader accepts trades.
    pub has_leader: bool,
}

/// Whether an operator or the configuration wanted an incident.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Intent {
    Planned,
    /// Only records that are missing could tell.
    Unknown,
    Failure,
}

/// One entry of the history. All times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq)]
pub struct Incident {
    /// When it was first noticed.
    pub at: u64,
    /// What happened, such as "replica 3 crashed; replica 2 took over".
    pub title: String,
    pub intent: Intent,
    /// `None` if trading went on.
    pub pause: Option<Pause>,
    /// When trading had resumed and all its replicas had caught up; `None` if that is still to come.
    pub ended: Option<u64>,
    /// The election that ended the pause.
    pub failover: Option<Failover>,
    /// The return that ended the incident, if there was no such election.
    pub catch_up: Option<CatchUp>,
}

/// A period in which nothing traded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pause {
    /// When it was noticed, or else the last moment at which the cluster is known to have worked.
    pub from: u64,
    /// False in the second case.
    pub was_noticed: bool,
    /// `None` while it lasts.
    pub to: Option<u64>,
}

impl Incident {
    /// Returns all incidents in a history, oldest first.
    pub fn all(history: &History<'_>, present: &Present) -> Vec<Self> {
        let events = history.by_time();
        let outages = outages::all(&events, present.has_leader);
        let mut causes = vec![Vec::new(); outages.len()];
        let mut groups = Vec::new();
        for absence in absences::all(&events) {
            let distances = outages.iter().map(|outage| outage.distance_ms(absence.by)).zip(0..);
            match distances.min().filter(|(distance, _)| *distance <= NOTICE_MS_MAX && absence.cause != Cause::Joined) {
                Some((_, nearest)) => causes[nearest].push(absence),
                None => groups.push((None, vec![absence])),
            }
        }
        groups.extend(outages.iter().map(Some).zip(causes));
        let known = Known { failovers: Failover::all(history), catch_ups: CatchUp::all(history), events, present };
        let mut all: Vec<Self> = groups.iter().map(|(outage, causes)| known.incident(*outage, causes)).collect();
        all.sort_by_key(|incident| incident.at);
        all
    }

    /// Says whether it was planned, how long nothing traded, and whether it is over.
    pub fn verdict(&self) -> String {
        let intent = match self.intent {
            Intent::Planned => "planned",
            Intent::Unknown => "FAILURE or planned stop",
            Intent::Failure => "FAILURE",
        };
        let trading = match self.pause {
            None => "trading went on".into(),
            Some(Pause { to: None, .. }) => "nothing has traded since".into(),
            Some(Pause { from, was_noticed: true, to: Some(to) }) => {
                format!("nothing traded for {}", between(from, to))
            }
            Some(Pause { from, was_noticed: false, to: Some(to) }) => {
                format!("nothing traded for up to {}", between(from, to))
            }
        };
        let end = match (self.ended, self.pause) {
            (None, Some(Pause { to: None, .. })) => "NOT OVER".into(),
            (None, _) => "NOT OVER: a replica is not back".into(),
            // Nobody knows when it began.
            (Some(_), Some(Pause { was_noticed: false, .. })) => "over".into(),
            (Some(ended), _) => format!("over after {}", between(self.at, ended)),
        };
        let unnoticed = self.pause.filter(|pause| !pause.was_noticed);
        let last_sign = unnoticed.map(|pause| format!("; the last record before it is from {}", utc(pause.from)));
        format!("{intent}; {trading}; {end}{}", last_sign.unwrap_or_default())
    }
}

/// What is needed to describe an incident.
struct Known<'a> {
    events: Vec<(ReplicaId, &'a RaftEvent)>,
    failovers: Vec<Failover>,
    catch_ups: Vec<CatchUp>,
    present: &'a Present,
}

impl Known<'_> {
    /// Describes an `outage` with its `causes`, or a single absence.
    fn incident(&self, outage: Option<&Outage>, causes: &[Absence]) -> Incident {
        let at = causes.iter().map(|absence| absence.by).chain(outage.map(|outage| outage.noticed)).min().unwrap_or(0);
        let ends = causes.iter().map(|absence| absence.to).chain(outage.map(|outage| outage.pause.to));
        let ended = ends.collect::<Option<Vec<_>>>().and_then(|ends| ends.into_iter().max());
        let term = outage.and_then(|outage| outage.successor).map(|(_, term)| term);
        let failover = self.failovers.iter().find(|failover| Some(failover.term) == term);
        let has_lost_quorum = match failover {
            // A leader that is cut off loses its majority, although the cluster does not.
            Some(failover) => failover.time_of(|action| *action == Action::QuorumLost).is_some(),
            None => outage.is_some_and(|outage| outage.has_lost_majority),
        };
        let is_part = |catch_up: &&CatchUp| {
            let end = catch_up.own_steps().last().map(|step| step.at as u64);
            let restores_quorum = |step: &Step| has_lost_quorum && outage.is_some_and(|outage| outage.ends_with(step));
            let has_ended = |absence: &Absence| {
                absence.replica == catch_up.replica
                    && absence.to.zip(end).is_some_and(|(to, end)| (to..=to + NOTICE_MS_MAX).contains(&end))
            };
            causes.iter().any(has_ended) || catch_up.steps.iter().any(restores_quorum)
        };
        // Only a replica whose records reach back that far can show that it kept running.
        let gone: BTreeSet<ReplicaId> = causes.iter().map(|absence| absence.replica).collect();
        let mut witnesses = self.events.iter().take_while(|(_, event)| event.unix_ms <= at);
        let is_whole_cluster = gone.len() > 1 && witnesses.all(|(id, _)| gone.contains(id));
        let mut what = describe(causes, is_whole_cluster && gone.len() >= self.voters_at(at));
        let is_unnoticed = outage.is_some_and(|outage| !outage.pause.was_noticed);
        if is_unnoticed && causes.len() > 1 && causes.iter().all(|absence| absence.cause == Cause::Crashed) {
            what += ", as in a power failure";
        }
        // Whoever stops a replica that the quorum needs may not know that.
        let at_least = if has_lost_quorum && !is_whole_cluster { Intent::Unknown } else { Intent::Planned };
        Incident {
            at,
            title: title(outage, what, is_whole_cluster, has_lost_quorum),
            intent: self.intent(outage, causes).max(at_least),
            pause: outage.map(|outage| outage.pause),
            ended,
            // The first election after a start of the whole cluster replaces no running leader.
            failover: failover.filter(|_| !is_whole_cluster).cloned(),
            catch_up: self.catch_ups.iter().find(is_part).filter(|_| failover.is_none() && !is_whole_cluster).cloned(),
        }
    }

    fn intent(&self, outage: Option<&Outage>, causes: &[Absence]) -> Intent {
        let has_records = |absence: &Absence| {
            self.events.iter().any(|(id, event)| *id == absence.replica && event.unix_ms <= absence.by)
        };
        let of_absence = |absence: &Absence| match absence.cause {
            Cause::Stopped | Cause::Joined => Intent::Planned,
            Cause::Silent if self.present.unread.contains(&absence.replica) || !has_records(absence) => Intent::Unknown,
            // The records that could tell were in the old data directory.
            Cause::Emptied => Intent::Unknown,
            Cause::Silent | Cause::Crashed | Cause::Corrupt | Cause::Paused | Cause::Isolated => Intent::Failure,
        };
        let reason = outage.and_then(|outage| outage.transfer_reason.as_deref());
        let of_transfer =
            reason.map(|it| if PLANNED_TRANSFERS.contains(&it) { Intent::Planned } else { Intent::Failure });
        let is_unread = outage.is_some_and(|outage| self.present.unread.contains(&outage.leader));
        let without_cause = if is_unread { Intent::Unknown } else { Intent::Failure };
        causes.iter().map(of_absence).chain(of_transfer).max().unwrap_or(without_cause)
    }

    /// How many voters the cluster had at that time. Without a record, all replicas that appear in the events count.
    fn voters_at(&self, time: u64) -> usize {
        let recorded = self.events.iter().rev().find_map(|(_, event)| match &event.details {
            EventDetails::VotersChanged { voters } if event.unix_ms <= time => Some(voters.len()),
            _ => None,
        });
        let all = || self.events.iter().map(|(id, _)| id).chain(&self.present.unread).collect::<BTreeSet<_>>().len();
        recorded.unwrap_or_else(all)
    }
}

/// Says which replicas were gone, and why. `are_all` is whether those are all voters.
fn describe(causes: &[Absence], are_all: bool) -> String {
    let mut by_cause = BTreeMap::<Cause, BTreeSet<ReplicaId>>::new();
    for absence in causes {
        by_cause.entry(absence.cause).or_default().insert(absence.replica);
    }
    let describe = |(cause, ids): (&Cause, &BTreeSet<ReplicaId>)| {
        let numbers: Vec<String> = ids.iter().map(ToString::to_string).collect();
        let who = match &numbers[..] {
            _ if are_all && by_cause.len() == 1 => "all replicas".into(),
            [others @ .., last] if !others.is_empty() => format!("replicas {} and {last}", others.join(", ")),
            one => format!("replica {}", one.concat()),
        };
        format!("{who} {}", cause.verb(ids.len()))
    };
    by_cause.iter().map(describe).collect::<Vec<_>>().join(", ")
}

/// Adds what followed to the description of the causes, `what`, which may be empty.
fn title(outage: Option<&Outage>, what: String, is_whole_cluster: bool, has_lost_quorum: bool) -> String {
    let Some(Outage { leader, successor, transfer_reason, .. }) = outage else { return what };
    let successor = successor.map(|(id, _)| id).filter(|id| id != leader);
    match (successor, transfer_reason) {
        _ if is_whole_cluster => what,
        _ if has_lost_quorum && what.is_empty() => "lost quorum".into(),
        _ if has_lost_quorum => format!("lost quorum: {what}"),
        (Some(id), Some(reason)) if what.is_empty() => {
            format!("replica {leader} handed over to replica {id}: {reason}")
        }
        (Some(id), _) if what.is_empty() => format!("replica {id} took over from replica {leader}"),
        (Some(id), _) => format!("{what}; replica {id} took over"),
        (None, _) if what.is_empty() => format!("the leader, replica {leader}, stopped accepting trades"),
        (None, _) => what,
    }
}

/// A time to the second, such as `2027-01-02 01:12:07 UTC`.
pub fn utc(unix_ms: u64) -> String {
    // A timestamp is written like 2027-01-02T01:12:07.649Z.
    let text = Timestamp::from_millis(unix_ms).to_string();
    format!("{} UTC", text.split('.').next().unwrap_or_default().replace('T', " "))
}

/// The time from `from` to `to` in at most two units, such as `23 ms`, `4.2 s` or `2 d 5 h`. Clocks can differ, so a
/// negative one counts as zero.
fn between(from: u64, to: u64) -> String {
    let ms = to.saturating_sub(from);
    let seconds = ms / 1_000;
    match seconds {
        0 => format!("{ms} ms"),
        1..60 => format!("{seconds}.{} s", ms % 1_000 / 100),
        60..3_600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{} h {} min", seconds / 3_600, seconds % 3_600 / 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds % 86_400 / 3_600),
    }
}

#[cfg(test)]
mod tests;
