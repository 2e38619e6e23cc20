//! `bazaar recover`: creates a new cluster from the data directories of stopped replicas, and says what may be missing.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use bazaar_runtime::backup::Recovered;
use clap::Args;
use serde::Serialize;

use super::consent::{Consent, NewCluster};
use crate::{
    commands::operations::backup::restore::{created, next_steps},
    context::Context,
    local_cluster::binaries::run_job,
    location::{implied_data, resolved},
    output::{Report, or_dash, table, table_text, verdict_cell},
};

const EXAMPLES: &str = "\
Examples:
  bazaar recover data/replica-1 --data restored
  bazaar recover data/replica-1 data/replica-2 data/replica-3 --data restored

Use this if a majority of the replicas is lost or corrupt, or if all addresses have changed. It applies the newest log \
to the newest intact state and reports what may be missing. The source directories are not modified.

If entries are known to have existed but cannot be read, it creates the cluster without them and exits with code 1.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct RecoverArgs {
    /// Data directories of stopped replicas. Pass every surviving one, even corrupt ones.
    #[arg(required = true, value_name = "REPLICA_DIR")]
    directories: Vec<PathBuf>,
    /// Directory to create, with a subdirectory for each configured replica. It must be empty or not exist.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    #[command(flatten)]
    consent: Consent,
}

/// The report of `bazaar recover`: what was recovered into the directory `data`, and how to start the new cluster.
#[derive(Debug, Serialize)]
struct RecoverReport {
    data: PathBuf,
    #[serde(skip)]
    next_steps: String,
    #[serde(flatten)]
    recovered: Recovered,
}

impl Report for RecoverReport {
    fn to_text(&self, colour: bool) -> String {
        let Recovered { restored, sources, skipped, .. } = &self.recovered;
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
            format!("recovered {}", created(restored, &self.data)),
            missing(&self.recovered),
            self.next_steps.clone(),
        ];
        parts.retain(|part| !part.is_empty());
        parts.join("\n\n")
    }
}

/// Describes which orders and changes the recovered cluster may be missing, and why.
fn missing(recovered: &Recovered) -> String {
    let Recovered { restored, complete, unread_voters, lost_through, committed_orders, last_order_time, .. } =
        recovered;
    if *complete {
        return "nothing is missing: the logs of a majority of the voters were read intact (unless these \
                directories are old copies)"
            .into();
    }
    let orders = restored.orders;
    let index = restored.index;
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
    if *committed_orders < orders {
        let first = committed_orders + 1;
        lines.push(format!("orders from number {first} on are included, but a later leader may have replaced them"));
    }
    lines.join("\n  ")
}

/// Runs `bazaar recover`. Fails after printing its report if log entries are known to be lost.
pub async fn run(context: &Context, args: RecoverArgs) -> Result<()> {
    let RecoverArgs { directories, data, consent } = args;
    // All but the local cluster's own directories may be old copies, whose logs look complete too.
    let local_data = resolved(&implied_data(&context.config_path()));
    let replicas = context.cluster()?.replicas;
    let current: Vec<_> = replicas.iter().map(|it| resolved(&local_data.join(format!("replica-{}", it.id)))).collect();
    let are_current = directories.iter().all(|directory| current.contains(&resolved(directory)));
    let mut job = vec!["recover".into(), "--".into(), context.config_path().into(), data.clone().into()];
    job.extend(directories.into_iter().map(PathBuf::into_os_string));
    let recovered: Recovered = context.printer.wait_for("the recovery", run_job(&job)).await?;
    consent
        .check(
            context,
            NewCluster { data: &data, restored: &recovered.restored, is_complete: recovered.complete && are_current },
        )
        .await?;
    let report = RecoverReport { next_steps: next_steps(context, &data), data, recovered };
    context.printer.print(&report);
    ensure!(
        report.recovered.lost_through.is_none(),
        "the new cluster is missing log entries after index {}; start it only if no other directory or backup has more",
        report.recovered.restored.index
    );
    Ok(())
}
