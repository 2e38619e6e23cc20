//! The link handshake: an HTTP upgrade whose header [`HELLO`] identifies both ends.

use axum::{
    Extension,
    extract::Request,
    http::{HeaderValue, Method, StatusCode, Version, header},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{
    ApiError, ClusterId, ErrorKind,
    api::{RELEASE_TOO_OLD, headers::CLUSTER_ID},
    internal::Protocol,
};
use bazaar_shop::version::ClusterVersion;
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    sync::mpsc,
};

use super::{Link, PADDING_BYTES, isolation::Cut};
use crate::{
    client::CallError,
    connection::{Connection, read_body},
    http::serve::{Transport, Upgrade},
    security::tls::{Identity, Peer},
};

/// The value of the `Upgrade` header. Changing it rules out a rolling upgrade; CONTRIBUTING.md says how messages grow.
const PROTOCOL: &str = "bazaar-link/16";
const HELLO: &str = "bazaar-hello";
const PADDING: &str = "bazaar-padding";
const ERROR_BYTES_MAX: usize = 16 * 1024;

/// The greeting a process sends to open a link: who it is, whom it wants to reach, and in which cluster. `P` is the
/// protocol that the link will carry.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Hello<P> {
    pub from: Identity,
    pub to: Identity,
    /// `None` if the dialer has yet to learn its cluster.
    pub cluster: Option<ClusterId>,
    /// The newest cluster version that the dialer's binary supports.
    pub binary_version: ClusterVersion,
    pub details: P,
}

impl<P: Protocol> Hello<P> {
    /// Reads the request of a [`super::Dialer`], and checks that it is meant for the process `own` of `cluster`.
    ///
    /// # Errors
    /// `invalid_request` if it is not an upgrade to this version of the protocol, `forbidden` if the certificate
    /// belongs to another process, `not_found` if it is meant for another process, and `wrong_cluster`.
    pub fn of(request: &Request, own: Identity, cluster: &ClusterId) -> Result<Self, ApiError> {
        let hello = Self::of_any_cluster(request, own)?;
        // Log indexes, terms and versions of two clusters look alike, so nothing after the handshake would notice.
        if let Some(wanted) = hello.cluster.as_ref().filter(|wanted| *wanted != cluster) {
            return Err(wrong_cluster(own, cluster, wanted));
        }
        Ok(hello)
    }

    /// Like [`Self::of`], without the cluster check. Use it to identify the caller, never to accept a link.
    pub fn of_any_cluster(request: &Request, own: Identity) -> Result<Self, ApiError> {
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
        // Check that the dialer reached the right process, before any cluster check. Otherwise a stale address could
        // make the dialer believe that its cluster was replaced.
        if hello.to != own {
            let message = format!("this is the address of {own}, not of {}", hello.to);
            return Err(ApiError::new(ErrorKind::NotFound, message));
        }
        Ok(hello)
    }

    /// Fails with `invalid_request` if the dialer could not decode the messages of this `cluster` version.
    pub fn check_version(&self, cluster: ClusterVersion) -> Result<(), ApiError> {
        if self.binary_version < cluster {
            return Err(ApiError::invalid(format!("{RELEASE_TOO_OLD} {cluster}; upgrade it")));
        }
        Ok(())
    }

    /// Accepts the link, and returns it with the response that the HTTP handler must send. Messages start flowing once
    /// that response is sent. A link does not count against the listener's connection limit, so the caller must limit
    /// the number of links.
    pub fn accept(&self, cluster: &ClusterId) -> (Response, Link<P::Down, P::Up>) {
        let (upgrade, mut upgraded) = mpsc::channel(1);
        let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, PROTOCOL)];
        let mut response = (StatusCode::SWITCHING_PROTOCOLS, headers, Extension(Upgrade(upgrade))).into_response();
        let value = |text: &str| HeaderValue::from_str(text).expect("the id of a cluster is visible ASCII");
        response.headers_mut().insert(CLUSTER_ID, value(cluster));
        response.headers_mut().insert(PADDING, value(&padding()));
        // While this replica is isolated, the link sends no first frame, so the dialer's handshake times out.
        let cut = Cut::between(self.from, self.to);
        (response, Link::start(async move { upgraded.recv().await }, P::UP_BYTES_MAX, cluster.clone(), None, cut))
    }

    /// Builds the upgrade request that carries this hello to `host`.
    pub(super) fn request(&self, host: &str) -> Request<Bytes> {
        Request::get(P::PATH)
            .header(header::HOST, host)
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, PROTOCOL)
            .header(HELLO, serde_json::to_string(self).expect("a hello is plain JSON"))
            .header(PADDING, padding())
            .body(Bytes::new())
            .expect("the host is that of an open connection, and the rest is visible ASCII")
    }
}

/// Builds the error for a `process` that belongs to cluster `found` instead of `wanted`.
pub(super) fn wrong_cluster(process: Identity, found: &ClusterId, wanted: &ClusterId) -> ApiError {
    let message = format!("{process} belongs to cluster {found}, not to {wanted}");
    ApiError { cluster_id: Some(found.clone()), ..ApiError::new(ErrorKind::WrongCluster, message) }
}

/// Returns a header value that fills a network packet, so that a handshake fails on a network that drops large packets.
fn padding() -> String {
    "-".repeat(PADDING_BYTES)
}

/// Sends a [`Hello::request`]. Returns the raw connection and the peer's cluster.
pub(super) async fn upgrade(
    connection: &mut Connection,
    request: Request<Bytes>,
) -> Result<(Box<dyn Transport>, ClusterId), CallError> {
    let response = connection.send(request).await?;
    let status = response.status();
    let cluster = response.headers().get(CLUSTER_ID).and_then(|cluster| cluster.to_str().ok());
    let cluster = cluster.and_then(|cluster| cluster.parse().ok());
    // The listener has accepted the link only if it responds with status 101 and a valid cluster id.
    let Some(cluster) = cluster.filter(|_| status == StatusCode::SWITCHING_PROTOCOLS) else {
        return Err(CallError::of_response(status.as_u16(), &read_body(response.into_body(), ERROR_BYTES_MAX).await?));
    };
    let mut stream = BufReader::new(TokioIo::new(hyper::upgrade::on(response).await?));
    // Wait for the listener's first frame. Bytes that were sent earlier could end up in the buffer of its HTTP parser.
    stream.fill_buf().await.map_err(|error| CallError::of(&error, false, false))?;
    Ok((Box::new(stream), cluster))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use bazaar_protocol::internal::ClientHello;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    use super::*;
    use crate::{
        link::{Dialer, FRAME_BYTES_MAX},
        security::tls::Connector,
        testing::wait_until,
    };

    const OWN: Identity = Identity::Replica(1);
    const SWITCHING: &str = "HTTP/1.1 101 Switching\r\nconnection: upgrade\r\nupgrade: a\r\nx-cluster-id: a\r\n\r\n";

    fn hello() -> Hello<ClientHello> {
        let details = ClientHello { wants_status: true };
        Hello { from: Identity::Frontend, to: OWN, cluster: None, binary_version: 2, details }
    }

    /// Accepts a connection, reads its request, and sends `response`.
    async fn respond(listener: &TcpListener, response: &str) -> BufReader<TcpStream> {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut head).await.unwrap(), 0);
        }
        stream.write_all(response.as_bytes()).await.unwrap();
        stream
    }

    /// The error for a valid request after this change.
    fn refusal(change: impl FnOnce(&mut Request)) -> Option<(ErrorKind, String)> {
        let mut request = hello().request("host").map(Into::into);
        change(&mut request);
        Hello::<ClientHello>::of(&request, OWN, &"a".parse().unwrap()).err().map(|error| (error.kind, error.message))
    }

    #[test]
    fn only_an_upgrade_to_this_version_of_the_protocol_is_accepted() {
        assert_eq!(refusal(|_| ()), None);
        let message = format!("expected an upgrade to {PROTOCOL}; run the same version everywhere");
        for found in [
            refusal(|request| _ = request.headers_mut().insert(header::UPGRADE, "bazaar-link/1".parse().unwrap())),
            refusal(|request| _ = request.headers_mut().remove(header::UPGRADE)),
            refusal(|request| *request.method_mut() = Method::POST),
            refusal(|request| *request.version_mut() = Version::HTTP_10),
        ] {
            assert_eq!(found, Some((ErrorKind::InvalidRequest, message.clone())));
        }
    }

    #[test]
    fn a_process_cannot_give_another_name_than_that_of_its_certificate() {
        let with_certificate = |owner| refusal(|request| _ = request.extensions_mut().insert(Peer(owner)));
        assert_eq!(with_certificate(Identity::Frontend), None);
        let message = "the certificate belongs to catalog, not to frontend".to_owned();
        assert_eq!(with_certificate(Identity::Catalog), Some((ErrorKind::Forbidden, message)));

        let as_replica_2 = |owner| {
            refusal(|request| {
                *request = Hello { from: Identity::Replica(2), ..hello() }.request("host").map(Into::into);
                request.extensions_mut().insert(Peer(owner));
            })
        };
        assert_eq!(as_replica_2(Identity::Replica(2)), None);
        for owner in [OWN, Identity::Replica(3), Identity::Frontend, Identity::Operator, Identity::Monitor] {
            let message = format!("the certificate belongs to {owner}, not to replica-2");
            assert_eq!(as_replica_2(owner), Some((ErrorKind::Forbidden, message)));
        }
    }

    #[test]
    fn a_hello_must_be_meant_for_this_process_and_then_for_this_cluster() {
        let meant_for = |to, cluster: &str| {
            let hello = Hello { to, cluster: Some(cluster.parse().unwrap()), ..hello() };
            refusal(|request| *request = hello.request("host").map(Into::into))
        };
        assert_eq!(meant_for(OWN, "a"), None);
        let message = "replica-1 belongs to cluster a, not to b".to_owned();
        assert_eq!(meant_for(OWN, "b"), Some((ErrorKind::WrongCluster, message)));
        for (to, cluster) in [(Identity::Replica(2), "a"), (Identity::Replica(2), "b"), (Identity::Catalog, "a")] {
            let message = format!("this is the address of replica-1, not of {to}");
            assert_eq!(meant_for(to, cluster), Some((ErrorKind::NotFound, message)));
        }
    }

    #[test]
    fn a_binary_must_support_the_version_of_the_cluster() {
        assert_eq!([1, 2].map(|version| hello().check_version(version).is_ok()), [true, true]);
        assert_eq!(hello().check_version(3).unwrap_err().message, format!("{RELEASE_TOO_OLD} 3; upgrade it"));
    }

    #[tokio::test]
    async fn both_halves_of_the_handshake_fill_a_packet() {
        let (response, _link) = hello().accept(&"a".parse().unwrap());
        for headers in [hello().request("host").headers(), response.headers()] {
            assert_eq!(headers[PADDING].len(), 1_500);
        }
    }

    #[tokio::test]
    async fn a_response_that_is_no_upgrade_is_an_error_that_says_what_arrived() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        for (response, reason) in [
            ("HTTP/1.1 200 OK\r\nx-cluster-id: a\r\ncontent-length: 0\r\n\r\n", "unexpected response with status 200"),
            ("HTTP/1.1 500 Error\r\ncontent-length: 9\r\n\r\ncut", "end of file before message length reached"),
            ("nonsense\r\n\r\n", "the response is not HTTP; check that both sides have the same [tls]"),
            ("", "connection closed before message completed"),
        ] {
            let mut connection = Connection::open(&Connector::default(), &address, "").await.unwrap();
            let respond = async { drop(respond(&listener, response).await) };
            let (upgraded, ()) = tokio::join!(upgrade(&mut connection, hello().request(&address)), respond);
            assert_eq!(upgraded.err(), Some(CallError::Broken(reason.into())));
        }
    }

    #[tokio::test]
    async fn the_dialer_gets_its_connection_only_with_the_first_frame() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut connection = Connection::open(&Connector::default(), &address, "").await.unwrap();
        let mut upgrading = std::pin::pin!(upgrade(&mut connection, hello().request(&address)));
        let respond = async {
            let stream = respond(&listener, SWITCHING).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
            stream
        };
        let mut stream = tokio::select! {
            _ = &mut upgrading => panic!("no frame was sent"),
            stream = respond => stream,
        };
        stream.write_u8(7).await.unwrap();
        let (mut upgraded, cluster) = upgrading.await.unwrap();
        assert_eq!((upgraded.read_u8().await.unwrap(), &*cluster), (7, "a"));
    }

    /// Whether a new link that gets only the length of a frame waits for the rest, instead of closing.
    async fn awaits_frame<Out, In>(link: &Link<Out, In>) -> bool {
        // Its tasks have not run yet. With a time in the future, silence cannot close it before they read the length.
        link.shared.pulse.lock().heard(Instant::now() + Duration::from_hours(1));
        wait_until("the length is read", || link.partly_received_bytes() > 0 || !link.is_open()).await;
        link.partly_received_bytes() > 0
    }

    #[tokio::test]
    async fn a_listener_takes_frames_up_to_the_limit_of_the_protocol() {
        for (bytes, is_taken) in [(ClientHello::UP_BYTES_MAX, true), (ClientHello::UP_BYTES_MAX + 1, false)] {
            let (near, mut far) = tokio::io::duplex(4_096);
            far.write_u32(bytes.try_into().unwrap()).await.unwrap();
            let (response, link) = hello().accept(&"a".parse().unwrap());
            assert!(response.extensions().get::<Upgrade>().unwrap().0.try_send(Box::new(near)).is_ok());
            assert_eq!(awaits_frame(&link).await, is_taken, "{bytes}");
        }
    }

    #[tokio::test]
    async fn a_dialer_takes_frames_up_to_the_limit_of_all_links() {
        let attempt = async |bytes: usize| {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let _server = tokio::spawn(async move {
                let mut stream = respond(&listener, SWITCHING).await;
                stream.write_u32(bytes.try_into().unwrap()).await.unwrap();
                stream
            });
            let mut dialer = Dialer::new(Connector::default(), Identity::Frontend, OWN, address);
            Ok(awaits_frame(&dialer.dial(hello().details, None).await?).await)
        };
        for (bytes, is_taken) in [(FRAME_BYTES_MAX, true), (FRAME_BYTES_MAX + 1, false)] {
            // A stalled machine fails any handshake, which says nothing about the limit.
            let mut found = Err(CallError::Timeout);
            for _ in 0..10 {
                if found == Err(CallError::Timeout) {
                    found = attempt(bytes).await;
                }
            }
            assert_eq!(found, Ok(is_taken), "{bytes}");
        }
    }
}
