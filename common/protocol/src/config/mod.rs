//! The configuration file `cluster.toml`, which has the addresses and settings of all processes.
//!
//! All machines have the same file, so the processes agree on where to find each other.
//! Each section of the file is one struct here, and [`ClusterConfig`] is the whole. Only the `[[replica]]` sections are
//! required.
//!
//! An invalid configuration must fail at startup, with one line that names the setting. So unknown settings are errors,
//! and [`ClusterConfig::parse`] also checks the range of each number. Start reading there.
//!
//! Operators change the file one host at a time, so a cluster must work with any mixture of valid files. A value on
//! which all processes must agree, such as the lease duration, is therefore a constant and not a setting.
//!
//! [`stocks_file`] reads the other file that operators write: the list of stocks.

pub mod address;
pub mod stocks_file;

use std::{collections::HashMap, net::SocketAddr, str::FromStr, time::Duration};

use serde::{Deserialize, de::DeserializeOwned};

use crate::{
    ReplicaId,
    config::address::Address,
    error::{SOCKET_ADDRESS, explain_serde},
    monotonic_time::with_margin,
};

/// Every frontend checks the replicas at least this often. A leader relies on that to detect that no frontend reaches
/// it.
pub const HEALTH_CHECK_INTERVAL_MS_MAX: u64 = 1_000;

/// An error in a configuration or stocks file, as one line of text. Callers add the file name.
#[derive(Debug, thiserror::Error)]
#[error("{:.2000}", crate::input::escaped(.0))]
pub struct ConfigError(pub String);

/// `config/cluster.toml`: the addresses and settings of all processes. All machines have the same file.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterConfig {
    #[serde(default)]
    pub frontend: FrontendConfig,
    #[serde(default)]
    pub catalog: CatalogConfig,
    /// Not in the file. Only tests change it.
    #[serde(skip)]
    pub leases: LeaseConfig,
    #[serde(default)]
    pub raft: RaftTuning,
    /// Enables TLS on all listeners, and client certificates between the processes.
    pub tls: Option<TlsConfig>,
    /// Requires tokens from clients. Needs TLS.
    pub auth: Option<AuthConfig>,
    /// Allows unencrypted listeners that other machines can reach.
    #[serde(default)]
    pub insecure: bool,
    #[serde(default, rename = "replica")]
    pub replicas: Vec<ReplicaConfig>,
}

/// The `[frontend]` section.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FrontendConfig {
    /// The listener for clients.
    pub public: SocketAddr,
    /// The listener on which operators remove stocks from the cache.
    pub internal: SocketAddr,
    /// The listener for metrics.
    pub admin: SocketAddr,
    /// The cache capacity, in stocks. 0 disables the cache.
    pub cache_size: usize,
    /// The file that records the names of the cached stocks after each change.
    pub cache_log: Option<String>,
    /// How often to check the leader.
    pub health_check_interval_ms: u64,
    /// How long to retry a trade before the client gets an error.
    pub trade_deadline_ms: u64,
    pub read_consistency: ReadConsistency,
    /// The maximum number of pending trades and order reads. Each client gets a share.
    pub queued_trades_max: usize,
    /// The maximum number of concurrent client connections; 3,000 if not set.
    pub connections_max: Option<usize>,
    /// The idle timeout for client connections.
    pub idle_timeout_ms: u64,
    /// Enables the dashboard at `/ui`.
    pub ui: bool,
    /// The host name that clients use. Listeners without TLS reject names that are not in the configuration.
    pub public_name: Option<String>,
}

impl Default for FrontendConfig {
    fn default() -> Self {
        Self {
            public: local(8080),
            internal: local(8081),
            admin: local(8082),
            cache_size: 20_000,
            cache_log: None,
            health_check_interval_ms: 500,
            trade_deadline_ms: 10_000,
            read_consistency: ReadConsistency::Strong,
            queued_trades_max: 65_536,
            connections_max: None,
            idle_timeout_ms: 75_000,
            ui: true,
            public_name: None,
        }
    }
}

/// How a frontend responds to a lookup while the catalog cannot guarantee current values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReadConsistency {
    /// With an error, unless the client asks for `consistency=stale`.
    #[default]
    Strong,
    /// With the catalog's last values, marked as stale.
    StaleOk,
}

impl FromStr for ReadConsistency {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "strong" => Ok(Self::Strong),
            "stale-ok" => Ok(Self::StaleOk),
            _ => Err("expected 'strong' or 'stale-ok'".into()),
        }
    }
}

/// The `[catalog]` section.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CatalogConfig {
    /// The address of the catalog's listener.
    pub service: Address,
    /// The file with the stocks to list on the first start. Relative to the configuration file's directory.
    pub stocks: String,
}

impl Default for CatalogConfig {
    fn default() -> Self {
        Self { service: local(8087).into(), stocks: "stocks.toml".into() }
    }
}

/// Lease timing (see `docs/internals/leases.md`). All servers use the defaults.
///
/// These values are part of the protocol. A new leader, a restarted replica and a restarted catalog each wait one TTL
/// for leases granted by another process. If that process had a longer TTL, a cache could return a stale quantity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LeaseConfig {
    /// The lease duration. At least three times `renew_ms`.
    pub ttl_ms: u64,
    /// A holder shortens any longer grant to this. It equals `ttl_ms`, except in tests whose granter is a fake.
    pub grant_ms_max: u64,
    /// How often holders renew their lease.
    pub renew_ms: u64,
    /// How much faster one clock may run than another.
    pub margin_percent: u32,
}

impl Default for LeaseConfig {
    fn default() -> Self {
        Self { ttl_ms: 1_000, grant_ms_max: 1_000, renew_ms: 100, margin_percent: 10 }
    }
}

impl LeaseConfig {
    /// The lease duration (its time to live).
    pub fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_ms)
    }

    /// How much of a granted `duration` a holder uses. It keeps its longest lease, so an impossible one would never end.
    pub fn accepted(&self, duration: Duration) -> Duration {
        duration.min(Duration::from_millis(self.grant_ms_max))
    }

    /// How often a lease holder renews its lease.
    pub fn renew_every(&self) -> Duration {
        Duration::from_millis(self.renew_ms)
    }

    /// Whether this process stalled, given that a timer of one renewal interval actually `took` this long. The timer
    /// may be late by a tenth of the lease duration.
    pub fn is_stall(&self, took: Duration) -> bool {
        took > self.renew_every() + self.ttl() / 10
    }

    /// How long the granter must wait until a lease of this `duration` has certainly expired. This adds the margin for
    /// a holder whose clock is slower.
    pub fn granted(&self, duration: Duration) -> Duration {
        with_margin(duration, self.margin_percent)
    }
}

/// Whether a healthy leader should transfer leadership to a particular replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LeaderPreference {
    /// Any elected leader keeps its leadership, unless it is much farther from a quorum than a follower.
    None,
    /// Leadership moves to the healthy replica with the highest id.
    HighestId,
}

impl LeaderPreference {
    /// Whether the leadership should move to the healthy replica with the highest id.
    pub fn is_highest(self) -> bool {
        self == Self::HighestId
    }
}

/// The `[raft]` section: election timing and log size.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RaftTuning {
    /// The minimum election timeout.
    pub election_timeout_ms: u64,
    /// After this time without a message from the leader, a majority of the replicas can replace it.
    pub leader_silence_ms: u64,
    pub leader_preference: LeaderPreference,
    /// The number of log entries between two snapshots.
    pub snapshot_every_entries: u64,
    /// The number of log entries to keep after a snapshot, for lagging followers.
    pub log_kept_entries: u64,
    /// When the log grows beyond this size, the replica purges its older half.
    pub log_bytes_max: u64,
    /// A replica gives up a file when every attempt to read it has failed for this long. A false alarm costs one of its
    /// few repairs, and a copy of the whole state or its vote.
    pub unreadable_repair_delay_ms: u64,
}

impl Default for RaftTuning {
    fn default() -> Self {
        Self {
            election_timeout_ms: 300,
            leader_silence_ms: 350,
            leader_preference: LeaderPreference::None,
            snapshot_every_entries: 200_000,
            log_kept_entries: 100_000,
            log_bytes_max: 1 << 30,
            unreadable_repair_delay_ms: 600_000,
        }
    }
}

impl RaftTuning {
    /// The heartbeat interval. It is fixed because followers time out according to their own settings.
    pub const HEARTBEAT_MS: u64 = 50;

    /// The maximum election timeout. Without a range to choose from, candidates would keep splitting the vote (Raft
    /// paper, section 5.2).
    pub fn election_timeout_max_ms(&self) -> u64 {
        2 * self.election_timeout_ms
    }

    /// A leader rejects trades if the newest message that a quorum has acknowledged is older than this, because its
    /// followers have probably replaced it by then.
    pub fn quorum_ack_age_max_ms(&self) -> u64 {
        self.election_timeout_max_ms().max(self.leader_silence_ms)
    }
}

/// The TLS files. `{process}` in a path stands for the name of the process: `frontend`, `catalog`, `replica-2`, or
/// `operator` for the client. Paths are relative to the configuration file's directory.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsConfig {
    /// The CA certificates that all processes trust.
    pub ca: String,
    /// The certificate of the process, followed by intermediate certificates.
    pub certificate: String,
    pub key: String,
    /// Separate certificate for the public listener, for example one that browsers trust.
    pub public_certificate: Option<String>,
    pub public_key: Option<String>,
}

impl TlsConfig {
    /// All file paths in this section, so that the caller can resolve them.
    pub fn files_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let own = [&mut self.ca, &mut self.certificate, &mut self.key];
        own.into_iter().chain(&mut self.public_certificate).chain(&mut self.public_key)
    }
}

/// The `[auth]` section, which makes the servers require tokens.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuthConfig {
    /// The tokens file. Relative to the configuration file's directory.
    pub tokens: String,
    /// Allows lookups and order reads without a token.
    #[serde(default)]
    pub anonymous_reads: bool,
}

/// A `[[replica]]` section: a replica's id and its three listener addresses.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaConfig {
    /// The replica id. Ids start at 1 and must be unique.
    pub id: ReplicaId,
    /// For trades, reads and health checks.
    pub service: Address,
    /// For Raft messages between the replicas.
    pub peers: Address,
    /// For administration and metrics.
    pub admin: Address,
}

/// The loopback address 127.0.0.1 with this port.
fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

impl ClusterConfig {
    /// Parses and validates `cluster.toml`. The result has at least one replica, and they are sorted by id.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let mut config: Self = parse_toml(text)?;
        config.replicas.sort_by_key(|replica| replica.id);
        config.check()?;
        Ok(config)
    }

    /// Checks what the types cannot: that ids and addresses are unique, and that numbers are in range. Call it again
    /// after a flag overrides a setting. The replicas must be sorted by id.
    pub fn check(&self) -> Result<(), ConfigError> {
        let fail = |text: String| Err(ConfigError(text));
        if self.replicas.is_empty() {
            return fail("no replicas; add at least one [[replica]] section, usually three".into());
        }
        if let Some(pair) = self.replicas.windows(2).find(|pair| pair[0].id == pair[1].id) {
            return fail(format!("replica.id: duplicate id {}", pair[0].id));
        }
        if self.replicas[0].id == 0 {
            return fail("replica.id: expected at least 1, got 0".into());
        }
        let mut users: HashMap<Address, String> = HashMap::new();
        for (address, user) in self.addresses() {
            if address.port() == 0 {
                // With port 0, the OS chooses a free port, so several listeners may share this address.
                continue;
            }
            if let Some(other) = users.insert(address.clone(), user.clone()) {
                return fail(format!("{other} and {user} have the same address {address}"));
            }
        }
        let Self { frontend, raft, .. } = self;
        // These timeouts span several heartbeats, so that one late message does not trigger an election.
        let raft_timeouts = 4 * RaftTuning::HEARTBEAT_MS..=30_000;
        for (name, value, range) in [
            ("raft.election_timeout_ms", raft.election_timeout_ms, raft_timeouts.clone()),
            ("raft.leader_silence_ms", raft.leader_silence_ms, raft_timeouts),
            ("raft.unreadable_repair_delay_ms", raft.unreadable_repair_delay_ms, 1_000..=86_400_000),
            ("frontend.health_check_interval_ms", frontend.health_check_interval_ms, 10..=HEALTH_CHECK_INTERVAL_MS_MAX),
            ("frontend.trade_deadline_ms", frontend.trade_deadline_ms, 100..=600_000),
            ("frontend.idle_timeout_ms", frontend.idle_timeout_ms, 1_000..=86_400_000),
        ] {
            if !range.contains(&value) {
                return fail(format!("{name}: expected {} to {}, got {value}", range.start(), range.end()));
            }
        }
        for (name, is_zero) in [
            ("raft.snapshot_every_entries", raft.snapshot_every_entries == 0),
            ("raft.log_bytes_max", raft.log_bytes_max == 0),
            ("frontend.queued_trades_max", frontend.queued_trades_max == 0),
            ("frontend.connections_max", frontend.connections_max == Some(0)),
        ] {
            if is_zero {
                return fail(format!("{name}: expected at least 1, got 0"));
            }
        }
        if self.tls.as_ref().is_some_and(|tls| tls.public_certificate.is_some() != tls.public_key.is_some()) {
            return fail("tls: set both public_certificate and public_key, or neither".into());
        }
        Ok(())
    }

    /// The address of every listener, each with the name of its setting for error messages.
    fn addresses(&self) -> Vec<(Address, String)> {
        let mut all = vec![
            (self.frontend.public.into(), "frontend.public".to_owned()),
            (self.frontend.internal.into(), "frontend.internal".to_owned()),
            (self.frontend.admin.into(), "frontend.admin".to_owned()),
            (self.catalog.service.clone(), "catalog.service".to_owned()),
        ];
        for replica in &self.replicas {
            all.push((replica.service.clone(), format!("service of replica {}", replica.id)));
            all.push((replica.peers.clone(), format!("peers of replica {}", replica.id)));
            all.push((replica.admin.clone(), format!("admin of replica {}", replica.id)));
        }
        all
    }

    /// Returns the section of the replica with this id. If there is none, the error lists the known ids.
    pub fn replica(&self, id: ReplicaId) -> Result<&ReplicaConfig, ConfigError> {
        self.replicas.iter().find(|replica| replica.id == id).ok_or_else(|| {
            let known: Vec<String> = self.replicas.iter().map(|replica| replica.id.to_string()).collect();
            ConfigError(format!("unknown replica {id}; the configuration has {}", known.join(", ")))
        })
    }
}

/// Parses TOML. An error is one line, such as
/// `line 2: frontend.trade_deadline_ms: expected milliseconds as a whole number, got "5s"`.
pub fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T, ConfigError> {
    toml::de::DeTable::parse(text).map_err(|error| ConfigError(crate::input::toml_syntax_error(text, 1, &error)))?;
    toml::from_str(text).map_err(|error| toml_error(text, error))
}

/// Rewrites a TOML parse error as one line, with the line number in `text` and the setting name.
fn toml_error(text: &str, mut error: toml::de::Error) -> ConfigError {
    let span = error.span().unwrap_or_default();
    let line = text.get(..span.start).unwrap_or_default().matches('\n').count() + 1;
    let message = match error.message() {
        "invalid socket address syntax" => {
            format!("expected {SOCKET_ADDRESS}, got {}", text.get(span).unwrap_or_default())
        }
        message => explain_serde(message, "a table").replace(" field `", " setting `"),
    };
    // The parser exposes the setting name only in its message. With the input removed, that message ends with "in
    // `NAME`" instead of showing an excerpt of the file, so the name can be extracted.
    error.set_input(None);
    let shown = error.to_string();
    let Some((_, setting)) = shown.trim_end().rsplit_once("\nin `") else {
        return ConfigError(format!("line {line}: {message}"));
    };
    let setting = setting.trim_end_matches('`');
    let number = if setting.ends_with("_ms") { "milliseconds as a whole number" } else { "a whole number" };
    ConfigError(format!("line {line}: {setting}: {}", message.replace("a whole number", number)))
}
