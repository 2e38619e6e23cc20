//! Routes of the internal listener: operators remove stocks from the cache.

use std::sync::Arc;

use axum::{
    extract::{Path, State, rejection::PathRejection},
    http::StatusCode,
    response::Response,
    routing::get,
};
use bazaar_domain::{StockName, api::Data};
use bazaar_service::{ApiFailure, Routes, Tls, openapi, security::tls::Identity, server::probes::liveness};
use serde::Serialize;
use utoipa::ToSchema;
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{App, json, legacy, path_stock, probes};

pub(crate) fn routes(app: Arc<App>, tls: &Tls) -> Routes {
    let single = OpenApiRouter::default().routes(routes!(drop_one)).route("/rm", get(legacy::remove));
    let single = tls.only(|who| matches!(who, Identity::Catalog | Identity::Operator), single);
    let routes = single.routes(routes!(probes::readyz)).with_state(app);
    let about = "Operators remove stocks from the cache.";
    openapi::finish(routes.merge(liveness()), "Stock bazaar: frontend, internal", about)
}

#[derive(Serialize, ToSchema)]
struct Dropped {
    name: StockName,
    dropped: bool,
}

/// Remove a stock
#[utoipa::path(
    post, path = "/invalidation/{*name}", operation_id = "invalidate_stock", tag = "cache",
    params(("name" = inline(StockName), Path, description = "The name of the stock.")),
    responses((status = 200, description = "Whether the stock was in the cache.", body = Data<Dropped>)),
)]
async fn drop_one(
    State(app): State<Arc<App>>,
    path: Result<Path<String>, PathRejection>,
) -> Result<Response, ApiFailure> {
    let name = path_stock(path)?;
    let dropped = app.lookups.drop_stock(&name);
    Ok(json(StatusCode::OK, &Data { data: Dropped { name, dropped } }))
}
