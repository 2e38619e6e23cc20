//! `GET /events`

use std::sync::Arc;

use axum::{extract::State, http::HeaderMap, response::Response};
use bazaar_protocol::{
    ErrorKind,
    api::events::{EventPage, EventView},
    query::{FindEvents, FoundEvents},
};
use bazaar_runtime::{ApiFailure, http::extract::Query, openapi::ClusterHeader, security::auth::Sender};
use bazaar_shop::{AccountId, StockName, Timestamp};
use serde::Deserialize;
use utoipa::IntoParams;

use super::{
    App, LEADER_ERRORS, Timer, large_json,
    orders::{BASKET_BYTES_MAX, ORDER_BYTES, Reader, page_limit},
};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct EventQuery {
    /// Return events with a higher number than this. Default: 0.
    #[param(format = "uint64", maximum = 18_446_744_073_709_551_615_u64)]
    after: Option<u64>,
    /// Maximum number of events. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
    /// Return only events about this stock.
    #[param(inline)]
    name: Option<StockName>,
    /// Return only events of this account.
    #[param(inline)]
    account: Option<AccountId>,
    /// Begin with the first event at this time or later.
    #[param(inline)]
    since: Option<Timestamp>,
}

/// List events
///
/// Returns every change of the stocks and holds, sorted by number. A page can be short or empty; set `after` to
/// `next_after` until that is null.
#[utoipa::path(
    get, path = "/events", operation_id = "list_events", tag = "events",
    params(ClusterHeader, EventQuery),
    responses((status = 200, description = "The events.", body = EventPage, headers(("X-Cluster-Id")))),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::WrongCluster]))),
)]
pub(super) async fn page(
    State(app): State<Arc<App>>,
    sender: Sender,
    Query(query): Query<EventQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiFailure> {
    let _timer = Timer::start(&app.timings.order_page);
    let reader = Reader::new(&app, &sender, &headers)?;
    let EventQuery { after, limit, name, account, since } = query;
    let limit = page_limit(limit)?;
    let wanted = FindEvents { name, account: sender.account_filter(account)?, after: after.unwrap_or(0), since, limit };
    let memory = app.pages.reserve(2 * limit * ORDER_BYTES + 2 * BASKET_BYTES_MAX).await?;
    let FoundEvents { events, next, .. } = reader.read(wanted).await?;
    let data = events.iter().map(|event| EventView::seen_by(event, sender.scope(), sender.sees_all())).collect();
    Ok(reader.add_cluster_header(large_json(memory, &EventPage { data, next_after: next })))
}
