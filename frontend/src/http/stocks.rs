//! `GET /stocks/{name}` and `GET /stocks`, and `POST /admin/stocks` with its batch for managers.

use std::sync::{Arc, atomic::Ordering};

use axum::{
    body::Body,
    extract::{Path, Request, State, rejection::PathRejection},
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{
    ApiError, Attempt, ClusterId, ErrorKind,
    api::{
        Data, LookupQuery, StockView,
        admin::{ListingReceipt, ListingResult},
        headers,
        listings::{LISTING_ERRORS, Leader, ListingBatchRequest, ListingRequest},
        schemas::stock_example,
        stock_list::StockPageQuery,
    },
    limits::LISTINGS_BODY_BYTES_MAX,
};
use bazaar_runtime::{
    ApiFailure, Query,
    http::{extract::add_cluster_header, listings},
    openapi::{ClusterHeader, KeyHeader, SUBMIT_ERRORS},
    security::auth::Sender,
};
use bazaar_shop::{Listing, Operation, StockName, order::Decision};
use serde::Deserialize;

use super::{App, Timer, json_bytes, mark_if_stale, path_stock, writes};
use crate::lookup::{LookupResult, catalog_client::Consistency};

// These header names are constants, because a name given as a string would be parsed and copied for each response.
const CLUSTER_ID: HeaderName = HeaderName::from_static(headers::CLUSTER_ID);
const CACHE: HeaderName = HeaderName::from_static(headers::CACHE);

/// The size of one stock in JSON, with the longest name and the largest numbers.
const STOCK_BYTES_MAX: usize = 368;

pub(super) const LOOKUP_ERRORS: [ErrorKind; 3] =
    [ErrorKind::NoLeader, ErrorKind::CatalogUnavailable, ErrorKind::Overloaded];

#[derive(Debug, Deserialize)]
pub(crate) struct ConsistencyQuery {
    consistency: Option<String>,
}

impl ConsistencyQuery {
    /// Parses the `consistency` parameter. Without it, a lookup must be current.
    pub(crate) fn read(&self) -> Result<Consistency, ApiFailure> {
        match self.consistency.as_deref() {
            None => Ok(Consistency::Current),
            Some("stale") => Ok(Consistency::Stale),
            Some(other) => Err(ApiFailure::invalid(format!("consistency: expected 'stale', got '{other}'"))),
        }
    }
}

/// Look up a stock
///
/// The response includes every trade that was acknowledged before the request.
#[utoipa::path(
    get, path = "/stocks/{*name}", operation_id = "get_stock", tag = "stocks",
    params(
        LookupQuery, ("name" = inline(StockName), Path, description = "The name of the stock."),
        ("If-None-Match" = Option<String>, Header, nullable = false, description = "The `ETag`s that the client has."),
    ),
    responses(
        (
            status = 200, description = "The stock.", body = Data<StockView>,
            headers(("ETag"), ("X-Cache"), ("X-Consistency"), ("X-Cluster-Id")),
            example = json!({"data": stock_example()}),
        ),
        (
            status = 304, description = "The client already has this version.",
            headers(("ETag"), ("X-Cache"), ("X-Consistency"), ("X-Cluster-Id")),
        ),
    ),
    extensions(("x-errors" = json!([LOOKUP_ERRORS, ErrorKind::StockNotFound]))),
)]
pub(super) async fn one(
    State(app): State<Arc<App>>,
    Query(query): Query<ConsistencyQuery>,
    path: Result<Path<String>, PathRejection>,
    request: Request,
) -> Result<Response, ApiFailure> {
    let mut name = path_stock(path)?;
    let consistency = query.read()?;
    // A trailing slash is ignored unless it is part of a stock's name.
    if request.uri().path().ends_with('/')
        && look_up(&app, name, consistency).await.is_err_and(|error| error.kind == ErrorKind::StockNotFound)
    {
        name = StockName::new(name.as_str().strip_suffix('/').unwrap_or_default())?;
    }
    serve_stock(&app, name, consistency, request.headers()).await
}

/// Looks up a stock, and responds with it, or with 304 if the client already has this version.
pub(crate) async fn serve_stock(
    app: &App,
    name: StockName,
    consistency: Consistency,
    headers: &HeaderMap,
) -> Result<Response, ApiFailure> {
    match look_up(app, name, consistency).await {
        Ok(found) => Ok(stock_response(&found, headers, found.response.body.clone())),
        // Mark "not found" as stale too, because the stock may have been listed after the old copy was made.
        Err(error) if consistency == Consistency::Stale && error.kind == ErrorKind::StockNotFound => {
            let mut response = ApiFailure(error).into_response();
            mark_if_stale(&mut response, true);
            Ok(response)
        }
        Err(error) => Err(error.into()),
    }
}

/// Finds a stock in the cache, or else asks the catalog or the leader. A lookup with `consistency=stale` skips the
/// cache.
///
/// # Errors
/// `stock_not_found`, or the reason why neither the catalog nor the order leader can respond.
pub(crate) async fn look_up(app: &App, name: StockName, consistency: Consistency) -> Result<LookupResult, ApiError> {
    let _timer = Timer::start(&app.timings.lookup);
    if consistency == Consistency::Current
        && let Some(found) = app.lookups.cached(&name)
    {
        return Ok(found);
    }
    // Box this future, because the state of the calls to the catalog and the leader is large. Otherwise every cache hit
    // would allocate and copy that state too.
    Box::pin(app.lookups.fetch(&app.gateway, name, consistency)).await
}

/// The response to a lookup: `body`, or 304 if the client already has this version.
pub(crate) fn stock_response(found: &LookupResult, headers: &HeaderMap, body: impl Into<Body>) -> Response {
    let has_version =
        headers.get_all(header::IF_NONE_MATCH).iter().any(|tags| matches_etag(tags, &found.response.etag));
    // Respond with 304 only if the tag identifies a cluster. A version alone could have meant another value before a
    // restore.
    let mut response = if has_version && found.response.cluster.is_some() {
        let mut not_modified = Response::new(Body::empty());
        *not_modified.status_mut() = StatusCode::NOT_MODIFIED;
        not_modified
    } else {
        json_bytes(StatusCode::OK, body)
    };
    let response_headers = response.headers_mut();
    response_headers.insert(header::ETAG, found.response.etag.clone());
    if let Some(cluster) = &found.response.cluster {
        response_headers.insert(CLUSTER_ID, cluster.clone());
    }
    response_headers.insert(CACHE, HeaderValue::from_static(found.cache_status.as_str()));
    mark_if_stale(&mut response, found.stale);
    response
}

/// Whether an `If-None-Match` header contains the tag, by weak comparison (RFC 9110).
fn matches_etag(tags: &HeaderValue, etag: &HeaderValue) -> bool {
    tags.as_bytes().split(|byte| *byte == b',').any(|tag| {
        let tag = tag.trim_ascii();
        tag == b"*" || tag.strip_prefix(b"W/").unwrap_or(tag) == etag.as_bytes()
    })
}

/// Responds to `GET /stocks` with one page of stocks, or with all of them if the query asks for no page.
pub(super) async fn list(app: &App, query: StockPageQuery, consistency: Consistency) -> Result<Response, ApiFailure> {
    let _timer = Timer::start(&app.timings.list);
    let page = query.page()?;
    let memory = match &page {
        Some(page) => app.pages.reserve(page.limit * STOCK_BYTES_MAX).await?,
        None => app.lists.reserve(app.list_bytes.load(Ordering::Relaxed)).await?,
    };
    let stocks = app.lookups.list(&app.gateway, page.as_ref(), consistency).await?;
    if page.is_none() {
        app.list_bytes.store(stocks.body.len(), Ordering::Relaxed);
    }
    let mut response = json_bytes(StatusCode::OK, memory.until_sent(stocks.body));
    if let Some(log_index) = stocks.log_index {
        response.headers_mut().insert(headers::LOG_INDEX, log_index);
    }
    mark_if_stale(&mut response, stocks.stale);
    Ok(add_cluster_header(response, stocks.cluster.as_ref()))
}

/// List, change or remove a stock
///
/// Needs a token with the scope `manage`. A cluster without tokens responds with 403; use `bazaar stocks` there, or
/// send the same request to the catalog. The key can be in the header or in the body.
#[utoipa::path(
    post, path = "/admin/stocks", operation_id = "change_stock", tag = "management",
    params(KeyHeader, ClusterHeader),
    request_body(content = ListingRequest, example = json!({"action": "restock", "name": "GameStart", "quantity": 80})),
    responses((
        status = 200, description = "The change was applied.", body = Data<ListingReceipt>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed")),
    )),
    extensions(("x-errors" = json!([SUBMIT_ERRORS, LISTING_ERRORS]))),
)]
pub(super) async fn change(
    State(app): State<Arc<App>>,
    sender: Sender,
    headers: HeaderMap,
    body: listings::Body,
) -> Result<Response, ApiFailure> {
    require_manager(&sender)?;
    listings::change(&*app, &sender, headers, body).await
}

/// Change many stocks
///
/// Takes up to 1,000 changes, each like the body of `POST /admin/stocks`. Each one succeeds or fails by itself.
/// Needs a token with the scope `manage`.
#[utoipa::path(
    post, path = "/admin/stocks/batch", operation_id = "change_stocks", tag = "management",
    params(ClusterHeader),
    request_body(
        content = ListingBatchRequest,
        example = json!({"changes": [{"key": "delivery-7", "action": "restock", "name": "GameStart", "quantity": 80}]}),
    ),
    responses((
        status = 200, description = "The result of each change.", body = Data<Vec<ListingResult>>,
        example = json!({"data": [{"name": "GameStart", "stock_version": 2, "shortfall": 0}]}),
    )),
    extensions(("x-errors" = json!([SUBMIT_ERRORS]))),
)]
pub(super) async fn change_all(
    State(app): State<Arc<App>>,
    sender: Sender,
    request: Request,
) -> Result<Response, ApiFailure> {
    require_manager(&sender)?;
    let memory = app.batches.reserve(writes::announced_bytes(&request, LISTINGS_BODY_BYTES_MAX)).await;
    let _memory = memory.map_err(|error| error.undecided(Attempt::MaybeRetry))?;
    listings::change_all(&*app, &sender, request).await
}

/// Without tokens, the policy lets everybody in, but a public listener must not change stocks then.
fn require_manager(sender: &Sender) -> Result<(), ApiError> {
    sender.require_manager("changing a stock through a frontend").map_err(|error| error.undecided(Attempt::MaybeRetry))
}

impl Leader for App {
    /// Returns the cluster of this frontend, and waits for a leader if the cluster is not known yet.
    async fn cluster(&self) -> Result<ClusterId, ApiError> {
        self.gateway.find_cluster().await
    }

    async fn submit(&self, listings: &[Listing]) -> Result<Vec<Decision>, ApiError> {
        writes::decide_all(self, listings.iter().cloned().map(Operation::from).collect()).await
    }
}
