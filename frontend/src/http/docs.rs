//! `GET /docs`: Swagger UI for the API description, served from this binary.

use std::sync::Arc;

use axum::{
    Router,
    extract::Path,
    http::{HeaderValue, header},
    response::{IntoResponse, Redirect, Response},
    routing::get,
};
use bazaar_protocol::ErrorKind;
use bazaar_runtime::ApiFailure;
use utoipa_swagger_ui::{Config, serve};

/// The content security policy of these pages. Swagger UI needs inline styles, and images in its style sheet.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
);

/// Returns the routes under `/docs`, which serve Swagger UI for the description at `/openapi.json`.
pub(super) fn routes() -> Router {
    let file = async |path: Option<Path<String>>| file(path.as_ref().map_or("", |Path(path)| path));
    Router::new()
        .route("/docs", get(async || Redirect::permanent("/docs/")))
        .route("/docs/", get(file))
        .route("/docs/{*file}", get(file))
}

/// Responds with one file of Swagger UI. An empty `path` stands for its main page.
fn file(path: &str) -> Result<Response, ApiFailure> {
    let file = serve(path, Arc::new(Config::default()));
    let file = file.map_err(|error| ApiFailure::new(ErrorKind::Internal, error.to_string()))?;
    let mut file = file.ok_or_else(|| ApiFailure::new(ErrorKind::NotFound, format!("file not found: /docs/{path}")))?;
    if path == "swagger-initializer.js" {
        file.bytes = include_bytes!("docs.js").into();
    }
    let content_type = [(header::CONTENT_TYPE, file.content_type)];
    let policy = [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    ];
    // Send the embedded bytes without copying them, because the files are large and everyone may request them.
    Ok((content_type, policy, file.bytes).into_response())
}
