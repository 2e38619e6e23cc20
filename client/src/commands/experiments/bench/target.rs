//! The frontend to measure.

use std::{io, net::SocketAddr, time::Duration};

use crate::api::connection::Connection;
use anyhow::{Context, Result, anyhow, ensure};
use bazaar_service::security::tls::Connector;
use reqwest::Url;
use tokio::{
    net::{TcpStream, lookup_host},
    time::timeout,
};

use crate::api::frontend::Frontend;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The address of the frontend.
#[derive(Debug)]
pub struct Target {
    /// The value of the `Host` header: host and port, without a user name.
    pub authority: String,
    host: String,
    address: SocketAddr,
    connector: Connector,
}

impl Target {
    /// Resolves the host name once for all connections.
    pub async fn resolve(frontend: &Frontend) -> Result<Self> {
        let url = frontend.url();
        let parsed = Url::parse(url)?;
        let host =
            parsed.host_str().ok_or_else(|| anyhow!("invalid frontend URL '{url}': it has no host; check --url"))?;
        // The resolver expects IPv6 addresses without brackets.
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let port = parsed.port_or_known_default().unwrap_or(80);
        let mut addresses = lookup_host((host, port)).await.with_context(|| format!("cannot resolve '{host}'"))?;
        let address = addresses.next().ok_or_else(|| anyhow!("cannot resolve '{host}'; check --url"))?;
        let is_tls = parsed.scheme() == "https";
        let connector = if is_tls { frontend.access().connector().clone() } else { Connector::default() };
        ensure!(is_tls == connector.is_on(), "{url} uses TLS; set its certificate authority with --ca");
        Ok(Self { authority: host_and_port(&parsed).to_owned(), host: host.to_owned(), address, connector })
    }

    pub async fn connect(&self) -> io::Result<Connection> {
        let opening = async {
            let stream = TcpStream::connect(self.address).await?;
            stream.set_nodelay(true)?;
            self.connector.to_host(stream, &self.host).await
        };
        Ok(Connection::over(timeout(CONNECT_TIMEOUT, opening).await??))
    }
}

fn host_and_port(url: &Url) -> &str {
    let authority = url.authority();
    authority.rsplit_once('@').map_or(authority, |(_, host)| host)
}

/// Groups errors for counting.
pub fn error_kind(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".into(),
        io::ErrorKind::TimedOut => "connection timeout".into(),
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof => {
            "connection broke".into()
        }
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_host_header_has_no_user_name() {
        for (url, expected) in [
            ("http://user:p%40ss@127.0.0.1:8080", "127.0.0.1:8080"),
            ("http://user@127.0.0.1", "127.0.0.1"),
            ("http://127.0.0.1:8080", "127.0.0.1:8080"),
            ("http://user:pw@[::1]:8080", "[::1]:8080"),
        ] {
            let target = Target::resolve(&Frontend::new(url).unwrap()).await.unwrap();
            assert_eq!(target.authority, expected, "{url}");
        }
    }
}
