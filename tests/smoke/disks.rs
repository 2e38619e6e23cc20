//! A disk that fails or hangs never leaves the cluster worse off than doing nothing. `tests/e2e/disks` has more.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use bazaar_harness::{
    Cluster,
    cluster::REPLICAS,
    command::run,
    faults::shim::{Reads, Shim},
    process::binary,
};

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn replicas_that_all_fail_to_apply_an_entry_resume_when_their_disks_do() -> Result<()> {
    let cluster = Cluster::start_cold().await?;
    cluster.set_reads(&REPLICAS, Reads::Fail(".sst"))?;
    // This trade may get no response.
    let _retry = cluster.start_bazaar("retry", &["buy", "S1", "1", "--key", "old-700"])?;
    let status = cluster.wait_status("cannot read its disk and does not vote").await?;
    for expected in ["IO error: While pread ", "a repair starts in ", "check the disk of "] {
        ensure!(status.contains(expected) && !status.contains("corrupt"), "{status}");
    }
    cluster.set_reads(&REPLICAS, Reads::Work)?;
    cluster.wait_healthy_without_repair().await?;
    let (_, order) = cluster.trade("old-700", "S1", "buy", 1).await?;
    ensure!(order["data"]["number"] == 700, "{order}");
    let history = cluster.run_json("history", &["status", "--history"]).await?;
    let mut entries = history["recoveries"].as_array().into_iter().flatten();
    ensure!(entries.any(|entry| entry["kind"] == "read_error"), "a failed read is no crash: {history}");
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn a_leader_whose_scan_hangs_is_replaced_and_the_status_names_its_disk() -> Result<()> {
    let cluster = Cluster::start_cold().await?;
    let leader = cluster.leader().await?;
    cluster.set_reads(&[leader], Reads::Hang(".sst"))?;
    let (status, page) = cluster.get(&format!("{}/orders?after=700&limit=100", cluster.url())).await?;
    ensure!(status == 200 && page["data"][0]["number"] == 701, "{page}");
    ensure!(cluster.leader().await? != leader);
    cluster.wait_status(&format!("replica {leader}'s disk is not completing reads")).await?;
    cluster.set_reads(&[leader], Reads::Work)?;
    cluster.wait_healthy_without_repair().await
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn a_command_succeeds_only_if_its_backup_or_its_keys_have_reached_the_disk() -> Result<()> {
    const NAME: &str = "bazaar";
    let cluster = Cluster::start().await?;
    let shim = Shim::install(cluster.directory())?;
    let directory = cluster.directory().join("operator");
    fs::create_dir(&directory)?;
    let ends = |line: &str, code, reason: &str| {
        let mut command = Command::new("env");
        command.args(shim.variables(NAME, &directory)?).current_dir(&directory);
        command.args(["sh", "-c", &format!("exec \"$0\" --config \"$1\" --url \"$2\" {line}")]);
        command.arg(binary("bazaar")).arg(cluster.config()).arg(cluster.url());
        let finished = run(command)?;
        ensure!(finished.status.code() == Some(code) && finished.err.contains(reason), "{line}: {finished:?}");
        Ok(())
    };
    ends("backup saved", 0, "")?;
    ensure!(shim.is_durable(NAME, &directory.join("saved"))?, "a power failure would take the backup");

    for line in ["certs init", "certs renew"] {
        ends(line, 0, "")?;
        ensure!(shim.is_durable(NAME, &directory.join("certs/frontend.key"))?, "{line}: a power failure would undo it");
    }
    let read_key = || fs::read(directory.join("certs/frontend.key"));
    let key = read_key()?;
    shim.fail_syncs(NAME, true)?;
    ends("backup - >streamed", 1, "cannot sync stdout")?;
    ends("certs renew", 1, ".new: Input/output error")?;
    ensure!(read_key()? == key, "a key was replaced by one that is not on the disk");
    Ok(())
}
