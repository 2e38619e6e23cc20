//! Logs slow and failed requests, and all others at the level `debug`.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use axum::response::Response;
use bazaar_protocol::{ApiError, ErrorKind};

use crate::telemetry::{log_limit::RateLimit, metrics::SUPPRESSED_LOG_LINES, request_context::RequestContext};

/// The default of `--slow-request-ms`: requests that take at least this many milliseconds are logged.
pub const SLOW_REQUEST_MS_DEFAULT: u64 = 1_000;
/// The rate limit for lines about slow and failed requests. An overloaded process must not spend its time on logging.
const LINES_PER_SECOND_MAX: u64 = 50;
/// A longer path is truncated in the log. The client chooses the path, and must not control how fast the log grows.
const PATH_BYTES_MAX: usize = 300;
/// Failures on these paths are not logged, because probes poll them constantly and an error is a normal response.
const QUIET_PATHS: [&str; 2] = ["/readyz", "/leader"];

static SLOW_MS: AtomicU64 = AtomicU64::new(SLOW_REQUEST_MS_DEFAULT);

/// Sets the slow request threshold in milliseconds. 0 disables it.
pub(crate) fn set_slow_ms(millis: u64) {
    SLOW_MS.store(millis, Ordering::Relaxed);
}

/// Whether a request this slow is logged.
pub fn is_slow(took: Duration) -> bool {
    let slow = SLOW_MS.load(Ordering::Relaxed);
    slow > 0 && took >= Duration::from_millis(slow)
}

/// Whether the log rate limit allows another line.
pub fn may_log() -> bool {
    static LINES: RateLimit = RateLimit::new(LINES_PER_SECOND_MAX, Duration::from_secs(1));
    let allowed = LINES.allows().is_some();
    if !allowed {
        SUPPRESSED_LOG_LINES.counter().increment(1);
    }
    allowed
}

/// What the log and the trace record about a finished request.
pub(crate) struct RequestSummary<'a> {
    /// Whether a client sent the request, not another process of the cluster.
    pub(crate) is_public: bool,
    pub(crate) method: &'a str,
    pub(crate) path: &'a str,
    pub(crate) took: Duration,
}

impl RequestSummary<'_> {
    /// Whether a failure of this request stays out of the log. This applies to probes, and to reads by other cluster
    /// processes, which retry them.
    fn may_fail_quietly(&self) -> bool {
        QUIET_PATHS.contains(&self.path) || (!self.is_public && self.method == "GET")
    }
}

/// The part of `path` that logs and traces record.
pub(crate) fn shortened(path: &str) -> &str {
    &path[..path.floor_char_boundary(PATH_BYTES_MAX)]
}

/// Logs a request if it was slow or failed with a server error, within the log rate limit. Any other request gets a
/// line at the level `debug`.
pub(crate) fn log_request(context: &RequestContext, summary: &RequestSummary<'_>, response: &Response) {
    let is_failure = response.status().is_server_error();
    let is_logged = is_slow(summary.took) || (is_failure && !summary.may_fail_quietly());
    let took_ms = || u64::try_from(summary.took.as_millis()).unwrap_or(u64::MAX);
    let request = &context.id;
    let method = summary.method;
    let status = response.status().as_u16();
    if !is_logged || !may_log() {
        tracing::debug!(
            request = request.as_str(),
            method,
            path = shortened(summary.path),
            status,
            took_ms = took_ms(),
            "request finished"
        );
        return;
    }
    let error = response.extensions().get::<ApiError>();
    let message = if is_failure { "request failed" } else { "slow request" };
    tracing::warn!(
        request = request.as_str(),
        trace = context.trace.as_ref().map(|span| span.trace_id().to_string()),
        method,
        path = shortened(summary.path),
        status,
        kind = error.map(|error| ErrorKind::as_str(error.kind)),
        took_ms = took_ms(),
        "{message}"
    );
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse;

    use super::*;
    use crate::{
        ApiFailure, RequestId,
        testing::{alone, logged},
    };

    /// The lines about a request such as `GET /stocks`, which fails with `kind`.
    fn lines(is_public: bool, request: &str, took_ms: u64, kind: ErrorKind) -> Vec<String> {
        let (method, path) = request.split_once(' ').unwrap();
        let summary = RequestSummary { is_public, method, path, took: Duration::from_millis(took_ms) };
        let context = RequestContext::of(RequestId("id".parse().unwrap()));
        log_request(&context, &summary, &ApiFailure::new(kind, "why").into_response());
        logged()
    }

    #[test]
    fn slow_requests_and_server_errors_are_logged_unless_the_caller_polls() {
        use ErrorKind::{Internal, NotFound};
        alone(async || {
            let [slow, failed] = [Some("WARN slow request"), Some("WARN request failed")];
            for (is_public, request, took_ms, kind, expected) in [
                (true, "GET /stocks", 999, NotFound, None),
                (true, "GET /stocks", 1_000, NotFound, slow),
                (true, "GET /stocks", 0, Internal, failed),
                (true, "GET /readyz", 0, Internal, None),
                (true, "GET /leader", 0, Internal, None),
                (true, "GET /readyz", 1_000, Internal, failed),
                (false, "GET /stocks", 0, Internal, None),
                (false, "POST /orders", 0, Internal, failed),
            ] {
                let (method, path) = request.split_once(' ').unwrap();
                let fields =
                    format!("method={method:?} path={path:?} status={} kind={:?}", kind.status(), kind.as_str());
                let expected = expected.map(|start| format!("{start} request=\"id\" {fields} took_ms={took_ms}"));
                assert_eq!(lines(is_public, request, took_ms, kind), Vec::from_iter(expected), "{is_public} {request}");
            }
            let long = lines(true, &format!("GET {}", "/".repeat(PATH_BYTES_MAX + 1)), 0, Internal);
            assert_eq!(long[0].matches('/').count(), PATH_BYTES_MAX);
            set_slow_ms(0);
            assert_eq!(lines(true, "GET /stocks", 1_000, NotFound), [""; 0]);
        });
    }

    #[test]
    fn a_flood_of_failures_is_counted_instead_of_logged() {
        alone(async || {
            let is_logged = || !lines(true, "GET /stocks", 0, ErrorKind::Internal).is_empty();
            let count = (0..100_000).take_while(|_| is_logged()).count();
            assert!((LINES_PER_SECOND_MAX as usize..100_000).contains(&count), "{count}");
            let metrics = crate::telemetry::metrics::metrics_handle().render();
            assert!(metrics.contains("bazaar_suppressed_log_lines_total 1\n"), "{metrics}");
        });
    }
}
