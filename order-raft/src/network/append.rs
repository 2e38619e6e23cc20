//! Sends log entries and heartbeats, and records which of them a follower has acknowledged.
//!
//! Leases and reads depend on when a follower last accepted its leader, and they use our record of that. openraft's own
//! record can be too recent: it credits the reply to an append to all later appends without entries, which the follower
//! may never have received. So openraft's times only decide when openraft accepts writes and votes (ADR 0018).

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_server::link::LinkSender;
use futures::{Stream, StreamExt, future, stream};
use openraft::{
    EntryPayload,
    base::BoxStream,
    errors::{NetworkError, RPCError},
    raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendError, StreamAppendResult},
};

use super::{
    call::{PeerError, call},
    messages::{Appended, ToPeer},
    peers::{Acknowledged, Peer, Peers},
};
use crate::raft::types::{LogId, TypeConfig};

/// The maximum number of appends that have been sent to one follower and still wait for their reply.
pub(super) const PIPELINE_APPENDS_MAX: usize = 16;
/// If no entries follow a commit for this long, the follower gets the commit index in an append of its own.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(5);
/// While trades go on, an append carries the commit index only once per this many bytes of entries. That is about fifty
/// trades, which a follower applies in less time than its disk needs for a sync.
const COMMIT_EVERY_BYTES: usize = 4 * 1024;
/// How long the next heartbeat waits for the reply to this one. Reads that arrive meanwhile share that next heartbeat.
const HEARTBEAT_WAIT_MAX: Duration = Duration::from_millis(5);
/// If the first append of a stream has more bytes of commands than this, the leader first asks the follower whether it
/// needs these entries and would accept them.
const GUESS_BYTES_MAX: usize = 64 * 1024;

type Request = AppendEntriesRequest<TypeConfig>;
type Response = AppendEntriesResponse<TypeConfig>;
/// The result of one append, as openraft expects it. The outer error means that the call failed. The inner error means
/// that the follower rejected the append. `Ok(Ok(id))` means that the follower's log matches the leader's up to `id`.
pub type AppendItem = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// A follower, and the link over which this leader sends it entries or heartbeats.
pub(super) struct Follower {
    pub(super) peers: Arc<Peers>,
    pub(super) peer: Arc<Peer>,
    pub(super) link: LinkSender<ToPeer>,
}

impl Follower {
    /// Sends an append or a heartbeat at once. The returned future waits for the reply, and records it in the peer's
    /// state.
    pub(super) fn append(&self, request: Request) -> impl Future<Output = Result<Response, PeerError>> + use<> {
        let peers = Arc::clone(&self.peers);
        let peer = Arc::clone(&self.peer);
        let term = request.vote.leader_id.term;
        let has_entries = !request.entries.is_empty();
        let lease = peers.lease(term);
        let sent = Instant::now();
        let reply = call(&self.link, move |caller| ToPeer::Append { request, lease, caller });
        async move {
            let Appended { response, earlier_leases } = reply.await?;
            let received = Instant::now();
            match response {
                Response::Success => {
                    let lease_end = sent + lease;
                    peer.state().acknowledge(Acknowledged { term, sent, received, lease_end, earlier_leases });
                    peers.acknowledged.notify_waiters();
                }
                Response::HigherVote(vote) => peer.state().higher_vote = Some(vote),
                // The follower's log has changed since it voted, so forget which entries it had then.
                Response::Conflict if has_entries => peer.state().common_log = None,
                Response::Conflict | Response::PartialSuccess(_) => {}
            }
            if has_entries {
                crate::metrics::REPLICATE_SECONDS.histogram().record(received - sent);
            }
            Ok(response)
        }
    }
}

/// Replicates log entries to one follower: sends the append `first` and then each append of `rest`, and returns a
/// stream with their results in order. That stream ends after the first append that is not accepted completely, or
/// after `first` if its entries need not be sent. Raft then calls this function again for the remaining entries.
pub(super) async fn replicate(
    follower: Follower,
    mut first: Request,
    rest: impl Stream<Item = Request> + Send + Unpin + 'static,
) -> Result<BoxStream<'static, AppendItem>, PeerError> {
    // A new leader finds the end of a follower's log by bisection, and calls this function with a batch of entries for
    // each guess. Sending them all would cost a dozen round trips and a dozen megabytes, so two shortcuts come first.
    // The first shortcut removes from `first` the entries that the follower is known to have.
    let had_all = skip_common_entries(&follower.peer, &mut first);
    if had_all {
        // Nothing is left to send. Report success up to the last removed entry, which is now `prev_log_id`. The two
        // `Ok`s mean that the call worked and that the follower accepted it.
        return Ok(stream::iter([Ok(Ok(first.prev_log_id))]).boxed());
    }
    // The second shortcut tests a large append with two empty ones. `Some` is the result that the append would have.
    let guessed = try_without_entries(&follower, &first).await?;
    if let Some(item) = guessed {
        return Ok(stream::iter([item]).boxed());
    }
    // Send each append without waiting for the reply to the one before (Raft dissertation, section 10.2.2). They share
    // one link, so they arrive in order, and `buffered` returns the replies in order.
    let replies = stream::once(future::ready(first))
        .chain(commit_in_steps(skip_empty_appends(rest)))
        .map(move |request| {
            let previous = request.prev_log_id;
            let last = last_log_id(&request);
            let reply = follower.append(request);
            async move {
                match reply.await {
                    Ok(response) => append_item(response, previous, last),
                    // `false` marks the append as not completely accepted, which ends the stream.
                    Err(error) => (Err(error.into()), false),
                }
            }
        })
        .buffered(PIPELINE_APPENDS_MAX);
    Ok(until_incomplete(Box::pin(replies)).boxed())
}

/// Removes from `request` the entries that the follower already had when it voted for this leader, and sets
/// `prev_log_id` to the last removed entry. Returns true if entries were removed and none is left to send. The removed
/// entries are from earlier terms, so counting the follower as having them commits nothing (Raft paper, section 5.4.2).
fn skip_common_entries(peer: &Peer, request: &mut Request) -> bool {
    let term = request.vote.leader_id.term;
    let Some((_, end)) = peer.state().common_log.filter(|(voted, _)| *voted == term) else { return false };
    let common = request.entries.partition_point(|entry| entry.log_id.index <= end);
    let Some(last) = request.entries.drain(..common).next_back() else { return false };
    request.prev_log_id = Some(last.log_id);
    request.entries.is_empty()
}

/// Before a large append, asks the follower with two empty appends whether it has the entry before the new ones, and
/// the last new one. Returns the result for Raft if the follower has all entries or would reject them, and `None` if
/// the append must be sent.
async fn try_without_entries(follower: &Follower, request: &Request) -> Result<Option<AppendItem>, PeerError> {
    if command_bytes(request) <= GUESS_BYTES_MAX {
        return Ok(None);
    }
    let has = |entry| {
        follower.append(Request { vote: request.vote, prev_log_id: entry, entries: Vec::new(), leader_commit: None })
    };
    let previous = request.prev_log_id;
    let last = last_log_id(request);
    let response = match future::try_join(has(previous), has(last)).await? {
        // The follower has the previous entry but not the last one, so it needs the entries and will accept them.
        (Response::Success, Response::Conflict) => return Ok(None),
        // Otherwise the first reply that is not a success decides. Two successes mean that it has all entries.
        (Response::Success, response) | (response, _) => response,
    };
    // `.0` is the result for Raft, without the flag that only a pipeline needs.
    Ok(Some(append_item(response, previous, last).0))
}

/// Sends a heartbeat, waits at most [`HEARTBEAT_WAIT_MAX`] for the reply, and answers Raft from the follower's newest
/// reply. For a distant follower, that is the reply to an earlier heartbeat. Fails if there is no recent reply.
pub(super) async fn heartbeat(
    follower: Follower,
    request: Request,
) -> Result<StreamAppendResult<TypeConfig>, PeerError> {
    let vote = request.vote;
    let matched = request.prev_log_id;
    let reply = follower.append(request);
    let Follower { peers, peer, link } = follower;
    let reply = tokio::spawn(async move {
        // A heartbeat names the last entry that the follower has acknowledged. So a conflict means that the follower
        // has lost that entry. Tell the follower, which then stops for a repair instead of voting.
        if let (Ok(Response::Conflict), Some(entry)) = (reply.await, matched) {
            link.send(&ToPeer::Forgotten(entry), None);
        }
    });
    // After the timeout, the task goes on until the reply arrives or the link closes.
    let _ = tokio::time::timeout(HEARTBEAT_WAIT_MAX, reply).await;
    let state = peer.state();
    match (state.higher_vote, state.acknowledged(vote.leader_id.term)) {
        // The follower knows a later leader or candidate, so Raft must step down.
        (Some(higher), _) if higher > vote => Ok(Err(StreamAppendError::HigherVote(higher))),
        // The follower has accepted this leader recently, so report a successful heartbeat.
        (_, Some(ack)) if ack.received.elapsed() < peers.ack_age_max => Ok(Ok(matched)),
        _ => Err(PeerError::Failed(format!("no answer within {:?}", peers.ack_age_max))),
    }
}

/// Drops appends without entries if another append follows soon. They only tell the follower the commit index, which
/// can wait while trades go on. Raft needs no reply to them, because a reply acknowledges all earlier appends.
fn skip_empty_appends(input: impl Stream<Item = Request> + Send + Unpin) -> impl Stream<Item = Request> + Send {
    stream::unfold(input.fuse(), |mut input| async move {
        let mut request = input.next().await?;
        let deadline = tokio::time::Instant::now() + COMMIT_DELAY_MAX;
        while request.entries.is_empty() {
            let Ok(Some(next)) = tokio::time::timeout_at(deadline, input.next()).await else { break };
            request = next;
        }
        Some((request, input))
    })
}

/// Removes the commit index from most appends, so that a busy follower learns it in larger steps. No trade waits for a
/// follower to apply an entry, and applying many entries together is much less work. Each heartbeat still carries the
/// index, so the follower is never far behind.
pub(super) fn commit_in_steps(appends: impl Stream<Item = Request>) -> impl Stream<Item = Request> {
    // The bytes of commands that were sent since an append last carried the commit index.
    let mut untold_bytes = 0;
    appends.map(move |mut request| {
        untold_bytes += command_bytes(&request);
        if !request.entries.is_empty() && untold_bytes < COMMIT_EVERY_BYTES {
            request.leader_commit = None;
        } else {
            untold_bytes = 0;
        }
        request
    })
}

/// The total size of the commands in the entries of `request`. Blank and membership entries count as zero.
fn command_bytes(request: &Request) -> usize {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(command) => command.bytes.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    bytes.sum()
}

/// The last entry that the follower is known to have once it accepts `request`. For an append without entries, that is
/// the previous entry, up to which the logs then match (Raft paper, section 5.3).
fn last_log_id(request: &Request) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

/// Converts the reply to an append for openraft. `previous` is the entry before those of the append, and `last` is its
/// last one. The returned flag tells whether the peer has accepted all entries.
pub fn append_item(response: Response, previous: Option<LogId>, last: Option<LogId>) -> (AppendItem, bool) {
    let is_complete = match &response {
        Response::Success => true,
        // If the follower took only a part, the appends behind this one would leave a gap in its log.
        Response::PartialSuccess(accepted) => *accepted == last,
        // The peer knows a later term. Raft steps down when it gets this result (Raft paper, section 5.1).
        Response::HigherVote(_) => false,
        // The follower lacks the entry `previous`. Raft tries again from an earlier one (section 5.3).
        Response::Conflict if previous.is_some() => false,
        // Every log matches at its beginning, so only a faulty peer sends this. openraft must not see it, because it
        // expects a conflict to have a log id.
        Response::Conflict => {
            let error = NetworkError::from_string("the peer reports a conflict before the first log entry");
            return (Err(error.into()), false);
        }
    };
    (Ok(response.into_stream_result(previous, last)), is_complete)
}

/// Passes on the results of pipelined appends, up to and including the first one whose flag is false, which means that
/// the follower did not accept all its entries. The later appends cannot succeed, because they would leave a gap.
fn until_incomplete(
    replies: impl Stream<Item = (AppendItem, bool)> + Send + Unpin,
) -> impl Stream<Item = AppendItem> + Send {
    // The state is the stream of the remaining replies, or `None` once the output must end.
    stream::unfold(Some(replies), |replies| async move {
        let mut replies = replies?;
        let (item, is_complete) = replies.next().await?;
        let rest = if is_complete { Some(replies) } else { None };
        Some((item, rest))
    })
}
