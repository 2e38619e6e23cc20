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
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
pub use opentelemetry::trace::SpanContext;
use opentelemetry::{
    propagation::TextMapPropagator,
    trace::{Status, TraceContextExt, TracerProvider},
};
use opentelemetry_otlp::{Protocol, SpanExporter as OtlpExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::{
    Resource,
    error::{OTelSdkError, OTelSdkResult},
    propagation::TraceContextPropagator,
    trace::{SdkTracerProvider, SpanData, SpanExporter},
};
use tokio::runtime::Handle;
use tracing::{Level, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::{Layer, Registry, filter::filter_fn};

use crate::telemetry::metrics::TRACE_EXPORT_FAILURES;

/// The headers that propagate a trace (W3C Trace Context).
const HEADERS: [&str; 2] = ["traceparent", "tracestate"];
/// A longer header is ignored, because it would travel with every message. The standard asks for at least this much.
const HEADER_BYTES_MAX: usize = 512;
/// The maximum number of links to other traces in the span of a combined call.
const LINKS_MAX: usize = 32;
const EXPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a process waits on exit for spans to flush.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static IS_ON: AtomicBool = AtomicBool::new(false);

/// The headers `traceparent` and `tracestate`, by name.
pub type TraceHeaders = HashMap<String, String>;

/// Whether this process exports traces.
pub(crate) fn is_on() -> bool {
    IS_ON.load(Ordering::Relaxed)
}

/// The caller's span, sampled or not, according to the headers whose values `header` looks up. `None` if they are
/// missing or invalid, or if tracing is off.
pub(crate) fn extract<'a>(header: impl Fn(&str) -> Vec<&'a str>) -> Option<SpanContext> {
    if !is_on() {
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
    /// Sends spans to the collector at `endpoint`, which does not include the path `/v1/traces`. The SDK reads
    /// its sampler and its batch sizes from the standard variables.
    pub(crate) fn start(client: reqwest::ClientBuilder, endpoint: &str, runtime: Handle) -> Result<Self> {
        // The exporter ignores credentials in the address, and logs and errors would reveal them.
        ensure!(
            !endpoint.contains('@'),
            "the OpenTelemetry collector address must not contain credentials; put them in OTEL_EXPORTER_OTLP_HEADERS"
        );
        let client = client.timeout(EXPORT_TIMEOUT).build().context("cannot create the HTTP client for traces")?;
        let url = format!("{}/v1/traces", endpoint.trim_end_matches('/'));
        let exporter = OtlpExporter::builder().with_http().with_http_client(client).with_protocol(Protocol::HttpBinary);
        let exporter = exporter.with_endpoint(url).with_timeout(EXPORT_TIMEOUT).build();
        let exporter = exporter.with_context(|| format!("invalid OpenTelemetry collector address '{endpoint}'"))?;
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(OnRuntime {
                exporter: Arc::new(exporter),
                runtime,
                is_failing: AtomicBool::new(false),
            })
            .with_resource(Resource::builder().with_service_name(process_name()).build())
            .build();
        IS_ON.store(true, Ordering::Relaxed);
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
        // The shutdown blocks until the spans are sent, so it runs on another thread. The runtime does the sending, and
        // may have only one thread.
        let stopping = tokio::task::spawn_blocking(move || self.0.shutdown_with_timeout(FLUSH_TIMEOUT));
        // From the outside in, the three results are those of the timeout, the thread and the shutdown itself.
        match tokio::time::timeout(FLUSH_TIMEOUT, stopping).await {
            Ok(Ok(Ok(()))) => {}
            Ok(Ok(Err(error))) => tracing::warn!(%error, "the last traces may be missing"),
            _ => tracing::warn!("the last traces may be missing: the collector timed out"),
        }
    }
}

/// `OTEL_SERVICE_NAME`, or the binary name.
fn process_name() -> String {
    let of_binary = || Some(std::env::current_exe().ok()?.file_name()?.to_string_lossy().into_owned());
    std::env::var("OTEL_SERVICE_NAME").ok().or_else(of_binary).unwrap_or_else(|| "bazaar".to_owned())
}

/// Runs each export on the tokio runtime. OpenTelemetry calls the exporter on its own thread, but the HTTP client works
/// only on the runtime.
#[derive(Debug)]
struct OnRuntime {
    exporter: Arc<OtlpExporter>,
    runtime: Handle,
    /// Whether the last export has failed.
    is_failing: AtomicBool,
}

impl SpanExporter for OnRuntime {
    /// Sends a batch of spans in a task on the tokio runtime, and waits for it. Every failure is counted, and the
    /// first in a row is logged.
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let exporter = Arc::clone(&self.exporter);
        let sent = self.runtime.spawn(async move { exporter.export(batch).await }).await;
        let result = sent.unwrap_or_else(|error| Err(OTelSdkError::InternalFailure(error.to_string())));
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        if let Err(error) = &result {
            TRACE_EXPORT_FAILURES.counter().increment(1);
            if !was_failing {
                tracing::warn!(%error, "cannot send traces to the collector");
            }
        }
        result
    }

    /// Passes the description of this process, such as its name, to the exporter. OpenTelemetry calls this before the
    /// first export, when the exporter is not shared yet.
    fn set_resource(&mut self, resource: &Resource) {
        if let Some(exporter) = Arc::get_mut(&mut self.exporter) {
            exporter.set_resource(resource);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn a_trace_and_its_state_reach_the_next_process_unless_they_are_invalid_or_too_long() {
        IS_ON.store(true, Ordering::Relaxed);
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

    #[tokio::test]
    async fn a_collector_address_with_a_password_is_refused_without_repeating_it() {
        for url in ["http://me:secret@collector:4318", "http://me:secret word@collector", "me:secret@collector"] {
            let error = Traces::start(crate::security::tls::http_client(), url, Handle::current()).unwrap_err();
            let error = format!("{error:#}");
            assert!(error.contains("OTEL_EXPORTER_OTLP_HEADERS") && !error.contains("secret"), "{error}");
        }
    }
}
