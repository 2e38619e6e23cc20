//! `bazaar init` creates a cluster from replicas that all start with the same command (ADR 0010).

use std::fs;

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::{REPLICAS, wait_success},
    refusal::read_error,
    wait_until,
};
use bazaar_protocol::ErrorKind;
use reqwest::{Response, StatusCode};
use serde_json::{Value, json};

/// Starts three replicas without data.
async fn three_new_replicas() -> Result<Cluster> {
    let mut cluster = Cluster::prepare("")?;
    for id in REPLICAS {
        cluster.launch(Name::Replica(id))?;
    }
    for id in REPLICAS {
        cluster.wait_role(id, "joining").await?;
    }
    Ok(cluster)
}

/// A new cluster that accepts trades.
async fn bootstrapped() -> Result<Cluster> {
    let mut cluster = three_new_replicas().await?;
    let output = init(&cluster).await?;
    ensure!(output.contains("created cluster"), "{output}");
    start_the_rest(&mut cluster).await?;
    Ok(cluster)
}

async fn start_the_rest(cluster: &mut Cluster) -> Result<()> {
    for name in [Name::Catalog, Name::Frontend(1)] {
        cluster.launch(name)?;
    }
    cluster.wait_all_ready().await
}

/// Runs `bazaar init`; returns its output.
async fn init(cluster: &Cluster) -> Result<String> {
    fs::write(cluster.directory().join("init"), "")?;
    cluster.run_bazaar("init", &["init"]).await
}

/// Restarts a replica without its data.
async fn wipe(cluster: &mut Cluster, id: u64) -> Result<()> {
    cluster.kill(Name::Replica(id));
    fs::remove_dir_all(cluster.data(Name::Replica(id)))?;
    cluster.launch(Name::Replica(id))?;
    cluster.wait_role(id, "joining").await
}

async fn bootstrap_status(cluster: &Cluster, id: u64) -> Result<Value> {
    let (status, body) = cluster.get(&format!("{}/admin/bootstrap", cluster.admin_url(id))).await?;
    ensure!(status == StatusCode::OK, "{status} {body}");
    Ok(body["data"].clone())
}

/// The plan that `bazaar init` would send to these replicas.
async fn bootstrap_plan(cluster: &Cluster, cluster_id: &str) -> Result<Value> {
    let config = fs::read_to_string(cluster.config())?;
    let peers: Vec<&str> = config.lines().filter_map(|line| line.strip_prefix("peers = ")).collect();
    let mut members = vec![];
    for (id, peers) in REPLICAS.into_iter().zip(peers) {
        let address = |url: String| url.trim_start_matches("http://").to_owned();
        let service = address(cluster.url_of(Name::Replica(id)));
        let admin = address(cluster.admin_url(id));
        let life = bootstrap_status(cluster, id).await?["incarnation"].clone();
        let peers = peers.trim_matches('"');
        members.push(json!({ "id": id, "incarnation": life, "service": service, "peers": peers, "admin": admin }));
    }
    Ok(json!({ "cluster_id": cluster_id, "members": members }))
}

/// Sends one replica a step of a plan.
async fn step(cluster: &Cluster, id: u64, step: &str, plan: &Value) -> Result<Response> {
    let mut body = plan.clone();
    body["step"] = step.into();
    let url = format!("{}/admin/bootstrap", cluster.admin_url(id));
    Ok(cluster.client().post(url).json(&body).send().await?)
}

/// Checks that a replica rejected a step for this reason.
async fn conflicts(response: Response, reason: &str) -> Result<()> {
    read_error(response, ErrorKind::MembershipConflict, reason).await.map(drop)
}

#[tokio::test]
async fn repeated_and_simultaneous_inits_create_one_cluster() -> Result<()> {
    let mut cluster = three_new_replicas().await?;
    // Two concurrently, then one more.
    let calls = [cluster.start_bazaar("init-a", &["init"])?, cluster.start_bazaar("init-b", &["init"])?];
    for call in calls {
        wait_success(call).await?;
    }
    start_the_rest(&mut cluster).await?;
    let output = init(&cluster).await?;
    ensure!(output.contains("already exists"), "{output}");
    let (status, body) = cluster.trade("first", "S0", "buy", 3).await?;
    ensure!(status == StatusCode::OK && body["data"]["transaction_number"] == 1, "{status} {body}");
    cluster.check(None).await?;
    // The same command restarts a replica.
    for id in REPLICAS {
        cluster.stop(Name::Replica(id)).await?;
        cluster.restart(Name::Replica(id)).await?;
    }
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn init_needs_all_replicas() -> Result<()> {
    let mut cluster = three_new_replicas().await?;
    cluster.kill(Name::Replica(2));
    cluster.run_refused(&["init", "--wait-s", "0"], 3, "replica 2 is not responding").await?;
    ensure!(bootstrap_status(&cluster, 1).await?["prepared"].is_null(), "replica 1 accepted a plan without replica 2");
    cluster.launch(Name::Replica(2))?;
    let output = init(&cluster).await?;
    ensure!(output.contains("created cluster"), "{output}");
    start_the_rest(&mut cluster).await
}

#[tokio::test]
async fn a_wiped_replica_does_not_vote_even_after_another_init() -> Result<()> {
    let mut cluster = bootstrapped().await?;
    // Replicas 1 and 2 acknowledge an order that 3 does not have. Then 2 loses its data and 1 is killed.
    cluster.transfer(1).await?;
    // Killed, not suspended: otherwise it would find the order in its socket when it resumes.
    cluster.kill(Name::Replica(3));
    let (status, body) = cluster.trade("kept", "S0", "buy", 3).await?;
    ensure!(status == StatusCode::OK, "{status} {body}");
    cluster.kill(Name::Replica(2));
    cluster.kill(Name::Replica(1));
    fs::remove_dir_all(cluster.data(Name::Replica(2)))?;
    cluster.launch(Name::Replica(2))?;
    cluster.wait_role(2, "joining").await?;
    cluster.launch_wrapped(&["env", "RUST_LOG=info,openraft=info"], Name::Replica(3))?;
    // It retries, so a second request shows that the first one failed.
    wait_until("replica 3 asks for votes a second time", || async {
        let log = cluster.process(Name::Replica(3)).ok()?.output();
        (log.matches("new pre-candidate").count() > 1).then_some(())
    })
    .await?;
    let output = init(&cluster).await?;
    ensure!(output.contains("already exists") && output.contains("replica 2 does not vote"), "{output}");
    // With the vote of replica 2, replica 3 would become the leader without the order.
    let url = format!("{}/orders", cluster.url_of(Name::Replica(3)));
    let trade = json!({ "name": "S0", "type": "buy", "quantity": 1 });
    let response = cluster.client().post(url).header("Idempotency-Key", "lost").json(&trade).send().await?;
    // Replica 3 may remember a leader from before it was killed.
    let body: Value = response.json().await?;
    ensure!(body["error"]["kind"] == "not_leader" || body["error"]["kind"] == "no_leader", "{body}");
    let (_, found) = cluster.get(&format!("{}/health", cluster.url_of(Name::Replica(3)))).await?;
    ensure!(found["data"]["role"] != "leader" && found["data"]["orders"] == 0, "{found}");

    cluster.restart(Name::Replica(1)).await?;
    let (status, body) = cluster.trade("kept", "S0", "buy", 3).await?;
    ensure!(status == StatusCode::OK && body["data"]["transaction_number"] == 1, "{status} {body}");
    cluster.run_bazaar("replace", &["members", "replace", "2"]).await?;
    cluster.wait_all_ready().await?;
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn init_completes_an_interrupted_prepare() -> Result<()> {
    let mut cluster = three_new_replicas().await?;
    let plan = bootstrap_plan(&cluster, "cut-off").await?;
    for id in [1, 2] {
        step(&cluster, id, "prepare", &plan).await?.error_for_status()?;
    }
    // The plan survives a restart. The replica rejects other plans and does not start until all replicas agree.
    cluster.kill(Name::Replica(2));
    cluster.launch(Name::Replica(2))?;
    cluster.wait_role(2, "joining").await?;
    let other = bootstrap_plan(&cluster, "other").await?;
    conflicts(step(&cluster, 2, "prepare", &other).await?, "agreed to bootstrap with a different plan").await?;
    conflicts(step(&cluster, 3, "begin", &plan).await?, "has not agreed to this bootstrap plan yet").await?;
    let output = init(&cluster).await?;
    ensure!(output.contains("created cluster cut-off"), "{output}");
    start_the_rest(&mut cluster).await?;
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn init_completes_an_interrupted_begin_without_a_wiped_replica() -> Result<()> {
    let mut cluster = three_new_replicas().await?;
    let plan = bootstrap_plan(&cluster, "cut-off").await?;
    for id in REPLICAS {
        step(&cluster, id, "prepare", &plan).await?.error_for_status()?;
    }
    step(&cluster, 1, "begin", &plan).await?.error_for_status()?;
    wipe(&mut cluster, 3).await?;
    // A delayed request from the interrupted init refers to the deleted data directory.
    for late in ["prepare", "begin"] {
        conflicts(step(&cluster, 3, late, &plan).await?, "has a new data directory").await?;
    }
    let output = wait_until("init creates the cluster with replicas 1 and 2", || async {
        init(&cluster).await.ok().filter(|output| output.contains("created cluster cut-off"))
    })
    .await?;
    ensure!(output.contains("members replace 3"), "{output}");
    cluster.leader().await.context("replicas 1 and 2 elected no leader")?;
    cluster.run_bazaar("replace", &["members", "replace", "3"]).await?;
    start_the_rest(&mut cluster).await?;
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn init_fails_if_a_prepared_replica_was_wiped() -> Result<()> {
    let mut cluster = three_new_replicas().await?;
    let plan = bootstrap_plan(&cluster, "cut-off").await?;
    step(&cluster, 1, "prepare", &plan).await?.error_for_status()?;
    wipe(&mut cluster, 2).await?;
    cluster.run_refused(&["init"], 1, "empty the data directories").await?;
    wipe(&mut cluster, 1).await?;
    ensure!(init(&cluster).await?.contains("created cluster"));
    start_the_rest(&mut cluster).await
}

/// Interrupts `bazaar init` after the replicas 1 and 2 have begun.
async fn begun_without_the_highest_id() -> Result<(Cluster, Value)> {
    let cluster = three_new_replicas().await?;
    let plan = bootstrap_plan(&cluster, "cut-off").await?;
    for (name, ids) in [("prepare", &REPLICAS[..]), ("begin", &[1, 2])] {
        for id in ids {
            step(&cluster, *id, name, &plan).await?.error_for_status()?;
        }
    }
    Ok((cluster, plan))
}

#[tokio::test]
async fn the_highest_id_leads_a_new_cluster_even_if_it_begins_last() -> Result<()> {
    let (cluster, plan) = begun_without_the_highest_id().await?;
    for id in [1, 2] {
        wait_until("the replica runs Raft", || async { cluster.raft(id).await.ok() }).await?;
    }
    step(&cluster, 3, "begin", &plan).await?.error_for_status()?;
    ensure!(cluster.leader().await? == 3);
    Ok(())
}

#[tokio::test]
async fn a_new_cluster_elects_another_leader_if_the_highest_id_stays_away() -> Result<()> {
    begun_without_the_highest_id().await?.0.leader().await.map(drop)
}
