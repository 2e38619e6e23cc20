//! The handshake of a link: an HTTP upgrade whose header [`HELLO`] says who calls whom.

use std::sync::Arc;

use axum::{
    Extension,
    extract::Request,
    http::{HeaderValue, Method, StatusCode, Version, header},
    response::{IntoResponse, Response},
};
use bazaar_domain::{
    ApiError, ErrorKind,
    api::position::is_cluster_id,
    internal::{Protocol, headers::CLUSTER_ID},
};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt},
    sync::mpsc,
};

use super::{Link, PADDING_BYTES};
use crate::{
    client::CallError,
    security::tls::{Identity, Peer},
    server::serve::Upgrade,
};

/// The value of the header `Upgrade`. Raise its number when programs can no longer read each other's messages.
const PROTOCOL: &str = "bazaar-link/3";
const HELLO: &str = "bazaar-hello";
const PADDING: &str = "bazaar-padding";
const RESPONSE_BYTES_MAX: u64 = 16 * 1024;

/// What the dialer of a link says.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Hello<P> {
    pub from: Identity,
    pub to: Identity,
    /// `None` if the dialer has yet to learn its cluster.
    pub cluster: Option<String>,
    pub details: P,
}

impl<P: Protocol> Hello<P> {
    /// Reads the request of a [`super::Dialer`], and checks that it is meant for the process `own` of `cluster`.
    ///
    /// # Errors
    /// `invalid_request` if it is not an upgrade to this version of the protocol, `forbidden` if the certificate is that
    /// of another process, `not_found` if it is meant for another process, and `wrong_cluster`.
    pub fn of(request: &Request, own: Identity, cluster: &str) -> Result<Self, ApiError> {
        let headers = request.headers();
        let is_upgrade = headers.get(header::UPGRADE).is_some_and(|protocol| protocol == PROTOCOL)
            && request.method() == Method::GET
            && request.version() == Version::HTTP_11;
        let hello = headers.get(HELLO).and_then(|hello| serde_json::from_slice::<Self>(hello.as_bytes()).ok());
        let Some(hello) = hello.filter(|_| is_upgrade) else {
            return Err(ApiError::invalid(format!(
                "expected an upgrade to {PROTOCOL}; run the same version everywhere"
            )));
        };
        if let Some(Peer(certified)) = request.extensions().get::<Peer>()
            && *certified != hello.from
        {
            let message = format!("the certificate belongs to {certified}, not to {}", hello.from);
            return Err(ApiError::new(ErrorKind::Forbidden, message));
        }
        // This comes first. An outdated address must not make the dialer believe that its cluster was replaced.
        if hello.to != own {
            let message = format!("this is the address of {own}, not of {}", hello.to);
            return Err(ApiError::new(ErrorKind::NotFound, message));
        }
        // Log indexes, terms and versions of two clusters look alike, so nothing after the handshake would notice.
        if let Some(wanted) = hello.cluster.as_deref().filter(|wanted| *wanted != cluster) {
            return Err(wrong_cluster(own, cluster, wanted));
        }
        Ok(hello)
    }

    /// Accepts the link. It works once the handler has returned the response. It does not count as a connection of the
    /// listener, so the caller must limit the number of links.
    ///
    /// # Panics
    /// If `cluster` is not valid in a header.
    pub fn accept(&self, cluster: &str) -> (Response, Link<P::Down, P::Up>) {
        let (upgrade, mut upgraded) = mpsc::channel(1);
        let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, PROTOCOL)];
        let mut response = (StatusCode::SWITCHING_PROTOCOLS, headers, Extension(Upgrade(upgrade))).into_response();
        let value = |text: &str| HeaderValue::from_str(text).expect("the id of a cluster is visible ASCII");
        response.headers_mut().insert(CLUSTER_ID, value(cluster));
        response.headers_mut().insert(PADDING, value(&padding()));
        (response, Link::start(async move { upgraded.recv().await }, P::UP_BYTES_MAX, cluster.into(), None))
    }

    /// The HTTP request to `host`.
    pub(super) fn request(&self, host: &str) -> String {
        let hello = serde_json::to_string(self).expect("a hello is plain JSON");
        format!(
            "GET {} HTTP/1.1\r\nhost: {host}\r\nconnection: upgrade\r\nupgrade: {PROTOCOL}\r\n{HELLO}: {hello}\r\n\
             {PADDING}: {}\r\n\r\n",
            P::PATH,
            padding()
        )
    }
}

pub(super) fn wrong_cluster(process: Identity, found: &str, wanted: &str) -> ApiError {
    ApiError::new(ErrorKind::WrongCluster, format!("{process} belongs to cluster {found}, not to {wanted}"))
}

fn padding() -> String {
    "-".repeat(PADDING_BYTES)
}

/// Reads the response to [`Hello::request`], and returns the cluster of the other process.
pub(super) async fn read_response(stream: impl AsyncBufRead + Unpin) -> Result<Arc<str>, CallError> {
    let broken = |error: std::io::Error| CallError::of(&error, false, false);
    let mut stream = stream.take(RESPONSE_BYTES_MAX);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let bytes = stream.read_line(&mut head).await.map_err(broken)?;
        if bytes == 0 {
            return Err(CallError::Broken("the connection closed during the handshake".into()));
        }
    }
    let Some(status) = head.split(' ').nth(1).and_then(|status| status.parse::<u16>().ok()) else {
        return Err(CallError::Broken("the response is not HTTP; check that both sides have the same [tls]".into()));
    };
    // After an upgrade, this waits for the listener's first frame. Bytes that were sent earlier could end up in the buffer
    // of its HTTP parser.
    let body = stream.fill_buf().await.map_err(broken)?;
    let cluster = head.lines().find_map(|line| line.strip_prefix(CLUSTER_ID)?.strip_prefix(": "));
    match cluster.filter(|cluster| is_cluster_id(cluster)) {
        Some(cluster) if status == StatusCode::SWITCHING_PROTOCOLS => Ok(cluster.into()),
        _ => Err(CallError::of_response(status, body)),
    }
}
