//! Everything that happens to a request before and after the router: checks, request ids, traces, logs and error
//! formats.
//!
//! These steps are one service around the router, not a stack of layers. axum boxes each layer and clones it with all
//! inner ones for every request, which costs more than a cached lookup itself (ADR 0009). Add a new step to
//! `HttpService::call`.

use std::{panic::AssertUnwindSafe, pin::pin, sync::Arc, time::Instant};

use axum::{
    Extension, Router,
    extract::Request,
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header},
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{ApiError, ErrorKind, api::headers};
use futures::FutureExt;
use hyper::body::Incoming;
use tower_service::Service;
use tracing::{Instrument, Span, field::Empty};

use crate::{
    http::{
        access::{self, reject, set_sender},
        drain,
        error::{ApiFailure, accepts_problem, render_as_problem},
        fair::Client,
        framing,
        routes::{QueryParameters, Routes},
    },
    security::{
        audit::{self, Remote},
        auth::Sender,
        cross_site::{self, AllowedHosts},
    },
    telemetry::{
        request_context::{RequestContext, RequestId},
        request_log::{RequestSummary, log_request, shortened},
        traces,
    },
};

const REQUEST_ID: HeaderName = HeaderName::from_static(headers::REQUEST_ID);
/// The maximum total size of a request's headers. It is also the size of a connection's read buffer. hyper does not
/// enforce that size exactly, so the middleware checks the headers again.
pub(super) const HEADER_BYTES_MAX: usize = 16 * 1024;
/// The longest request id that a client may choose. A longer one is replaced by a generated id.
const REQUEST_ID_BYTES_MAX: usize = 128;
/// How much longer a request id may be on an internal listener, where [`RequestId::shared_with`] may have added
/// suffixes to it.
const SHARED_WITH_BYTES_MAX: usize = 64;
/// OpenTelemetry's name for a method that the server does not know.
const OTHER_METHOD: &str = "_OTHER";

/// The extra middleware steps of a public listener.
pub trait PublicPolicy: Send + Sync + 'static {
    /// Rewrites a request path to its canonical form, for example without a trailing slash.
    fn normalize(&self, _request: &mut Request) {}

    /// Returns the request's sender, or the error to respond with instead of calling the handler.
    fn admit(&self, request: &Request) -> Result<Sender, ApiError>;

    /// Counts a response. Called for all of them, including rejections.
    fn count(&self, response: &Response);
}

/// The routes of a listener with their middleware. [`Routes`] convert into the service of an internal listener.
/// Cheap to clone.
#[derive(Clone)]
pub struct HttpService {
    routes: Router,
    parameters: Arc<QueryParameters>,
    audience: Audience,
}

/// Who uses a listener. This determines which checks apply.
#[derive(Clone)]
enum Audience {
    /// Cluster processes and operators. Each route specifies whose certificate it requires.
    Internal,
    Public {
        policy: Arc<dyn PublicPolicy>,
        /// A copy of the routes in which every handler is replaced by one that returns the error stored in the
        /// request's extensions. Rejected requests are routed through this copy, so that an unknown path gets 404 and
        /// an unknown method 405, with or without a token.
        rejecting: Router,
    },
}

impl<R: Into<Routes>> From<R> for HttpService {
    /// Creates the service of an internal listener, for cluster processes and operators.
    fn from(routes: R) -> Self {
        let Routes { router: routes, parameters } = routes.into();
        let routes = with_fallbacks(routes, "path not found; GET /openapi.json lists all paths");
        Self { routes, parameters: Arc::new(parameters), audience: Audience::Internal }
    }
}

impl HttpService {
    /// The service of a public listener. Client requests can start a trace, and all their failures are logged.
    pub fn public(routes: impl Into<Routes>, policy: impl PublicPolicy) -> Self {
        let Routes { router: routes, parameters } = routes.into();
        let not_found = "path not found; GET /docs lists the API, GET /ui shows the dashboard if it is enabled";
        let rejection =
            async |Extension(error): Extension<ApiError>, request: Request, _handler: Next| reject(error, &request);
        let rejecting = with_fallbacks(routes.clone().route_layer(from_fn(rejection)), not_found);
        let audience = Audience::Public { policy: Arc::new(policy), rejecting };
        Self { routes: with_fallbacks(routes, not_found), parameters: Arc::new(parameters), audience }
    }

    /// Handles one request from `remote`. `hosts` are the names under which the listener may be reached.
    pub(super) async fn call(&self, request: Request<Incoming>, remote: Remote, hosts: &AllowedHosts) -> Response {
        let started = Instant::now();
        let (mut request, unread_body) = drain::watch(request);
        if let Audience::Public { policy, .. } = &self.audience {
            // Normalize the path first, so that the permission check and the router see the same path.
            policy.normalize(&mut request);
        } else {
            // Store the caller's address and certificate for the audit log. Only internal listeners do this, so later
            // steps can also recognize an internal request by this extension.
            request.extensions_mut().insert(remote);
        }
        if let Some(peer) = remote.peer {
            request.extensions_mut().insert(peer);
        }

        // The handler consumes the request, so keep what later steps need.
        let method = request.method().clone();
        let uri = request.uri().clone();
        let wants_problem = accepts_problem(request.headers());
        // A chunked request closes its connection after the response; see below.
        let is_chunked = request.headers().contains_key(header::TRANSFER_ENCODING);
        let id = self.request_id(request.headers());
        let span = self.start_span(&request, &id);
        let context = RequestContext::of(id).within(&span);

        let framing = framing::check(&request);
        let mut response = if let Err(error) =
            framing.map_err(ApiError::invalid).and_then(|()| self.check_head(&request, hosts))
        {
            let response = reject(error, &request);
            // Dropping the request sends its body to `unread_body`, which discards it below.
            drop(request);
            response
        } else {
            let (mut routes, client) = self.admit(&mut request);
            // Pinned here, so that the wrappers below copy a pointer instead of the whole request.
            let handler = pin!(routes.call(request));
            match context.scope(client.scope(AssertUnwindSafe(handler).catch_unwind().instrument(span.clone()))).await {
                Ok(Ok(response)) => response,
                // The panic hook has logged the cause. Only this request fails, and the connection stays usable.
                Err(_panic) => {
                    ApiFailure::new(ErrorKind::Internal, "internal error; see this service's log").into_response()
                }
            }
        };

        // The bytes after an ambiguous request may be a smuggled request. That includes every chunked request: if it
        // has a `Content-Length` too, hyper removes that header before we can see it (RFC 9112, section 6.1). After an
        // oversized header hyper closes the connection, so we do the same for those that it lets through.
        if framing.is_err() || is_chunked || response.status() == StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if let Some(unread_body) = unread_body {
            unread_body.discard(&mut response);
        }

        let is_public = self.is_public();
        let took = started.elapsed();
        let summary = RequestSummary { is_public, method: known_method(&method), path: uri.path(), took };
        log_request(&context, &summary, &response);
        if let StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN = response.status() {
            let reason = response.extensions().get::<ApiError>().map_or("", |error| &error.message);
            audit::log_refusal(remote, format_args!("{method} {}", uri.path()), reason);
        }
        finish_span(span, &response);
        if let Audience::Public { policy, .. } = &self.audience {
            policy.count(&response);
        }

        if wants_problem {
            render_as_problem(&mut response);
        }
        set_proxy_headers(response.headers_mut());
        response.headers_mut().insert(REQUEST_ID, context.id.0);
        response
    }

    fn is_public(&self) -> bool {
        matches!(self.audience, Audience::Public { .. })
    }

    /// Returns the id in the `X-Request-Id` header, or a new id if the header is missing or invalid.
    fn request_id(&self, headers: &HeaderMap) -> RequestId {
        let bytes_max = REQUEST_ID_BYTES_MAX + if self.is_public() { 0 } else { SHARED_WITH_BYTES_MAX };
        let sent = headers.get(REQUEST_ID).and_then(|id| RequestId::from_sender(id.as_bytes(), bytes_max));
        sent.unwrap_or_else(RequestId::fresh)
    }

    /// Starts the span of a request, with the name and the attributes that OpenTelemetry defines for HTTP servers.
    /// Every listener continues its caller's trace, but only a public listener starts new traces.
    fn start_span(&self, request: &Request, id: &RequestId) -> Span {
        let method = request.method();
        let path = request.uri().path();
        let create = || {
            let route = self.parameters.template_of(path);
            // A client must not be able to invent span names, or make spans large.
            let method = known_method(method);
            let verb = if method == OTHER_METHOD { "HTTP" } else { method };
            tracing::debug_span!(
                "request",
                otel.name = route.map_or_else(|| verb.to_owned(), |route| format!("{verb} {route}")),
                otel.kind = "server",
                http.request.method = method,
                http.route = route,
                url.path = shortened(path),
                request.id = id.as_str(),
                http.response.status_code = Empty,
                "error.type" = Empty,
            )
        };
        let values = |name: &str| request.headers().get_all(name).iter().filter_map(|it| it.to_str().ok()).collect();
        let may_continue = !self.is_public() || traces::continues_clients();
        match may_continue.then(|| traces::extract(values)).flatten() {
            // Internal listeners never start traces. Neither do probes, which would flood the collector.
            None if traces::is_on() && (!self.is_public() || matches!(path, "/livez" | "/readyz")) => Span::none(),
            caller => traces::started(caller.as_ref(), create),
        }
    }

    /// Rejects oversized headers and cross-site requests. On an internal listener, also checks the restrictions on the
    /// monitor's certificate and the query parameters.
    fn check_head(&self, request: &Request, hosts: &AllowedHosts) -> Result<(), ApiError> {
        let header_bytes: usize = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        if header_bytes > HEADER_BYTES_MAX {
            return Err(ApiError::new(ErrorKind::HeaderTooLarge, "request header is larger than 16 KiB"));
        }
        cross_site::check(request, hosts, self.is_public()).map_err(|why| ApiError::new(ErrorKind::Forbidden, why))?;
        // On a public listener, `admit` checks the query after the token.
        if self.is_public() {
            return Ok(());
        }
        access::confine_monitor(request)?;
        self.parameters.check(request)
    }

    /// On a public listener, checks the token and the query parameters of a request. Returns the router that must
    /// handle the request, and the client whose share of queues and memory it uses. A rejected request gets a router
    /// that only returns the error.
    fn admit(&self, request: &mut Request) -> (Router, Client) {
        let Audience::Public { policy, rejecting } = &self.audience else {
            return (self.routes.clone(), Client::current());
        };
        match policy.admit(request).and_then(|sender| self.parameters.check(request).map(|()| sender)) {
            Ok(sender) => (self.routes.clone(), set_sender(request, sender)),
            Err(error) => {
                request.extensions_mut().insert(error);
                (rejecting.clone(), Client::current())
            }
        }
    }
}

/// Makes `routes` respond to an unknown path with 404 and the message `not_found`, and to an unknown method with 405.
fn with_fallbacks(routes: Router, not_found: &'static str) -> Router {
    // Anybody may get this, so it has only the documented defaults.
    let raft_is_elsewhere = "path not found here; each replica that runs Raft serves /admin/raft on its admin port, by default 16026 to 16028";
    let not_allowed = "method not allowed; the Allow header lists the supported methods";
    routes
        .fallback(move |uri: axum::http::Uri| async move {
            ApiFailure::new(
                ErrorKind::NotFound,
                if uri.path() == "/admin/raft" { raft_is_elsewhere } else { not_found },
            )
        })
        .method_not_allowed_fallback(move || async move { ApiFailure::new(ErrorKind::MethodNotAllowed, not_allowed) })
}

/// Adds the headers that tell proxies and browsers how to cache and buffer a response.
fn set_proxy_headers(headers: &mut HeaderMap) {
    // The next trade can change any response, so caches may only store those that they can revalidate with an `ETag`.
    let cache_control = if headers.contains_key(header::ETAG) { "no-cache" } else { "no-store" };
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(cache_control));
    let is_stream = headers.get(header::CONTENT_TYPE).is_some_and(|found| found == "text/event-stream");
    if is_stream {
        // Otherwise nginx holds back events until its buffer is full.
        headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    }
}

/// The name of a standard method, or else [`OTHER_METHOD`].
fn known_method(method: &Method) -> &str {
    match method.as_str() {
        name @ ("GET" | "POST" | "HEAD" | "PUT" | "PATCH" | "DELETE" | "OPTIONS" | "CONNECT" | "TRACE") => name,
        _ => OTHER_METHOD,
    }
}

/// Records the status of the response in `span`, and ends the span.
fn finish_span(span: Span, response: &Response) {
    span.record("http.response.status_code", i64::from(response.status().as_u16()));
    if response.status().is_server_error() {
        let kind = response.extensions().get::<ApiError>().map_or("internal", |error| error.kind.as_str());
        span.record("error.type", kind);
        traces::fail(&span, kind);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_and_values_of_all_headers_count_against_the_limit() {
        let service = HttpService::from(Router::new());
        for (excess, expected) in [(0, None), (1, Some(ErrorKind::HeaderTooLarge))] {
            let value = "x".repeat(HEADER_BYTES_MAX - 3 + excess);
            let request = Request::get("/").header("a", "1").header("b", value).body(().into()).unwrap();
            assert_eq!(service.check_head(&request, &AllowedHosts::Any).err().map(|error| error.kind), expected);
        }
    }
}
