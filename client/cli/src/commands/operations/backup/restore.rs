//! `bazaar restore`: creates the data directories of a new cluster from a backup.

use std::path::{Path, PathBuf};

use anyhow::Result;
use bazaar_runtime::backup::Restored;
use clap::Args;
use serde::Serialize;

use super::consent::{Consent, NewCluster};
use crate::{
    context::Context,
    local_cluster::{binaries::run_job, hint_at_running_cluster, local_credentials},
    output::{Report, counted, hint},
};

const EXAMPLES: &str = "\
Examples:
  bazaar restore orders.backup --data restored

The command first checks the configured cluster for newer orders. If there are any, or it cannot tell, it requires \
--discard-orders.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct RestoreArgs {
    /// The backup file, or - for stdin.
    file: PathBuf,
    /// Directory to create, with a subdirectory for each configured replica. It must be empty or not exist.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    #[command(flatten)]
    consent: Consent,
}

/// The report of `bazaar restore`: what was restored into the directory `data`, and how to start the new cluster.
#[derive(Debug, Serialize)]
struct RestoreReport {
    data: PathBuf,
    #[serde(skip)]
    next_steps: String,
    #[serde(flatten)]
    restored: Restored,
}

impl Report for RestoreReport {
    fn to_text(&self, _colour: bool) -> String {
        format!("restored {}\n\n{}", created(&self.restored, &self.data), self.next_steps)
    }
}

/// Describes a restored cluster for the user: how many orders it has, where they came from, and where its data is.
pub(crate) fn created(restored: &Restored, data: &Path) -> String {
    let Restored { cluster_id, replicas, from_cluster_id, index, orders, digest, .. } = restored;
    let replicas: Vec<String> = replicas.iter().map(ToString::to_string).collect();
    format!(
        "{} from cluster {from_cluster_id} (log index {index}, digest {digest})\n\
         created cluster {cluster_id} in {}, with replicas {}",
        counted(*orders, "order"),
        data.display(),
        replicas.join(", "),
    )
}

/// Tells the user how to stop the old cluster and start the new one, whose data is in `data`.
pub(crate) fn next_steps(context: &Context, data: &Path) -> String {
    hint_at_running_cluster(context);
    if !hint::is_local() {
        return "no replica uses this data until a restore script (docs/guides/backup.md) has put it in place".into();
    }
    // The credentials are in the old data directory. Without the flag, the new cluster would be unauthenticated.
    let secure = if local_credentials(context).is_some() { " --secure" } else { "" };
    let stop = hint::command("cluster stop");
    let start = hint::command("cluster start").data(data);
    format!(
        "stop the old cluster:   {stop}\n\
         start the new cluster:  {start}{secure}"
    )
}

/// Runs `bazaar restore`. The replica binary does the work, because only it can write the databases.
pub async fn run(context: &Context, args: RestoreArgs) -> Result<()> {
    let RestoreArgs { file, data, consent } = args;
    let job = ["restore".into(), "--".into(), context.config_path().into(), file.into(), data.clone().into()];
    let restored = context.printer.wait_for("the backup to be restored", run_job(&job)).await?;
    consent.check(context, NewCluster { data: &data, restored: &restored, is_complete: false }).await?;
    context.printer.print(&RestoreReport { next_steps: next_steps(context, &data), data, restored });
    Ok(())
}
