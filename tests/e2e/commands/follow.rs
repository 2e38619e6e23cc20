//! `bazaar log` with a running cluster and with the files of a stopped replica.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{Cluster, Name, process::binary, wait_until};
use serde_json::Value;

#[tokio::test]
async fn following_the_log_continues_after_a_failover() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let mut follower = cluster.start_bazaar("followed", &["log", "--follow", "--output", "json"])?;
    let mut traded = Vec::new();
    for round in 0..3 {
        let key = format!("round-{round}");
        // On a busy machine an election may outlast the frontend's trade deadline.
        wait_until("the trade is accepted", || async {
            cluster.trade(&key, "S1", "buy", 1).await.ok().filter(|(status, _)| *status == 200)
        })
        .await?;
        wait_until("the follower prints the trade", || async { follower.output().contains(&key).then_some(()) })
            .await?;
        traded.push(key);
        if round < 2 {
            let leader = cluster.leader().await?;
            cluster.kill(Name::Replica(leader));
            if round == 0 {
                cluster.leader().await?;
                cluster.restart(Name::Replica(leader)).await?;
            }
        }
    }
    follower.signal("INT")?;
    let status = follower.wait(std::time::Duration::from_secs(60)).await?;
    ensure!(status.code() == Some(0), "{status}");
    let output = follower.output();
    let entries: Vec<Value> = output.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    let indexes: Vec<u64> = entries.iter().filter_map(|entry| entry["index"].as_u64()).collect();
    ensure!(indexes.windows(2).all(|pair| pair[1] == pair[0] + 1), "entries are missing or repeated: {indexes:?}");
    for key in traded {
        // A retried trade may be in the log twice.
        ensure!(output.contains(&format!("\"{key}\"")), "{key} is missing:\n{output}");
    }
    Ok(())
}

#[tokio::test]
async fn a_stopped_replica_has_the_same_log_and_a_running_one_cannot_be_read() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    ensure!(cluster.trade("kept", "S1", "buy", 1).await?.0 == 200);
    let data = cluster.data(Name::Replica(2)).to_str().context("the path is not UTF-8")?.to_owned();
    let arguments = ["log", "--limit", "1000", "--output", "json", "--data", &data];
    let running = Command::new(binary("bazaar")).args(arguments).output()?;
    let error = String::from_utf8_lossy(&running.stderr);
    ensure!(running.status.code() == Some(1) && error.contains("in use by another process"), "{error}");
    cluster.check(None).await?;
    cluster.stop(Name::Replica(2)).await?;
    let stopped: Value = serde_json::from_str(&cluster.run_bazaar("stopped", &arguments).await?)?;
    let live = cluster.run_bazaar("live", &["log", "--after", "0", "--limit", "1000", "--output", "json"]).await?;
    let mut live: Value = serde_json::from_str(&live)?;
    // Only running replicas can report an entry's state.
    for entry in live["entries"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        entry.remove("state");
    }
    let entries = stopped["entries"].as_array().context("no entries in the stopped replica's log")?;
    let shown = live["entries"].as_array().context("no entries in the live log")?;
    let common = entries.iter().filter(|entry| entry["index"] != 0).count();
    ensure!(common > 0 && entries.iter().skip(1).eq(shown.iter().take(common)), "{stopped}\n{live}");
    for field in ["applied", "committed"] {
        ensure!(stopped[field]["index"].as_u64() > Some(0), "{field}: {stopped}");
    }
    ensure!(stopped["vote"]["term"].as_u64() > Some(0) && stopped["cluster_id"] == cluster.created_id(), "{stopped}");
    let later = cluster.run_json("later", &["log", "--data", &data, "--after", "1", "--limit", "1"]).await?;
    ensure!(later["entries"] == Value::from(&entries[2..3]), "{later}");

    let copy = cluster.directory().join("copy");
    bazaar_harness::faults::disk::copy_directory(data.as_ref(), &copy)?;
    std::fs::write(copy.join("state/CURRENT"), "junk")?;
    let corrupt = Command::new(binary("bazaar")).args(&arguments[..6]).arg(&copy).output()?;
    let error = String::from_utf8_lossy(&corrupt.stderr);
    ensure!(corrupt.status.code() == Some(1) && error.contains("cannot read the state"), "{error}");
    let rest: Value = serde_json::from_slice(&corrupt.stdout)?;
    let keys =
        |log: &Value| Vec::from_iter(log["entries"].as_array().into_iter().flatten().map(|it| it["items"].clone()));
    ensure!(keys(&rest) == keys(&stopped) && rest["applied"].is_null(), "{rest}");
    cluster.restart(Name::Replica(2)).await?;
    cluster.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn following_says_how_to_end_an_outage() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let log = cluster.start_bazaar("log", &["log", "--follow"])?;
    let orders = cluster.start_bazaar("orders", &["orders", "--follow", "--after", "0"])?;
    let both_print = async |text: &str| {
        let has_printed = || async { (log.output().contains(text) && orders.output().contains(text)).then_some(()) };
        wait_until(&format!("both commands print '{text}'"), has_printed).await
    };
    ensure!(cluster.trade("before", "S1", "buy", 12_345).await?.0 == 200);
    both_print("12345").await?;
    cluster.kill(Name::Replica(2));
    cluster.kill(Name::Replica(3));
    both_print("hint: start replica-2, replica-3").await
}
