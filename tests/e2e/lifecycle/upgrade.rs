//! Rolling upgrades work in any order, while the oracle's clients trade. `scripts/check/upgrade` builds an earlier
//! release and runs these tests.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster,
    Name::{self, Catalog, Frontend, Replica},
    traffic::{AllowedFailures, Traffic},
    wait_until,
};
use bazaar_protocol::status::events::EventDetails;

/// The directory containing the earlier release's binaries.
const PREVIOUS: &str = "BAZAAR_PREVIOUS_BIN_DIR";
/// Short enough for a snapshot within seconds, and long enough for the oracle's copy of the log.
const SHORT_LOG: &str = "raft.snapshot_every_entries = 200\nraft.log_kept_entries = 600";

#[derive(Debug, Clone, Copy)]
enum Step {
    Upgrade(Name),
    RollBack(Name),
    /// Makes this replica the leader, kills it, and restarts it when it needs a snapshot from the second one.
    Crash(u64, u64),
}
use Step::{Crash, RollBack, Upgrade};

async fn crash(cluster: &mut Cluster, traffic: &Traffic, victim: u64, successor: u64) -> Result<()> {
    cluster.transfer(victim).await?;
    cluster.kill(Replica(victim));
    traffic.wait_new_trade().await?;
    cluster.transfer(successor).await?;
    let missed = cluster.health(successor).await?.last_log_index;
    wait_until("the missed entries are purged", || async {
        cluster.raft(successor).await.ok().filter(|raft| raft.log.first > missed)
    })
    .await?;
    cluster.launch(Replica(victim))?;
    wait_until("the snapshot is installed", || async {
        let events = cluster.events(victim).await.ok()?;
        events.into_iter().find(|event| matches!(event, EventDetails::SnapshotInstalled { .. }))
    })
    .await?;
    cluster.wait_ready(Replica(victim)).await
}

async fn upgrade(steps: &[Step]) -> Result<()> {
    let previous = std::env::var_os(PREVIOUS).map(PathBuf::from);
    let previous = previous.with_context(|| format!("{PREVIOUS} is not set; run scripts/check/upgrade"))?;
    let mut cluster = Cluster::prepare(SHORT_LOG)?.with_product_timeouts()?.with_frontends(2);
    cluster.bin_dir = Some(previous.clone());
    cluster.launch_all().await?;
    let mut traffic = Traffic::new()?;
    traffic.hurry();
    for name in [Frontend(1), Frontend(2)] {
        traffic.add_frontend(name.to_string(), cluster.url_of(name), AllowedFailures::Lost);
    }
    traffic.keep_copying_log(&cluster);
    traffic.add_shop(&cluster.url_of(Catalog)).await?;
    traffic.wait_trades().await?;
    let backup = cluster.directory().join("old.backup");
    cluster.run_bazaar("backup", &["backup", &backup.to_string_lossy()]).await?;
    let old_version = cluster.health(1).await?.cluster_version;

    let mut upgraded = Vec::new();
    for &step in steps {
        ensure!(cluster.health(1).await?.cluster_version == old_version, "the version rose before {step:?}");
        match step {
            Upgrade(name) => upgraded.push(name),
            RollBack(name) => upgraded.retain(|other| *other != name),
            Crash(..) => {}
        }
        let release_of = |name| (!upgraded.contains(&name)).then(|| previous.clone());
        match step {
            Upgrade(name) | RollBack(name) => {
                cluster.bin_dir = release_of(name);
                cluster.stop(name).await?;
                cluster.launch(name)?;
                cluster.wait_ready(name).await.with_context(|| format!("{step:?}"))?;
            }
            Crash(victim, successor) => {
                cluster.bin_dir = release_of(Replica(victim));
                crash(&mut cluster, &traffic, victim, successor).await.with_context(|| format!("{step:?}"))?;
            }
        }
        traffic.wait_trades_and_lookups().await.with_context(|| format!("after {step:?}"))?;
    }
    cluster.bin_dir = None;
    cluster.wait_status("Healthy").await?;
    ensure!(cluster.health(1).await?.cluster_version == old_version, "the version rose by itself");
    for _ in 0..2 {
        cluster.run_bazaar("finalize", &["finalize"]).await?;
    }
    let leader = cluster.health(cluster.leader().await?).await?;
    ensure!(leader.cluster_version == leader.binary_version, "the upgrade is not final");

    // The old CLI inspects and checks the new cluster, and restores the old backup into it.
    cluster.bin_dir = Some(previous.clone());
    traffic.finish(&cluster).await?;
    for command in [&["status"][..], &["log"], &["orders"], &["buy", "S1", "1"]] {
        cluster.run_bazaar(command[0], command).await?;
    }
    cluster.restore(&backup).await?;
    cluster.wait_all_ready().await?;
    // That is the way back after finalizing: the old release runs again.
    cluster.kill_all()?;
    for name in [Replica(1), Replica(2), Replica(3), Catalog, Frontend(1), Frontend(2)] {
        cluster.launch(name)?;
    }
    cluster.wait_all_ready().await?;
    cluster.bin_dir = None;
    cluster.check(None).await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(feature = "upgrade"), ignore = "needs scripts/check/upgrade")]
async fn replicas_first() -> Result<()> {
    upgrade(&[Replica(1), Replica(2), Replica(3), Catalog, Frontend(1), Frontend(2)].map(Upgrade)).await
}

#[tokio::test]
#[cfg_attr(not(feature = "upgrade"), ignore = "needs scripts/check/upgrade")]
async fn frontends_first_with_a_complete_rollback_after_a_snapshot() -> Result<()> {
    let all = [Frontend(1), Frontend(2), Catalog, Replica(3), Replica(2), Replica(1)];
    upgrade(&[&all.map(Upgrade)[..], &[Crash(3, 2)], &all.map(RollBack), &all.map(Upgrade)].concat()).await
}

#[tokio::test]
#[cfg_attr(not(feature = "upgrade"), ignore = "needs scripts/check/upgrade")]
async fn host_by_host_with_failovers_and_snapshots_in_both_directions() -> Result<()> {
    let first_host = [Replica(3), Frontend(1)].map(Upgrade);
    let other_hosts = [Replica(2), Frontend(2), Replica(1), Catalog].map(Upgrade);
    upgrade(&[&first_host[..], &[Crash(3, 2), Crash(2, 3)], &other_hosts].concat()).await
}
