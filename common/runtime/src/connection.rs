//! A single HTTP connection, for links and for load generators. Both need a dedicated connection instead of a pool.
//!
//! It connects with hyper-util's connector, as reqwest does. That tries all addresses of a name, and does not wait for a
//! silent IPv6 address before it tries IPv4 (Happy Eyeballs, RFC 8305).

use std::{error::Error, io, iter, net::IpAddr};

use axum::http::{Request, Response, Uri};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    body::Incoming,
    client::conn::http1::{self, SendRequest},
};
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use tokio::{net::TcpStream, time::timeout};
use tokio_util::task::AbortOnDropHandle;
use tower_service::Service;

use crate::{
    client::{CONNECT_TIMEOUT, CallError},
    dns::Resolver,
    security::tls::Connector,
};

/// The maximum response body size, enough for a full batch with the longest error messages, or for a list of all
/// stocks.
const BODY_BYTES_MAX: usize = 64 * 1024 * 1024;

/// One HTTP/1.1 connection to a server. Dropping this value closes the connection, unless it was upgraded to a link.
#[derive(Debug)]
pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    /// Reads and writes the socket. `None` after a failure.
    task: Option<AbortOnDropHandle<hyper::Result<()>>>,
    /// The connection's local address.
    pub local_ip: IpAddr,
}

impl Connection {
    /// Connects to `host:port`. With TLS, the server's certificate must contain `server_name`.
    ///
    /// # Errors
    /// [`CallError::Refused`] only if the host is up and nothing listens on the port.
    pub async fn open(connector: &Connector, address: &str, server_name: &str) -> Result<Self, CallError> {
        let stream = connect(address).await?;
        let local_ip = stream.local_addr().map_err(|error| connect_error(&error))?.ip();
        let secured = timeout(CONNECT_TIMEOUT, connector.to_host(stream, server_name)).await;
        let stream = secured.map_err(|_| CallError::Timeout)?.map_err(|error| connect_error(&error))?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let task = AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades()));
        Ok(Self { sender, task: Some(task), local_ip })
    }

    /// Sends a request and returns once the response head arrives.
    pub(crate) async fn send(&mut self, request: Request<Bytes>) -> Result<Response<Incoming>, CallError> {
        let sending = async {
            self.sender.ready().await?;
            self.sender.send_request(request.map(Full::new)).await
        };
        let error = match sending.await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        // hyper may report only that the connection closed, for example after the server rejected our certificate. The
        // task that drives the connection ends with the real cause, so we return that error.
        if (error.is_canceled() || error.is_closed())
            && let Some(task) = self.task.take()
            && let Ok(Err(cause)) = task.await
        {
            return Err(cause.into());
        }
        Err(error.into())
    }

    /// Sends a request, which must have the `Host` header, and reads the whole response. There is no timeout.
    pub async fn exchange(&mut self, request: Request<Bytes>) -> Result<Response<Bytes>, CallError> {
        let (head, body) = self.send(request).await?.into_parts();
        Ok(Response::from_parts(head, read_body(body, BODY_BYTES_MAX).await?))
    }
}

/// Reads a whole response body. Fails if it is longer than `bytes_max`.
pub(crate) async fn read_body(body: Incoming, bytes_max: usize) -> Result<Bytes, CallError> {
    let collected = Limited::new(body, bytes_max).collect().await;
    // The two flags mean: not a timeout, not a connect error.
    Ok(collected.map_err(|error| CallError::of(&*error, false, false))?.to_bytes())
}

/// Opens a TCP connection to `host:port`.
pub async fn connect(address: &str) -> Result<TcpStream, CallError> {
    let invalid = |error| CallError::Broken(format!("invalid address '{address}': {error}"));
    let uri = Uri::builder().scheme("http").authority(address).path_and_query("/").build().map_err(invalid)?;
    let mut connector = HttpConnector::new_with_resolver(Resolver);
    // Send small messages immediately. Otherwise Nagle's algorithm and delayed ACKs add 40 ms.
    connector.set_nodelay(true);
    // The connector divides its timeout among the host's addresses of one family (IPv4 or IPv6). The second timeout,
    // around the whole call, also covers the DNS lookup.
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let connected = timeout(CONNECT_TIMEOUT, connector.call(uri)).await.map_err(|_| CallError::Timeout)?;
    Ok(connected.map_err(|error| connect_error(&error))?.into_inner())
}

/// Classifies a connect error. The result is `Refused` only if the remote host actively refused the connection, because
/// callers then assume that the process is not running.
fn connect_error(error: &(dyn Error + 'static)) -> CallError {
    let mut causes = iter::successors(Some(error), |error| (*error).source());
    match causes.find_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused) => CallError::Refused,
        Some(io::ErrorKind::TimedOut) => CallError::Timeout,
        // The flags are `is_timeout` and `is_connect`. With `is_connect`, a TLS error becomes `Untrusted`, but any
        // other error becomes `Refused`. An unknown name or an unreachable host does not prove that the process is
        // down, so we classify such an error again without the flag, which yields `Broken`.
        _ => match CallError::of(error, false, true) {
            CallError::Refused => CallError::of(error, false, false),
            other => other,
        },
    }
}

impl From<hyper::Error> for CallError {
    fn from(error: hyper::Error) -> Self {
        if error.is_parse() {
            return Self::Broken("the response is not HTTP; check that both sides have the same [tls]".into());
        }
        // The two flags mean: not a timeout, not a connect error.
        Self::of(&error, false, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_active_refusal_shows_that_a_process_is_down() {
        for (kind, expected) in [
            (io::ErrorKind::ConnectionRefused, CallError::Refused),
            (io::ErrorKind::TimedOut, CallError::Timeout),
            (io::ErrorKind::HostUnreachable, CallError::Broken("why".into())),
        ] {
            assert_eq!(connect_error(&io::Error::new(kind, "why")), expected);
        }
    }
}
