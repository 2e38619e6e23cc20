//! `GET /orders/stream`

use std::sync::Arc;

use axum::{
    body::Body,
    extract::State,
    http::{HeaderMap, header},
    response::{IntoResponse, Response},
};
use bazaar_domain::Position;
use bazaar_service::{ApiFailure, Query, security::auth::tokens::Permission, server::extract::named_cluster};
use serde::Deserialize;

use super::App;

/// Browsers and client libraries send this header when they reconnect.
const LAST_EVENT_ID: &str = "last-event-id";

#[derive(Debug, Deserialize)]
pub(super) struct StreamQuery {
    after: Option<String>,
}

pub(super) async fn stream(
    State(app): State<Arc<App>>,
    Query(query): Query<StreamQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiFailure> {
    let from_query = query.after.map(|text| position("after", &text)).transpose()?;
    let from_header = headers.get(LAST_EVENT_ID).map(|id| position("Last-Event-ID", id.to_str().unwrap_or_default()));
    let named = named_cluster(&headers)?;
    let after = from_header.transpose()?.or(from_query);
    let after = after.map(|Position { number, cluster }| Position { number, cluster: cluster.or(named) });
    let may_read = app.auth.still_permits(&headers, Permission::Read);
    let chunks = app.streams.subscribe(after, may_read).await?.into_chunks();
    Ok(([(header::CONTENT_TYPE, "text/event-stream")], Body::from_stream(chunks)).into_response())
}

fn position(source: &str, text: &str) -> Result<Position, ApiFailure> {
    text.parse()
        .map_err(|_| ApiFailure::invalid(format!("invalid {source}: expected the id of an event or an order number")))
}
