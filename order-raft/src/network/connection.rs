//! The client side of connections. On each one, calls are sent in the order in which they start, replies are matched by
//! id, and a broken connection fails all calls at once. A [`Link`] reopens it.

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use bazaar_service::{
    dns,
    security::tls::{Connector, Identity},
};
use bytes::Bytes;
use futures::{
    SinkExt, StreamExt,
    stream::{SplitSink, SplitStream},
};
use openraft::{
    RPCTypes,
    errors::{NetworkError, RPCError, Timeout, Unreachable},
};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    frame::{
        self, Call, Channel, Frames, Hello, HelloReply, LARGE_FRAME_BYTES, PEER_FRAME_BYTES_MAX, PROGRESS_ID, Reply,
        Request, Response,
    },
    peers::Peer,
};
use crate::raft::types::{RaftId, TypeConfig};

const QUEUED_FRAMES_MAX: usize = 64;
/// Time to connect, including the reply to the hello: three round trips, of which none may have been measured yet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Of that, the time for TCP. The kernel repeats its first packet after one second, and then less often.
const TCP_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const SILENCE_CHECK_EVERY: Duration = Duration::from_millis(100);
/// Additional silence while large frames are under way. TLS delivers them in records of 16 KiB, which take two seconds
/// at 64 kbit/s. They also fill queues, so that packets are lost, and a new connection would send them all again.
const LARGE_FRAME_SILENCE: Duration = Duration::from_secs(2);
/// Queued frames are written together up to this size.
const WRITE_GATHER_BYTES: usize = 256 * 1024;

/// Why a call has no reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum CallError {
    /// The peer cannot be reached, rejected the connection, or could not execute the call. Try again later.
    #[error("{0}")]
    Unreachable(String),
    /// The connection broke. The call may have been executed.
    #[error("connection lost: {0}")]
    Broken(String),
    /// The call may be executed, now or later.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
}

type ReplySender = oneshot::Sender<Result<Reply, String>>;

/// The calls that have no reply yet.
#[derive(Default)]
struct PendingCalls {
    last_id: u64,
    senders: HashMap<u64, ReplySender>,
    /// The number of missing replies, including those that nobody waits for any more.
    due: usize,
    /// The last call with a large frame, until its reply arrives.
    large: Option<u64>,
    /// For how long replies have been due and nothing has arrived.
    silence: Duration,
}

/// Shared by the connection, its task and its calls.
struct Shared {
    /// `None` once the connection is closed.
    calls: Mutex<Option<PendingCalls>>,
    closed: CancellationToken,
}

impl Shared {
    /// Adds a call and returns its id; `None` if the connection is closed.
    fn register(&self, sender: ReplySender) -> Option<u64> {
        let mut calls = self.calls.lock();
        let calls = calls.as_mut()?;
        calls.last_id += 1;
        calls.senders.insert(calls.last_id, sender);
        Some(calls.last_id)
    }

    fn sent(&self, id: u64, bytes: usize) {
        if let Some(calls) = self.calls.lock().as_mut() {
            calls.due += 1;
            if bytes > LARGE_FRAME_BYTES {
                calls.large = Some(id);
            }
        }
    }

    /// Returns when replies are due and nothing has arrived for too long. TCP alone needs many seconds to detect that
    /// packets are lost, and then retransmits rarely. A new connection works as soon as the network does.
    async fn silence(&self, peer: &Peer, work: Duration) {
        loop {
            sleep(SILENCE_CHECK_EVERY).await;
            if let Some(calls) = self.calls.lock().as_mut()
                && calls.due > 0
            {
                // Count checks instead of reading the clock, so that a pause of this process is not blamed on the peer.
                calls.silence += SILENCE_CHECK_EVERY;
                let transfer = if calls.large.is_some() { LARGE_FRAME_SILENCE } else { Duration::ZERO };
                if calls.silence > peer.timeout(work) + transfer {
                    return;
                }
            }
        }
    }

    fn complete(&self, response: Response) {
        let mut calls = self.calls.lock();
        let Some(calls) = calls.as_mut() else { return };
        calls.silence = Duration::ZERO;
        if response.id == PROGRESS_ID {
            return;
        }
        calls.due = calls.due.saturating_sub(1);
        calls.large.take_if(|id| *id == response.id);
        let sender = calls.senders.remove(&response.id);
        if let Some(sender) = sender {
            // This fails if the caller has given up.
            let _ = sender.send(response.reply);
        }
    }

    fn close(&self) {
        self.closed.cancel();
        *self.calls.lock() = None;
    }
}

/// A connection after the handshake. Dropping it closes it.
pub(super) struct Connection {
    shared: Arc<Shared>,
    frames: mpsc::Sender<Bytes>,
    _task: AbortOnDropHandle<()>,
}

impl Connection {
    /// Connects and runs the handshake.
    pub(super) async fn open(endpoint: &Endpoint) -> Result<Self, CallError> {
        let Endpoint { address, hello, peer, .. } = endpoint;
        let unreachable = |why: String| {
            CallError::Unreachable(format!("replica {} at {address} cannot be reached: {why}", hello.to.replica))
        };
        let attempt = async {
            match timeout(CONNECT_TIMEOUT, handshake(endpoint)).await {
                Err(_) => Err(unreachable(format!("no answer within {CONNECT_TIMEOUT:?}"))),
                Ok(Err(error)) => Err(unreachable(error.to_string())),
                Ok(Ok(frames)) => Ok(Self::run(frames, Arc::clone(peer), endpoint.work_max)),
            }
        };
        let dialer = if hello.channel == Channel::Probes { &peer.probe_dialer } else { &peer.dialer };
        dialer.open(attempt).await
    }

    fn run(frames: Frames, peer: Arc<Peer>, work_max: Duration) -> Self {
        let calls = Mutex::new(Some(PendingCalls::default()));
        let shared = Arc::new(Shared { calls, closed: CancellationToken::new() });
        let (sender, queued) = mpsc::channel(QUEUED_FRAMES_MAX);
        let (sink, stream) = frames.split();
        let in_task = Arc::clone(&shared);
        let task = tokio::spawn(async move {
            let result = tokio::select! {
                result = write(sink, queued) => result,
                result = read(stream, &in_task) => result,
                () = in_task.silence(&peer, work_max) => Err(io::ErrorKind::TimedOut.into()),
                () = in_task.closed.cancelled() => Ok(()),
            };
            tracing::debug!(?result, "connection to a peer closed");
            in_task.close();
        });
        Self { shared, frames: sender, _task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.shared.closed.is_cancelled()
    }

    pub(super) async fn closed(&self) {
        self.shared.closed.cancelled().await;
    }

    /// Sends a call. The peer receives calls in the order in which they start.
    pub(super) async fn start(&self, call: Call) -> Result<CallInFlight, CallError> {
        let (sender, reply) = oneshot::channel();
        // Register before sending, so that the reply always finds its caller. Dropping `in_flight` removes the entry
        // again, also on the errors below.
        let id = self.shared.register(sender).ok_or_else(broken)?;
        let in_flight = CallInFlight { id, reply, shared: Arc::clone(&self.shared) };
        let bytes = frame::encode(&Request { id, call });
        if bytes.len() > PEER_FRAME_BYTES_MAX {
            let text = format!("a frame has {} bytes, but at most {PEER_FRAME_BYTES_MAX} are allowed", bytes.len());
            return Err(CallError::Broken(text));
        }
        let place = self.frames.reserve().await.map_err(|_| broken())?;
        self.shared.sent(id, bytes.len());
        place.send(bytes);
        Ok(in_flight)
    }

    pub(super) async fn call(&self, call: Call) -> Result<Reply, CallError> {
        self.start(call).await?.reply().await
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.close();
    }
}

pub(super) struct CallInFlight {
    id: u64,
    reply: oneshot::Receiver<Result<Reply, String>>,
    shared: Arc<Shared>,
}

impl CallInFlight {
    /// Waits for the reply for as long as the connection makes progress.
    pub(super) async fn reply(mut self) -> Result<Reply, CallError> {
        match (&mut self.reply).await {
            Ok(Ok(reply)) => Ok(reply),
            // The peer could not execute the call, for example because its Raft has stopped.
            Ok(Err(text)) => Err(CallError::Unreachable(text)),
            // The connection was closed, which drops the senders of all its calls.
            Err(_) => Err(broken()),
        }
    }
}

impl Drop for CallInFlight {
    fn drop(&mut self) {
        if let Some(calls) = self.shared.calls.lock().as_mut() {
            calls.senders.remove(&self.id);
        }
    }
}

fn broken() -> CallError {
    CallError::Broken("the peer closed it or did not answer in time".into())
}

pub(super) fn unexpected(reply: &Reply) -> CallError {
    CallError::Broken(format!("unexpected reply from the peer: {reply:?}"))
}

async fn handshake(Endpoint { address, hello, connector, peer, .. }: &Endpoint) -> io::Result<Frames> {
    let late = |_| io::Error::other(format!("no answer within {TCP_CONNECT_TIMEOUT:?}"));
    let stream = timeout(TCP_CONNECT_TIMEOUT, dns::connect(address)).await.map_err(late)??;
    frame::prepare(&stream)?;
    // The address alone does not prove that this is the right replica. Its certificate must name it.
    let stream = connector.to_process(stream, Identity::Replica(hello.to.replica)).await?;
    let mut frames = frame::framed(stream);
    let sent = Instant::now();
    frames.send(frame::encode(hello)).await?;
    let reply = match frames.next().await {
        Some(Ok(reply)) => reply,
        Some(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
        // A program from before cluster version 4 cannot read the hello, and hangs up without a reason.
        _ => return Err(io::Error::other("it closed the connection; it may be stopping, or need an upgrade")),
    };
    match frame::decode(&reply)? {
        HelloReply::Welcome => {
            peer.sample(sent.into_std());
            frame::allow_large(&mut frames);
            Ok(frames)
        }
        HelloReply::Refused(why) => Err(io::Error::other(format!("it rejected the connection: {why}"))),
    }
}

async fn write(mut sink: SplitSink<Frames, Bytes>, mut queued: mpsc::Receiver<Bytes>) -> io::Result<()> {
    while let Some(first) = queued.recv().await {
        let mut gathered = first.len();
        sink.feed(first).await?;
        while gathered < WRITE_GATHER_BYTES
            && let Ok(next) = queued.try_recv()
        {
            gathered += next.len();
            sink.feed(next).await?;
        }
        sink.flush().await?;
    }
    Ok(())
}

async fn read(mut stream: SplitStream<Frames>, shared: &Shared) -> io::Result<()> {
    while let Some(frame) = stream.next().await {
        shared.complete(frame::decode(&frame?)?);
    }
    Ok(())
}

/// Everything that is needed to connect to a peer.
#[derive(Clone)]
pub(super) struct Endpoint {
    /// `host:port`.
    pub(super) address: String,
    pub(super) hello: Hello,
    pub(super) connector: Connector,
    pub(super) peer: Arc<Peer>,
    /// How long the peer may work on a call, without the time for the network.
    pub(super) work_max: Duration,
}

/// A connection to one peer for one purpose, which all clients for that purpose share. It is opened on demand, and
/// reopened after it breaks.
pub(super) struct Link {
    pub(super) endpoint: Endpoint,
    slot: tokio::sync::Mutex<Slot>,
}

enum Slot {
    Empty,
    /// Runs in its own task: a caller may time out before a slow connection is open, and the next caller can use it.
    Opening(AbortOnDropHandle<Result<Connection, CallError>>),
    Open(Arc<Connection>),
}

struct SharedConnection {
    connection: Arc<Connection>,
    /// The connection was open already, so the peer may have gone since.
    reused: bool,
}

impl Link {
    pub(super) fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, slot: tokio::sync::Mutex::new(Slot::Empty) }
    }

    pub(super) fn target(&self) -> RaftId {
        self.endpoint.hello.to
    }

    /// Closes the connection if it is open. The next call opens another one.
    pub(super) fn close(&self) {
        if let Ok(Slot::Open(connection)) = self.slot.try_lock().as_deref() {
            connection.shared.close();
        }
    }

    /// Converts an error for openraft.
    pub(super) fn rpc_error(&self, action: RPCTypes, error: CallError) -> RPCError<TypeConfig> {
        match error {
            // Raft pauses before it calls an unreachable peer again, but not after a lost connection.
            CallError::Unreachable(_) => Unreachable::new(&error).into(),
            CallError::Broken(_) => NetworkError::new(&error).into(),
            CallError::Timeout(timeout) => {
                Timeout { action, id: self.endpoint.hello.from, target: self.target(), timeout }.into()
            }
        }
    }

    /// Returns the shared connection. Opens it if necessary.
    pub(super) async fn connection(&self) -> Result<Arc<Connection>, CallError> {
        Ok(self.find_or_open().await?.connection)
    }

    async fn find(&self, deadline: Instant) -> Result<SharedConnection, CallError> {
        let late = || {
            let text =
                format!("replica {} at {} cannot be reached: timed out", self.target().replica, self.endpoint.address);
            CallError::Unreachable(text)
        };
        timeout_at(deadline, self.find_or_open()).await.unwrap_or_else(|_| Err(late()))
    }

    async fn find_or_open(&self) -> Result<SharedConnection, CallError> {
        // The lock is held while connecting, so that concurrent callers share one attempt. A caller that times out
        // releases the lock, and leaves the attempt in the slot for the next one.
        let mut slot = self.slot.lock().await;
        if let Slot::Open(connection) = &*slot
            && !connection.is_closed()
        {
            return Ok(SharedConnection { connection: Arc::clone(connection), reused: true });
        }
        loop {
            // An attempt that ended before this call may have failed long ago, so its failure does not count.
            let is_old = matches!(&*slot, Slot::Opening(task) if task.is_finished());
            if !matches!(*slot, Slot::Opening(_)) {
                *slot = Slot::Opening(self.start_opening());
            }
            let Slot::Opening(task) = &mut *slot else { unreachable!("set just above") };
            let opened = task.await.unwrap_or_else(|error| Err(CallError::Unreachable(error.to_string())));
            *slot = Slot::Empty;
            // This repeats at most once, because the next attempt is this caller's own.
            if is_old && opened.as_ref().map_or(true, Connection::is_closed) {
                continue;
            }
            let connection = Arc::new(opened?);
            *slot = Slot::Open(Arc::clone(&connection));
            return Ok(SharedConnection { connection, reused: false });
        }
    }

    fn start_opening(&self) -> AbortOnDropHandle<Result<Connection, CallError>> {
        let endpoint = self.endpoint.clone();
        AbortOnDropHandle::new(tokio::spawn(async move { Connection::open(&endpoint).await }))
    }

    /// Makes a call that the peer may safely execute twice. `work` is its time limit, without the network.
    pub(super) async fn call(&self, call: Call, work: Duration) -> Result<Reply, CallError> {
        let limit = self.endpoint.peer.timeout(work);
        let deadline = Instant::now() + limit;
        let SharedConnection { connection, reused } = self.find(deadline).await?;
        match call_on(&connection, call.clone(), deadline, limit).await {
            // An existing connection may belong to a process that has restarted since. Retry on a new one.
            Err(CallError::Broken(_)) if reused => {
                let SharedConnection { connection, .. } = self.find(deadline).await?;
                call_on(&connection, call, deadline, limit).await
            }
            result => result,
        }
    }
}

async fn call_on(connection: &Connection, call: Call, deadline: Instant, limit: Duration) -> Result<Reply, CallError> {
    timeout_at(deadline, connection.call(call)).await.unwrap_or(Err(CallError::Timeout(limit)))
}
