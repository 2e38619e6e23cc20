//! Disk faults. A replica with corrupt files is repaired. One whose disk fails exits with one error message that says
//! what is wrong and what to do. The others accept trades, and no acknowledged order is lost.

mod corruption;
mod displaced;
mod lost;
mod newer;
mod reading;
mod several;
mod table;
mod writing;

use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::wait_success,
    faults::disk::{files, used_length},
    wait_until,
};
use bazaar_order_raft::state_machine::snapshot::current_generation;
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, Options};

/// Frequent snapshots, with almost no log after them.
const SMALL_SNAPSHOTS: &str = "raft.snapshot_every_entries = 40\nraft.log_kept_entries = 5";

/// Runs a workload, which must succeed. Returns the file with all orders acknowledged so far.
async fn trade(cluster: &Cluster, requests: &str) -> Result<PathBuf> {
    let records = cluster.directory().join("acknowledged");
    let path = records.to_str().context("the path is not UTF-8")?;
    let arguments =
        ["workload", "--all-stocks", "--requests", requests, "--clients", "4", "--prob", "1", "--records", path];
    let report = wait_success(cluster.start_bazaar("workload", &arguments)?).await?;
    ensure!(report.contains("mismatches: 0"), "{report}");
    Ok(records)
}

/// Runs `bazaar check` and ignores replicas that are down.
async fn check_the_rest(cluster: &Cluster, records: &Path) -> Result<()> {
    let records = records.to_str().context("the path is not UTF-8")?;
    cluster.run_bazaar("check", &["check", "--allow-unreachable", "--records", records]).await.map(drop)
}

/// The largest file under a directory with this name prefix and suffix.
fn largest(directory: &Path, begins: &str, ends: &str) -> Result<PathBuf> {
    let named = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(begins) && name.ends_with(ends)
    };
    let found =
        files(directory)?.into_iter().filter(named).max_by_key(|path| path.metadata().map_or(0, |file| file.len()));
    found.with_context(|| format!("no {begins}*{ends} in {}", directory.display()))
}

/// The largest table file in the orders column family.
fn orders_table(state: &Path) -> Result<PathBuf> {
    // The properties at the end of a table include `rocksdb.column.family.name`, of which only the end is stored.
    let is_of_orders = |bytes: &[u8]| bytes.windows(10).any(|window| window == b"nameorders");
    let tables = files(state)?.into_iter().filter(|path| path.extension().is_some_and(|end| end == "sst"));
    let found = tables.filter_map(|path| Some((fs::read(&path).ok()?, path))).filter(|(bytes, _)| is_of_orders(bytes));
    Ok(found.max_by_key(|(bytes, _)| bytes.len()).context("no table has orders")?.1)
}

/// Stops a replica, and compacts its log and its state into one table file for each column family.
///
/// Call this before you corrupt a table. Otherwise RocksDB rewrites the tables soon after the next start, and the test
/// may corrupt a file that is no longer in use.
async fn stop_and_compact(cluster: &mut Cluster, id: u64) -> Result<()> {
    let data = cluster.data(Name::Replica(id));
    cluster.stop(Name::Replica(id)).await?;
    let mut everything = CompactOptions::default();
    everything.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    for path in [data.join("raft"), current_generation(&data.join("state"))?] {
        let families = DB::list_cf(&Options::default(), &path)?;
        let db = DB::open_cf(&Options::default(), &path, &families)?;
        for family in families.iter().filter_map(|name| db.cf_handle(name)) {
            db.compact_range_cf_opt(family, None::<&[u8]>, None::<&[u8]>, &everything);
        }
    }
    Ok(())
}

/// Flips a bit in a file, and thus in all its hard links.
fn flip(file: &Path, at: fn(usize) -> usize) -> Result<()> {
    let mut bytes = fs::read(file)?;
    let position = at(used_length(file)? as usize);
    bytes[position] ^= 1;
    // In place, because a running replica may be reading the file.
    fs::File::options().write(true).open(file)?.write_all(&bytes)?;
    Ok(())
}

/// The newest complete checkpoint.
fn checkpoint(data: &Path) -> Result<PathBuf> {
    let directories = fs::read_dir(data.join("snapshots"))?.filter_map(|entry| entry.ok().map(|entry| entry.path()));
    let finished = directories
        .filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("checkpoint-")));
    finished.max().context("there is no checkpoint")
}

async fn has_checkpoint(data: &Path) -> Result<()> {
    wait_until("there is a checkpoint", || async { checkpoint(data).ok() }).await.map(drop)
}

/// Waits until a replica has purged log entries, which needs a checkpoint.
async fn purged(cluster: &Cluster, id: u64) -> Result<()> {
    wait_until("the log is purged", || async { (cluster.raft(id).await.ok()?.log.purged?.index > 20).then_some(()) })
        .await
}

/// Transfers leadership to `leader` and flips a bit in a stored order on each of these running replicas, after their
/// scrubs.
async fn corrupt_old_orders(cluster: &mut Cluster, ids: &[u64], leader: u64) -> Result<()> {
    for &id in ids {
        stop_and_compact(cluster, id).await?;
        cluster.restart(Name::Replica(id)).await?;
        cluster.wait_scrubbed(id).await?;
    }
    // First, because the replicas read orders to compare them while their positions differ.
    cluster.transfer(leader).await?;
    for &id in ids {
        // Rows are at the start of an .sst file.
        flip(&orders_table(&cluster.data(Name::Replica(id)).join("state"))?, |bytes| bytes / 4)?;
    }
    Ok(())
}

/// Waits until a replica has moved its files to `corrupt-NUMBER` and the cluster is healthy. Returns the recorded
/// reason.
async fn repaired(cluster: &Cluster, id: u64, number: u32) -> Result<String> {
    let file = cluster.data(Name::Replica(id)).join(format!("corrupt-{number}/CORRUPT"));
    let reason = wait_until(format!("{} exists", file.display()), || async { fs::read_to_string(&file).ok() }).await?;
    cluster.wait_status("Healthy").await?;
    Ok(reason)
}

/// Starts a replica that must refuse to start; returns its error message.
async fn refusal(cluster: &mut Cluster, id: u64) -> Result<String> {
    let name = Name::Replica(id);
    // Ignore messages from earlier runs.
    fs::write(cluster.data(name).with_extension("log"), "")?;
    cluster.launch(name)?;
    exit_error(cluster, id, &[1]).await
}

/// Waits until a replica exits with one of these codes; returns its only error message.
async fn exit_error(cluster: &mut Cluster, id: u64, codes: &[i32]) -> Result<String> {
    let (code, mut errors) = cluster.wait_exit(Name::Replica(id)).await?;
    ensure!(
        codes.contains(&code) && errors.len() == 1,
        "expected an exit code in {codes:?} and one error message, got {code} and {errors:?}"
    );
    errors.pop().context("there is no error message")
}

/// Trades until a replica exits.
async fn trade_until_exit(cluster: &mut Cluster, id: u64, codes: &[i32]) -> Result<(String, PathBuf)> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let records = trade(cluster, "200").await?;
        if cluster.has_exited(Name::Replica(id))? {
            return Ok((exit_error(cluster, id, codes).await?, records));
        }
        ensure!(Instant::now() < deadline, "replica {id} did not exit");
    }
}
