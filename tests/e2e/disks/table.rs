//! Every kind of file in a replica's data directory × every kind of corruption × the state of the other replicas, with
//! TLS.
//!
//! The kinds of files are read from a real directory, so a new file gets its cells without a change here. In each cell,
//! all acknowledged orders must survive, and the cluster must become healthy without an operator.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    faults::disk::{copy_directory, files, is_write_ahead, used_length},
    wait_until,
};
use regex::Regex;
use tokio::time::timeout;

use super::{has_checkpoint, trade};

const VICTIM: u64 = 2;
/// It is missing the newest orders.
const BEHIND: u64 = 1;
/// Apart from the victim, only it has the newest orders.
const LEADER: u64 = 3;
/// The sampling stride. It is prime, so that the sample covers every kind of corruption.
const SAMPLE_EVERY: usize = 17;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Corruption {
    HeaderBit,
    LengthBit,
    BodyBit,
    LastRecordBit,
    Truncated,
    Zeroed,
    Deleted,
    OlderCopy,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Others {
    Healthy,
    BehindAndLeaderDown,
}

#[derive(Debug)]
struct Cell {
    /// A file or directory, relative to the data directory.
    path: PathBuf,
    corruption: Corruption,
    others: Others,
}

/// A stopped cluster, with copies of its directories from which each cell starts.
struct Table {
    cluster: Cluster,
    acknowledged: PathBuf,
    /// Earlier copies of the victim's directory, newest first.
    older: [PathBuf; 2],
}

impl Table {
    async fn prepare() -> Result<Self> {
        // Each cell waits for an election timeout, and none needs a stable leader.
        let mut cluster = Cluster::prepare("")?.with_product_timeouts()?;
        cluster.enable_tls()?;
        cluster.launch_all().await?;
        let victim = Name::Replica(VICTIM);
        let data = cluster.data(Name::Replica(VICTIM));
        let older = ["same-run", "earlier-run"].map(|name| data.with_extension(name));
        cluster.transfer(LEADER).await?;
        trade(&cluster, "100").await?;
        // Create a checkpoint and .sst files; a restart writes those of the log.
        let snapshot = format!("{}/admin/snapshot", cluster.admin_url(VICTIM));
        cluster.client().post(snapshot).send().await?.error_for_status()?;
        has_checkpoint(&data).await?;
        cluster.stop(victim).await?;
        copy_directory(&data, &older[1])?;
        cluster.restart(victim).await?;
        trade(&cluster, "2").await?;
        cluster.kill(Name::Replica(BEHIND));
        // Otherwise a compaction could delete a file during the copy.
        cluster.signal(victim, "STOP")?;
        copy_directory(&data, &older[0])?;
        cluster.signal(victim, "CONT")?;
        let acknowledged = trade(&cluster, "20").await?;
        cluster.kill_all()?;
        for data in directories(&cluster) {
            copy_directory(&data, &data.with_extension("intact"))?;
        }
        Ok(Self { cluster, acknowledged, older })
    }

    fn intact(&self) -> PathBuf {
        self.cluster.data(Name::Replica(VICTIM)).with_extension("intact")
    }

    /// Skips corruption that would be a no-op, such as an older copy of an immutable file.
    fn cells(&self) -> Result<Vec<Cell>> {
        use Corruption::*;
        let intact = self.intact();
        let numbers = Regex::new("[0-9]+")?;
        let mut all = files(&intact)?;
        // The largest file of each kind is inserted last.
        all.sort_by_key(|file| file.metadata().map_or(0, |file| file.len()));
        let mut kinds = BTreeMap::new();
        for file in &all {
            for path in file.strip_prefix(&intact)?.ancestors().filter(|path| path.parent().is_some()) {
                kinds.insert(numbers.replace_all(&path.to_string_lossy(), "N").into_owned(), path);
            }
        }
        let mut cells = Vec::new();
        for path in kinds.values() {
            for corruption in [HeaderBit, LengthBit, BodyBit, LastRecordBit, Truncated, Zeroed, Deleted, OlderCopy] {
                let applies = match corruption {
                    Deleted => true,
                    OlderCopy => self.older_copy(path).is_some(),
                    _ => intact.join(path).is_file() && used_length(&intact.join(path))? > 0,
                };
                if applies {
                    let both = [Others::Healthy, Others::BehindAndLeaderDown];
                    cells.extend(both.map(|others| Cell { path: path.to_path_buf(), corruption, others }));
                }
            }
        }
        println!("{} cells for {} kinds of files and directories: {:?}", cells.len(), kinds.len(), kinds.keys());
        Ok(cells)
    }

    fn older_copy(&self, path: &Path) -> Option<PathBuf> {
        let content = |path: &Path| -> Vec<_> {
            files(path).unwrap_or_else(|_| vec![path.to_owned()]).iter().map(|file| fs::read(file).ok()).collect()
        };
        let mut copies = self.older.iter().map(|older| older.join(path));
        copies.find(|copy| copy.exists() && content(copy) != content(&self.intact().join(path)))
    }

    fn corrupt(&self, Cell { path, corruption, .. }: &Cell) -> Result<()> {
        let target = self.cluster.data(Name::Replica(VICTIM)).join(path);
        let remove = || if target.is_dir() { fs::remove_dir_all(&target) } else { fs::remove_file(&target) };
        let mut bytes = fs::read(&target).unwrap_or_default();
        let length = if target.is_file() { used_length(&target)? as usize } else { 0 };
        let record = middle_record(path, &bytes[..length]);
        match corruption {
            Corruption::HeaderBit => bytes[record] ^= 1,
            // The record then seems to extend beyond the end of the file, like a torn write.
            Corruption::LengthBit => bytes[record + 5] ^= 0x40,
            Corruption::BodyBit => bytes[length / 3] ^= 1,
            Corruption::LastRecordBit => bytes[length - 3] ^= 1,
            Corruption::Truncated => bytes.truncate(length / 2),
            Corruption::Zeroed => bytes.fill(0),
            Corruption::Deleted => return Ok(remove()?),
            Corruption::OlderCopy => {
                remove()?;
                return copy_directory(&self.older_copy(path).context("there is no older copy")?, &target);
            }
        }
        Ok(fs::write(&target, bytes)?)
    }

    /// Returns whether the victim needed a repair.
    async fn run(&mut self, cell: &Cell) -> Result<bool> {
        self.cluster.kill_all()?;
        for data in directories(&self.cluster) {
            fs::remove_dir_all(&data)?;
            copy_directory(&data.with_extension("intact"), &data)?;
        }
        self.corrupt(cell)?;
        let cluster = &mut self.cluster;
        let set_aside = cluster.data(Name::Replica(VICTIM)).join("corrupt-1");
        let last = Name::Replica(if cell.others == Others::Healthy { VICTIM } else { LEADER });
        for name in cluster.names().filter(|name| *name != last) {
            cluster.launch(name)?;
        }
        // If the victim helps elect a leader that is missing orders, this trade reuses one of their numbers.
        let traded = wait_until("the cluster trades, or the victim reports its corruption", || async {
            if cluster.health(VICTIM).await.is_ok_and(|health| health.has_unusable_data()) {
                return Some(None);
            }
            let (_, response) =
                timeout(Duration::from_secs(1), cluster.trade("next", "S1", "buy", 1)).await.ok()?.ok()?;
            response["data"]["transaction_number"].as_u64().map(Some)
        });
        let traded = traded.await?;
        ensure!(!set_aside.join("identity.json").exists(), "the victim gave up its log without a quorum");
        cluster.launch(last)?;
        cluster.wait_scrubbed(VICTIM).await?;
        cluster.wait_status("Healthy").await?;
        // The leader serves the reads, so this checks the victim's own copy.
        cluster.transfer(VICTIM).await?;
        let (status, response) = cluster.trade("next", "S1", "buy", 1).await?;
        ensure!(
            status == 200 && traded.is_none_or(|number| response["data"]["transaction_number"] == number),
            "{response}"
        );
        cluster.check(Some(&self.acknowledged)).await?;
        ensure!(!set_aside.with_file_name("corrupt-2").exists(), "the victim was repaired twice");
        // The victim has acknowledged every record of that file. Damage that it survives unnoticed has missed them.
        ensure!(set_aside.exists() || !is_write_ahead(&cell.path), "the damage to the log was not noticed");
        Ok(set_aside.exists())
    }
}

fn directories(cluster: &Cluster) -> Vec<PathBuf> {
    cluster.names().map(|name| cluster.data(name)).filter(|data| data.exists()).collect()
}

/// The offset of a record near the middle of a file in RocksDB's log format; 0 for other files. A record is a 4-byte
/// checksum, a 2-byte length, a 1-byte type and the data.
fn middle_record(path: &Path, bytes: &[u8]) -> usize {
    let name = path.to_string_lossy();
    let mut record = 0;
    let mut next = 0;
    while (name.ends_with(".log") || name.contains("MANIFEST")) && next < bytes.len() / 2 {
        record = next;
        next += 7 + usize::from(u16::from_le_bytes([bytes[record + 4], bytes[record + 5]]));
    }
    record
}

async fn run_cells(is_chosen: impl Fn(usize, &Cell) -> bool) -> Result<()> {
    let mut table = Table::prepare().await?;
    let mut counts = BTreeMap::new();
    let mut failures = Vec::new();
    for (number, cell) in table.cells()?.iter().enumerate() {
        if !is_chosen(number, cell) {
            continue;
        }
        let result = match table.run(cell).await {
            Ok(true) => "repaired",
            Ok(false) => "needed no repair",
            Err(error) => {
                let log = table.cluster.process(Name::Replica(VICTIM)).map(|process| process.output());
                failures.push(format!("{cell:?}: {error:#}\n{}", log.unwrap_or_default()));
                "FAILED"
            }
        };
        println!("{} {:?} {:?}: {result}", cell.path.display(), cell.corruption, cell.others);
        *counts.entry((cell.others, result)).or_insert(0) += 1;
    }
    println!("{counts:?}");
    ensure!(!counts.is_empty() && failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[tokio::test]
async fn a_replica_with_any_corruption_in_its_newest_log_file_elects_no_stale_leader() -> Result<()> {
    run_cells(|_, cell| is_write_ahead(&cell.path) && cell.others == Others::BehindAndLeaderDown).await
}

#[tokio::test]
async fn a_replica_with_any_corruption_in_its_marker_file_starts() -> Result<()> {
    run_cells(|_, cell| cell.path == Path::new("BAZAAR") && cell.others == Others::Healthy).await
}

#[tokio::test]
async fn acknowledged_orders_survive_a_sample_of_all_corruption() -> Result<()> {
    run_cells(|number, _| number.is_multiple_of(SAMPLE_EVERY)).await
}

#[tokio::test]
#[cfg_attr(not(feature = "long"), ignore = "needs --long")]
async fn acknowledged_orders_survive_all_corruption_while_the_others_are_healthy() -> Result<()> {
    run_cells(|_, cell| cell.others == Others::Healthy).await
}

#[tokio::test]
#[cfg_attr(not(feature = "long"), ignore = "needs --long")]
async fn acknowledged_orders_survive_all_corruption_while_one_is_behind_and_the_leader_is_down() -> Result<()> {
    run_cells(|_, cell| cell.others == Others::BehindAndLeaderDown).await
}
