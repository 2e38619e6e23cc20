//! Replicas are replaced, added and removed while clients trade.

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    cluster::{REPLICAS, wait_success},
    refusal::check_error,
    wait_until,
    workload::Workload,
};
use bazaar_protocol::ErrorKind;
use serde_json::Value;

async fn members(cluster: &Cluster) -> Result<Vec<Value>> {
    let output = cluster.run_bazaar("members", &["--output", "json", "members", "list"]).await?;
    let start = output.rfind("\n{").map_or(0, |at| at + 1);
    let listed: Value = serde_json::from_str(&output[start..]).with_context(|| output.clone())?;
    Ok(listed["members"].as_array().context("no members in the output")?.clone())
}

fn voters(members: &[Value]) -> Vec<u64> {
    members.iter().filter(|member| member["voter"] == true).filter_map(|member| member["id"].as_u64()).collect()
}

#[tokio::test]
async fn a_wiped_replica_is_replaced_under_load_and_votes_again() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let clients = Workload::start(&cluster).await?;
    let wiped = cluster.follower().await?;
    cluster.kill(Name::Replica(wiped));
    std::fs::remove_dir_all(cluster.data(Name::Replica(wiped)))?;
    cluster.launch(Name::Replica(wiped))?;
    cluster.wait_role(wiped, "joining").await?;
    let id = wiped.to_string();
    let output = cluster.run_bazaar("replace", &["members", "replace", &id]).await?;
    ensure!(output.contains("replaced replica"), "{output}");
    cluster.wait_ready(Name::Replica(wiped)).await?;
    let members = members(&cluster).await?;
    ensure!(voters(&members) == REPLICAS, "{members:?}");
    let life = members.iter().find(|member| member["id"] == wiped).map(|member| member["incarnation"].clone());
    ensure!(life.is_some_and(|life| life != 0), "the replaced replica should have another identity: {members:?}");
    // With another replica down, there is a quorum only if the new one votes.
    let other = REPLICAS.into_iter().find(|other| *other != wiped).context("there is no other replica")?;
    cluster.kill(Name::Replica(other));
    clients.trade_more().await?;
    cluster.restart(Name::Replica(other)).await?;
    clients.finish(&cluster).await
}

#[tokio::test]
async fn a_cluster_grows_to_five_and_shrinks_to_three_under_load() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let clients = Workload::start(&cluster).await?;
    cluster.write_config(&[1, 2, 3, 4, 5])?;
    for id in [4, 5] {
        cluster.launch(Name::Replica(id))?;
        cluster.wait_role(id, "joining").await?;
        cluster.run_bazaar("add", &["members", "add", &id.to_string()]).await?;
        cluster.wait_ready(Name::Replica(id)).await?;
    }
    ensure!(voters(&members(&cluster).await?) == [1, 2, 3, 4, 5]);
    // Replica 5 is not in the configuration that the frontend and catalog loaded. They discover it via the leader.
    cluster.transfer(5).await?;
    clients.trade_more().await?;
    // Five replicas tolerate two failures.
    cluster.kill(Name::Replica(1));
    cluster.kill(Name::Replica(2));
    clients.trade_more().await?;
    cluster.restart(Name::Replica(1)).await?;
    cluster.restart(Name::Replica(2)).await?;
    // A replica also starts with a configuration from before the others were added.
    cluster.stop(Name::Replica(3)).await?;
    cluster.write_config(&[1, 2, 3])?;
    cluster.restart(Name::Replica(3)).await?;
    cluster.write_config(&[1, 2, 3, 4, 5])?;
    for id in [5, 4] {
        cluster.run_bazaar("remove", &["members", "remove", &id.to_string()]).await?;
        clients.trade_more().await?;
        cluster.stop(Name::Replica(id)).await?;
    }
    cluster.write_config(&REPLICAS)?;
    ensure!(voters(&members(&cluster).await?) == REPLICAS);
    clients.trade_more().await?;
    clients.finish(&cluster).await
}

#[tokio::test]
async fn invalid_membership_changes_are_rejected() -> Result<()> {
    let cluster = Cluster::start().await?;
    let leader = cluster.leader().await?;
    cluster.run_refused(&["members", "add", "9"], 2, "unknown replica 9").await?;
    // The request may be a retry, after a response was lost.
    let again = cluster.client().post(format!("{}/admin/members", cluster.admin_url(leader)));
    ensure!(again.json(&serde_json::json!({"action": "remove", "id": 9})).send().await?.status() == 200);
    let (status, body) = cluster.get(&format!("{}/admin/members", cluster.admin_url(leader))).await?;
    ensure!(status == 200 && body["data"]["members"].as_array().is_some_and(|all| all.len() == 3), "{body}");
    cluster.check(None).await?;
    Ok(())
}

#[tokio::test]
async fn only_the_leader_decides_who_is_a_member() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.kill(Name::Replica(1));
    cluster.write_config(&[1, 2, 3, 4])?;
    cluster.launch(Name::Replica(4))?;
    cluster.wait_role(4, "joining").await?;
    cluster.run_bazaar("add", &["members", "add", "4"]).await?;
    let others = [2, 3, 4].map(Name::Replica);
    for name in others {
        cluster.kill(name);
    }
    // The only replica that responds has never heard of replica 4.
    cluster.launch(Name::Replica(1))?;
    let members = format!("{}/admin/members", cluster.admin_url(1));
    wait_until("replica 1 responds", || async {
        cluster.get(&members).await.ok().filter(|(status, _)| *status == 200)
    })
    .await?;
    let remove = cluster.start_bazaar("remove", &["members", "remove", "4"])?;
    let retries = || async { remove.output().contains("retrying: there is no leader").then_some(()) };
    wait_until("the command reports", retries).await?;
    for name in others {
        cluster.launch(name)?;
    }
    let output = wait_success(remove).await?;
    ensure!(output.contains("removed replica 4"), "{output}");
    Ok(())
}

#[tokio::test]
async fn the_last_voter_cannot_be_removed() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    for id in [3, 2] {
        cluster.run_bazaar("remove", &["members", "remove", &id.to_string()]).await?;
        cluster.stop(Name::Replica(id)).await?;
    }
    cluster.run_refused(&["members", "remove", "1"], 5, "replica 1 is the only voter").await?;
    let (status, body) = cluster.trade("after", "S1", "buy", 1).await?;
    ensure!(status == 200, "{status} {body}");
    Ok(())
}

#[tokio::test]
async fn a_replica_that_the_leader_cannot_reach_is_not_added() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.write_config(&[1, 2, 3, 4])?;
    // Listens on a different address from the configured one, as if behind a firewall.
    let elsewhere = format!("BAZAAR_ORDER_PEERS={}", cluster.reached_at(Name::Replica(5), true)?);
    cluster.launch_wrapped(&["env", &elsewhere], Name::Replica(4))?;
    cluster.wait_role(4, "joining").await?;

    let address = cluster.reached_at(Name::Replica(4), true)?;
    cluster.run_refused(&["members", "add", "4"], 5, &format!("peers address {address}: connection refused")).await?;
    ensure!(members(&cluster).await?.len() == 3, "replica 4 was added");
    cluster.kill(Name::Replica(4));
    cluster.launch(Name::Replica(4))?;
    cluster.wait_role(4, "joining").await?;
    cluster.run_bazaar("add", &["members", "add", "4"]).await?;
    Ok(())
}

#[tokio::test]
async fn changes_that_depend_on_a_dead_replica_are_rejected() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let leader = cluster.leader().await?;
    let followers: Vec<u64> = REPLICAS.into_iter().filter(|id| *id != leader).collect();
    cluster.kill(Name::Replica(followers[0]));
    let post = async |path: &str, body: Value| -> Result<(reqwest::StatusCode, Value)> {
        let request = cluster.client().post(format!("{}{path}", cluster.admin_url(leader))).json(&body);
        let response = request.send().await?;
        Ok((response.status(), response.json().await?))
    };
    let remove = serde_json::json!({ "action": "remove", "id": followers[1] });
    check_error(
        &post("/admin/members", remove).await?,
        ErrorKind::MembershipConflict,
        "only 1 of 2 voters would be healthy",
    )?;
    let transfer = post("/admin/transfer", serde_json::json!({ "to": followers[0] })).await?;
    check_error(&transfer, ErrorKind::TransferFailed, &format!("replica {}", followers[0]))?;
    ensure!(cluster.leader().await? == leader, "the leadership moved");
    let (status, body) = cluster.trade("after", "S1", "buy", 1).await?;
    ensure!(status == 200, "{status} {body}");
    Ok(())
}
