//! TLS for listeners and clients.
//!
//! The processes of a cluster may communicate over an untrusted network, so each must authenticate its peers.
//! Certificates also expire, and an operator must be able to replace them while clients trade. Without `[tls]` in the
//! configuration, the same types use plain TCP, so callers need no second code path.
//!
//! # How the parts work together
//!
//! One certificate authority (CA) signs a certificate for every process. A DNS name in the certificate, such as
//! `replica-2.bazaar.internal`, is the [`Identity`] of the process. A process loads its files once, with [`Tls::load`],
//! and then creates all its listeners and connections from that value:
//!
//! - [`Tls::internal`] creates a listener for other processes and for operators. Clients must present a certificate.
//! - [`Tls::public`] creates a listener for the customers of the shop, who present no certificate.
//! - [`Tls::connector`] opens connections to other processes, and presents this process's certificate.
//!
//! At every handshake, rustls asks `ca.rs` to verify the peer, and `reloading_key.rs` for the certificate to
//! present. Both reload their files when the files change. [`expiry`] warns 30 days before a certificate expires. This
//! module only establishes who a peer is. `http/access.rs` decides which requests that peer may make.
//!
//! # Invariants
//!
//! - A process does not start with a certificate that names another process.
//! - A reload never replaces working files with files that are invalid, or that would lock this process or
//!   its clients out.
//! - Sessions are never resumed, so every new connection is verified against the current CA certificates. A reload
//!   does not close connections that are already open.
//!
//! # Example: a renewal
//!
//! ```text
//! the operator replaces replica-2.key   the key does not match the old certificate, so the old pair stays in use
//! the operator replaces replica-2.pem   the pair matches, names replica 2 and is signed by the CA, so it is loaded
//! a frontend connects to replica 2      the handshake uses the new pair; no process was restarted
//! ```
//!
//! Start reading at [`Tls::load`], and continue with `Files::reload`.

mod ca;
mod client;
pub mod expiry;
pub mod hosts;
mod identity;
mod listener;
mod pem;
mod reloading_key;

use std::{collections::BTreeSet, sync::Arc};

use anyhow::Result;
use bazaar_protocol::{
    Address,
    config::{ClusterConfig, TlsConfig},
};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    crypto::{
        CryptoProvider,
        ring::{
            self,
            kx_group::{SECP256R1, SECP384R1, X25519},
        },
    },
    server::{NoServerSessionStorage, WantsServerCert},
};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

use self::{ca::Ca, reloading_key::ReloadingKey};
pub use self::{
    client::Connector,
    identity::{Identity, Peer},
    listener::{HandshakeError, Listener, TlsAcceptor},
};
use crate::{
    dns,
    security::{agreement, cross_site::ClusterNames, reload},
    telemetry::warnings::{self, Topic},
};

/// A plaintext (left) or TLS (right) connection, for protocols other than HTTP.
pub type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Returns the crypto provider for all TLS connections, which is `ring`. Its clients offer the fastest key exchange
/// first.
#[allow(
    deprecated,
    reason = "rustls prefers aws-lc for post-quantum key exchange, but that takes much longer to compile"
)]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { kx_groups: vec![X25519, SECP256R1, SECP384R1], ..ring::default_provider() })
}

/// Returns a builder for an HTTP client that uses no proxy and trusts no certificate. It does not load the system CA
/// certificates, because a machine may have none.
pub fn http_client() -> reqwest::ClientBuilder {
    let config = client_config().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    http_client_with(config)
}

/// Returns a builder for an HTTP client with these TLS settings, our DNS cache, and no proxy.
fn http_client_with(config: ClientConfig) -> reqwest::ClientBuilder {
    reqwest::Client::builder().no_proxy().dns_resolver(dns::Resolver).tls_backend_preconfigured(config)
}

/// Starts building a client TLS configuration. The caller must add a server verifier.
fn client_config() -> rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier> {
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
}

/// Starts building a server TLS configuration. The caller must add a client verifier.
fn server_config() -> rustls::ConfigBuilder<ServerConfig, rustls::WantsVerifier> {
    // Whatever the order, a rustls server chooses P-384 if it can, and a handshake then takes several times as much CPU
    // time. Every TLS 1.3 client supports P-256 (RFC 8446, section 9.1).
    let provider = CryptoProvider { kx_groups: vec![X25519, SECP256R1], ..Arc::unwrap_or_clone(provider()) };
    ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
}

/// The TLS setup of a process. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Tls {
    files: Option<Arc<Files>>,
    /// The host names in the configuration. A listener without TLS uses them to reject requests for other hosts.
    names: ClusterNames,
}

/// The certificates and keys of a process. Each file is reloaded when it changes.
#[derive(Debug)]
struct Files {
    ca: Arc<Ca>,
    /// The key pair for internal listeners and for outgoing connections.
    own: Arc<ReloadingKey>,
    /// The key pair for public listeners. It is the same as `own`, unless the configuration specifies a public
    /// certificate.
    public: Arc<ReloadingKey>,
    /// This process's configured hosts.
    hosts: Vec<String>,
}

impl Tls {
    /// Loads the files for this process and reloads them when they change, until the result is dropped.
    pub fn load(config: Option<&TlsConfig>, process: Identity) -> Result<Self> {
        Self::load_for(config, process, Vec::new())
    }

    /// Implements [`Self::load`]. The other processes connect to this one at `hosts`.
    fn load_for(config: Option<&TlsConfig>, process: Identity, hosts: Vec<String>) -> Result<Self> {
        let Some(config) = config else { return Ok(Self::default()) };
        let file = |pattern: &str| pattern.replace("{process}", &process.to_string());
        let own = Arc::new(ReloadingKey::load(file(&config.certificate), file(&config.key), Some(process))?);
        let public = match (&config.public_certificate, &config.public_key) {
            (Some(certificate), Some(key)) => Arc::new(ReloadingKey::load(file(certificate), file(key), None)?),
            _ => Arc::clone(&own),
        };
        let files = Arc::new(Files { ca: Arc::new(Ca::load(file(&config.ca))?), own, public, hosts });
        files.warn_if_rejected();
        reload::keep_fresh(&files, Files::reload);
        Ok(Self { files: Some(files), names: ClusterNames::default() })
    }

    /// Loads the files of a server, like [`Self::load`]. Also records the configured host names, so that listeners
    /// without TLS accept requests for those names.
    pub fn of_server(config: &ClusterConfig, process: Identity) -> Result<Self> {
        agreement::fingerprint_settings(config);
        let addresses = match process {
            Identity::Replica(id) => {
                config.replica(id).map_or(vec![], |own| vec![&own.service, &own.peers, &own.admin])
            }
            Identity::Catalog => vec![&config.catalog.service],
            Identity::Frontend | Identity::Operator | Identity::Monitor => vec![],
        };
        let is_host = |address: &&Address| !address.ip().is_some_and(|ip| ip.is_unspecified());
        let hosts: BTreeSet<String> =
            addresses.into_iter().filter(is_host).map(|address| address.host().to_owned()).collect();
        let tls = Self::load_for(config.tls.as_ref(), process, hosts.into_iter().collect())?;
        Ok(Self { names: ClusterNames::of(config), ..tls })
    }

    /// Reloads changed files now. If a file is invalid, logs the error and keeps the previous content.
    pub fn reload(&self) {
        if let Some(files) = &self.files {
            files.reload();
        }
    }

    /// Whether this process uses TLS.
    pub fn is_on(&self) -> bool {
        self.files.is_some()
    }

    /// A listener for processes and operators. With TLS, clients need a certificate signed by the CA.
    pub fn internal(&self, listener: TcpListener) -> Listener {
        let Some(files) = &self.files else { return Listener::plain(listener, &self.names) };
        let verifier = Arc::clone(&files.ca);
        let config = without_resumption(server_config().with_client_cert_verifier(verifier), &files.own);
        Listener::with_tls(listener, TlsAcceptor { config, identifies_peers: true })
    }

    /// A listener for clients, which need no certificate.
    pub fn public(&self, listener: TcpListener) -> Listener {
        let Some(files) = &self.files else { return Listener::plain(listener, &self.names) };
        let config = without_resumption(server_config().with_no_client_auth(), &files.public);
        Listener::with_tls(listener, TlsAcceptor { config, identifies_peers: false })
    }

    /// Opens connections to other processes.
    pub fn connector(&self) -> Connector {
        let Some(files) = &self.files else { return Connector::default() };
        Connector::of(&files.ca, Some(&files.own))
    }
}

impl Files {
    /// Reloads the CA certificates, this process's certificate and the public certificate, if their files have changed.
    /// A new file that is invalid, or that would lock this process out, is ignored with a warning.
    fn reload(&self) {
        self.ca.reload(&self.own.current().cert);
        self.own.reload(|chain| self.ca.check(chain));
        if !Arc::ptr_eq(&self.own, &self.public) {
            // Only the clients know the CA of the public certificate, so only its validity period can be checked here.
            self.public.reload(|chain| expiry::check_period(&chain[0]));
        }
        self.warn_if_rejected();
    }

    /// Sets a warning if the CA rejects this process's certificate, or if it is for other hosts. Clears the warning
    /// otherwise.
    ///
    /// A process starts even with a rejected certificate. The cause may be clock skew, and the operator can also
    /// replace the files while the process runs.
    fn warn_if_rejected(&self) {
        let chain = &self.own.current().cert;
        let rejection = self.ca.check(chain).and_then(|()| hosts::require(&chain[0], &self.hosts)).err();
        let text = |error| format!("other processes will reject this process's certificate: {error:#}");
        warnings::set(Topic::Certificate, "own", rejection.map(text));
    }
}

/// Finishes the TLS settings of a server that presents `key`, and disables session resumption. Every connection must
/// then present its certificate again, so a client can no longer connect once its CA is removed.
fn without_resumption(
    config: rustls::ConfigBuilder<ServerConfig, WantsServerCert>,
    key: &Arc<ReloadingKey>,
) -> Arc<ServerConfig> {
    let mut config = config.with_cert_resolver(Arc::clone(key) as _);
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::{HandshakeKind, version::TLS12};

    use super::*;

    /// Our own clients use TLS 1.3, which resumes in another way.
    #[test]
    fn no_session_of_tls_1_2_is_resumed() {
        crate::testing::alone(async || {
            let name = Identity::Frontend.dns_name();
            let pair = rcgen::generate_simple_self_signed([name.clone()]).unwrap();
            let [certificate, key] =
                [("pem", pair.cert.pem()), ("key", pair.signing_key.serialize_pem())].map(|(file, text)| {
                    std::fs::write(file, text).unwrap();
                    file.to_owned()
                });
            let files =
                TlsConfig { ca: certificate.clone(), certificate, key, public_certificate: None, public_key: None };
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let listener = Tls::load(Some(&files), Identity::Frontend).unwrap().public(listener);
            let acceptor = listener.acceptor().unwrap();

            let mut roots = RootCertStore::empty();
            roots.add(pair.cert.der().clone()).unwrap();
            let client = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS12]).unwrap();
            let client = Arc::new(client.with_root_certificates(roots).with_no_client_auth());
            for _ in 0..2 {
                let stream = TcpStream::connect(address).await.unwrap();
                let connector = tokio_rustls::TlsConnector::from(Arc::clone(&client));
                let (connected, _accepted) = tokio::join!(
                    connector.connect(name.clone().try_into().unwrap(), stream),
                    acceptor.accept(listener.accept().await.unwrap().0, Duration::from_secs(60)),
                );
                assert_eq!(connected.unwrap().get_ref().1.handshake_kind(), Some(HandshakeKind::Full));
            }
        });
    }
}
