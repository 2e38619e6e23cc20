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
use bazaar_protocol::{
    LogPosition, ReplicaId,
    api::Health,
    status::raft_view::{EntryState, EntryView, StoppedEntry, StoppedLog},
};
use clap::Args;
use futures::future::join_all;
use serde::Serialize;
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
        hint, or_dash, table,
        terminal::until_interrupted,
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
    /// Keep showing new entries until Ctrl-C.
    #[arg(long, short)]
    pub follow: bool,
    /// Read the data directory of a stopped replica.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["replica", "follow"])]
    pub data: Option<PathBuf>,
}

/// The report of `bazaar log`: a part of the log of one running replica.
#[derive(Debug, Serialize)]
struct LogReport {
    replica: ReplicaId,
    entries: Vec<JudgedEntry>,
    /// The last purged entry, if some of the requested ones are purged.
    #[serde(skip_serializing_if = "Option::is_none")]
    purged: Option<u64>,
}

/// A log entry and its commit state.
#[derive(Debug, Serialize)]
struct JudgedEntry {
    #[serde(flatten)]
    entry: EntryView,
    /// Whether the entry is committed, judged by the logs of all replicas that respond.
    state: EntryState,
}

impl Report for LogReport {
    fn to_text(&self, colour: bool) -> String {
        let rows = self.entries.iter().map(|JudgedEntry { entry, state }| text::row(entry, *state));
        let mut text = format!("replica {}\n{}", self.replica, text::entries_table(rows, colour));
        if let Some(index) = self.purged {
            text += &format!("\na snapshot has replaced the entries up to {index}");
        }
        let first = |is_wanted: fn(&JudgedEntry) -> bool| self.entries.iter().find(|judged| is_wanted(judged));
        if let Some(JudgedEntry { entry, .. }) = first(|it| it.state == EntryState::Committed && !it.entry.committed) {
            text += &format!("\nreplica {} does not know yet that entry {} is committed", self.replica, entry.index);
        }
        if let Some(JudgedEntry { entry, .. }) = first(|it| it.state == EntryState::Conflicting) {
            text += &format!("\nentry {} conflicts with the committed log, and will be overwritten", entry.index);
        }
        text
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
    let mut entries = Vec::new();
    // A replica ends a page early if its entries are large, so only an empty page marks the end of the log.
    while (entries.len() as u64) < args.limit {
        let page = replica.log(after, args.limit - entries.len() as u64).await;
        let page = page.with_context(|| format!("cannot read the log of replica {}", replica.id))?;
        let Some(newest) = page.last() else { break };
        after = newest.index;
        entries.extend(page);
    }
    let purged = Some(entries.first().map_or(last, |first| first.index - 1)).filter(|purged| *purged > start);
    let entries = judge(context, &health, entries).await?;
    context.printer.print(&LogReport { replica: replica.id, entries, purged });
    Ok(())
}

/// Determines whether each entry is committed. The replica that sent the entries may not know: a follower learns of a
/// commit late, and an isolated leader never does. So this compares the uncertain entries with the logs of all
/// replicas of its cluster. One that has missed a restore has unrelated entries at the same indexes.
async fn judge(context: &Context, sender: &Health, entries: Vec<EntryView>) -> Result<Vec<JudgedEntry>> {
    let mut logs = Vec::new();
    if entries.iter().any(|entry| !entry.committed) {
        let replicas = candidates(context, None)?;
        let views = join_all(replicas.iter().map(|replica| timeout(OPINION_TIMEOUT, replica.raft()))).await;
        // Skip replicas that timed out or failed. Each of the two `flatten` calls drops one of these.
        let views = views.into_iter().flatten().flatten();
        logs.extend(views.filter(|view| Some(&view.cluster_id) == sender.cluster_id.as_ref()).map(|view| view.log));
    }
    let judged = entries.into_iter().map(|entry| {
        let position = LogPosition { term: entry.term, index: entry.index };
        let state = if entry.committed { EntryState::Committed } else { EntryState::of(position, &logs) };
        JudgedEntry { entry, state }
    });
    Ok(judged.collect())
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
    let message =
        format!("no replica is responding ({}); start the cluster, or check --config", Vec::from_iter(down).join(", "));
    Err(CliError::new(Exit::Unavailable, message).into())
}
