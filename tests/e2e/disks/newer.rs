//! Going back to an older release. Its files stay readable, and data that it does not understand is never repaired.

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, cluster::REPLICAS, faults::disk::files};
use bazaar_order_raft::state_machine::{snapshot::current_generation, store::VERSION_KEY};
use bazaar_shop::{codec, version::NEWEST};
use rocksdb::{DB, IteratorMode, Options};

/// Opens the log or the state of a stopped replica.
fn open(cluster: &Cluster, id: u64, part: &str) -> Result<DB> {
    let path = cluster.data(Name::Replica(id)).join(part);
    let path = if part == "state" { current_generation(&path)? } else { path };
    Ok(DB::open_cf(&Options::default(), &path, DB::list_cf(&Options::default(), &path)?)?)
}

/// Starts a replica, which must stay up, say that it is too old, and move nothing.
async fn must_be_outdated(cluster: &mut Cluster, id: u64, reason: &str) -> Result<()> {
    cluster.launch(Name::Replica(id))?;
    let status = cluster.wait_status(&format!("upgrade replica-{id}")).await?;
    let status = status.split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(status.contains(reason) && status.contains("outdated") && !status.contains("corrupt"), "{status}");
    let is_of_a_repair = |path: &std::path::PathBuf| path.to_string_lossy().to_lowercase().contains("/corrupt");
    ensure!(!files(&cluster.data(Name::Replica(id)))?.iter().any(is_of_a_repair), "a repair has begun");
    Ok(())
}

#[tokio::test]
async fn a_replica_with_an_unknown_column_family_waits_and_loses_nothing() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    for part in ["state", "raft"] {
        cluster.stop(Name::Replica(1)).await?;
        open(&cluster, 1, part)?.create_cf("later", &Options::default())?;
        must_be_outdated(&mut cluster, 1, "the column family 'later' is unknown").await?;
        ensure!(cluster.trade(part, "S1", "buy", 1).await?.0 == 200);

        cluster.stop(Name::Replica(1)).await?;
        open(&cluster, 1, part)?.drop_cf("later")?;
        cluster.launch(Name::Replica(1))?;
        cluster.wait_status("Healthy").await?;
    }
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn a_replica_that_meets_an_unknown_operation_waits_until_its_next_start() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    ensure!(cluster.trade("the-key", "S1", "buy", 1).await?.0 == 200);
    cluster.check(None).await?;
    // After a crash, the replica applies its log again.
    cluster.kill(Name::Replica(1));
    let db = open(&cluster, 1, "raft")?;
    let log = db.cf_handle("log").context("no log")?;
    // The tag of a trade, and its key with the length.
    let tag_in = |entry: &[u8]| entry.windows(9).position(|bytes| bytes == b"\0\x07the-key");
    let mut entries = db.iterator_cf(log, IteratorMode::Start).flatten();
    let (index, known) = entries.find(|(_, entry)| tag_in(entry).is_some()).context("no trade")?;
    let mut unknown = known.to_vec();
    unknown[tag_in(&known).context("no trade")?] = 99;
    db.put_cf(log, &index, unknown)?;
    drop(entries);
    drop(db);
    must_be_outdated(&mut cluster, 1, "cannot apply log entry").await?;

    cluster.stop(Name::Replica(1)).await?;
    let db = open(&cluster, 1, "raft")?;
    db.put_cf(db.cf_handle("log").context("no log")?, index, known)?;
    drop(db);
    cluster.launch(Name::Replica(1))?;
    cluster.wait_status("Healthy").await.map(drop)
}

#[tokio::test]
async fn replicas_that_are_all_too_old_for_their_data_restore_a_backup() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    ensure!(cluster.trade("kept", "S1", "buy", 1).await?.0 == 200);
    let file = cluster.directory().join("orders.backup").display().to_string();
    cluster.run_bazaar("backup", &["backup", &file]).await?;
    ensure!(cluster.run_bazaar("finalize", &["finalize"]).await?.contains("nothing changed"));
    for id in REPLICAS {
        cluster.stop(Name::Replica(id)).await?;
        let db = open(&cluster, id, "state")?;
        db.put_cf(db.cf_handle("meta").context("no meta")?, VERSION_KEY, codec::encode(&(NEWEST + 1)))?;
        db.flush_cf(db.cf_handle("meta").context("no meta")?)?;
    }
    for id in REPLICAS {
        must_be_outdated(&mut cluster, id, "but this binary supports").await?;
    }
    cluster.run_refused(&["restore", &file], 5, &format!("add: --discard-orders {}", cluster.created_id())).await?;
    cluster.run_bazaar("restore", &["restore", &file, "--discard-orders", &cluster.created_id()]).await?;
    cluster.run_bazaar("order", &["order", "--key", "kept", "--url", &cluster.url()]).await.map(drop)
}
