//! `bazaar status --history`: the incidents that the replicas have recorded, and the steps of the last one.

use std::time::SystemTime;

use anyhow::{Result, ensure};
use bazaar_protocol::{
    ReplicaId,
    status::{
        failover::{History, Step},
        incidents::{Incident, Intent, Present, utc},
    },
};
use bazaar_shop::Timestamp;
use serde::Serialize;

use crate::{
    api::{admin::Replica, election::events, health::permitted_overview},
    context::Context,
    output::{
        COLUMNS, Report, counted,
        exit::{CliError, Exit},
        wrapped,
    },
};

/// The text lists this many incidents. JSON has all of them.
const SHOWN_MAX: usize = 10;
/// What continues a step's sentence on the next line. It is as wide as a time of day with its margins.
const STEP_INDENT: &str = "                ";

/// The report of `bazaar status --history`.
#[derive(Serialize)]
struct HistoryReport {
    /// Oldest first, so that the last one is next to the prompt.
    recoveries: Vec<Recovery>,
    /// Set if events from before this time are gone, for lack of room or through a restore.
    complete_since: Option<Timestamp>,
    /// The replicas that have sent no events.
    unread: Vec<ReplicaId>,
    now: Timestamp,
}

/// An incident, and how the cluster has recovered from it so far.
#[derive(Serialize)]
struct Recovery {
    time: Timestamp,
    what: String,
    intent: Intent,
    /// For how long nothing traded, or has traded until now. An upper bound if nobody noticed the beginning.
    paused_ms: u64,
    /// `None` if it is not over.
    ended: Option<Timestamp>,
    /// The three fields above, in words.
    verdict: String,
    steps: Vec<TimedStep>,
}

#[derive(Serialize)]
struct TimedStep {
    time: Timestamp,
    what: String,
}

impl Recovery {
    fn of(incident: &Incident, now: Timestamp) -> Self {
        let Incident { at, title, intent, pause, ended, failover, catch_up } = incident;
        let steps = failover.iter().flat_map(|it| &it.steps).chain(catch_up.iter().flat_map(|it| &it.steps));
        let timed = |step: &Step| TimedStep { time: Timestamp::from_millis(step.at as u64), what: step.to_string() };
        Self {
            time: Timestamp::from_millis(*at),
            what: title.clone(),
            intent: *intent,
            paused_ms: pause.map_or(0, |pause| pause.to.unwrap_or(now.millis()).saturating_sub(pause.from)),
            ended: ended.map(Timestamp::from_millis),
            verdict: incident.verdict(),
            steps: steps.map(timed).collect(),
        }
    }
}

/// Splits the incidents into those that the text shows, and those that it leaves out. Planned ones that are over go
/// first, so that restarts cannot crowd out a failure. The last incident always stays.
fn select(all: &[Recovery]) -> (Vec<&Recovery>, Vec<&Recovery>) {
    let mut ranked: Vec<(usize, &Recovery)> = all.iter().enumerate().collect();
    ranked.sort_by_key(|(place, it)| (place + 1 == all.len(), it.ended.is_none(), it.intent != Intent::Planned));
    let left_out = ranked.drain(..all.len().saturating_sub(SHOWN_MAX)).map(|(_, it)| it).collect();
    ranked.sort_by_key(|(place, _)| *place);
    (ranked.into_iter().map(|(_, it)| it).collect(), left_out)
}

impl Report for HistoryReport {
    fn to_text(&self, _colour: bool) -> String {
        let hanging = |first: &str, text: &str, indent: &str| {
            format!("{first}{}", wrapped(text, COLUMNS - indent.len()).replace('\n', &format!("\n{indent}")))
        };
        let (shown, left_out) = select(&self.recoveries);
        let mut lines = Vec::new();
        for Recovery { time, what, verdict, .. } in &shown {
            let time = format!("{}  ", utc(time.millis()));
            lines.extend([hanging(&time, what, &" ".repeat(time.len())), hanging("  ", verdict, "  ")]);
        }
        for TimedStep { time, what } in shown.last().iter().flat_map(|last| &last.steps) {
            // A timestamp is written like 2027-01-03T13:02:11.649Z.
            lines.push(hanging(&format!("  {}  ", &time.to_string()[11..23]), what, STEP_INDENT));
        }
        lines.push(if shown.is_empty() { "the replicas have recorded no incident".into() } else { String::new() });

        let mut notes = vec![format!("it is now {}", utc(self.now.millis()))];
        if !left_out.is_empty() {
            let planned = left_out.iter().filter(|it| it.intent == Intent::Planned).count();
            let count = counted(left_out.len() as u64, "earlier incident");
            notes.push(format!("left out: {count}, {planned} of them planned; --output json lists all"));
        }
        notes.extend(self.complete_since.map(|time| format!("events before {} are gone", utc(time.millis()))));
        notes.extend(self.unread.iter().map(|id| format!("replica {id} sends no events, so some may be missing")));
        notes.push("full disks, and failures of a frontend or the catalog, are not recorded".into());
        lines.extend(notes);
        lines.join("\n")
    }
}

/// Prints the history. Fails if no replica responds.
pub(super) async fn print(context: &Context) -> Result<()> {
    let replicas = Replica::all(&context.cluster()?, context.frontend.caller());
    let overview = context.printer.wait_for("the replicas to respond", permitted_overview(&replicas)).await?;
    let events = events(&replicas, &overview).await;
    ensure!(!events.is_empty(), CliError::new(Exit::Unavailable, "no replica responds with its events"));
    let unread = replicas.iter().map(|replica| replica.id).filter(|id| !events.contains_key(id)).collect();
    let present = Present { unread, has_leader: overview.ready_leader().is_some() };
    let history = History::of(&events);
    // A restore sets the events aside with the rest of the data.
    let restored = overview.cluster_id().and_then(|id| id.restored_at_ms());
    let now = Timestamp::of(SystemTime::now());
    context.printer.print(&HistoryReport {
        recoveries: Incident::all(&history, &present).iter().map(|incident| Recovery::of(incident, now)).collect(),
        complete_since: history.complete_since().max(restored).map(Timestamp::from_millis),
        unread: present.unread.into_iter().collect(),
        now,
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn planned_restarts_do_not_crowd_out_a_failure_and_the_text_says_what_it_leaves_out() {
        let now = Timestamp::from_millis(0);
        let recovery = |at: u64| {
            let intent = if at == 0 { Intent::Failure } else { Intent::Planned };
            let ended = (at != 1).then_some(at);
            let title = format!("number {at};");
            Recovery::of(&Incident { at, title, intent, pause: None, ended, failover: None, catch_up: None }, now)
        };
        let pause = Some(bazaar_protocol::status::incidents::Pause { from: 1_000, was_noticed: true, to: None });
        let (title, intent) = (String::new(), Intent::Failure);
        let lasting = Incident { at: 1_000, title, intent, pause, ended: None, failover: None, catch_up: None };
        assert_eq!(Recovery::of(&lasting, Timestamp::from_millis(5_000)).paused_ms, 4_000);

        let recoveries = (0..SHOWN_MAX as u64 + 3).map(recovery).collect();
        let text = HistoryReport { recoveries, complete_since: Some(now), unread: vec![2], now }.to_text(false);
        let is_shown = |at| text.contains(&format!("number {at};"));
        assert_eq!([0, 1, 2, 4, 5, SHOWN_MAX + 2].map(is_shown), [true, true, false, false, true, true], "{text}");
        for note in ["3 earlier incidents, 3 of them planned", "before 1970-01-01 00:00:00 UTC", "replica 2 sends no"] {
            assert!(text.contains(note), "{text}");
        }
        assert!(text.lines().all(|line| line.len() <= COLUMNS), "{text}");
    }
}
