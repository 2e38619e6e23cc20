//! The catalog's HTTP listener: the routes, and the handlers for internal requests.

mod admin;
mod reads;

use std::{path::PathBuf, sync::Arc};

use axum::{
    extract::State,
    http::uri::Authority,
    routing::{get, post},
};
use bazaar_domain::internal::{
    InventorySnapshot, PublishBatch, PublishReply, SubscribeReply, SubscribeRequest, UnsubscribeRequest,
};
use bazaar_service::{
    ApiFailure, Auth, Postcard, Routes, Tls, openapi,
    security::{auth::tokens::Permission, tls::Identity},
    server::probes::liveness_and_metrics,
    telemetry::process::note_disk,
};
use utoipa_axum::{router::OpenApiRouter, routes};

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

pub(crate) fn routes(app: AppState, tls: &Tls, auth: &Auth) -> Routes {
    let scraped = app.clone();
    let update_gauges = move || {
        note_disk(&scraped.data);
        scraped.catalog.update_gauges();
    };
    let published = OpenApiRouter::default().route("/orders", post(publish)).route("/inventory", post(replace));
    let published = tls.only(|who| matches!(who, Identity::Replica(_)), published);
    let leased = OpenApiRouter::default().route("/subscribe", post(subscribe)).route("/unsubscribe", post(unsubscribe));
    let leased = tls.only(|who| who == Identity::Frontend, leased);
    let changed = OpenApiRouter::default().routes(routes!(admin::change_listing));
    let changed = auth.guard(|_| Some(Permission::Admin), changed);
    let changed = tls.only(|who| who == Identity::Operator, changed);
    let routes = OpenApiRouter::default()
        .routes(routes!(reads::list))
        .routes(routes!(reads::lookup))
        .routes(routes!(reads::ready))
        .route("/query", get(reads::query))
        .merge(published)
        .merge(leased)
        .merge(changed)
        .with_state(app);
    let about = "Price, quantity and trading volume of every stock. This listener is not public.";
    openapi::finish(routes.merge(liveness_and_metrics(update_gauges)), "Stock bazaar: catalog", about)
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
