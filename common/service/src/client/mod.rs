//! Calls between processes: records over HTTP.

pub mod connection;

use std::{
    error::Error,
    fmt::Display,
    io,
    io::ErrorKind::TimedOut,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::http::{HeaderMap, HeaderValue, header};
use bazaar_domain::{Address, ApiError, api::ErrorBody, codec, internal::headers};
use bytes::Buf;
use parking_lot::{Mutex, MutexGuard};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    client::connection::{Connection, Response},
    dns,
    security::tls::{Connector, Tls},
    telemetry::{
        request_context::{RequestContext, RequestId},
        traces::TRACEPARENT,
    },
};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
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
#[derive(Debug, Clone)]
pub struct Caller {
    connections: Arc<Connections>,
    /// Sent with each request.
    headers: HeaderMap,
    client: reqwest::Client,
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
        Self { connections: Arc::new(Connections { connector, idle: Mutex::default() }), headers, client }
    }

    pub fn url(&self, address: impl Display, path: &str) -> String {
        let scheme = if self.connections.connector.is_on() { "https" } else { "http" };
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
        let exchanging = async {
            let mut open = self.connections.open(address).await?;
            let response = open.connection.exchange(head.chain(body)).await;
            let response = response.map_err(|error| CallError::of(&error, error.kind() == TimedOut, false))?;
            let result =
                if (200..300).contains(&response.status) { read(response.body) } else { Err(api_error(&response)) };
            if response.keep_alive {
                self.connections.keep(open);
            }
            result
        };
        tokio::time::timeout(timeout, exchanging).await.unwrap_or(Err(CallError::Timeout))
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
    /// The most recently used last. There are never more than there were calls at the same time.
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
        if let Some(idle) = self.take(address) {
            return Ok(idle);
        }
        let connecting = async {
            let host: Address = address.parse().map_err(io::Error::other)?;
            let stream = dns::connect(address).await?;
            stream.set_nodelay(true)?;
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

    fn take(&self, address: &str) -> Option<OpenConnection> {
        let mut idle = self.idle();
        loop {
            let position = idle.iter().rposition(|idle| idle.address == address)?;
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
