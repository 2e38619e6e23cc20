//! The spans that a collector gets for the requests of one server.

use std::sync::Arc;

use axum::{
    Router,
    body::Bytes,
    routing::{any, post},
};
use bazaar_protocol::ErrorKind;
use bazaar_runtime::{ApiFailure, HttpService, RequestContext, http::probes, openapi, telemetry::traces};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest, common::v1::any_value::Value, trace::v1::Span,
};
use parking_lot::Mutex;
use prost::Message;

use crate::{
    lifecycle::{define_server, run_server},
    requests::{Policy, listen, send},
    testing::wait_until,
};

const CALLER: &str = "traceparent: 00-11111111111111111111111111111111-2222222222222222-01\r\n";

/// Logs, continues the trace in a call that 40 requests share, and fails.
async fn work() -> ApiFailure {
    tracing::info!(target: "bazaar_test", "exported");
    tracing::debug!(target: "bazaar_test", "too detailed");
    tracing::warn!(target: "library", "foreign");
    let parent = RequestContext::current().unwrap().trace;
    traces::continued(parent.iter().cycle().take(40), || tracing::debug_span!(target: "bazaar_test", "call"));
    ApiFailure::new(ErrorKind::NoLeader, "wait")
}

/// Sends each kind of request to a listener of this process.
async fn requests() -> anyhow::Result<()> {
    let routes = || openapi::finish(probes::liveness().route("/work", any(work)), "", "");
    let [public, internal] = [listen(HttpService::public(routes(), Policy)).await, listen(routes()).await];
    for (address, line, headers) in [
        (public, "GET /livez", ""),
        (internal, "GET /nowhere", ""),
        (internal, "GET /livez", CALLER),
        (public, "INVENTED /nowhere", CALLER),
        (public, "POST /work", ""),
    ] {
        send(address, line, headers).await;
    }
    // The flush at exit has a timeout, which a slow machine could miss.
    let collector = std::env::var("OTEL_EXPORTER_OTLP_ENDPOINT")?.replace("http://", "");
    send(collector.parse()?, "GET /last-span", "").await;
    Ok(())
}

/// Runs the test's server with a collector, until it exits with `exit_code`. Returns its spans in the order in which
/// they ended, and its log.
fn collected(variables: &[(&str, &str)], exit_code: i32) -> (Vec<Span>, String) {
    let spans = Arc::new(Mutex::new(Vec::<Span>::new()));
    let taken = Arc::clone(&spans);
    let take = move |body: Bytes| async move {
        let resources = ExportTraceServiceRequest::decode(body).unwrap().resource_spans;
        taken.lock().extend(resources.into_iter().flat_map(|it| it.scope_spans).flat_map(|it| it.spans));
    };
    let seen = Arc::clone(&spans);
    let last_span = move || wait_until("the last span arrives", move || seen.lock().iter().any(|it| it.name == "POST"));
    let routes = Router::new().route("/v1/traces", post(take)).route("/last-span", any(last_span));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let url = format!("http://{}", runtime.block_on(listen(routes)));
    let exporter = [("OTEL_EXPORTER_OTLP_ENDPOINT", url.as_str()), ("OTEL_BSP_SCHEDULE_DELAY", "10")];
    let (code, log) = run_server(&[&exporter, variables].concat());
    assert!(code == exit_code && !log.contains("cannot send traces"), "{code}: {log}");
    (std::mem::take(&mut *spans.lock()), log)
}

/// The name of a span and that of its parent.
fn lineage(spans: &[Span]) -> Vec<[&str; 2]> {
    let parent = |span: &Span| match spans.iter().find(|other| other.span_id == span.parent_span_id) {
        Some(parent) => parent.name.as_str(),
        None if span.parent_span_id == [0x22; 8] => "the caller",
        None => "",
    };
    spans.iter().map(|span| [span.name.as_str(), parent(span)]).collect()
}

fn attributes(span: &Span) -> Vec<String> {
    let texts = span.attributes.iter().filter(|it| it.key != "request.id").map(|it| {
        match it.value.as_ref().and_then(|it| it.value.as_ref()) {
            Some(Value::StringValue(text)) => format!("{}={text}", it.key),
            Some(Value::IntValue(number)) => format!("{}={number}", it.key),
            other => format!("{}={other:?}", it.key),
        }
    });
    texts.collect()
}

#[test]
fn only_clients_start_traces_and_a_span_describes_its_request() {
    define_server(async |_| requests().await);
    let (spans, _) = collected(&[], 0);
    let expected = [["GET /livez", "the caller"], ["HTTP", "the caller"], ["call", "POST"], ["POST", ""]];
    assert_eq!(lineage(&spans), expected);
    let [probe, invented, call, failed] = &spans[..] else { unreachable!() };
    let status = "http.response.status_code";
    assert_eq!(
        attributes(probe).join(" "),
        format!("http.request.method=GET http.route=/livez url.path=/livez {status}=200")
    );
    assert_eq!(attributes(invented).join(" "), format!("http.request.method=_OTHER url.path=/nowhere {status}=404"));
    assert_eq!(
        attributes(failed).join(" "),
        format!("http.request.method=POST url.path=/work {status}=503 error.type=no_leader")
    );
    let errors = [invented, failed].map(|span| span.status.clone().unwrap_or_default().message);
    assert_eq!(errors, ["", "no_leader"]);
    assert_eq!(Vec::from_iter(failed.events.iter().map(|event| &event.name)), ["exported"]);
    assert_eq!(call.links.len(), 32);
}

#[test]
fn the_propagators_decide_whether_a_client_continues_its_trace_but_not_whether_a_process_does() {
    define_server(async |_| requests().await);
    for (propagators, parent) in [("none", ""), ("baggage,tracecontext", "the caller")] {
        let (spans, _) = collected(&[("OTEL_PROPAGATORS", propagators)], 0);
        assert_eq!(lineage(&spans)[..2], [["GET /livez", "the caller"], ["HTTP", parent]]);
    }
}

#[test]
fn the_last_spans_are_sent_at_exit_even_if_the_server_has_failed() {
    define_server(async |_| {
        drop(tracing::debug_span!(target: "bazaar_test", "last"));
        anyhow::ensure!(std::env::var("EXIT_CODE")? == "0", "it failed");
        Ok(())
    });
    for code in [0, 1] {
        // No batch is due for an hour.
        let run = || collected(&[("OTEL_BSP_SCHEDULE_DELAY", "3600000"), ("EXIT_CODE", &code.to_string())], code);
        // On a stalled machine, the flush gives up and says so.
        let flushed = std::iter::repeat_with(run).take(10).find(|(_, log)| !log.contains("traces may be missing"));
        let (spans, log) = flushed.expect("a flush finishes in time");
        assert_eq!(lineage(&spans), [["last", ""]], "{code}: {log}");
    }
}
