//! The HTTP behaviour that all listeners share: request ids, error formats, unknown paths, liveness and metrics.

use std::{sync::OnceLock, time::Instant};

use axum::{
    Router,
    extract::Request,
    http::{HeaderMap, HeaderValue, Method, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use bazaar_domain::{ApiError, ErrorKind, codec::RECORD_MEDIA_TYPE, internal::headers};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tower_http::catch_panic::CatchPanicLayer;
use tracing::Instrument;

use crate::{
    server::{
        drain,
        error::{ApiFailure, problem_response},
        framing,
    },
    telemetry::{
        process,
        request_context::RequestContext,
        request_log::{RequestSummary, log_request},
        traces::{Span, TRACEPARENT, TracePoint},
    },
};

/// The HTTP server below has about the same limit, but not exactly.
const HEADER_BYTES_MAX: usize = 64 * 1024;
/// A client's request id that is longer is replaced.
const REQUEST_ID_BYTES_MAX: usize = 128;
/// Between processes, ids can be longer by the suffixes of [`RequestId::shared_with`].
const SHARED_WITH_BYTES_MAX: usize = 64;

pub(crate) fn request_id_bytes_max(is_public: bool) -> usize {
    REQUEST_ID_BYTES_MAX + if is_public { 0 } else { SHARED_WITH_BYTES_MAX }
}

/// Identifies a request in all processes that it reaches (`X-Request-Id`): the client's own id, or a new UUIDv7.
#[derive(Debug, Clone)]
pub struct RequestId(pub HeaderValue);

impl RequestId {
    pub fn fresh() -> Self {
        let mut buffer = uuid::Uuid::encode_buffer();
        let text = uuid::Uuid::now_v7().hyphenated().encode_lower(&mut buffer);
        Self(HeaderValue::from_str(text).expect("a UUID is ASCII"))
    }

    /// The sender's id, or `None` if it is invalid. Copies the bytes, because the header would keep the buffer of its
    /// connection in memory.
    pub(crate) fn from_sender(id: &[u8], bytes_max: usize) -> Option<Self> {
        let fits = !id.is_empty() && id.len() <= bytes_max;
        let copy = fits.then(|| HeaderValue::from_bytes(id).ok()).flatten()?;
        copy.to_str().is_ok().then_some(Self(copy))
    }

    /// The id of the request that the current task serves.
    pub fn current() -> Option<Self> {
        RequestContext::current().map(|context| context.id)
    }

    /// The id of a request that also carries the work of `others` more, such as `id+2`.
    #[must_use]
    pub fn shared_with(&self, others: usize) -> Self {
        match HeaderValue::from_str(&format!("{}+{others}", self.as_str())) {
            Ok(id) if others > 0 => Self(id),
            _ => self.clone(),
        }
    }

    pub fn as_str(&self) -> &str {
        self.0.to_str().unwrap_or("?")
    }
}

/// Wraps the routes of a listener. Errors for unknown paths, unknown methods and panics are JSON like all others, every
/// response has a request id, and clients that accept RFC 9457 get errors in that format.
pub fn edge(routes: Router) -> Router {
    edge_of(routes, false)
}

/// Like [`edge`], for listeners that clients use: their requests can start a trace, and all failures are logged.
pub fn public_edge(routes: Router) -> Router {
    edge_of(routes, true)
}

fn edge_of(routes: Router, is_public: bool) -> Router {
    with_layers(with_fallbacks(routes, is_public), is_public)
}

/// Adds the errors for unknown paths and methods.
pub(crate) fn with_fallbacks(routes: Router, is_public: bool) -> Router {
    let not_found = if is_public {
        "path not found; GET /docs lists the API, GET /ui shows the dashboard if it is enabled"
    } else {
        "path not found; docs/http.md lists all paths"
    };
    routes.fallback(move || async move { ApiFailure::new(ErrorKind::NotFound, not_found) }).method_not_allowed_fallback(
        || async {
            ApiFailure::new(
                ErrorKind::MethodNotAllowed,
                "method not allowed; the header Allow lists the methods of this path",
            )
        },
    )
}

/// Adds what the HTTP server needs and the [fast path](crate::server::fast_path) does itself.
pub(crate) fn with_layers(routes: Router, is_public: bool) -> Router {
    routes
        .layer(CatchPanicLayer::custom(|_panic: Box<dyn std::any::Any + Send>| internal_error()))
        .layer(middleware::from_fn(framing::reject_ambiguous))
        .layer(middleware::from_fn(drain::discard))
        .layer(middleware::from_fn(move |request, next| handle(request, next, is_public)))
}

/// Whether log lines show the request that they belong to, as at the log level `debug`. Only the router supports it.
pub(crate) fn has_log_spans() -> bool {
    tracing::enabled!(tracing::Level::DEBUG)
}

/// Marks the requests of a public listener.
#[derive(Clone)]
struct Public;

/// Rejects a request before its body is read. A `POST` can be a trade, so its error has an outcome.
pub fn reject(error: ApiError, request: &Request) -> Response {
    let is_change = request.method() == Method::POST;
    ApiFailure(if is_change { error.undecided(may_have_client_key(request)) } else { error }).into_response()
}

/// Whether a client may have chosen an idempotency key, in a header or in the unread body.
pub fn may_have_client_key(request: &Request) -> bool {
    let path = request.uri().path();
    let may_be_in_body = if request.extensions().get::<Public>().is_some() {
        path == "/orders/batch"
    } else {
        // Records come from our own processes, which keep track of their earlier attempts.
        let is_record = request.headers().get(header::CONTENT_TYPE).is_some_and(|found| found == RECORD_MEDIA_TYPE);
        !is_record && matches!(path, "/orders" | "/admin/stocks")
    };
    may_be_in_body || request.headers().contains_key(headers::IDEMPOTENCY_KEY)
}

/// The response after a panic.
pub(crate) fn internal_error() -> Response {
    ApiFailure::new(ErrorKind::Internal, "internal error; see the log of this service").into_response()
}

async fn handle(mut request: Request, next: Next, is_public: bool) -> Response {
    let header_bytes: usize = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    let sent = request.headers().get(headers::REQUEST_ID);
    let sent = sent.and_then(|id| RequestId::from_sender(id.as_bytes(), request_id_bytes_max(is_public)));
    let id = sent.unwrap_or_else(RequestId::fresh);
    let wants_problem = request
        .headers()
        .get(header::ACCEPT)
        .is_some_and(|accept| accept.as_bytes().windows(24).any(|part| part == b"application/problem+json"));
    let log_span =
        tracing::debug_span!("request", id = id.as_str(), method = %request.method(), path = request.uri().path());
    request.extensions_mut().insert(id.clone());
    if is_public {
        request.extensions_mut().insert(Public);
    }
    let parent = request.headers().get(TRACEPARENT).and_then(|header| TracePoint::read(header.as_bytes()));
    let can_start_trace = is_public && !matches!(request.uri().path(), "/livez" | "/readyz");
    let span = match parent {
        Some(parent) => Span::serve("request", &parent),
        None => can_start_trace.then(|| Span::begin("request")).flatten(),
    };
    let context = RequestContext::of(id.clone()).within(span.as_ref());
    let (method, target, started) = (request.method().clone(), request.uri().clone(), Instant::now());
    let response = async {
        if header_bytes > HEADER_BYTES_MAX {
            let error = ApiError::new(ErrorKind::HeaderTooLarge, "request header is larger than 64 KiB");
            return reject(error, &request);
        }
        // Browsers name the origin of every POST. Without TLS, any page could otherwise trade through 127.0.0.1.
        if !is_public && request.method() == Method::POST && request.headers().contains_key(header::ORIGIN) {
            let message = "web pages cannot use this listener; send the request without the header Origin";
            return reject(ApiError::new(ErrorKind::Forbidden, message), &request);
        }
        next.run(request).await
    };
    let mut response = context.scope(response.instrument(log_span)).await;
    let summary = RequestSummary { is_public, method: method.as_str(), path: target.path(), took: started.elapsed() };
    log_request(&context, &summary, &response);
    finish_span(span, &id, method.as_str(), target.path(), &response);
    if wants_problem && let Some(error) = response.extensions().get::<ApiError>() {
        let mut problem = problem_response(error);
        for (name, value) in response.headers() {
            if name != header::CONTENT_LENGTH && !problem.headers().contains_key(name) {
                problem.headers_mut().insert(name.clone(), value.clone());
            }
        }
        response = problem;
    }
    set_proxy_headers(response.headers_mut());
    response.headers_mut().insert(headers::REQUEST_ID, id.0);
    response
}

fn set_proxy_headers(headers: &mut HeaderMap) {
    let cache_control = HeaderValue::from_static(cache_control(headers));
    headers.insert(header::CACHE_CONTROL, cache_control);
    let is_stream = headers.get(header::CONTENT_TYPE).is_some_and(|found| found == "text/event-stream");
    if is_stream {
        // Otherwise nginx delays events until its buffer is full.
        headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    }
}

/// The next trade can change any response, so caches may only store those that they can revalidate with an `ETag`.
pub(crate) fn cache_control(headers: &HeaderMap) -> &'static str {
    if headers.contains_key(header::ETAG) { "no-cache" } else { "no-store" }
}

pub(crate) fn finish_span(span: Option<Span>, id: &RequestId, method: &str, path: &str, response: &Response) {
    let Some(mut span) = span else { return };
    span.set("http.request.method", method.to_owned());
    span.set("url.path", path.to_owned());
    span.set("http.response.status_code", i64::from(response.status().as_u16()));
    span.set("request.id", id.as_str().to_owned());
    if response.status().is_server_error() {
        let error = response.extensions().get::<ApiError>();
        span.fail(error.map_or("internal", |error| error.kind.as_str()));
    }
}

/// `GET /livez` and `GET /metrics`, for admin listeners.
pub fn liveness_and_metrics() -> Router {
    liveness_and_metrics_of(|| {})
}

/// Like [`liveness_and_metrics`]. `update_gauges` is called before each response to `GET /metrics`.
pub fn liveness_and_metrics_of(update_gauges: impl Fn() + Clone + Send + Sync + 'static) -> Router {
    let metrics = async move || {
        let update_gauges = update_gauges.clone();
        // The process's metrics are read from files, which would block the runtime's only thread.
        let rendered = tokio::task::spawn_blocking(move || {
            update_gauges();
            let mut text = metrics_handle().render();
            process::render(&mut text);
            text
        });
        let text = rendered.await.map_err(|error| ApiFailure::new(ErrorKind::Internal, error.to_string()))?;
        Ok::<_, ApiFailure>(([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text))
    };
    liveness().route("/metrics", get(metrics))
}

/// `GET /livez` succeeds while the process runs. It does not depend on other processes.
pub fn liveness() -> Router {
    Router::new().route("/livez", get(|| async { (StatusCode::OK, "ok\n") }))
}

/// The Prometheus registry of the process. The first call installs it.
pub fn metrics_handle() -> &'static PrometheusHandle {
    static HANDLE: OnceLock<PrometheusHandle> = OnceLock::new();
    HANDLE.get_or_init(|| {
        process::record_start();
        let seconds =
            [0.0001, 0.000_25, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];
        let counts = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1_024.0, 4_096.0, 8_192.0];
        PrometheusBuilder::new()
            .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &seconds)
            .and_then(|builder| builder.set_buckets(&counts))
            .expect("the list of buckets is not empty")
            .install_recorder()
            .expect("no other recorder is installed")
    })
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use bytes::Bytes;

    use super::RequestId;

    #[test]
    fn an_id_does_not_keep_the_buffer_of_its_header() {
        let buffer = Bytes::from(vec![b'x'; 8_192]);
        let header = HeaderValue::from_maybe_shared(buffer.slice(..16)).unwrap();
        let id = RequestId::from_sender(header.as_bytes(), 128).unwrap();
        assert_eq!(id.as_str(), "x".repeat(16));
        assert_ne!(id.0.as_bytes().as_ptr(), buffer.as_ptr());
    }

    #[test]
    fn invalid_and_long_ids_are_rejected() {
        for invalid in [&b""[..], &[b'x'; 129], "t\u{e4}st".as_bytes(), b"\xff", b"a\r\nb", b"\0"] {
            assert!(RequestId::from_sender(invalid, 128).is_none(), "{invalid:?}");
        }
        assert!(RequestId::from_sender(&[b'x'; 128], 128).is_some());
    }
}
