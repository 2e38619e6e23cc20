//! Fuzz targets for the peer protocol: the input of the server and of the client.

mod snapshots;

use bazaar_order_raft::{
    network::{
        append::append_item,
        frame::{
            self, Call, Channel, FrameCodec, Hello, HelloReply, LeaderLost, Reply, Request, Response, SnapshotOffer,
        },
    },
    raft::types::{LogId, RaftId, SnapshotMeta, StoredMembership, TypeConfig, Vote},
    snapshot_dir::SnapshotFile,
};
use bytes::BytesMut;
use openraft::{
    EntryPayload,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use tokio_util::codec::Decoder;

use crate::{entries, is_readable, log_id, members, round_trip, round_trip_bytes, selected, with_selector};

pub(crate) use snapshots::{snapshot_seeds, snapshots};

/// Connections of both sides, and single messages, which need no valid frame length.
const KINDS: usize = 6;

/// Decodes the input as what the first byte selects. Returns whether it is valid.
pub(crate) fn peer_messages(bytes: &[u8]) -> bool {
    let Some((kind, received)) = selected(bytes, KINDS) else { return false };
    match kind {
        0 => connection(received, hello, request),
        1 => connection(received, hello_reply, response),
        2 => hello(received),
        3 => hello_reply(received),
        4 => request(received),
        _ => response(received),
    }
}

/// A connection: a first message, then others. It ends at the first invalid one.
fn connection(received: &[u8], first: impl Fn(&[u8]) -> bool, later: impl Fn(&[u8]) -> bool) -> bool {
    let Some((piece, stream)) = received.split_first() else { return false };
    let mut is_valid = false;
    let in_pieces = frames(stream, usize::from(*piece).max(1), |position, frame| {
        is_valid = if position == 0 { first(frame) } else { later(frame) };
        is_valid
    });
    let at_once =
        frames(stream, stream.len().max(1), |position, frame| if position == 0 { first(frame) } else { later(frame) });
    assert_eq!(in_pieces, at_once, "the frames depend on the size of the pieces in which they arrive");
    is_valid
}

/// The frames of a stream that arrives in pieces, up to the first invalid one. They are copied, because a frame keeps
/// its whole buffer in memory.
fn frames(stream: &[u8], piece: usize, mut check: impl FnMut(usize, &[u8]) -> bool) -> Vec<Vec<u8>> {
    let (mut codec, mut buffer, mut found) = (FrameCodec::for_hello(), BytesMut::new(), Vec::new());
    for piece in stream.chunks(piece) {
        buffer.extend_from_slice(piece);
        while let Ok(Some(frame)) = codec.decode(&mut buffer) {
            if found.is_empty() {
                codec.allow_large();
            }
            let is_valid = check(found.len(), &frame);
            found.push(frame.to_vec());
            if !is_valid {
                return found;
            }
        }
    }
    found
}

fn hello(frame: &[u8]) -> bool {
    round_trip::<Hello>(frame).is_some()
}

fn hello_reply(frame: &[u8]) -> bool {
    round_trip::<HelloReply>(frame).is_some()
}

fn request(frame: &[u8]) -> bool {
    let Some(Request { call, .. }) = round_trip_bytes::<Request>(frame) else { return false };
    if let Call::Append(append) = call {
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
    let Some(Response { reply, .. }) = round_trip_bytes::<Response>(frame) else { return false };
    if let Ok(Reply::Append(reply)) = reply {
        let positions: [(Option<LogId>, Option<LogId>); 3] =
            [(None, None), (None, Some(log_id(2, 7))), (Some(log_id(2, 7)), Some(log_id(2, 9)))];
        for (previous, last) in positions {
            let reply: AppendEntriesResponse<TypeConfig> = reply.clone();
            let (item, is_complete) = append_item(reply, previous, last);
            assert!(!is_complete || item.is_ok_and(|accepted| accepted == Ok(last)), "not all entries were accepted");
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

fn calls() -> Vec<Call> {
    let append = |entries| AppendEntriesRequest {
        vote: vote(),
        prev_log_id: Some(log_id(1, 1)),
        entries,
        leader_commit: Some(log_id(1, 1)),
    };
    let mut transferred = VoteRequest::new(Vote::new(4, RaftId::initial(2)), Some(log_id(2, 7)));
    transferred.leadership_transfer = true;
    let files = vec![SnapshotFile { name: "CURRENT".into(), bytes: 16, crc32: 7 }];
    vec![
        Call::Append(append(Vec::new())),
        Call::Append(append(entries())),
        Call::Vote(transferred.clone()),
        Call::PreVote(transferred),
        Call::TransferLeader(TransferLeaderRequest::new(vote(), RaftId::initial(2), Some(log_id(2, 7)))),
        Call::SnapshotBegin(Box::new(SnapshotOffer { vote: vote(), meta: meta(), files })),
        Call::SnapshotChunk(b"MANIFEST-000005\n".as_slice().into()),
        Call::SnapshotEnd,
        Call::LeaderLost(vote()),
        Call::OfferToLead,
        Call::Probe(Some(frame::Leases { term: 2, duration: std::time::Duration::from_millis(700) })),
        Call::Forgotten(log_id(2, 7)),
        Call::Summary { is_first: true, padding: vec![0; 8].into() },
    ]
}

fn replies() -> Vec<Result<Reply, String>> {
    vec![
        Ok(Reply::Append(AppendEntriesResponse::Success)),
        Ok(Reply::Append(AppendEntriesResponse::PartialSuccess(Some(log_id(2, 8))))),
        Ok(Reply::Append(AppendEntriesResponse::Conflict)),
        Ok(Reply::Append(AppendEntriesResponse::HigherVote(vote()))),
        Ok(Reply::Vote(VoteResponse::new(vote(), Some(log_id(2, 7)), true))),
        Ok(Reply::TransferLeader(TransferLeaderResponse::Ok(()))),
        Ok(Reply::TransferLeader(Err(TransferLeaderError::VoteChanged { expected: vote(), actual: vote() }))),
        Ok(Reply::SnapshotAccepted),
        Ok(Reply::SnapshotInstalled(SnapshotResponse::new(vote()))),
        Ok(Reply::LeaderLost(LeaderLost { agrees: true, last_log_id: Some(log_id(2, 7)) })),
        Ok(Reply::Ack),
        Ok(Reply::Summary(Box::default())),
        Err("the replica is stopping".into()),
    ]
}

fn framed(record: &[u8]) -> Vec<u8> {
    let length = u32::try_from(record.len()).expect("small");
    [&length.to_be_bytes(), record].concat()
}

/// One connection of each side, and every message alone.
pub(crate) fn peer_message_seeds() -> Vec<Vec<u8>> {
    let hello = Hello {
        version: bazaar_domain::version::NEWEST,
        cluster_id: "bazaar-0123456789abcdef".into(),
        from: RaftId::initial(1),
        to: RaftId { replica: 2, incarnation: 0xabcd },
        channel: Channel::Calls,
    };
    let hello = frame::encode(&hello).to_vec();
    let welcome = frame::encode(&HelloReply::Welcome).to_vec();
    let refused = frame::encode(&HelloReply::Refused("wrong cluster".into())).to_vec();
    let requests = calls().into_iter().zip(1..).map(|(call, id)| frame::encode(&Request { id, call }).to_vec());
    let requests: Vec<Vec<u8>> = requests.collect();
    let responses = replies().into_iter().zip(1..);
    let responses: Vec<Vec<u8>> =
        responses.map(|(reply, id)| frame::encode(&Response { id, reply }).to_vec()).collect();
    let stream = |first: &Vec<u8>, later: &[Vec<u8>]| {
        let frames: Vec<u8> = [first].into_iter().chain(later).flat_map(|record| framed(record)).collect();
        [&[7][..], &frames].concat()
    };
    let mut seeds = vec![with_selector(0, &stream(&hello, &requests)), with_selector(1, &stream(&welcome, &responses))];
    // A length without its bytes must not reserve memory for the whole frame.
    let longest = u32::try_from(frame::PEER_FRAME_BYTES_MAX).expect("fits the length field").to_be_bytes();
    seeds.push(with_selector(0, &[&stream(&hello, &[])[..], &longest].concat()));
    let singles = [(2, vec![hello]), (3, vec![welcome, refused]), (4, requests), (5, responses)];
    for (kind, records) in singles {
        seeds.extend(records.iter().map(|record| with_selector(kind, record)));
    }
    seeds
}
