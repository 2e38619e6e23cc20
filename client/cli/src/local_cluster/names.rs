//! The processes of a local cluster and their listeners.

use std::{collections::HashMap, fmt, str::FromStr};

use bazaar_protocol::{Address, ReplicaId, config::ClusterConfig};
use bazaar_runtime::parse_listener;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The maximum number of frontends in a local cluster. The ports of further frontends would collide with those of the
/// other processes.
pub(crate) const FRONTENDS_MAX: u16 = 50;

/// The values of a [`Target`], for help and errors.
pub(crate) const TARGETS: &str = "a replica number, leader, catalog, frontend, or frontend-2 and so on";

/// The name of a process in a local cluster. Names sort in startup order; processes stop in reverse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Name {
    Replica(ReplicaId),
    Catalog,
    /// A frontend and its number, counted from 1.
    Frontend(u16),
}

impl Name {
    /// The id, if this is a replica.
    pub fn replica(self) -> Option<ReplicaId> {
        if let Self::Replica(id) = self { Some(id) } else { None }
    }
}

impl fmt::Display for Name {
    /// Writes the name as files and messages use it, such as `replica-2`. The first frontend is plain `frontend`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::Replica(id) => format!("replica-{id}"),
            Self::Catalog => "catalog".to_owned(),
            Self::Frontend(1) => "frontend".to_owned(),
            Self::Frontend(number) => format!("frontend-{number}"),
        };
        f.pad(&name)
    }
}

impl Serialize for Name {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

impl FromStr for Name {
    type Err = String;

    /// Parses `catalog`, `frontend`, `frontend-N` or `replica-N`. A bare number also means a replica.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let frontend = || {
            let number = text.strip_prefix("frontend-")?.parse::<u16>().ok()?;
            if (1..=FRONTENDS_MAX).contains(&number) { Some(Self::Frontend(number)) } else { None }
        };
        match text {
            "catalog" => Ok(Self::Catalog),
            "frontend" => Ok(Self::Frontend(1)),
            _ => match text.strip_prefix("replica-").unwrap_or(text).parse() {
                Ok(id) => Ok(Self::Replica(id)),
                Err(_) => frontend().ok_or_else(|| format!("expected {TARGETS}")),
            },
        }
    }
}

/// The process on which a command acts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    Leader,
    Process(Name),
}

impl FromStr for Target {
    type Err = String;

    /// Parses the word `leader`, or else the name of a process.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "leader" { Ok(Self::Leader) } else { text.parse().map(Self::Process) }
    }
}

/// Lists all processes of a cluster with this configuration and this number of frontends.
pub(crate) fn processes(config: &ClusterConfig, frontends: u16) -> Vec<Name> {
    let replicas = config.replicas.iter().map(|replica| Name::Replica(replica.id));
    replicas.chain([Name::Catalog]).chain((1..=frontends).map(Name::Frontend)).collect()
}

/// An address on which a process accepts connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Listener {
    pub(crate) process: Name,
    /// The listener's name in the configuration, such as `public`, `service` or `peers`.
    #[serde(rename = "listener")]
    pub(crate) name: String,
    pub(crate) address: Address,
}

impl fmt::Display for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} listener of {}", self.name, self.process)
    }
}

impl Listener {
    /// Parses the listeners that a server prints when it is run with `--check`. Returns `None` if a line is malformed.
    pub(crate) fn parse_all<'a>(process: Name, lines: impl Iterator<Item = &'a str>) -> Option<Vec<Self>> {
        let listener = |line: &str| {
            let (name, address) = parse_listener(line)?;
            Some(Self { process, name: name.to_owned(), address })
        };
        lines.map(listener).collect()
    }

    /// The address at which the other processes expect this listener, according to `config`. Returns `None` for a
    /// frontend, and for a replica missing from `config`.
    pub(super) fn configured_address<'a>(&self, config: &'a ClusterConfig) -> Option<&'a Address> {
        let replica = |id| config.replicas.iter().find(|replica| replica.id == id);
        match (self.process, self.name.as_str()) {
            (Name::Catalog, _) => Some(&config.catalog.service),
            (Name::Replica(id), "service") => Some(&replica(id)?.service),
            (Name::Replica(id), "peers") => Some(&replica(id)?.peers),
            (Name::Replica(id), _) => Some(&replica(id)?.admin),
            (Name::Frontend(_), _) => None,
        }
    }

    /// Whether a connection to `other` would reach this listener. If either address has a host name, only the ports are
    /// compared.
    pub(super) fn is_reached_at(&self, other: &Address) -> bool {
        let ips = self.address.ip().zip(other.ip());
        self.address.port() == other.port() && ips.is_none_or(|(own, other)| own == other || own.is_unspecified())
    }
}

/// Looks for a listener that has port 0, shares its address with another one, or is not where the other processes
/// expect it. Returns a description of the first such problem.
///
/// A typical cause is an environment variable meant for one process but inherited by all of them.
pub(crate) fn conflict(listeners: &[Listener], config: &ClusterConfig) -> Option<String> {
    let mut users: HashMap<&Address, &Listener> = HashMap::new();
    for listener in listeners {
        let address = &listener.address;
        if address.port() == 0 {
            return Some(format!("{listener} has port 0, but needs a fixed port"));
        }
        if let Some(other) = users.insert(address, listener) {
            return Some(format!("{other} and {listener} cannot both listen on {address}"));
        }
        let configured = listener.configured_address(config);
        if let Some(configured) = configured.filter(|configured| !listener.is_reached_at(configured)) {
            return Some(format!("{listener} would use {address}, but the other processes connect to {configured}"));
        }
    }
    None
}

/// A subcommand of `bazaar cluster` that acts on one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Kill,
    Pause,
    Resume,
    Stop,
    Restart,
    Isolate,
    /// Reconnects all isolated replicas, regardless of the target.
    Heal,
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Stop => "stop",
            Self::Restart => "restart",
            Self::Isolate => "isolate",
            Self::Heal => "heal",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = include_str!("../../../../config/cluster.toml");

    #[test]
    fn a_verb_is_printed_as_its_subcommand() {
        let verbs = [Verb::Kill, Verb::Pause, Verb::Resume, Verb::Stop, Verb::Restart, Verb::Isolate, Verb::Heal];
        assert_eq!(verbs.map(|verb| verb.to_string()).join(" "), "kill pause resume stop restart isolate heal");
    }

    fn listener(process: Name, name: &str, address: &str) -> Listener {
        Listener { process, name: name.into(), address: address.parse().unwrap() }
    }

    #[test]
    fn names_survive_a_round_trip_and_a_number_is_a_replica() {
        let config = ClusterConfig::parse(CONFIG).unwrap();
        let all = processes(&config, 2);
        let names: Vec<String> = all.iter().map(ToString::to_string).collect();
        assert_eq!(names, ["replica-1", "replica-2", "replica-3", "catalog", "frontend", "frontend-2"]);
        assert!(all.is_sorted());
        assert!(all.iter().zip(&names).all(|(process, name)| name.parse() == Ok(*process)));
        assert_eq!(("3".parse(), "frontend-1".parse()), (Ok(Name::Replica(3)), Ok(Name::Frontend(1))));
        assert_eq!("leader".parse(), Ok(Target::Leader));
        for wrong in ["", "leader", "frontend-0", "frontend-51", "frontend-x", "replica-", "-1", "../x"] {
            assert_eq!(wrong.parse::<Name>(), Err(format!("expected {TARGETS}")), "{wrong}");
        }
    }

    #[test]
    fn listeners_are_parsed_completely_or_not_at_all() {
        let printed = "public 127.0.0.1:8080\nadmin [::1]:8082\n";
        let frontend = Name::Frontend(1);
        let expected = [listener(frontend, "public", "127.0.0.1:8080"), listener(frontend, "admin", "[::1]:8082")];
        assert_eq!(Listener::parse_all(frontend, printed.lines()).unwrap(), expected);
        assert_eq!(Listener::parse_all(frontend, "public 127.0.0.1:8080\nstarted".lines()), None);
    }

    #[test]
    fn conflicting_listeners_are_found() {
        let config = ClusterConfig::parse(CONFIG).unwrap();
        let found = |listeners: &[Listener]| conflict(listeners, &config).unwrap_or_default();
        let [first, second] = [1, 2].map(|number| listener(Name::Frontend(number), "public", "127.0.0.1:9090"));
        assert_eq!(found(std::slice::from_ref(&first)), "");
        let both = "the public listener of frontend and the public listener of frontend-2 cannot both listen on";
        assert_eq!(found(&[first, second]), format!("{both} 127.0.0.1:9090"));
        assert_eq!(
            found(&[listener(Name::Frontend(1), "public", "127.0.0.1:0")]),
            "the public listener of frontend has port 0, but needs a fixed port"
        );
        let catalog = |address| found(&[listener(Name::Catalog, "service", address)]);
        assert_eq!((catalog("127.0.0.1:8087"), catalog("0.0.0.0:8087"), catalog("localhost:8087")), Default::default());
        assert_eq!(
            catalog("127.0.0.1:9999"),
            "the service listener of catalog would use 127.0.0.1:9999, \
             but the other processes connect to 127.0.0.1:8087"
        );
        assert!(catalog("10.0.0.1:8087").contains("connect to"));
    }
}
