//! `bazaar status --history`: the recent failovers and catch-ups, from the events that the replicas have recorded.

use anyhow::{Result, ensure};
use bazaar_protocol::status::failover::{CatchUp, Failover, History, Step};
use bazaar_shop::Timestamp;
use serde::Serialize;

use crate::{
    api::{admin::Replica, election::events, health::permitted_overview},
    context::Context,
    output::{
        COLUMNS, Report,
        exit::{CliError, Exit},
        terminal::print_note,
        wrapped,
    },
};

const RECOVERIES_MAX: usize = 10;
/// What continues a step's sentence on the next line. It is as wide as a time of day with its margins.
const INDENT: &str = "                ";

/// The report of `bazaar status --history`.
#[derive(Serialize)]
struct HistoryReport {
    /// Oldest first, so that the last one is next to the prompt.
    recoveries: Vec<Recovery>,
}

#[derive(Serialize)]
struct Recovery {
    time: Timestamp,
    what: String,
    steps: Vec<TimedStep>,
}

#[derive(Serialize)]
struct TimedStep {
    time: Timestamp,
    what: String,
}

impl Recovery {
    fn of(what: String, steps: &[Step]) -> Option<Self> {
        let timed = |step: &Step| TimedStep { time: Timestamp::from_millis(step.at as u64), what: step.to_string() };
        Some(Self { time: timed(steps.first()?).time, what, steps: steps.iter().map(timed).collect() })
    }
}

impl Report for HistoryReport {
    fn to_text(&self, _colour: bool) -> String {
        let recovery = |Recovery { time, what, steps }: &Recovery| {
            let line = |TimedStep { time, what }: &TimedStep| {
                let what = wrapped(what, COLUMNS - INDENT.len()).replace('\n', &format!("\n{INDENT}"));
                // A timestamp is written like 2027-01-03T13:02:11.649Z.
                format!("\n  {}  {what}", &time.to_string()[11..23])
            };
            format!("{} (UTC): {what}{}", &time.to_string()[..10], steps.iter().map(line).collect::<String>())
        };
        let text = self.recoveries.iter().map(recovery).collect::<Vec<_>>().join("\n\n");
        if text.is_empty() {
            "the replicas that respond have recorded no failover and no catch-up".into()
        } else {
            text
        }
    }
}

/// Prints the last recoveries. Fails if no replica responds.
pub(super) async fn print(context: &Context) -> Result<()> {
    let replicas = Replica::all(&context.cluster()?, context.frontend.caller());
    let overview = context.printer.wait_for("the replicas to respond", permitted_overview(&replicas)).await?;
    let events = events(&replicas, &overview).await;
    ensure!(!events.is_empty(), CliError::new(Exit::Unavailable, "no replica responds with its events"));
    for absent in replicas.iter().filter(|replica| !events.contains_key(&replica.id)) {
        print_note(&format!("replica {} sends no events, so some may be missing here", absent.id));
    }
    let history = History::of(&events);
    let mut failovers = Failover::all(&history);
    // No follower takes part in the first election after a start of the whole cluster.
    failovers.retain(|failover| !failover.followers.is_empty());
    let mut recoveries = Vec::new();
    for Failover { leader, old_leader, term, steps, .. } in &failovers {
        let how =
            if leader == old_leader { "was re-elected".into() } else { format!("took over from replica {old_leader}") };
        recoveries.extend(Recovery::of(format!("replica {leader} {how} in term {term}"), steps));
    }
    for CatchUp { replica, steps, .. } in CatchUp::beside(&history, |term| failovers.iter().any(|it| it.term == term)) {
        recoveries.extend(Recovery::of(format!("replica {replica} caught up"), &steps));
    }
    recoveries.sort_by_key(|recovery| recovery.time);
    recoveries.drain(..recoveries.len().saturating_sub(RECOVERIES_MAX));
    context.printer.print(&HistoryReport { recoveries });
    Ok(())
}
