//! The frames of the peer protocol: a length of four bytes, then an encoded message.

use std::{io, sync::Arc, time::Duration};

use bazaar_domain::codec;
use bazaar_service::security::tls::Stream;
use bytes::{Bytes, BytesMut};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use socket2::{SockRef, TcpKeepalive};
use tokio::{net::TcpStream, sync::Notify};
use tokio_util::codec::{Decoder, Encoder, Framed, LengthDelimitedCodec};

use crate::{
    raft::types::{LogId, RaftId, SnapshotMeta, TypeConfig, Vote},
    snapshot_dir::SnapshotFile,
    state_machine::Summary,
};

/// Largest frame after the handshake.
pub const PEER_FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Largest frame during the handshake.
pub const HELLO_BYTES_MAX: usize = 4 * 1024;
/// Only frames with log entries or snapshots are larger than this.
pub(super) const LARGE_FRAME_BYTES: usize = 4 * 1024;
/// Size of a frame's length field.
const LENGTH_BYTES: usize = 4;
/// Smallest buffer for a frame. The buffer then doubles as bytes arrive.
const BUFFER_BYTES_MIN: usize = 256 * 1024;
/// Idle time before the first TCP keepalive probe. Without probes, a connection to a machine that lost power stays open
/// forever.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// What a connection is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Channel {
    Calls,
    /// A single snapshot.
    Snapshot,
    /// Calls that include [`Call::Probe`]. Programs that do not know that call reject the connection.
    Probes,
}

/// The first frame of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub cluster_id: String,
    pub from: RaftId,
    pub to: RaftId,
    pub channel: Channel,
    /// The newest cluster version of the sender's program. Programs before version 4 neither send nor accept this field.
    pub version: bazaar_domain::version::ClusterVersion,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HelloReply {
    Welcome,
    /// With the reason. The server closes the connection after this.
    Refused(String),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Request {
    pub id: u64,
    pub call: Call,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Call {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<TypeConfig>),
    PreVote(VoteRequest<TypeConfig>),
    TransferLeader(TransferLeaderRequest<TypeConfig>),
    SnapshotBegin(Box<SnapshotOffer>),
    /// The next bytes of the files, in the order of the offer. A chunk belongs to one file.
    SnapshotChunk(Bytes),
    SnapshotEnd,
    /// Asks whether the peer has also lost the leader of this vote.
    LeaderLost(Vote),
    /// Tells the leader that a frontend reaches the sender but not the leader.
    OfferToLead,
    /// Tells a follower that it lacks this entry, although it has acknowledged it to the sender.
    Forgotten(LogId),
    /// Asks for a summary of the peer's state.
    Summary {
        /// This is the first question since the sender started.
        is_first: bool,
        /// Makes the call larger than an Ethernet frame, so that it fails on a link that loses large packets.
        padding: Bytes,
    },
    /// Measures the round trip. A leader also announces its leases.
    Probe(Option<Leases>),
}

/// No lease of `term` lasts longer than `duration` from a message that a quorum has acknowledged.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Leases {
    pub term: u64,
    pub duration: Duration,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ProbeReply {
    /// The time in which the peer reaches a quorum.
    pub quorum_round_trip: Option<Duration>,
    /// For a leader: for how long leases from before its term can still rest on the peer.
    pub earlier_leases: Option<Duration>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SnapshotOffer {
    pub vote: Vote,
    pub meta: SnapshotMeta,
    pub files: Vec<SnapshotFile>,
}

/// The id of a response that belongs to no call. It says that the bytes of a large request are still arriving.
pub(super) const PROGRESS_ID: u64 = 0;

/// The error text says why the call failed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Response {
    pub id: u64,
    pub reply: Result<Reply, String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Reply {
    Append(AppendEntriesResponse<TypeConfig>),
    /// For votes and pre-votes.
    Vote(VoteResponse<TypeConfig>),
    TransferLeader(TransferLeaderResponse<TypeConfig>),
    /// The offer or the chunk was accepted.
    SnapshotAccepted,
    SnapshotInstalled(SnapshotResponse<TypeConfig>),
    LeaderLost(LeaderLost),
    /// For calls that have no result.
    Ack,
    Summary(Box<Summary>),
    Probe(ProbeReply),
}

/// A voter's reply about a leader that may have failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderLost {
    /// The voter has also lost that leader, and knows no newer one.
    pub agrees: bool,
    /// The end of the voter's log.
    pub last_log_id: Option<LogId>,
}

pub(super) type Frames = Framed<Stream, FrameCodec>;

/// Reads and writes frames.
///
/// The buffer for a frame grows as its bytes arrive. If the length field alone reserved the memory, four bytes on each
/// of many connections could claim [`PEER_FRAME_BYTES_MAX`].
#[derive(Debug)]
pub struct FrameCodec {
    /// Called only when a frame is complete or invalid, because it reserves memory for the whole length.
    inner: LengthDelimitedCodec,
    /// Notified when a part of a large frame has arrived.
    pub(super) progress: Arc<Notify>,
}

impl FrameCodec {
    /// Accepts frames up to [`HELLO_BYTES_MAX`].
    pub fn for_hello() -> Self {
        Self {
            inner: LengthDelimitedCodec::builder().max_frame_length(HELLO_BYTES_MAX).new_codec(),
            progress: Arc::default(),
        }
    }

    /// Accepts frames up to [`PEER_FRAME_BYTES_MAX`] from now on.
    pub fn allow_large(&mut self) {
        self.inner.set_max_frame_length(PEER_FRAME_BYTES_MAX);
    }
}

impl Decoder for FrameCodec {
    type Item = BytesMut;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<BytesMut>> {
        let Some(length) = buffer.first_chunk() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        let missing = (LENGTH_BYTES + length).saturating_sub(buffer.len());
        // The frame is allowed but incomplete. Reserve memory in proportion to what has arrived. A frame that is too
        // long goes to the inner codec, which rejects it at once.
        if length <= self.inner.max_frame_length() && missing > 0 {
            if length > LARGE_FRAME_BYTES {
                self.progress.notify_one();
            }
            buffer.reserve(missing.min(buffer.len().max(BUFFER_BYTES_MIN)));
            return Ok(None);
        }
        self.inner.decode(buffer)
    }
}

impl Encoder<Bytes> for FrameCodec {
    type Error = io::Error;

    fn encode(&mut self, message: Bytes, buffer: &mut BytesMut) -> io::Result<()> {
        self.inner.encode(message, buffer)
    }
}

/// Sets the socket options of a new connection.
pub(super) fn prepare(stream: &TcpStream) -> io::Result<()> {
    // Nagle's algorithm and delayed acknowledgements together delay small messages by 40 ms.
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_AFTER).with_interval(KEEPALIVE_INTERVAL);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Limits frames to [`HELLO_BYTES_MAX`] until [`allow_large`] is called.
pub(super) fn framed(stream: Stream) -> Frames {
    Framed::new(stream, FrameCodec::for_hello())
}

/// Called after the handshake.
pub(super) fn allow_large(frames: &mut Frames) {
    frames.codec_mut().allow_large();
}

pub fn encode<T: Serialize>(message: &T) -> Bytes {
    codec::encode(message).into()
}

pub fn decode<T: DeserializeOwned>(frame: &[u8]) -> io::Result<T> {
    codec::decode(frame).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::{EntryPayload, Membership};

    use super::*;
    use crate::raft::{
        log_store::test_entries::{blank, log_id, normal},
        types::{Member, StoredMembership},
    };

    const FIRST: RaftId = RaftId { replica: 1, incarnation: 0 };
    const SECOND: RaftId = RaftId { replica: 2, incarnation: 7 };

    fn membership() -> Membership<RaftId, Member> {
        let member = Member { peers: "a:1".into(), service: "a:2".into(), admin: "a:3".into() };
        Membership::new(vec![[FIRST].into()], BTreeMap::from([(FIRST, member)])).unwrap()
    }

    fn round_trip<T: Serialize + DeserializeOwned>(value: &T) -> T {
        decode(&encode(value)).unwrap()
    }

    #[test]
    fn an_append_with_every_kind_of_entry_can_be_decoded() {
        let mut with_members = blank(2, 4);
        with_members.payload = EntryPayload::Membership(membership());
        let append = AppendEntriesRequest::<TypeConfig> {
            vote: Vote::new_committed(2, FIRST),
            prev_log_id: Some(log_id(1, 1)),
            entries: vec![blank(1, 2), normal(1, 3, 5_000), with_members],
            leader_commit: None,
        };
        let Request { id, call: Call::Append(found) } =
            round_trip(&Request { id: 9, call: Call::Append(append.clone()) })
        else {
            panic!("not an append")
        };
        assert_eq!(
            (id, found.vote, found.prev_log_id, found.leader_commit),
            (9, append.vote, append.prev_log_id, None)
        );
        assert_eq!(found.entries, append.entries);
    }

    #[test]
    fn a_length_without_content_reserves_little_memory() {
        let mut codec = FrameCodec::for_hello();
        codec.allow_large();
        let length = u32::try_from(PEER_FRAME_BYTES_MAX).unwrap();
        let mut arrived = BytesMut::from(&length.to_be_bytes()[..]);
        for bytes in [0, 100_000, 1_000_000] {
            arrived.resize(LENGTH_BYTES + bytes, 0);
            assert!(codec.decode(&mut arrived).unwrap().is_none());
            assert!(arrived.capacity() <= 2 * (BUFFER_BYTES_MIN + bytes), "{} after {bytes}", arrived.capacity());
        }
    }

    #[test]
    fn frames_can_arrive_in_pieces_of_any_size() {
        let records = [0, 1, 3, 4, BUFFER_BYTES_MIN - 4, BUFFER_BYTES_MIN, 3 * BUFFER_BYTES_MIN + 1]
            .map(|bytes| Bytes::from(vec![7; bytes]));
        let (mut codec, mut sent) = (FrameCodec::for_hello(), BytesMut::new());
        codec.allow_large();
        for record in &records {
            codec.encode(record.clone(), &mut sent).unwrap();
        }
        for piece in [1_021, 70_001, sent.len()] {
            let (mut arrived, mut found) = (BytesMut::new(), Vec::new());
            for piece in sent.chunks(piece) {
                arrived.extend_from_slice(piece);
                while let Some(frame) = codec.decode(&mut arrived).unwrap() {
                    found.push(frame.freeze());
                }
            }
            assert_eq!(found, records, "in pieces of {piece}");
        }
    }

    #[test]
    fn a_frame_that_is_too_large_is_rejected_by_its_length() {
        let (mut codec, length) = (FrameCodec::for_hello(), u32::try_from(HELLO_BYTES_MAX + 1).unwrap());
        assert!(codec.decode(&mut BytesMut::from(&length.to_be_bytes()[..])).is_err());
        codec.allow_large();
        assert!(codec.decode(&mut BytesMut::from(&length.to_be_bytes()[..])).unwrap().is_none());
        assert!(codec.decode(&mut BytesMut::from(&u32::MAX.to_be_bytes()[..])).is_err());
    }

    #[test]
    fn a_snapshot_offer_can_be_decoded() {
        let last_membership = StoredMembership::new(Some(log_id(1, 0)), membership());
        let offer = SnapshotOffer {
            vote: Vote::new_committed(2, FIRST),
            meta: SnapshotMeta { last_log_id: Some(log_id(1, 7)), last_membership },
            files: vec![SnapshotFile { name: "CURRENT".into(), bytes: 16, crc32: 7 }],
        };
        let found = round_trip(&offer);
        assert_eq!((found.vote, found.meta, found.files), (offer.vote, offer.meta, offer.files));
    }

    #[test]
    fn a_vote_request_keeps_its_leadership_transfer_flag() {
        let mut request = VoteRequest::<TypeConfig>::new(Vote::new(3, SECOND), Some(log_id(1, 7)));
        request.leadership_transfer = true;
        assert_eq!(round_trip(&request), request);
        let transfer =
            TransferLeaderRequest::<TypeConfig>::new(Vote::new_committed(3, SECOND), FIRST, Some(log_id(1, 7)));
        assert_eq!(round_trip(&transfer), transfer);
    }
}
