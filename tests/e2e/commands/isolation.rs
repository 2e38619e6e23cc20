//! `bazaar cluster isolate` and `heal`, and what the replicas show of a partition.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{command::run, process::binary, wait_until};
use serde_json::Value;

use crate::commands::local_cluster::Local;

async fn raft(cluster: &Local, id: u64) -> Result<Value> {
    let (_, mut body) = cluster.prepared.get(&format!("{}/admin/raft", cluster.prepared.admin_url(id))).await?;
    Ok(body["data"].take())
}

/// The leader that the frontend uses.
async fn leader(cluster: &Local) -> Result<u64> {
    let url = format!("{}/leader", cluster.prepared.url());
    wait_until("there is a leader", || async { cluster.prepared.get(&url).await.ok()?.1["data"]["leader"].as_u64() })
        .await
}

/// Waits for an event of this kind, and returns its details.
async fn event(cluster: &Local, id: u64, kind: &str) -> Result<Value> {
    wait_until(&format!("replica {id} has the event {kind}"), || async {
        let view = raft(cluster, id).await.ok()?;
        let mut details = view["events"].as_array()?.iter().map(|event| &event["details"]);
        details.rfind(|details| details["event"] == kind).cloned()
    })
    .await
}

/// The newest entry in `bazaar log`.
fn last_entry(cluster: &Local, id: u64) -> Result<Value> {
    let mut command = Command::new(binary("bazaar"));
    command.args(["log", "--limit", "1", "--output", "json", "--node", &id.to_string(), "--config"]);
    command.arg(cluster.prepared.config());
    Ok(serde_json::from_str::<Value>(&run(command)?.out)?["entries"][0].take())
}

#[tokio::test]
async fn the_entry_of_an_isolated_leader_is_overwritten_and_its_trade_happens_once() -> Result<()> {
    let cluster = Local::start()?;
    let old = leader(&cluster).await?;
    let before = raft(&cluster, old).await?;
    let index = before["log"]["last"].as_u64().context("the log is empty")? + 1;
    cluster.succeeds(&["isolate", "leader"])?;
    // The frontend can give up before the election is over.
    let order = wait_until("the trade is answered", || async {
        cluster.prepared.trade("k", "S0", "buy", 1).await.ok().filter(|(status, _)| *status == 200)
    });
    ensure!(order.await?.1["data"]["number"] == 1);

    let entry = last_entry(&cluster, old)?;
    ensure!(
        entry["committed"] == false && entry["state"] == "conflicting" && entry["term"] == before["term"],
        "{entry}"
    );
    let new = leader(&cluster).await?;
    // The cut is silent: a closed link would make the others say that the leader has exited.
    ensure!(event(&cluster, new, "leader_lost").await?["exited"] == false);
    let voter = (1..=3).find(|id| ![old, new].contains(id)).context("no third replica")?;
    ensure!(event(&cluster, voter, "voted").await?["candidate"] == new);
    let status = cluster.succeeds(&["status"])?;
    ensure!(status.contains("isolated leader") && status.contains("cluster heal"), "{status}");

    cluster.succeeds(&["heal"])?;
    ensure!(event(&cluster, old, "truncated").await?["first"] == index);
    cluster.wait_healthy()?;
    let orders = cluster.prepared.get(&format!("{}/orders", cluster.prepared.url())).await?.1;
    ensure!(orders["data"].as_array().is_some_and(|orders| orders.len() == 1), "{orders}");
    Ok(())
}

#[test]
fn a_cut_can_be_repeated_survives_a_start_and_ends_with_a_restart() -> Result<()> {
    let cluster = Local::start()?;
    ensure!(cluster.succeeds(&["heal"])?.contains("nothing changed"));
    ensure!(cluster.fails(&["isolate", "catalog"])?.contains("only a replica can be isolated"));
    cluster.succeeds(&["isolate", "1"])?;
    ensure!(cluster.succeeds(&["isolate", "1"])?.contains("nothing changed"));
    cluster.succeeds(&["start"])?;
    ensure!(cluster.succeeds(&["status"])?.contains("replica-1    isolated"));
    cluster.succeeds(&["restart"])?;
    cluster.wait_healthy()?;

    cluster.succeeds(&["isolate", "1"])?;
    cluster.succeeds(&["pause", "1"])?;
    ensure!(cluster.fails(&["isolate", "1"])?.contains("is paused"));
    cluster.succeeds(&["heal"])?;
    cluster.succeeds(&["resume", "1"])?;
    cluster.wait_healthy()
}
