//! The storage and wire formats of Raft's values: log ids, votes, memberships and log entries.
//!
//! In memory, these values have openraft's types, which can change with each version of openraft. Their bytes must not
//! change: a new release reads the files of the old one, and talks to old replicas during a rolling upgrade. So each
//! such type has a plain counterpart here, its *format*, and only the format is encoded. We build openraft without its
//! `serde` feature, so the compiler rejects any attempt to encode one of its types directly.
//!
//! [`HasFormat`] converts between a type and its format. There are two ways to use it:
//!
//! - A field of a record or a message gets the attribute `#[serde(with = "formats")]`.
//! - A value that is encoded standalone, such as a reply, is wrapped in [`Plain`].
//!
//! The encoding has no field names, so the order of the fields and variants below is part of the format. When openraft
//! changes a type, change the conversion and leave the format as it is. `network/formats.rs` has the formats of Raft's
//! requests and responses.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use bytes::Bytes;
use openraft::EntryPayload;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error},
};

use super::types::{Entry, LogCommand, LogId, Member, RaftId, SnapshotMeta, StoredMembership, Vote};

/// A type that is converted to a plain type of our own whenever it is stored or sent.
pub trait HasFormat: Sized {
    /// The type that is encoded. It contains no openraft types.
    type Format: Serialize + DeserializeOwned;

    fn to_format(&self) -> Self::Format;

    /// Converts a decoded format back into the value.
    ///
    /// # Errors
    /// If the format describes an impossible value, such as a membership with a voter that has no addresses.
    fn from_format(format: Self::Format) -> Result<Self>;
}

/// Encodes a field in its format. Serde calls this for `#[serde(with = "formats")]`.
pub(crate) fn serialize<T: HasFormat, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    value.to_format().serialize(serializer)
}

/// Decodes a field from its format. Serde calls this for `#[serde(with = "formats")]`.
pub(crate) fn deserialize<'de, T: HasFormat, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::from_format(T::Format::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// Wraps a value so that serde encodes and decodes it in its format.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(bound = "T: HasFormat")]
pub struct Plain<T>(#[serde(with = "self")] pub T);

impl HasFormat for () {
    type Format = ();

    fn to_format(&self) {}

    fn from_format((): ()) -> Result<()> {
        Ok(())
    }
}

impl<T: HasFormat> HasFormat for Option<T> {
    type Format = Option<T::Format>;

    fn to_format(&self) -> Self::Format {
        self.as_ref().map(T::to_format)
    }

    fn from_format(format: Self::Format) -> Result<Self> {
        format.map(T::from_format).transpose()
    }
}

/// Identifies a log entry by the term of the leader that created it, and by its position in the log.
#[derive(Serialize, Deserialize)]
pub struct LogIdFormat {
    term: u64,
    index: u64,
}

impl HasFormat for LogId {
    type Format = LogIdFormat;

    fn to_format(&self) -> LogIdFormat {
        LogIdFormat { term: self.leader_id.term, index: self.index }
    }

    fn from_format(format: LogIdFormat) -> Result<Self> {
        Ok(Self::new_term_index(format.term, format.index))
    }
}

/// The candidate that a replica supports in a term.
#[derive(Serialize, Deserialize)]
pub struct VoteFormat {
    term: u64,
    candidate: RaftId,
    /// Whether the candidate is known to have won the election.
    is_elected: bool,
}

impl HasFormat for Vote {
    type Format = VoteFormat;

    fn to_format(&self) -> VoteFormat {
        VoteFormat { term: self.leader_id.term, candidate: self.leader_id.voted_for, is_elected: self.committed }
    }

    fn from_format(format: VoteFormat) -> Result<Self> {
        let VoteFormat { term, candidate, is_elected } = format;
        Ok(if is_elected { Self::new_committed(term, candidate) } else { Self::new(term, candidate) })
    }
}

/// The members of a cluster.
#[derive(Serialize, Deserialize)]
pub struct MembershipFormat {
    /// Normally one set of voters. During a membership change there are two, the old set and the new one.
    voters: Vec<BTreeSet<RaftId>>,
    /// The addresses of all voters and learners.
    members: BTreeMap<RaftId, Member>,
}

impl HasFormat for openraft::Membership<RaftId, Member> {
    type Format = MembershipFormat;

    fn to_format(&self) -> MembershipFormat {
        let members = self.nodes().map(|(id, member)| (*id, member.clone())).collect();
        MembershipFormat { voters: self.get_joint_config().clone(), members }
    }

    fn from_format(format: MembershipFormat) -> Result<Self> {
        Ok(Self::new(format.voters, format.members)?)
    }
}

/// A membership, with the log entry that introduced it.
#[derive(Serialize, Deserialize)]
pub struct StoredMembershipFormat {
    log_id: Option<LogIdFormat>,
    membership: MembershipFormat,
}

impl HasFormat for StoredMembership {
    type Format = StoredMembershipFormat;

    fn to_format(&self) -> StoredMembershipFormat {
        StoredMembershipFormat { log_id: self.log_id().to_format(), membership: self.membership().to_format() }
    }

    fn from_format(format: StoredMembershipFormat) -> Result<Self> {
        Ok(Self::new(Option::from_format(format.log_id)?, HasFormat::from_format(format.membership)?))
    }
}

/// A log entry.
#[derive(Serialize, Deserialize)]
pub struct EntryFormat {
    log_id: LogIdFormat,
    payload: PayloadFormat,
}

#[derive(Serialize, Deserialize)]
enum PayloadFormat {
    /// The empty entry with which a leader starts its term.
    Blank,
    /// An encoded shop command. The format shares these bytes with the entry, so conversion is zero-copy.
    Command(Bytes),
    Membership(MembershipFormat),
}

impl HasFormat for Entry {
    type Format = EntryFormat;

    fn to_format(&self) -> EntryFormat {
        let payload = match &self.payload {
            EntryPayload::Blank => PayloadFormat::Blank,
            EntryPayload::Normal(command) => PayloadFormat::Command(command.bytes.clone()),
            EntryPayload::Membership(membership) => PayloadFormat::Membership(membership.to_format()),
        };
        EntryFormat { log_id: self.log_id.to_format(), payload }
    }

    fn from_format(format: EntryFormat) -> Result<Self> {
        let payload = match format.payload {
            PayloadFormat::Blank => EntryPayload::Blank,
            PayloadFormat::Command(bytes) => EntryPayload::Normal(LogCommand { bytes, context: None }),
            PayloadFormat::Membership(membership) => EntryPayload::Membership(HasFormat::from_format(membership)?),
        };
        Ok(Self { log_id: LogId::from_format(format.log_id)?, payload })
    }
}

/// The last log entry that a snapshot covers, and the membership at that entry.
#[derive(Serialize, Deserialize)]
pub struct SnapshotMetaFormat {
    last_log_id: Option<LogIdFormat>,
    membership: StoredMembershipFormat,
}

impl HasFormat for SnapshotMeta {
    type Format = SnapshotMetaFormat;

    fn to_format(&self) -> SnapshotMetaFormat {
        SnapshotMetaFormat { last_log_id: self.last_log_id.to_format(), membership: self.last_membership.to_format() }
    }

    fn from_format(format: SnapshotMetaFormat) -> Result<Self> {
        Ok(Self {
            last_log_id: Option::from_format(format.last_log_id)?,
            last_membership: StoredMembership::from_format(format.membership)?,
        })
    }
}
