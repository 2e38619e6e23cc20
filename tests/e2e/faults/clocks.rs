//! Holds while a leader's wall clock is wrong.

use anyhow::{Result, ensure};
use bazaar_harness::{Cluster, Name, wait_until};
use serde_json::{Value, json};

const YEAR_S: i64 = 365 * 86_400;

/// Returns the basket URL.
async fn hold(cluster: &Cluster, seconds: u32) -> Result<String> {
    let body = json!({"lines": [{"name": "S1", "type": "buy", "quantity": 1}], "hold_seconds": seconds});
    let url = format!("{}/baskets", cluster.url());
    let basket: Value = cluster.client().post(&url).json(&body).send().await?.error_for_status()?.json().await?;
    Ok(format!("{url}/{}", basket["data"]["id"]))
}

async fn wait_expired(cluster: &Cluster, url: &str) -> Result<()> {
    let expired = || async { (cluster.get(url).await.ok()?.1["data"]["state"] == "expired").then_some(()) };
    wait_until("the hold expires on an idle cluster", expired).await
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn a_leader_whose_clock_jumps_by_a_year_changes_no_deadline() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    cluster.load_shim()?;
    cluster.launch_all().await?;
    for jump in [YEAR_S, -YEAR_S] {
        let leader = cluster.leader().await?;
        let wrong = leader % 3 + 1;
        let name = Name::Replica(leader % 3 + 1);
        let before = hold(&cluster, 3_600).await?;
        // It also starts with that clock, so it never sees the correct time.
        cluster.kill(name);
        cluster.shim()?.set_clock(name, jump)?;
        cluster.restart(name).await?;
        cluster.wait_logged(name, "check NTP").await?;
        cluster.transfer(wrong).await?;
        let during = hold(&cluster, 3_600).await?;
        wait_expired(&cluster, &hold(&cluster, 1).await?).await?;
        let short = hold(&cluster, 1).await?;
        cluster.kill(name);
        wait_expired(&cluster, &short).await?;
        for url in [before, during] {
            let response = cluster.client().post(format!("{url}/confirm")).send().await?;
            ensure!(response.status() == 200, "{}", response.text().await?);
        }
        cluster.shim()?.set_clock(name, 0)?;
        cluster.restart(name).await?;
    }
    cluster.check(None).await.map(drop)
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
async fn a_hold_that_is_made_right_after_all_replicas_have_slept_gets_its_whole_time() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    cluster.load_shim()?;
    cluster.launch_all().await?;
    for hours in 1..=3 {
        for id in 1..=3 {
            cluster.shim()?.set_clock(Name::Replica(id), hours * 3_600)?;
        }
        let url = hold(&cluster, 600).await?;
        wait_expired(&cluster, &hold(&cluster, 1).await?).await?;
        ensure!(cluster.get(&url).await?.1["data"]["state"] == "held");
    }
    Ok(())
}
