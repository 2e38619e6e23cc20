//! `GET /orders/stream` and `GET /events/stream`

use std::sync::Arc;

use axum::{
    body::Body,
    extract::State,
    http::{HeaderMap, header},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{ClusterNumber, api::schemas::order_example};
use bazaar_runtime::{ApiFailure, Query, http::extract::named_cluster, openapi::ClusterHeader, security::auth::Sender};
use bazaar_shop::AccountId;
use serde::Deserialize;
use utoipa::IntoParams;

use super::{App, LEADER_ERRORS};
use crate::order_stream::{Filter, View};

/// Browsers and client libraries send this header when they reconnect.
const LAST_EVENT_ID: &str = "last-event-id";

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct StreamQuery {
    /// Send what follows this `id`, or all for 0. Default: only new ones.
    #[param(pattern = "^[0-9]{1,19}(@[!-~]+)?$")]
    after: Option<String>,
    /// Send only what belongs to this account.
    #[param(inline)]
    account: Option<AccountId>,
}

/// Stream new orders
///
/// Sends each order as a server-sent event, in order and without gaps. The event has the type `order`, the order number
/// and the cluster as `id`, and the same `data` as `GET /orders/{number}`, without `returned`. The stream continues
/// during a failover. It ends when the frontend stops, or has reached no leader for ten seconds; reconnect with the
/// last `id`, to another frontend if there is one. A comment means that nothing has happened. The first event, `start`,
/// only carries an `id`. The `reset` event means that the cluster was restored from a backup or replaced. Discard the
/// earlier orders; all orders of the cluster follow.
#[utoipa::path(
    get, path = "/orders/stream", operation_id = "stream_orders", tag = "orders",
    params(
        ClusterHeader, StreamQuery,
        (
            "Last-Event-ID" = Option<String>, Header, nullable = false, pattern = "^[0-9]{1,19}(@[!-~]+)?$",
            description = "The last received `id`. Overrides `after`.",
        ),
    ),
    responses((
        status = 200, description = "The orders.", body = String, content_type = "text/event-stream",
        headers(("X-Accel-Buffering")),
        example = json!(format!("event: order\nid: 7@bazaar-1\ndata: {}\n\n", order_example())),
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS]))),
)]
pub(super) async fn stream(
    State(app): State<Arc<App>>,
    sender: Sender,
    Query(query): Query<StreamQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiFailure> {
    respond(&app, View::Orders, sender, query, &headers).await
}

/// Stream new events
///
/// Like `GET /orders/stream`, for all events. Each has its `type` as the type of the server-sent event, its number and the
/// cluster as `id`, and the same `data` as in `GET /events`.
#[utoipa::path(
    get, path = "/events/stream", operation_id = "stream_events", tag = "events",
    params(
        ClusterHeader,
        StreamQuery,
        (
            "Last-Event-ID" = Option<String>, Header, nullable = false, pattern = "^[0-9]{1,19}(@[!-~]+)?$",
            description = "The last received `id`. Overrides `after`.",
        ),
    ),
    responses((
        status = 200, description = "The events.", body = String, content_type = "text/event-stream",
        headers(("X-Accel-Buffering")),
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS]))),
)]
pub(super) async fn events(
    State(app): State<Arc<App>>,
    sender: Sender,
    Query(query): Query<StreamQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiFailure> {
    respond(&app, View::Events, sender, query, &headers).await
}

/// Opens a stream of orders or events for a client. The stream starts after the id in the `Last-Event-ID` header, or
/// else after the one in the parameter `after`. With neither, only new events are sent.
async fn respond(
    app: &App,
    view: View,
    sender: Sender,
    query: StreamQuery,
    headers: &HeaderMap,
) -> Result<Response, ApiFailure> {
    let from_query = query.after.map(|text| cursor("after", &text)).transpose()?;
    let from_header = headers.get(LAST_EVENT_ID).map(|id| cursor("Last-Event-ID", id.to_str().unwrap_or_default()));
    let named = named_cluster(headers)?;
    let after = from_header.transpose()?.or(from_query);
    let after = after.map(|ClusterNumber { number, cluster }| ClusterNumber { number, cluster: cluster.or(named) });
    let account = sender.account_filter(query.account)?;
    let filter = Filter { view, account, scope: sender.scope().cloned(), is_restricted: !sender.sees_all() };
    let may_read = app.auth.still_permits(headers, sender);
    let chunks = app.streams.subscribe(after, filter, may_read).await?.into_chunks();
    Ok(([(header::CONTENT_TYPE, "text/event-stream")], Body::from_stream(chunks)).into_response())
}

/// Parses the position at which a stream starts, such as `7` or `7@bazaar-1`. `source` names the header or parameter in
/// an error.
fn cursor(source: &str, text: &str) -> Result<ClusterNumber, ApiFailure> {
    text.parse()
        .map_err(|_| ApiFailure::invalid(format!("invalid {source}: expected the id of an event or an order number")))
}
