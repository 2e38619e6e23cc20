//! The routes of the frontend's three listeners, and the code that their handlers share.
//!
//! The *public* listener serves clients. On the *internal* one, operators remove stocks from the cache. The *admin*
//! listener serves metrics. A handler only translates between HTTP and the other modules: the leader decides every
//! trade, and `lookup` decides where a stock is read.
//!
//! | files | routes |
//! |---|---|
//! | `stocks.rs` | Lookups, lists and changes of stocks. |
//! | `trades.rs`, `baskets.rs` | Trades, batches, returns, baskets and holds. `writes.rs` has their common steps. |
//! | `orders.rs`, `events.rs`, `accounts.rs`, `stream.rs` | Reads from the leader, and streams. |
//! | `forms.rs`, `legacy.rs` | Legacy request forms, which existing clients still send. |
//! | `probes.rs`, `docs.rs`, `internal.rs` | Readiness, the API reference, and the internal listener. |
//!
//! `policy.rs` says which permission each public request needs. `versions.rs` handles versions and order numbers from
//! before a restore.
//!
//! # Invariants
//!
//! - Every write has an idempotency key. If the client sends none with a single write, the frontend generates one and
//!   returns it.
//! - A write that has no result fails with an outcome: not applied, or unknown.
//! - An order or a basket of an account that the sender may not see is reported as not found.
//! - A handler reserves memory before it reads or builds a large body, and holds it until the response is sent.
//!
//! # Example: `POST /orders`
//!
//! ```text
//! policy::permission   the token needs the scope 'trade'
//! writes::handle       reads the idempotency key, or generates one
//! forms::trade         parses the body, and tries the legacy form if that fails
//! trades::execute      builds an operation for the token's account
//! writes::decide       sends the operation through the gateway, and gets the leader's decision
//! trades::execute      turns the decision into an order or a rejection
//! ```
//!
//! Start with `public_routes` in this file, then read `writes.rs`.

mod accounts;
mod baskets;
mod docs;
mod events;
mod forms;
mod internal;
mod legacy;
mod orders;
mod policy;
mod probes;
mod stocks;
mod stream;
mod trades;
mod versions;
mod writes;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize},
    },
    time::Instant,
};

use ::metrics::Histogram;
use axum::{
    body::Body,
    extract::{Path, rejection::PathRejection},
    http::{HeaderValue, StatusCode, header},
    response::Response,
    routing::get,
};
use bazaar_protocol::{ErrorKind, api::headers};
use bazaar_runtime::{
    ApiFailure, Auth, HttpService, Routes, Tls,
    http::{
        fair::Share,
        json_line,
        probes::{liveness, liveness_and_metrics},
    },
    openapi,
    security::tls::Identity,
};
use bazaar_shop::StockName;
use serde::Serialize;
use utoipa_axum::{router::OpenApiRouter, routes};

use crate::{
    gateway::Gateway,
    lookup::{Lookups, catalog_client::CatalogClient},
    memory::BodyMemory,
    metrics,
    order_stream::StreamHub,
};

/// The assumed size of the list of stocks, until the first fetch.
pub(crate) const FIRST_LIST_BYTES: usize = 4 * 1024 * 1024;

/// Capacity for all response headers, including those of the middleware, so that their map does not have to grow.
const RESPONSE_HEADERS: usize = 12;

/// The errors of a read from the leader.
const LEADER_ERRORS: [ErrorKind; 3] = [ErrorKind::NoLeader, ErrorKind::NoQuorum, ErrorKind::Overloaded];

/// State shared by the handlers.
pub(crate) struct App {
    pub(crate) lookups: Arc<Lookups>,
    pub(crate) catalog: CatalogClient,
    pub(crate) gateway: Gateway,
    pub(crate) streams: Arc<StreamHub>,
    pub(crate) auth: Auth,
    pub(crate) timings: Timings,
    /// Limits the memory for batches of trades, and for writes of baskets.
    pub(crate) batches: BodyMemory,
    /// Limits the memory for reads that return a page or a basket.
    pub(crate) pages: BodyMemory,
    /// Limits the memory for lists of all stocks.
    pub(crate) lists: BodyMemory,
    /// The size of the last list of stocks, as an estimate for the next one.
    pub(crate) list_bytes: AtomicUsize,
    /// Whether lookups have ever worked. From then on, the order leader serves them if the catalog fails.
    pub(crate) was_ready: AtomicBool,
    pub(crate) started: std::time::Instant,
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
    pub(crate) basket: Histogram,
    pub(crate) settle: Histogram,
    pub(crate) order_return: Histogram,
    pub(crate) basket_read: Histogram,
    pub(crate) account: Histogram,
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
            basket: of("basket"),
            settle: of("settle"),
            order_return: of("order_return"),
            basket_read: of("basket_read"),
            account: of("account"),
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

/// Routes of the public listener, with those of the dashboard.
pub(crate) fn public_routes(app: Arc<App>, dashboard: axum::Router) -> HttpService {
    let routes = OpenApiRouter::default()
        .routes(routes!(forms::list_stocks))
        .routes(routes!(stocks::one))
        .routes(routes!(stocks::change))
        .routes(routes!(stocks::change_all))
        .routes(routes!(forms::list_orders))
        .routes(routes!(forms::trade))
        .routes(routes!(trades::batch))
        .routes(routes!(stream::stream))
        .routes(routes!(orders::one))
        .routes(routes!(orders::by_key))
        .routes(routes!(trades::return_order))
        .routes(routes!(baskets::create))
        .routes(routes!(baskets::holds))
        .routes(routes!(baskets::one))
        .routes(routes!(baskets::confirm))
        .routes(routes!(baskets::cancel))
        .routes(routes!(baskets::change))
        .routes(routes!(baskets::give_back))
        .routes(routes!(events::page))
        .routes(routes!(stream::events))
        .routes(routes!(accounts::account))
        .routes(routes!(accounts::token))
        .routes(routes!(probes::leader))
        .routes(routes!(probes::readyz))
        .route("/lookup", get(legacy::lookup))
        .route("/order", get(legacy::order).post(legacy::trade_form))
        .with_state(Arc::clone(&app));
    let pages = docs::routes().merge(dashboard);
    let about = "Look up stocks, trade them, and read orders. Unknown paths return 404 with the kind `not_found`. If \
                 `Accept` contains `application/problem+json`, errors have the format of RFC 9457: see the schema `Problem`.";
    let routes = openapi::finish(routes.merge(liveness()).merge(pages.into()), "Stock bazaar", about);
    HttpService::public(routes, policy::Policy::new(app.auth.clone()))
}

/// Returns the routes of the internal listener, which remove a stock from the cache. With TLS, only the catalog and
/// operators may do that.
pub(crate) fn internal_routes(app: Arc<App>, tls: &Tls) -> Routes {
    let single = OpenApiRouter::default().routes(routes!(internal::drop_one)).route("/rm", get(legacy::remove));
    let single = tls.only(|who| matches!(who, Identity::Catalog | Identity::Operator), single);
    let routes = single.routes(routes!(probes::readyz)).with_state(app);
    let about = "Operators remove stocks from the cache.";
    openapi::finish(routes.merge(liveness()), "Stock bazaar: frontend, internal", about)
}

/// Returns the routes of the admin listener: metrics and probes.
pub(crate) fn admin_routes(app: Arc<App>) -> Routes {
    let routes = OpenApiRouter::default().routes(routes!(probes::readyz)).with_state(Arc::clone(&app));
    let update_gauges = move || {
        app.lookups.update_gauges();
        app.gateway.update_gauges();
    };
    let routes = routes.merge(liveness_and_metrics(update_gauges));
    openapi::finish(routes, "Stock bazaar: frontend, admin", "Metrics and probes of this frontend.")
}

/// Builds a response with `body` as one line of JSON.
pub(crate) fn json<T: Serialize>(status: StatusCode, body: &T) -> Response {
    json_bytes(status, json_line(body))
}

/// A successful response that holds its share of memory until it is sent.
fn large_json<T: Serialize>(memory: Share, body: &T) -> Response {
    json_bytes(StatusCode::OK, memory.until_sent(json_line(body)))
}

/// Builds a response from a body that is already JSON.
pub(crate) fn json_bytes(status: StatusCode, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().reserve(RESPONSE_HEADERS);
    response.headers_mut().insert(header::CONTENT_TYPE, const { HeaderValue::from_static("application/json") });
    response
}

/// If `is_stale`, adds the header `X-Consistency: stale`, which tells the client that the value may be stale.
pub(crate) fn mark_if_stale(response: &mut Response, is_stale: bool) {
    if is_stale {
        response.headers_mut().insert(headers::CONSISTENCY, HeaderValue::from_static("stale"));
    }
}

/// The only parameter of a path, percent-decoded.
pub(crate) fn path_text(path: Result<Path<String>, PathRejection>) -> Result<String, ApiFailure> {
    path.map(|Path(text)| text).map_err(|error| ApiFailure::invalid(format!("invalid path: {}", error.body_text())))
}

/// Returns the only parameter of a path as a stock name. Fails if the name is invalid.
pub(crate) fn path_stock(path: Result<Path<String>, PathRejection>) -> Result<StockName, ApiFailure> {
    Ok(StockName::new(&path_text(path)?)?)
}

#[cfg(test)]
mod tests {
    use bazaar_runtime::http::fair::Pool;

    use super::*;

    /// Otherwise clients that do not read their responses could fill the memory.
    #[tokio::test]
    async fn a_large_response_keeps_its_memory_as_long_as_its_bytes_exist() {
        let pool = Pool::new(100);
        let response = large_json(pool.take(10).await.unwrap(), &"page");
        let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        assert_eq!((&bytes[..], pool.used()), (&b"\"page\"\n"[..], 10));
        drop(bytes);
        assert_eq!(pool.used(), 0);
    }
}
