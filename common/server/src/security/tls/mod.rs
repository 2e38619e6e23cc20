//! TLS for listeners and clients.
//!
//! A process loads its files once with [`Tls::load`]. [`Tls::internal`] and [`Tls::public`] create listeners,
//! [`Tls::caller`] creates the HTTP client for calls between processes, [`Tls::connector`] is for other connections.
//! Without `[tls]` in the configuration, all of them use plain TCP.

mod authority;
mod client;
pub mod expiry;
mod identity;
mod listener;
mod pem;
mod reloading_key;

use std::sync::Arc;

use anyhow::{Context, Result};
use bazaar_protocol::config::{ClusterConfig, TlsConfig};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    crypto::{CryptoProvider, ring},
    server::{NoServerSessionStorage, WantsServerCert},
};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

use self::{authority::Authority, reloading_key::ReloadingKey};
pub use self::{
    client::Connector,
    identity::{Identity, Peer},
    listener::{HandshakeError, Listener, TlsAcceptor},
};
use crate::{
    dns,
    security::{other_sites::ClusterNames, reload},
    telemetry::warnings::{self, Topic},
};

/// A connection without TLS (left) or with it (right), for protocols other than HTTP.
pub type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// The base of all HTTP clients: no proxy, and no CA certificates of the system, which may not exist.
pub fn http_client() -> reqwest::ClientBuilder {
    let config = client_config().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    http_client_with(config)
}

fn http_client_with(config: ClientConfig) -> reqwest::ClientBuilder {
    reqwest::Client::builder().no_proxy().dns_resolver(dns::Resolver).tls_backend_preconfigured(config)
}

fn client_config() -> rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier> {
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
}

fn server_config() -> rustls::ConfigBuilder<ServerConfig, rustls::WantsVerifier> {
    ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
}

/// The TLS setup of a process. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Tls {
    files: Option<Arc<Files>>,
    /// Without a certificate, a listener has to check these itself.
    names: ClusterNames,
}

/// Each file is reloaded when it changes.
#[derive(Debug)]
struct Files {
    authority: Arc<Authority>,
    own: Arc<ReloadingKey>,
    public: Arc<ReloadingKey>,
}

impl Tls {
    /// Loads the files for this process and reloads them when they change, until the result is dropped.
    pub fn load(config: Option<&TlsConfig>, process: Identity) -> Result<Self> {
        let Some(config) = config else { return Ok(Self::default()) };
        let file = |pattern: &str| pattern.replace("{process}", &process.to_string());
        let own = Arc::new(ReloadingKey::load(file(&config.certificate), file(&config.key), Some(process))?);
        let public = match (&config.public_certificate, &config.public_key) {
            (Some(certificate), Some(key)) => Arc::new(ReloadingKey::load(file(certificate), file(key), None)?),
            _ => Arc::clone(&own),
        };
        let files = Arc::new(Files { authority: Arc::new(Authority::load(file(&config.authority))?), own, public });
        files.warn_if_rejected();
        reload::keep_fresh(&files, Files::reload).context("cannot install the handler for SIGHUP")?;
        Ok(Self { files: Some(files), names: ClusterNames::default() })
    }

    /// Like [`Self::load`], for a server. Its listeners can also be reached under the names in the configuration.
    pub fn of_server(config: &ClusterConfig, process: Identity) -> Result<Self> {
        Ok(Self { names: ClusterNames::of(config), ..Self::load(config.tls.as_ref(), process)? })
    }

    /// Reloads changed files now. If a file is invalid, logs the error and keeps the previous content.
    pub fn reload(&self) {
        if let Some(files) = &self.files {
            files.reload();
        }
    }

    pub fn is_on(&self) -> bool {
        self.files.is_some()
    }

    /// A listener for processes and operators. With TLS, clients need a certificate signed by the CA.
    pub fn internal(&self, listener: TcpListener) -> Listener {
        let Some(files) = &self.files else { return Listener::plain(listener, &self.names) };
        let verifier = Arc::clone(&files.authority);
        let config = without_resumption(server_config().with_client_cert_verifier(verifier), &files.own);
        Listener::with_tls(listener, config, true)
    }

    /// A listener for clients, which need no certificate.
    pub fn public(&self, listener: TcpListener) -> Listener {
        let Some(files) = &self.files else { return Listener::plain(listener, &self.names) };
        let config = without_resumption(server_config().with_no_client_auth(), &files.public);
        Listener::with_tls(listener, config, false)
    }

    /// Opens connections to other processes.
    pub fn connector(&self) -> Connector {
        let Some(files) = &self.files else { return Connector::default() };
        Connector::of(&files.authority, Some(&files.own))
    }
}

impl Files {
    fn reload(&self) {
        self.authority.reload(&self.own.current().cert);
        self.own.reload(|chain| self.authority.check(chain));
        if !Arc::ptr_eq(&self.own, &self.public) {
            // Its authority is one that only the clients know.
            self.public.reload(|chain| expiry::check_period(&chain[0]));
        }
        self.warn_if_rejected();
    }

    /// A start has no earlier certificate to keep. It does not fail, because the clock may be wrong, and a reload can help.
    fn warn_if_rejected(&self) {
        let rejection = self.authority.check(&self.own.current().cert).err();
        let text = |error| format!("other processes will reject the certificate of this one: {error:#}");
        warnings::set(Topic::Certificate, "own", rejection.map(text));
    }
}

/// Disables session resumption, so that every connection presents its certificate again. Clients are then locked out as
/// soon as their CA is removed.
fn without_resumption(
    config: rustls::ConfigBuilder<ServerConfig, WantsServerCert>,
    key: &Arc<ReloadingKey>,
) -> Arc<ServerConfig> {
    let mut config = config.with_cert_resolver(Arc::clone(key) as _);
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}
