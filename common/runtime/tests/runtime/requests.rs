//! What a listener does around a handler: ids, checks, error formats, logs and metrics.

use std::{net::SocketAddr, time::Duration};

use axum::{Router, extract::Request, response::Response, routing::any};
use bazaar_protocol::{ApiError, ErrorKind};
use bazaar_runtime::{
    ApiFailure, Caller, HttpLimits, HttpService,
    http::{middleware::PublicPolicy, probes},
    openapi,
    security::{audit::Requester, auth::Sender},
    serve,
    telemetry::{self, metrics::BUILD_INFO},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_util::sync::CancellationToken;

use crate::{
    metric,
    testing::{alone, logged, wait_until},
};

/// Ignores a trailing slash, refuses the header `x-stranger`, and counts responses in the log.
pub(crate) struct Policy;

impl PublicPolicy for Policy {
    fn normalize(&self, request: &mut Request) {
        *request.uri_mut() = request.uri().to_string().trim_end_matches('/').parse().unwrap();
    }

    fn admit(&self, request: &Request) -> Result<Sender, ApiError> {
        if request.headers().contains_key("x-stranger") {
            return Err(ApiError::new(ErrorKind::Unauthenticated, "who are you?"));
        }
        Ok(Sender::Unrestricted)
    }

    fn count(&self, response: &Response) {
        tracing::info!("counted {}", response.status().as_u16());
    }
}

pub(crate) async fn listen(service: impl Into<HttpService>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve(listener, service.into(), HttpLimits::default(), CancellationToken::new()));
    address
}

/// Starts a public and an internal listener.
async fn listeners() -> [SocketAddr; 2] {
    let fail = async || {
        // This gives the request a duration that shows in the log.
        tokio::time::sleep(Duration::from_millis(1)).await;
        ApiFailure::new(ErrorKind::NoLeader, "wait")
    };
    let routes = || {
        let routes = probes::liveness()
            .route("/fail", any(fail))
            .route("/large", any(async || ApiFailure::new(ErrorKind::HeaderTooLarge, "shorten it")))
            .route("/act", any(async |requester: Requester| requester.log("act")));
        openapi::finish(routes, "", "")
    };
    [listen(HttpService::public(routes(), Policy)).await, listen(routes()).await]
}

/// Sends a request such as `GET /livez` with these header lines, and returns the whole response.
pub(crate) async fn send(address: SocketAddr, line: &str, headers: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("{line} HTTP/1.1\r\nhost: x\r\n{headers}\r\n").as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn a_request_keeps_its_id_up_to_a_length_that_leaves_room_for_the_suffixes_of_shared_calls() {
    let [public, internal] = listeners().await;
    for (address, bytes_max) in [(public, 128), (internal, 192)] {
        for bytes in [bytes_max, bytes_max + 1] {
            let header = format!("x-request-id: {}\r\n", "a".repeat(bytes));
            assert_eq!(send(address, "GET /livez", &header).await.contains(&header), bytes == bytes_max, "{bytes}");
        }
    }
}

#[tokio::test]
async fn a_request_gets_the_first_error_that_applies_in_the_format_that_it_accepts() {
    let [public, internal] = listeners().await;
    let stranger = "x-stranger: 1\r\n";
    for (address, line, headers, expected) in [
        (public, "GET /livez/", "", "200 OK"),
        (public, "GET /livez?x", "", "unknown query parameter 'x'"),
        (internal, "GET /livez?x", "", "unknown query parameter 'x'"),
        (public, "GET /livez?x", stranger, "who are you?"),
        (public, "GET /nowhere", stranger, "path not found; GET /docs"),
        (internal, "GET /nowhere", "", "path not found; GET /openapi.json"),
        (public, "GET /large", "", "connection: close"),
        (public, "GET /admin/raft", "", "serves /admin/raft on its admin port"),
        (
            public,
            "GET /fail",
            "accept: text/html, application/problem+json\r\n",
            r#"{"type":"urn:bazaar:error:no_leader""#,
        ),
        (public, "GET /fail", "accept: text/html, application/json, text/plain\r\n", r#"{"error":{"#),
    ] {
        let response = send(address, line, headers).await;
        assert!(response.contains(expected), "{line} {headers}: {response}");
        assert!(line != "GET /fail" || response.ends_with("}\n"), "an error is a whole line: {response}");
    }
}

#[test]
fn failures_refusals_and_actions_are_logged_and_every_public_response_is_counted() {
    alone(async || {
        let [public, internal] = listeners().await;
        let refused = r#"request="GET /livez" reason="who are you?""#;
        for (address, line, headers, expected) in [
            (public, "GET /livez", "", &["counted 200"][..]),
            (
                public,
                "GET /fail",
                "x-request-id: a\r\n",
                &[
                    r#"request failed request="a" method="GET" path="/fail" status=503 kind="no_leader" took_ms="#,
                    "counted 503",
                ],
            ),
            (public, "GET /livez", "x-stranger: 1\r\n", &[refused, "counted 401"]),
            (internal, "GET /fail", "", &[]),
            (internal, "POST /act", "", &["requested: act address=127.0.0.1:"]),
            (internal, "POST /act", "origin: null\r\n", &["access refused address=127.0.0.1:"]),
        ] {
            send(address, line, headers).await;
            let lines = Vec::from_iter(logged().into_iter().filter(|line| !line.contains("slow request")));
            let is_expected = lines.iter().zip(expected).all(|(line, part)| line.contains(part));
            assert!(is_expected && lines.len() == expected.len(), "{line}: {lines:?}");
            assert!(!lines.concat().contains("took_ms=0"), "{lines:?}");
        }
    });
}

#[test]
fn a_scrape_has_fresh_gauges_the_process_and_described_counters_from_the_start() {
    alone(async || {
        telemetry::begin(&[]);
        let routes = probes::liveness_and_metrics(|| {
            BUILD_INFO.gauge_of(&["scraped"]).set(7.0);
            telemetry::process::note_disk(".".as_ref());
        });
        let caller = Caller::new();
        let url = caller.url(listen(openapi::finish(routes, "", "")).await, "/metrics");
        let text = caller.get(url).send().await.unwrap().text().await.unwrap();
        for part in [
            "\nbazaar_build_info{version=\"scraped\"} 7\n",
            concat!("\nbazaar_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\"} 1\n"),
            "# HELP bazaar_dropped_log_lines_total Log lines lost",
            "\nbazaar_dropped_log_lines_total 0\n",
            "\nprocess_start_time_seconds ",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        let [free, size] = ["bazaar_data_free_bytes", "bazaar_data_size_bytes"].map(|name| metric(name).unwrap());
        assert!(0.0 < free && free <= size, "{free} of {size}");
    });
}

#[test]
fn connections_beyond_the_slots_and_the_waiting_places_are_closed_at_once_and_counted() {
    alone(async || {
        telemetry::begin(&[]);
        // This leaves a listener 12 slots and 5 waiting places, of which one address gets 10 and 4.
        rlimit::Resource::NOFILE.set(100, 100).unwrap();
        let (entered, mut handlers) = tokio::sync::mpsc::unbounded_channel();
        let release = CancellationToken::new();
        let released = release.clone();
        let routes = Router::new().route(
            "/",
            any(move || async move {
                entered.send(()).unwrap();
                released.cancelled().await;
            }),
        );
        let address = listen(routes).await;
        for _ in 0..10 {
            tokio::spawn(send(address, "GET /", ""));
            handlers.recv().await.unwrap();
        }
        assert_eq!(metric("bazaar_http_connections"), Some(10.0));

        // A blocking call keeps the listener from accepting any of them before all are queued.
        let mut excess = [(); 5].map(|()| std::net::TcpStream::connect(address).unwrap()).into_iter();
        let last = excess.next_back().unwrap();
        last.set_nonblocking(true).unwrap();
        assert_eq!(TcpStream::from_std(last).unwrap().read(&mut [0]).await.unwrap(), 0, "it gets no response");
        // Each of the four that wait asks an older connection to close.
        let refused = || metric("bazaar_http_refused_connections_total").unwrap();
        wait_until("the closings are counted", || refused() >= 5.0).await;
        drop(excess);
        release.cancel();
        wait_until("all connections are closed", || metric("bazaar_http_connections") == Some(0.0)).await;
    });
}

#[test]
fn a_listener_without_free_files_pauses_and_then_serves_again() {
    alone(async || {
        bazaar_runtime::process::open_files::raise_limit(0).unwrap();
        assert!(HttpLimits::default().connections_max <= 4_096);
        let [address, _] = listeners().await;
        send(address, "GET /livez", "").await;
        let _client = std::net::TcpStream::connect(address).unwrap();
        let limits = rlimit::Resource::NOFILE.get().unwrap();
        rlimit::Resource::NOFILE.set(3, limits.1).unwrap();
        let mut failures = 0;
        wait_until("accepting fails", || {
            failures = logged().concat().matches("cannot accept a connection").count();
            failures > 0
        })
        .await;
        assert!(failures <= 2, "the listener spins: {failures}");
        rlimit::Resource::NOFILE.set(limits.0, limits.1).unwrap();
        assert!(send(address, "GET /livez", "").await.starts_with("HTTP/1.1 200"));
    });
}
