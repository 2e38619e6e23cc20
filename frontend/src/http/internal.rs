//! Routes of the internal listener: operators remove stocks from the cache.

use std::sync::Arc;

use axum::{
    extract::{Path, State, rejection::PathRejection},
    http::StatusCode,
    response::Response,
};
use bazaar_protocol::api::Data;
use bazaar_runtime::ApiFailure;
use bazaar_shop::StockName;
use serde::Serialize;
use utoipa::ToSchema;

use super::{App, json, path_stock};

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
pub(super) async fn drop_one(
    State(app): State<Arc<App>>,
    path: Result<Path<String>, PathRejection>,
) -> Result<Response, ApiFailure> {
    let name = path_stock(path)?;
    let dropped = app.lookups.drop_stock(&name);
    Ok(json(StatusCode::OK, &Data { data: Dropped { name, dropped } }))
}
