//! Opens the connections of a benchmark to the frontend.

use anyhow::{Result, anyhow, ensure};
use bazaar_server::{CallError, connection::Connection, security::tls::Connector};
use reqwest::Url;

use crate::api::frontend::Frontend;

/// The address and the TLS settings of the frontend that a benchmark measures.
#[derive(Debug)]
pub struct Target {
    /// The value of the `Host` header: host and port, without a user name.
    pub authority: String,
    /// The name or IP address that the frontend's certificate must contain.
    host: String,
    /// Where to connect, in the form `host:port`.
    address: String,
    connector: Connector,
}

impl Target {
    /// Takes the address from the current URL of the frontend. Fails if the URL has no host, or if it begins with
    /// `https` and no certificate authority is set.
    pub fn of(frontend: &Frontend) -> Result<Self> {
        let url = frontend.url();
        let parsed = Url::parse(url)?;
        let host =
            parsed.host_str().ok_or_else(|| anyhow!("invalid frontend URL '{url}': it has no host; check --url"))?;
        let address = format!("{host}:{}", parsed.port_or_known_default().unwrap_or(80));
        // Certificates have IPv6 addresses without brackets.
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let is_tls = parsed.scheme() == "https";
        let connector = if is_tls { frontend.access().connector().clone() } else { Connector::default() };
        ensure!(is_tls == connector.is_on(), "{url} uses TLS; set its certificate authority with --ca");
        Ok(Self { authority: host_and_port(&parsed).to_owned(), host: host.to_owned(), address, connector })
    }

    /// Opens a new connection to the frontend, with TLS if its URL begins with `https`.
    pub async fn connect(&self) -> Result<Connection, CallError> {
        Connection::open(&self.connector, &self.address, &self.host).await
    }
}

/// The `host:port` part of a URL, without the `user:password@` that can precede it.
fn host_and_port(url: &Url) -> &str {
    let authority = url.authority();
    authority.rsplit_once('@').map_or(authority, |(_, host)| host)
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
            let target = Target::of(&Frontend::new(url).unwrap()).unwrap();
            assert_eq!(target.authority, expected, "{url}");
        }
    }
}
