//! Routes of the dashboard.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Path, State, rejection::PathRejection},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    middleware,
    response::{Html, IntoResponse, Redirect, Response},
    routing::{get, post},
};
use bazaar_protocol::{ErrorKind, ReplicaId, limits::BATCH_BODY_BYTES_MAX};
use bazaar_runtime::{
    ApiFailure,
    security::auth::{Sender, tokens::Permission},
};

use super::{Ui, control, log_entry, render, stream};

/// Allows only same-origin resources, and no inline scripts or styles.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
     img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Returns the routes of the dashboard. `/ui/control` exists only if the dashboard controls a local cluster.
pub(crate) fn routes(ui: Arc<Ui>) -> Router {
    let mut routes = Router::new()
        .route("/", get(async || Redirect::temporary("/ui")))
        .route("/ui", get(page))
        .route("/ui/events", get(stream::events))
        .route("/ui/log/{replica}/{index}", get(entry))
        .route("/ui/page.css", get(async || asset("text/css; charset=utf-8", include_str!("assets/page.css"))))
        .route("/ui/page.js", get(async || asset(SCRIPT, include_str!("assets/page.js"))))
        .route("/ui/api.js", get(async || asset(SCRIPT, include_str!("assets/api.js"))))
        .route("/ui/entry.js", get(async || asset(SCRIPT, include_str!("assets/entry.js"))))
        .route("/ui/playground.js", get(async || asset(SCRIPT, include_str!("assets/playground.js"))))
        .route("/ui/replay.js", get(async || asset(SCRIPT, include_str!("assets/replay.js"))))
        .route("/ui/dom.js", get(async || asset(SCRIPT, include_str!("assets/dom.js"))))
        .route("/ui/market.js", get(async || asset(SCRIPT, include_str!("assets/market.js"))));
    if ui.control.is_some() {
        routes = routes.route("/ui/control", post(control::control));
    }
    routes.layer(middleware::map_response(add_security_headers)).with_state(ui)
}

/// Returns the routes for a frontend without a dashboard. They respond with 404, and name the setting that turns it on.
pub(crate) fn disabled_routes() -> Router {
    let disabled =
        get(async || ApiFailure::new(ErrorKind::NotFound, "the dashboard is disabled (frontend.ui = false)"));
    Router::new().route("/ui", disabled.clone()).route("/ui/{*rest}", disabled)
}

fn asset(media_type: &'static str, text: &'static str) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, media_type)], text)
}

/// Adds the headers that block third-party content, MIME sniffing and referrers.
async fn add_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(CONTENT_SECURITY_POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    response
}

/// Handles `GET /ui`. The page comes with the current Cluster view, so that view works without scripts. But a browser
/// cannot send a token when it loads a page. So if reading needs one, the page comes empty, and its script requests the
/// content.
async fn page(State(ui): State<Arc<Ui>>, headers: HeaderMap) -> Html<String> {
    let is_playground = ui.control.is_some();
    if ui.auth.check(&headers, Permission::Read).is_err() {
        return Html(render::page(None, is_playground).into_string());
    }
    ui.wait_until_current().await;
    Html(render::page(Some(&ui.parts.borrow()), is_playground).into_string())
}

/// `GET /ui/log/{replica}/{index}`: one log entry, decoded.
async fn entry(
    State(ui): State<Arc<Ui>>,
    sender: Sender,
    path: Result<Path<(ReplicaId, u64)>, PathRejection>,
) -> Result<Response, ApiFailure> {
    let Path((replica, index)) =
        path.map_err(|_| ApiFailure::invalid("invalid path: expected /ui/log/REPLICA/INDEX with two numbers"))?;
    let admin = ui.admins.lock().get(&replica).cloned();
    let Some(admin) = admin else {
        return Err(ApiFailure::new(ErrorKind::NotFound, format!("replica {replica} does not exist")));
    };
    // Reserve memory first, because an entry can hold a whole batch of trades. This also limits concurrent fetches, so
    // that clients cannot exhaust the replica's admin connections.
    let _memory = ui.entries.reserve(2 * BATCH_BODY_BYTES_MAX).await?;
    Ok(match log_entry::fetch(&ui.caller, &admin, index, &sender).await {
        Ok(entry) => Html(render::entry_page(replica, index, Ok(&entry)).into_string()).into_response(),
        Err(error) => {
            // The causes of the error are left out, because they can name the replica's host.
            let page = Html(render::entry_page(replica, index, Err(&error.to_string())).into_string());
            (StatusCode::BAD_GATEWAY, page).into_response()
        }
    })
}
