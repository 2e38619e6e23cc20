//! Exports `tracing` spans to an OpenTelemetry collector, and carries their traces to other tasks and processes.
//!
//! Spans are ordinary `debug_span!`s, so they cost almost nothing unless a collector is configured. The frontend's
//! public listener starts traces, and the standard variable `OTEL_TRACES_SAMPLER` decides which ones. All other spans
//! only continue a trace.
//!
//! A request waits in queues, and often shares a message or a log entry with others. So it does not keep its span,
//! which would then stay open, but only that span's [`SpanContext`]. The task that takes it from a queue calls
//! [`continued`].

use std::{
    cell::Cell,
    collections::HashMap,
    io::Read,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
pub use opentelemetry::trace::SpanContext;
use opentelemetry::{
    KeyValue,
    propagation::TextMapPropagator,
    trace::{SpanId, SpanKind, Status, TraceContextExt, TraceId, TracerProvider},
};
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use opentelemetry_sdk::{
    Resource,
    propagation::TraceContextPropagator,
    resource::EnvResourceDetector,
    trace::{Config, IdGenerator, RandomIdGenerator, SamplingDecision, SdkTracerProvider, ShouldSample},
};
use prost::Message;
use reqwest::{Certificate, Identity, Url, header::CONTENT_TYPE, redirect::Policy};
use tracing::{Level, Span, subscriber::NoSubscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::{Layer, Registry, filter::filter_fn};

use crate::{http::extract::is_media_type, security::tls, telemetry::metrics::TRACE_EXPORT_FAILURES};

/// The headers that propagate a trace (W3C Trace Context).
const HEADERS: [&str; 2] = ["traceparent", "tracestate"];
/// A longer header is ignored, because it would travel with every message. The standard asks for at least this much.
const HEADER_BYTES_MAX: usize = 512;
/// The maximum number of links to other traces in the span of a combined call.
const LINKS_MAX: usize = 32;
/// The specification's default.
const EXPORT_TIMEOUT_MS: u64 = 10_000;
/// How much of a collector's response is read. It only says why spans were rejected.
const RESPONSE_BYTES_MAX: u64 = 64 * 1024;
/// How long a process waits on exit for spans to flush.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Set only if this process exports traces.
static SAMPLING: OnceLock<Sampling> = OnceLock::new();

/// Which requests are traced, according to the standard variables.
struct Sampling {
    sampler: Box<dyn ShouldSample>,
    /// Whether `OTEL_PROPAGATORS` allows a client's headers to continue a trace. Our own processes always do.
    continues_clients: bool,
}

thread_local! {
    /// The id that [`started`] has sampled, on its way to [`SampledIds`].
    static SAMPLED_ID: Cell<Option<TraceId>> = const { Cell::new(None) };
}

/// The headers `traceparent` and `tracestate`, by name.
pub type TraceHeaders = HashMap<String, String>;

/// Whether this process exports traces.
pub(crate) fn is_on() -> bool {
    SAMPLING.get().is_some()
}

/// Whether a request to a public listener may continue its sender's trace.
pub(crate) fn continues_clients() -> bool {
    SAMPLING.get().is_some_and(|sampling| sampling.continues_clients)
}

/// The caller's span, sampled or not, according to the headers whose values `header` looks up. `None` if they are
/// missing or invalid, or if tracing is off.
pub(crate) fn extract<'a>(header: impl Fn(&str) -> Vec<&'a str>) -> Option<SpanContext> {
    if !is_on() || header(HEADERS[0]).is_empty() {
        return None;
    }
    // A sender may split `tracestate` into several headers.
    let mut headers = TraceHeaders::from(HEADERS.map(|name| (name.to_owned(), header(name).join(","))));
    headers.retain(|_, value| (1..=HEADER_BYTES_MAX).contains(&value.len()));
    let context = TraceContextPropagator::new().extract_with_context(&opentelemetry::Context::new(), &headers);
    Some(context.span().span_context().clone()).filter(SpanContext::is_valid)
}

/// The headers that make the next process continue under `parent`.
pub fn inject(parent: &SpanContext) -> TraceHeaders {
    let mut headers = TraceHeaders::new();
    TraceContextPropagator::new().inject_context(&context_of(parent), &mut headers);
    headers.retain(|_, value| !value.is_empty());
    headers
}

/// Creates the span of an HTTP request, in the trace of its `caller` or in a new one. The sampler is asked first, because
/// a span that the SDK discards costs as much as a cached lookup. Without a collector, the span serves only the debug log.
pub(crate) fn started(caller: Option<&SpanContext>, create: impl FnOnce() -> Span) -> Span {
    let Some(Sampling { sampler, .. }) = SAMPLING.get() else { return create() };
    let id = caller.map_or_else(|| RandomIdGenerator::default().new_trace_id(), SpanContext::trace_id);
    let parent = caller.map(context_of);
    if sampler.should_sample(parent.as_ref(), id, "", &SpanKind::Server, &[], &[]).decision == SamplingDecision::Drop {
        return Span::none();
    }
    if caller.is_some() {
        return continued(caller, create);
    }
    SAMPLED_ID.set(Some(id));
    let span = create();
    // Reading the context starts the span, so it takes the id now.
    span.context();
    span
}

/// Gives a new trace the id that [`started`] has sampled. A ratio sampler decides by the id, so the SDK then agrees.
#[derive(Debug, Default)]
struct SampledIds(RandomIdGenerator);

impl IdGenerator for SampledIds {
    fn new_trace_id(&self) -> TraceId {
        SAMPLED_ID.take().unwrap_or_else(|| self.0.new_trace_id())
    }

    fn new_span_id(&self) -> SpanId {
        self.0.new_span_id()
    }
}

/// Creates the span for work that several requests share, if any of them is traced. It becomes a child of the first of
/// the `parents`, with links to the others. Without parents, `create` is not called, and the span is disabled.
pub fn continued<'a>(parents: impl IntoIterator<Item = &'a SpanContext>, create: impl FnOnce() -> Span) -> Span {
    let mut parents = parents.into_iter();
    let Some(first) = is_on().then(|| parents.next()).flatten() else { return Span::none() };
    let span = create();
    // This fails only for a span that is disabled or has been entered.
    let _ = span.set_parent(context_of(first));
    parents.take(LINKS_MAX).for_each(|other| link(&span, other));
    span
}

/// Notes in `span` that its work continues in `other`, which may belong to another trace.
pub fn link(span: &Span, other: &SpanContext) {
    span.add_link(other.clone());
}

/// The context under which the children of `span` start; `None` unless its trace is sampled.
#[inline]
pub fn sampled(span: &Span) -> Option<SpanContext> {
    if span.is_disabled() {
        return None;
    }
    Some(span.context().span().span_context().clone()).filter(SpanContext::is_sampled)
}

/// Marks `span` as failed.
pub fn fail(span: &Span, reason: impl std::fmt::Display) {
    if !span.is_disabled() {
        span.set_status(Status::error(reason.to_string()));
    }
}

fn context_of(span: &SpanContext) -> opentelemetry::Context {
    opentelemetry::Context::new().with_remote_span_context(span.clone())
}

/// The exporter that sends finished spans to the collector in batches. Call [`Self::stop`] before the process exits, or
/// the last batch is lost.
#[derive(Debug)]
pub(crate) struct Traces(SdkTracerProvider);

impl Traces {
    /// Sends spans to `url`, from the SDK's own thread. The SDK reads most standard variables itself, and logs a warning
    /// for a value that it ignores. Call this outside the runtime.
    pub(crate) fn start(url: &str) -> Result<Self> {
        // The exporter ignores credentials in the address, and logs and errors would reveal them.
        ensure!(
            !url.contains('@'),
            "the OpenTelemetry collector address must not contain credentials; put them in OTEL_EXPORTER_OTLP_HEADERS"
        );
        ensure!(
            Url::parse(url).is_ok_and(|url| matches!(url.scheme(), "http" | "https")),
            "invalid OpenTelemetry collector address '{url}'; expected a URL such as http://127.0.0.1:4318"
        );
        // Only for the warning: `collector_url` has handled `none`, and there is one exporter.
        choices("OTEL_TRACES_EXPORTER", &["otlp"]);
        let client = http_client(url).context("cannot create the HTTP client for traces")?;
        let client = ReportingClient { client, is_failing: AtomicBool::new(false) };
        let exporter = SpanExporter::builder().with_http().with_http_client(client).with_endpoint(url).build();
        let exporter =
            exporter.with_context(|| format!("cannot send traces to the OpenTelemetry collector address '{url}'"))?;
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_id_generator(SampledIds::default())
            .with_resource(resource())
            .build();
        // The provider does not share its sampler, so create an equal one, without repeating its warnings.
        let sampler = tracing::subscriber::with_default(NoSubscriber::new(), || Config::default().sampler);
        let propagators = choices("OTEL_PROPAGATORS", &["tracecontext", "baggage", "none"]);
        let continues_clients = propagators.is_empty() || propagators.contains(&"tracecontext");
        SAMPLING.get_or_init(|| Sampling { sampler, continues_clients });
        Ok(Self(provider))
    }

    /// The layer that exports our own spans, with the log lines of level `info` and above as their events. It ignores
    /// the log filter.
    pub(crate) fn layer(&self) -> impl Layer<Registry> + use<> {
        let is_exported =
            filter_fn(|it| it.target().starts_with("bazaar") && (it.is_span() || *it.level() <= Level::INFO));
        let layer = tracing_opentelemetry::layer().with_tracer(self.0.tracer("bazaar"));
        let layer = layer.with_location(false).with_threads(false).with_target(false).with_tracked_inactivity(false);
        layer.with_filter(is_exported.with_max_level_hint(Level::DEBUG))
    }

    /// Sends the remaining spans.
    pub(crate) async fn stop(self) {
        // The shutdown blocks until the spans are sent, so it runs on another thread.
        let stopping = tokio::task::spawn_blocking(move || self.0.shutdown_with_timeout(FLUSH_TIMEOUT));
        // From the outside in, the three results are those of the timeout, the thread and the shutdown itself.
        match tokio::time::timeout(FLUSH_TIMEOUT, stopping).await {
            Ok(Ok(Ok(()))) => {}
            Ok(Ok(Err(error))) => tracing::warn!(%error, "the last traces may be missing"),
            _ => tracing::warn!("the last traces may be missing: the collector timed out"),
        }
    }
}

/// Reads an environment variable. The specification treats an empty one as unset.
pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// Reads a list in a standard variable that the SDK does not read. Warns about values that are not `supported`, and
/// leaves them out.
fn choices(name: &str, supported: &[&'static str]) -> Vec<&'static str> {
    let find = |value: &str| {
        let found = supported.iter().copied().find(|it| it.eq_ignore_ascii_case(value.trim()));
        if found.is_none() {
            tracing::warn!("ignoring '{value}' in {name}; expected one of: {}", supported.join(", "));
        }
        found
    };
    variable(name).unwrap_or_default().split_terminator(',').filter_map(find).collect()
}

/// Where to send traces, given the collector's `base` URL and the standard variables. `None` turns traces off.
pub(crate) fn collector_url(base: Option<&str>, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let is = |name, value| variable(name).is_some_and(|found| found.eq_ignore_ascii_case(value));
    if is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_EXPORTER", "none") {
        return None;
    }
    let under_base =
        base.filter(|base| !base.is_empty()).map(|base| format!("{}/v1/traces", base.trim_end_matches('/')));
    variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").or(under_base)
}

/// Reads a setting of the exporter from its variable for traces, or else from the general one.
fn setting(name: &str) -> Option<String> {
    ["TRACES_", ""].iter().find_map(|signal| variable(&format!("OTEL_EXPORTER_OTLP_{signal}{name}")))
}

fn export_timeout() -> Option<Duration> {
    let timeout_ms = setting("TIMEOUT").and_then(|text| text.parse().ok()).unwrap_or(EXPORT_TIMEOUT_MS);
    (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms))
}

/// The standard variables that are set but empty. The specification treats them as unset, but the SDK does not.
pub(crate) fn empty_variables() -> Vec<String> {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    names.filter(|name| name.starts_with("OTEL_") && variable(name).is_none()).collect()
}

/// The SDK's default client would ignore the variables for certificates, and fail on a host without CAs even for plain
/// HTTP.
fn http_client(url: &str) -> Result<reqwest::blocking::Client> {
    // This fails only if a provider is already installed.
    let _ = Arc::unwrap_or_clone(tls::provider()).install_default();
    let mut client = reqwest::blocking::Client::builder()
        .no_proxy()
        // A redirect would take the credentials in the headers to another host, perhaps without TLS.
        .redirect(Policy::none())
        .timeout(export_timeout());
    let read = |file: &str| crate::text_file::read(file, crate::text_file::SETTINGS);
    if let Some(file) = setting("CERTIFICATE") {
        let cas = Certificate::from_pem_bundle(read(&file)?.as_bytes()).ok().filter(|cas| !cas.is_empty());
        client = client.tls_certs_only(cas.with_context(|| format!("{file} has no valid certificate in PEM format"))?);
    } else if url.starts_with("http:") {
        client = client.tls_certs_only([]);
    }
    if let Some(file) = setting("CLIENT_CERTIFICATE") {
        let key = setting("CLIENT_KEY").context("a client certificate needs OTEL_EXPORTER_OTLP_CLIENT_KEY too")?;
        let identity = Identity::from_pem(format!("{}\n{}", read(&file)?, read(&key)?).as_bytes());
        client = client.identity(identity.with_context(|| format!("{file} or {key} is not valid PEM"))?);
    }
    Ok(client.build()?)
}

/// Describes this process by its binary's name and a random instance id, unless the standard variables say otherwise.
fn resource() -> Resource {
    let binary = std::env::current_exe().unwrap_or_default();
    Resource::builder()
        .with_service_name(binary.file_name().unwrap_or_default().to_string_lossy().into_owned())
        .with_attribute(KeyValue::new("service.instance.id", RandomIdGenerator::default().new_trace_id().to_string()))
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_attributes(variable("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name)))
        .build()
}

/// An HTTP client that counts every failure, and logs the first in a row. The SDK would log each failed batch, and
/// describe a refused connection or an untrusted certificate only as a "network error".
#[derive(Debug)]
struct ReportingClient {
    client: reqwest::blocking::Client,
    /// Whether the last request has failed.
    is_failing: AtomicBool,
}

#[async_trait::async_trait]
impl HttpClient for ReportingClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let mut request = reqwest::blocking::Request::try_from(request)?;
        // Unlike the client's timeout, this one covers the whole body, so a slow one cannot stop all exports.
        *request.timeout_mut() = export_timeout();
        let mut result = self.client.execute(request);
        let failure = match &mut result {
            Ok(response) if response.status().is_success() => rejection(response),
            Ok(response) => Some(format!("status {}", response.status())),
            Err(error) => anyhow::Chain::new(&*error).last().map(ToString::to_string),
        };
        let was_failing = self.is_failing.swap(failure.is_some(), Ordering::Relaxed);
        if let Some(error) = failure {
            TRACE_EXPORT_FAILURES.counter().increment(1);
            if !was_failing {
                tracing::warn!(%error, "cannot send traces to the collector");
            }
        }
        // The SDK needs just the status and `Retry-After`.
        let response = result?;
        let mut head = Response::new(Bytes::new());
        *head.status_mut() = response.status();
        *head.headers_mut() = response.headers().clone();
        Ok(head)
    }
}

/// Says why a collector has rejected spans in a successful response, if it has.
fn rejection(response: &mut reqwest::blocking::Response) -> Option<String> {
    response.headers().get(CONTENT_TYPE).filter(|kind| is_media_type(kind.as_bytes(), "application/x-protobuf"))?;
    let mut body = Vec::new();
    response.take(RESPONSE_BYTES_MAX).read_to_end(&mut body).ok()?;
    let partial = ExportTraceServiceResponse::decode(&body[..]).ok()?.partial_success?;
    let why = bazaar_protocol::input::quoted(&partial.error_message);
    (partial.rejected_spans > 0).then(|| format!("it has rejected {} spans: {why}", partial.rejected_spans))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{alone, alone_with, logged};

    const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn a_trace_and_its_state_reach_the_next_process_unless_they_are_invalid_or_too_long() {
        SAMPLING.get_or_init(|| Sampling { sampler: Config::default().sampler, continues_clients: true });
        let unsampled = SAMPLED.replace("-01", "-00");
        let long = vec![format!("a={}", "x".repeat(200)); 3].join(",");
        for (parent, state, expected) in [
            (SAMPLED, "a=1,b=2", [Some(SAMPLED), Some("a=1,b=2")]),
            (SAMPLED, "a=1\nb=2", [Some(SAMPLED), Some("a=1,b=2")]),
            (SAMPLED, &long, [Some(SAMPLED), None]),
            (&unsampled, "", [Some(&unsampled), None]),
            ("00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01", "a=1", [None, None]),
            ("", "a=1", [None, None]),
        ] {
            let span = extract(|name| if name == "traceparent" { parent } else { state }.lines().collect());
            let sent = span.as_ref().map(inject).unwrap_or_default();
            assert_eq!(HEADERS.map(|name| sent.get(name).map(String::as_str)), expected, "{parent} {state}");
        }
    }

    #[test]
    fn a_request_that_its_caller_has_not_sampled_creates_no_span() {
        SAMPLING.get_or_init(|| Sampling { sampler: Config::default().sampler, continues_clients: true });
        for (parent, is_created) in [(SAMPLED, true), (&SAMPLED.replace("-01", "-00"), false), ("", true)] {
            let caller = extract(|name| Vec::from_iter((name == "traceparent").then_some(parent)));
            let mut calls = 0;
            started(caller.as_ref(), || {
                calls += 1;
                Span::none()
            });
            assert_eq!(calls == 1, is_created, "{parent}");
        }
    }

    #[test]
    fn two_processes_of_one_binary_have_different_instance_ids() {
        let [first, second] = [resource(), resource()].map(|it| it.get(&"service.instance.id".into()).unwrap());
        assert_ne!(first, second);
    }

    #[test]
    fn a_collector_address_with_a_password_is_refused_without_repeating_it() {
        for url in ["http://me:secret@collector:4318", "http://me:secret word@collector", "me:secret@collector"] {
            let error = Traces::start(url).unwrap_err();
            let error = format!("{error:#}");
            assert!(error.contains("OTEL_EXPORTER_OTLP_HEADERS") && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn a_collector_address_must_be_an_http_url() {
        for url in ["grpc://collector:4317", "localhost:4318", "collector", "/v1/traces", "http://collector:99999"] {
            let error = Traces::start(url).unwrap_err().to_string();
            assert!(error.contains(&format!("'{url}'; expected a URL")), "{error}");
        }
    }

    #[test]
    fn the_standard_variables_choose_the_collector_or_turn_traces_off() {
        for (base, name, value, expected) in [
            (Some("http://a/"), "OTEL_SDK_DISABLED", "false", Some("http://a/v1/traces")),
            (Some("http://a"), "OTEL_SDK_DISABLED", "TRUE", None),
            (Some("http://a"), "OTEL_TRACES_EXPORTER", "none", None),
            (Some(""), "OTEL_TRACES_EXPORTER", "otlp", None),
            (Some("http://a"), "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://b/c", Some("http://b/c")),
            (None, "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://b", Some("http://b")),
        ] {
            assert_eq!(collector_url(base, |wanted| (wanted == name).then(|| value.into())).as_deref(), expected);
        }
    }

    #[test]
    fn only_a_protobuf_response_that_counts_rejected_spans_is_a_rejection() {
        use opentelemetry_proto::tonic::collector::trace::v1::ExportTracePartialSuccess;

        for (media_type, rejected_spans, expected) in [
            ("application/x-protobuf", 1, Some("it has rejected 1 spans: \"quota\"")),
            ("application/x-protobuf", 0, None),
            ("text/plain", 1, None),
        ] {
            let partial_success = Some(ExportTracePartialSuccess { rejected_spans, error_message: "quota".into() });
            let body = ExportTraceServiceResponse { partial_success }.encode_to_vec();
            let response = Response::builder().header(CONTENT_TYPE, media_type).body(body).unwrap();
            assert_eq!(rejection(&mut response.into()).as_deref(), expected);
        }
    }

    #[test]
    fn the_variables_for_traces_take_precedence_and_blank_ones_are_unset() {
        let variables = [
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "5"),
            ("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "0"),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", "ca.pem"),
            ("OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", " "),
            ("OTEL_PROPAGATORS", "b3, TraceContext"),
            ("OTHER", ""),
        ];
        alone_with(&variables, async || {
            assert_eq!(export_timeout(), None, "0 means no limit");
            assert_eq!(empty_variables(), ["OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE"]);
            assert_eq!(choices("OTEL_PROPAGATORS", &["tracecontext", "none"]), ["tracecontext"]);
            let warning = "WARN ignoring 'b3' in OTEL_PROPAGATORS; expected one of: tracecontext, none";
            assert_eq!(logged(), [warning]);
            std::fs::write("ca.pem", "").unwrap();
            let error = http_client("https://localhost").unwrap_err();
            assert_eq!(error.to_string(), "ca.pem has no valid certificate in PEM format");
        });
    }

    #[test]
    fn a_ratio_applies_once_to_each_new_trace() {
        use tracing_subscriber::layer::SubscriberExt;

        alone_with(&[("OTEL_TRACES_SAMPLER", "traceidratio"), ("OTEL_TRACES_SAMPLER_ARG", "0.5")], async || {
            let collector = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let url = format!("http://{}", collector.local_addr().unwrap());
            let traces = tokio::task::spawn_blocking(move || Traces::start(&url)).await.unwrap().unwrap();
            let _subscriber = tracing::subscriber::set_default(Registry::default().with(traces.layer()));
            let spans = Vec::from_iter((0..100).map(|_| started(None, || tracing::debug_span!("request"))));
            assert!(spans.iter().any(Span::is_none) && !spans.iter().all(Span::is_none));
            assert!(spans.iter().all(|span| span.is_none() || sampled(span).is_some()));
            // Dropping them would wait for the collector.
            std::mem::forget((traces, spans));
        });
    }

    #[test]
    fn the_first_failed_export_in_a_row_is_logged_and_the_exporter_learns_when_to_retry() {
        use axum::{extract::Path, http::StatusCode, routing::get};

        alone(async || {
            assert_eq!(export_timeout(), Some(Duration::from_secs(10)));
            let respond = async |Path(status)| (StatusCode::from_u16(status).unwrap(), [("retry-after", "7")]);
            let routes = axum::Router::new().route("/{status}", get(respond));
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            tokio::spawn(axum::serve(listener, routes).into_future());
            let export = move || {
                let client = ReportingClient { client: http_client(&url).unwrap(), is_failing: AtomicBool::new(false) };
                for (status, is_logged) in [(503, true), (429, false), (200, false), (503, true)] {
                    let request = Request::get(format!("{url}/{status}")).body(Bytes::new()).unwrap();
                    let response = futures::FutureExt::now_or_never(client.send_bytes(request)).unwrap().unwrap();
                    assert!(response.status() == status && response.headers()["retry-after"] == "7");
                    let log = logged().concat();
                    assert_eq!(log.contains("cannot send traces to the collector"), is_logged);
                    assert_eq!(log.contains(&format!("error=status {status}")), is_logged, "{log}");
                }
            };
            tokio::task::spawn_blocking(export).await.unwrap();
            let metrics = crate::telemetry::metrics::metrics_handle().render();
            assert!(metrics.contains("bazaar_trace_export_failures_total 3\n"), "{metrics}");
        });
    }
}
