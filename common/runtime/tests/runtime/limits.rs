//! Client limit tests. The timeouts are short, but the tests do not depend on their exact duration.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use axum::{
    Router,
    routing::{get, post},
};
use bazaar_runtime::{HttpLimits, Payload, serve};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
    time::timeout,
};
use tokio_util::sync::{CancellationToken, DropGuard};

const TIMEOUT: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(200);
/// Larger than both socket buffers combined.
const LARGE_BYTES: usize = 64 * 1024 * 1024;
const BODY_BYTES_MAX: usize = 1_024;

/// Stops the listener on drop.
struct Listening {
    address: SocketAddr,
    _stop: DropGuard,
}

async fn listening(limits: HttpLimits) -> Listening {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let routes = Router::new()
        .route("/large", get(|| async { vec![b'x'; LARGE_BYTES] }))
        .route("/take", post(async |Payload(body): Payload<BODY_BYTES_MAX>| body.len().to_string()))
        .route("/routed", get(|| async { "routed" }))
        .route("/panic", post(async || -> String { panic!("for the test") }))
        .route("/slow", get(|| tokio::time::sleep(SHORT * 2)))
        .route("/tagged", get(|| async { ([("etag", "\"1\"")], "tagged") }))
        .route("/events", get(|| async { ([("content-type", "text/event-stream")], ": \n\n") }));
    let stop = CancellationToken::new();
    tokio::spawn(serve(listener, routes, limits, stop.clone()));
    Listening { address, _stop: stop.drop_guard() }
}

fn short() -> HttpLimits {
    HttpLimits { header_read_timeout: SHORT, write_stall_max: SHORT, ..HttpLimits::default() }
}

/// Sends bytes and returns everything that the listener sends until it closes the connection.
async fn until_closed(listening: &Listening, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(listening.address).await.unwrap();
    // The listener may close before it has read everything.
    let _ = stream.write_all(bytes).await;
    rest_of(&mut stream).await
}

async fn rest_of(stream: &mut TcpStream) -> String {
    let mut response = Vec::new();
    let mut part = [0; 4_096];
    let reading = async {
        while let Ok(count @ 1..) = stream.read(&mut part).await {
            response.extend_from_slice(&part[..count]);
        }
    };
    timeout(TIMEOUT, reading).await.expect("the listener closes the connection");
    String::from_utf8_lossy(&response).into_owned()
}

fn statuses(responses: &str) -> Vec<&str> {
    responses.split("HTTP/1.1 ").skip(1).map(|response| &response[..3]).collect()
}

#[tokio::test]
async fn clients_that_send_an_incomplete_header_are_disconnected() {
    let listening = listening(short()).await;
    for start in ["", "G", "GET /routed HTTP/1.1\r\nhost:", "POST /take HTTP/1.1\r\nhost: x\r\nx-one: 1\r\n"] {
        let response = until_closed(&listening, start.as_bytes()).await;
        assert!(matches!(statuses(&response)[..], [] | ["408"]), "{start}: {response}");
    }
    for next in ["GET /rou", "\r\n"] {
        let requests = format!("POST /take HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nx{next}");
        assert_eq!(statuses(&until_closed(&listening, requests.as_bytes()).await), ["200"], "{next}");
    }
    // A request in flight is not idle.
    assert_eq!(statuses(&until_closed(&listening, b"GET /slow HTTP/1.1\r\nhost: x\r\n\r\n").await), ["200"]);
    // Idle after a request.
    assert_eq!(statuses(&until_closed(&listening, b"GET /routed HTTP/1.1\r\nhost: x\r\n\r\n").await), ["200"]);
}

#[tokio::test]
async fn clients_that_send_a_header_slowly_are_disconnected() {
    let listening = listening(short()).await;
    let mut stream = TcpStream::connect(listening.address).await.unwrap();
    let dripping = async {
        stream.write_all(b"GET /routed HTTP/1.1\r\nx-slow: ").await?;
        loop {
            stream.write_all(b"x").await?;
            tokio::time::sleep(SHORT / 20).await;
        }
    };
    let ended: std::io::Result<()> = timeout(TIMEOUT, dripping).await.expect("the listener closes the connection");
    let kind = ended.unwrap_err().kind();
    assert!(matches!(kind, std::io::ErrorKind::BrokenPipe | std::io::ErrorKind::ConnectionReset), "{kind}");
}

#[tokio::test]
async fn clients_that_do_not_read_a_response_are_disconnected() {
    let listening = listening(short()).await;
    let mut stream = TcpStream::connect(listening.address).await.unwrap();
    stream.write_all(b"GET /large HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    // Read only after the listener has closed the connection, which only a write reveals.
    let closed = timeout(TIMEOUT, async {
        while stream.write_all(b"GET /routed HTTP/1.1\r\nhost: x\r\n\r\n").await.is_ok() {
            tokio::time::sleep(SHORT).await;
        }
    });
    closed.await.expect("the listener closes the connection");
    assert!(rest_of(&mut stream).await.len() < LARGE_BYTES);
}

#[tokio::test]
async fn clients_that_do_not_read_small_responses_are_disconnected() {
    let listening = listening(short()).await;
    let mut stream = TcpStream::connect(listening.address).await.unwrap();
    let request = "GET /routed HTTP/1.1\r\nhost: x\r\n\r\n".repeat(1_000);
    let asking = async { while stream.write_all(request.as_bytes()).await.is_ok() {} };
    timeout(TIMEOUT, asking).await.expect("the listener closes the connection");
}

#[tokio::test]
async fn large_requests_are_rejected() {
    let listening = listening(HttpLimits::default()).await;
    let long = "x".repeat(100_000);
    let many: String = (0..200).map(|number| format!("x-{number}: 1\r\n")).collect();
    let large = "x".repeat(BODY_BYTES_MAX + 1);
    let post = |framing: String, body: String| format!("POST /take HTTP/1.1\r\nhost: x\r\n{framing}\r\n\r\n{body}");
    let cases = [
        (format!("GET /{long} HTTP/1.1\r\nhost: x\r\n\r\n"), &["414", "431"][..]),
        (format!("GET /routed HTTP/1.1\r\nhost: x\r\nx-long: {long}\r\n\r\n"), &["431"]),
        (format!("GET /routed HTTP/1.1\r\nhost: x\r\n{many}\r\n"), &["431"]),
        (post(format!("connection: close\r\ncontent-length: {}", large.len()), large.clone()), &["413"]),
        (post("content-length: 99999999999999999999".into(), String::new()), &["400", "413"]),
        (post("transfer-encoding: chunked".into(), format!("{:x}\r\n{large}\r\n0\r\n\r\n", large.len())), &["413"]),
    ];
    for (request, wanted) in cases {
        let response = until_closed(&listening, request.as_bytes()).await;
        let [status] = statuses(&response)[..] else { panic!("{request:.60}: {response}") };
        assert!(wanted.contains(&status), "{request:.60}: {response}");
    }
}

/// A body makes hyper's buffer grow beyond its limit for a header.
#[tokio::test]
async fn a_large_header_is_rejected_after_a_body_on_the_same_connection() {
    let listening = listening(HttpLimits::default()).await;
    let (body, long) = ("x".repeat(16_000), "x".repeat(16_500));
    let first = format!("POST /take HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let second = format!("GET /routed HTTP/1.1\r\nhost: x\r\nconnection: close\r\nx-long: {long}\r\n\r\n");
    let response = until_closed(&listening, (first + &second).as_bytes()).await;
    assert_eq!(statuses(&response), ["413", "431"], "{response}");
}

#[tokio::test]
async fn a_client_can_send_a_rejected_body_completely_and_reuse_the_connection() {
    let listening = listening(HttpLimits::default()).await;
    let body = vec![b' '; 12_000_000];
    for (line, wanted) in [("POST /take", "413"), ("POST /nowhere", "404"), ("POST /routed", "405")] {
        let mut stream = TcpStream::connect(listening.address).await.unwrap();
        let head = format!("{line} HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n", body.len());
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.write_all(&body).await.unwrap_or_else(|error| panic!("{line}: {error}"));
        stream.write_all(b"GET /routed HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
        let responses = rest_of(&mut stream).await;
        assert_eq!(statuses(&responses), [wanted, "200"], "{responses}");
        assert_eq!(responses.matches("connection: close").count(), 1, "only the last response: {responses}");
    }
}

#[tokio::test]
async fn a_response_announces_that_the_connection_closes_before_the_end_of_the_body() {
    let listening = listening(HttpLimits::default()).await;
    let post = "POST /take HTTP/1.1\r\nhost: x\r\n";
    for head in [
        format!("{post}content-length: 100000000000\r\n\r\n"),
        // This client waits for '100 Continue' before it sends the body.
        format!("{post}content-length: 5000000\r\nexpect: 100-continue\r\n\r\n"),
    ] {
        let mut stream = TcpStream::connect(listening.address).await.unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut response = vec![0; 4_096];
        let length = timeout(TIMEOUT, stream.read(&mut response)).await.expect("a response at once").unwrap();
        let response = String::from_utf8_lossy(&response[..length]).into_owned();
        assert!(response.starts_with("HTTP/1.1 413 ") && response.contains("connection: close"), "{head}{response}");
    }
}

#[tokio::test]
async fn all_responses_have_headers_for_caches_and_proxies() {
    let listening = listening(HttpLimits::default()).await;
    let cases = [
        ("GET /routed", "no-store"),
        ("GET /nowhere", "no-store"),
        ("POST /routed", "no-store"),
        ("GET /tagged", "no-cache"),
        ("HEAD /tagged", "no-cache"),
        ("GET /events", "no-store"),
    ];
    for (line, wanted) in cases {
        let request = format!("{line} HTTP/1.1\r\nhost: x\r\n\r\n");
        let mut stream = TcpStream::connect(listening.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        let response = rest_of(&mut stream).await;
        assert_eq!(response.matches("cache-control: ").count(), 1, "{line}: {response}");
        assert!(response.contains(&format!("cache-control: {wanted}\r\n")), "{line}: {response}");
        assert_eq!(response.contains("x-accel-buffering: no\r\n"), line == "GET /events", "{line}: {response}");
    }
}

#[tokio::test]
async fn a_request_with_an_ambiguous_end_cannot_hide_another() {
    let listening = listening(HttpLimits::default()).await;
    let hidden = "GET /routed HTTP/1.1\r\nhost: x\r\n\r\n";
    let chunks = "transfer-encoding: chunked\r\n";
    let length = "content-length: 3\r\n";
    let heads = [
        // The HTTP server uses the chunks and then closes the connection, as RFC 9112 requires.
        (format!("{length}{chunks}"), "200", false),
        (format!("{chunks}{length}"), "200", false),
        // The HTTP server rejects these itself, without a body.
        (format!("{length}content-length: 8\r\n"), "400", false),
        ("content-length: 3, 8\r\n".into(), "400", false),
        ("content-length: +3\r\n".into(), "400", false),
        ("transfer-encoding: chunked, identity\r\n".into(), "400", false),
        ("transfer-encoding: identity\r\n".into(), "400", false),
        ("transfer-encoding: chunked, chunked\r\n".into(), "400", true),
        ("transfer-encoding: gzip, chunked\r\n".into(), "400", true),
        (format!("{chunks}{chunks}"), "400", true),
        (format!("transfer-encoding: gzip\r\n{chunks}"), "400", true),
        (chunks.into(), "200", false),
    ];
    for (head, wanted, says_why) in heads {
        let request = format!("POST /take HTTP/1.1\r\nhost: x\r\n{head}\r\n0\r\n\r\n{hidden}");
        let responses = until_closed(&listening, request.as_bytes()).await;
        assert_eq!(statuses(&responses), [wanted], "{head}: {responses}");
        assert_eq!(responses.contains("\"kind\":\"invalid_request\""), says_why, "{head}: {responses}");
        assert_eq!(responses.contains("x-request-id"), says_why || wanted == "200", "{head}: {responses}");
    }
}

#[tokio::test]
async fn a_request_with_an_ambiguous_host_is_rejected_and_cannot_hide_another() {
    let listening = listening(HttpLimits::default()).await;
    let cases = [
        ("", "400"),
        ("host: x\r\nhost: x\r\n", "400"),
        ("host: x\r\nhost: y\r\n", "400"),
        ("host: x/y\r\n", "400"),
        ("host: x y\r\n", "400"),
        ("host: me@x\r\n", "400"),
        ("host: x\u{e9}\r\n", "400"),
        // An empty host is valid (RFC 9112, 3.2).
        ("host:\r\n", "200"),
        ("host: [::1]:8080\r\n", "200"),
        ("host: localhost:8080\r\n", "200"),
    ];
    for (hosts, wanted) in cases {
        let hidden = "GET /routed HTTP/1.1\r\nhost: x\r\n\r\n";
        let request = format!("GET /routed HTTP/1.1\r\n{hosts}\r\n{hidden}");
        let mut stream = TcpStream::connect(listening.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        let responses = rest_of(&mut stream).await;
        let all = if wanted == "200" { &["200", "200"][..] } else { &[wanted][..] };
        assert_eq!(statuses(&responses), all, "{hosts}: {responses}");
        assert_eq!(responses.contains("\"kind\":\"invalid_request\""), wanted == "400", "{responses}");
    }
    let older = until_closed(&listening, b"GET /routed HTTP/1.0\r\n\r\n").await;
    assert!(older.starts_with("HTTP/1.0 200 "), "HTTP/1.0 does not require a host: {older}");
}

/// Sends bytes from the address 127.0.0.`host`.
async fn connect_from(host: u8, listening: &Listening, bytes: &[u8]) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, host], 0).into()).unwrap();
    let mut stream = socket.connect(listening.address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    stream
}

const LAST_REQUEST: &[u8] = b"GET /routed HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs the address 127.0.0.2")]
async fn idle_connections_make_room_for_new_ones_of_their_address() {
    let routed = "GET /routed HTTP/1.1\r\nhost: x\r\n\r\n";
    for sent in ["", "GET /rou", routed, &format!("{routed}GET /rou")] {
        let listening = listening(HttpLimits { connections_max: 8, ..HttpLimits::default() }).await;
        let mut other = connect_from(2, &listening, b"").await;
        let mut idle = Vec::new();
        for _ in 0..12 {
            idle.push(connect_from(1, &listening, sent.as_bytes()).await);
        }
        assert_eq!(statuses(&until_closed(&listening, LAST_REQUEST).await), ["200"], "{sent}");
        rest_of(&mut idle[0]).await;
        other.write_all(LAST_REQUEST).await.unwrap();
        assert_eq!(statuses(&rest_of(&mut other).await), ["200"], "{sent}");
    }
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs the address 127.0.0.2")]
async fn an_address_whose_connections_are_all_busy_is_rejected_and_others_are_served() {
    let listening = listening(HttpLimits { connections_max: 8, ..HttpLimits::default() }).await;
    let request = b"GET /routed HTTP/1.1\r\nhost: x\r\n\r\n";
    let mut busy = Vec::new();
    for _ in 0..7 {
        let head = b"POST /take HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 1\r\n\r\n";
        let mut stream = connect_from(1, &listening, head).await;
        // The response shows that the handler is waiting for the body.
        stream.read_exact(&mut [0; 8]).await.unwrap();
        busy.push(stream);
    }
    let response = until_closed(&listening, b"").await;
    assert!(response.starts_with("HTTP/1.1 503 ") && response.contains("\"kind\":\"overloaded\""), "{response}");
    assert_eq!(statuses(&rest_of(&mut connect_from(2, &listening, LAST_REQUEST).await).await), ["200"]);
    busy[0].write_all(b"x").await.unwrap();
    let last = rest_of(&mut busy[0]).await;
    assert_eq!(statuses(&last), ["200"], "a request in flight gets its response");
    assert!(last.contains("connection: close"), "{last}");
    drop(busy);
    let served = async {
        loop {
            let mut stream = TcpStream::connect(listening.address).await.unwrap();
            let mut status = [0; 12];
            if stream.write_all(request).await.is_ok()
                && stream.read_exact(&mut status).await.is_ok()
                && status.ends_with(b"200")
            {
                return;
            }
        }
    };
    timeout(TIMEOUT, served).await.expect("closed connections free their slots");
}

#[tokio::test]
async fn a_stopping_listener_refuses_new_connections_while_it_finishes_requests() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let routes = Router::new().route("/take", post(async |_: Payload<BODY_BYTES_MAX>| "taken"));
    let stop = CancellationToken::new();
    let serving = tokio::spawn(serve(listener, routes, HttpLimits::default(), stop.clone()));
    let mut client = TcpStream::connect(address).await.unwrap();
    let head = b"POST /take HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 1\r\n\r\n";
    client.write_all(head).await.unwrap();
    // The response shows that the handler is waiting for the body.
    client.read_u8().await.unwrap();

    stop.cancel();
    let refused = async { while TcpStream::connect(address).await.is_ok() {} };
    timeout(TIMEOUT, refused).await.expect("new connections are refused");
    assert!(!serving.is_finished(), "the client has not sent its body yet");
    client.write_all(b"x").await.unwrap();
    assert!(rest_of(&mut client).await.ends_with("taken"));
}

#[tokio::test]
async fn a_stopping_listener_returns_only_when_a_slow_request_has_finished() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let stop = CancellationToken::new();
    let finished = CancellationToken::new();
    let tokens = (stop.clone(), finished.clone());
    let slow = move || async move {
        tokens.0.cancel();
        tokio::time::sleep(Duration::from_millis(300)).await;
        tokens.1.cancel();
    };
    client.write_all(b"POST /slow HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let limits = HttpLimits { shutdown_grace: Duration::ZERO, ..HttpLimits::default() };
    timeout(TIMEOUT, serve(listener, Router::new().route("/slow", post(slow)), limits, stop)).await.unwrap().unwrap();
    assert!(finished.is_cancelled(), "the process would exit during the request");
}

#[tokio::test]
async fn a_stopping_listener_serves_one_more_request_on_each_open_connection() {
    const REQUEST: &[u8] = b"GET /routed HTTP/1.1\r\nhost: x\r\n\r\n";
    let listening = listening(HttpLimits { shutdown_grace: TIMEOUT * 2, ..HttpLimits::default() }).await;
    let address = listening.address;
    let unused = TcpStream::connect(address).await.unwrap();
    let mut used = TcpStream::connect(address).await.unwrap();
    used.write_all(REQUEST).await.unwrap();
    used.read_u8().await.unwrap();

    drop(listening);
    let refused = async { while TcpStream::connect(address).await.is_ok() {} };
    timeout(TIMEOUT, refused).await.expect("new connections are refused");
    for mut client in [used, unused] {
        client.write_all(REQUEST).await.unwrap();
        let rest = rest_of(&mut client).await;
        assert_eq!(statuses(&rest), ["200"], "{rest}");
        assert!(rest.contains("connection: close"), "{rest}");
    }
}

#[tokio::test]
async fn a_stopping_listener_closes_idle_connections_after_the_grace_period() {
    let listening = listening(HttpLimits { shutdown_grace: SHORT, ..HttpLimits::default() }).await;
    let mut client = TcpStream::connect(listening.address).await.unwrap();
    client.write_all(b"GET /routed HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    client.read_u8().await.unwrap();
    let start = Instant::now();
    drop(listening);
    assert!(rest_of(&mut client).await.ends_with("routed"));
    assert!(start.elapsed() >= SHORT);
}

#[tokio::test]
async fn a_panic_fails_only_its_own_request_in_a_pipeline() {
    let listening = listening(HttpLimits::default()).await;
    let post = |path| format!("POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nx").into_bytes();
    let responses = until_closed(&listening, &[&post("/take"), &post("/panic"), LAST_REQUEST].concat()).await;
    assert_eq!(statuses(&responses), ["200", "500", "200"], "{responses}");
    assert!(responses.contains(r#""kind":"internal""#), "{responses}");
    assert_eq!(responses.matches("x-request-id: ").count(), 3, "{responses}");
}
