//! `--check`: checks whether a process could start.

use std::{
    io::{Write as _, stdout},
    net::ToSocketAddrs,
};

use anyhow::{Context, Result};
use bazaar_protocol::{Address, config::ClusterConfig};

use super::start::warn_if_loopback;
use crate::security::{
    args::check_exposure,
    auth::Auth,
    tls::{Identity, Tls},
};

/// Checks what a process needs before it binds its listeners, and prints one [`listener_line`] for each.
pub fn check(identity: Identity, config: &ClusterConfig, listeners: &[(&str, Address)]) -> Result<()> {
    Tls::load(config.tls.as_ref(), identity)?;
    Auth::load(config.auth.as_ref())?;
    let mut lines = String::new();
    for (name, address) in listeners {
        let what = format!("the {name} listener");
        let resolved = (address.host(), address.port()).to_socket_addrs();
        for resolved in resolved.with_context(|| format!("{what} cannot listen on {address}"))? {
            check_exposure(resolved, &what, config)?;
            warn_if_loopback(address, resolved.ip(), &what);
        }
        lines += &listener_line(name, address);
    }
    stdout().write_all(lines.as_bytes()).context("cannot write to stdout")
}

/// Formats the name and address of a listener in machine-readable form, such as `public 127.0.0.1:8080`.
pub fn listener_line(name: &str, address: &Address) -> String {
    format!("{name} {address}\n")
}

/// Reads a line that [`listener_line`] wrote.
pub fn parse_listener(line: &str) -> Option<(&str, Address)> {
    let (name, address) = line.trim_end().split_once(' ')?;
    Some((name, address.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_is_read_as_it_was_written() {
        for address in ["127.0.0.1:8080", "[::1]:8080", "catalog:8087"] {
            let address = address.parse().unwrap();
            assert_eq!(parse_listener(&listener_line("public", &address)), Some(("public", address)));
        }
        assert_eq!(parse_listener("started"), None);
    }
}
