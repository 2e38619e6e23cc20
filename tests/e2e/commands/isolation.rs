//! How `bazaar cluster` and the replicas report a fault: the election, a lost majority, and a partition.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    command::{Running, run},
    process::binary,
    wait_until,
};
use serde_json::Value;

use crate::commands::local_cluster::Local;

async fn raft(cluster: &Local, id: u64) -> Result<Value> {
    let (_, mut body) = cluster.prepared.get(&format!("{}/admin/raft", cluster.prepared.admin_url(id))).await?;
    Ok(body["data"].take())
}

/// Waits for an event of this kind, and returns its details.
async fn event(cluster: &Local, id: u64, kind: &str) -> Result<Value> {
    wait_until(&format!("replica {id} has the event {kind}"), || async {
        let (_, body) = cluster.prepared.get(&format!("{}/admin/events", cluster.prepared.admin_url(id))).await.ok()?;
        let mut details = body["data"].as_array()?.iter().map(|event| &event["details"]);
        details.rfind(|details| details["event"] == kind).cloned()
    })
    .await
}

/// The newest entry in `bazaar log`.
fn last_entry(cluster: &Local, id: u64) -> Result<Value> {
    let mut command = Command::new(binary("bazaar"));
    command.args(["log", "--limit", "1", "--output", "json", "--replica", &id.to_string(), "--config"]);
    command.arg(cluster.prepared.config());
    Ok(serde_json::from_str::<Value>(&run(command)?.out)?["entries"][0].take())
}

#[tokio::test]
async fn the_entry_of_an_isolated_leader_is_overwritten_and_its_trade_happens_once() -> Result<()> {
    let cluster = Local::start()?;
    let old = cluster.leader().await?;
    let before = raft(&cluster, old).await?;
    let index = before["log"]["last"].as_u64().context("the log is empty")? + 1;
    // The command returns only after the election, when it is too late for the trade.
    let isolate = Running::start(&mut cluster.command(&["isolate", "leader"]))?;
    event(&cluster, old, "isolated").await?;
    // The frontend can give up before the election is over.
    let order = wait_until("the trade is acknowledged", || async {
        cluster.prepared.trade("k", "S0", "buy", 1).await.ok().filter(|(status, _)| *status == 200)
    });
    ensure!(order.await?.1["data"]["number"] == 1);

    let entry = last_entry(&cluster, old)?;
    ensure!(
        entry["committed"] == false && entry["state"] == "conflicting" && entry["term"] == before["term"],
        "{entry}"
    );
    let new = cluster.leader().await?;
    // The cut is silent: if the link closed, the others would report that the leader had exited.
    ensure!(event(&cluster, new, "leader_lost").await?["exited"] == false);
    let voter = (1..=3).find(|id| ![old, new].contains(id)).context("no third replica")?;
    ensure!(event(&cluster, voter, "voted").await?["candidate"] == new);
    let told = isolate.finish()?.out;
    ensure!(told.contains(&format!("replica {new} was elected")), "{told}");
    event(&cluster, old, "quorum_lost").await?;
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
    ensure!(cluster.succeeds(&["status"])?.contains("replica-1  isolated"));
    cluster.succeeds(&["restart"])?;
    cluster.wait_healthy()?;

    cluster.succeeds(&["isolate", "1"])?;
    cluster.succeeds(&["pause", "1"])?;
    ensure!(cluster.fails(&["isolate", "1"])?.contains("is paused"));
    cluster.succeeds(&["heal"])?;
    cluster.succeeds(&["resume", "1"])?;
    cluster.wait_healthy()
}

#[tokio::test]
async fn a_command_that_takes_the_leader_away_prints_the_election() -> Result<()> {
    let cluster = Local::start()?;
    for (verb, undo) in [("kill", "restart"), ("pause", "resume")] {
        let old = cluster.leader().await?;
        let told = cluster.succeeds(&[verb, &old.to_string()])?;
        let winner = told.lines().find_map(|line| line.split_once("ms  replica ")?.1.split_once(" was elected"));
        let new: u64 = winner.with_context(|| format!("nobody was elected:\n{told}"))?.0.parse()?;
        let view = raft(&cluster, new).await?;
        ensure!(view["role"] == "leader" && told.contains(&format!("leads term {}", view["term"])), "{told}");
        let voter = (1..=3).find(|id| ![old, new].contains(id)).context("no third replica")?;
        ensure!(told.contains(&format!("replica {voter} voted for replica {new}")), "{told}");
        // On a very busy machine, Raft's timer can fire first, which records no event.
        ensure!(verb == "pause" || told.contains(&format!("the leader, replica {old}, has exited")), "{told}");
        let checks = told.split_once("frontend: ").context("the frontend's step is missing")?.1;
        let checks = checks.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(checks.split(", ").map(|check| &check[..1]).eq(["3", "2", "1"]), "{told}");
        ensure!(checks.contains(&format!("{new} confirms that it leads term {}", view["term"])), "{told}");
        ensure!(verb == "pause" || checks.contains(&format!("{old} is down")), "{told}");
        cluster.succeeds(&[undo, &old.to_string()])?;
        cluster.wait_healthy()?;
    }
    Ok(())
}

#[tokio::test]
async fn the_command_the_leader_and_a_trade_all_say_when_no_majority_is_left() -> Result<()> {
    let cluster = Local::start()?;
    let id = cluster.leader().await?;
    let [first, second] = [id % 3 + 1, (id + 1) % 3 + 1].map(|follower| follower.to_string());
    let told = cluster.succeeds(&["kill", &first])?;
    ensure!(told.lines().count() == 1, "{told}");
    let (status, body) = cluster.prepared.trade("missed", "S0", "buy", 1).await?;
    ensure!(status == 200, "{status} {body}");
    let told = cluster.succeeds(&["pause", &second])?;
    ensure!(told.contains("no majority is left: 1 of 3 replicas"), "{told}");

    event(&cluster, id, "quorum_lost").await?;
    let url = format!("{}/admin/raft", cluster.prepared.admin_url(id));
    let text = cluster.prepared.client().get(url).send().await?.text().await?;
    let fields: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("    \"")?.split('"').next()).collect();
    ensure!(fields.starts_with(&["role", "term", "leader", "problem"]) && fields.ends_with(&["events"]), "{text}");
    ensure!(text.contains("this leader has lost its majority"), "{text}");

    let mut buy = Command::new(binary("bazaar"));
    buy.args(["buy", "S0", "1", "--key", "k", "--url", &cluster.prepared.url()]);
    let error = run(buy)?.err;
    let (reason, hint) = error.lines().last().and_then(|line| line.split_once("; ")).context("no hint")?;
    ensure!(reason.starts_with("error: outcome unknown: ") && hint == "retry safely with --key k", "{error}");

    // A leader without a majority votes for any replica with the whole log, so the paused one could take its place. The
    // killed one has missed a trade, and cannot be elected (Raft paper, section 5.4.1).
    cluster.succeeds(&["restart", &first])?;
    event(&cluster, id, "quorum_back").await?;
    ensure!(raft(&cluster, id).await?["problem"].is_null());
    Ok(())
}

#[tokio::test]
async fn every_return_names_the_replayed_entries_or_the_installed_snapshot() -> Result<()> {
    let cluster = Local::start()?;
    let applied = async |id| raft(&cluster, id).await?["log"]["applied"]["index"].as_u64().context("no entry");
    for compacts in [false, true] {
        for (verb, undo) in [("kill", "restart"), ("pause", "resume"), ("isolate", "heal")] {
            let leader = cluster.leader().await?;
            let follower = leader % 3 + 1;
            let name = follower.to_string();
            let before = applied(leader).await?;
            wait_until("the follower is up to date", || async {
                (applied(follower).await.ok()? >= before).then_some(())
            })
            .await?;
            cluster.succeeds(&[verb, &name])?;
            // More entries than the leader pipelines, since a paused follower would still find those in its socket
            // buffer.
            for number in 0..40 {
                let (status, body) = cluster.prepared.trade(&format!("{before}-{number}"), "S0", "buy", 1).await?;
                ensure!(status == 200, "{status} {body}");
            }
            // A replica can pinpoint a pause only if it lasts longer than one tick.
            wait_until("the follower has lagged for several ticks", || async {
                let followers = cluster.prepared.raft(leader).await.ok()?.followers;
                followers.iter().any(|it| it.id == follower && it.lag_ms.is_none_or(|ms| ms > 300)).then_some(())
            })
            .await?;
            let last = applied(leader).await?;
            let expected = if compacts {
                cluster.succeeds(&["compact"])?;
                format!("replica {follower} installed a snapshot up to entry {last} ")
            } else {
                format!("by replaying entries {} to {last}", before + 1)
            };
            let told = if undo == "heal" { cluster.succeeds(&[undo])? } else { cluster.succeeds(&[undo, &name])? };
            ensure!(told.contains(&expected) && told.contains("by snapshot") == compacts, "not {expected}:\n{told}");
            ensure!(!told.contains("learned of term"), "the term has not changed:\n{told}");
        }
    }
    // Every log is empty now, so the orders must come from the snapshots.
    for name in ["1", "2", "3"] {
        cluster.succeeds(&["kill", name])?;
    }
    let told = cluster.succeeds(&["restart", "1"])?;
    ensure!(told.contains("replica 1 cannot catch up yet: 1 of 3 replicas"), "{told}");
    let told = cluster.succeeds(&["restart", "2"])?;
    ensure!(told.contains("was elected"), "{told}");
    ensure!(cluster.prepared.trade("last", "S0", "buy", 1).await?.1["data"]["number"] == 241);
    Ok(())
}
