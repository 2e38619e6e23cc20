//! A listener with or without TLS.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use rustls::ServerConfig;
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_rustls::TlsStream;

use super::{Identity, Peer};
use crate::security::cross_site::{AllowedHosts, ClusterNames};

/// The first byte of every TLS connection (RFC 8446, section 5.1).
const HANDSHAKE_RECORD: u8 = 0x16;
/// The maximum number of bytes that a connection buffers for a client that does not read. This is one TLS record, a
/// quarter of the rustls default.
const UNSENT_BYTES_MAX: usize = 16 * 1024;

/// A TCP listener, with the TLS settings and the host names that apply to its connections.
#[derive(Debug)]
pub struct Listener {
    listener: TcpListener,
    acceptor: Option<TlsAcceptor>,
    hosts: AllowedHosts,
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self::plain(listener, &ClusterNames::default())
    }
}

impl Listener {
    /// Creates a listener without TLS. `names` and the bound address determine which `Host` values it accepts.
    pub(super) fn plain(listener: TcpListener, names: &ClusterNames) -> Self {
        let address = listener.local_addr().map_or(Ipv4Addr::LOCALHOST.into(), |address| address.ip());
        Self { listener, acceptor: None, hosts: names.allowed_at(address) }
    }

    /// Creates a listener with TLS. Any `Host` is accepted, because clients check the name against our certificate
    /// themselves.
    pub(super) fn with_tls(listener: TcpListener, acceptor: TlsAcceptor) -> Self {
        Self { listener, acceptor: Some(acceptor), hosts: AllowedHosts::Any }
    }

    /// Waits for the next connection, and returns it with the address of the client. The TLS handshake is left to the
    /// caller, so that a slow client does not delay the others.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        self.listener.accept().await
    }

    /// The names under which clients may reach this listener.
    pub(crate) fn hosts(&self) -> &AllowedHosts {
        &self.hosts
    }

    /// Returns the TLS acceptor, or `None` for a plaintext listener.
    pub fn acceptor(&self) -> Option<TlsAcceptor> {
        self.acceptor.clone()
    }
}

/// Performs the server side of TLS handshakes.
#[derive(Debug, Clone)]
pub struct TlsAcceptor {
    pub(super) config: Arc<ServerConfig>,
    /// Whether client certificates must identify a cluster process, an operator or a monitor.
    pub(super) identifies_peers: bool,
}

/// Why TLS could not be established on an accepted connection.
#[derive(Debug)]
pub enum HandshakeError {
    /// The client does not use TLS. Nothing was read from the connection.
    Plain(TcpStream),
    Failed(io::Error),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

impl TlsAcceptor {
    /// Performs the handshake, and fails if it takes longer than `time_max`. On an internal listener, also returns the
    /// identity in the client's certificate.
    pub async fn accept(
        &self,
        stream: TcpStream,
        time_max: Duration,
    ) -> Result<(TlsStream<TcpStream>, Option<Peer>), HandshakeError> {
        let late = |_| io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out");
        timeout(time_max, self.handshake(stream)).await.map_err(late)?
    }

    /// Performs the handshake without a timeout. Peeks at the first byte so that a client that speaks plain HTTP can
    /// still get a readable error.
    async fn handshake(&self, stream: TcpStream) -> Result<(TlsStream<TcpStream>, Option<Peer>), HandshakeError> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 1 && first[0] != HANDSHAKE_RECORD {
            return Err(HandshakeError::Plain(stream));
        }
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::clone(&self.config));
        let stream =
            acceptor.accept_with(stream, |connection| connection.set_buffer_limit(Some(UNSENT_BYTES_MAX))).await?;
        // `get_ref` returns the socket and the TLS session. The session has the client's certificate.
        let peer = if self.identifies_peers { Some(Peer(identity_of(stream.get_ref().1)?)) } else { None };
        Ok((stream.into(), peer))
    }
}

/// Returns the identity in the client's certificate. Fails with `PermissionDenied` if there is none.
fn identity_of(connection: &rustls::ServerConnection) -> io::Result<Identity> {
    let certificate = connection.peer_certificates().and_then(|chain| chain.first());
    let identity = certificate.and_then(Identity::of);
    identity.ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the client's certificate does not identify a process in this cluster",
        )
    })
}
