//! Lookups. The catalog serves them only under a lease, unless the client accepts stale values.

use std::sync::atomic::Ordering;

use axum::{
    extract::{Path, State, rejection::PathRejection},
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{
    ClusterNumber, ErrorKind, LogPosition,
    api::{
        Consistency, Data, LookupQuery, StockList, StockView, headers, schemas::stock_example,
        stock_list::StockPageQuery,
    },
};
use bazaar_runtime::{
    ApiFailure, JsonResponse, Query,
    http::extract::add_cluster_header,
    offload,
    openapi::{Ready, ReadyQuery, TEXT},
};
use bazaar_shop::{Cents, Rejection, Stock, StockName};
use serde::{Deserialize, Serialize};

use super::AppState;
use crate::{metrics::REFUSED_LOOKUPS, mirror::Reading};

const READ_ERRORS: [ErrorKind; 2] = [ErrorKind::NoLeader, ErrorKind::CatalogUnavailable];

/// The query parameters of the legacy lookup `GET /query`.
#[derive(Debug, Deserialize)]
pub(super) struct LegacyQuery {
    stock_name: String,
    consistency: Option<Consistency>,
}

/// A stock in the legacy form.
#[derive(Debug, Serialize)]
struct LegacyStock {
    stock_name: StockName,
    price: Cents,
    trade_volume: u64,
    quantity: u64,
}

/// Look up a stock
#[utoipa::path(
    get, path = "/stocks/{*name}", operation_id = "get_stock", tag = "stocks",
    params(LookupQuery, ("name" = inline(StockName), Path, description = "The name of the stock.")),
    responses((
        status = 200, description = "The stock.", body = Data<StockView>,
        headers(("ETag"), ("X-Log-Index"), ("X-Consistency"), ("X-Cluster-Id")),
        example = json!({"data": stock_example()}),
    )),
    extensions(("x-errors" = json!([READ_ERRORS, ErrorKind::StockNotFound]))),
)]
pub(super) async fn lookup(
    State(app): State<AppState>,
    path: Result<Path<String>, PathRejection>,
    Query(query): Query<LookupQuery>,
) -> Result<Response, ApiFailure> {
    let Path(name) = path.map_err(|error| ApiFailure::invalid(error.body_text()))?;
    stock_response(&app, &name, query.consistency, |stock| {
        JsonResponse(Data { data: StockView::from(stock) }).into_response()
    })
    .await
}

/// `GET /query?stock_name=X`, the legacy form.
pub(super) async fn query(
    State(app): State<AppState>,
    Query(query): Query<LegacyQuery>,
) -> Result<Response, ApiFailure> {
    stock_response(&app, &query.stock_name, query.consistency, |stock| {
        let Stock { name, price, trade_volume, .. } = *stock;
        let quantity = stock.quantity();
        axum::Json(Data { data: LegacyStock { stock_name: name, price, trade_volume, quantity } }).into_response()
    })
    .await
}

/// Looks up a stock and builds the response with its headers. `body` renders the stock in the current or the legacy
/// form.
async fn stock_response(
    app: &AppState,
    name: &str,
    consistency: Option<Consistency>,
    body: impl FnOnce(&Stock) -> Response,
) -> Result<Response, ApiFailure> {
    let name = StockName::new(name)?;
    let awaited = await_announced(app, Some(name), consistency).await;
    let reading = app.catalog.read().peek(name, awaited, app.catalog.clock.now());
    let cluster = app.replicas.cluster();
    let extra = read_headers(&reading, consistency)?;
    let mut response = match &reading.value {
        Some(stock) => {
            let version = ClusterNumber { number: stock.version, cluster };
            add_cluster_header(
                ([(header::ETAG, version.etag())], body(stock)).into_response(),
                version.cluster.as_ref(),
            )
        }
        None => stock_not_found().into_response(),
    };
    response.headers_mut().extend(extra);
    Ok(response)
}

/// The error for a lookup of an unknown stock. Unlike a trade rejection, it has no `outcome` field.
fn stock_not_found() -> ApiFailure {
    ApiFailure::new(ErrorKind::StockNotFound, Rejection::StockNotFound.to_string())
}

/// List stocks
///
/// Sorted by name, as of one log index. With `after`, `limit` or `prefix` this returns a page, otherwise all stocks.
#[utoipa::path(
    get, path = "/stocks", operation_id = "list_stocks", tag = "stocks",
    params(LookupQuery, StockPageQuery),
    responses((
        status = 200, description = "The stocks.", body = StockList,
        headers(("X-Log-Index"), ("X-Consistency"), ("X-Cluster-Id")),
        example = json!({"data": [stock_example()]}),
    )),
    extensions(("x-errors" = json!([READ_ERRORS]))),
)]
pub(super) async fn list(
    State(app): State<AppState>,
    Query(query): Query<LookupQuery>,
    Query(page): Query<StockPageQuery>,
) -> Result<Response, ApiFailure> {
    let page = page.page()?;
    let is_page = page.is_some();
    let awaited = await_announced(&app, None, query.consistency).await;
    let respond = move || {
        let reading = app.catalog.read().list(page.as_ref(), awaited, app.catalog.clock.now());
        let cluster = app.replicas.cluster();
        let extra = read_headers(&reading, query.consistency)?;
        Ok(add_cluster_header((extra, JsonResponse(reading.value)).into_response(), cluster.as_ref()))
    };
    // Listing all stocks is slow, so it runs on another thread. A page is quick and is built here, so that it never
    // waits behind such lists.
    if is_page { respond() } else { offload(respond).await }
}

/// Readiness probe
#[utoipa::path(
    get, path = "/readyz", operation_id = "get_readiness", tag = "probes",
    params(ReadyQuery),
    responses((
        status = 200, description = "Lookups get current values, and the initial stocks are listed.",
        body = inline(Ready), content_type = TEXT, example = "ready\n",
    )),
    extensions(("x-errors" = json!([READ_ERRORS]))),
)]
pub(super) async fn ready(
    State(app): State<AppState>,
    _validated: Query<ReadyQuery>,
) -> Result<(StatusCode, &'static str), ApiFailure> {
    if let Some(problem) = app.replicas.directory().persistent_problem() {
        return Err(ApiFailure::new(ErrorKind::NoLeader, problem));
    }
    let serving = app.catalog.read().serving(app.catalog.clock.now());
    serving.check()?;
    if !app.catalog.has_first_stocks.load(Ordering::Acquire) {
        return Err(ApiFailure::new(ErrorKind::CatalogUnavailable, "the initial stocks are not listed yet"));
    }
    Ok((StatusCode::OK, "ready\n"))
}

/// Waits for the announced entry that a lookup needs, and returns it. A client that accepts a stale value needs none.
async fn await_announced(
    app: &AppState,
    name: Option<StockName>,
    consistency: Option<Consistency>,
) -> Option<LogPosition> {
    if consistency == Some(Consistency::Stale) { None } else { app.catalog.await_announced(name).await }
}

/// Checks that the client may be given `reading`, and returns its freshness headers. A possibly stale value is an error
/// unless the client requested `consistency=stale`.
fn read_headers<T>(reading: &Reading<T>, consistency: Option<Consistency>) -> Result<HeaderMap, ApiFailure> {
    let mut extra = HeaderMap::new();
    if consistency == Some(Consistency::Stale) {
        reading.check_has_stocks()?;
        extra.insert(HeaderName::from_static(headers::CONSISTENCY), HeaderValue::from_static("stale"));
    } else {
        reading.serving.check().inspect_err(|_| REFUSED_LOOKUPS.counter().increment(1))?;
    }
    extra.insert(HeaderName::from_static(headers::LOG_INDEX), HeaderValue::from(reading.index));
    Ok(extra)
}
