//! Waiting cures whatever a restart would: once its disk works again, a replica does all its chores, and keeps no trace
//! of the fault.

use std::{fs, path::Path};

use anyhow::{Context as _, Result, ensure};
use bazaar_protocol::{api::Data, status::raft_view::RaftView};
use tokio::time::sleep;

use super::{
    cluster::{Cluster, Node},
    faults::Faults,
    rules::{HEAL_MAX, POLL_PAUSE},
};

/// What a data directory has while nothing is going on. RocksDB looks after the content of its own directories.
const EXPECTED: [&str; 11] = [
    "BAZAAR",
    "LOCK",
    "corrupt-",
    "events.jsonl",
    "identity.json",
    "incoming",
    "lent",
    "raft",
    "snapshots",
    "state",
    "synced",
];
/// How many events a replica keeps.
const EVENTS_MAX: usize = 1_000;

/// Call this after the clients have stopped.
pub(super) async fn nothing_is_left(faults: &Faults<'_>) -> Result<()> {
    let cluster = faults.cluster;
    for &node in &cluster.replicas {
        // This comes first, because the next snapshot or backup may be days away, and must not be what cleans up.
        eventually(cluster, node, async || has_no_stray_files(&node.data())).await?;
        eventually(cluster, node, async || does_its_chores(cluster, node).await).await?;
        // A new machine has no history.
        if !faults.harm.borrow().logs.contains(&node) {
            let events = fs::read_to_string(node.data().join("events.jsonl"))?;
            let is_complete = events.contains("started with a new log") || events.lines().count() >= EVENTS_MAX;
            ensure!(is_complete, "{node} has lost its earlier events");
        }
    }
    cluster.context.count("checks after disk faults", 1);
    Ok(())
}

async fn eventually(cluster: &Cluster<'_>, node: Node, rule: impl AsyncFn() -> Result<()>) -> Result<()> {
    let deadline = cluster.context.now() + HEAL_MAX;
    while let Err(error) = rule().await {
        ensure!(cluster.context.now() < deadline, "{node} has not recovered from its disk faults: {error:#}");
        sleep(POLL_PAUSE / 2).await;
    }
    Ok(())
}

fn has_no_stray_files(data: &Path) -> Result<()> {
    let has_only = |directory: &str, prefixes: &[&str], count_max: usize| {
        let mut names = Vec::new();
        // A fault may have deleted the snapshots.
        for entry in fs::read_dir(data.join(directory)).into_iter().flatten() {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        let are_expected = names.iter().all(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)));
        ensure!(are_expected && names.len() <= count_max, "stray files in /{directory}: {names:?}");
        Ok(())
    };
    has_only("", &EXPECTED, usize::MAX)?;
    has_only("incoming", &[], 0)?;
    has_only("lent", &[], 0)?;
    has_only("state", &["CURRENT", "generation-"], 2)?;
    // The two with the latest names stay, and so does the one in use.
    has_only("snapshots", &["checkpoint-"], 3)
}

/// Checks that a replica takes a snapshot, purges its log, sends a backup, and has nothing to complain about.
async fn does_its_chores(cluster: &Cluster<'_>, node: Node) -> Result<()> {
    let post = |path| cluster.client.post(node.url() + path).timeout(HEAL_MAX).send();
    let applied = cluster.observe(node).await.and_then(|health| health.applied).context("it has applied nothing")?;
    post("/admin/snapshot").await?.error_for_status()?;
    sleep(POLL_PAUSE / 2).await;
    let request = cluster.client.get(node.url() + "/admin/raft").timeout(HEAL_MAX);
    let Data { data: RaftView { snapshot, log, .. } } = request.send().await?.json().await?;
    ensure!(snapshot.is_some_and(|it| it.index >= applied), "it takes no snapshot");
    ensure!(log.purged.map_or(0, |it| it.index) + cluster.kept_entries >= applied, "it does not purge its log");
    let backup = post("/admin/backup").await?;
    ensure!(backup.status().is_success(), "it sends no backup: {}", backup.text().await?);
    backup.bytes().await?;
    let health = cluster.observe(node).await.context("it does not respond")?;
    ensure!(health.problems.is_empty(), "it reports {:?}", health.problems);
    let warnings = health.warnings.get(&format!("replica {}", health.id));
    ensure!(warnings.is_none(), "it warns: {warnings:?}");
    Ok(())
}
