//! Host names, addresses and networks. They end up in shell scripts and firewall rules, so all of them are validated.

use std::{net::IpAddr, str::FromStr};

use rustls::pki_types::DnsName;

/// A host as given on the command line: `ADDRESS` or `ADDRESS=PUBLIC`.
#[derive(Debug, Clone)]
pub(super) struct Host {
    /// The name or address at which the other hosts reach this host.
    pub(super) address: String,
    /// The name or address at which clients and operators reach this host, if that is a different one.
    pub(super) public: Option<String>,
}

impl FromStr for Host {
    type Err = String;

    /// Parses `ADDRESS` or `ADDRESS=PUBLIC`, and validates both parts.
    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((address, public)) => Ok(Self { address: parse_host(address)?, public: Some(parse_host(public)?) }),
            None => Ok(Self { address: parse_host(text)?, public: None }),
        }
    }
}

/// Validates a host and normalizes it: a name is lower-cased, and an IP address is reduced to its shortest form,
/// without brackets.
pub(super) fn parse_host(text: &str) -> Result<String, String> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    match bare.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() || ip.is_multicast() => Err(format!("{ip} is not a unicast address")),
        Ok(ip) => Ok(ip.to_canonical().to_string()),
        // Remove a trailing dot, because names in certificates have none.
        Err(_) if DnsName::try_from(text).is_ok() => Ok(text.trim_end_matches('.').to_ascii_lowercase()),
        Err(_) => Err(format!("expected a host name or an IP address, without user or port, got '{text}'")),
    }
}

/// Validates and normalizes an IP address or a network, such as `10.0.0.9` or `10.0.0.0/24`.
pub(crate) fn parse_network(text: &str) -> Result<String, String> {
    let invalid = || format!("expected an IP address or a network, such as 10.0.0.0/24, got '{text}'");
    let (ip, bits) = text.split_once('/').map_or((text, None), |(ip, bits)| (ip, Some(bits)));
    let ip: IpAddr = ip.parse().map_err(|_| invalid())?;
    let bits_max = if ip.is_ipv4() { 32 } else { 128 };
    match bits.map(str::parse::<u8>) {
        None => Ok(ip.to_string()),
        Some(Ok(bits)) if bits <= bits_max => Ok(format!("{ip}/{bits}")),
        Some(_) => Err(invalid()),
    }
}
