//! `bazaar log --follow`. Shows only committed entries, because a new leader may replace the others.

use std::time::{Duration, Instant};

use anyhow::Result;
use bazaar_protocol::{
    ReplicaId,
    api::Health,
    status::raft_view::{EntryState, EntryView},
};
use serde::Serialize;

use super::{ENTRIES_MAX, JudgedEntry, LogArgs, candidates, choose, text};
use crate::{
    api::admin::Replica,
    commands::operations::status::explain_outage,
    context::Context,
    output::{SILENCE_MAX, exit::Failure, list::List, terminal},
};

/// Poll interval when there are no new entries.
const POLL_PAUSE: Duration = Duration::from_millis(200);
/// Backoff after a failed request.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// One line of JSON output: a log entry, and the replica from which it was read.
#[derive(Serialize)]
struct FollowedEntry<'a> {
    replica: ReplicaId,
    #[serde(flatten)]
    entry: &'a EntryView,
}

/// Prints committed log entries as they appear, until stdout is closed. Fails only if no replica is responding at
/// the start, or if access is denied.
pub(super) async fn run(context: &Context, args: &LogArgs) -> Result<()> {
    let candidates = candidates(context, args.replica)?;
    let (mut replica, mut health) = context.printer.wait_for("the replicas to respond", choose(&candidates)).await?;
    // `newest` gives the index after which the last `--limit` committed entries begin.
    let newest = |health: &Health| health.committed.unwrap_or(0).saturating_sub(args.limit);
    let mut after = args.after.unwrap_or_else(|| newest(&health));
    let mut cluster = health.cluster_id.clone();
    if let Some(last) = health.last_log_index.filter(|last| after > *last) {
        terminal::print_note(&format!(
            "the log ends at index {last}, before --after {after}; showing its newest entries"
        ));
        after = newest(&health);
    }
    // When the replica was last ready. `None` once the user has been told of the outage.
    let mut ready_at = Some(Instant::now());
    let mut list = List::new(context.printer);
    loop {
        if health.ready {
            ready_at = Some(Instant::now());
        } else if ready_at.take_if(|at| at.elapsed() >= SILENCE_MAX).is_some() {
            context.printer.note_wait(&format!("replica {} to commit entries again", replica.id));
            explain_outage(context).await;
        }
        match read_new(replica, &health, after).await {
            Ok(entries) if entries.is_empty() => tokio::time::sleep(POLL_PAUSE).await,
            Ok(entries) => {
                note_gap(replica.id, after, &entries);
                for entry in entries {
                    after = entry.index;
                    let judged = JudgedEntry { entry, state: EntryState::Committed };
                    let json = FollowedEntry { replica: replica.id, entry: &judged.entry };
                    let write = |out: &mut Vec<u8>| serde_json::to_writer(out, &json).expect("an entry has text keys");
                    list.add_line(&judged, write, || text::line(&judged.entry));
                }
                if !list.flush() {
                    return Ok(());
                }
            }
            Err(failure) if failure.is_denied() => return Err(failure.into()),
            Err(failure) => {
                terminal::print_note(&format!("cannot read the log of replica {}: {failure}", replica.id));
                // The replica may still look healthy and be chosen again, so back off to avoid a busy loop.
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        (replica, health) = next_replica(context, &candidates, replica).await;
        // After a restore, the same index means another entry, so the position must be chosen again.
        let Some(now) = &health.cluster_id else { continue };
        let before = cluster.replace(now.clone());
        if let Some(before) = before.filter(|before| before != now) {
            terminal::print_note(&format!("cluster {before} was replaced by cluster {now}; showing the new log"));
            after = newest(&health);
        }
    }
}

/// Reads the next committed entries after `after`.
async fn read_new(replica: &Replica, health: &Health, after: u64) -> Result<Vec<EntryView>, Failure> {
    let committed = health.committed.unwrap_or(0);
    if committed <= after {
        return Ok(Vec::new());
    }
    let mut entries = replica.log(after, (committed - after).min(ENTRIES_MAX)).await?;
    // If the requested entries are purged, the replica returns later ones. Drop those that are not committed.
    entries.retain(|entry| entry.index <= committed);
    Ok(entries)
}

/// Chooses the replica to read from next, and returns it with its health. The current replica is kept while it is
/// ready. If no replica is responding, this waits until one does.
async fn next_replica<'a>(context: &Context, candidates: &'a [Replica], current: &'a Replica) -> (&'a Replica, Health) {
    let health = current.health().await;
    if let Ok(health) = &health
        && (health.ready || candidates.len() == 1)
    {
        return (current, health.clone());
    }
    if let Err(failure) = &health {
        terminal::print_note(&format!("replica {} is not responding ({failure})", current.id));
    }
    let mut has_noted = false;
    loop {
        match choose(candidates).await {
            Ok((replica, new_health)) => {
                if replica.id != current.id || health.is_err() {
                    terminal::print_note(&format!("continuing with replica {}", replica.id));
                }
                return (replica, new_health);
            }
            Err(_) if !has_noted => {
                terminal::print_note("no replica is responding; waiting");
                explain_outage(context).await;
                has_noted = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Prints a note if `entries` do not directly follow the index `after`, because the replica has purged those between.
fn note_gap(replica: ReplicaId, after: u64, entries: &[EntryView]) {
    if let Some(first) = entries.first().filter(|first| first.index > after + 1) {
        let from = after + 1;
        let to = first.index - 1;
        terminal::print_note(&format!("skipping entries {from} to {to}, which replica {replica} has purged"));
    }
}
