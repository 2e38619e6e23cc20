//! An operator restores a backup while a client trades, and the command, the replicas and their machines fail at random
//! moments. A restore loses acknowledged orders, so it happens only after the oracle has checked the run.

use std::{cell::RefCell, collections::BTreeSet, fs, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    cluster::{CONFIG, Cluster, FRONTENDS, Node, RESTORING_FILE, STOCKS, bazaar, run_on},
    dice::Dice,
    rules::{calms_down, first_json},
};
use crate::kernel::call::{Call, Exit, Setting, Signal};

const FILE: &str = "restored.backup";
const PAUSE: Duration = Duration::from_millis(500);
const ATTEMPTS_MAX: usize = 20;
const TRADE_PAUSE: Duration = Duration::from_millis(30);

/// A trade after the backup, and the cluster that acknowledged it, if any.
struct Trade {
    key: String,
    acknowledged_by: Option<String>,
}

/// However often it is interrupted, a restore creates one cluster, reports what it has set aside, and loses no trade of
/// the new cluster.
pub(super) async fn survives_interruptions(cluster: &Cluster<'_>, dice: &Dice) -> Result<()> {
    let context = cluster.context;
    fs::write(RESTORING_FILE, "")?;
    // The run may have left the stock closed or empty.
    insist(cluster, &format!("stocks open {}", STOCKS[0].0)).await?;
    insist(cluster, &format!("stocks restock {} 100000", STOCKS[0].0)).await?;
    insist(cluster, &format!("backup {FILE}")).await?;
    let first = cluster.replicas.iter().find_map(|node| cluster.health(*node)?.cluster_id);
    let first: &str = first.as_deref().context("no replica has named its cluster")?;
    let (code, output) = bazaar(context, &format!("restore {FILE}")).await?;
    ensure!(code == 5 && output.contains(first), "a restore without consent was not refused: {output}");

    let trades = RefCell::new(Vec::new());
    let report = tokio::select! {
        report = restore(cluster, first, dice) => report?,
        result = trade(cluster, &trades) => return result,
    };
    let trades = trades.into_inner();
    let new = report["cluster_id"].as_str().context("the report has no cluster id")?;
    let acknowledged_by = |id| trades.iter().filter(move |trade| trade.acknowledged_by.as_deref() == Some(id));
    let clusters: BTreeSet<_> = trades.iter().filter_map(|trade| trade.acknowledged_by.as_deref()).collect();
    ensure!(clusters.iter().all(|id| [first, new].contains(id)), "these clusters have traded: {clusters:?}");

    let old = report["set_aside"].as_array().into_iter().flatten().find(|old| old["cluster_id"] == first);
    if let Some(old) = old.filter(|old| old["is_exact"] == true) {
        let lost = old["orders"]["not_in_backup"].as_u64().context("the report has no count")? as usize;
        let lost_min = acknowledged_by(first).count();
        // A trade whose response was lost may be in the old cluster, even if the new one has acknowledged its retry.
        let lost_max = lost_min + trades.iter().filter(|trade| trade.acknowledged_by.is_none()).count() + 1;
        ensure!((lost_min..=lost_max).contains(&lost), "{lost_min} acknowledged orders were set aside, but: {report}");
        context.count("exact counts of discarded orders", 1);
    }
    calms_down(cluster).await?;
    for Trade { key, .. } in acknowledged_by(new) {
        let response = cluster.client.get(format!("{}/orders/by-key/{key}", FRONTENDS[0].url())).send().await?;
        ensure!(response.status().is_success(), "the restored cluster has lost the trade {key}");
    }
    insist(cluster, "check").await?;
    context.count("restores", 1);
    Ok(())
}

/// Runs the command with interruptions, then to its end, and once more. Returns its last report.
async fn restore(cluster: &Cluster<'_>, first: &str, dice: &Dice) -> Result<Value> {
    let context = cluster.context;
    let command = format!("restore {FILE} --discard-orders {first} --output json");
    sleep(PAUSE).await;
    let dead = if dice.one_in(3) {
        let dead = dice.pick(&cluster.replicas);
        context.tell(format_args!("restore: {dead} is dead"));
        Some(cluster.stop(dead, Signal::Kill).await?)
    } else {
        None
    };
    // The spare machine is free, and serves as the operator's computer.
    let computer = cluster.spare.host();
    let arguments = format!("--config {CONFIG} {command}");
    let run = || run_on(context, computer, "bazaar", &arguments);
    for _ in 0..dice.random(1..4) {
        let racing = async { if dice.one_in(3) { run().await.map(drop) } else { Ok(()) } };
        let ((exit, output), (), ()) = tokio::try_join!(run(), racing, interrupt(cluster, dice, dead.is_some()))?;
        context
            .tell(format_args!("  bazaar restore {exit}: {}", output.split_whitespace().collect::<Vec<_>>().join(" ")));
        ensure!(matches!(exit, Exit::Killed | Exit::Code(0 | 3 | 5)), "the restore {exit}: {output}");
    }
    insist(cluster, &command).await?;
    drop(dead);
    // The status knows the command for each replica that has missed the restore.
    for _ in 0..ATTEMPTS_MAX {
        let status = first_json(&bazaar(context, "status --output json").await?.1).unwrap_or_default();
        if status["summary"].as_str().is_some_and(|summary| summary.starts_with("Healthy")) {
            sleep(PAUSE).await;
            return first_json(&insist(cluster, &command).await?).context("the rerun has no report");
        }
        for step in status["next_steps"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            if let Some((_, arguments)) = step.split_once("members replace ") {
                insist(cluster, &format!("members replace {arguments}")).await?;
            }
        }
        sleep(4 * PAUSE).await;
    }
    bail!("the restored cluster did not heal: {}", bazaar(context, "status").await?.1)
}

/// Waits for a random moment of a restore, and then kills the command or a replica, or cuts the power of all replicas.
async fn interrupt(cluster: &Cluster<'_>, dice: &Dice, is_one_dead: bool) -> Result<()> {
    // The steps take milliseconds, so a purely random time would rarely fall between two of them.
    let sign = dice.pick(&["upload.partial", "upload", "switching.json", "switching.json", "switched.json"]);
    let watched = dice.pick(&cluster.replicas).data().join(sign);
    let deadline = cluster.context.now() + 6 * PAUSE;
    while !watched.exists() && cluster.context.now() < deadline {
        sleep(Duration::from_millis(1)).await;
    }
    sleep(dice.millis(0..dice.pick(&[1, 10, 100]))).await;
    let victims = match dice.random(0..3) {
        // A second dead replica would only make the command wait.
        kind if kind == 0 || is_one_dead => {
            cluster.context.tell(format_args!("restore: the command is killed near {}", watched.display()));
            return Call::Signal(cluster.spare.host(), Signal::Kill).send().await.map(drop);
        }
        1 => vec![dice.pick(&cluster.replicas)],
        _ => cluster.replicas.clone(),
    };
    cluster.context.tell(format_args!("restore: {victims:?} lose power near {}", watched.display()));
    let cut = victims.iter().map(async |node: &Node| {
        Call::Set(node.host(), Setting::Power(false)).send().await?;
        let _down = cluster.stop(*node, Signal::Kill).await?;
        // The model of lost names would drop a file that was moved to another directory, which no file system does.
        let with_names = false;
        cluster.shim.cut_power(*node, &node.data(), with_names, &mut dice.fork_rng())?;
        sleep(dice.millis(0..2_000)).await;
        Call::Set(node.host(), Setting::Power(true)).send().await
    });
    futures::future::try_join_all(cut).await.map(drop)
}

/// Buys one unit after the other. Returns only with an error.
async fn trade(cluster: &Cluster<'_>, trades: &RefCell<Vec<Trade>>) -> Result<()> {
    let name = STOCKS[0].0;
    for number in 0.. {
        let key = format!("restore-{number}");
        let request = cluster.client.post(FRONTENDS[number % 2].url() + "/orders").header("Idempotency-Key", &key);
        let response = request.json(&json!({ "name": name, "type": "buy", "quantity": 1 })).send().await;
        let accepted = response.ok().filter(|response| response.status().is_success());
        let acknowledged_by = accepted.and_then(|it| Some(it.headers().get("x-cluster-id")?.to_str().ok()?.to_owned()));
        trades.borrow_mut().push(Trade { key, acknowledged_by });
        sleep(TRADE_PAUSE).await;
    }
    unreachable!("the run ends first")
}

/// Retries a command until it succeeds, and returns its output.
async fn insist(cluster: &Cluster<'_>, arguments: &str) -> Result<String> {
    let mut output = String::new();
    for _ in 0..ATTEMPTS_MAX {
        let code;
        (code, output) = bazaar(cluster.context, arguments).await?;
        if code == 0 {
            return Ok(output);
        }
        sleep(4 * PAUSE).await;
    }
    bail!("'bazaar {arguments}' keeps failing: {output}")
}
