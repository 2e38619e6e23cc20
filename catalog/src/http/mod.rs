//! The catalog's HTTP listener: the routes, and the handlers for internal requests.

mod admin;
mod openapi;
mod reads;

use std::{path::PathBuf, sync::Arc};

use axum::{Router, extract::State, http::uri::Authority, routing::get};
use bazaar_domain::internal::{
    InventorySnapshot, PublishBatch, PublishReply, SubscribeReply, SubscribeRequest, UnsubscribeRequest,
};
use bazaar_service::{
    ApiFailure, Auth, Postcard, Tls,
    openapi::Routes,
    security::{auth::tokens::Permission, tls::Identity},
    telemetry::process::note_disk,
};

use crate::{catalog::Catalog, leader::Leader};

const FRONTEND_BODY_BYTES_MAX: usize = 4 * 1024;
/// Longest `host:port`.
const ADDRESS_BYTES_MAX: usize = 256;

#[derive(Clone)]
pub(crate) struct AppState {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) leader: Arc<Leader>,
    pub(crate) shutdown: tokio_util::sync::CancellationToken,
    pub(crate) data: PathBuf,
}

pub(crate) fn routes(app: AppState, tls: &Tls, auth: &Auth) -> Router {
    let scraped = app.clone();
    let update_gauges = move || {
        note_disk(&scraped.data);
        scraped.catalog.update_gauges();
    };
    let published = Routes::default()
        .post("/orders", openapi::publish(), publish)
        .post("/inventory", openapi::replace(), replace)
        .wrapped(|routes| tls.only(|who| matches!(who, Identity::Replica(_)), routes));
    let leased = Routes::default()
        .post("/subscribe", openapi::subscribe(), subscribe)
        .post("/unsubscribe", openapi::unsubscribe(), unsubscribe)
        .wrapped(|routes| tls.only(|who| who == Identity::Frontend, routes));
    let changed = Routes::default()
        .post("/admin/stocks", openapi::change_listing(), admin::change_listing)
        .wrapped(|routes| auth.guard(|_| Some(Permission::Admin), routes))
        .wrapped(|routes| tls.only(|who| who == Identity::Operator, routes));
    let routes = Routes::default()
        .get("/stocks", openapi::stocks(), reads::list)
        .get("/stocks/{name}", openapi::stock(), reads::lookup)
        .get("/readyz", openapi::readyz(), reads::ready)
        .legacy("/query", get(reads::query))
        .merge(published)
        .merge(leased)
        .merge(changed)
        .with_state(app);
    routes.with_liveness_and_metrics_of(update_gauges).into_router(openapi::ABOUT)
}

async fn publish(
    State(app): State<AppState>,
    Postcard(batch): Postcard<PublishBatch>,
) -> Result<Postcard<PublishReply>, ApiFailure> {
    Ok(Postcard(app.catalog.publish(batch).await?))
}

async fn replace(
    State(app): State<AppState>,
    Postcard(snapshot): Postcard<InventorySnapshot>,
) -> Result<Postcard<PublishReply>, ApiFailure> {
    Ok(Postcard(app.catalog.replace(snapshot).await?))
}

async fn subscribe(
    State(app): State<AppState>,
    Postcard(request): Postcard<SubscribeRequest, FRONTEND_BODY_BYTES_MAX>,
) -> Result<Postcard<SubscribeReply>, ApiFailure> {
    let address = &request.internal_address;
    let is_address = address.parse::<Authority>().is_ok_and(|authority| authority.port_u16().is_some());
    if address.len() > ADDRESS_BYTES_MAX || !is_address {
        return Err(ApiFailure::invalid("invalid internal_address: expected host:port"));
    }
    let reply = app.catalog.update(|ledger, now| ledger.subscribe(&request, now));
    app.catalog.recheck_acks();
    Ok(Postcard(reply))
}

async fn unsubscribe(
    State(app): State<AppState>,
    Postcard(request): Postcard<UnsubscribeRequest, FRONTEND_BODY_BYTES_MAX>,
) -> Postcard<()> {
    app.catalog.update(|ledger, _| ledger.unsubscribe(request));
    app.catalog.recheck_acks();
    Postcard(())
}
