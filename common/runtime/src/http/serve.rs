//! An HTTP/1.1 server with limits on connections, headers and time, and with a graceful shutdown.

use std::{
    convert::Infallible,
    future::poll_fn,
    io,
    net::SocketAddr,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use hyper::{
    header::{CONNECTION, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc,
};
use tokio_util::{
    sync::CancellationToken,
    task::{AbortOnDropHandle, TaskTracker},
};

use crate::{
    http::{
        connections::Slots,
        fair::{Client, Pool},
        middleware::{HEADER_BYTES_MAX, HttpService},
        write_timeout::StallLimited,
    },
    process::open_files,
    security::{
        audit::{self, Remote},
        cross_site::AllowedHosts,
        tls::{HandshakeError, Listener, Peer, TlsAcceptor},
    },
    telemetry::metrics::{CONNECTIONS, REFUSED_CONNECTIONS},
};

/// How long in-flight requests can take after the shutdown grace period.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff after a failed accept, for example when out of file descriptors, so that the loop does not spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// How many connections beyond a listener's limit may wait for a free slot, or for the response [`OVERLOADED`]. Any
/// further connection is closed without a response.
const WAITING_MAX: usize = 256;
/// How much to drain from a client that keeps sending while its connection closes.
const UNREAD_BYTES_MAX: u64 = 1024 * 1024;
/// How long a client can take to receive the last response before its connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The response to plain HTTP on a TLS listener.
const TLS_REQUIRED: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\n\
cache-control: no-store\r\nconnection: close\r\ncontent-length: 98\r\n\r\n\
{\"error\":{\"code\":400,\"message\":\"this listener requires TLS; use https\",\"kind\":\"invalid_request\"}}\n";
/// The response to a connection that gets no slot. It reports an unknown outcome, because the request is never read and
/// may be a retry of an executed trade.
const OVERLOADED: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nretry-after: 1\r\n\
cache-control: no-store\r\nconnection: close\r\ncontent-length: 107\r\n\r\n\
{\"error\":{\"code\":503,\"message\":\"too many connections; try again\",\"kind\":\"overloaded\",\"outcome\":\"unknown\"}}\n";

/// The limits of a listener.
#[derive(Debug, Clone, Copy)]
pub struct HttpLimits {
    /// Concurrent connections. One address gets at most seven eighths of them.
    pub connections_max: usize,
    /// The TLS handshake timeout.
    pub handshake_timeout: Duration,
    /// The header read timeout and idle timeout. Must be longer than the idle timeout of load balancers (usually 60 s),
    /// or they send requests on a closing connection.
    pub header_read_timeout: Duration,
    /// How long a client can take to read any part of a response.
    pub write_stall_max: Duration,
    /// How long an open connection can still start a request during shutdown. The response tells the client to close
    /// the connection. Zero suits clients that retry.
    pub shutdown_grace: Duration,
}

impl Default for HttpLimits {
    fn default() -> Self {
        Self {
            connections_max: open_files::percent(12).min(4_096),
            handshake_timeout: Duration::from_secs(10),
            header_read_timeout: Duration::from_secs(75),
            write_stall_max: Duration::from_secs(30),
            shutdown_grace: Duration::ZERO,
        }
    }
}

/// Serves requests until `shutdown` and its grace period, then waits up to 5 seconds for those in flight.
pub async fn serve(
    listener: impl Into<Listener>,
    service: impl Into<HttpService>,
    limits: HttpLimits,
    shutdown: CancellationToken,
) -> io::Result<()> {
    accept_boxed(listener.into(), service.into(), limits, shutdown).await
}

/// Runs [`accept`] behind a box. An `async fn` is compiled again in each crate that awaits it. With the box, hyper and
/// the middleware are compiled only once, and together, so that the compiler can inline the steps of a request.
#[inline(never)]
fn accept_boxed(
    listener: Listener,
    service: HttpService,
    limits: HttpLimits,
    shutdown: CancellationToken,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(accept(listener, service, limits, shutdown))
}

/// Accepts connections and serves each one in its own task. After `shutdown`, closes the port and waits a limited time
/// for the open connections.
async fn accept(
    listener: Listener,
    service: HttpService,
    limits: HttpLimits,
    shutdown: CancellationToken,
) -> io::Result<()> {
    // Cancelling this token asks every connection to close after its current request. That happens when the guard below
    // is dropped.
    let close_all = CancellationToken::new();
    let slots = Slots::new(limits.connections_max, close_all.clone());
    let close_all = close_all.drop_guard();
    // This pool limits the connections that are accepted but still wait for a slot.
    let waiting = Pool::new(open_files::percent(5).min(WAITING_MAX));
    let connections = TaskTracker::new();
    loop {
        let accepted = tokio::select! {
            () = shutdown.cancelled() => break,
            accepted = listener.accept() => accepted,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let client = Client::of(&stream);
        // A client that has used up its share waits for one of its own idle connections to close. Waiters are bounded
        // too, because each holds a file descriptor.
        let slot = slots.try_take(&client);
        let place = if slot.is_none() { waiting.try_take_one(&client) } else { None };
        if slot.is_none() && place.is_none() {
            REFUSED_CONNECTIONS.counter().increment(1);
            continue;
        }
        let slots = slots.clone();
        let service = service.clone();
        let shutdown = shutdown.clone();
        let acceptor = listener.acceptor();
        let hosts = listener.hosts().clone();
        connections.spawn(client.scope(async move {
            let slot = if slot.is_some() { slot } else { slots.replace_oldest().await };
            let Some(slot) = slot else { return reject(stream, acceptor).await };
            // The connection has a slot now, so it releases its waiter permit.
            drop(place);
            let server = Server { service, address, hosts, limits, shutdown, closing: slot.closing.clone() };
            serve_connection(stream, acceptor, server).await;
        }));
    }
    // Close the port now. Otherwise new connections would hang until the process exits and then be reset.
    drop(listener);
    connections.close();
    // A connection that looks idle may have a request in flight. Closing it now would fail that request, and the client
    // could not tell whether its trade happened. So busy clients get time to receive 'Connection: close'.
    if !limits.shutdown_grace.is_zero() {
        let _ = tokio::time::timeout(limits.shutdown_grace, connections.wait()).await;
    }
    // Dropping the guard asks all remaining connections to close.
    drop(close_all);
    let drained = tokio::time::timeout(DRAIN_TIMEOUT, connections.wait()).await;
    if drained.is_err() {
        tracing::warn!("closing connections whose requests did not finish within {} s", DRAIN_TIMEOUT.as_secs());
    }
    Ok(())
}

/// A connection, with or without TLS.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Transport for S {}

/// A handler attaches this to a 101 response to take over the connection. The channel receives the connection after the
/// response is sent. We do not use hyper's own upgrades, because they would take the connection away from
/// [`Server::serve`], which needs it after a malformed request.
#[derive(Clone)]
pub(crate) struct Upgrade(pub(crate) mpsc::Sender<Box<dyn Transport>>);

/// The HTTP server for one connection.
struct Server {
    service: HttpService,
    /// The address of the client.
    address: SocketAddr,
    hosts: AllowedHosts,
    limits: HttpLimits,
    shutdown: CancellationToken,
    /// Closes the connection after its current request. Shutdown cancels it too, after its grace period.
    closing: CancellationToken,
}

/// Counts a connection until it is dropped.
struct ConnectionGuard(metrics::Gauge);

impl ConnectionGuard {
    fn new() -> Self {
        let connections = CONNECTIONS.gauge();
        connections.increment(1);
        Self(connections)
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

/// Serves one connection until it closes, with TLS if there is an `acceptor`.
async fn serve_connection(stream: TcpStream, acceptor: Option<TlsAcceptor>, server: Server) {
    let _guard = ConnectionGuard::new();
    // Send small responses immediately. Otherwise Nagle's algorithm and delayed ACKs add 40 ms.
    let _ = stream.set_nodelay(true);
    set_ack_timeout(&stream, server.limits.write_stall_max);
    match acceptor {
        None => server.serve(stream, None).await,
        // Box the large TLS future, so that plaintext connections need less memory.
        Some(acceptor) => Box::pin(serve_tls(stream, acceptor, server)).await,
    }
}

/// Makes Linux close the connection if the client's machine acknowledges no data for `timeout`. Otherwise a dead client
/// would go unnoticed: a response that fits into the socket's buffer blocks no write, and TCP retransmits for 15
/// minutes.
fn set_ack_timeout(stream: &TcpStream, timeout: Duration) {
    #[cfg(target_os = "linux")]
    if let Err(error) = socket2::SockRef::from(stream).set_tcp_user_timeout(Some(timeout)) {
        tracing::debug!(%error, "cannot set TCP_USER_TIMEOUT");
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (stream, timeout);
}

/// Performs the TLS handshake, then serves the connection. A client that speaks plain HTTP is told to use TLS, and a
/// rejected certificate is logged.
async fn serve_tls(stream: TcpStream, acceptor: TlsAcceptor, server: Server) {
    let handshake = acceptor.accept(stream, server.limits.handshake_timeout);
    // There is no request yet, so the shutdown need not wait for the handshake.
    let Some(accepted) = server.closing.clone().run_until_cancelled_owned(handshake).await else {
        return;
    };
    match accepted {
        Ok((stream, peer)) => server.serve(stream, peer).await,
        Err(HandshakeError::Plain(stream)) => respond_and_close(stream, TLS_REQUIRED).await,
        Err(HandshakeError::Failed(error)) if is_about_certificate(&error) => {
            audit::log_refusal(Remote { address: server.address, peer: None }, "TLS handshake", &error.to_string());
        }
        Err(HandshakeError::Failed(error)) => tracing::debug!(%error, "TLS handshake failed"),
    }
}

/// Whether a handshake failed because the client's certificate is missing or rejected.
fn is_about_certificate(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented))
        // Our own handshake code uses this kind for a valid certificate that does not identify a cluster process.
        || error.kind() == io::ErrorKind::PermissionDenied
}

impl Server {
    /// Serves the requests of this connection until it closes, stays idle for too long, or is upgraded to a link.
    /// `peer` is the owner of the client's certificate.
    async fn serve(self, stream: impl Transport, peer: Option<Peer>) {
        let mut stream = StallLimited::new(stream, self.limits.write_stall_max, self.shutdown.clone());
        // The connection must close when it has been idle for too long, or when `closing` is cancelled. A separate task
        // waits for both events, so that the waiting adds no work to each request. hyper's own header timeout would
        // start and cancel a timer for every request.
        let idle = stream.idle_for(self.limits.header_read_timeout);
        let must_close = AbortOnDropHandle::new(tokio::spawn(self.closing.clone().run_until_cancelled_owned(idle)));
        let upgrade = OnceLock::new();
        let result = self.serve_http(&mut stream, peer, must_close, &upgrade).await;
        if let Some(Upgrade(receiver)) = upgrade.get() {
            // Hand the connection to the handler that requested the upgrade. If that handler is no longer waiting,
            // sending fails and the connection is dropped.
            let _ = receiver.try_send(Box::new(stream));
            return;
        }
        let Err(error) = result else { return };
        tracing::debug!(%error, "connection closed early");
        if error.is_parse() {
            // After a malformed request, such as one with an oversized header, the client may still be sending. Drain
            // the socket before closing, so that the client receives the error response.
            drain_and_close(&mut stream).await;
        }
    }

    /// Runs hyper on the connection. Once `must_close` completes, the connection ends after its current response. If a
    /// handler wants to take over the connection, that request is stored in `upgrade`.
    async fn serve_http(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        peer: Option<Peer>,
        must_close: impl Future,
        upgrade: &OnceLock<Upgrade>,
    ) -> hyper::Result<()> {
        let has_request = AtomicBool::new(false);
        // Whether a request has already started during the current poll of the connection.
        let has_had_turn = AtomicBool::new(false);
        let service = service_fn(|request| {
            has_request.store(true, Ordering::Relaxed);
            // hyper would handle many pipelined requests in one poll, starving other connections on the thread. So a
            // connection yields before its second request in the same poll.
            let must_yield = has_had_turn.swap(true, Ordering::Relaxed);
            async move {
                if must_yield {
                    tokio::task::yield_now().await;
                }
                let mut response =
                    self.service.call(request, Remote { address: self.address, peer }, &self.hosts).await;
                if self.shutdown.is_cancelled() {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                if let Some(wanted) = response.extensions().get::<Upgrade>() {
                    upgrade.get_or_init(|| wanted.clone());
                }
                Ok::<_, Infallible>(response)
            }
        });
        let connection = http1::Builder::new()
            .header_read_timeout(None)
            .max_buf_size(HEADER_BYTES_MAX)
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service);
        tokio::pin!(connection);
        let serving = poll_fn(|context| {
            has_had_turn.store(false, Ordering::Relaxed);
            connection.as_mut().poll(context)
        });
        tokio::select! {
            // Poll the connection before `must_close`, so that a request that has already arrived gets a response.
            biased;
            result = serving => result,
            _ = must_close => {
                // Close immediately if no request has arrived yet. A graceful shutdown would wait for the rest of the
                // first header, which the client may never send.
                if !has_request.load(Ordering::Relaxed) {
                    return Ok(());
                }
                // A graceful shutdown closes an idle connection immediately, but first finishes an in-flight response.
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    }
}

/// Rejects a connection when no slot is available.
async fn reject(stream: TcpStream, acceptor: Option<TlsAcceptor>) {
    REFUSED_CONNECTIONS.counter().increment(1);
    // Explain the rejection only without TLS. A client that expects a TLS handshake could not read the response.
    if acceptor.is_none() {
        respond_and_close(stream, OVERLOADED).await;
    }
}

/// Writes a fixed response without parsing the request, and closes the connection.
async fn respond_and_close(mut stream: TcpStream, response: &[u8]) {
    // The outer `Ok` means that the write finished in time, and the inner one that it succeeded.
    if let Ok(Ok(())) = tokio::time::timeout(CLOSE_TIMEOUT, stream.write_all(response)).await {
        drain_and_close(&mut stream).await;
    }
}

/// Closes a connection on which the client may still be sending. Closing it with unread bytes would reset it, and the
/// client would lose the last response.
async fn drain_and_close(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) {
    let drained = async {
        let _ = stream.shutdown().await;
        tokio::io::copy(&mut stream.take(UNREAD_BYTES_MAX), &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, drained).await;
}

#[cfg(test)]
mod tests {
    use axum::{Router, routing::get};
    use bazaar_protocol::{ErrorKind, api::ErrorBody};
    use futures::poll;
    use tokio::{io::duplex, net::TcpListener};

    use super::*;

    fn server(routes: Router) -> Server {
        Server {
            service: routes.into(),
            address: ([127, 0, 0, 1], 1).into(),
            hosts: AllowedHosts::Any,
            limits: HttpLimits::default(),
            shutdown: CancellationToken::new(),
            closing: CancellationToken::new(),
        }
    }

    #[test]
    fn constant_responses_have_the_right_content_length() {
        for (response, kind) in [(OVERLOADED, ErrorKind::Overloaded), (TLS_REQUIRED, ErrorKind::InvalidRequest)] {
            let text = std::str::from_utf8(response).unwrap();
            let (head, body) = text.split_once("\r\n\r\n").unwrap();
            assert!(head.ends_with(&format!("content-length: {}", body.len())), "{}: {text}", body.len());
            assert!(head.contains("\r\ncache-control: no-store\r\n"), "{text}");
            let error: ErrorBody = serde_json::from_str(body).unwrap();
            assert_eq!(error.error.kind, kind);
        }
    }

    #[tokio::test]
    async fn an_accepted_connection_sends_without_delay_and_notices_a_dead_client() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = crate::connection::connect(&listener.local_addr().unwrap().to_string()).await.unwrap();
        assert!(client.nodelay().unwrap());
        let (stream, _) = listener.accept().await.unwrap();
        let socket = socket2::SockRef::from(&stream).try_clone().unwrap();
        drop(client);
        serve_connection(stream, None, server(Router::new())).await;
        assert!(socket.tcp_nodelay().unwrap());
        #[cfg(target_os = "linux")]
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(HttpLimits::default().write_stall_max));
    }

    #[tokio::test]
    async fn a_request_is_served_at_once_but_a_pipeline_lets_other_connections_go_between() {
        let (served, requests) = mpsc::unbounded_channel();
        let routes = Router::new().route("/", get(move || async move { served.send(()).unwrap() }));
        let (mut client, stream) = duplex(16_384);
        let mut serving = Box::pin(server(routes).serve(stream, None));
        for (sent, expected) in [(1, 1), (1, 2), (10, 3)] {
            client.write_all("GET / HTTP/1.1\r\nhost: x\r\n\r\n".repeat(sent).as_bytes()).await.unwrap();
            assert!(poll!(&mut serving).is_pending());
            assert_eq!(requests.len(), expected);
        }
    }

    #[tokio::test]
    async fn a_client_can_finish_sending_a_malformed_request_after_its_response_has_ended() {
        let (mut client, stream) = duplex(4_096);
        let mut serving = Box::pin(server(Router::new()).serve(stream, None));
        client.write_all(b"not HTTP\r\n\r\n").await.unwrap();
        assert!(poll!(&mut serving).is_pending());
        let mut response = String::new();
        assert!(poll!(Box::pin(client.read_to_string(&mut response))).is_ready());
        assert!(response.starts_with("HTTP/1.1 400"), "{response}");
        client.write_all(b"the rest").await.unwrap();
        drop(client);
        serving.await;
    }

    #[tokio::test]
    async fn a_client_gets_the_whole_time_to_send_a_header_and_to_read_a_response() {
        let limit = Duration::from_millis(80);
        for (sent, limits) in [
            ("", HttpLimits { header_read_timeout: limit, ..HttpLimits::default() }),
            ("GET / HTTP/1.1\r\nhost: x\r\n\r\n", HttpLimits { write_stall_max: limit, ..HttpLimits::default() }),
        ] {
            // No response fits into this buffer.
            let (mut client, stream) = duplex(32);
            client.write_all(sent.as_bytes()).await.unwrap();
            let start = std::time::Instant::now();
            Server { limits, ..server(Router::new()) }.serve(stream, None).await;
            assert!(start.elapsed() >= limit, "{sent}");
        }
    }

    #[test]
    fn by_default_a_listener_outwaits_load_balancers_and_the_connect_timeout_of_other_processes() {
        let limits = HttpLimits::default();
        assert!(limits.header_read_timeout > Duration::from_secs(60));
        assert!(limits.handshake_timeout.min(limits.write_stall_max) >= crate::client::CONNECT_TIMEOUT);
    }
}
