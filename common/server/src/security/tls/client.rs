//! Connections to other processes, with or without TLS.

use std::{io, sync::Arc};

use anyhow::Result;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{Stream, authority::Authority, client_config, http_client, http_client_with, reloading_key::ReloadingKey};

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Connector(Option<Arc<ClientConfig>>);

impl Connector {
    pub(super) fn of(authority: &Arc<Authority>, own: Option<&Arc<ReloadingKey>>) -> Self {
        let config = client_config().dangerous().with_custom_certificate_verifier(Arc::clone(authority) as _);
        Self(Some(Arc::new(match own {
            Some(key) => config.with_client_cert_resolver(Arc::clone(key) as _),
            None => config.with_no_client_auth(),
        })))
    }

    /// For programs without listeners. `pair` is a certificate and its key, for servers that require one.
    pub fn load(authority: String, pair: Option<(String, String)>) -> Result<Self> {
        let pair = pair.map(|(certificate, key)| ReloadingKey::load(certificate, key, None)).transpose()?.map(Arc::new);
        Ok(Self::of(&Arc::new(Authority::load(authority)?), pair.as_ref()))
    }

    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// For HTTP clients with other settings.
    pub fn client_builder(&self) -> reqwest::ClientBuilder {
        match &self.0 {
            None => http_client(),
            Some(config) => http_client_with(ClientConfig::clone(config)),
        }
    }

    /// Performs the TLS handshake. Fails unless the server's certificate names this host.
    pub async fn to_host(&self, stream: TcpStream, host: &str) -> io::Result<Stream> {
        let Some(config) = &self.0 else { return Ok(Stream::Left(stream)) };
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let secured = TlsConnector::from(Arc::clone(config)).connect(name, stream).await?;
        Ok(Stream::Right(Box::new(secured.into())))
    }
}
