//! Stand-ins for replicas in unit tests.

use std::time::Duration;

use axum::{Json, Router, routing::get};
use bazaar_protocol::{
    Address, ReplicaId,
    api::{Health, Role, ServiceAddress},
    config::ReplicaConfig,
};
use bazaar_runtime::Caller;
use serde::Serialize;
use serde_json::json;
use tokio::net::TcpListener;

use crate::api::admin::Replica;

/// A timeout that no test reaches.
pub(crate) const NEVER: Duration = Duration::from_secs(86_400);

/// Fails the test if `awaited` hangs.
pub(crate) async fn in_time<T>(awaited: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(120), awaited).await.expect("timeout")
}

/// Serves `routes` on a free port until the test's runtime ends.
pub(crate) async fn serve(routes: Router) -> Address {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, routes).await });
    Address::from(address)
}

/// A route that responds to each GET with this `data`.
pub(crate) fn responding(path: &str, data: impl Serialize) -> Router {
    let body = Json(json!({"data": data}));
    Router::new().route(path, get(async move || body))
}

/// A client for a replica that serves `routes` on all its listeners.
pub(crate) async fn replica(id: ReplicaId, routes: Router) -> Replica {
    let admin = serve(routes).await;
    Replica::new(&ReplicaConfig { id, service: admin.clone(), peers: admin.clone(), admin }, &Caller::new())
}

/// A ready member of a cluster of three, in which replica 1 leads.
pub(crate) fn member(id: ReplicaId) -> Health {
    let voters = (1..=3).map(|id| ServiceAddress { id, service: String::new() }).collect();
    let role = if id == 1 { Role::Leader } else { Role::Follower };
    Health { ready: true, leader: Some(1), voters, cluster_id: Some("ours".parse().unwrap()), ..Health::new(id, role) }
}
