//! `bazaar status --history`: what the replicas have recorded, the steps of the latest entry, and the present state.

use std::{collections::BTreeSet, time::SystemTime};

use anyhow::{Result, ensure};
use bazaar_protocol::{
    ReplicaId,
    status::{
        failover::{History, Step},
        health::ClusterState,
        incidents::{self, Incident, Intent, Kind},
        time::utc,
    },
};
use bazaar_shop::Timestamp;
use serde::Serialize;

use crate::{
    api::{admin::Replica, election::events, health::permitted_overview},
    context::Context,
    output::{
        COLUMNS, Report,
        exit::{CliError, Exit},
        wrapped,
    },
};

/// The report of `bazaar status --history`.
#[derive(Serialize)]
struct HistoryReport {
    /// Oldest first, so that the last one is next to the prompt.
    #[serde(serialize_with = "as_entries")]
    recoveries: Vec<Incident>,
    /// Set if some records from before this time are gone: for lack of room, or through a replacement or a restore.
    complete_since: Option<Timestamp>,
    /// The replicas that have sent no events.
    unread: BTreeSet<ReplicaId>,
    /// Since when there are records, and whose are missing.
    #[serde(skip)]
    coverage: Vec<String>,
    now: Timestamp,
    /// This and the summary are those of `bazaar status`.
    state: ClusterState,
    summary: String,
}

/// The JSON form of an [`Incident`].
#[derive(Serialize)]
struct Entry<'a> {
    time: Timestamp,
    term: u64,
    kind: Kind,
    intent: Intent,
    replicas: &'a BTreeSet<ReplicaId>,
    what: String,
    detail: &'a str,
    duration_ms: Option<u64>,
    steps: Vec<TimedStep>,
}

#[derive(Serialize)]
struct TimedStep {
    time: Timestamp,
    what: String,
}

fn as_entries<S: serde::Serializer>(all: &[Incident], serializer: S) -> Result<S::Ok, S::Error> {
    let timed = |step: &Step| TimedStep { time: Timestamp::from_millis(step.at as u64), what: step.to_string() };
    serializer.collect_seq(all.iter().map(|it| Entry {
        time: Timestamp::from_millis(it.at),
        term: it.term,
        kind: it.kind,
        intent: it.intent,
        replicas: &it.replicas,
        what: it.title(),
        detail: &it.detail,
        duration_ms: it.duration_ms,
        steps: it.steps().map(timed).collect(),
    }))
}

impl Report for HistoryReport {
    fn to_text(&self, _colour: bool) -> String {
        let hanging = |first: &str, text: &str| {
            let indent = format!("\n{}", " ".repeat(first.len()));
            format!("{first}{}", wrapped(text, COLUMNS - first.len()).replace('\n', &indent))
        };
        let dated = |at: u64, text: &str| hanging(&format!("{}  ", utc(at)), text);
        let all = &self.recoveries;
        let shown = incidents::shown(all);
        let timelines = Vec::from_iter(shown.iter().copied().filter(|place| all[*place].steps().next().is_some()));
        let latest = incidents::latest(timelines.iter().map(|place| &all[*place])).map(|found| timelines[found]);
        let mut lines = vec![hanging("", &self.coverage.join("; "))];
        if shown.len() < all.len() {
            lines.push(format!("{} of {} entries are shown; --output json lists all", shown.len(), all.len()));
        }
        lines.push(String::new());
        for place in shown {
            let entry = &all[place];
            lines.push(dated(entry.at, &format!("{}{}", if entry.stands_out() { "! " } else { "" }, entry.title())));
            lines.extend((!entry.detail.is_empty()).then(|| hanging("  ", &entry.detail)));
            for step in entry.steps().filter(|_| Some(place) == latest) {
                // A timestamp is written like 2027-01-03T13:02:11.649Z. The date is left out if it is the entry's.
                let time = Timestamp::from_millis(step.at as u64).to_string().replace(['T', 'Z'], " ");
                let time = time.strip_prefix(&utc(entry.at)[..11]).unwrap_or(&time);
                lines.push(hanging(&format!("  {time} "), &step.to_string()));
            }
        }
        lines.push(dated(self.now.millis(), &format!("now: {}", self.summary)));
        lines.join("\n")
    }
}

/// Prints the history. Fails if no replica responds.
pub(super) async fn print(context: &Context) -> Result<()> {
    let replicas = Replica::all(&context.cluster()?, context.frontend.caller());
    // In turn, because the status blocks while it looks for local processes, and other requests could time out meanwhile.
    let status = context.printer.wait_for("all processes to respond", super::of_selected(context, &[])).await?;
    let overview = context.printer.wait_for("the replicas to respond", permitted_overview(&replicas)).await?;
    let events = events(&replicas, &overview).await;
    ensure!(!events.is_empty(), CliError::new(Exit::Unavailable, "no replica responds with its events"));
    let unread = status.replicas.iter().map(|replica| replica.id).filter(|id| !events.contains_key(id)).collect();
    let history = History::of(&events);
    let first = history.events().map(|(_, event)| event.unix_ms).min();
    let begin = first.map(|time| format!("the records begin at {}", utc(time)));
    // A restore sets the events aside with the rest of the data.
    let restored = overview.cluster_id().and_then(|id| id.restored_at_ms());
    context.printer.print(&HistoryReport {
        recoveries: Incident::all(&history),
        complete_since: history.late_beginnings().map(|(_, at)| at).chain(restored).max().map(Timestamp::from_millis),
        coverage: begin.into_iter().chain(incidents::gaps(&history, &unread)).collect(),
        unread,
        now: Timestamp::of(SystemTime::now()),
        state: status.state,
        summary: status.summary,
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::status::{
        events::{CaughtUp, EventDetails, RaftEvent},
        incidents::SHOWN_MAX,
    };

    use super::*;

    #[test]
    fn the_text_says_what_it_leaves_out_and_ends_with_the_present() {
        const DAY_MS: u64 = 86_400_000;
        let result = CaughtUp { leader: 3, by_snapshot: true, entries: 0, index: 9, took_ms: DAY_MS };
        let mut events = vec![RaftEvent::new(0, 7, EventDetails::QuorumLost)];
        events.extend((1..=SHOWN_MAX as u64).map(|at| RaftEvent::new(at, 7, EventDetails::Resumed)));
        events.push(RaftEvent::new(DAY_MS, 7, EventDetails::CaughtUp { result }));
        let report = HistoryReport {
            recoveries: Incident::all(&events.iter().map(|event| (1, event)).collect()),
            complete_since: None,
            unread: [].into(),
            coverage: vec!["some are gone".into()],
            now: Timestamp::from_millis(DAY_MS),
            state: ClusterState::Unavailable,
            summary: "Unavailable: replica 3 leads, but too few replicas have free disk space".into(),
        };
        let text = report.to_text(false);
        let start = "some are gone\n12 of 13 entries are shown; --output json lists all\n
1970-01-01 00:00:00 UTC  ! replica 1 lost quorum\n  no end is on record\n";
        let end = "
  00:00:00.012  replica 1 was resumed
  1970-01-02 00:00:00.000  replica 1 caught up in 1 d 0 h by snapshot
1970-01-02 00:00:00 UTC  now: Unavailable: replica 3 leads, but too few replicas
                         have free disk space";
        assert!(text.starts_with(start) && text.ends_with(end), "{text}");
    }

    #[test]
    fn only_the_latest_entry_with_steps_shows_them() {
        let caught_up = |at, took_ms| {
            let result = CaughtUp { leader: 3, by_snapshot: true, entries: 0, index: 9, took_ms };
            RaftEvent::new(at, 7, EventDetails::CaughtUp { result })
        };
        let resumed = |at| RaftEvent::new(at, 7, EventDetails::Resumed);
        let lost = RaftEvent::new(90_000, 7, EventDetails::QuorumLost);
        let events = [resumed(1_000), caught_up(2_000, 1_000), resumed(60_000), caught_up(62_000, 2_000), lost];
        let report = HistoryReport {
            recoveries: Incident::all(&events.iter().map(|event| (1, event)).collect()),
            complete_since: None,
            unread: [].into(),
            coverage: vec!["all".into()],
            now: Timestamp::from_millis(99_000),
            state: ClusterState::Healthy,
            summary: "Healthy".into(),
        };
        let expected = "all

1970-01-01 00:00:01 UTC  replica 1 was resumed after a pause
1970-01-01 00:01:00 UTC  replica 1 was resumed after a pause
  00:01:00.000  replica 1 was resumed
  00:01:02.000  replica 1 caught up in 2.0 s by snapshot
1970-01-01 00:01:30 UTC  ! replica 1 lost quorum
  no end is on record
1970-01-01 00:01:39 UTC  now: Healthy";
        assert_eq!(report.to_text(false), expected);
    }
}
