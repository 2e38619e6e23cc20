//! Calls between processes: records over HTTP.

pub mod connection;

use std::{
    collections::BTreeMap,
    error::Error,
    fmt::Display,
    io,
    io::ErrorKind::TimedOut,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use axum::http::{HeaderMap, HeaderValue, header};
use bazaar_domain::{Address, ApiError, api::ErrorBody, codec, internal::headers, limits::BODY_BYTES_PER_SECOND_MIN};
use bytes::Buf;
use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use serde::{Serialize, de::DeserializeOwned};
use tokio::net::TcpStream;

use crate::{
    client::connection::{Connection, Response},
    dns,
    security::tls::{Connector, Tls},
    telemetry::{
        request_context::{RequestContext, RequestId},
        traces::TRACEPARENT,
    },
};

/// TCP and TLS take one round trip each. At 200 ms, this leaves time to repeat a lost first packet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The kernel closes a connection whose other host acknowledges nothing for this long.
const SILENT_HOST_TIMEOUT: Duration = Duration::from_secs(6);
/// Well below the idle timeout of the servers, so that no request uses a connection that the server is closing.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// There is no connection. The server did not receive the request.
    #[error("connection refused")]
    Refused,
    /// The TLS handshake failed. The server did not receive the request.
    #[error("TLS handshake failed: {0}")]
    Untrusted(rustls::Error),
    /// The server may have received the request.
    #[error("timeout")]
    Timeout,
    /// The connection failed, or the response is invalid. The server may have received the request.
    #[error("{0}")]
    Broken(String),
    /// The server responded with an error.
    #[error("{0}")]
    Api(ApiError),
}

/// An HTTP client for calls between processes. Clones share its connections.
///
/// A call writes and reads its connection itself. The connection is closed if the call is cancelled.
///
/// The timeout of a call does not cut off a slow transfer. It is extended by the time that the request needs at
/// [`BODY_BYTES_PER_SECOND_MIN`], and starts again as long as parts of the response arrive.
#[derive(Debug, Clone)]
pub struct Caller {
    connections: Arc<Connections>,
    /// Sent with each request.
    headers: HeaderMap,
    client: reqwest::Client,
    public_hosts: Option<Arc<BTreeMap<String, String>>>,
}

impl Caller {
    pub fn new() -> Self {
        Connector::default().caller()
    }

    fn with(connector: Connector, headers: HeaderMap) -> Self {
        let client = connector
            .client_builder()
            .default_headers(headers.clone())
            .tcp_nodelay(true)
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .build()
            .expect("the settings are valid");
        Self {
            connections: Arc::new(Connections { connector, idle: Mutex::default() }),
            headers,
            client,
            public_hosts: None,
        }
    }

    /// For callers outside the cluster's network: [`Self::url`] replaces each of these hosts with its public name.
    #[must_use]
    pub fn with_public_hosts(self, hosts: BTreeMap<String, String>) -> Self {
        Self { public_hosts: Some(Arc::new(hosts)), ..self }
    }

    pub fn url(&self, address: impl Display, path: &str) -> String {
        let scheme = if self.connections.connector.is_on() { "https" } else { "http" };
        if let Some(hosts) = &self.public_hosts
            && let Ok(address) = address.to_string().parse::<Address>()
            && let Some(public) = hosts.get(address.host())
        {
            return format!("{scheme}://{}{path}", Address::new(public, address.port()));
        }
        format!("{scheme}://{address}{path}")
    }

    /// Another client with the same settings, for requests that are not calls.
    pub fn http(&self) -> &reqwest::Client {
        &self.client
    }

    /// Sends a record and receives a record.
    pub async fn post<Q: Serialize, A: DeserializeOwned>(
        &self,
        url: &str,
        body: &Q,
        timeout: Duration,
        id: Option<&RequestId>,
    ) -> Result<A, CallError> {
        self.post_record(None, url, codec::encode(body), timeout, id).await
    }

    /// Like [`Self::post`], but processes of another cluster reject the request.
    pub async fn post_to<Q: Serialize, A: DeserializeOwned>(
        &self,
        cluster: Option<&str>,
        url: &str,
        body: &Q,
        timeout: Duration,
        id: Option<&RequestId>,
    ) -> Result<A, CallError> {
        self.post_record(cluster, url, codec::encode(body), timeout, id).await
    }

    /// Like [`Self::post`], for large records that the caller has encoded on another thread.
    pub async fn post_encoded<A: DeserializeOwned>(
        &self,
        url: &str,
        record: Vec<u8>,
        timeout: Duration,
        id: Option<&RequestId>,
    ) -> Result<A, CallError> {
        self.post_record(None, url, record, timeout, id).await
    }

    async fn post_record<A: DeserializeOwned>(
        &self,
        cluster: Option<&str>,
        url: &str,
        record: Vec<u8>,
        timeout: Duration,
        id: Option<&RequestId>,
    ) -> Result<A, CallError> {
        let mut headers = self.headers.clone();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(codec::RECORD_MEDIA_TYPE));
        headers.insert(header::CONTENT_LENGTH, record.len().into());
        if let Some(id) = id {
            headers.insert(headers::REQUEST_ID, id.0.clone());
        }
        if let Some(cluster) = cluster {
            headers.insert(headers::CLUSTER_ID, HeaderValue::from_str(cluster).map_err(broken)?);
        }
        self.call("POST", url, headers, &record, timeout, |body| codec::decode(body).map_err(broken)).await
    }

    pub async fn get_json<A: DeserializeOwned>(&self, url: &str, timeout: Duration) -> Result<A, CallError> {
        let read = |body: &[u8]| serde_json::from_slice(body).map_err(broken);
        self.call("GET", url, self.headers.clone(), &[], timeout, read).await
    }

    /// Keeps `count` idle connections to `host:port`, so that calls need no handshake. Opens the missing ones, or else
    /// uses the oldest, so it must be called at least `count` times in ten seconds.
    pub async fn keep_open(&self, address: &str, count: usize) {
        let pool = &self.connections;
        let missing = count.saturating_sub(pool.idle().iter().filter(|idle| idle.address == address).count());
        if missing > 0 {
            let opened = join_all((0..missing).map(|_| pool.connect(address))).await;
            opened.into_iter().flatten().for_each(|open| pool.keep(open));
        } else if let Some(mut open) = pool.take(address, count.saturating_sub(1)) {
            let request = format!("GET /livez HTTP/1.1\r\nhost: {address}\r\n\r\n");
            let response = tokio::time::timeout(CONNECT_TIMEOUT, open.connection.exchange(request.as_bytes())).await;
            if matches!(response, Ok(Ok(Response { keep_alive: true, .. }))) {
                pool.keep(open);
            }
        }
    }

    /// Closes the idle connections to `host:port`.
    pub fn close_idle(&self, address: &str) {
        self.connections.idle().retain(|idle| idle.address != address);
    }

    /// Sends a request. `read` reads the body of a successful response.
    async fn call<A>(
        &self,
        method: &str,
        url: &str,
        mut headers: HeaderMap,
        body: &[u8],
        timeout: Duration,
        read: impl FnOnce(&[u8]) -> Result<A, CallError>,
    ) -> Result<A, CallError> {
        let target = url.split_once("://").map_or(url, |(_, target)| target);
        let (address, path) = target.split_at(target.find('/').unwrap_or(target.len()));
        if let Some(trace) = RequestContext::current_trace() {
            headers.insert(TRACEPARENT, HeaderValue::from_str(&trace.header()).map_err(broken)?);
        }
        let mut head = format!("{method} {path} HTTP/1.1\r\nhost: {address}\r\n").into_bytes();
        for (name, value) in &headers {
            head.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].into_iter().flatten());
        }
        head.extend(b"\r\n");
        let has_progress = AtomicBool::new(false);
        let progress = || has_progress.store(true, Ordering::Relaxed);
        let mut exchanging = pin!(async {
            let mut open = self.connections.open(address).await?;
            let response = open.connection.exchange_with_progress(head.chain(body), progress).await;
            let response = response.map_err(|error| CallError::of(&error, error.kind() == TimedOut, false))?;
            let result =
                if (200..300).contains(&response.status) { read(response.body) } else { Err(api_error(&response)) };
            if response.keep_alive {
                self.connections.keep(open);
            }
            result
        });
        // The progress of the request cannot be seen from here: buffers of the kernel or of a proxy take it at once.
        let mut limit = timeout + Duration::from_secs_f64(body.len() as f64 / BODY_BYTES_PER_SECOND_MIN as f64);
        loop {
            match tokio::time::timeout(limit, &mut exchanging).await {
                Ok(result) => return result,
                Err(_) if has_progress.swap(false, Ordering::Relaxed) => limit = timeout,
                Err(_) => return Err(CallError::Timeout),
            }
        }
    }
}

impl Tls {
    /// An HTTP client for calls between processes, with the certificate of this process.
    pub fn caller(&self) -> Caller {
        self.connector().caller()
    }
}

impl Connector {
    /// An HTTP client that opens its connections with this connector.
    pub fn caller(&self) -> Caller {
        self.caller_with(HeaderMap::new())
    }

    /// An HTTP client that sends these headers with each request.
    pub fn caller_with(&self, headers: HeaderMap) -> Caller {
        Caller::with(self.clone(), headers)
    }
}

impl Default for Caller {
    fn default() -> Self {
        Self::new()
    }
}

fn broken(error: impl Display) -> CallError {
    CallError::Broken(error.to_string())
}

fn api_error(response: &Response<'_>) -> CallError {
    match serde_json::from_slice::<ErrorBody>(response.body) {
        Ok(body) => CallError::Api(body.error),
        Err(_) => CallError::Broken(format!("unexpected response with status {}", response.status)),
    }
}

#[derive(Debug)]
struct Connections {
    connector: Connector,
    /// The most recently used last. There are never more than there were calls at the same time, plus those that
    /// [`Caller::keep_open`] adds.
    idle: Mutex<Vec<OpenConnection>>,
}

#[derive(Debug)]
struct OpenConnection {
    address: String,
    connection: Connection,
    used_at: Instant,
}

impl Connections {
    /// Returns an idle connection, or opens one.
    async fn open(&self, address: &str) -> Result<OpenConnection, CallError> {
        match self.take(address, 0) {
            Some(idle) => Ok(idle),
            None => self.connect(address).await,
        }
    }

    async fn connect(&self, address: &str) -> Result<OpenConnection, CallError> {
        let connecting = async {
            let host: Address = address.parse().map_err(io::Error::other)?;
            let stream = dns::connect(address).await?;
            stream.set_nodelay(true)?;
            if let Err(error) = detect_silent_host(&stream) {
                tracing::debug!(%error, "cannot turn on TCP keepalive");
            }
            self.connector.to_host(stream, host.host()).await
        };
        match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(Ok(stream)) => Ok(OpenConnection {
                address: address.to_owned(),
                connection: Connection::over(stream),
                used_at: Instant::now(),
            }),
            Ok(Err(error)) => Err(CallError::of(&error, error.kind() == TimedOut, true)),
            Err(_) => Err(CallError::Timeout),
        }
    }

    /// Takes the most recently used connection after skipping `skip` of them.
    fn take(&self, address: &str, skip: usize) -> Option<OpenConnection> {
        let mut idle = self.idle();
        loop {
            let position = (0..idle.len()).rev().filter(|position| idle[*position].address == address).nth(skip)?;
            let mut found = idle.remove(position);
            if found.connection.is_open() {
                return Some(found);
            }
        }
    }

    fn keep(&self, mut open: OpenConnection) {
        open.connection.shrink();
        open.used_at = Instant::now();
        self.idle().push(open);
    }

    /// Closes connections that were idle for too long.
    fn idle(&self) -> MutexGuard<'_, Vec<OpenConnection>> {
        let mut idle = self.idle.lock();
        let expired = idle.partition_point(|idle| idle.used_at.elapsed() >= POOL_IDLE_TIMEOUT);
        idle.drain(..expired);
        idle
    }
}

/// Without this, a large request to a dead host would use up its whole extended timeout.
fn detect_silent_host(stream: &TcpStream) -> io::Result<()> {
    let (socket, interval) = (socket2::SockRef::from(stream), SILENT_HOST_TIMEOUT / 3);
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(SILENT_HOST_TIMEOUT))?;
    socket.set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(interval).with_interval(interval))
}

impl CallError {
    fn of(error: &(dyn Error + 'static), is_timeout: bool, is_connect: bool) -> Self {
        if let Some(reason) = tls_error(error).filter(|reason| is_connect || rejects_certificate(reason)) {
            Self::Untrusted(reason.clone())
        } else if is_timeout {
            // Even if there was no connection: "timeout" is more helpful than "refused".
            Self::Timeout
        } else if is_connect {
            Self::Refused
        } else {
            let mut cause = error;
            while let Some(source) = cause.source() {
                cause = source;
            }
            Self::Broken(cause.to_string())
        }
    }
}

impl From<reqwest::Error> for CallError {
    fn from(error: reqwest::Error) -> Self {
        Self::of(&error, error.is_timeout(), error.is_connect())
    }
}

/// Whether the server rejected the client's certificate. In TLS 1.3 the client learns this only after it has sent the
/// request, which the server does not read.
fn rejects_certificate(error: &rustls::Error) -> bool {
    use rustls::AlertDescription as Alert;
    let rustls::Error::AlertReceived(alert) = error else { return false };
    matches!(
        alert,
        Alert::CertificateRequired
            | Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnknownCA
            // The signature does not fit, because another authority of the same name has made it.
            | Alert::DecryptError
    )
}

/// Finds the TLS error among the causes.
fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        // The source of an I/O error skips the error that it wraps.
        let wrapped = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        let found = error.downcast_ref::<rustls::Error>();
        if let Some(found) = found.or_else(|| wrapped?.downcast_ref()) {
            return Some(found);
        }
        cause = match wrapped {
            Some(wrapped) => Some(wrapped),
            None => error.source(),
        };
    }
    None
}
