//! OpenTelemetry traces. They are off, at almost no cost, unless a collector is configured.
//!
//! The frontend's public listener samples requests and starts a trace for each sampled one. Other listeners only
//! continue traces (`traceparent`). A request that carries the work of several requests continues the first trace and
//! has links to the others.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use axum::http::{HeaderMap, HeaderName};
use opentelemetry::{
    KeyValue, SpanId, TraceFlags, TraceId,
    trace::{Link, Span as _, SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt, TraceState, TracerProvider},
};
use opentelemetry_otlp::{Protocol, SpanExporter as OtlpExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::{
    Resource,
    error::{OTelSdkError, OTelSdkResult},
    trace::{Sampler, SdkTracer, SdkTracerProvider, Span as SdkSpan, SpanData, SpanExporter},
};
use tokio::runtime::Handle;

use crate::telemetry::metrics::TRACE_EXPORT_FAILURES;

/// The header that propagates a trace (W3C Trace Context).
pub const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// The maximum number of links to other traces in the span of a combined call.
const LINKS_MAX: usize = 32;
const EXPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a process waits on exit for spans to flush.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// A position in a trace: the parent of the next span.
#[derive(Clone)]
pub struct TracePoint(SpanContext);

impl TracePoint {
    /// Parses the `traceparent` header. `None` if it is invalid, if the sender does not trace the request, or if
    /// tracing is disabled.
    pub(crate) fn read(headers: &HeaderMap) -> Option<Self> {
        // The tracer is set only if tracing is enabled.
        TRACER.get()?;
        Self::parse(headers.get(TRACEPARENT)?.to_str().ok()?)
    }

    /// Parses the value of a `traceparent` header. Returns `None` if it is invalid or the sender does not trace the
    /// request.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('-');
        let version = parts.next()?;
        let trace = parts.next()?;
        let span = parts.next()?;
        let flags = parts.next()?;
        // The header has the form `00-TRACE-SPAN-FLAGS`, with 32, 16 and 2 hexadecimal digits.
        let is_known =
            version == "00" && parts.next().is_none() && (trace.len(), span.len(), flags.len()) == (32, 16, 2);
        let flags = TraceFlags::new(u8::from_str_radix(flags, 16).ok()?);
        let trace = TraceId::from_hex(trace).ok()?;
        let span = SpanId::from_hex(span).ok()?;
        let is_remote = true;
        let context = SpanContext::new(trace, span, flags, is_remote, TraceState::NONE);
        if is_known && context.is_valid() && context.is_sampled() { Some(Self(context)) } else { None }
    }

    /// The `traceparent` header for the next process.
    pub fn header(&self) -> String {
        format!("00-{}-{}-01", self.0.trace_id(), self.0.span_id())
    }

    /// The id of the whole trace, in hexadecimal.
    pub fn trace_id(&self) -> String {
        self.0.trace_id().to_string()
    }
}

impl fmt::Debug for TracePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.header())
    }
}

/// One timed step of a traced request. The step ends when this value is dropped.
pub struct Span(SdkSpan);

impl fmt::Debug for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.point().fmt(f)
    }
}

impl Span {
    /// Starts a new trace for a request, and returns its first span. Returns `None` if tracing is disabled or the
    /// request is not sampled.
    pub(crate) fn begin(name: &'static str) -> Option<Self> {
        // The tracer is set only if tracing is enabled.
        TRACER.get()?;
        Self::start(builder(name, SpanKind::Server), &opentelemetry::Context::new())
    }

    /// Starts the span for an incoming request, as a child of the `parent` sent by the caller. Returns `None` if
    /// tracing is disabled.
    pub(crate) fn serve(name: &'static str, parent: &TracePoint) -> Option<Self> {
        Self::under(builder(name, SpanKind::Server), parent)
    }

    /// Starts a span for work that several requests share. The span belongs to the trace of the first of the `parents`,
    /// and has links to the others. Returns `None` if there are no parents or tracing is disabled.
    pub fn part(name: &'static str, parents: impl IntoIterator<Item = TracePoint>) -> Option<Self> {
        Self::of_kind(name, SpanKind::Internal, parents)
    }

    /// Like [`Self::part`], for a call to another process.
    pub fn call(name: &'static str, parents: impl IntoIterator<Item = TracePoint>) -> Option<Self> {
        Self::of_kind(name, SpanKind::Client, parents)
    }

    /// Starts a span as a child of the first of the `parents`, with links to at most `LINKS_MAX` of the others. Returns
    /// `None` if there are no parents or tracing is disabled.
    fn of_kind(name: &'static str, kind: SpanKind, parents: impl IntoIterator<Item = TracePoint>) -> Option<Self> {
        TRACER.get()?;
        let mut parents = parents.into_iter();
        let first = parents.next()?;
        let links = parents.take(LINKS_MAX).map(|other| Link::with_context(other.0)).collect();
        Self::under(builder(name, kind).with_links(links), &first)
    }

    /// Records a step that just ended after `duration`, as a span under `parent`. If the work continued in a span that
    /// several requests share, `shared` adds a link to that span.
    pub fn note(name: &'static str, parent: &TracePoint, duration: Duration, shared: Option<&TracePoint>) {
        let links = shared.map(|shared| Link::with_context(shared.0.clone())).into_iter().collect();
        let start = SystemTime::now() - duration;
        // The span starts in the past, and dropping it ends it now.
        drop(Self::under(builder(name, SpanKind::Internal).with_start_time(start).with_links(links), parent));
    }

    /// Starts `span` as a child of `parent`.
    fn under(span: SpanBuilder, parent: &TracePoint) -> Option<Self> {
        Self::start(span, &opentelemetry::Context::new().with_remote_span_context(parent.0.clone()))
    }

    /// Starts `span` within the context `parent`. Returns `None` if tracing is disabled or the trace is not sampled.
    fn start(span: SpanBuilder, parent: &opentelemetry::Context) -> Option<Self> {
        let span = span.start_with_context(TRACER.get()?, parent);
        if span.span_context().is_sampled() { Some(Self(span)) } else { None }
    }

    /// Returns the position in the trace from which child spans of this span start.
    pub fn point(&self) -> TracePoint {
        TracePoint(self.0.span_context().clone())
    }

    /// Adds an attribute to the span.
    pub fn set(&mut self, key: &'static str, value: impl Into<opentelemetry::Value>) {
        self.0.set_attribute(KeyValue::new(key, value));
    }

    /// Marks the span as failed.
    pub fn fail(&mut self, reason: impl Into<std::borrow::Cow<'static, str>>) {
        self.0.set_status(Status::error(reason));
    }
}

fn builder(name: &'static str, kind: SpanKind) -> SpanBuilder {
    SpanBuilder::from_name(name).with_kind(kind)
}

/// The exporter that sends finished spans to the collector in batches. Call [`Self::stop`] before the process exits, or
/// the last batch is lost.
#[derive(Debug)]
pub(crate) struct Traces(SdkTracerProvider);

impl Traces {
    /// Sends spans to the collector at `endpoint`, which does not include the path `/v1/traces`. `ratio` is the
    /// fraction of requests to sample.
    pub(crate) fn start(client: reqwest::ClientBuilder, endpoint: &str, ratio: f64) -> Result<Self> {
        ensure!((0.0..=1.0).contains(&ratio), "--trace-ratio: expected a number from 0 to 1, got {ratio}");
        let client = client.timeout(EXPORT_TIMEOUT).build().context("cannot create the HTTP client for traces")?;
        let url = format!("{}/v1/traces", endpoint.trim_end_matches('/'));
        let exporter = OtlpExporter::builder().with_http().with_http_client(client).with_protocol(Protocol::HttpBinary);
        let exporter = exporter.with_endpoint(url).with_timeout(EXPORT_TIMEOUT).build();
        let exporter = exporter.with_context(|| format!("invalid OpenTelemetry collector address '{endpoint}'"))?;
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(OnRuntime { exporter: Arc::new(exporter), runtime: Handle::current() })
            .with_sampler(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(ratio))))
            .with_resource(Resource::builder().with_service_name(process_name()).build())
            .build();
        let _ = TRACER.set(provider.tracer("bazaar"));
        tracing::info!(endpoint, ratio, "tracing requests");
        Ok(Self(provider))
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
}

impl SpanExporter for OnRuntime {
    /// Sends a batch of spans in a task on the tokio runtime, and waits for it. A failure is counted and logged.
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let exporter = Arc::clone(&self.exporter);
        let sent = self.runtime.spawn(async move { exporter.export(batch).await }).await;
        let result = sent.unwrap_or_else(|error| Err(OTelSdkError::InternalFailure(error.to_string())));
        if let Err(error) = &result {
            TRACE_EXPORT_FAILURES.counter().increment(1);
            tracing::debug!(%error, "cannot send spans to the collector");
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

    #[test]
    fn a_traceparent_round_trips() {
        let header = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        assert_eq!(TracePoint::parse(header).unwrap().header(), header);
    }

    #[test]
    fn invalid_and_unsampled_traceparents_are_ignored() {
        let ignored = [
            "",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "01-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-x",
            "00-0af7651916cd43dd8448eb211c80319-b7ad6b71692033311-01",
        ];
        for text in ignored {
            assert!(TracePoint::parse(text).is_none(), "{text}");
        }
    }

    #[test]
    fn without_a_collector_traceparents_are_ignored() {
        let header = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".parse().unwrap();
        assert!(TracePoint::read(&HeaderMap::from_iter([(TRACEPARENT, header)])).is_none());
    }
}
