//! Judges `bazaar status --history`: no entry is false, and each outage that a replica still has on record is listed.
//!
//! The truth comes from the supervisor, from the health checks and from the injected faults, never from the events.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, ensure};
use bazaar_protocol::{
    api::{Data, Health, Role},
    status::{
        events::{EventDetails, RaftEvent},
        incidents::Kind,
    },
};
use bazaar_shop::Timestamp;
use serde::Deserialize;

use super::{
    cluster::{Cluster, Node, bazaar},
    faults::{Fault, Faults},
};
use crate::kernel::call::Exit;

/// These neither stall a replica nor keep it from storing an event, and only they allow the strictest checks.
const PLAIN_FAULTS: [Fault; 13] = {
    use Fault::*;
    [
        Kill, Stop, PowerLoss, Partition, Cut, Reset, NewMachine, Members, Transfer, Backup, Restore, ClockDrift,
        ClockJump,
    ]
};
/// How long a replica may take to notice a change, or go on reacting to a fault.
const REACTION: Duration = Duration::from_secs(5);
/// How much longer than the truth a replica's duration may be, and its clock ahead or behind.
const DRIFT_MAX: f64 = 0.05;
/// A replica checks ten times a second whether it has a majority.
const QUORUM_MARGIN: Duration = Duration::from_millis(500);

/// What really happened. All times count from the start of the run.
#[derive(Default)]
pub(super) struct Truth {
    /// When the process of a replica ended, and whether that was a clean stop.
    exits: Vec<(u64, Duration, bool)>,
    /// Those of the exits that came before the replica had started. Such a run may leave no record.
    early_exits: BTreeSet<(u64, Duration)>,
    /// The leader of each term in which one was seen.
    leaders: BTreeMap<u64, u64>,
    /// When a replica was seen to follow a leader.
    following: Vec<(u64, Duration)>,
    /// When a link was cut in a scenario that has no period of faults, because no request may fail in it.
    pub(super) harmless_cut: Option<Duration>,
    /// When a replica got back its data from before it was replaced.
    pub(super) old_machines: Vec<(u64, Duration)>,
}

impl Truth {
    /// `output` is what this run of the process has logged.
    pub(super) fn note_exit(&mut self, node: Node, now: Duration, exit: Exit, output: &str) {
        if let Node::Replica(id) = node {
            self.exits.push((id.into(), now, exit == Exit::Code(0)));
            if !output.contains("replica started") {
                self.early_exits.insert((id.into(), now));
            }
        }
    }

    pub(super) fn note_health(&mut self, health: Option<&Health>, now: Duration) {
        match health {
            Some(health) if health.role == Role::Leader => _ = self.leaders.insert(health.term, health.id),
            Some(health) if health.ready => self.following.push((health.id, now)),
            _ => {}
        }
    }
}

#[derive(Deserialize)]
struct Report {
    recoveries: Vec<Entry>,
    unread: BTreeSet<u64>,
}

#[derive(Debug, Deserialize)]
struct Entry {
    time: Timestamp,
    term: u64,
    kind: Kind,
    replicas: BTreeSet<u64>,
    what: String,
    duration_ms: Option<u64>,
}

impl Entry {
    /// The last replica that its sentence names.
    fn last_named(&self) -> Option<u64> {
        self.what.rsplit("replica ").find_map(|rest| rest.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok())
    }
}

pub(super) async fn is_true_and_complete(faults: &Faults<'_>) -> Result<()> {
    let Faults { cluster, context, .. } = faults;
    let before = events(cluster).await;
    let (code, output) = bazaar(context, "status --history --output json").await?;
    if code != 0 && before.is_empty() {
        return Ok(());
    }
    let report: Report = serde_json::from_str(&output).with_context(|| format!("no history: {output}"))?;
    for entry in &report.recoveries {
        check_entry(faults, entry).with_context(|| format!("the history has a false entry: {entry:?}"))?;
    }
    // A replica drops its oldest events, so only those that it had before and after the command count.
    for (id, after) in events(cluster).await.iter().filter(|(id, _)| !report.unread.contains(id)) {
        let kept = after.iter().enumerate().filter(|(_, event)| before.get(id).is_some_and(|it| it.contains(event)));
        for (place, event) in kept {
            let is_listed = is_listed(&report.recoveries, *id, event, &after[..place]);
            ensure!(is_listed, "the history omits this event of replica {id}: {event:?}");
        }
    }
    let count = |kind| report.recoveries.iter().filter(|entry| entry.kind == kind).count();
    context.count("crashes in the history", count(Kind::Crash));
    context.count("lost quorums in the history", count(Kind::LostQuorum));
    Ok(())
}

/// The events of each replica that responds.
async fn events(cluster: &Cluster<'_>) -> BTreeMap<u64, Vec<RaftEvent>> {
    let mut all = BTreeMap::new();
    for replica in &cluster.replicas {
        if let Ok(response) = cluster.client.get(replica.url() + "/admin/events").timeout(REACTION).send().await
            && let Ok(Data { data }) = response.json().await
        {
            all.insert(replica.host().0.into(), data);
        }
    }
    all
}

/// Whether the history has the entry that this `event` of the replica `id` needs, if any.
fn is_listed(entries: &[Entry], id: u64, event: &RaftEvent, earlier: &[RaftEvent]) -> bool {
    let mut run = earlier.iter().rev().take_while(|it| !matches!(it.details, EventDetails::Started { .. }));
    let mut own = entries.iter().filter(|entry| entry.replicas.contains(&id));
    match event.details {
        EventDetails::QuorumLost if event.term > 0 && !run.any(|it| it.details == EventDetails::Stopping) => {
            own.any(|entry| entry.kind == Kind::LostQuorum && entry.time.millis() == event.unix_ms)
        }
        // The start may share its entry with an earlier one.
        EventDetails::Started { starts: 2.., .. } => own.any(|entry| {
            entry.what.contains(" started") && (0..=60_000).contains(&event.unix_ms.wrapping_sub(entry.time.millis()))
        }),
        EventDetails::Elected if earlier.iter().any(|it| matches!(it.details, EventDetails::LeaderLost { .. })) => {
            entries
                .iter()
                .any(|entry| matches!(entry.kind, Kind::Election | Kind::Transfer) && entry.term == event.term)
        }
        _ => true,
    }
}

fn check_entry(faults: &Faults<'_>, entry: &Entry) -> Result<()> {
    let truth = faults.cluster.truth.borrow();
    let periods = faults.periods.borrow();
    let now = faults.context.now();
    let was_injected = |fault| periods.iter().any(|period| period.fault == fault);
    // The earliest and the latest true time of the record. After a jump of a clock, it can be any.
    let began = SystemTime::now().duration_since(UNIX_EPOCH)? - now;
    let time = Duration::from_millis(entry.time.millis()).saturating_sub(began);
    let error = if was_injected(Fault::ClockDrift) { time.mul_f64(DRIFT_MAX) } else { Duration::from_millis(2) };
    let (from, to) =
        if was_injected(Fault::ClockJump) { (Duration::ZERO, now) } else { (time.saturating_sub(error), time + error) };
    let is_plain_until = |end| periods.iter().all(|period| period.began > end || PLAIN_FAULTS.contains(&period.fault));
    let is_plain_between = |from: Duration, to| {
        let mut others = periods.iter().filter(|period| !PLAIN_FAULTS.contains(&period.fault));
        others.all(|period| period.began > to || period.ended < from.saturating_sub(2 * REACTION))
    };
    let exits = |replica| truth.exits.iter().filter(move |(id, ..)| *id == replica).map(|it| (it.1, it.2));
    let beginnings = periods.iter().map(|it| it.began).chain(truth.harmless_cut);
    let first_fault = beginnings.chain(truth.exits.iter().map(|it| it.1)).min().unwrap_or(now);
    let lasted = Duration::from_millis(entry.duration_ms.unwrap_or(0));
    let room = match entry.kind {
        // It ends with its record.
        Kind::Election => to.saturating_sub(first_fault),
        // A leader records a silence after a second, or later if it is frozen meanwhile.
        Kind::LostContact => now.saturating_sub(first_fault),
        _ => now.saturating_sub(from),
    };
    ensure!(lasted.mul_f64(1.0 - DRIFT_MAX) <= room, "it lasts for longer than is possible");

    match entry.kind {
        Kind::Crash | Kind::Restart => {
            for &id in &entry.replicas {
                // The ends that this start can have followed. Only one of several starts has the time of their entry.
                let to = if entry.replicas.len() > 1 { now } else { to };
                let mut recorded = exits(id).map(|(at, _)| at).filter(|at| !truth.early_exits.contains(&(id, *at)));
                let last_before = recorded.rfind(|at| *at < from).unwrap_or_default();
                let mut ends = exits(id).filter(|(at, _)| (last_before..=to).contains(at));
                let fits = ends.any(|(_, is_clean)| is_clean == (entry.kind == Kind::Restart));
                // A sick disk can lose the record of a stop or of a whole run, delay a stop until SIGKILL, or make a
                // process restart itself.
                ensure!(fits || !is_plain_between(last_before.min(from), to), "replica {id} did not end in that way");
            }
        }
        Kind::Election | Kind::Transfer => {
            let subject = entry.replicas.first().copied();
            let other = entry.last_named();
            let (old, new) = if entry.kind == Kind::Transfer { (subject, other) } else { (other, subject) };
            let seen = truth.leaders.get(&entry.term).copied();
            ensure!(seen.is_none() || seen == new, "replica {seen:?} led that term");
            let previous = truth.leaders.get(&(entry.term - 1)).copied();
            ensure!(old == new || previous.is_none() || previous == old, "replica {previous:?} led the term before");
            let has_exited = old.is_some_and(|old| exits(old).any(|(at, _)| at <= to)) || !is_plain_until(to);
            ensure!(has_exited || !entry.what.ends_with("had exited"), "the old leader had not exited");
        }
        Kind::LostQuorum | Kind::NoLeader | Kind::LostContact => {
            ensure!(first_fault <= to, "there had been no fault");
            let middle = to + QUORUM_MARGIN..(from + lasted.mul_f64(1.0 - DRIFT_MAX)).saturating_sub(QUORUM_MARGIN);
            let seen = truth.following.iter().find(|(id, at)| entry.replicas.contains(id) && middle.contains(at));
            let is_refuted = entry.kind == Kind::LostQuorum && seen.is_some() && is_plain_between(from, middle.end);
            ensure!(!is_refuted, "the replica followed a leader meanwhile: {seen:?}");
        }
        Kind::Repair if truth.old_machines.iter().any(|(id, at)| entry.replicas.contains(id) && *at <= to) => {}
        Kind::Repair | Kind::ReadError => ensure!(!is_plain_until(to), "no fault had touched a disk"),
        Kind::Members => {
            let is_explained = was_injected(Fault::Members) || was_injected(Fault::NewMachine) || !is_plain_until(to);
            ensure!(is_explained, "nothing has changed the members");
        }
        Kind::Return => {}
    }
    Ok(())
}
