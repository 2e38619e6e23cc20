//! Sends log entries and heartbeats, and records which of them a follower has acknowledged.
//!
//! Leases and reads depend on when a follower last accepted its leader, and they use our record of that (ADR 0018).
//! openraft's own record lacks the lease promises and the replies to retried heartbeats. It only decides when openraft
//! accepts writes and votes.
//!
//! openraft lets us merge and split its appends. But each result that we give it must be the follower's real reply to
//! an append of the same stream.

use std::{
    collections::VecDeque,
    convert::Infallible,
    sync::Arc,
    task::{Poll, ready},
    time::{Duration, Instant},
};

use bazaar_runtime::link::LinkSender;
use futures::{FutureExt, Stream, StreamExt, future, stream};
use openraft::{
    EntryPayload,
    errors::{NetworkError, RPCError},
    raft::{AppendEntriesRequest, AppendError, AppendResult},
};

use super::{
    call::{PeerError, call},
    messages::{Appended, ToPeer},
    peers::{Acknowledged, Peer, Peers},
};
use crate::raft::types::{LogId, TypeConfig};

/// The maximum number of in-flight appends per follower.
pub(super) const PIPELINE_APPENDS_MAX: usize = 16;
/// An append carries the commit index only once per this many bytes of entries. That is about fifty trades,
/// which a follower applies in less time than one fsync.
const COMMIT_EVERY_BYTES: usize = 4 * 1024;
/// The minimum delay before an unacknowledged heartbeat is retried. Reads that arrive meanwhile share the retry.
const REPEAT_PAUSE_MIN: Duration = Duration::from_millis(5);
/// The maximum number of retries per heartbeat. This bounds the pending calls to a follower whose Raft hangs.
const REPEATS_MAX: usize = 256;

type Request = AppendEntriesRequest<TypeConfig>;
type Response = AppendResult<TypeConfig>;
/// The result of one append, as openraft expects it. The outer error means that the call failed. The inner error means
/// that the follower rejected the append. `Ok(Ok(id))` means that the follower's log matches the leader's up to `id`.
pub type AppendItem = Result<Response, RPCError<TypeConfig>>;

/// A follower, and the link over which this leader sends it entries or heartbeats.
pub(crate) struct Follower {
    pub(crate) peers: Arc<Peers>,
    pub(crate) peer: Arc<Peer>,
    pub(crate) link: LinkSender<ToPeer>,
}

impl Follower {
    /// Sends an append or a heartbeat immediately. The returned future waits for the reply, and records it in the
    /// peer's state.
    pub(crate) fn append(&self, request: Request) -> impl Future<Output = Result<Response, PeerError>> + use<> {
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
            if response.is_ok() {
                let lease_end = sent + lease;
                peer.state().acknowledge(Acknowledged { term, sent, received, lease_end, earlier_leases });
                peers.acknowledged.notify_waiters();
            }
            if has_entries {
                crate::metrics::REPLICATE_SECONDS.histogram().record(received - sent);
            }
            Ok(response)
        }
    }
}

/// Replicates log entries to one follower: sends the append `first` and then each append of `rest`, and returns a
/// stream with their results in order. That stream ends after the first append that is not accepted. Raft then calls
/// this function again for the remaining entries.
pub(crate) fn replicate(
    follower: Follower,
    first: Request,
    rest: impl Stream<Item = Request> + Send,
) -> impl Stream<Item = AppendItem> + Send {
    // Pipeline the appends without waiting for replies (Raft dissertation, section 10.2.2). They share one link, so
    // they arrive in order.
    let replies = stream::once(future::ready(first)).chain(commit_in_steps(rest)).map(move |request| {
        let previous = request.prev_log_id;
        let last = last_log_id(&request);
        let reply = follower.append(request);
        async move {
            match reply.await {
                Ok(response) => append_item(response, previous, last),
                Err(error) => Err(error.into()),
            }
        }
    });
    pipeline(replies)
}

/// Sends a heartbeat, and returns the follower's reply to it. Resends the heartbeat while that reply is pending.
pub(crate) async fn heartbeat(follower: Follower, request: Request) -> AppendItem {
    let matched = request.prev_log_id;
    let response = tokio::select! {
        biased;
        response = follower.append(request.clone()) => response?,
        never = repeat_heartbeat(&follower, request) => match never {},
    };
    match append_item(response, matched, matched)? {
        // A heartbeat identifies the last entry that the follower has acknowledged. So a conflict means that the
        // follower has lost that entry. Tell the follower, which then stops for a repair instead of voting. Raft gets a
        // failed call, because it assumes that no follower loses an entry.
        Err(AppendError::Conflict { log_id, .. }) => {
            follower.link.send(&ToPeer::Forgotten(log_id), None);
            Err(PeerError::Failed(format!("the follower has lost entry {}", log_id.index)).into())
        }
        response => Ok(response),
    }
}

/// Resends the heartbeat `request` after each heartbeat interval, and sooner if a read asks for one. The replies go
/// into our record of acknowledgements, and Raft never sees them.
///
/// Raft sends a follower no heartbeat until the previous one is acknowledged. Without the retries, a follower that is
/// far away or is syncing its vote would consider its leader silent, and a read would need up to two round trips.
async fn repeat_heartbeat(follower: &Follower, request: Request) -> Infallible {
    let Follower { peers, link, .. } = follower;
    for _ in 0..REPEATS_MAX {
        // Subscribe before the pause, or a read that arrives during it would be missed.
        let wanted = peers.heartbeat_wanted.notified();
        tokio::time::sleep(REPEAT_PAUSE_MIN).await;
        let _ = tokio::time::timeout(peers.heartbeat_interval.saturating_sub(REPEAT_PAUSE_MIN), wanted).await;
        // A leader that can send but receives nothing must not keep its followers from electing another one.
        if !link.is_silent() {
            tokio::spawn(follower.append(request.clone()));
        }
    }
    future::pending().await
}

/// Lets a follower learn the commit index in larger steps. No trade waits for a follower to apply an entry, and
/// applying many entries together is much less work. Each heartbeat still carries the index, so the follower is never
/// far behind.
///
/// This drops the empty appends with which Raft reports each commit, and removes the index from most others. Raft needs
/// no reply to a dropped append, because a reply acknowledges all earlier ones.
pub(super) fn commit_in_steps(appends: impl Stream<Item = Request>) -> impl Stream<Item = Request> {
    // Command bytes sent since an append last carried the commit index.
    let mut untold_bytes = 0;
    appends.filter(|request| future::ready(!request.entries.is_empty())).map(move |mut request| {
        untold_bytes += command_bytes(&request);
        if untold_bytes < COMMIT_EVERY_BYTES {
            request.leader_commit = None;
        } else {
            untold_bytes = 0;
        }
        request
    })
}

/// The total size of the commands in the entries of `request`. Blank and membership entries count as zero.
pub(super) fn command_bytes(request: &Request) -> usize {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(command) => command.bytes.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    bytes.sum()
}

/// The last entry that the follower is known to have once it accepts `request`. For an empty append, that is the
/// previous entry, up to which the logs then match (Raft paper, section 5.3).
fn last_log_id(request: &Request) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

/// Checks the reply to an append before openraft sees it. `previous` is the entry preceding the append, and `last` is
/// its last one. openraft trusts the entry in a reply, so a reply with any other one fails the call.
pub fn append_item(response: Response, previous: Option<LogId>, last: Option<LogId>) -> AppendItem {
    let fits = match &response {
        // A follower stores all entries of an append or none.
        Ok(matched) => *matched == last,
        // The follower is missing the entry `previous`. Raft retries from an earlier one (Raft paper, section 5.3).
        Err(AppendError::Conflict { log_id, .. }) => Some(*log_id) == previous,
        // The peer has seen a higher term. Raft steps down when it gets this result (section 5.1).
        Err(AppendError::HigherVote(_)) => true,
    };
    if fits {
        Ok(response)
    } else {
        Err(NetworkError::from_string("the peer's reply refers to the wrong log entry").into())
    }
}

/// Keeps up to [`PIPELINE_APPENDS_MAX`] of the `appends` in flight, and returns their results in order. Ends after the
/// first one that the follower has not accepted. The later appends cannot succeed, because they would leave a gap.
///
/// `StreamExt::buffered` would poll Raft's stream of appends more often, and each poll costs thousands of instructions.
fn pipeline(appends: impl Stream<Item: Future<Output = AppendItem>>) -> impl Stream<Item = AppendItem> {
    let mut appends = Box::pin(appends.fuse());
    let mut in_flight = VecDeque::new();
    let mut has_failed = false;
    stream::poll_fn(move |context| {
        while !has_failed {
            if let Some(oldest) = in_flight.front_mut()
                && let Poll::Ready(item) = FutureExt::poll_unpin(oldest, context)
            {
                in_flight.pop_front();
                has_failed = !matches!(item, Ok(Ok(_)));
                return Poll::Ready(Some(item));
            }
            if in_flight.len() == PIPELINE_APPENDS_MAX {
                return Poll::Pending;
            }
            match ready!(appends.poll_next_unpin(context)) {
                Some(reply) => in_flight.push_back(Box::pin(reply)),
                None if in_flight.is_empty() => break,
                // Raft has no more appends, but some replies are still pending.
                None => return Poll::Pending,
            }
        }
        Poll::Ready(None)
    })
}
