//! The messages between replicas.

use std::time::Duration;

use bazaar_protocol::internal::{Protocol, ReplyTo};
use bazaar_runtime::{link::FRAME_BYTES_MAX, storage::disk::Room};
use bazaar_shop::{Timestamp, codec::Extensible, version::ClusterVersion};
use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use serde::{Deserialize, Serialize};

use crate::{
    raft::{
        formats::{self, Plain},
        log_store::IDLE_SYNC_EVERY,
        types::{LogId, RaftId, SnapshotMeta, TypeConfig, Vote},
    },
    snapshot_dir::SnapshotFile,
    state_machine::Summary,
};

/// Which of the two links to a peer. They are separate, so that no vote or heartbeat waits behind a long transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkKind {
    /// Carries votes, heartbeats and statuses.
    Control,
    /// Carries log entries and snapshots.
    Bulk,
}

/// Peer-specific handshake data. The general handshake carries only their numbers, so this adds their incarnations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    pub from: RaftId,
    pub to: RaftId,
    pub kind: LinkKind,
}

impl Protocol for PeerHello {
    const PATH: &str = "/link/peer";
    const UP_BYTES_MAX: usize = FRAME_BYTES_MAX;
    type Up = ToPeer;
    type Down = Extensible<PeerStatus>;
}

/// A call's reply address. The reply is a `T`, or an error message if the peer could not execute the call.
pub type PeerReply<T> = ReplyTo<Result<T, String>>;

/// What a replica sends over a link that it has dialed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToPeer {
    /// Log entries or a heartbeat. If the follower acknowledges this message, the leader may count on it for leases
    /// that end at most `lease` after the message was sent (lease rule R1: a quorum backs every grant).
    Append {
        #[serde(with = "formats")]
        request: AppendEntriesRequest<TypeConfig>,
        lease: Duration,
        caller: PeerReply<Appended>,
    },
    Vote(#[serde(with = "formats")] VoteRequest<TypeConfig>, PeerReply<Plain<VoteResponse<TypeConfig>>>),
    PreVote(#[serde(with = "formats")] VoteRequest<TypeConfig>, PeerReply<Plain<VoteResponse<TypeConfig>>>),
    TransferLeader(
        #[serde(with = "formats")] TransferLeaderRequest<TypeConfig>,
        PeerReply<Plain<TransferLeaderResponse<TypeConfig>>>,
    ),
    SnapshotBegin(Box<SnapshotOffer>, PeerReply<()>),
    /// The next bytes of the snapshot's files, in the offered order. A chunk never spans two files.
    SnapshotChunk(Bytes, PeerReply<()>),
    SnapshotEnd(PeerReply<Plain<SnapshotResponse<TypeConfig>>>),
    /// Tells the leader that a frontend reaches the sender but not the leader.
    OfferToLead,
    /// Tells a follower that it is missing this entry, which it previously acknowledged to the sender.
    Forgotten(#[serde(with = "formats")] LogId),
    /// The sender wants to leave for a repair, and asks whether the peer stays. The reply is false if the peer wants to
    /// leave too.
    Stays(PeerReply<bool>),
}

/// A follower's reply to log entries or to a heartbeat.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Appended {
    #[serde(with = "formats")]
    pub response: AppendResult<TypeConfig>,
    /// The remaining time of any leases that earlier leaders granted with this follower's backing. A new leader must
    /// wait for those leases to expire (lease rule R4).
    pub earlier_leases: Duration,
}

/// Starts a snapshot transfer: the leader that sends it, the entries that it covers, and its files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SnapshotOffer {
    #[serde(with = "formats")]
    pub vote: Vote,
    #[serde(with = "formats")]
    pub meta: SnapshotMeta,
    pub files: Vec<SnapshotFile>,
}

/// The status that a replica reports to its peers over each control link that it has accepted. New fields go last; see
/// [`Extensible`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The time on the sender's machine.
    pub time: Timestamp,
    /// The newest cluster version that the sender's binary can apply.
    pub binary_version: ClusterVersion,
    pub summary: Summary,
    /// Whether the sender cannot read some of its old data. It then should not lead.
    pub is_corrupt: bool,
    pub room: Room,
    /// The round trip from the sender to a quorum; `None` if the sender reaches no quorum.
    pub quorum_round_trip: Option<Duration>,
    /// The sender's fsync latency.
    pub sync_time: Duration,
    /// The time since the sender's disk last completed a sync. Unlike `sync_time`, this shows a currently hung disk.
    pub unsynced_for: Duration,
    /// Whether the sender is getting new parts of a large append or snapshot chunk from the recipient.
    pub is_receiving: bool,
    /// The sender's term, if it leads and has committed an entry of that term.
    pub leads_term: Option<u64>,
    /// The leader that the sender no longer hears from; `None` if the sender has not lost its leader.
    pub lost_leader: Option<LostLeader>,
    /// For how long the sender's disk has kept a read waiting; zero if none is waiting.
    pub read_wait: Duration,
}

/// A voter no longer hears from its leader. This is not a vote and promises nothing (ADR 0007).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostLeader {
    /// The leader and its term.
    #[serde(with = "formats")]
    pub vote: Vote,
    /// The end of the voter's log.
    #[serde(with = "formats")]
    pub last_log_id: Option<LogId>,
}

impl PeerStatus {
    /// Whether the sender's disk is so full that its reserve is in use.
    pub fn is_full(&self) -> bool {
        self.room != Room::Enough
    }

    /// For how long the sender's disk has kept a read or a write waiting, at least.
    pub(crate) fn disk_wait(&self) -> Duration {
        self.read_wait.max(self.unsynced_for.saturating_sub(IDLE_SYNC_EVERY))
    }
}
