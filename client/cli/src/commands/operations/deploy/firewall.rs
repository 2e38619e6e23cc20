//! Writes the nftables rules that close a host's internal ports to strangers.
//!
//! The rules concern only those ports, so they cannot lock out SSH or clients. They are written on the host itself,
//! because the names of the other hosts may resolve differently on the operator's computer.

use std::{
    collections::BTreeSet,
    net::{IpAddr, ToSocketAddrs},
};

use anyhow::{Context, Result};
use bazaar_protocol::{ReplicaId, config::ClusterConfig};
use bazaar_runtime::process::output;

use crate::output::terminal::print_note;

/// The addresses to which the name of one host resolves.
type Addresses = BTreeSet<IpAddr>;

/// Prints the rules for the host of the replica `own`. The networks in `allow` may reach the internal ports too.
pub(super) fn print(config: &ClusterConfig, own: ReplicaId, allow: &[String]) -> Result<()> {
    let mut ports = BTreeSet::from([config.frontend.internal.port(), config.frontend.admin.port()]);
    ports.insert(config.catalog.service.port());
    let mut own_addresses = Addresses::new();
    let mut others = Vec::new();
    for replica in &config.replicas {
        let addresses = resolve(replica.service.host())?;
        if replica.id == own {
            ports.extend([replica.service.port(), replica.peers.port(), replica.admin.port()]);
            own_addresses = addresses;
        } else {
            others.push(addresses);
        }
    }
    let open = open_families(&own_addresses, &others);
    for family in &open {
        print_note(&format!(
            "warning: only some hosts have a known {family} address, so the firewall stays open for it"
        ));
    }
    let hosts = others.iter().flatten().chain(&own_addresses).map(IpAddr::to_string);
    output::print_line(rules(&ports, &open, allow.iter().cloned().chain(hosts)));
    Ok(())
}

fn resolve(host: &str) -> Result<Addresses> {
    let found = (host, 0).to_socket_addrs();
    let found =
        found.with_context(|| format!("cannot resolve {host} for the firewall; add it to DNS or /etc/hosts"))?;
    Ok(found.map(|address| address.ip()).collect())
}

/// The address families, as nftables calls them, that cannot be filtered. A host that is known only by its IPv4 address
/// reaches an IPv6 host from an unknown address, and vice versa.
fn open_families(own: &Addresses, others: &[Addresses]) -> Vec<&'static str> {
    let is_open = |is_ipv6: bool| {
        let has_family = |host: &Addresses| host.iter().any(|address| address.is_ipv6() == is_ipv6);
        let is_used = has_family(own) || others.iter().any(has_family);
        is_used && !others.iter().all(has_family)
    };
    [("ipv4", false), ("ipv6", true)]
        .into_iter()
        .filter(|(_, is_ipv6)| is_open(*is_ipv6))
        .map(|(name, _)| name)
        .collect()
}

/// The rules that close the `ports` to all but loopback, the `open` families and the `sources`, which are addresses or
/// networks.
fn rules(ports: &BTreeSet<u16>, open: &[&str], sources: impl Iterator<Item = String>) -> String {
    let families = open.iter().map(|family| format!("meta nfproto {family}"));
    let sources = sources.map(|source| format!("{} saddr {source}", if source.contains(':') { "ip6" } else { "ip" }));
    let accepted: Vec<String> = families.chain(sources).map(|rule| format!("{rule} accept")).collect();
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    // The first two lines remove earlier rules, whether or not there are any.
    format!(
        r#"add table inet bazaar
delete table inet bazaar
table inet bazaar {{
  chain input {{
    type filter hook input priority filter; policy accept;
    iifname "lo" accept
    {}
    tcp dport {{ {} }} drop
  }}
}}"#,
        accepted.join("\n    "),
        ports.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_family_stays_open_only_if_a_host_may_use_it_from_an_unknown_address() {
        let addresses = |host: &str| host.split(' ').map(|address| address.parse().unwrap()).collect::<Addresses>();
        for (own, others, expected) in [
            ("10.0.0.1", ["10.0.0.2", "10.0.0.3"], ""),
            ("fd00::1", ["fd00::2", "fd00::3"], ""),
            ("127.0.1.1", ["10.0.0.2 fd00::2", "10.0.0.3 fd00::3"], ""),
            ("10.0.0.1 fd00::1", ["10.0.0.2", "10.0.0.3"], "ipv6"),
            ("127.0.1.1", ["fd00::2", "fd00::3"], "ipv4"),
            ("10.0.0.1", ["fd00::2", "10.0.0.3"], "ipv4 ipv6"),
        ] {
            assert_eq!(open_families(&addresses(own), &others.map(addresses)).join(" "), expected, "{own} {others:?}");
        }
    }

    #[test]
    fn only_the_internal_ports_are_dropped_and_only_after_the_exceptions() {
        let sources = ["10.0.0.0/24", "fd00::2", "2001:db8:1:2:3:4:5:6"].map(str::to_owned);
        let text = rules(&BTreeSet::from([16006, 8087]), &["ipv6"], sources.into_iter());
        let expected = "
    meta nfproto ipv6 accept
    ip saddr 10.0.0.0/24 accept
    ip6 saddr fd00::2 accept
    ip6 saddr 2001:db8:1:2:3:4:5:6 accept
    tcp dport { 8087, 16006 } drop\n";
        assert!(text.contains(expected) && text.contains("policy accept"), "{text}");
    }
}
