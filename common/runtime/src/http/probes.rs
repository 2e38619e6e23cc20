//! `GET /livez` and `GET /metrics`.

use std::sync::Arc;

use axum::{extract::State, http::header, response::IntoResponse};
use bazaar_protocol::ErrorKind;
use utoipa_axum::{router::OpenApiRouter, routes};

use crate::{
    http::error::ApiFailure,
    telemetry::{metrics::metrics_handle, process},
};

const METRICS_MEDIA_TYPE: &str = "text/plain; version=0.0.4";

type UpdateGauges = Arc<dyn Fn() + Send + Sync>;

/// Returns the route `GET /livez`.
pub fn liveness() -> OpenApiRouter {
    OpenApiRouter::default().routes(routes!(livez))
}

/// Returns the routes `GET /livez` and `GET /metrics`. `update_gauges` is called before each scrape, and may block.
pub fn liveness_and_metrics(update_gauges: impl Fn() + Send + Sync + 'static) -> OpenApiRouter {
    OpenApiRouter::<UpdateGauges>::default()
        .routes(routes!(metrics))
        .with_state(Arc::new(update_gauges))
        .merge(liveness())
}

/// Check whether the process is running
///
/// The result does not depend on other processes.
#[utoipa::path(
    get, path = "/livez", operation_id = "get_liveness", tag = "probes",
    responses((
        status = 200, description = "The process is running.", body = String, content_type = "text/plain; charset=utf-8",
        example = "ok\n",
    )),
)]
async fn livez() -> &'static str {
    "ok\n"
}

/// Get metrics in Prometheus format
#[utoipa::path(
    get, path = "/metrics", operation_id = "get_metrics", tag = "probes",
    responses((status = 200, description = "The metrics.", body = String, content_type = METRICS_MEDIA_TYPE)),
)]
async fn metrics(State(update_gauges): State<UpdateGauges>) -> Result<impl IntoResponse, ApiFailure> {
    // The process's metrics are read from files, which would block a runtime thread.
    let rendered = tokio::task::spawn_blocking(move || {
        update_gauges();
        let mut text = metrics_handle().render();
        process::render(&mut text);
        text
    });
    let text = rendered.await.map_err(|error| ApiFailure::new(ErrorKind::Internal, error.to_string()))?;
    Ok(([(header::CONTENT_TYPE, METRICS_MEDIA_TYPE)], text))
}
