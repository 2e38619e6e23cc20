//! Connections to other processes, with or without TLS.

use std::{io, sync::Arc};

use anyhow::Result;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{Stream, ca::Ca, client_config, http_client, http_client_with, reloading_key::ReloadingKey};

/// The TLS settings for outgoing connections. The default value uses plain TCP. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct Connector(Option<Arc<ClientConfig>>);

impl Connector {
    /// Creates a connector that verifies servers against `ca`, and presents the certificate `own` if there is
    /// one.
    pub(super) fn of(ca: &Arc<Ca>, own: Option<&Arc<ReloadingKey>>) -> Self {
        // rustls calls every custom verifier "dangerous". Ours does the standard checks, with CA certificates that can
        // be reloaded.
        let config = client_config().dangerous().with_custom_certificate_verifier(Arc::clone(ca) as _);
        Self(Some(Arc::new(match own {
            Some(key) => config.with_client_cert_resolver(Arc::clone(key) as _),
            None => config.with_no_client_auth(),
        })))
    }

    /// Creates a connector for a process without listeners, such as `bazaar`. `ca` is the path of the CA certificates.
    /// `pair` holds the paths of a certificate and its key, for servers that require a client certificate.
    pub fn load(ca: String, pair: Option<(String, String)>) -> Result<Self> {
        let pair = pair.map(|(certificate, key)| ReloadingKey::load(certificate, key, None)).transpose()?.map(Arc::new);
        Ok(Self::of(&Arc::new(Ca::load(ca)?), pair.as_ref()))
    }

    /// Whether connections use TLS.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Returns a builder for an HTTP client with these TLS settings. The caller can add other settings, such as
    /// timeouts.
    pub fn client_builder(&self) -> reqwest::ClientBuilder {
        match &self.0 {
            None => http_client(),
            Some(config) => http_client_with(ClientConfig::clone(config)),
        }
    }

    /// Performs the TLS handshake as a client, and fails unless the server's certificate is valid for `host`. Without
    /// TLS, returns the stream unchanged.
    pub async fn to_host(&self, stream: TcpStream, host: &str) -> io::Result<Stream> {
        let Some(config) = &self.0 else { return Ok(Stream::Left(stream)) };
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let secured = TlsConnector::from(Arc::clone(config)).connect(name, stream).await?;
        Ok(Stream::Right(Box::new(secured.into())))
    }
}
