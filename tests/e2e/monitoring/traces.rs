//! Traces reach an OpenTelemetry collector.

use std::{collections::BTreeSet, io::Read, sync::Arc};

use anyhow::{Context, Result, ensure};
use axum::{
    Router,
    body::{Body, Bytes},
    extract::State,
    http::{HeaderMap, StatusCode},
    response::Redirect,
    routing::post,
};
use bazaar_harness::{
    cluster::{Cluster, Name},
    wait::{POLL_INTERVAL, WAIT_MAX},
    wait_until,
};
use bazaar_protocol::config::TlsConfig;
use bazaar_runtime::{Tls, security::tls::Identity};
use flate2::read::GzDecoder;
use futures::{StreamExt, future, stream};
use opentelemetry_proto::tonic::{
    collector::trace::v1::{ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse},
    common::v1::{KeyValue, any_value::Value},
    trace::v1::Span,
};
use parking_lot::Mutex;
use prost::Message;
use serde_json::json;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const CLIENT_SPAN: &str = "b7ad6b7169203331";
const STATE: &str = "vendor=value";

/// Service name and span.
type Spans = Arc<Mutex<Vec<(String, Span)>>>;

/// An OTLP collector over HTTP.
async fn collector() -> Result<(String, Spans)> {
    let spans = Spans::default();
    let endless = || {
        Body::from_stream(stream::repeat(()).then(async |()| {
            tokio::time::sleep(POLL_INTERVAL).await;
            anyhow::Ok("x")
        }))
    };
    let partial = ExportTracePartialSuccess { rejected_spans: 5, error_message: "over the quota".into() };
    let over_quota = ExportTraceServiceResponse { partial_success: Some(partial) }.encode_to_vec();
    let routes = Router::new()
        .route("/moved", post(async || Redirect::temporary("/v1/traces")))
        .route("/endless", post(move |spans, body| async move { (take(spans, body).await, endless()) }))
        .route("/over-quota", post(move || async move { ([("content-type", "application/x-protobuf")], over_quota) }))
        .route("/hung", post(future::pending::<()>))
        .route("/v1/traces", post(take))
        .route("/hosted", post(take_compressed))
        .with_state(Arc::clone(&spans));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move { axum::serve(listener, routes).await });
    Ok((format!("http://{address}"), spans))
}

/// Puts TLS in front of the collector at `plain`, and returns the new URL. Clients need a certificate of the cluster.
async fn behind_tls(plain: &str, cluster: &Cluster) -> Result<String> {
    let files = json!({
        "ca": cluster.certificate("ca.pem"),
        "certificate": cluster.certificate("catalog.pem"),
        "key": cluster.certificate("catalog.key"),
    });
    let files: TlsConfig = serde_json::from_value(files)?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("https://{}", listener.local_addr()?);
    let listener = Tls::load(Some(&files), Identity::Catalog)?.internal(listener);
    let acceptor = listener.acceptor().context("the listener has no TLS")?;
    let plain = plain.replace("http://", "");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok((mut client, _)) = acceptor.accept(stream, WAIT_MAX).await else { continue };
            let Ok(mut collector) = TcpStream::connect(&plain).await else { return };
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut collector).await });
        }
    });
    Ok(url)
}

/// Takes a batch only if it is compressed and comes with the API key.
async fn take_compressed(spans: State<Spans>, headers: HeaderMap, body: Bytes) -> StatusCode {
    let mut plain = Vec::new();
    if headers.get("api-key").is_none_or(|key| key != "secret")
        || GzDecoder::new(&*body).read_to_end(&mut plain).is_err()
    {
        return StatusCode::BAD_REQUEST;
    }
    take(spans, plain.into()).await
}

async fn take(State(spans): State<Spans>, body: Bytes) -> StatusCode {
    let Ok(request) = ExportTraceServiceRequest::decode(body) else { return StatusCode::BAD_REQUEST };
    let mut taken = spans.lock();
    for part in request.resource_spans {
        let attributes = part.resource.map(|resource| resource.attributes).unwrap_or_default();
        let service = text(&attributes, "service.name").unwrap_or_default();
        let spans = part.scope_spans.into_iter().flat_map(|scope| scope.spans);
        taken.extend(spans.map(|span| (service.clone(), span)));
    }
    StatusCode::OK
}

fn text(attributes: &[KeyValue], key: &str) -> Option<String> {
    let found = attributes.iter().find(|attribute| attribute.key == key)?;
    match found.value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text.clone()),
        _ => None,
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn of_trace(spans: &Spans, trace: &str) -> Vec<(String, Span)> {
    let spans = spans.lock();
    spans.iter().filter(|(_, span)| hex(&span.trace_id) == trace).cloned().collect()
}

async fn trade(cluster: &Cluster, id: &str, traceparent: Option<String>) -> Result<()> {
    let body = json!({ "name": "S1", "type": "buy", "quantity": 1 });
    let mut request = cluster.client().post(format!("{}/orders", cluster.url())).header("X-Request-Id", id).json(&body);
    if let Some(header) = traceparent {
        request = request.header("traceparent", header).header("tracestate", STATE);
    }
    ensure!(request.send().await?.status() == StatusCode::OK, "the trade failed");
    Ok(())
}

/// Waits until a trace contains these spans, given as service and name.
async fn wait_for(spans: &Spans, trace: &str, wanted: &[(&str, &str)]) -> Result<Vec<(String, Span)>> {
    wait_until(format!("the trace has {wanted:?}"), || async {
        let found = of_trace(spans, trace);
        let has = |(service, name): &(&str, &str)| found.iter().any(|(of, span)| of == service && span.name == *name);
        wanted.iter().all(has).then_some(found)
    })
    .await
    .with_context(|| {
        let found = of_trace(spans, trace);
        format!("it has {:?}", found.iter().map(|(service, span)| (service, &span.name)).collect::<Vec<_>>())
    })
}

#[tokio::test]
async fn a_trade_is_one_trace_across_three_processes() -> Result<()> {
    let (endpoint, spans) = collector().await?;
    let endpoint = format!("OTEL_EXPORTER_OTLP_ENDPOINT={endpoint}");
    let mut cluster = Cluster::prepare("")?;
    // Requests without a trace are not sampled, so the collector gets only the trade below.
    cluster
        .launch_all_with_env(&[&endpoint, "OTEL_TRACES_SAMPLER=parentbased_always_off", "OTEL_BSP_SCHEDULE_DELAY=50"])
        .await?;
    trade(&cluster, "untraced", None).await?;
    // The trade invalidates the stock only if a frontend may have cached it.
    wait_until("the frontend has cached the stock", || async {
        let response = cluster.client().get(format!("{}/stocks/S1", cluster.url())).send().await.ok()?;
        (response.headers().get("x-cache")? == "hit").then_some(())
    })
    .await?;
    trade(&cluster, "traced", Some(format!("00-{TRACE}-{CLIENT_SPAN}-01"))).await?;
    let wanted = [
        ("bazaar-frontend", "POST /orders"),
        ("bazaar-frontend", "gateway"),
        ("bazaar-frontend", "call the order leader"),
        ("bazaar-order-raft", "submit"),
        ("bazaar-order-raft", "propose"),
        ("bazaar-order-raft", "apply"),
        ("bazaar-order-raft", "publish"),
        ("bazaar-catalog", "publish"),
        ("bazaar-catalog", "invalidate"),
        ("bazaar-frontend", "invalidate"),
    ];
    let found = wait_for(&spans, TRACE, &wanted).await?;
    let own: BTreeSet<String> = found.iter().map(|(_, span)| hex(&span.span_id)).collect();
    for (service, span) in &found {
        let parent = hex(&span.parent_span_id);
        ensure!(parent == CLIENT_SPAN || own.contains(&parent), "{service}: '{}' has an unknown parent", span.name);
        assert_eq!(span.trace_state, STATE, "{service}: {}", span.name);
    }
    let ids: BTreeSet<String> = found.iter().filter_map(|(_, span)| text(&span.attributes, "request.id")).collect();
    assert_eq!(ids, BTreeSet::from(["traced".to_owned()]));
    let all = spans.lock().len();
    assert_eq!(all, of_trace(&spans, TRACE).len(), "the collector got another trace");
    Ok(())
}

#[tokio::test]
async fn traces_are_sent_before_the_process_exits_unless_the_caller_has_not_sampled_them() -> Result<()> {
    let (endpoint, spans) = collector().await?;
    let endpoint = format!("OTEL_EXPORTER_OTLP_ENDPOINT={endpoint}");
    let mut cluster = Cluster::prepare("")?;
    // The interval is an hour, so traces are only sent at exit.
    cluster.launch_all_with_env(&[&endpoint, "OTEL_BSP_SCHEDULE_DELAY=3600000"]).await?;
    trade(&cluster, "chosen", None).await?;
    trade(&cluster, "declined", Some(format!("00-{TRACE}-{CLIENT_SPAN}-00"))).await?;
    cluster.stop(Name::Frontend(1)).await?;
    let spans = spans.lock();
    let is_own = |span: &Span| text(&span.attributes, "request.id").as_deref() == Some("chosen");
    let root = spans.iter().find(|(_, span)| span.parent_span_id.is_empty() && is_own(span));
    let (service, root) = root.context("the trade started no trace")?;
    assert_eq!((service.as_str(), root.name.as_str()), ("bazaar-frontend", "POST /orders"));
    assert_eq!(text(&root.attributes, "http.route").as_deref(), Some("/orders"));
    let is_declined = |span: &Span| text(&span.attributes, "request.id").as_deref() == Some("declined");
    ensure!(!spans.iter().any(|(_, span)| is_declined(span)), "a request with an unsampled parent was traced");
    Ok(())
}

#[tokio::test]
async fn a_span_has_the_log_lines_of_level_info_whatever_the_log_filter() -> Result<()> {
    let (endpoint, spans) = collector().await?;
    let endpoint = format!("OTEL_EXPORTER_OTLP_ENDPOINT={endpoint}");
    let mut cluster = Cluster::prepare("")?;
    cluster.launch_all_with_env(&[&endpoint, "OTEL_BSP_SCHEDULE_DELAY=50", "RUST_LOG=warn"]).await?;
    let request = cluster.client().post(format!("{}/admin/snapshot", cluster.admin_url(1)));
    request.header("traceparent", format!("00-{TRACE}-{CLIENT_SPAN}-01")).send().await?.error_for_status()?;
    let found = wait_for(&spans, TRACE, &[("bazaar-order-raft", "POST /admin/snapshot")]).await?;
    let lines = Vec::from_iter(found.iter().flat_map(|(_, span)| &span.events).map(|event| event.name.as_str()));
    ensure!(lines.contains(&"requested: take a snapshot"), "{lines:?}");
    Ok(())
}

#[tokio::test]
async fn a_failing_collector_is_logged_once_and_stops_no_trade() -> Result<()> {
    const WARNING: &str = "cannot send traces to the collector";
    const FAILURES: &str = "bazaar_trace_export_failures_total";
    let (endpoint, _) = collector().await?;
    // The collector responds to this path with 404.
    let endpoint = format!("OTEL_EXPORTER_OTLP_ENDPOINT={endpoint}/wrong");
    let frontend = Name::Frontend(1);
    let mut cluster = Cluster::prepare("")?;
    cluster.launch_all_with_env(&[&endpoint, "OTEL_BSP_SCHEDULE_DELAY=50"]).await?;
    for id in ["first", "second", "third"] {
        let before = cluster.metric(frontend, FAILURES).await?;
        trade(&cluster, id, None).await?;
        cluster.wait_metric_above(frontend, FAILURES, before).await?;
    }
    let log = cluster.wait_logged(frontend, WARNING).await?;
    ensure!(log.matches(WARNING).count() == 1, "the warning is repeated:\n{log}");
    Ok(())
}

#[tokio::test]
async fn a_hosted_collector_gets_traces_with_the_standard_variables_and_an_untrusted_one_is_named() -> Result<()> {
    let (plain, spans) = collector().await?;
    let mut cluster = Cluster::prepare("")?;
    cluster.make_certificates("init")?;
    let url = behind_tls(&plain, &cluster).await?;
    let exporter = [
        format!("TRACES_ENDPOINT={url}/hosted"),
        format!("CERTIFICATE={}", cluster.certificate("ca.pem")),
        format!("CLIENT_CERTIFICATE={}", cluster.certificate("monitor.pem")),
        format!("CLIENT_KEY={}", cluster.certificate("monitor.key")),
        "COMPRESSION=gzip".into(),
        "HEADERS=api-key=secret".into(),
        // An empty variable counts as unset.
        "TRACES_HEADERS=".into(),
    ];
    let exporter = exporter.map(|setting| format!("OTEL_EXPORTER_OTLP_{setting}"));
    let variables: Vec<&str> = exporter.iter().map(String::as_str).chain(["OTEL_BSP_SCHEDULE_DELAY=50"]).collect();
    cluster.launch_all_with_env(&variables).await?;
    trade(&cluster, "traced", Some(format!("00-{TRACE}-{CLIENT_SPAN}-01"))).await?;
    wait_for(&spans, TRACE, &[("bazaar-frontend", "POST /orders"), ("bazaar-order-raft", "apply")]).await?;

    let stranger = Cluster::prepare("")?;
    stranger.make_certificates("init")?;
    let other_ca = format!("OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE={}", stranger.certificate("ca.pem"));
    let frontend = Name::Frontend(1);
    cluster.stop(frontend).await?;
    cluster.launch_wrapped(&[&["env", &other_ca], &variables[..]].concat(), frontend)?;
    cluster.wait_all_ready().await?;
    trade(&cluster, "untrusted", None).await?;
    cluster.wait_logged(frontend, "cannot send traces to the collector error=invalid peer certificate").await?;
    Ok(())
}

#[tokio::test]
async fn unsupported_values_of_the_standard_variables_are_logged_once_and_ignored() -> Result<()> {
    let (endpoint, spans) = collector().await?;
    let endpoint = format!("OTEL_EXPORTER_OTLP_ENDPOINT={endpoint}");
    let unsupported = [
        "OTEL_EXPORTER_OTLP_PROTOCOL=grpc",
        "OTEL_EXPORTER_OTLP_COMPRESSION=zstd",
        "OTEL_TRACES_SAMPLER=sometimes",
        "OTEL_TRACES_EXPORTER=zipkin",
        "OTEL_PROPAGATORS=tracecontext,b3",
    ];
    let mut cluster = Cluster::prepare("")?;
    cluster.launch_all_with_env(&[&[&endpoint, "OTEL_BSP_SCHEDULE_DELAY=50"], &unsupported[..]].concat()).await?;
    trade(&cluster, "traced", Some(format!("00-{TRACE}-{CLIENT_SPAN}-01"))).await?;
    wait_for(&spans, TRACE, &[("bazaar-frontend", "POST /orders")]).await?;
    let log = cluster.wait_logged(Name::Frontend(1), "sending traces").await?;
    for (name, _) in unsupported.iter().filter_map(|setting| setting.split_once('=')) {
        let warnings = log.lines().filter(|line| line.contains("WARN") && line.contains(name));
        ensure!(warnings.count() == 1, "expected one warning about {name}:\n{log}");
    }
    Ok(())
}

#[tokio::test]
async fn without_propagators_a_client_cannot_choose_its_trace_but_the_servers_share_one() -> Result<()> {
    let (endpoint, spans) = collector().await?;
    let endpoint = format!("OTEL_EXPORTER_OTLP_ENDPOINT={endpoint}");
    let mut cluster = Cluster::prepare("")?;
    cluster.launch_all_with_env(&[&endpoint, "OTEL_PROPAGATORS=none", "OTEL_BSP_SCHEDULE_DELAY=50"]).await?;
    trade(&cluster, "traced", Some(format!("00-{TRACE}-{CLIENT_SPAN}-01"))).await?;
    let root = || async { spans.lock().iter().find(|(_, span)| span.name == "POST /orders").cloned() };
    let (_, root) = wait_until("the trade has a trace", root).await?;
    wait_for(&spans, &hex(&root.trace_id), &[("bazaar-order-raft", "apply")]).await?;
    ensure!(of_trace(&spans, TRACE).is_empty(), "the client's trace was continued");
    Ok(())
}

/// Starts a cluster that sends its traces to this path of a collector, with a tiny queue.
async fn sending_to(path: &str) -> Result<(Cluster, Spans)> {
    let (endpoint, spans) = collector().await?;
    let endpoint = format!("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT={endpoint}{path}");
    let mut cluster = Cluster::prepare("")?;
    cluster.launch_all_with_env(&[&endpoint, "OTEL_BSP_SCHEDULE_DELAY=50", "OTEL_BSP_MAX_QUEUE_SIZE=8"]).await?;
    Ok((cluster, spans))
}

#[tokio::test]
async fn a_redirect_is_a_failure_and_is_not_followed() -> Result<()> {
    let (cluster, spans) = sending_to("/moved").await?;
    trade(&cluster, "traced", None).await?;
    cluster.wait_logged(Name::Frontend(1), "cannot send traces to the collector error=status 307").await?;
    ensure!(spans.lock().is_empty(), "the redirect was followed");
    Ok(())
}

#[tokio::test]
async fn spans_that_a_collector_rejects_in_a_successful_response_are_a_failure() -> Result<()> {
    let (cluster, _) = sending_to("/over-quota").await?;
    trade(&cluster, "traced", None).await?;
    cluster.wait_logged(Name::Frontend(1), "it has rejected 5 spans: \"over the quota\"").await?;
    cluster.wait_metric_above(Name::Frontend(1), "bazaar_trace_export_failures_total", 0.0).await?;
    Ok(())
}

#[tokio::test]
async fn an_endless_response_does_not_stop_later_exports() -> Result<()> {
    let (cluster, spans) = sending_to("/endless").await?;
    for trace in [TRACE.to_owned(), TRACE.replace('0', "1")] {
        // A trade is repeated, because the tiny queue can drop its spans.
        wait_until("the frontend's span arrives", || async {
            trade(&cluster, "traced", Some(format!("00-{trace}-{CLIENT_SPAN}-01"))).await.ok()?;
            of_trace(&spans, &trace).into_iter().find(|(service, _)| service == "bazaar-frontend")
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_hung_collector_stops_no_trade_and_the_log_says_that_spans_are_dropped() -> Result<()> {
    let (cluster, _) = sending_to("/hung").await?;
    for _ in 0..20 {
        trade(&cluster, "traced", None).await?;
    }
    cluster.wait_logged(Name::Frontend(1), "SpanDroppingStarted").await.map(drop)
}
