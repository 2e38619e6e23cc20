//! The log records who requested an operator action and whose credentials were rejected.

use anyhow::{Result, ensure};
use bazaar_harness::{Cluster, Name, refusal::read_error};
use bazaar_protocol::ErrorKind;

use serde_json::json;

#[tokio::test]
async fn the_log_names_the_caller_of_each_action_of_an_operator() -> Result<()> {
    let mut cluster = Cluster::prepare("")?;
    cluster.enable_tls_and_tokens()?;
    cluster.launch_all().await?;
    let (leader, followers) = cluster.leader_and_followers().await?;
    let url = |path: &str| format!("{}/admin/{path}", cluster.admin_url(leader));
    let post = |path: &str| cluster.client().post(url(path));
    let transfer = format!("transfer leadership to replica {}", followers[0]);
    for (request, action, has_token) in [
        (post("backup"), "send a backup", false),
        (post("snapshot"), "take a snapshot", true),
        (post("members").json(&json!({"action": "remove", "id": 9})), "remove replica 9", true),
        (post("transfer").json(&json!({"to": followers[0]})), &transfer, true),
    ] {
        request.send().await?.bytes().await?;
        let log = cluster.wait_logged(Name::Replica(leader), &format!("requested: {action}")).await?;
        let line = log.lines().rfind(|line| line.contains(action)).unwrap_or_default();
        ensure!(line.contains("127.0.0.1:") && line.contains("operator"), "{line}");
        ensure!(line.contains("test") == has_token, "{line}");
    }
    Ok(())
}

#[tokio::test]
async fn refused_credentials_are_logged_at_a_bounded_rate() -> Result<()> {
    const ATTEMPTS: usize = 200;
    let mut cluster = Cluster::prepare("")?;
    cluster.enable_tls_and_tokens()?;
    cluster.launch_all().await?;
    for _ in 0..ATTEMPTS {
        let response = cluster.client().get(format!("{}/stocks", cluster.url())).bearer_auth("a-guess").send().await?;
        read_error(response, ErrorKind::Unauthenticated, "the token is invalid").await?;
    }
    cluster.wait_logged(Name::Frontend(1), "access refused").await?;
    let log = cluster.process(Name::Frontend(1))?.output();
    let lines: Vec<_> = log.lines().filter(|line| line.contains("access refused")).collect();
    ensure!(lines[0].contains("127.0.0.1:") && lines[0].contains("GET /stocks"), "{}", lines[0]);
    ensure!(lines.len() < ATTEMPTS / 2 && !log.contains("a-guess"), "{log}");
    Ok(())
}
