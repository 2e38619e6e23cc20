//! The openraft types for this service. The rest of the crate uses these aliases (ADR 0002).

use std::{fmt, sync::Arc};

use bazaar_protocol::ReplicaId;
use bazaar_runtime::RequestContext;
use bazaar_shop::{Command, codec, order::Decision, version};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The content of a log entry: a [`Command`], encoded once by the leader. All replicas store the same bytes.
#[derive(Clone)]
pub struct LogCommand {
    pub bytes: Bytes,
    /// For logs and traces. Only the leader that proposed the entry has it, while the entry is in memory.
    pub context: Option<Arc<RequestContext>>,
}

impl PartialEq for LogCommand {
    /// Compares only the encoded commands. The context is not part of the replicated entry.
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for LogCommand {}

impl LogCommand {
    pub fn encode(command: &Command) -> Self {
        Self { bytes: codec::encode(command).into(), context: None }
    }

    /// Attaches the request that led to this command, for logs and traces.
    #[must_use]
    pub fn with_context(self, context: Option<RequestContext>) -> Self {
        Self { context: context.map(Arc::new), ..self }
    }

    /// Decodes the command.
    ///
    /// # Errors
    /// If the bytes are corrupt, or the entry is of a newer cluster version, whose rules this binary does not know.
    pub fn decode(&self) -> Result<Command, codec::DecodeError> {
        // Byte 1 is the cluster version, the command's first field. Check it before decoding, because an entry of a
        // newer version may not decode at all.
        match self.bytes.get(1) {
            Some(&found) if found > version::NEWEST => Err(codec::DecodeError::Version { found }),
            _ => codec::decode(&self.bytes),
        }
    }
}

impl fmt::Debug for LogCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.bytes.len())
    }
}

impl fmt::Display for LogCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying an entry: one decision per item, in the command's order; none for Raft's own entries.
pub type AppliedCommand = Vec<Decision>;

/// A replica's Raft id: its number and its incarnation.
///
/// A replica that lost its disk has also lost its votes and its log, so it must not use its old Raft id again. With a
/// new incarnation it is a new member with the old number (ADR 0008).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct RaftId {
    /// The replica's number in the configuration.
    pub replica: ReplicaId,
    /// A random number, stored in the data directory. The first members of some existing clusters have 0.
    pub incarnation: u64,
}

impl RaftId {
    /// The id with the incarnation 0, which no new data directory gets.
    pub fn initial(replica: ReplicaId) -> Self {
        Self { replica, incarnation: 0 }
    }
}

/// openraft's storage test suite needs this.
#[cfg(test)]
impl From<u64> for RaftId {
    fn from(replica: u64) -> Self {
        Self::initial(replica)
    }
}

impl fmt::Display for RaftId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.incarnation {
            0 => write!(f, "{}", self.replica),
            incarnation => write!(f, "{}/{incarnation:x}", self.replica),
        }
    }
}

/// The addresses (`host:port`) of a member's listeners, as stored in the membership entries of the log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Member {
    pub peers: String,
    pub service: String,
    pub admin: String,
}

openraft::declare_raft_types!(
    /// openraft's configuration for this service. As in standard Raft, a term has at most one leader.
    pub TypeConfig:
        D = LogCommand,
        R = AppliedCommand,
        NodeId = RaftId,
        Node = Member,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, RaftId>,
);

pub type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub type RaftMetrics = openraft::RaftMetrics<TypeConfig>;

#[cfg(test)]
mod tests {
    use bazaar_shop::Operation;

    use super::*;

    #[test]
    fn an_entry_of_a_newer_cluster_version_is_not_applied() {
        let command = Command::new(Vec::<Operation>::new());
        assert_eq!(LogCommand::encode(&command).decode().unwrap(), command);
        let newer = LogCommand::encode(&Command { version: version::NEWEST + 1, ..command });
        assert!(matches!(newer.decode(), Err(codec::DecodeError::Version { found }) if found == version::NEWEST + 1));
    }

    #[test]
    fn commands_with_different_bytes_differ() {
        let command = |bytes: &'static str| LogCommand { bytes: bytes.into(), context: None };
        assert_eq!(command("a"), command("a"));
        assert_ne!(command("a"), command("b"));
    }
}
