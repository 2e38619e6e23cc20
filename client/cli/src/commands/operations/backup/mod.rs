//! `bazaar backup`, `bazaar restore` and `bazaar recover`: copy a cluster's data and create a new cluster from it.
//!
//! Replication does not help if most disks are lost, so operators also need a copy outside the cluster. A backup is one
//! file with all orders and stocks, which a running replica sends over HTTP.
//!
//! - `take` chooses a replica, downloads the backup, and verifies it while writing it.
//! - `series` manages a directory with the newest backups, for `--keep`.
//! - [`restore`] makes the running replicas start a new cluster from a backup.
//! - [`recover`] writes a backup from the data directories of stopped replicas, which may be corrupt. It delegates to
//!   the replica binary, because only that can open the databases.
//!
//! A backup file gets its final name only after it has been verified and fsynced. Old backups are deleted only after
//! that, and only if the new backup contains their orders. For example, `bazaar backup backups --keep 7` writes
//! `backups/orders.backup.partial`, gives it a timestamped name, and then deletes all but the newest seven
//! intact backups of this cluster. If the download is interrupted, the partial file is removed and all old backups
//! stay.
//!
//! Start at [`run`].

pub mod recover;
pub mod restore;
mod series;
mod take;

use std::{
    io::{self, BufReader, IsTerminal as _},
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use bazaar_protocol::ReplicaId;
use bazaar_runtime::{
    backup::{Manifest, STANDARD_STREAM, Verified, open_backup, read_archive},
    storage::data_dir::make_private,
};
use bazaar_shop::Timestamp;
use clap::{Args, Subcommand};
use serde::Serialize;
use time::OffsetDateTime;
use tokio::task::spawn_blocking;

use self::take::{DraftFile, take, to_standard_output};
use crate::{
    api::admin::Replica,
    context::Context,
    output::{
        COLUMNS, Report, counted,
        exit::{CliError, Exit},
        hint, table,
        terminal::{Format, print_note},
        wrapped,
    },
};

const EXAMPLES: &str = "\
Examples:
  bazaar backup orders.backup
  bazaar backup orders.backup --replica 2
  bazaar backup backups --keep 7
  bazaar backup -                       write to stdout
  bazaar backup inspect orders.backup

A backup contains every order and stock change acknowledged before the command started; otherwise the command fails. \
It therefore needs a leader with a quorum. If the quorum is permanently lost, see 'bazaar recover'.";

/// How far this program can verify a backup. Only a replica can open the database in it.
const CHECKSUMS_ONLY: &str = "its checksums are correct; a restore also verifies its orders against the digest";

#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true)]
#[command(after_help = EXAMPLES)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: Option<BackupCommand>,
    /// File to create, which must not exist, or - for stdout.
    #[arg(required = true)]
    file: Option<PathBuf>,
    /// Replica to back up from [default: an up-to-date follower, or the leader].
    #[arg(long, value_name = "ID")]
    replica: Option<ReplicaId>,
    /// Treat FILE as a directory: add a timestamped backup, then delete all but this cluster's newest N intact ones.
    #[arg(long, value_name = "N", value_parser = parse_keep)]
    keep: Option<NonZeroUsize>,
}

fn parse_keep(text: &str) -> Result<NonZeroUsize, &'static str> {
    text.parse().map_err(|_| "expected a whole number of at least 1")
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Verify a backup's checksums, and show its contents and which releases can run it.
    #[command(after_help = "Examples:\n  bazaar backup inspect orders.backup")]
    Inspect {
        /// The backup file, or - for stdin.
        file: PathBuf,
    },
}

/// The report of `bazaar backup`, which describes a verified backup file.
#[derive(Debug, Serialize)]
struct BackupReport {
    file: PathBuf,
    /// When the backup was taken, in UTC.
    taken: Timestamp,
    #[serde(flatten)]
    backup: Verified,
    /// The old backups that `--keep` found to be corrupt.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    corrupt: Vec<PathBuf>,
}

impl BackupReport {
    fn new(file: PathBuf, backup: Verified) -> Self {
        let taken = Timestamp::from_millis(backup.manifest.taken_unix_s.saturating_mul(1_000));
        Self { file, taken, backup, corrupt: Vec::new() }
    }
}

/// When a backup was taken. The manifest has only whole seconds, so the text has no fraction.
fn time_of(manifest: &Manifest) -> String {
    Timestamp::from_millis(manifest.taken_unix_s.saturating_mul(1_000)).to_string().replace(".000Z", "Z")
}

impl Report for BackupReport {
    fn to_text(&self, colour: bool) -> String {
        let Verified { manifest, bytes, checksum } = &self.backup;
        let mut main = table(&["BACKUP", &self.file.display().to_string()], colour);
        for (what, value) in [
            ("cluster", manifest.cluster_id.to_string()),
            ("replica", manifest.replica.to_string()),
            ("last log entry", format!("index {}, term {}", manifest.index, manifest.term)),
            ("orders", manifest.orders.to_string()),
            ("digest", manifest.digest.clone()),
            ("taken", time_of(manifest)),
            ("size", format!("{bytes} bytes")),
            ("checksum", checksum.clone()),
            ("files", manifest.files.len().to_string()),
        ] {
            main.add_row([what, &value]);
        }
        let mut files = table(&["FILE", "BYTES", "CRC-32"], colour);
        for file in &manifest.files {
            files.add_row([file.name.clone(), file.bytes.to_string(), format!("{:08x}", file.crc32)]);
        }
        let notes = [manifest.releases(), CHECKSUMS_ONLY.into()].map(|note| wrapped(&note, COLUMNS)).join("\n");
        format!("{}\n\n{notes}\n\n{}", main.trim_fmt(), files.trim_fmt())
    }
}

/// Runs `bazaar backup`: saves a backup, streams it to stdout, or inspects an existing one.
pub async fn run(context: &Context, args: BackupArgs) -> Result<()> {
    let report = match (args.command, args.file) {
        (Some(BackupCommand::Inspect { file }), other) => {
            ensure!(other.is_none(), "unexpected file before 'inspect'; see {}", hint::help("backup inspect").quoted());
            let verified = inspect(&file).await?;
            BackupReport::new(file, verified)
        }
        (None, Some(file)) if file.as_os_str() == STANDARD_STREAM => {
            ensure!(args.keep.is_none(), CliError::new(Exit::Usage, "--keep needs a directory, not stdout"));
            return stream(context, args.replica).await;
        }
        (None, path) => save(context, &path.context("missing the output file")?, args.replica, args.keep).await?,
    };
    context.printer.print(&report);
    Ok(())
}

/// Saves a backup in the file `path`. With `keep`, `path` is a directory: the backup is added to it, and old backups
/// are deleted. A failed download leaves no file behind.
async fn save(
    context: &Context,
    path: &Path,
    replica: Option<ReplicaId>,
    keep: Option<NonZeroUsize>,
) -> Result<BackupReport> {
    let Some(keep) = keep else {
        let draft = DraftFile::begin(path)?;
        return Ok(BackupReport::new(path.to_owned(), take(context, replica, |input| draft.fill(input)).await?));
    };
    make_private(path).with_context(|| format!("cannot create the directory {}", path.display()))?;
    let file = path.join(series::name_at(OffsetDateTime::now_utc()));
    let draft = DraftFile::begin_as(&file, path.join(series::PARTIAL))?;
    let verified = take(context, replica, |input| draft.fill(input)).await?;
    // Old backups are deleted only after the new one is complete, so a failed backup never costs a good one.
    let replicas = Replica::all(&context.cluster()?, context.frontend.caller());
    let source = replicas.iter().find(|replica| replica.id == verified.manifest.replica);
    let source = source.context("the backup comes from a replica that is not in the configuration")?;
    let supersedes = async |old: &Path| series::supersedes(&verified.manifest, source, old).await;
    let series::Skipped { unrelated, corrupt } =
        series::prune(path, &file, keep, supersedes, async |old| inspect(old).await.map(drop)).await?;
    if context.printer.format == Format::Table {
        if unrelated > 0 {
            let count = counted(unrelated as u64, "backup");
            print_note(&format!(
                "also kept {count} that may have orders missing from this cluster; delete them manually"
            ));
        }
        for (_, error) in &corrupt {
            print_note(&format!("{error:#}; it does not count for --keep, so check the disk and delete it manually"));
        }
    }
    Ok(BackupReport { corrupt: corrupt.into_iter().map(|(old, _)| old).collect(), ..BackupReport::new(file, verified) })
}

/// Writes a backup, and nothing else, to stdout.
async fn stream(context: &Context, replica: Option<ReplicaId>) -> Result<()> {
    must_redirect_stdout()?;
    let Verified { manifest, bytes, .. } = take(context, replica, to_standard_output).await?;
    // With JSON output, a script may parse stderr, so print no plain-text note there.
    if context.printer.format == Format::Table {
        let orders = counted(manifest.orders, "order");
        print_note(&format!("backed up {orders} from replica {} ({bytes} bytes)", manifest.replica));
    }
    Ok(())
}

fn must_redirect_stdout() -> Result<()> {
    let hint = "a backup is binary data; redirect stdout to a file or a pipe";
    ensure!(!io::stdout().is_terminal(), CliError::new(Exit::Usage, hint));
    Ok(())
}

/// Reads a whole backup and verifies its checksums, without unpacking it.
async fn inspect(path: &Path) -> Result<Verified> {
    let file = open_backup(path).with_context(|| format!("cannot read backup {}", path.display()))?;
    let verified = spawn_blocking(|| read_archive(BufReader::new(file), |_| Ok(io::sink()))).await?;
    verified.with_context(|| format!("invalid backup {}", path.display()))
}
