//! Repairs, restores and recoveries make each step durable before the next one relies on it. A power failure at a random
//! moment would rarely fall between them, so these tests read the order of the syncs.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::wait_success,
    faults::shim::{FileCall, Shim},
    process::Process,
    project,
    refusal::check_reason,
    wait::WAIT_MAX,
    wait_until,
};
use tempfile::TempDir;

const RECOVERY: &str = "recovery";

/// Checks that these paths in the data directory of a `replica` have become durable in this order.
fn check_synced_in_order(cluster: &Cluster, replica: Name, paths: &[&str]) -> Result<()> {
    let place = |path: &&str| cluster.shim()?.syncs_before_name(replica, &cluster.data(replica).join(path));
    let places = paths.iter().map(place).collect::<Result<Vec<_>>>()?;
    ensure!(places.is_sorted(), "{paths:?} became durable with the syncs {places:?}");
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn a_repair_and_a_restore_sync_the_files_that_they_move_before_they_go_on() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    cluster.load_shim()?;
    cluster.launch_all().await?;
    let replica = Name::Replica(cluster.follower().await?);
    cluster.kill(replica);
    fs::write(cluster.data(replica).join("CORRUPT_STATE"), "a bit")?;
    cluster.launch(replica)?;
    let reason = cluster.data(replica).join("corrupt-1/CORRUPT");
    wait_until("the state is replaced", || async { reason.exists().then_some(()) }).await?;
    cluster.wait_all_ready().await?;
    // The first path was synced while its directory was still the draft of the replacement.
    let repair = ["state/generation-1/CURRENT", "replacement", "corrupt-1/state", "state/CURRENT"];
    check_synced_in_order(&cluster, replica, &repair)?;

    let file = cluster.directory().join("orders.backup");
    cluster.run_bazaar("backup", &["backup", &file.to_string_lossy()]).await?;
    let restored = cluster.restore(&file).await?;
    let old_log = format!("before-{}/raft", restored["cluster_id"].as_str().context("no cluster id")?);
    check_synced_in_order(&cluster, replica, &[&old_log, "state/CURRENT", "state/generation-1", "raft/CURRENT"])
}

/// The data directories of a release, and a directory for a backup whose files the shim watches.
struct Recovery {
    directory: TempDir,
    shim: Shim,
    variables: [String; 3],
    backup: PathBuf,
}

impl Recovery {
    fn prepare() -> Result<Self> {
        let directory = TempDir::new()?;
        let archive = project().join("tests/released/030ad915.tar.gz");
        ensure!(Command::new("tar").arg("-xzf").arg(archive).current_dir(&directory).status()?.success());
        let target = directory.path().join("target");
        fs::create_dir(&target)?;
        let shim = Shim::install(directory.path())?;
        let variables = shim.variables(RECOVERY, &target)?;
        Ok(Self { directory, shim, variables, backup: target.join("recovered.backup") })
    }

    fn start(&self) -> Result<Process> {
        let wrapper = Vec::from_iter(["env"].into_iter().chain(self.variables.iter().map(String::as_str)));
        let source = self.directory.path().join("data/replica-1");
        let arguments = ["recover".into(), source, "--to".into(), self.backup.clone()];
        Process::start_wrapped(&wrapper, "bazaar", arguments, &self.directory.path().join("output"))
    }
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn a_recovery_syncs_the_content_and_the_name_of_its_backup() -> Result<()> {
    let recovery = Recovery::prepare()?;
    wait_success(recovery.start()?).await?;
    ensure!(recovery.shim.is_durable(RECOVERY, &recovery.backup)?, "a power failure could lose the backup");
    Ok(())
}

/// An older state could lack orders that a recovery onto another disk would save.
#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn a_recovery_that_cannot_write_the_newest_state_does_not_fall_back_to_an_older_one() -> Result<()> {
    let recovery = Recovery::prepare()?;
    recovery.shim.fail_once(RECOVERY, FileCall::Write, ".sst", 0)?;
    let mut process = recovery.start()?;
    let status = process.wait(WAIT_MAX).await?;
    let output = process.output();
    ensure!(status.code() == Some(1) && !recovery.backup.exists() && !output.contains("skipped"), "{status}: {output}");
    check_reason(&output, "Input/output error")
}
