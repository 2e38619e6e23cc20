//! Routes of the internal listener: the catalog and operators remove stocks from the cache.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Path, State, rejection::PathRejection},
    http::StatusCode,
    response::Response,
    routing::get,
};
use bazaar_domain::{
    StockName,
    api::Data,
    internal::{InvalidationAck, InvalidationBatch},
};
use bazaar_service::{ApiFailure, Postcard, Tls, openapi::Routes, security::tls::Identity};
use serde::Serialize;

use super::{App, json, legacy, path_stock, probes};
use crate::http::openapi;

pub(crate) fn routes(app: Arc<App>, tls: &Tls) -> Router {
    let batch = Routes::default()
        .post("/invalidation", openapi::invalidate(), invalidate)
        .wrapped(|routes| tls.only(|who| who == Identity::Catalog, routes));
    let single = Routes::default()
        .post("/invalidation/{name}", openapi::drop_stock(), drop_one)
        .legacy("/rm", get(legacy::remove))
        .wrapped(|routes| tls.only(|who| matches!(who, Identity::Catalog | Identity::Operator), routes));
    let routes = batch.merge(single).get("/readyz", openapi::readyz(), probes::readyz).with_state(app);
    routes.with_liveness().into_router(openapi::INTERNAL)
}

async fn invalidate(
    State(app): State<Arc<App>>,
    Postcard(batch): Postcard<InvalidationBatch>,
) -> Postcard<InvalidationAck> {
    // Wake the order streams early: a read that starts now waits until these trades are released, and returns them.
    app.streams.wake();
    Postcard(app.lookups.invalidate(&batch))
}

#[derive(Serialize)]
struct Dropped {
    name: StockName,
    dropped: bool,
}

async fn drop_one(
    State(app): State<Arc<App>>,
    path: Result<Path<String>, PathRejection>,
) -> Result<Response, ApiFailure> {
    let name = path_stock(path)?;
    let dropped = app.lookups.drop_stock(&name);
    Ok(json(StatusCode::OK, &Data { data: Dropped { name, dropped } }))
}
