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
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout, timeout_at},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    frame::{self, Call, Channel, Frames, Hello, HelloReply, PEER_FRAME_BYTES_MAX, Reply, Request, Response},
    reachability::Dialer,
    snapshot_send::SNAPSHOT_IDLE_TIMEOUT,
};
use crate::raft::types::RaftId;

const QUEUED_FRAMES_MAX: usize = 64;
/// Time to connect, including the reply to the hello.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection is closed if replies are due and nothing arrives for this time. TCP alone needs many seconds to detect
/// that packets are lost, and then retransmits rarely. A new connection works as soon as the network does.
const SILENCE_MAX: Duration = Duration::from_millis(500);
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
    /// Since when replies are due and nothing has arrived.
    silent_since: Option<Instant>,
}

/// Shared by the connection, its task and its calls.
struct Shared {
    /// `None` once the connection is closed.
    calls: Mutex<Option<PendingCalls>>,
    closed: CancellationToken,
    silence_max: Duration,
}

impl Shared {
    /// Adds a call and returns its id; `None` if the connection is closed or silent for too long.
    fn register(&self, sender: ReplySender, now: Instant) -> Option<u64> {
        // No timer watches the connection; the next call finds the silence. Closing fails all waiting calls, so that
        // their callers reconnect.
        if self.is_silent(now) {
            self.close();
        }
        let mut calls = self.calls.lock();
        let calls = calls.as_mut()?;
        calls.last_id += 1;
        calls.senders.insert(calls.last_id, sender);
        // Keep an earlier time. Otherwise frequent calls would hide that none of them gets a reply.
        calls.silent_since.get_or_insert(now);
        Some(calls.last_id)
    }

    fn is_silent(&self, now: Instant) -> bool {
        let silent_since = self.calls.lock().as_ref().and_then(|calls| calls.silent_since);
        silent_since.is_some_and(|since| now.saturating_duration_since(since) > self.silence_max)
    }

    fn complete(&self, response: Response, now: Instant) {
        let mut calls = self.calls.lock();
        let Some(calls) = calls.as_mut() else { return };
        let sender = calls.senders.remove(&response.id);
        // Replies arrive in the order of the calls, so after the reply to the last call nothing is due.
        calls.silent_since = if response.id < calls.last_id { Some(now) } else { None };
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
    /// Connects to `address` (`host:port`) and runs the handshake.
    pub(super) async fn open(address: &str, hello: &Hello, connector: &Connector) -> Result<Self, CallError> {
        let unreachable = |why: String| {
            CallError::Unreachable(format!("replica {} at {address} cannot be reached: {why}", hello.to.replica))
        };
        match timeout(CONNECT_TIMEOUT, handshake(address, hello, connector)).await {
            Err(_) => Err(unreachable(format!("no answer within {CONNECT_TIMEOUT:?}"))),
            Ok(Err(error)) => Err(unreachable(error.to_string())),
            Ok(Ok(frames)) => Ok(Self::run(frames, silence_max(hello.channel))),
        }
    }

    fn run(frames: Frames, silence_max: Duration) -> Self {
        let calls = Mutex::new(Some(PendingCalls::default()));
        let shared = Arc::new(Shared { calls, closed: CancellationToken::new(), silence_max });
        let (sender, queued) = mpsc::channel(QUEUED_FRAMES_MAX);
        let (sink, stream) = frames.split();
        let in_task = Arc::clone(&shared);
        let task = tokio::spawn(async move {
            let result = tokio::select! {
                result = write(sink, queued) => result,
                result = read(stream, &in_task) => result,
                () = in_task.closed.cancelled() => Ok(()),
            };
            tracing::debug!(?result, "connection to a peer closed");
            in_task.close();
        });
        Self { shared, frames: sender, _task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.shared.closed.is_cancelled() || self.shared.is_silent(Instant::now())
    }

    /// Sends a call. The peer receives calls in the order in which they start.
    pub(super) async fn start(&self, call: Call) -> Result<CallInFlight, CallError> {
        let started = Instant::now();
        let (sender, reply) = oneshot::channel();
        // Register before sending, so that the reply always finds its caller. Dropping `in_flight` removes the entry
        // again, also on the errors below.
        let id = self.shared.register(sender, started).ok_or_else(broken)?;
        let in_flight = CallInFlight { id, reply, shared: Arc::clone(&self.shared), started };
        let bytes = frame::encode(&Request { id, call });
        if bytes.len() > PEER_FRAME_BYTES_MAX {
            let text = format!("a frame has {} bytes, but at most {PEER_FRAME_BYTES_MAX} are allowed", bytes.len());
            return Err(CallError::Broken(text));
        }
        self.frames.send(bytes).await.map_err(|_| broken())?;
        Ok(in_flight)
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
    started: Instant,
}

impl CallInFlight {
    /// Waits for the reply until `limit` after the start of the call.
    pub(super) async fn reply(mut self, limit: Duration) -> Result<Reply, CallError> {
        match timeout_at(self.started + limit, &mut self.reply).await {
            Ok(Ok(Ok(reply))) => Ok(reply),
            // The peer could not execute the call, for example because its Raft has stopped.
            Ok(Ok(Err(text))) => Err(CallError::Unreachable(text)),
            // The connection was closed, which drops the senders of all its calls.
            Ok(Err(_)) => Err(broken()),
            Err(_) => Err(CallError::Timeout(limit)),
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

/// The receiver of a snapshot needs time between its replies.
fn silence_max(channel: Channel) -> Duration {
    match channel {
        Channel::Calls => SILENCE_MAX,
        Channel::Snapshot => SNAPSHOT_IDLE_TIMEOUT,
    }
}

async fn handshake(address: &str, hello: &Hello, connector: &Connector) -> io::Result<Frames> {
    let stream = dns::connect(address).await?;
    frame::prepare(&stream)?;
    // The address alone does not prove that this is the right replica. Its certificate must name it.
    let stream = connector.to_process(stream, Identity::Replica(hello.to.replica)).await?;
    let mut frames = frame::framed(stream);
    frames.send(frame::encode(hello)).await?;
    let reply = match frames.next().await {
        Some(Ok(reply)) => reply,
        Some(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
        // A program from before cluster version 4 cannot read the hello, and hangs up without a reason.
        _ => return Err(io::Error::other("it closed the connection; it may be stopping, or need an upgrade")),
    };
    match frame::decode(&reply)? {
        HelloReply::Welcome => {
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
        shared.complete(frame::decode(&frame?)?, Instant::now());
    }
    Ok(())
}

/// A connection to one peer for one purpose, which all clients for that purpose share. It is opened on demand, and
/// reopened after it breaks.
pub(super) struct Link {
    address: String,
    hello: Hello,
    connector: Connector,
    dialer: Arc<Dialer>,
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
    pub(super) fn new(address: String, hello: Hello, connector: Connector, dialer: Arc<Dialer>) -> Self {
        Self { address, hello, connector, dialer, slot: tokio::sync::Mutex::new(Slot::Empty) }
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    pub(super) fn target(&self) -> RaftId {
        self.hello.to
    }

    /// Opens a connection that is not shared.
    pub(super) async fn own_connection(&self) -> Result<Connection, CallError> {
        assert_eq!(self.hello.channel, Channel::Snapshot, "calls share a connection");
        self.dialer.open(Connection::open(&self.address, &self.hello, &self.connector)).await
    }

    /// Returns the shared connection. Opens it if necessary, within `limit`.
    pub(super) async fn connection(&self, limit: Duration) -> Result<Arc<Connection>, CallError> {
        Ok(self.find(Instant::now() + limit).await?.connection)
    }

    async fn find(&self, deadline: Instant) -> Result<SharedConnection, CallError> {
        let late = || {
            let text = format!("replica {} at {} cannot be reached: timed out", self.target().replica, self.address);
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
        let (address, hello) = (self.address.clone(), self.hello.clone());
        let (connector, dialer) = (self.connector.clone(), Arc::clone(&self.dialer));
        AbortOnDropHandle::new(tokio::spawn(async move {
            dialer.open(Connection::open(&address, &hello, &connector)).await
        }))
    }

    /// Makes a call that the peer may safely execute twice. `limit` includes the time to connect.
    pub(super) async fn call(&self, call: Call, limit: Duration) -> Result<Reply, CallError> {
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
    let in_flight = timeout_at(deadline, connection.start(call)).await.unwrap_or(Err(CallError::Timeout(limit)))?;
    in_flight.reply(deadline.saturating_duration_since(Instant::now())).await
}
