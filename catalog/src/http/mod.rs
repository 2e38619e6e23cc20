//! The catalog's HTTP listener, which is not public.
//!
//! Frontends open their links here, and then send all their lookups over those links. The other routes are for
//! operators and tools: `reads.rs` serves lookups and the readiness probe, and `admin.rs` forwards stock changes to the
//! leader. [`routes()`] lists all routes and who may call them.

mod admin;
mod reads;

use std::{path::PathBuf, sync::Arc};

use axum::{
    extract::{Request, State},
    response::Response,
    routing::get,
};
use bazaar_protocol::{
    ErrorKind,
    api::{Data, leases::FrontendStatus},
    internal::{CacheHello, Protocol},
};
use bazaar_runtime::{
    ApiFailure, Auth, JsonResponse, Routes, Tls,
    http::probes::liveness_and_metrics,
    link::{Hello, replicas::Replicas},
    openapi,
    security::{auth::tokens::Permission, tls::Identity},
    telemetry::process::note_disk,
};
use utoipa_axum::{router::OpenApiRouter, routes};

use crate::catalog::Catalog;

/// State shared by the HTTP handlers.
#[derive(Clone)]
pub(crate) struct AppState {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) shutdown: tokio_util::sync::CancellationToken,
    /// The data directory, for disk metrics.
    pub(crate) data: PathBuf,
}

/// Builds all catalog routes. With TLS, only frontends may open a link, and only operators may change stocks.
pub(crate) fn routes(app: AppState, tls: &Tls, auth: &Auth) -> Routes {
    let scraped = app.clone();
    let update_gauges = move || {
        note_disk(&scraped.data);
        scraped.catalog.update_gauges();
    };
    // The route on which frontends open their links.
    let leased = OpenApiRouter::default().route(CacheHello::PATH, get(connect));
    let leased = tls.only(|who| who == Identity::Frontend, leased);
    // The routes that change stocks. If tokens are configured, they also need one with the admin permission.
    let changed =
        OpenApiRouter::default().routes(routes!(admin::change_listing)).routes(routes!(admin::change_listings));
    let changed = auth.guard(|_| Some(Permission::Admin), changed);
    let changed = tls.only(|who| who == Identity::Operator, changed);
    let routes = OpenApiRouter::default()
        .routes(routes!(reads::list))
        .routes(routes!(reads::lookup))
        .routes(routes!(reads::ready))
        .route("/query", get(reads::query))
        .routes(routes!(frontends))
        .merge(leased)
        .merge(changed)
        .with_state(app);
    let about = "Price, quantity and trading volume of every stock. This listener is not public.";
    openapi::finish(routes.merge(liveness_and_metrics(update_gauges)), "Stock bazaar: catalog", about)
}

/// Accepts a frontend's request to open a link. This fails until the catalog knows which cluster it belongs to.
async fn connect(State(app): State<AppState>, request: Request) -> Result<Response, ApiFailure> {
    let Some(cluster) = app.replicas.cluster() else {
        return Err(ApiFailure::new(
            ErrorKind::CatalogUnavailable,
            "the catalog has not found a leader yet; try again",
        ));
    };
    let hello = Hello::<CacheHello>::of(&request, Identity::Catalog, &cluster)?;
    hello.check_version(app.replicas.directory().leader().map_or(0, |(_, report)| report.cluster_version))?;
    let (response, link) = hello.accept(&cluster);
    app.catalog.serve_frontend(hello.details, link)?;
    Ok(response)
}

/// List the frontends
///
/// Those that are connected, and those that were lost in the last minute without a clean exit.
#[utoipa::path(
    get, path = "/frontends", operation_id = "list_frontends", tag = "probes",
    responses((
        status = 200, description = "The frontends, sorted by address.", body = Data<Vec<FrontendStatus>>,
        example = json!({"data": [{"public": "10.0.0.1:8080", "link": {"round_trip_micros": 240, "problem": null}}]}),
    )),
)]
async fn frontends(State(app): State<AppState>) -> JsonResponse<Data<Vec<FrontendStatus>>> {
    JsonResponse(Data { data: app.catalog.frontends() })
}
