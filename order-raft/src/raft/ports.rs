//! Lets an operator change the ports of a replica in the configuration.
//!
//! The log stores the addresses with which each member joined. If the configuration has a different port on the same
//! host when this replica starts, that port is used. A different host means a different machine, which requires
//! replacing the replica. A wrong port cannot harm the log, because a link opens only to the intended Raft id of the
//! same cluster.

use std::{collections::BTreeMap, sync::OnceLock};

use bazaar_protocol::{Address, config::ClusterConfig};

use super::types::{Member, RaftId};

/// The addresses of the members that were known when this process started, with the ports from its configuration.
/// Members that join later are not included, because their stored addresses are newer than that configuration.
#[derive(Debug, Default)]
pub struct ConfiguredPorts(OnceLock<BTreeMap<RaftId, Member>>);

impl ConfiguredPorts {
    /// Combines the stored addresses of `members` with the ports in `config`. Only the first call has an effect.
    pub(crate) fn load<'a>(&self, members: impl Iterator<Item = (&'a RaftId, &'a Member)>, config: &ClusterConfig) {
        let configured = members.filter_map(|(id, stored)| {
            let replica = config.replica(id.replica).ok()?;
            let member = Member {
                peers: with_port(&stored.peers, &replica.peers),
                service: with_port(&stored.service, &replica.service),
                admin: with_port(&stored.admin, &replica.admin),
            };
            Some((*id, member))
        });
        self.0.get_or_init(|| configured.collect());
    }

    /// The addresses at which the member `id` listens: `stored`, unless the configuration has changed its ports.
    pub(crate) fn apply<'a>(&'a self, id: RaftId, stored: &'a Member) -> &'a Member {
        self.0.get().and_then(|members| members.get(&id)).unwrap_or(stored)
    }
}

/// Returns the configured address if it has the same host as the stored one, and otherwise the stored address.
fn with_port(stored: &str, configured: &Address) -> String {
    match stored.parse::<Address>() {
        Ok(address) if address.host() == configured.host() => configured.to_string(),
        _ => stored.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_changes_ports_but_no_host_and_no_later_member() {
        let config = "[[replica]]\nid = 1\npeers = 'a:11'\nservice = 'b:12'\nadmin = 'a:3'";
        let stored = Member { peers: "a:1".into(), service: "a:2".into(), admin: "a:3".into() };
        let id = RaftId::initial(1);
        let ports = ConfiguredPorts::default();
        ports.load([(&id, &stored)].into_iter(), &ClusterConfig::parse(config).unwrap());
        assert_eq!(*ports.apply(id, &stored), Member { peers: "a:11".into(), ..stored.clone() });
        assert_eq!(*ports.apply(RaftId { incarnation: 7, ..id }, &stored), stored);
    }
}
