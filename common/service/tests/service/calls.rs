//! Calls over connections that close, and calls whose answer is late, invalid or an error.

use std::{future::Future, time::Duration};

use bazaar_domain::{ApiError, ErrorKind, api::ErrorBody, codec};
use bazaar_service::{CallError, Caller, RequestId};
use futures::FutureExt;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    join,
    net::{TcpListener, TcpStream},
    time::timeout,
};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The body of each request, encoded from `()`.
const BODY: &[u8] = b"\x01";

/// A server whose connections are handled by the test.
struct Server {
    listener: TcpListener,
    caller: Caller,
    url: String,
}

impl Server {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let caller = Caller::new();
        let url = caller.url(listener.local_addr().unwrap(), "/path?query");
        Self { listener, caller, url }
    }

    async fn call(&self) -> Result<u64, CallError> {
        self.caller.post(&self.url, &(), TIMEOUT, None).await
    }

    async fn accept(&self) -> TcpStream {
        in_time(self.listener.accept()).await.unwrap().0
    }

    /// Answers a call on a new connection.
    async fn call_answered(&self, answer: &[u8]) -> (Result<u64, CallError>, TcpStream) {
        join!(self.call(), async {
            let mut stream = self.accept().await;
            serve(&mut stream, answer).await;
            stream
        })
    }
}

async fn in_time<F: Future>(work: F) -> F::Output {
    timeout(TIMEOUT, work).await.expect("the test is not stuck")
}

/// Reads a request and returns its head.
async fn read_request(stream: &mut TcpStream) -> String {
    let mut request = Vec::new();
    while !request.ends_with(&[b"\r\n\r\n", BODY].concat()) {
        assert_ne!(in_time(stream.read_buf(&mut request)).await.unwrap(), 0, "the request is incomplete");
    }
    String::from_utf8(request).unwrap()
}

async fn serve(stream: &mut TcpStream, answer: &[u8]) {
    read_request(stream).await;
    stream.write_all(answer).await.unwrap();
}

fn answer(status: u16, headers: &str, body: &[u8]) -> Vec<u8> {
    let head = format!("HTTP/1.1 {status} Status\r\n{headers}content-length: {}\r\n\r\n", body.len());
    [head.as_bytes(), body].concat()
}

fn success() -> Vec<u8> {
    answer(200, "", &codec::encode(&7_u64))
}

#[tokio::test]
async fn a_connection_is_used_again_until_the_server_closes_it() {
    let (server, success) = (Server::start().await, success());
    let (first, mut stream) = server.call_answered(&success).await;
    let (second, ()) = join!(server.call(), serve(&mut stream, &success));
    assert!(matches!((first, second), (Ok(7), Ok(7))));
    drop(stream);
    // The runtime learns between two tasks that a connection has closed.
    tokio::task::yield_now().await;
    assert!(matches!(server.call_answered(&success).await.0, Ok(7)), "the call uses a new connection");
}

#[tokio::test]
async fn a_connection_is_not_used_again_after_the_server_announced_its_end_or_sent_too_much() {
    for answer in [answer(200, "Connection: close\r\n", &codec::encode(&7_u64)), [&success()[..], b"HTTP"].concat()] {
        let server = Server::start().await;
        let (first, _still_open) = server.call_answered(&answer).await;
        let (second, _) = server.call_answered(&success()).await;
        assert!(matches!((first, second), (Ok(7), Ok(7))));
    }
}

#[tokio::test]
async fn a_request_that_the_server_may_have_received_is_not_sent_again() {
    let server = Server::start().await;
    let (_, mut stream) = server.call_answered(&success()).await;
    let closing = async {
        read_request(&mut stream).await;
        drop(stream);
    };
    let (result, ()) = join!(server.call(), closing);
    assert!(matches!(&result, Err(CallError::Broken(_))), "{result:?}");
    assert!(server.listener.accept().now_or_never().is_none(), "there is no second attempt");
}

#[tokio::test]
async fn without_a_listener_a_call_is_refused() {
    let server = Server::start().await;
    drop(server.listener);
    let refused = server.caller.post::<_, u64>(&server.url, &(), TIMEOUT, None).await;
    assert!(matches!(refused, Err(CallError::Refused)), "{refused:?}");
}

#[tokio::test]
async fn a_cancelled_call_closes_its_connection() {
    let server = Server::start().await;
    let (_, mut stream) = server.call_answered(&success()).await;
    tokio::select! {
        result = server.call() => panic!("nobody answered, but the result is {result:?}"),
        _ = read_request(&mut stream) => {}
    }
    assert_eq!(in_time(stream.read(&mut [0])).await.unwrap(), 0, "the connection is closed");
    let late = server.caller.post::<_, u64>(&server.url, &(), Duration::from_millis(1), None).await;
    assert!(matches!(late, Err(CallError::Timeout)), "{late:?}");
    let mut stream = server.accept().await;
    in_time(stream.read_to_end(&mut Vec::new())).await.unwrap();
}

#[tokio::test]
async fn invalid_answers_are_errors() {
    for invalid in [
        b"HTTP/1.1 200 OK\r\n\r\n\x01\x07".to_vec(),
        b"HTTP/1.1 200 OK\r\ncontent-length: 17000000\r\n\r\n".to_vec(),
        b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\n\x01\x07\r\n0\r\n\r\n".to_vec(),
        b"nonsense\r\n\r\n".to_vec(),
        answer(200, "", b"\xff"),
        answer(500, "", b"<html>"),
        answer(302, "location: /\r\n", b""),
    ] {
        let text = String::from_utf8_lossy(&invalid).into_owned();
        let (result, _) = Server::start().await.call_answered(&invalid).await;
        assert!(matches!(result, Err(CallError::Broken(_))), "{text}: {result:?}");
    }
}

#[tokio::test]
async fn the_error_in_an_answer_is_returned() {
    let error = ApiError::new(ErrorKind::NotLeader, "replica 3 leads").with_leader(Some(3));
    let body = serde_json::to_vec(&ErrorBody { error: error.clone() }).unwrap();
    let (result, _) = Server::start().await.call_answered(&answer(421, "", &body)).await;
    assert!(matches!(result, Err(CallError::Api(found)) if found == error));
}

#[tokio::test]
async fn a_request_has_the_id_and_the_cluster() {
    let server = Server::start().await;
    let id = RequestId::fresh();
    let calling = server.caller.post_to::<_, u64>(Some("c1"), &server.url, &(), TIMEOUT, Some(&id));
    let (_, request) = join!(calling, async {
        let mut stream = server.accept().await;
        read_request(&mut stream).await
    });
    assert!(request.starts_with("POST /path?query HTTP/1.1\r\nhost: 127.0.0.1:"), "{request}");
    for line in [&format!("x-request-id: {}", id.as_str()), "x-cluster-id: c1", "content-length: 1"] {
        assert!(request.contains(&format!("\r\n{line}\r\n")), "{request}");
    }
    let injected = server.caller.post_to::<_, u64>(Some("c1\r\nx: y"), &server.url, &(), TIMEOUT, None).await;
    assert!(matches!(injected, Err(CallError::Broken(_))));
}

#[tokio::test]
async fn a_response_that_keeps_arriving_outlasts_the_timeout() {
    let server = Server::start().await;
    let (text, limit) = ("x".repeat(150), Duration::from_secs(1));
    let (result, ()) = join!(server.caller.post::<_, String>(&server.url, &(), limit, None), async {
        let (mut stream, response) = (server.accept().await, answer(200, "", &codec::encode(&text)));
        let (head, body) = response.split_at(response.len() - text.len());
        serve(&mut stream, head).await;
        for byte in body {
            tokio::time::sleep(limit / 100).await;
            stream.write_u8(*byte).await.unwrap();
        }
    });
    assert_eq!(result.unwrap(), text);
}

#[tokio::test]
async fn a_large_request_gets_more_time() {
    let server = Server::start().await;
    let (large, limit) = ("x".repeat(500_000), Duration::from_millis(1));
    let (result, ()) = join!(server.caller.post::<_, u64>(&server.url, &large, limit, None), async {
        let mut stream = server.accept().await;
        tokio::time::sleep(limit * 50).await;
        stream.write_all(&answer(200, "connection: close\r\n", &codec::encode(&7_u64))).await.unwrap();
        let _ = in_time(stream.read_to_end(&mut Vec::new())).await;
    });
    assert!(matches!(result, Ok(7)), "{result:?}");
}

#[tokio::test]
async fn a_call_uses_a_spare_connection() {
    let (server, success) = (Server::start().await, success());
    let address = server.listener.local_addr().unwrap().to_string();
    let ((), mut spare) = join!(server.caller.keep_open(&address, 1), server.accept());
    join!(server.caller.keep_open(&address, 1), async {
        assert!(in_time(spare.read(&mut [0; 256])).await.unwrap() > 0);
        spare.write_all(&success).await.unwrap();
    });
    assert!(matches!(join!(server.call(), serve(&mut spare, &success)).0, Ok(7)));
}
