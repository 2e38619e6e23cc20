//! `bazaar recover`: writes a backup from the data directories of stopped replicas, and says what may be missing.

use std::{
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use bazaar_runtime::backup::{Recovered, STANDARD_STREAM};
use clap::Args;
use serde::Serialize;
use tokio::task::spawn_blocking;

use super::{must_redirect_stdout, take::to_standard_output};
use crate::{
    context::Context,
    local_cluster::binaries::run_job,
    output::{
        Report, counted, hint, or_dash, table,
        terminal::{interruptible, print_note},
        verdict_cell,
    },
};

const EXAMPLES: &str = "\
Examples:
  bazaar recover data/replica-1 --to recovered.backup
  bazaar recover data/survivor --to - | bazaar restore -

Use this if a majority of the replicas is lost or corrupt, if all addresses have changed, or to undo a restore. It \
applies the newest log to the newest intact state and reports what may be missing. The source directories are not \
modified. Pass the backup to 'bazaar restore'. That needs running replicas, and this command needs unused directories, \
so follow the steps in docs/guides/backup.md, such as \"One survivor of three\".

If entries are known to have existed but cannot be read, it exits with code 1. It then writes a file without them, but \
nothing to stdout, so that a pipe cannot restore such a backup unseen.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct RecoverArgs {
    /// Data directories of stopped replicas. Pass every surviving one, even corrupt ones.
    #[arg(required = true, value_name = "REPLICA_DIR")]
    directories: Vec<PathBuf>,
    /// The backup file to create, which must not exist, or - for stdout. Its disk needs twice the size of the data; for
    /// stdout, that of TMPDIR or /var/tmp does.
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
            rows.trim_fmt(),
            notes.join("\n"),
            format!("recovered {} of cluster {cluster_id} (log index {index})", counted(*orders, "order")),
            missing(&self.recovered),
        ];
        if self.file != Path::new(STANDARD_STREAM) {
            parts.push(format!("restore it with: {}", hint::command("restore").arguments(hint::path_word(&self.file))));
        }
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
    let is_piped = to == Path::new(STANDARD_STREAM);
    let recover_into = async |file: &Path| {
        let mut job = vec!["recover".into()];
        job.extend(is_piped.then(|| "--piped".into()));
        job.extend(["--".into(), file.into()].into_iter().chain(directories.iter().map(Into::into)));
        let recovered = context.printer.wait_for("the recovery", run_job(&job)).await?;
        anyhow::Ok(RecoverReport { file: to.clone(), recovered })
    };
    if !is_piped {
        let report = recover_into(&to).await?;
        context.printer.print(&report);
        return must_have_no_gap(&report.recovered, "restore it only if no other directory or backup has more");
    }
    must_redirect_stdout()?;
    // Not /tmp, which is often in memory.
    let parent = PathBuf::from(std::env::var_os("TMPDIR").unwrap_or("/var/tmp".into()));
    let scratch = tempfile::Builder::new().prefix("bazaar-recover-").tempdir_in(&parent);
    let scratch = scratch.with_context(|| format!("cannot write to {}; set TMPDIR", parent.display()))?;
    interruptible(async {
        let file = scratch.path().join("backup");
        let report = recover_into(&file).await.map_err(|error| {
            let is_about_scratch = format!("{error:#}").contains(&*file.to_string_lossy());
            if is_about_scratch { error.context("cannot use the temporary directory (set TMPDIR)") } else { error }
        })?;
        print_note(&context.printer.line(&report, || report.to_text(false)));
        must_have_no_gap(&report.recovered, "nothing was written; to restore it anyway, write it to a file first")?;
        let backup = BufReader::new(File::open(file)?);
        drop(scratch);
        spawn_blocking(|| to_standard_output(backup)).await?.map(drop)
    })
    .await
}

fn must_have_no_gap(Recovered { lost_through, index, .. }: &Recovered, hint: &str) -> Result<()> {
    ensure!(lost_through.is_none(), "the backup is missing log entries after index {index}; {hint}");
    Ok(())
}
