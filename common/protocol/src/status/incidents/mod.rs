//! The history of a cluster: what its replicas have recorded about failures, elections and restarts, as one list.
//! `bazaar status --history` and the dashboard both show it.
//!
//! An entry states one record, and draws no conclusion. In particular, no entry says whether clients could trade: a
//! replica does not know that, and the records that would tell may be gone. A duration is measured by one replica, between
//! two of its own events. The simulation compares every entry with what really happened.
//!
//! # Example
//!
//! ```text
//! 2027-01-02 02:34:01 UTC  ! replica 2 lost quorum as the leader
//!   without a majority for 12 min 0 s
//! 2027-01-02 02:46:01 UTC  replica 3 started after a crash
//!   its last record before that is from 2027-01-02 01:04:00 UTC
//! ```

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use serde::{Deserialize, Serialize};

use super::{
    events::{EventDetails, RaftEvent, TransferCause},
    failover::{CatchUp, Failover, History, Step},
    time::{duration, utc},
};
use crate::ReplicaId;

/// A screen has room for this many entries.
pub const SHOWN_MAX: usize = 12;
/// This many of the newest entries are always among them.
const NEWEST_SHOWN: usize = 3;
/// Further repeats of an entry are shown only if nothing else needs the room.
const REPEATS_SHOWN: usize = 3;
/// If several replicas record the same within this time, that is one entry.
const TOGETHER_MS_MAX: u64 = 60_000;
/// A new leader misses a failed predecessor within this time. The entry of its election already tells that.
const MISSED_MS_MAX: u64 = 5_000;
const NO_END: &str = "no end is on record";

/// What an entry is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A replica had no majority. The others may have had one.
    LostQuorum,
    /// A replica had no leader, although it had not lost its majority.
    NoLeader,
    /// A follower did not respond to its leader.
    LostContact,
    Election,
    /// An election that the old leader had asked for.
    Transfer,
    /// A start after a run that recorded no stop.
    Crash,
    /// A start after a run that was told to stop. The records do not show whether it finished doing so.
    Restart,
    /// A start that the process has made itself, because it could not read its data.
    ReadError,
    /// Any other start, or the end of a pause or an isolation.
    Return,
    Repair,
    Members,
}

/// Whether an operator or the configuration wanted what an entry states.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Intent {
    Planned,
    /// The record does not say.
    Unknown,
    Failure,
}

/// One entry of the history.
#[derive(Debug, Clone, PartialEq)]
pub struct Incident {
    /// When it was recorded, in milliseconds since the Unix epoch.
    pub at: u64,
    /// The term at that time.
    pub term: u64,
    pub kind: Kind,
    pub intent: Intent,
    /// The subject of the title.
    pub replicas: BTreeSet<ReplicaId>,
    /// The rest of the title.
    predicate: String,
    /// What else was recorded; may be empty.
    pub detail: String,
    /// The duration that `detail` names.
    pub duration_ms: Option<u64>,
    /// For a start, the time of the last record before it.
    last_record: Option<u64>,
    /// The timeline of an election.
    pub failover: Option<Failover>,
    /// The timeline of a return that no election includes.
    pub catch_up: Option<CatchUp>,
}

impl Incident {
    /// Returns all entries, oldest first.
    pub fn all(history: &History<'_>) -> Vec<Self> {
        let leaders = history.leaders();
        let mut failovers: BTreeMap<_, _> = Failover::all(history).into_iter().map(|it| (it.term, it)).collect();
        let mut catch_ups = CatchUp::all(history);
        catch_ups.retain(|it| !(it.follows_failover() && failovers.contains_key(&it.term)));
        let mut all = Vec::new();
        for id in history.replicas() {
            let events: Vec<&RaftEvent> = history.of_replica(id).collect();
            for mut entry in (0..events.len()).filter_map(|place| of_event(id, &events, place, &leaders)) {
                // A catch-up begins with the return, or else with the lost quorum that the return ends.
                let is_entry = |step: &Step| (step.replica, step.at as u64) == (id, entry.at);
                entry.catch_up = catch_ups.iter().find(|it| it.steps.iter().take(2).any(is_entry)).cloned();
                all.push(entry);
            }
        }
        for (old, new) in leaders.iter().zip(leaders.iter().skip(1)) {
            all.extend(election(history, old, new).map(|entry| Self { failover: failovers.remove(new.0), ..entry }));
        }
        all.sort_by_key(|entry| entry.at);
        merge(all)
    }

    fn new(replica: ReplicaId, event: &RaftEvent, kind: Kind, predicate: impl Into<String>) -> Self {
        Self {
            at: event.unix_ms,
            term: event.term,
            kind,
            intent: match kind {
                Kind::Crash | Kind::ReadError | Kind::Repair => Intent::Failure,
                Kind::Restart => Intent::Planned,
                _ => Intent::Unknown,
            },
            replicas: [replica].into(),
            predicate: predicate.into(),
            detail: String::new(),
            duration_ms: None,
            last_record: None,
            failover: None,
            catch_up: None,
        }
    }

    /// What happened, such as "replicas 1 and 2 started after a crash".
    pub fn title(&self) -> String {
        format!("{} {}", names(&self.replicas), self.predicate)
    }

    /// Whether an operator should look at this entry first.
    pub fn stands_out(&self) -> bool {
        match self.kind {
            Kind::LostQuorum | Kind::Repair => true,
            Kind::Crash | Kind::ReadError | Kind::NoLeader => self.replicas.len() > 1,
            _ => false,
        }
    }

    /// The steps of its timeline, if it has one.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.failover.iter().flat_map(|it| &it.steps).chain(self.catch_up.iter().flat_map(|it| &it.steps))
    }
}

/// The place of the entry whose timeline is shown. It is the newest one of the newest term, because the timeline of an
/// election includes the return of its old leader.
pub fn latest<'a>(all: impl IntoIterator<Item = &'a Incident>) -> Option<usize> {
    let term = |entry: &Incident| entry.catch_up.as_ref().map_or(entry.term, |catch_up| catch_up.term);
    all.into_iter().enumerate().max_by_key(|(_, entry)| (term(entry), entry.at)).map(|(place, _)| place)
}

/// The places of the entries that a screen shows, out of `all`, which are sorted by time.
pub fn shown(all: &[Incident]) -> BTreeSet<usize> {
    let latest = latest(all);
    let mut entries: Vec<(usize, &Incident)> = all.iter().enumerate().rev().collect();
    // Of repeated entries, the newest are shown. But a brief loss of the quorum must not hide a long one.
    entries.sort_by_key(|(_, it)| Reverse((it.kind == Kind::LostQuorum).then(|| it.duration_ms.unwrap_or(u64::MAX))));
    let mut counts = BTreeMap::new();
    let mut ranked = BTreeSet::new();
    for (place, it) in entries {
        let repeats = *counts.entry((&it.predicate, &it.replicas)).and_modify(|count| *count += 1).or_insert(0);
        let is_old = place + NEWEST_SHOWN < all.len() && Some(place) != latest;
        let rank = (is_old, repeats / REPEATS_SHOWN, !it.stands_out(), it.intent == Intent::Planned, repeats);
        ranked.insert((rank, Reverse(place)));
    }
    ranked.into_iter().take(SHOWN_MAX).map(|(_, Reverse(place))| place).collect()
}

/// Says whose records are missing. The replicas in `unread` have not sent theirs.
pub fn gaps(history: &History<'_>, unread: &BTreeSet<ReplicaId>) -> Vec<String> {
    let late = history.late_beginnings().map(|(id, at)| format!("replica {id} has no records before {}", utc(at)));
    late.chain((!unread.is_empty()).then(|| format!("cannot read the records of {}", names(unread)))).collect()
}

/// The entry for the event at this `place` among those of the replica `id`, if it needs one.
fn of_event(
    id: ReplicaId,
    events: &[&RaftEvent],
    place: usize,
    leaders: &BTreeMap<u64, ReplicaId>,
) -> Option<Incident> {
    use EventDetails::*;
    let event = events[place];
    let is_same_run = |other: &&&RaftEvent| !matches!(other.details, Started { .. });
    // The events of the same run, nearest first. For a start, the earlier ones are those of the previous run.
    let earlier = || events[..place].iter().rev().take_while(is_same_run);
    let mut later = events[place + 1..].iter().take_while(is_same_run);
    let entry = |kind, predicate: &str| Incident::new(id, event, kind, predicate);
    Some(match &event.details {
        Started { .. } if event.is_founding() => return None,
        Started { starts: 1, .. } => entry(Kind::Return, "started with an empty log"),
        Started { last_entry_unix_ms, .. } => {
            let previous = events[..place].last();
            let start = match previous.map(|it| &it.details) {
                Some(ReadFailed) => return Some(entry(Kind::ReadError, "started again after a failed disk read")),
                None | Some(SetAside { .. } | Other) => entry(Kind::Return, "started"),
                _ if earlier().any(|it| it.details == Stopping) => {
                    entry(Kind::Restart, "started after a requested stop")
                }
                _ => entry(Kind::Crash, "started after a crash"),
            };
            Incident { last_record: previous.map(|it| it.unix_ms).max(*last_entry_unix_ms), ..start }
        }
        Resumed => entry(Kind::Return, "was resumed after a pause"),
        Healed => entry(Kind::Return, "was reconnected after an isolation"),
        // The reason names files, and the dashboard may be public.
        SetAside { .. } => entry(Kind::Repair, "set files aside for a repair"),
        VotersChanged { voters } => entry(Kind::Members, &format!("recorded that the voters are {}", listed(voters))),
        // In term 0, a replica still waits for its first leader. One that is stopping has no more use for a majority.
        QuorumLost if event.term > 0 && !earlier().any(|it| it.details == Stopping) => {
            let is_leader = earlier().any(|it| it.is_election() && it.term == event.term);
            let lost = entry(Kind::LostQuorum, if is_leader { "lost quorum as the leader" } else { "lost quorum" });
            match later.find(|it| matches!(it.details, QuorumBack | Stopping)) {
                None => Incident { detail: NO_END.into(), ..lost },
                Some(end) => {
                    let ms = end.ms_since(event);
                    let until = if end.details == Stopping { ", until it was stopped" } else { "" };
                    let detail = format!("without a majority for {}{until}", duration(ms));
                    Incident { detail, duration_ms: Some(ms), ..lost }
                }
            }
        }
        NoLeader { .. } if event.term > 0 => {
            let quorum = earlier().find(|it| matches!(it.details, QuorumLost | QuorumBack));
            if quorum.is_some_and(|it| it.details == QuorumLost) {
                return None;
            }
            entry(Kind::NoLeader, "waited unusually long for a leader")
        }
        FollowerLost { replica, .. } => {
            let is_predecessor = leaders.range(..event.term).next_back().is_some_and(|(_, old)| old == replica);
            if is_predecessor && earlier().any(|it| it.is_election() && event.ms_since(it) <= MISSED_MS_MAX) {
                return None;
            }
            let duration_ms = later.take_while(|it| it.term == event.term).find_map(|it| match it.details {
                FollowerBack { replica: back, silent_ms } if back == *replica => Some(silent_ms),
                _ => None,
            });
            let detail = duration_ms.map_or(NO_END.into(), |ms| format!("without a response for {}", duration(ms)));
            Incident {
                detail,
                duration_ms,
                ..entry(Kind::LostContact, &format!("lost contact with replica {replica}"))
            }
        }
        _ => return None,
    })
}

/// The entry for the election of a leader, and the previous one that is known. Both come with their terms.
fn election(
    history: &History<'_>,
    (&old_term, &old): (&u64, &ReplicaId),
    (&term, &leader): (&u64, &ReplicaId),
) -> Option<Incident> {
    use EventDetails::*;
    let in_term = |term| history.events().filter(move |(_, event)| event.term == term);
    let (witness, record) = in_term(term)
        .filter(|(_, it)| {
            matches!(it.details, Elected | LeaderChanged { leader: Some(_) } | SteppedDown { successor: Some(_) })
        })
        .min_by_key(|(_, event)| (!event.is_election(), event.unix_ms))?;
    let noticed = in_term(old_term).filter(|(_, it)| matches!(it.details, LeaderLost { .. }) && old != leader);
    let transfers =
        in_term(old_term).filter(|(_, it)| matches!(it.details, Transferring { .. } | TransferFailed { .. }));
    let cause = noticed.max_by_key(|(id, _)| *id == witness).or(transfers.last());
    let mut entry = Incident::new(leader, record, Kind::Election, "was elected leader");
    let remark = match cause.map(|(id, event)| (id, event, &event.details)) {
        Some((id, noticed, LeaderLost { exited, .. })) => {
            let sign = if *exited { "had exited" } else { "was silent" };
            entry.predicate = format!("took over from replica {old}, which {sign}");
            let mut own = history.of_replica(id).skip_while(|it| *it != noticed).take_while(|it| *it != record);
            let is_one_run = id == witness && !own.any(|it| matches!(it.details, Started { .. }));
            entry.duration_ms = (record.is_election() && is_one_run).then(|| record.ms_since(noticed));
            entry.duration_ms.map(|ms| format!(", {} after a majority had noticed the failure", duration(ms)))
        }
        Some((_, _, Transferring { to, reason, cause })) if (*to, term) == (leader, old_term + 1) => {
            entry = Incident::new(old, record, Kind::Transfer, format!("handed over to replica {to}: {reason}"));
            entry.intent = match cause {
                TransferCause::Unknown => Intent::Unknown,
                cause if cause.is_planned() => Intent::Planned,
                _ => Intent::Failure,
            };
            None
        }
        _ => Some("; no cause is on record".into()),
    };
    entry.detail = format!("elected in term {term}{}", remark.unwrap_or_default());
    if !record.is_election() {
        entry.detail += &format!("; the time is that at which replica {witness} learned of it");
    }
    Some(entry)
}

/// Combines the entries in which several replicas record the same, and adds the detail of each start.
fn merge(sorted: Vec<Incident>) -> Vec<Incident> {
    let mut all: Vec<Incident> = Vec::new();
    for entry in sorted {
        let may_merge =
            matches!(entry.kind, Kind::Crash | Kind::ReadError | Kind::Restart | Kind::NoLeader | Kind::Members);
        let mut recent = all.iter_mut().rev().take_while(|first| may_merge && entry.at - first.at <= TOGETHER_MS_MAX);
        // A replica that was still running when the first one started has had a failure of its own.
        let first = recent.find(|first| {
            first.predicate == entry.predicate
                && first.replicas.is_disjoint(&entry.replicas)
                && entry.last_record < Some(first.at)
        });
        let Some(first) = first else {
            all.push(entry);
            continue;
        };
        first.replicas.extend(entry.replicas);
        first.detail = format!("within {}", duration(entry.at - first.at));
        first.term = first.term.max(entry.term);
        first.last_record = first.last_record.max(entry.last_record);
        first.catch_up = entry.catch_up.or(first.catch_up.take());
    }
    for entry in &mut all {
        if let Some(time) = entry.last_record {
            let separator = if entry.detail.is_empty() { "" } else { "; " };
            let whose = if entry.replicas.len() == 1 { "its" } else { "their" };
            entry.detail += &format!("{separator}{whose} last record before that is from {}", utc(time));
        }
    }
    all
}

/// Such as `replica 1`, or `replicas 1, 2 and 3`.
fn names(ids: &BTreeSet<ReplicaId>) -> String {
    format!("replica{} {}", if ids.len() == 1 { "" } else { "s" }, listed(ids))
}

fn listed<'a>(ids: impl IntoIterator<Item = &'a ReplicaId>) -> String {
    match &Vec::from_iter(ids.into_iter().map(ToString::to_string))[..] {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        one => one.concat(),
    }
}

#[cfg(test)]
mod tests;
