use std::time::Duration;

use axum::response::IntoResponse;
use tokio::io::{DuplexStream, duplex};

use super::*;

/// Answers `/ok` with the method and the body. Panics if the body is `fault`. Waits for bodies of up to `MAX` bytes.
#[derive(Clone)]
struct Echo<const MAX: usize = 0>;

impl<const MAX: usize> FastPath for Echo<MAX> {
    const PARTIAL_BODY_BYTES_MAX: usize = MAX;
    type Request = String;

    fn read(&self, head: &Head<'_>, body: &[u8]) -> Option<String> {
        (head.target == "/ok").then(|| format!("{:?} {}", head.method, String::from_utf8_lossy(body)))
    }

    async fn answer(&self, request: String, _id: &RequestId) -> Response {
        assert_ne!(request, "Post fault", "requested by the test");
        request.into_response()
    }
}

const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends all bytes at once. Returns the responses and why the connection left the fast path.
async fn exchange(bytes: &[u8]) -> (String, Outcome) {
    let (mut client, mut server): (DuplexStream, _) = duplex(64 * 1024);
    client.write_all(bytes).await.unwrap();
    client.shutdown().await.unwrap();
    let outcome = serve(&mut server, &Echo::<0>, TIMEOUT, TIMEOUT, &CancellationToken::new()).await.unwrap();
    drop(server);
    let mut answers = String::new();
    client.read_to_string(&mut answers).await.unwrap();
    (answers, outcome)
}

fn get(headers: &str) -> Vec<u8> {
    format!("GET /ok HTTP/1.1\r\nhost: x\r\n{headers}\r\n").into_bytes()
}

#[tokio::test]
async fn pipelined_requests_are_answered_in_order() {
    let post = b"POST /ok HTTP/1.1\r\nHost: x\r\nContent-Length: 4\r\nX-Request-Id: mine\r\n\r\nbody";
    let (answers, outcome) = exchange(&[&get("Connection: keep-alive\r\n")[..], post].concat()).await;
    assert_eq!(outcome, Outcome::Closed);
    let bodies: Vec<&str> = answers.split("HTTP/1.1 200 OK\r\n").skip(1).collect();
    assert_eq!(bodies.len(), 2, "{answers}");
    assert!(bodies[0].ends_with("\r\n\r\nGet ") && bodies[0].contains("content-length: 4\r\n"), "{answers}");
    assert!(bodies[1].ends_with("\r\n\r\nPost body") && bodies[1].contains("x-request-id: mine\r\n"), "{answers}");
}

#[tokio::test]
async fn other_requests_go_to_the_server_with_all_their_bytes() {
    let long = "a".repeat(200);
    let cases = [
        "GET /other HTTP/1.1\r\nhost: x\r\n\r\n".to_owned(),
        "GET /ok HTTP/1.0\r\nhost: x\r\n\r\n".into(),
        "GET /ok HTTP/1.1\r\n\r\n".into(),
        "GET /ok HTTP/1.1\r\nhost: x\r\nhost: y\r\n\r\n".into(),
        "GET /ok HTTP/1.1\r\nhost: x/y\r\n\r\n".into(),
        "GET /ok HTTP/1.1\r\nhost: x\r\n".into(),
        "PUT /ok HTTP/1.1\r\nhost: x\r\n\r\n".into(),
        "nonsense\r\n\r\n".into(),
        "POST /ok HTTP/1.1\r\nhost: x\r\n\r\n".into(),
        "POST /ok HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\nfour".into(),
        "POST /ok HTTP/1.1\r\nhost: x\r\ncontent-length: 4\r\ncontent-length: 4\r\n\r\nfour".into(),
        "POST /ok HTTP/1.1\r\nhost: x\r\ncontent-length: +4\r\n\r\nfour".into(),
        "POST /ok HTTP/1.1\r\nhost: x\r\ncontent-length: 18446744073709551615\r\n\r\nfour".into(),
    ];
    let headers = [
        "accept: application/problem+json".to_owned(),
        "connection: close".into(),
        "expect: 100-continue".into(),
        "if-none-match: *".into(),
        "transfer-encoding: chunked".into(),
        "content-length: 0".into(),
        "content-encoding: gzip".into(),
        format!("x-request-id: {long}"),
        "x-request-id:".into(),
        "x-request-id: a\r\nx-request-id: b".into(),
        "origin: http://x".into(),
        "x-unknown: 1".into(),
    ];
    let headers = headers.iter().map(|header| String::from_utf8(get(&format!("{header}\r\n"))).unwrap());
    for case in cases.into_iter().chain(headers) {
        let (answers, outcome) = exchange(case.as_bytes()).await;
        assert_eq!((answers.as_str(), outcome), ("", Outcome::ForServer(case.clone().into_bytes())), "{case}");
    }
}

#[tokio::test]
async fn the_rest_of_a_body_can_follow_if_the_listener_allows_it() {
    let request = b"POST /ok HTTP/1.1\r\nhost: x\r\ncontent-length: 10000\r\n\r\n".to_vec();
    let request = [request, vec![b'a'; 10_000]].concat();
    // The server reads the rest in pieces of this size.
    let (mut client, mut server) = duplex(1_000);
    let served = async {
        let served = serve(&mut server, &Echo::<10_000>, TIMEOUT, TIMEOUT, &CancellationToken::new()).await;
        drop(server);
        served.unwrap()
    };
    let sending = async {
        client.write_all(&request).await.unwrap();
        client.write_all(&request[..100]).await.unwrap();
        client.shutdown().await.unwrap();
        let mut answers = String::new();
        client.read_to_string(&mut answers).await.unwrap();
        answers
    };
    let (outcome, answers) = tokio::join!(served, sending);
    assert!(answers.contains("content-length: 10005\r\n"), "{answers}");
    assert_eq!(outcome, Outcome::ForServer(request[..100].to_vec()), "the HTTP server reports an incomplete body");
    let outcome = {
        let (mut client, mut server) = duplex(20_000);
        client.write_all(&request[..100]).await.unwrap();
        serve(&mut server, &Echo::<9_999>, TIMEOUT, TIMEOUT, &CancellationToken::new()).await.unwrap()
    };
    assert_eq!(outcome, Outcome::ForServer(request[..100].to_vec()), "the body is too large");
}

#[tokio::test]
async fn a_client_that_reads_slowly_gets_a_large_response() {
    const PIECES: usize = 25;
    const BODY_BYTES: usize = PIECES * BUFFER_BYTES_KEPT;
    let write_timeout = Duration::from_secs(2);
    let request = format!("POST /ok HTTP/1.1\r\nhost: x\r\ncontent-length: {BODY_BYTES}\r\n\r\n").into_bytes();
    let (mut client, mut server) = duplex(BUFFER_BYTES_KEPT);
    let serving = async {
        let served = serve(&mut server, &Echo::<BODY_BYTES>, TIMEOUT, write_timeout, &CancellationToken::new()).await;
        drop(server);
        served
    };
    let reading = async {
        client.write_all(&[request, vec![b'a'; BODY_BYTES]].concat()).await.unwrap();
        client.shutdown().await.unwrap();
        let mut piece = vec![0; BUFFER_BYTES_KEPT];
        let mut received = 0;
        while let Ok(bytes @ 1..) = client.read(&mut piece).await {
            received += bytes;
            // All pauses together are longer than the timeout.
            tokio::time::sleep(write_timeout / 20).await;
        }
        received
    };
    let (served, received) = tokio::join!(serving, reading);
    assert_eq!(served.unwrap(), Outcome::Closed);
    assert!(received > BODY_BYTES, "{received} of {BODY_BYTES} bytes");
}

#[tokio::test]
async fn common_headers_are_accepted() {
    for header in [
        "User-Agent: curl/8",
        "Accept: */*",
        "accept: application/json",
        "Accept-Encoding: gzip, deflate",
        "Connection: Keep-Alive",
        "content-type: application/json",
        "Idempotency-Key: k",
    ] {
        let (answers, outcome) = exchange(&get(&format!("{header}\r\n"))).await;
        assert_eq!((answers.matches("HTTP/1.1 200 OK").count(), outcome), (1, Outcome::Closed), "{header}");
    }
}

#[tokio::test]
async fn a_panic_is_answered_and_the_connection_stays_open() {
    let fault = b"POST /ok HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\nfault";
    let (answers, outcome) = exchange(&[&fault[..], &get("")].concat()).await;
    assert_eq!(outcome, Outcome::Closed);
    assert!(answers.starts_with("HTTP/1.1 500 Internal Server Error\r\n"), "{answers}");
    assert!(answers.contains(r#""kind":"internal""#) && answers.contains("HTTP/1.1 200 OK"), "{answers}");
}

#[tokio::test]
async fn answered_requests_do_not_go_to_the_server() {
    let unusual = get("x-unknown: 1\r\n");
    let (answers, outcome) = exchange(&[&get("")[..], &unusual].concat()).await;
    assert_eq!(answers.matches("HTTP/1.1 200").count(), 1);
    assert_eq!(outcome, Outcome::ForServer(unusual));
}

#[tokio::test]
async fn a_shutdown_closes_idle_connections_and_announces_the_last_response() {
    let stop = CancellationToken::new();
    stop.cancel();
    let (mut client, mut server) = duplex(1024);
    assert_eq!(serve(&mut server, &Echo::<0>, TIMEOUT, TIMEOUT, &stop).await.unwrap(), Outcome::Closed);
    client.write_all(&get("")).await.unwrap();
    assert_eq!(serve(&mut server, &Echo::<0>, TIMEOUT, TIMEOUT, &stop).await.unwrap(), Outcome::Closed);
    drop(server);
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.unwrap();
    assert!(answer.contains("\r\nconnection: close\r\n"), "{answer}");
}

#[tokio::test]
async fn an_idle_connection_is_closed() {
    let (_client, mut server) = duplex(1024);
    let outcome =
        serve(&mut server, &Echo::<0>, Duration::from_millis(1), TIMEOUT, &CancellationToken::new()).await.unwrap();
    assert_eq!(outcome, Outcome::Closed);
}
