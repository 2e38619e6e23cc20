//! The routes by which frontends stay in contact with every replica.

use std::{sync::Arc, time::Instant};

use axum::{
    extract::State,
    routing::{get, post},
};
use bazaar_domain::api::{
    Data, Health,
    heartbeats::{HEARTBEAT_PATH, Heartbeat, LEADERSHIP_PATH, LEADERSHIP_WAIT},
};
use bazaar_service::{JsonResponse, Postcard, Query};
use serde::Deserialize;
use tokio_util::sync::CancellationToken;
use utoipa_axum::router::OpenApiRouter;

use crate::node::Node;

const HEARTBEAT_BYTES_MAX: usize = 16 * 1024;

/// `closing` ends held requests, which would delay a shutdown.
pub(super) fn routes(closing: CancellationToken) -> OpenApiRouter<Arc<Node>> {
    OpenApiRouter::default()
        .route(HEARTBEAT_PATH, post(heartbeat))
        .route(LEADERSHIP_PATH, get(move |node, query| leadership(node, query, closing.clone())))
}

async fn heartbeat(
    State(node): State<Arc<Node>>,
    Postcard(heartbeat): Postcard<Heartbeat, HEARTBEAT_BYTES_MAX>,
) -> Postcard<String> {
    node.roster().note(&heartbeat, Instant::now());
    Postcard(heartbeat.padding)
}

#[derive(Deserialize)]
struct LeadershipQuery {
    known_term: u64,
}

async fn leadership(
    State(node): State<Arc<Node>>,
    Query(query): Query<LeadershipQuery>,
    closing: CancellationToken,
) -> JsonResponse<Data<Health>> {
    closing.run_until_cancelled(tokio::time::timeout(LEADERSHIP_WAIT, node.leads_another_term(query.known_term))).await;
    JsonResponse(Data { data: node.health() })
}
