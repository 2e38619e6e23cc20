//! Infrequent calls and link handshakes against missing, slow, wrong or broken servers.

use std::{future::Future, time::Duration};

use axum::{Router, extract::Request, routing::get};
use bazaar_protocol::{
    ApiError, ErrorKind,
    api::ErrorBody,
    internal::{ClientHello, Protocol},
};
use bazaar_runtime::{
    ApiFailure, CallError, Caller, HttpLimits,
    link::{Dialer, Hello},
    security::tls::{Connector, Identity},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    join,
    net::{TcpListener, TcpSocket, TcpStream},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The body of each request, encoded from `()`.
const BODY: &[u8] = b"null";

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
        self.caller.post_json(&self.url, &(), TIMEOUT).await
    }

    async fn accept(&self) -> TcpStream {
        in_time(self.listener.accept()).await.unwrap().0
    }

    /// Responds to a call on a new connection.
    async fn call_with_response(&self, reply: &[u8]) -> (Result<u64, CallError>, TcpStream) {
        join!(self.call(), async {
            let mut stream = self.accept().await;
            serve(&mut stream, reply).await;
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

async fn serve(stream: &mut TcpStream, reply: &[u8]) {
    read_request(stream).await;
    stream.write_all(reply).await.unwrap();
}

fn reply(status: u16, headers: &str, body: &[u8]) -> Vec<u8> {
    let head = format!("HTTP/1.1 {status} Status\r\n{headers}content-length: {}\r\n\r\n", body.len());
    [head.as_bytes(), body].concat()
}

/// The name may resolve to another process by the next call.
#[tokio::test]
async fn every_call_opens_a_new_connection() {
    let server = Server::start().await;
    let success = reply(200, "", b"7");
    let (first, _still_open) = server.call_with_response(&success).await;
    let (second, _) = server.call_with_response(&success).await;
    assert_eq!((first, second), (Ok(7), Ok(7)));
}

#[tokio::test]
async fn without_a_listener_a_call_is_refused() {
    // The socket does not listen; it reserves the port so that other tests cannot take it.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    // macOS ignores connections to a port that is only bound, but refuses them on a connected one.
    let peer = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = socket.connect(peer.local_addr().unwrap()).await.unwrap();
    let caller = Caller::new();
    let refused = caller.post_json::<u64>(&caller.url(socket.local_addr().unwrap(), "/"), &(), TIMEOUT).await;
    assert!(matches!(refused, Err(CallError::Refused)), "{refused:?}");
}

/// Callers take a refusal as proof that a process is not running.
#[tokio::test]
async fn an_unreachable_host_has_not_refused() {
    // TCP has no broadcasts, so the kernel fails this without sending anything.
    let unreachable = bazaar_runtime::connection::connect("255.255.255.255:1").await;
    assert!(matches!(unreachable, Err(CallError::Broken(_))), "{unreachable:?}");
}

#[tokio::test]
async fn a_call_without_a_response_times_out() {
    let server = Server::start().await;
    let late = server.caller.post_json::<u64>(&server.url, &(), Duration::from_millis(1)).await;
    assert_eq!(late, Err(CallError::Timeout));
}

#[tokio::test]
async fn invalid_responses_are_errors() {
    for (invalid, reason) in [
        (b"nonsense\r\n\r\n".to_vec(), "invalid HTTP version"),
        (reply(200, "", b"\xff"), "expected value at line 1"),
        (reply(500, "", b"<html>"), "unexpected response with status 500"),
        (reply(302, "location: /\r\n", b""), "unexpected response with status 302"),
    ] {
        let text = String::from_utf8_lossy(&invalid).into_owned();
        let (result, _) = Server::start().await.call_with_response(&invalid).await;
        assert!(matches!(&result, Err(CallError::Broken(why)) if why.contains(reason)), "{text}: {result:?}");
    }
}

#[tokio::test]
async fn the_error_in_a_response_is_returned() {
    let error = ApiError::new(ErrorKind::NotLeader, "replica 3 leads").with_leader(Some(3));
    let body = serde_json::to_vec(&ErrorBody { error: error.clone() }).unwrap();
    let (result, _) = Server::start().await.call_with_response(&reply(421, "", &body)).await;
    assert!(matches!(result, Err(CallError::Api(found)) if found == error));
}

/// Starts a process that accepts links, and returns its address.
async fn replica(id: u64, cluster: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let accept = async move |request: Request| {
        let (response, link) = Hello::<ClientHello>::of(&request, Identity::Replica(id), &cluster.parse().unwrap())?
            .accept(&cluster.parse().unwrap());
        tokio::spawn(async move { link.closed().await });
        Ok::<_, ApiFailure>(response)
    };
    let routes = Router::new().route(ClientHello::PATH, get(accept));
    tokio::spawn(bazaar_runtime::serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
    address
}

#[tokio::test]
async fn a_dialer_leaves_every_wrong_process_and_finds_the_right_one_at_the_same_address() {
    let targets =
        [replica(2, "ours").await, replica(2, "theirs").await, replica(1, "theirs").await, replica(1, "ours").await];
    let server = Server::start().await;
    let address = server.listener.local_addr().unwrap().to_string();
    // Each connection reaches the next process, and the previous one must be closed first.
    tokio::spawn(async move {
        for target in targets {
            let mut target = TcpStream::connect(target).await.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut server.accept().await, &mut target).await;
        }
    });
    let mut dialer = Dialer::new(Connector::default(), Identity::Frontend, Identity::Replica(1), address);
    let mut dial = async || dialer.dial(ClientHello { wants_status: true }, Some(&"ours".parse().unwrap())).await;
    let other_replica = (ErrorKind::NotFound, "this is the address of replica-2");
    for (kind, reason) in [other_replica, other_replica, (ErrorKind::WrongCluster, "cluster theirs")] {
        let error = dial().await.err().unwrap();
        assert!(
            matches!(&error, CallError::Api(error) if error.kind == kind && error.message.contains(reason)),
            "{error}"
        );
    }
    assert_eq!(&**dial().await.unwrap().cluster(), "ours");
}

#[tokio::test]
async fn a_request_that_is_no_upgrade_is_rejected() {
    let caller = Caller::new();
    let url = caller.url(replica(1, "ours").await, ClientHello::PATH);
    let error = caller.get_json::<()>(&url, TIMEOUT).await.unwrap_err();
    assert!(matches!(&error, CallError::Api(error) if error.kind == ErrorKind::InvalidRequest), "{error}");
    assert!(error.to_string().contains("expected an upgrade to"), "{error}");
}
