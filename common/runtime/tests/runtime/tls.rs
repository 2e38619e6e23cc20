//! TLS tests: client certificates, process identities and file reloading.

use std::{
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{Router, routing::get};
use bazaar_protocol::{CommitStatus, config::TlsConfig, internal::ClientHello};
use bazaar_runtime::{
    CallError, HttpLimits, JsonResponse, Tls,
    link::Dialer,
    security::tls::{Connector, HandshakeError, Identity},
    serve,
};
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rustls::{
    ClientConfig, HandshakeKind, NamedGroup, RootCertStore, ServerConfig,
    crypto::ring::sign::any_supported_type,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::{either::Either, sync::CancellationToken};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A CA and a directory with its certificates.
pub(crate) struct Directory {
    dir: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Directory {
    pub(crate) fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        fs::write(dir.path().join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { dir, issuer: Issuer::new(params, key) }
    }

    pub(crate) fn file(&self, name: &str) -> String {
        self.dir.path().join(name).to_string_lossy().into_owned()
    }

    /// Creates a certificate for these names. Returns the certificate and key files.
    pub(crate) fn sign(&self, file: &str, names: &[&str]) -> (String, String) {
        self.sign_until(3_000, file, names)
    }

    fn sign_until(&self, year: i32, file: &str, names: &[&str]) -> (String, String) {
        self.sign_between([2_000, year], file, names)
    }

    fn sign_between(&self, years: [i32; 2], file: &str, names: &[&str]) -> (String, String) {
        self.sign_with(file, names, |params| {
            [params.not_before, params.not_after] = years.map(|year| rcgen::date_time_ymd(year, 1, 1));
        })
    }

    pub(crate) fn sign_with(
        &self,
        file: &str,
        names: &[&str],
        change: impl FnOnce(&mut CertificateParams),
    ) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let mut params =
            CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        change(&mut params);
        let pair = (self.file(&format!("{file}.pem")), self.file(&format!("{file}.key")));
        fs::write(&pair.0, params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        fs::write(&pair.1, key.serialize_pem()).unwrap();
        pair
    }

    pub(crate) fn sign_catalog(&self) {
        self.sign("catalog", &["catalog.bazaar.internal", "127.0.0.1"]);
    }

    pub(crate) fn config(&self) -> TlsConfig {
        TlsConfig {
            ca: self.file("ca.pem"),
            certificate: self.file("{process}.pem"),
            key: self.file("{process}.key"),
            public_certificate: None,
            public_key: None,
        }
    }

    pub(crate) fn connector(&self, pair: Option<(String, String)>) -> Connector {
        Connector::load(self.file("ca.pem"), pair).unwrap()
    }
}

/// A catalog's internal listener, with a replica-only path.
pub(crate) struct Served {
    tls: Tls,
    pub(crate) address: String,
    _stop: tokio_util::sync::DropGuard,
}

pub(crate) async fn served(directory: &Directory) -> Served {
    served_with(directory, HttpLimits::default()).await
}

async fn served_with(directory: &Directory, limits: HttpLimits) -> Served {
    let tls = Tls::load(Some(&directory.config()), Identity::Catalog).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let replicas_only = Router::new().route("/publish", get(|| async { "published" }).post(async || JsonResponse(())));
    let routes = Router::new()
        .route("/look", get(|| async { "seen" }))
        .merge(tls.only(|who| matches!(who, Identity::Replica(_)), replicas_only));
    let stop = CancellationToken::new();
    tokio::spawn(serve(tls.internal(listener), routes, limits, stop.clone()));
    Served { tls, address, _stop: stop.drop_guard() }
}

pub(crate) async fn get_path(
    connector: &Connector,
    served: &Served,
    path: &str,
) -> Result<(u16, String), reqwest::Error> {
    let caller = connector.caller();
    let response = caller.http().get(caller.url(&served.address, path)).timeout(TIMEOUT).send().await?;
    Ok((response.status().as_u16(), response.text().await?))
}

/// Checks that a TLS handshake failed because of a name mismatch in the server certificate.
#[track_caller]
fn assert_wrong_name<T>(result: Result<T, impl std::fmt::Debug>) {
    let error = format!("{:?}", result.err().expect("the certificate was accepted"));
    assert!(error.contains("NotValidForName"), "{error}");
}

#[tokio::test]
async fn a_certificate_permits_only_the_requests_of_its_process() {
    let directory = Directory::new();
    directory.sign_catalog();
    let served = served(&directory).await;
    let of = |name: &str| directory.connector(Some(directory.sign("peer", &[name])));
    let replica = of("replica-2.bazaar.internal");
    assert_eq!(get_path(&replica, &served, "/publish").await.unwrap(), (200, "published".into()));
    let frontend = of("frontend.bazaar.internal");
    assert_eq!(get_path(&frontend, &served, "/look").await.unwrap(), (200, "seen".into()));
    let (status, body) = get_path(&frontend, &served, "/publish").await.unwrap();
    assert!(status == 403 && body.contains("\"kind\":\"forbidden\""), "{status} {body}");
    // The client must learn that the change did not happen, so that it can safely retry.
    let publish = async |connector: &Connector| {
        let caller = connector.caller();
        caller.post_json::<()>(&caller.url(&served.address, "/publish"), &(), TIMEOUT).await
    };
    assert!(publish(&replica).await.is_ok());
    let refused = publish(&frontend).await;
    assert!(matches!(refused, Err(CallError::Api(error)) if error.outcome == Some(CommitStatus::NotApplied)));
    for stranger in ["shop.example", "replica-01.bazaar.internal", "replica-1.bazaar.internal.shop.example"] {
        // The handshake succeeds because the CA signed the certificate. Then the server hangs up.
        let error = CallError::from(get_path(&of(stranger), &served, "/look").await.unwrap_err());
        assert!(matches!(error, CallError::Broken(_)), "{stranger}: {error:?}");
    }
}

#[tokio::test]
async fn files_that_windows_has_saved_as_utf_16_work() {
    let directory = Directory::new();
    directory.sign_catalog();
    for file in ["ca.pem", "catalog.pem", "catalog.key"].map(|name| directory.file(name)) {
        let text = format!("\u{feff}{}", fs::read_to_string(&file).unwrap().replace('\n', "\r\n"));
        fs::write(file, Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
    }
    let served = served(&directory).await;
    let frontend = directory.connector(Some(directory.sign("peer", &["frontend.bazaar.internal"])));
    assert_eq!(get_path(&frontend, &served, "/look").await.unwrap(), (200, "seen".into()));
}

#[tokio::test]
async fn clients_without_a_certificate_of_the_ca_are_rejected() {
    let directory = Directory::new();
    let other = Directory::new();
    directory.sign_catalog();
    let served = served(&directory).await;
    let forged = other.sign("replica-1", &["replica-1.bazaar.internal"]);
    // The last client rejects the server, whose certificate is from another CA.
    let connectors =
        [directory.connector(None), directory.connector(Some(forged.clone())), other.connector(Some(forged))];
    let mut errors = Vec::new();
    for connector in connectors {
        let caller = connector.caller();
        let error = caller.get_json::<()>(&caller.url(&served.address, "/look"), TIMEOUT).await.unwrap_err();
        let of_http_client = CallError::from(get_path(&connector, &served, "/look").await.unwrap_err());
        assert_eq!(format!("{error:?}"), format!("{of_http_client:?}"));
        let mut dialer = Dialer::new(connector, Identity::Replica(1), Identity::Catalog, served.address.clone());
        let of_link = dialer.dial(ClientHello { wants_status: false }, None).await.err().unwrap();
        assert_eq!(format!("{error:?}"), format!("{of_link:?}"));
        errors.push(error);
    }
    // Both CAs have the same name, so the other CA's certificate appears to have an invalid signature.
    let reasons =
        ["AlertReceived(CertificateRequired)", "AlertReceived(DecryptError)", "InvalidCertificate(BadSignature)"];
    let found: Vec<_> = errors.iter().map(|error| format!("{error:?}")).collect();
    assert_eq!(found, reasons.map(|reason| format!("Untrusted({reason})")));
}

#[tokio::test]
async fn a_client_with_an_expired_certificate_is_rejected() {
    let directory = Directory::new();
    directory.sign_catalog();
    let served = served(&directory).await;
    let expired = directory.connector(Some(directory.sign_until(2_001, "operator", &["operator.bazaar.internal"])));
    let error = CallError::from(get_path(&expired, &served, "/look").await.unwrap_err());
    assert_eq!(format!("{error:?}"), "Untrusted(AlertReceived(CertificateExpired))");
}

/// Certificates are public. Only the signature in the handshake shows that a peer owns the one that it presents.
#[tokio::test]
#[allow(deprecated, reason = "these builders use ring, as the product does")]
async fn a_certificate_without_its_key_is_rejected_by_servers_and_by_clients() {
    const REPLICA: &str = "replica-1.bazaar.internal";
    let directory = Directory::new();
    directory.sign_catalog();
    let tls = Tls::load(Some(&directory.config()), Identity::Catalog).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let listener = tls.internal(listener);
    let connect = async || (TcpStream::connect(address).await.unwrap(), listener.accept().await.unwrap().0);
    let acceptor = listener.acceptor().unwrap();
    let connector = tls.connector();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(directory.file("ca.pem")).unwrap()).unwrap();
    let (certificate, own_key) = directory.sign("replica-1", &[REPLICA]);
    let (_, other_key) = directory.sign("other", &[REPLICA]);
    for (key, expected) in [(own_key, None), (other_key, Some("invalid peer certificate: BadSignature"))] {
        let chain = vec![CertificateDer::from_pem_file(&certificate).unwrap()];
        let key = any_supported_type(&PrivateKeyDer::from_pem_file(key).unwrap()).unwrap();
        let pair = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
        for version in [&TLS12, &TLS13] {
            let client = ClientConfig::builder_with_protocol_versions(&[version]).with_root_certificates(roots.clone());
            let client = TlsConnector::from(Arc::new(client.with_client_cert_resolver(Arc::clone(&pair) as _)));
            let (outgoing, incoming) = connect().await;
            let (accepted, _connected) = tokio::join!(
                acceptor.accept(incoming, TIMEOUT),
                client.connect("catalog.bazaar.internal".try_into().unwrap(), outgoing),
            );
            let refusal = accepted.err().map(|error| match error {
                HandshakeError::Failed(error) => error.to_string(),
                HandshakeError::Plain(_) => panic!("no TLS"),
            });
            assert_eq!(refusal.as_deref(), expected, "a client with {version:?}");

            let server = ServerConfig::builder_with_protocol_versions(&[version]).with_no_client_auth();
            let server = TlsAcceptor::from(Arc::new(server.with_cert_resolver(Arc::clone(&pair) as _)));
            let (outgoing, incoming) = connect().await;
            let (connected, _accepted) = tokio::join!(connector.to_host(outgoing, REPLICA), server.accept(incoming));
            let refusal = connected.err().map(|error| error.to_string());
            assert_eq!(refusal.as_deref(), expected, "a server with {version:?}");
        }
    }
}

#[tokio::test]
async fn clients_reject_the_certificate_of_another_process() {
    let directory = Directory::new();
    directory.sign_catalog();
    let served = served(&directory).await;
    let connector = directory.connector(Some(directory.sign("replica-1", &["replica-1.bazaar.internal"])));
    let connect = async || TcpStream::connect(&served.address).await.unwrap();
    assert!(connector.to_host(connect().await, "catalog.bazaar.internal").await.is_ok());
    assert_wrong_name(connector.to_host(connect().await, "replica-2.bazaar.internal").await);
    assert_wrong_name(connector.to_host(connect().await, "127.0.0.2").await);
    // The certificate is valid for the host, but a link needs the name of its process.
    let mut dialer = Dialer::new(connector, Identity::Replica(1), Identity::Replica(2), served.address.clone());
    assert_wrong_name(dialer.dial(ClientHello { wants_status: false }, None).await);
}

#[tokio::test]
async fn plain_http_on_a_listener_with_tls_gets_an_error() {
    let directory = Directory::new();
    directory.sign_catalog();
    let served = served(&directory).await;
    let mut stream = TcpStream::connect(&served.address).await.unwrap();
    stream.write_all(b"GET /look HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let mut response = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut response)).await.expect("the connection closes").unwrap();
    assert!(response.starts_with("HTTP/1.1 400 ") && response.contains("use https"), "{response}");
}

#[tokio::test]
async fn clients_that_do_not_complete_the_handshake_are_disconnected() {
    let directory = Directory::new();
    directory.sign_catalog();
    let limits = HttpLimits { handshake_timeout: Duration::from_millis(100), ..HttpLimits::default() };
    let served = served_with(&directory, limits).await;
    let closed = async |start: &[u8]| {
        let connecting = Instant::now();
        let mut stream = TcpStream::connect(&served.address).await.unwrap();
        stream.write_all(start).await.unwrap();
        let mut response = Vec::new();
        let _ = timeout(TIMEOUT, stream.read_to_end(&mut response)).await.expect("the connection closes");
        assert!(response.is_empty(), "{response:?}");
        assert!(connecting.elapsed() >= limits.handshake_timeout);
    };
    tokio::join!(closed(b""), closed(&HANDSHAKE_START[..1]), closed(HANDSHAKE_START));
}

/// The header of a record whose 512 bytes never arrive.
const HANDSHAKE_START: &[u8] = &[0x16, 3, 1, 2, 0];

#[tokio::test]
async fn a_public_listener_has_its_own_certificate_and_requests_none() {
    let directory = Directory::new();
    directory.sign("frontend", &["frontend.bazaar.internal"]);
    let (certificate, key) = directory.sign("public", &["shop.example"]);
    let config = TlsConfig { public_certificate: Some(certificate), public_key: Some(key), ..directory.config() };
    let tls = Tls::load(Some(&config), Identity::Frontend).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let listener = tls.public(listener);
    let accepting = async { listener.acceptor().unwrap().accept(listener.accept().await.unwrap().0, TIMEOUT).await };
    let connector = directory.connector(None);
    let (accepted, connected) = tokio::join!(accepting, connector.to_host(stream, "shop.example"));
    assert_eq!(accepted.unwrap().1, None);
    connected.unwrap();
}

#[tokio::test]
async fn a_public_listener_rejects_requests_that_need_a_certificate() {
    let directory = Directory::new();
    directory.sign_catalog();
    let tls = Tls::load(Some(&directory.config()), Identity::Catalog).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let routes = tls.only(|_| true, Router::new().route("/publish", get(|| async { "published" })));
    let stop = CancellationToken::new();
    tokio::spawn(serve(tls.public(listener), routes, HttpLimits::default(), stop.clone()));
    let _stop = stop.drop_guard();
    let caller = directory.connector(Some(directory.sign("replica-1", &["replica-1.bazaar.internal"]))).caller();
    let response = caller.http().get(caller.url(address, "/publish")).timeout(TIMEOUT).send().await.unwrap();
    assert_eq!(response.status(), 403);
    assert!(response.text().await.unwrap().contains("only processes in this cluster"));
}

#[tokio::test]
async fn valid_files_are_reloaded_and_open_connections_continue() {
    let directory = Directory::new();
    directory.sign_catalog();
    let served = served(&directory).await;
    let connector = directory.connector(Some(directory.sign("operator", &["operator.bazaar.internal"])));
    let caller = connector.caller();
    let look = async || caller.http().get(caller.url(&served.address, "/look")).send().await.unwrap().status();
    assert_eq!(look().await, 200);
    // The two files do not match until both are replaced.
    fs::write(directory.file("catalog.key"), KeyPair::generate().unwrap().serialize_pem()).unwrap();
    served.tls.reload();
    assert!(get_path(&connector, &served, "/look").await.is_ok(), "the previous certificate is in use");
    // The listener is also reached as `localhost`, but only the new certificate has that name.
    let url = caller.url(served.address.replace("127.0.0.1", "localhost"), "/look");
    let by_name = async || connector.caller().http().get(&url).send().await.map(|_| (200, String::new()));
    // A matching pair that belongs to another process is not loaded.
    let (certificate, key) = directory.sign("frontend", &["frontend.bazaar.internal", "127.0.0.1", "localhost"]);
    fs::copy(certificate, directory.file("catalog.pem")).unwrap();
    fs::copy(key, directory.file("catalog.key")).unwrap();
    served.tls.reload();
    assert_wrong_name(by_name().await);
    directory.sign("catalog", &["catalog.bazaar.internal", "127.0.0.1", "localhost"]);
    served.tls.reload();
    assert_eq!(look().await, 200, "open connections continue");
    assert!(by_name().await.is_ok(), "a valid pair is loaded");
}

#[tokio::test]
async fn a_reload_gives_up_no_host() {
    let directory = Directory::new();
    directory.sign_catalog();
    let served = served(&directory).await;
    let connector = directory.connector(Some(directory.sign("operator", &["operator.bazaar.internal"])));
    directory.sign("catalog", &["catalog.bazaar.internal", "192.0.2.1"]);
    served.tls.reload();
    assert!(get_path(&connector, &served, "/look").await.is_ok());
    let warnings = bazaar_runtime::telemetry::warnings::all();
    assert!(warnings.iter().any(|text| text.contains("it is not valid for 127.0.0.1")), "{warnings:?}");
}

#[tokio::test]
async fn a_reload_replaces_no_working_certificate_with_an_expired_or_foreign_one() {
    let [directory, other] = [Directory::new(), Directory::new()];
    directory.sign_catalog();
    other.sign_catalog();
    let served = served(&directory).await;
    let connector = directory.connector(Some(directory.sign("operator", &["operator.bazaar.internal"])));
    directory.sign_until(2_001, "catalog", &["catalog.bazaar.internal", "127.0.0.1"]);
    for foreign in [&[][..], &["catalog.pem", "catalog.key"], &["ca.pem"]] {
        for file in foreign {
            fs::copy(other.file(file), directory.file(file)).unwrap();
        }
        served.tls.reload();
        assert!(get_path(&connector, &served, "/look").await.is_ok(), "{foreign:?}");
    }
}

/// Whether a client of `connector` completes a handshake with the public listener as `host`.
async fn accepts(connector: &Connector, tls: &Tls, host: &str) -> bool {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let listener = tls.public(listener);
    let accepting = async { listener.acceptor().unwrap().accept(listener.accept().await.unwrap().0, TIMEOUT).await };
    tokio::join!(accepting, connector.to_host(stream, host)).1.is_ok()
}

/// The warnings are shared by all tests of a process.
fn warns(file: &str, reason: &str) -> bool {
    bazaar_runtime::telemetry::warnings::all().iter().any(|text| text.contains(file) && text.contains(reason))
}

#[tokio::test]
async fn a_public_certificate_is_replaced_only_by_one_that_is_valid_now() {
    // The cluster does not trust the CA of the public certificate.
    let [directory, public] = [Directory::new(), Directory::new()];
    directory.sign("frontend", &["frontend.bazaar.internal"]);
    let (file, key) = public.sign_until(2_001, "shop", &["shop.example"]);
    let config = TlsConfig { public_certificate: Some(file.clone()), public_key: Some(key), ..directory.config() };
    let tls = Tls::load(Some(&config), Identity::Frontend).unwrap();
    let client = public.connector(None);
    assert!(warns(&file, "has expired") && !accepts(&client, &tls, "shop.example").await);

    public.sign("shop", &["shop.example"]);
    tls.reload();
    assert!(!warns(&file, "has expired") && accepts(&client, &tls, "shop.example").await);
    for (years, reason) in [([2_000, 2_001], "it has expired"), ([2_999, 3_000], "it is not valid yet")] {
        public.sign_between(years, "shop", &["shop.example"]);
        tls.reload();
        assert!(warns(&file, reason) && accepts(&client, &tls, "shop.example").await, "{reason}");
    }
}

#[tokio::test]
async fn a_ca_is_trusted_for_clients_and_servers_only_while_it_is_in_the_file() {
    let [directory, next] = [Directory::new(), Directory::new()];
    directory.sign_catalog();
    let served = served(&directory).await;
    let [old, new] = [&directory, &next]
        .map(|signer| directory.connector(Some(signer.sign("operator", &["operator.bazaar.internal"]))));
    next.sign_catalog();
    let new_server = Tls::load(Some(&next.config()), Identity::Catalog).unwrap();
    let outgoing = served.tls.connector();
    let cas = [&directory, &next].map(|signer| fs::read(signer.file("ca.pem")).unwrap());
    for (count, is_trusted) in [(1, false), (2, true), (1, false)] {
        fs::write(directory.file("ca.pem"), cas[..count].concat()).unwrap();
        served.tls.reload();
        assert_eq!(get_path(&old, &served, "/look").await.unwrap().0, 200);
        match get_path(&new, &served, "/look").await.map_err(CallError::from) {
            Ok((200, _)) if is_trusted => {}
            Err(CallError::Untrusted(_)) if !is_trusted => {}
            other => panic!("with {count} CAs: {other:?}"),
        }
        assert_eq!(accepts(&outgoing, &new_server, "catalog.bazaar.internal").await, is_trusted, "with {count} CAs");
    }
}

#[tokio::test]
async fn errors_name_the_wrong_file() {
    let directory = Directory::new();
    let refused = |process| format!("{:#}", Tls::load(Some(&directory.config()), process).unwrap_err());
    assert!(refused(Identity::Catalog).contains("cannot read") && refused(Identity::Catalog).contains("catalog.pem"));
    directory.sign("catalog", &["frontend.bazaar.internal"]);
    let [ca, file, key] = ["ca.pem", "catalog.pem", "catalog.key"].map(|name| directory.file(name));
    assert!(refused(Identity::Catalog).contains(&format!("{file} is not for this process (catalog.bazaar.internal)")));
    directory.sign_catalog();
    fs::write(&key, KeyPair::generate().unwrap().serialize_pem()).unwrap();
    assert!(
        refused(Identity::Catalog).starts_with(&format!("the private key {key} does not match the certificate {file}"))
    );
    fs::write(&key, "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n").unwrap();
    assert!(refused(Identity::Catalog).starts_with(&format!("the private key {key} is invalid")));
    directory.sign("replica-1", &["replica-1.bazaar.internal", "replica-2.bazaar.internal"]);
    assert!(refused(Identity::Replica(1)).contains("is not for this process"), "it names two processes");
    fs::write(directory.file("ca.pem"), "").unwrap();
    directory.sign_catalog();
    assert!(refused(Identity::Catalog).contains(&format!("no certificate in {ca}")));
    fs::write(&file, "").unwrap();
    assert_eq!(refused(Identity::Catalog), format!("no certificate in {file}"));
    fs::write(&file, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
    assert!(refused(Identity::Catalog).starts_with(&format!("invalid certificate in {file}")));
    directory.sign_between([1_960, 1_969], "catalog", &["catalog.bazaar.internal"]);
    assert_eq!(refused(Identity::Catalog).split(": ").nth(1), Some("it expired before 1970"));
}

/// By default, rustls prefers P-384, which takes several times as long.
#[tokio::test]
async fn the_key_exchange_uses_a_fast_curve() {
    let directory = Directory::new();
    directory.sign_catalog();
    let served = served(&directory).await;
    let connector = directory.connector(Some(directory.sign("peer", &["frontend.bazaar.internal"])));
    let stream = TcpStream::connect(&served.address).await.unwrap();
    let Either::Right(stream) = connector.to_host(stream, "127.0.0.1").await.unwrap() else { panic!("no TLS") };
    let (_, connection) = stream.get_ref();
    assert_eq!(connection.negotiated_key_exchange_group().unwrap().name(), NamedGroup::X25519);
    assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full), "the client had to send a second hello");
}
