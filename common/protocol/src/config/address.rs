//! Network addresses with a host name or an IP address.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    str::FromStr,
};

use serde::{Deserialize, Serialize};

/// Longest host name (RFC 1035, section 2.3.4).
const HOST_BYTES_MAX: usize = 253;

/// `host:port`. The host is an IP address (IPv6 in brackets) or a name. Names are resolved for each new connection and
/// listener, so a process can move to another machine and keep its name.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    host: String,
    port: u16,
}

impl Address {
    /// Creates an address without validating it. `host` is a name, or an IP address without brackets.
    pub fn new(host: &str, port: u16) -> Self {
        Self { host: host.to_owned(), port }
    }

    /// The name or IP address. IPv6 addresses have no brackets here.
    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// The IP address, or `None` if the host is a DNS name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let wrong = || "expected HOST:PORT, such as 127.0.0.1:8080 or shop.example:8080".to_owned();
        let (host, port) = text.rsplit_once(':').ok_or_else(wrong)?;
        let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(inner) => inner.parse::<Ipv6Addr>().map_err(|_| wrong())?.to_string(),
            None if is_host(host) => host.to_owned(),
            None => return Err(wrong()),
        };
        Ok(Self { host, port: port.parse().map_err(|_| wrong())? })
    }
}

/// Whether `text` has the form of a host name or an IPv4 address.
fn is_host(text: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    text.len() <= HOST_BYTES_MAX && text.strip_suffix('.').unwrap_or(text).split('.').all(is_label)
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_string(), port: address.port() }
    }
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse().map_err(|expected| format!("{expected}, got {text:?}"))
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_round_trip() {
        for text in ["127.0.0.1:8080", "[::1]:8080", "replica-1.orders.shop.svc:16006", "order_1:1", "localhost:65535"]
        {
            let address: Address = text.parse().unwrap();
            assert_eq!(address.to_string(), text);
        }
        let ipv6: Address = "[::1]:80".parse().unwrap();
        assert_eq!((ipv6.host(), ipv6.port()), ("::1", 80));
        assert_eq!(ipv6.ip(), Some(IpAddr::from(Ipv6Addr::LOCALHOST)));
        assert_eq!(Address::from(SocketAddr::from(([10, 0, 0, 1], 5))).to_string(), "10.0.0.1:5");
    }

    #[test]
    fn a_host_name_is_no_longer_than_dns_allows() {
        let is_valid = |bytes| format!("{}:1", "a".repeat(bytes)).parse::<Address>().is_ok();
        assert_eq!([HOST_BYTES_MAX, HOST_BYTES_MAX + 1].map(is_valid), [true, false]);
    }

    #[test]
    fn invalid_addresses_are_rejected_with_an_example() {
        for text in
            ["", ":80", "host", "host:", "host:port", "host:65536", "::1:80", "[host]:80", "a..b:1", "a/b:1", "a b:1"]
        {
            let error = text.parse::<Address>().unwrap_err();
            assert!(error.contains("HOST:PORT"), "{text}: {error}");
        }
    }
}
