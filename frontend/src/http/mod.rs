//! The routes of all three listeners, and the code that their handlers share.

mod docs;
pub(crate) mod internal;
mod legacy;
pub(crate) mod openapi;
mod orders;
pub(crate) mod origin_policy;
mod policy;
mod probes;
mod stocks;
mod stream;
mod trades;
mod versions;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize},
    },
    time::Instant,
};

use ::metrics::Histogram;
use axum::{
    Router,
    body::Body,
    extract::{Path, rejection::PathRejection},
    http::{HeaderValue, StatusCode, header},
    response::Response,
    routing::get,
};
use bazaar_domain::{StockName, internal::headers};
use bazaar_service::{ApiFailure, Auth, HttpService, openapi::Routes, server::extract::json_line};
use serde::Serialize;

pub(crate) use self::probes::ReplicaLinks;
use crate::{
    dashboard,
    dashboard::Ui,
    http::origin_policy::OriginPolicy,
    leader_client::Gateway,
    lookup::{Lookups, catalog_client::Catalog},
    memory::BodyMemory,
    metrics,
    order_stream::Streams,
};

/// The assumed size of the list of stocks, until one was fetched.
pub(crate) const FIRST_LIST_BYTES: usize = 4 * 1024 * 1024;

/// Room for all headers of a response, including those of the middleware, so that their map does not have to grow.
const RESPONSE_HEADERS: usize = 12;

/// What the handlers need.
pub(crate) struct App {
    pub(crate) lookups: Arc<Lookups>,
    pub(crate) catalog: Catalog,
    pub(crate) gateway: Gateway,
    pub(crate) replicas: ReplicaLinks,
    pub(crate) streams: Arc<Streams>,
    pub(crate) auth: Auth,
    pub(crate) timings: Timings,
    /// For batches of trades.
    pub(crate) batches: BodyMemory,
    /// For pages of orders.
    pub(crate) pages: BodyMemory,
    /// For lists of all stocks.
    pub(crate) lists: BodyMemory,
    /// The size of the last list of stocks, as an estimate for the next one.
    pub(crate) list_bytes: AtomicUsize,
    /// Whether lookups have ever worked. From then on, the order leader answers them if the catalog fails.
    pub(crate) was_ready: AtomicBool,
}

/// Histograms of request durations, by request type.
pub(crate) struct Timings {
    pub(crate) lookup: Histogram,
    pub(crate) list: Histogram,
    pub(crate) trade: Histogram,
    pub(crate) batch: Histogram,
    pub(crate) order: Histogram,
    pub(crate) order_page: Histogram,
    pub(crate) order_by_key: Histogram,
    pub(crate) leader: Histogram,
}

impl Timings {
    pub(crate) fn new() -> Self {
        let of = |request: &'static str| metrics::REQUEST_SECONDS.histogram_of(&[request]);
        Self {
            lookup: of("lookup"),
            list: of("list"),
            trade: of("trade"),
            batch: of("batch"),
            order: of("order"),
            order_page: of("order_page"),
            order_by_key: of("order_by_key"),
            leader: of("leader"),
        }
    }
}

/// Records the time between its creation and its drop.
pub(crate) struct Timer<'a> {
    histogram: &'a Histogram,
    started: Instant,
}

impl<'a> Timer<'a> {
    pub(crate) fn start(histogram: &'a Histogram) -> Self {
        Self { histogram, started: Instant::now() }
    }
}

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.histogram.record(self.started.elapsed());
    }
}

/// Routes of the public listener. `ui` is the dashboard, if it is enabled.
pub(crate) fn public_routes(app: Arc<App>, ui: Option<Arc<Ui>>, origins: OriginPolicy) -> HttpService {
    let routes = Routes::default()
        .get("/stocks", openapi::stocks(), stocks::list)
        .get("/stocks/{name}", openapi::stock(), stocks::one)
        .get("/orders", openapi::orders(), orders::page)
        .post("/orders", openapi::trade(), trades::trade)
        .post("/orders/batch", openapi::trade_batch(), trades::batch)
        .get("/orders/stream", openapi::order_stream(), stream::stream)
        .get("/orders/{number}", openapi::one_order(), orders::one)
        .get("/orders/by-key/{*key}", openapi::order_by_key(), orders::by_key)
        .get("/leader", openapi::leader(), probes::leader)
        .get("/readyz", openapi::readyz(), probes::readyz)
        .legacy("/lookup", get(legacy::lookup))
        .legacy("/order", get(legacy::order).post(legacy::trade_form))
        .with_state(Arc::clone(&app));
    let routes = routes.with_liveness().into_router(openapi::PUBLIC).merge(docs::routes());
    let routes = routes.merge(ui.map_or_else(dashboard::disabled_routes, dashboard::routes));
    HttpService::public(routes, policy::Policy::new(origins, app.auth.clone()))
}

pub(crate) fn admin_routes(app: Arc<App>) -> Router {
    let routes = Routes::default().get("/readyz", openapi::readyz(), probes::readyz).with_state(Arc::clone(&app));
    let update_gauges = move || {
        app.lookups.update_gauges();
        app.gateway.update_gauges();
    };
    routes.with_liveness_and_metrics_of(update_gauges).into_router(openapi::ADMIN)
}

pub(crate) fn json<T: Serialize>(status: StatusCode, body: &T) -> Response {
    json_bytes(status, json_line(body))
}

pub(crate) fn json_bytes(status: StatusCode, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().reserve(RESPONSE_HEADERS);
    response.headers_mut().insert(header::CONTENT_TYPE, const { HeaderValue::from_static("application/json") });
    response
}

/// Marks an answer as possibly old.
pub(crate) fn mark_if_stale(response: &mut Response, is_stale: bool) {
    if is_stale {
        response.headers_mut().insert(headers::CONSISTENCY, HeaderValue::from_static("stale"));
    }
}

/// The only parameter of a path, percent-decoded.
pub(crate) fn path_text(path: Result<Path<String>, PathRejection>) -> Result<String, ApiFailure> {
    path.map(|Path(text)| text).map_err(|error| ApiFailure::invalid(format!("invalid path: {}", error.body_text())))
}

pub(crate) fn path_stock(path: Result<Path<String>, PathRejection>) -> Result<StockName, ApiFailure> {
    Ok(StockName::new(&path_text(path)?)?)
}
