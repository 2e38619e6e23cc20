//! The messages between replicas.

use std::time::Duration;

use bazaar_protocol::internal::{Protocol, ReplyTo};
use bazaar_server::{link::FRAME_BYTES_MAX, storage::disk::Room};
use bazaar_shop::{Timestamp, version::ClusterVersion};
use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use crate::{
    raft::{
        formats::{self, Plain},
        types::{LogId, RaftId, SnapshotMeta, TypeConfig, Vote},
    },
    snapshot_dir::SnapshotFile,
    state_machine::Summary,
};

/// Which of the two links to a peer. They are separate, so that no vote or heartbeat waits behind a long transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkKind {
    Control,
    Bulk,
}

/// Opens a link between two replicas. It adds their incarnations to the hello.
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
    type Down = PeerStatus;
}

/// The error says why the peer could not execute the call.
pub type PeerReply<T> = ReplyTo<Result<T, String>>;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToPeer {
    /// Entries or a heartbeat. If it is acknowledged, leases may last until `lease` after it was sent (R1).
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
    /// The next bytes of the files, in the order of the offer. A chunk belongs to one file.
    SnapshotChunk(Bytes, PeerReply<()>),
    SnapshotEnd(PeerReply<Plain<SnapshotResponse<TypeConfig>>>),
    /// Tells the leader that a frontend reaches the sender but not the leader.
    OfferToLead,
    /// Tells a follower that it lacks this entry, although it has acknowledged it to the sender.
    Forgotten(#[serde(with = "formats")] LogId),
    /// The sender wants to leave for a repair, and asks whether it can count on the peer.
    Stays(PeerReply<bool>),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Appended {
    #[serde(with = "formats")]
    pub response: AppendEntriesResponse<TypeConfig>,
    /// For how long leases from before the sender's term can still rest on the follower (R4).
    pub earlier_leases: Duration,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SnapshotOffer {
    #[serde(with = "formats")]
    pub vote: Vote,
    #[serde(with = "formats")]
    pub meta: SnapshotMeta,
    pub files: Vec<SnapshotFile>,
}

/// What a replica says about itself.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The time of its machine.
    pub time: Timestamp,
    /// The newest cluster version that its program can apply.
    pub program_version: ClusterVersion,
    pub summary: Summary,
    /// It cannot read some of its old data, so it should not lead.
    pub is_damaged: bool,
    pub room: Room,
    /// The time in which it reaches a quorum.
    pub quorum_round_trip: Option<Duration>,
    /// How long its disk needs for a sync.
    pub sync_time: Duration,
    pub lost_leader: Option<LostLeader>,
}

/// A voter no longer hears the leader that it follows. This is not a vote and promises nothing (ADR 0007).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostLeader {
    /// Names the leader and its term.
    #[serde(with = "formats")]
    pub vote: Vote,
    /// The end of the voter's log.
    #[serde(with = "formats")]
    pub last_log_id: Option<LogId>,
}

impl PeerStatus {
    /// Whether it uses the reserve on its disk.
    pub fn is_full(&self) -> bool {
        self.room != Room::Enough
    }
}
