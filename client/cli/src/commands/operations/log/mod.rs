//! `bazaar log`: shows the Raft log of a running or stopped replica.
//!
//! A replica's log can end with entries that are not committed, and the replica alone may not know what became of them.
//! So the command also asks the other replicas, and shows a state for each entry. For example, an isolated leader has
//! appended entry 42 in term 3, while the others have committed a different entry 42 in term 4. The old leader's entry
//! is shown as `conflicting`.
//!
//! Start at [`run`], which chooses between three modes. `show` prints a part of the log once. `follow` keeps
//! printing, and shows only committed entries. With `--data`, the replica binary reads the files of a stopped
//! replica. `text` formats the entries for all three.

mod follow;
mod text;

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use bazaar_bulk::format::{Item, Json, Record, Table};
use bazaar_protocol::{
    LogPosition, ReplicaId,
    api::Health,
    status::raft_view::{EntryState, EntryView, LogView, StoppedEntry, StoppedLog},
};
use clap::Args;
use futures::future::join_all;
use serde::Serialize;
use serde_json::json;
use tokio::time::timeout;

use crate::{
    api::{
        admin::{Replica, configured},
        health::permitted_overview,
    },
    context::Context,
    local_cluster::binaries::run_job,
    output::{
        Report,
        exit::{CliError, Exit},
        hint,
        list::List,
        or_dash, table,
        terminal::{Format, print_line, until_interrupted},
    },
};

/// The maximum number of entries per request.
const ENTRIES_MAX: u64 = 1_000;
/// How long to wait for another replica to say which entries it knows to be committed.
const OPINION_TIMEOUT: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  bazaar log --limit 5
  bazaar log --replica 2 --after 100
  bazaar log --follow                        keep showing new entries
  bazaar log --follow --output json          one JSON object per line
  bazaar log --data data/replica-1           read the log of a stopped replica

The log holds all requests, including retries and rejected ones; only 'bazaar orders' shows what was traded.

STATE is the entry's outcome, according to all responding replicas:
  committed    a majority has stored it, and it can never be lost
  uncommitted  not known to be committed; a new leader may overwrite it
  conflicting  it contradicts the committed log and will be overwritten
  unknown      the other replicas have purged this part of their logs, or it is over 10 terms old

--follow shows only committed entries. If a replica stops responding, it switches to another, unless --replica is \
given.

--data contacts no other replica and also shows the vote. If entries are unreadable, it lists them and exits with code 1.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct LogArgs {
    /// Replica ID [default: the leader, or another replica that responds].
    #[arg(long, value_name = "ID")]
    pub replica: Option<ReplicaId>,
    /// Show entries after this log index [default: the newest entries].
    #[arg(long, value_name = "INDEX")]
    pub after: Option<u64>,
    /// Maximum number of entries. With --follow, the number of earlier entries to show first.
    #[arg(long, default_value_t = 20, value_name = "ENTRIES", value_parser = clap::value_parser!(u64).range(1..=ENTRIES_MAX))]
    pub limit: u64,
    /// Keep showing new entries until Ctrl-C, and then exit with 0.
    #[arg(long, short)]
    pub follow: bool,
    /// Read the data directory of a stopped replica.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["replica", "follow"])]
    pub data: Option<PathBuf>,
}

/// A log entry and its commit state.
#[derive(Debug, Serialize)]
struct JudgedEntry {
    #[serde(flatten)]
    entry: EntryView,
    /// Whether the entry is committed, judged by the logs of all replicas that respond.
    state: EntryState,
}

impl Item for JudgedEntry {
    const NOUN: &str = "log record";
    const FIELD: &str = "entries";
    const COLUMNS: &[&str] = &text::COLUMNS;
    const CSV_HEADER: &str = "index,term,state,kind,content";

    fn json(&self, json: Json<'_>) {
        json.write(self);
    }

    fn row(&self, table: &mut Table) {
        for cell in text::row(&self.entry, self.state) {
            table.cell(cell);
        }
    }

    fn record(&self, record: &mut Record<'_>) {
        let [index, term, state, kind, content] = text::row(&self.entry, self.state);
        record.value(index).value(term).value(state).text(&*kind).text((content != "-").then_some(&*content));
    }
}

impl Report for StoppedLog {
    fn to_text(&self, colour: bool) -> String {
        let position = |id: Option<LogPosition>| or_dash(id.map(|id| format!("index {}, term {}", id.index, id.term)));
        let vote = self.vote.map(|vote| {
            let result = if vote.committed { ", which became leader" } else { "" };
            format!("replica {} in term {}{result}", vote.voted_for, vote.term)
        });
        let mut head = table(&["REPLICA", &or_dash(self.replica)], colour);
        for (what, value) in [
            ("incarnation", or_dash(self.incarnation.map(|incarnation| format!("{incarnation:x}")))),
            ("cluster", or_dash(self.cluster_id.as_ref())),
            ("vote", or_dash(vote)),
            ("first", or_dash(self.first)),
            ("last", or_dash(self.last)),
            ("committed", position(self.committed)),
            ("applied", position(self.applied)),
            ("purged", position(self.purged)),
        ] {
            head.add_row([what, &value]);
        }
        let rows = self.entries.iter().map(|entry| match entry {
            StoppedEntry::Entry(entry) => text::row(entry, text::own_state(entry)),
            StoppedEntry::Unreadable { index, error } => {
                [index.to_string(), "-".into(), "-".into(), "UNREADABLE".into(), error.clone()]
            }
        });
        format!("{}\n\n{}", head.trim_fmt(), text::entries_table(rows, colour))
    }
}

/// Runs `bazaar log`, in the mode that the flags select.
pub async fn run(context: &Context, args: LogArgs) -> Result<()> {
    match (&args.data, args.follow) {
        (Some(data), _) => show_stopped(context, data, &args).await,
        (None, true) => until_interrupted(follow::run(context, &args)).await,
        (None, false) => show(context, &args).await,
    }
}

/// Shows the log of a stopped replica.
async fn show_stopped(context: &Context, data: &Path, args: &LogArgs) -> Result<()> {
    let mut job: Vec<OsString> = vec!["read-log".into(), "--limit".into(), args.limit.to_string().into()];
    job.extend(args.after.map(|after| OsString::from(format!("--after={after}"))));
    job.extend([OsString::from("--"), data.into()]);
    let log: StoppedLog = run_job(&job)
        .await
        .map_err(|error| anyhow!("{error:#}; --data expects the data directory of a stopped replica"))?;
    context.printer.print(&log);
    let unreadable = log.unreadable();
    ensure!(
        unreadable == 0,
        "cannot read {unreadable} of the entries; if a newer release wrote them, use that; otherwise replace this \
         replica, see {}",
        hint::help("members replace").quoted()
    );
    log.corruption.map_or(Ok(()), |corruption| Err(anyhow!(corruption)))
}

/// The replicas whose log may be shown: the one that `--replica` selects, or else all in the configuration.
fn candidates(context: &Context, replica: Option<ReplicaId>) -> Result<Vec<Replica>> {
    let config = context.cluster()?;
    let caller = context.frontend.caller();
    Ok(match replica {
        Some(id) => vec![Replica::new(configured(&config, id)?, caller)],
        None => Replica::all(&config, caller),
    })
}

/// Prints a part of the log of a running replica.
async fn show(context: &Context, args: &LogArgs) -> Result<()> {
    let candidates = candidates(context, args.replica)?;
    let (replica, health) = context.printer.wait_for("the replicas to respond", choose(&candidates)).await?;
    let last = health.last_log_index.unwrap_or(0);
    let start = args.after.unwrap_or(last.saturating_sub(args.limit));
    let mut after = start;
    let mut left = args.limit;
    let mut list = List::new(context.printer);
    // The first entry of the list, the first whose commit the replica has missed, and the first that conflicts.
    let mut first = None;
    let mut missed = None;
    let mut conflicting = None;
    let mut logs = None;
    if context.printer.format == Format::Table {
        print_line(format!("replica {}", replica.id));
    }
    // A replica ends a page early if its entries are large, so only an empty page marks the end of the log.
    while left > 0 {
        let page = replica.log(after, left).await;
        let page = page.with_context(|| format!("cannot read the log of replica {}", replica.id))?;
        let Some(newest) = page.last() else { break };
        after = newest.index;
        left = left.saturating_sub(page.len() as u64);
        if logs.is_none() && page.iter().any(|entry| !entry.committed) {
            logs = Some(all_logs(context, &health).await?);
        }
        for entry in page {
            let EntryView { index, term, committed, .. } = entry;
            let others = logs.as_deref().unwrap_or_default();
            let state =
                if committed { EntryState::Committed } else { EntryState::of(LogPosition { term, index }, others) };
            first = first.or(Some(index));
            missed = missed.or((state == EntryState::Committed && !committed).then_some(index));
            conflicting = conflicting.or((state == EntryState::Conflicting).then_some(index));
            list.add(&JudgedEntry { entry, state });
        }
        if !list.flush() {
            return Ok(());
        }
    }
    let purged = Some(first.map_or(last, |first| first - 1)).filter(|purged| *purged > start);
    let next_after = (left == 0 && after < last).then_some(after);
    let mut fields = json!({"replica": replica.id, "next_after": next_after});
    if let Some(purged) = purged {
        fields["purged"] = purged.into();
    }
    list.finish(&fields, "no entries");
    let remarks = [
        purged.map(|index| format!("a snapshot has replaced the entries up to {index}")),
        missed.map(|index| format!("replica {} does not know yet that entry {index} is committed", replica.id)),
        conflicting.map(|index| format!("entry {index} conflicts with the committed log, and will be overwritten")),
    ];
    if context.printer.format != Format::Json {
        remarks.iter().flatten().for_each(|remark| context.printer.narrate(remark));
    }
    next_after.inspect(|index| context.printer.note(&format!("continue with --after {index}")));
    Ok(())
}

/// Reads the outlines of the logs that show whether an entry is committed. The replica that sent it may not know: a
/// follower learns of a commit late, and an isolated leader never does. Only the replicas of its cluster count, because
/// one that has missed a restore has unrelated entries at the same indexes.
async fn all_logs(context: &Context, sender: &Health) -> Result<Vec<LogView>> {
    let replicas = candidates(context, None)?;
    let views = join_all(replicas.iter().map(|replica| timeout(OPINION_TIMEOUT, replica.raft()))).await;
    // Skip replicas that timed out or failed. Each of the two `flatten` calls drops one of these.
    let views = views.into_iter().flatten().flatten();
    Ok(views.filter(|view| Some(&view.cluster_id) == sender.cluster_id.as_ref()).map(|view| view.log).collect())
}

/// Chooses the replica whose log is shown, and returns it with its health. That is the leader, or else the replica of
/// the same cluster with the highest commit index.
async fn choose(candidates: &[Replica]) -> Result<(&Replica, Health)> {
    let overview = permitted_overview(candidates).await?;
    let newest = overview.healths().max_by_key(|it| (!overview.is_foreign(it), it.ready, it.committed));
    if let Some(health) = overview.leader().or(newest)
        && let Some(replica) = candidates.iter().find(|replica| replica.id == health.id)
    {
        return Ok((replica, health.clone()));
    }
    let down =
        candidates.iter().filter_map(|it| Some(format!("replica {}: {}", it.id, overview.absence(it.id)?.reason())));
    let down = Vec::from_iter(down).join(", ");
    let message = format!("no replica that was asked is responding ({down}); see {}", hint::quoted("status"));
    Err(CliError::new(Exit::Unavailable, message).into())
}
