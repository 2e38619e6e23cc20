//! Fuzz targets for the peer protocol: the input of the server and of the client.

mod snapshots;

use std::{marker::PhantomData, time::Duration};

use bazaar_order_raft::{
    network::{
        append::append_item,
        messages::{Appended, LostLeader, PeerStatus, SnapshotOffer, ToPeer},
    },
    raft::{
        formats::Plain,
        types::{LogId, RaftId, SnapshotMeta, StoredMembership, TypeConfig, Vote},
    },
    snapshot_dir::SnapshotFile,
};
use bazaar_protocol::internal::ReplyTo;
use bazaar_runtime::link::{Cause, FRAME_BYTES_MAX, Frame, next_frame};
use bazaar_shop::{Timestamp, codec, codec::Extensible};
use bytes::BytesMut;
use openraft::{
    EntryPayload,
    raft::{
        AppendEntriesRequest, AppendError, ConflictHint, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};

use crate::{entries, is_readable, log_id, members, round_trip_bytes, selected, with_selector};

pub(crate) use snapshots::{snapshot_seeds, snapshots};

/// Links in both directions, and single messages, which need no valid frame length.
const KINDS: usize = 4;

/// Decodes the input as what the first byte selects. Returns whether it is valid.
pub(crate) fn peer_messages(bytes: &[u8]) -> bool {
    let Some((kind, received)) = selected(bytes, KINDS) else { return false };
    match kind {
        0 => link(received, request),
        1 => link(received, response),
        2 => request(received),
        _ => response(received),
    }
}

/// A link ends at its first invalid frame.
fn link(received: &[u8], check: impl Fn(&[u8]) -> bool) -> bool {
    let Some((piece, stream)) = received.split_first() else { return false };
    let mut is_valid = false;
    let in_pieces = frames(stream, usize::from(*piece).max(1), |frame| {
        is_valid = check(frame);
        is_valid
    });
    let at_once = frames(stream, stream.len().max(1), &check);
    assert_eq!(in_pieces, at_once, "the frames depend on the size of the pieces in which they arrive");
    is_valid
}

/// The frames of a stream that arrives in pieces, up to the first invalid one. They are copied, because a frame keeps
/// its whole buffer in memory.
fn frames(stream: &[u8], piece: usize, mut check: impl FnMut(&[u8]) -> bool) -> Vec<Vec<u8>> {
    let mut buffer = BytesMut::new();
    let mut found = Vec::new();
    for piece in stream.chunks(piece) {
        buffer.extend_from_slice(piece);
        while let Ok(Some(frame)) = next_frame(&mut buffer, FRAME_BYTES_MAX) {
            let is_valid = check(&frame);
            found.push(frame.to_vec());
            if !is_valid {
                return found;
            }
        }
    }
    found
}

fn request(frame: &[u8]) -> bool {
    let Some(frame) = round_trip_bytes::<Frame<ToPeer>>(frame) else { return false };
    if let Frame::Message(ToPeer::Append { request: append, .. }, _) = frame {
        for entry in append.entries {
            if let EntryPayload::Normal(command) = entry.payload {
                // Followers store commands that they cannot read.
                is_readable(&command);
            }
        }
    }
    true
}

/// Also converts the reply to an append, for several log positions of the append.
fn response(frame: &[u8]) -> bool {
    let Some(frame) = round_trip_bytes::<Frame<Extensible<PeerStatus>>>(frame) else { return false };
    let Frame::Reply(_, reply) = frame else { return true };
    round_trip_bytes::<Result<Plain<VoteResponse<TypeConfig>>, String>>(&reply);
    round_trip_bytes::<Result<Plain<TransferLeaderResponse<TypeConfig>>, String>>(&reply);
    round_trip_bytes::<Result<Plain<SnapshotResponse<TypeConfig>>, String>>(&reply);
    if let Some(Ok(Appended { response: reply, .. })) = round_trip_bytes::<Result<Appended, String>>(&reply) {
        let positions: [(Option<LogId>, Option<LogId>); 3] =
            [(None, None), (None, Some(log_id(2, 7))), (Some(log_id(2, 7)), Some(log_id(2, 9)))];
        for (previous, last) in positions {
            if let Ok(Ok(matched)) = append_item(reply.clone(), previous, last) {
                assert_eq!(matched, last, "Raft would count the wrong entries as stored");
            }
        }
    }
    true
}

fn vote() -> Vote {
    Vote::new_committed(3, RaftId::initial(1))
}

fn meta() -> SnapshotMeta {
    let last_membership = StoredMembership::new(Some(log_id(1, 0)), members());
    SnapshotMeta { last_log_id: Some(log_id(2, 7)), last_membership }
}

fn caller<T>() -> ReplyTo<T> {
    ReplyTo(7, PhantomData)
}

fn calls() -> Vec<ToPeer> {
    let append = |entries| AppendEntriesRequest {
        vote: vote(),
        prev_log_id: Some(log_id(1, 1)),
        entries,
        leader_commit: Some(log_id(1, 1)),
    };
    let mut transferred = VoteRequest::new(Vote::new(4, RaftId::initial(2)), Some(log_id(2, 7)));
    transferred.leadership_transfer_from = Some(vote());
    let files = vec![SnapshotFile { name: "CURRENT".into(), bytes: 16, crc32: 7 }];
    vec![
        ToPeer::Append { request: append(Vec::new()), lease: Duration::from_secs(1), caller: caller() },
        ToPeer::Append { request: append(entries()), lease: Duration::from_millis(700), caller: caller() },
        ToPeer::Vote(transferred.clone(), caller()),
        ToPeer::PreVote(transferred, caller()),
        ToPeer::TransferLeader(TransferLeaderRequest::new(vote(), RaftId::initial(2), Some(log_id(2, 7))), caller()),
        ToPeer::SnapshotBegin(Box::new(SnapshotOffer { vote: vote(), meta: meta(), files }), caller()),
        ToPeer::SnapshotChunk(b"MANIFEST-000005\n".as_slice().into(), caller()),
        ToPeer::SnapshotEnd(caller()),
        ToPeer::OfferToLead,
        ToPeer::Forgotten(log_id(2, 7)),
        ToPeer::Stays(caller()),
    ]
}

fn reply(result: impl serde::Serialize) -> Frame<Extensible<PeerStatus>> {
    Frame::Reply(7, codec::encode(&Ok::<_, String>(result)).into())
}

fn responses() -> Vec<Frame<Extensible<PeerStatus>>> {
    let appended = |response| reply(Appended { response, earlier_leases: Duration::from_millis(300) });
    let status = PeerStatus {
        time: Timestamp::from_millis(1_772_357_400_123),
        binary_version: 1,
        summary: Default::default(),
        is_corrupt: false,
        room: Default::default(),
        quorum_round_trip: Some(Duration::from_millis(1)),
        sync_time: Duration::from_millis(2),
        unsynced_for: Duration::from_millis(400),
        is_receiving: true,
        leads_term: None,
        lost_leader: Some(LostLeader { vote: vote(), last_log_id: Some(log_id(2, 7)) }),
        read_wait: Duration::from_millis(3),
    };
    vec![
        appended(Ok(Some(log_id(2, 9)))),
        appended(Err(AppendError::Conflict {
            log_id: log_id(2, 7),
            hint: Some(ConflictHint::new(vec![log_id(1, 4)])),
        })),
        appended(Err(AppendError::HigherVote(vote()))),
        reply(Plain(VoteResponse::<TypeConfig>::new(vote(), Some(log_id(2, 7)), true))),
        reply(Plain(TransferLeaderResponse::<TypeConfig>::Err(TransferLeaderError::VoteChanged {
            expected: vote(),
            actual: vote(),
        }))),
        reply(Plain(SnapshotResponse::<TypeConfig>::new(vote()))),
        Frame::Message(Extensible(status), Cause::default()),
        Frame::Pong { sent_at: Duration::from_secs(3) },
    ]
}

fn framed(record: &[u8]) -> Vec<u8> {
    let length = u32::try_from(record.len()).expect("small");
    [&length.to_be_bytes(), record].concat()
}

/// One link in each direction, and every message alone.
pub(crate) fn peer_message_seeds() -> Vec<Vec<u8>> {
    let requests: Vec<Vec<u8>> =
        calls().iter().map(|call| codec::encode(&Frame::Message(call, Cause::default()))).collect();
    let responses: Vec<Vec<u8>> = responses().iter().map(codec::encode).collect();
    let stream = |records: &[Vec<u8>]| [vec![7], records.iter().flat_map(|record| framed(record)).collect()].concat();
    let mut seeds = vec![with_selector(0, &stream(&requests)), with_selector(1, &stream(&responses))];
    // A length prefix alone must not allocate memory for the whole frame.
    let longest = u32::try_from(FRAME_BYTES_MAX).expect("fits the length field").to_be_bytes();
    seeds.push(with_selector(0, &[&stream(&requests[..1])[..], &longest].concat()));
    let singles = [(2, requests), (3, responses)];
    for (kind, records) in singles {
        seeds.extend(records.iter().map(|record| with_selector(kind, record)));
    }
    seeds
}
