//! Access control and response metrics for the public listener.

use axum::{
    extract::Request,
    http::{Method, Uri},
    response::Response,
};
use bazaar_protocol::ApiError;
use bazaar_runtime::{
    Auth,
    http::middleware::PublicPolicy,
    security::auth::{Sender, tokens::Permission},
};
use metrics::Counter;

use crate::metrics::{FAILURES, RESPONSES};

/// Paths that continue with a key or a name. A trailing slash is kept, because it may be part of that key or name.
const FREE_PATHS: [&str; 2] = ["/orders/by-key/", "/stocks/"];

/// What the public listener does for every request: it normalizes the path, checks the token, and counts the response.
pub(super) struct Policy {
    auth: Auth,
    /// One counter per status class, from 2xx to 5xx.
    responses: [Counter; 4],
}

impl Policy {
    /// Creates the policy that checks tokens with `auth`, and registers one counter for each class of status codes.
    pub(super) fn new(auth: Auth) -> Self {
        Self { auth, responses: ["2xx", "3xx", "4xx", "5xx"].map(|class| RESPONSES.counter_of(&[class])) }
    }
}

impl PublicPolicy for Policy {
    /// Makes `/orders/` mean `/orders`. A redirect would not work, because many clients follow it with a `GET`.
    fn normalize(&self, request: &mut Request) {
        let Some(path) = request.uri().path().strip_suffix('/').filter(|path| !path.is_empty()) else { return };
        // The files of Swagger UI have relative paths, which need the slash.
        if path == "/docs" || FREE_PATHS.iter().any(|start| path.starts_with(start)) {
            return;
        }
        let shorter = request.uri().query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
        let mut parts = request.uri().clone().into_parts();
        parts.path_and_query = shorter.parse().ok();
        if let Ok(uri) = Uri::from_parts(parts) {
            *request.uri_mut() = uri;
        }
    }

    /// Checks that the request's token has the permission that its method and path need, and returns the sender.
    fn admit(&self, request: &Request) -> Result<Sender, ApiError> {
        self.auth.admit(request.headers(), permission(request, &self.auth))
    }

    /// Counts a response by its status class (2xx to 5xx), and an error also by its kind.
    fn count(&self, response: &Response) {
        if let class @ 2..=5 = usize::from(response.status().as_u16() / 100) {
            self.responses[class - 2].increment(1);
        }
        if let Some(error) = response.extensions().get::<ApiError>() {
            FAILURES.counter_of(&[error.kind.as_str()]).increment(1);
        }
    }
}

/// Returns the permission that a public request needs if tokens are on, or `None` if the request needs no token.
fn permission(request: &Request, auth: &Auth) -> Option<Permission> {
    match (request.method(), request.uri().path()) {
        (_, "/livez" | "/readyz" | "/openapi.json" | "/docs") => None,
        // The page and its files need no token. A visitor who may not read gets only a form for entering a token.
        (_, "/" | "/ui" | "/ui/page.css" | "/ui/page.js" | "/ui/api.js" | "/ui/dom.js" | "/ui/market.js") => None,
        (_, "/ui/entry.js" | "/ui/playground.js" | "/ui/replay.js") => None,
        (_, path) if path.starts_with("/docs/") => None,
        (&Method::GET | &Method::HEAD, path)
            if matches!(path, "/stocks" | "/lookup") || path.starts_with("/stocks/") =>
        {
            auth.lookup_permission(request.headers())
        }
        (&Method::GET | &Method::HEAD, _) => Some(Permission::Read),
        (_, "/admin/stocks" | "/admin/stocks/batch") => Some(Permission::Manage),
        // An administrator does not need the `trade` scope to change or end a hold or to return an order.
        (_, path)
            if ["/confirm", "/cancel", "/change", "/returns"].iter().any(|end| path.ends_with(end))
                && auth.check(request.headers(), Permission::Admin).is_ok() =>
        {
            Some(Permission::Admin)
        }
        _ => Some(Permission::Trade),
    }
}
