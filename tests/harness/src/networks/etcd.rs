//! etcd with TLS and default settings, on the hosts and with the certificates of a cluster's replicas.

use anyhow::{Context, Result};
use reqwest::RequestBuilder;
use serde_json::{Value, json};

use crate::{
    Cluster, Name,
    cluster::REPLICAS,
    process::{Process, program},
    wait_until,
};

/// Starts a member in place of a replica.
pub(super) fn launch(cluster: &Cluster, id: u64) -> Result<Process> {
    let etcd = program("etcd").context("etcd not found (Debian: etcd-server)")?;
    let name = Name::Replica(id);
    let clients = cluster.url_of(name);
    let peers = cluster.admin_url(id);
    let members = REPLICAS.map(|id| format!("{id}={}", cluster.admin_url(id)));
    let [certificate, key] = ["pem", "key"].map(|extension| cluster.certificate(&format!("replica-{id}.{extension}")));
    let arguments = [
        format!("--name={id}"),
        format!("--data-dir={}", cluster.data(name).display()),
        format!("--listen-client-urls={clients}"),
        format!("--advertise-client-urls={clients}"),
        format!("--listen-peer-urls={peers}"),
        format!("--initial-advertise-peer-urls={peers}"),
        format!("--initial-cluster={}", members.join(",")),
        format!("--cert-file={certificate}"),
        format!("--key-file={key}"),
        format!("--peer-cert-file={certificate}"),
        format!("--peer-key-file={key}"),
        format!("--peer-trusted-ca-file={}", cluster.certificate("authority.pem")),
    ];
    let prefix = cluster.network()?.command_prefix(Cluster::host(name));
    // An empty environment, because etcd would use a proxy that it names.
    let prefix: Vec<&str> = prefix.iter().map(String::as_str).chain(["env", "-i"]).collect();
    Process::start_wrapped(&prefix, &etcd.to_string_lossy(), arguments, &cluster.data(name).with_extension("log"))
}

fn call(cluster: &Cluster, id: u64, method: &str, body: &Value) -> RequestBuilder {
    cluster.client().post(format!("{}/v3/{method}", cluster.url_of(Name::Replica(id)))).json(body)
}

/// A request that writes about this many bytes through a member.
pub(super) fn put(cluster: &Cluster, id: u64, bytes: usize) -> RequestBuilder {
    // Keys and values are in Base64.
    call(cluster, id, "kv/put", &json!({ "key": "AAAA", "value": "AAAA".repeat(bytes / 3) }))
}

async fn status(cluster: &Cluster, id: u64) -> Option<Value> {
    call(cluster, id, "maintenance/status", &json!({})).send().await.ok()?.error_for_status().ok()?.json().await.ok()
}

/// The last log index that a member has applied, if it responds.
pub(super) async fn applied(cluster: &Cluster, id: u64) -> Option<u64> {
    status(cluster, id).await?["raftAppliedIndex"].as_str()?.parse().ok()
}

/// Waits until all members respond and one of them leads.
pub(super) async fn leader(cluster: &Cluster) -> Result<u64> {
    wait_until("etcd has a leader", || async {
        let mut leader = None;
        for id in REPLICAS {
            let status = status(cluster, id).await?;
            if status["leader"] == status["header"]["member_id"] {
                leader = Some(id);
            }
        }
        leader
    })
    .await
}
