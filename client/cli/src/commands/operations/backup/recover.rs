//! `bazaar recover`: writes a backup from the data directories of stopped replicas, and says what may be missing.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use bazaar_runtime::backup::Recovered;
use clap::Args;
use serde::Serialize;

use crate::{
    context::Context,
    local_cluster::binaries::run_job,
    output::{Report, counted, hint, or_dash, table, table_text, verdict_cell},
};

const EXAMPLES: &str = "\
Examples:
  bazaar recover data/replica-1 --to recovered.backup
  bazaar recover data/replica-? --to recovered.backup

Use this if a majority of the replicas is lost or corrupt, if all addresses have changed, or to undo a restore. It \
applies the newest log to the newest intact state and reports what may be missing. The source directories are not \
modified. Pass the backup to 'bazaar restore'.

If entries are known to have existed but cannot be read, it writes the backup without them and exits with code 1.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct RecoverArgs {
    /// Data directories of stopped replicas. Pass every surviving one, even corrupt ones.
    #[arg(required = true, value_name = "REPLICA_DIR")]
    directories: Vec<PathBuf>,
    /// The backup file to create, which must not exist. Its disk needs twice the size of the data.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
}

/// The report of `bazaar recover`: what was recovered into the backup `file`.
#[derive(Debug, Serialize)]
struct RecoverReport {
    file: PathBuf,
    #[serde(flatten)]
    recovered: Recovered,
}

impl Report for RecoverReport {
    fn to_text(&self, colour: bool) -> String {
        let Recovered { cluster_id, index, orders, sources, skipped, .. } = &self.recovered;
        let mut rows = table(&["DIRECTORY", "REPLICA", "LAST TERM", "LAST INDEX", "LOG"], colour);
        let mut notes = Vec::new();
        for source in sources {
            rows.add_row([
                source.directory.as_str().into(),
                or_dash(source.replica).into(),
                or_dash(source.log_end.map(|end| end.term)).into(),
                or_dash(source.log_end.map(|end| end.index)).into(),
                verdict_cell(
                    if source.corruption.is_none() { "intact" } else { "corrupt" },
                    source.corruption.is_none(),
                ),
            ]);
            notes.extend(source.corruption.iter().map(|corruption| format!("{}: {corruption}", source.directory)));
        }
        notes.extend(skipped.iter().map(|why| format!("skipped: {why}")));
        let mut parts = vec![
            table_text(&rows),
            notes.join("\n"),
            format!(
                "recovered {} of cluster {cluster_id} (log index {index}) into {}",
                counted(*orders, "order"),
                self.file.display()
            ),
            missing(&self.recovered),
            format!("restore it with: {}", hint::command("restore").arguments(hint::path_word(&self.file))),
        ];
        parts.retain(|part| !part.is_empty());
        parts.join("\n\n")
    }
}

/// Describes which orders and changes the backup may be missing, and why.
fn missing(recovered: &Recovered) -> String {
    let Recovered { orders, index, complete, unread_voters, lost_through, committed_orders, last_order_time, .. } =
        recovered;
    if *complete {
        return "nothing is missing: the logs of a majority of the voters were read intact (unless these \
                directories are old copies)"
            .into();
    }
    let time = last_order_time.map(|time| format!(" ({time})")).unwrap_or_default();
    let mut lines =
        vec![format!("may be missing: orders after number {orders}{time}, and stock changes after log index {index}")];
    if let Some(last) = lost_through {
        lines.push(format!("the log continued to index {} in term {}, but has a gap", last.index, last.term));
    }
    if !unread_voters.is_empty() {
        let voters: Vec<String> = unread_voters.iter().map(|id| format!("replica {id}")).collect();
        lines.push(format!("no intact log was read from: {}", voters.join(", ")));
    }
    if committed_orders < orders {
        let first = committed_orders + 1;
        lines.push(format!("orders from number {first} on are included, but a later leader may have replaced them"));
    }
    lines.join("\n  ")
}

/// Runs `bazaar recover`. Fails after printing its report if log entries are known to be lost.
pub async fn run(context: &Context, args: RecoverArgs) -> Result<()> {
    let RecoverArgs { directories, to } = args;
    let mut job = vec!["recover".into(), "--".into(), to.clone().into()];
    job.extend(directories.into_iter().map(PathBuf::into_os_string));
    let report = RecoverReport { file: to, recovered: context.printer.wait_for("the recovery", run_job(&job)).await? };
    context.printer.print(&report);
    ensure!(
        report.recovered.lost_through.is_none(),
        "the backup is missing log entries after index {}; restore it only if no other directory or backup has more",
        report.recovered.index
    );
    Ok(())
}
