//! Liveness and readiness probes on every HTTP listener.

use anyhow::{Context, Result};
use bazaar_harness::{
    cluster::{Cluster, Name, REPLICAS},
    refusal::check_error,
    wait_until,
};
use bazaar_protocol::ErrorKind;
use reqwest::StatusCode;

async fn probe(cluster: &Cluster, url: &str) -> Result<(StatusCode, String)> {
    let response = cluster.client().get(url).send().await.with_context(|| format!("cannot get {url}"))?;
    Ok((response.status(), response.text().await?))
}

#[tokio::test]
async fn every_listener_has_a_liveness_and_a_readiness_probe_with_a_reason() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let all: Vec<String> = cluster.names().flat_map(|name| cluster.http_urls(name)).collect();
    assert_eq!(all.len(), 3 + 1 + 2 * REPLICAS.len(), "number of listeners");
    for listener in &all {
        for path in ["livez", "readyz"] {
            let url = format!("{listener}/{path}");
            // On a busy machine, the catalog can briefly lose its lease.
            wait_until(format!("{url} returns 200"), || async {
                probe(&cluster, &url).await.ok().filter(|(status, _)| *status == StatusCode::OK)
            })
            .await?;
        }
    }
    let leader = cluster.leader().await?;
    let lost: Vec<u64> = REPLICAS.into_iter().filter(|id| *id != leader).collect();
    for id in &lost {
        cluster.kill(Name::Replica(*id));
    }
    let left: Vec<String> = cluster
        .names()
        .filter(|name| lost.iter().all(|id| *name != Name::Replica(*id)))
        .flat_map(|name| cluster.http_urls(name))
        .collect();
    for listener in &left {
        let url = format!("{listener}/readyz?trading=true");
        // Another reason can come first, such as a lease expiring before the quorum loss is detected.
        let (kind, reason) = if *listener == cluster.url_of(Name::Catalog) {
            (ErrorKind::NoLeader, "has no lease")
        } else if cluster.http_urls(Name::Frontend(1)).contains(listener) {
            (ErrorKind::NoQuorum, "1 of 3 replicas reachable")
        } else {
            (ErrorKind::NoQuorum, "has not heard from a quorum")
        };
        wait_until(format!("{listener} is not ready, with the error {}", kind.as_str()), || async {
            let (status, body) = probe(&cluster, &url).await.ok()?;
            check_error(&(status, serde_json::from_str(&body).ok()?), kind, reason).ok()
        })
        .await?;
        let (status, body) = probe(&cluster, &format!("{listener}/livez")).await?;
        assert_eq!((status, body.as_str()), (StatusCode::OK, "ok\n"), "{listener}");
    }
    Ok(())
}
