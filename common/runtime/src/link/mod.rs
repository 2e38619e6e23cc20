//! The one transport between our processes: a persistent connection over which both sides send messages (ADR 0004).
//!
//! # Who talks to whom
//!
//! | dialer | listener | links | protocol |
//! |---|---|---|---|
//! | frontend | every replica | one for operations and status, one for queries | `ClientHello` |
//! | frontend | the catalog | one for its cache: lease, invalidations and misses | `CacheHello` |
//! | catalog | every replica | one for operations and status | `ClientHello` |
//! | catalog | every replica | one for its lease and the changed stocks | `CatalogHello` |
//! | replica | every other replica | one for votes, heartbeats and status, one for entries and snapshots | `PeerHello` |
//!
//! A link carries its messages in order, so a large one causes head-of-line blocking. That is the only reason for a
//! second link between two processes. All links are opened in advance and kept open, so a failover waits for no
//! handshake.
//!
//! # The life of a link
//!
//! A [`Dialer`] resolves the name of the other process, connects, and sends an HTTP upgrade. So a link has the port,
//! the TLS and the limits of an ordinary listener. The request identifies the caller, the target and the cluster. The
//! listener checks all three ([`Hello::of`]). If the address leads to another process, for example because two
//! containers have swapped their addresses, the handshake fails. The dialer then re-resolves the name and retries after
//! a short delay. After the handshake, nothing has to name the cluster or the sender any more.
//!
//! From then on, both sides send frames: a four-byte big-endian length and a record. Sending never blocks, so a slow
//! process cannot hold up the others. A message either arrives, once and in order, or the link closes.
//!
//! A *call* is a message with a [`ReplyTo`] in it. Its reply goes straight to the caller, and so can overtake messages
//! still in the receive queue. A call has no timeout: it ends with its reply, or with its link. A transfer may
//! therefore take as long as it needs, and only one question is left: when does a link close?
//!
//! # Pings
//!
//! Both sides send a ping five times a second, and the other side returns it. That is our only measure of the network:
//!
//! - The **round trip** is the shortest of the last second. Load delays individual pings, but rarely all of them.
//! - Any byte that arrives is **progress**, even part of a large frame. After half a second without one, the link is
//!   *silent*, and callers look for another route. If that happens repeatedly, the link is reported as *unstable*.
//!   After three seconds the link closes. TCP itself would keep trying for minutes, with exponential backoff, while a
//!   new connection works as soon as the network does.
//! - Some networks drop large packets but deliver small ones. Such a link would look healthy until a large message
//!   needs it. So the handshake and every tenth ping are padded to **fill a packet** of 1,500 bytes. TCP delivers
//!   nothing behind a lost packet, so the link goes silent and cannot be reopened. A leader does not depend on
//!   this, since it also watches its commits, but frontends and the catalog have no other way to notice the fault.
//!
//! # What ends with a link
//!
//! Whatever one side knows about the other belongs to the link: a frontend's view of a replica, the content of a cache,
//! a partially received snapshot. When the link closes, that knowledge is dropped, and the next link starts afresh. So
//! no sequence numbers are needed to detect late or duplicate messages.
//!
//! There is one exception: a lease. A closed link does not prove that the holder has stopped, so the granter still
//! waits for the lease to expire (`docs/internals/leases.md`).
//!
//! In a local cluster, users can deliberately cut a replica's links: see [`isolation`].

mod dial;
pub mod directory;
mod handshake;
pub mod isolation;
mod pulse;
pub mod replicas;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    io,
    marker::PhantomData,
    net::IpAddr,
    ops::Deref,
    sync::Arc,
    time::{Duration, Instant},
};

use bazaar_protocol::{ClusterId, internal::ReplyTo};
use bazaar_shop::codec;
use bytes::{Buf, Bytes, BytesMut};
use futures::future::Either;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter},
    sync::{mpsc, oneshot},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tracing::Instrument;

pub use self::{dial::Dialer, handshake::Hello};
use self::{
    isolation::Cut,
    pulse::{PING_EVERY, Pulse},
};
use crate::{
    client::CallError,
    http::serve::Transport,
    process::clock::ticks,
    telemetry::{
        request_context::{RequestContext, RequestId},
        traces::{self, TraceHeaders},
    },
};

/// The largest frame on any link.
pub const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The size of the padding in handshakes and in some pings. It is the Ethernet MTU, so the padding fills a packet.
const PADDING_BYTES: usize = 1_500;
const PINGS_PER_PADDING: u32 = 10;
/// A link's queue capacity in each direction, in frames. Sending a message to a full queue closes the link.
const QUEUED_FRAMES_MAX: usize = 1_024;
const LENGTH_BYTES: usize = 4;
const READ_BYTES: usize = 16 * 1024;
const REQUEST_ID_BYTES_MAX: usize = 256;

/// One unit of data on a link. On the wire, each frame has a four-byte length prefix.
#[derive(Debug, Serialize, Deserialize)]
pub enum Frame<M> {
    /// Asks the peer for a `Pong` with the same `sent_at`, which is the time since the sender opened the link.
    Ping {
        sent_at: Duration,
        padding: Bytes,
    },
    Pong {
        sent_at: Duration,
    },
    Message(M, Cause),
    /// The reply to a call: the number from the call's [`ReplyTo`], and the encoded result.
    Reply(u64, Bytes),
}

/// The id and the trace of the client request that caused a message, if there is one. In HTTP, the headers
/// `X-Request-Id`, `traceparent` and `tracestate` carry the same information.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Cause {
    request: Option<String>,
    trace: Option<Box<TraceHeaders>>,
}

impl Cause {
    /// Takes the request id and the trace from `context`. Without a context, both are `None`.
    fn of(context: Option<&RequestContext>) -> Self {
        Self {
            request: context.map(|context| context.id.as_str().to_owned()),
            trace: context.and_then(|context| context.trace.as_ref()).map(|span| Box::new(traces::inject(span))),
        }
    }

    /// Runs `work` with the id and the trace of the request that caused the message. If that request is traced,
    /// `work` gets a span with this `name`.
    // This is not an `async fn`, because the future of such a function would hold three copies of `work`.
    pub fn scope<F: Future>(self, name: &'static str, work: F) -> impl Future<Output = F::Output> {
        let id = self.request.and_then(|id| RequestId::from_sender(id.as_bytes(), REQUEST_ID_BYTES_MAX));
        let Some(id) = id else { return Either::Left(work) };
        let parent = self
            .trace
            .and_then(|headers| traces::extract(|name| Vec::from_iter(headers.get(name).map(String::as_str))));
        let create =
            || tracing::debug_span!("message", otel.name = name, otel.kind = "server", request.id = id.as_str());
        let span = traces::continued(&parent, create);
        Either::Right(RequestContext::of(id).within(&span).scope(work).instrument(span))
    }
}

/// One end of a link, which sends `Out` and receives `In`. Dropping it closes the connection.
pub struct Link<Out, In> {
    sender: LinkSender<Out>,
    incoming: mpsc::Receiver<(In, Cause)>,
}

/// The sending half of a [`Link`], with the link's measurements. Cheap to clone.
pub struct LinkSender<Out> {
    shared: Arc<LinkCore>,
    messages: PhantomData<fn(Out)>,
}

/// The state that a link's senders share with the read, write and ping tasks.
struct LinkCore {
    /// The cluster of the process that accepted the link.
    cluster: ClusterId,
    /// The local address this host dialed from.
    local_ip: Option<IpAddr>,
    outgoing: mpsc::Sender<Vec<u8>>,
    closed: CancellationToken,
    opened_at: Instant,
    pulse: Mutex<Pulse>,
    calls: Mutex<Calls>,
}

/// The calls awaiting a reply.
#[derive(Default)]
struct Calls {
    /// The number of the most recent call.
    last: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Bytes>>,
}

impl<Out, In: DeserializeOwned + Send + 'static> Link<Out, In> {
    /// Starts the tasks of a link. `stream` yields the connection once the handshake is complete, or `None` if it
    /// failed. Messages sent before then are queued. `frame_bytes_max` limits incoming frames, and `cut` suspends the
    /// link while this replica is isolated.
    fn start(
        stream: impl Future<Output = Option<Box<dyn Transport>>> + Send + 'static,
        frame_bytes_max: usize,
        cluster: ClusterId,
        local_ip: Option<IpAddr>,
        cut: Cut,
    ) -> Self {
        let (outgoing, to_write) = mpsc::channel(QUEUED_FRAMES_MAX);
        let (received, incoming) = mpsc::channel(QUEUED_FRAMES_MAX);
        let opened_at = Instant::now();
        let shared = Arc::new(LinkCore {
            cluster,
            local_ip,
            outgoing,
            closed: CancellationToken::new(),
            opened_at,
            pulse: Mutex::new(Pulse::new(opened_at)),
            calls: Mutex::default(),
        });
        let sender = LinkSender { shared: Arc::clone(&shared), messages: PhantomData };
        tokio::spawn(async move {
            let running = async {
                let Some(stream) = stream.await else { return };
                let transfer = Arc::clone(&shared).transfer(stream, to_write, received.clone(), frame_bytes_max);
                // The transfer gets its own task, so that each arriving frame does not also poll the ping timer.
                let transfer = tokio::spawn(cut.suspending(transfer));
                let result = tokio::select! {
                    joined = AbortOnDropHandle::new(transfer) => joined.unwrap_or_else(|panic| Err(panic.into())),
                    error = shared.ping() => Err(error),
                };
                tracing::debug!(?result, "link closed");
            };
            shared.closed.run_until_cancelled(running).await;
            // Mark the link as closed before closing the message channel. A receiver that gets `None` can then rely on
            // `is_open` being false.
            shared.close();
            drop(received);
        });
        Self { sender, incoming }
    }
}

impl<Out, In> Link<Out, In> {
    /// The next message, or `None` if the link has closed. Cancel safe.
    pub async fn receive(&mut self) -> Option<(In, Cause)> {
        self.incoming.recv().await
    }

    /// Returns a handle that lets other tasks send over this link.
    pub fn sender(&self) -> LinkSender<Out> {
        self.sender.clone()
    }
}

impl<Out, In> Deref for Link<Out, In> {
    type Target = LinkSender<Out>;

    fn deref(&self) -> &Self::Target {
        &self.sender
    }
}

impl<Out, In> Drop for Link<Out, In> {
    fn drop(&mut self) {
        self.sender.close();
    }
}

impl<Out: Serialize> LinkSender<Out> {
    /// Queues a message without waiting. Either the message arrives, in order, or the link closes. `context` is the
    /// client request that caused the message, for logs and traces.
    pub fn send(&self, message: &Out, context: Option<&RequestContext>) {
        self.shared.send(&Frame::Message(message, Cause::of(context)));
    }

    /// Sends a best-effort message, such as a periodic one. It is dropped if the outgoing queue is at least half full,
    /// for example behind a long transfer.
    pub fn offer(&self, message: &Out) {
        self.shared.offer(&Frame::Message(message, Cause::default()));
    }

    /// Makes a call. `make` builds the message around the [`ReplyTo`] that it is given. The message is queued
    /// immediately, and the returned future waits for the reply.
    ///
    /// # Errors
    /// [`CallError::Broken`] if the link closes first. The peer may have executed the call.
    pub fn call<T: DeserializeOwned, F: FnOnce(ReplyTo<T>) -> Out>(
        &self,
        make: F,
        context: Option<&RequestContext>,
    ) -> impl Future<Output = Result<T, CallError>> + use<Out, T, F> {
        let (sender, reply) = oneshot::channel();
        let number = self.shared.register(sender);
        self.send(&make(ReplyTo(number, PhantomData)), context);
        async move {
            let reply = reply.await.map_err(|_| CallError::Broken("the connection closed".into()))?;
            codec::decode(&reply).map_err(|error| CallError::Broken(error.to_string()))
        }
    }
}

impl<Out> LinkSender<Out> {
    /// Replies to a call received over this link.
    pub fn reply<T: Serialize>(&self, to: ReplyTo<T>, reply: &T) {
        self.shared.send(&Frame::<()>::Reply(to.0, codec::encode(reply).into()));
    }

    /// The cluster of the process that accepted the link.
    pub fn cluster(&self) -> &ClusterId {
        &self.shared.cluster
    }

    /// The local address this host dialed from; `None` if it accepted the link.
    pub fn local_ip(&self) -> Option<IpAddr> {
        self.shared.local_ip
    }

    /// The shortest round trip over roughly the last second; `None` before the first one, and once the link has closed.
    pub fn round_trip(&self) -> Option<Duration> {
        if self.is_open() { self.shared.pulse.lock().round_trip() } else { None }
    }

    /// Whether nothing has arrived for about half a second. A local process pause does not count.
    pub fn is_silent(&self) -> bool {
        self.shared.pulse.lock().is_silent()
    }

    /// Whether nothing has arrived since the last ping. On a working link, that lasts for one round trip.
    pub fn is_awaited(&self) -> bool {
        self.shared.pulse.lock().is_awaited()
    }

    /// Whether the link has gone silent repeatedly in the last few seconds.
    pub fn is_unstable(&self) -> bool {
        self.shared.pulse.lock().is_unstable(Instant::now())
    }

    /// When a partial frame was last seen. A recent time means that a large message is in flight.
    pub fn partly_received_at(&self) -> Option<Instant> {
        self.shared.pulse.lock().partly_received_at
    }

    /// How many bytes of an incomplete frame have arrived; 0 between frames.
    pub fn partly_received_bytes(&self) -> usize {
        self.shared.pulse.lock().partly_received_bytes
    }

    /// Whether the link is still open. An open link can still be silent.
    pub fn is_open(&self) -> bool {
        !self.shared.closed.is_cancelled()
    }

    /// Whether `self` and `other` send over the same link.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// Closes the connection. Queued messages are lost, and calls fail.
    pub fn close(&self) {
        self.shared.close();
    }

    /// Waits until the link has closed.
    pub async fn closed(&self) {
        self.shared.closed.cancelled().await;
    }
}

impl<Out> Clone for LinkSender<Out> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), messages: PhantomData }
    }
}

impl<Out> std::fmt::Debug for LinkSender<Out> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LinkSender").field("is_open", &self.is_open()).finish()
    }
}

impl LinkCore {
    /// Queues a frame, or closes the link if the queue is full.
    fn send(&self, frame: &Frame<impl Serialize>) {
        // A closed link may have dropped a frame, so it must send nothing more, or the receiver would see a gap.
        // Closing again also fails any call that was registered after the link had closed.
        if self.closed.is_cancelled() {
            return self.close();
        }
        let queued = self.outgoing.try_send(codec::encode(frame));
        if queued.is_err() {
            self.close();
        }
    }

    /// Queues a frame only if more than half of the queue is free.
    fn offer(&self, frame: &Frame<impl Serialize>) {
        if self.outgoing.capacity() > QUEUED_FRAMES_MAX / 2 {
            self.send(frame);
        }
    }

    /// Registers a pending call and returns its number. If the link is already closed, the attempt to send the call
    /// drops `reply`, so the caller does not wait forever.
    fn register(&self, reply: oneshot::Sender<Bytes>) -> u64 {
        let mut calls = self.calls.lock();
        calls.last += 1;
        let number = calls.last;
        calls.waiting.insert(number, reply);
        number
    }

    /// Stops the link's tasks and fails all pending calls by dropping their channels.
    fn close(&self) {
        self.closed.cancel();
        self.calls.lock().waiting.clear();
    }

    /// Writes and reads frames until the connection ends.
    async fn transfer<In: DeserializeOwned>(
        self: Arc<Self>,
        stream: Box<dyn Transport>,
        to_write: mpsc::Receiver<Vec<u8>>,
        received: mpsc::Sender<(In, Cause)>,
        frame_bytes_max: usize,
    ) -> io::Result<()> {
        let (reader, writer) = tokio::io::split(stream);
        tokio::select! {
            biased;
            result = write(writer, to_write) => result,
            result = self.read(reader, &received, frame_bytes_max) => result,
        }
    }

    /// Reads frames until the connection ends, and passes the messages among them to `received`.
    async fn read<In: DeserializeOwned>(
        &self,
        mut reader: impl AsyncRead + Unpin,
        received: &mpsc::Sender<(In, Cause)>,
        frame_bytes_max: usize,
    ) -> io::Result<()> {
        let mut buffer = BytesMut::new();
        loop {
            // The buffer grows as bytes arrive. If a length alone reserved memory, four bytes could claim megabytes.
            buffer.reserve(READ_BYTES);
            let bytes = reader.read_buf(&mut buffer).await?;
            if bytes == 0 {
                return Ok(());
            }
            let now = Instant::now();
            if self.pulse.lock().is_dead(now) {
                // Nothing was read for too long, for example because this process was paused. The peer has given up by
                // now, and the buffered bytes are stale, so close the link.
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.pulse.lock().heard(now);
            while let Some(frame) = next_frame(&mut buffer, frame_bytes_max)? {
                if let Some(message) = self.handle(codec::decode(&frame).map_err(io::Error::other)?) {
                    received.send(message).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
                }
            }
            let mut pulse = self.pulse.lock();
            pulse.partly_received_bytes = buffer.len();
            // The buffer still holds a partial frame, so a large message is in flight.
            if !buffer.is_empty() {
                pulse.partly_received_at = Some(now);
            }
        }
    }

    /// Handles a ping, a pong or a reply, and returns `None` for it. An ordinary message is returned for the receiver.
    fn handle<In>(&self, frame: Frame<In>) -> Option<(In, Cause)> {
        match frame {
            Frame::Message(message, cause) => return Some((message, cause)),
            Frame::Ping { sent_at, .. } => self.offer(&Frame::<()>::Pong { sent_at }),
            Frame::Pong { sent_at } => self.pulse.lock().measured(self.opened_at.elapsed().saturating_sub(sent_at)),
            Frame::Reply(number, reply) => {
                let caller = self.calls.lock().waiting.remove(&number)?;
                // Sending fails if the caller is no longer waiting for the reply, which is harmless.
                let _ = caller.send(reply);
            }
        }
        None
    }

    /// Sends pings until the peer has been silent for too long, then returns a timeout error. One in
    /// `PINGS_PER_PADDING` pings is padded to fill a packet, which detects networks that drop large packets.
    async fn ping(&self) -> io::Error {
        let mut ticks = ticks(PING_EVERY);
        for count in (1..=PINGS_PER_PADDING).cycle() {
            ticks.tick().await;
            let now = Instant::now();
            if self.pulse.lock().is_dead(now) {
                break;
            }
            self.pulse.lock().pinged(now);
            let padding =
                if count == PINGS_PER_PADDING { Bytes::from_static(&[0; PADDING_BYTES]) } else { Bytes::new() };
            self.offer(&Frame::<()>::Ping { sent_at: now - self.opened_at, padding });
        }
        io::ErrorKind::TimedOut.into()
    }
}

/// Takes the first frame out of the buffer, if it is complete.
///
/// # Errors
/// If it is longer than `bytes_max`.
pub fn next_frame(buffer: &mut BytesMut, bytes_max: usize) -> io::Result<Option<BytesMut>> {
    let Some(length) = buffer.first_chunk() else { return Ok(None) };
    let length = u32::from_be_bytes(*length) as usize;
    if length > bytes_max {
        return Err(io::Error::other(format!("a frame of {length} bytes exceeds the limit of {bytes_max}")));
    }
    if buffer.len() < LENGTH_BYTES + length {
        return Ok(None);
    }
    buffer.advance(LENGTH_BYTES);
    Ok(Some(buffer.split_to(length)))
}

/// Writes each queued frame with a length prefix. Flushes only when the queue is empty, so that frames share packets.
async fn write(writer: impl AsyncWrite + Unpin, mut frames: mpsc::Receiver<Vec<u8>>) -> io::Result<()> {
    let mut writer = BufWriter::with_capacity(READ_BYTES, writer);
    while let Some(frame) = frames.recv().await {
        writer.write_u32(u32::try_from(frame.len()).map_err(io::Error::other)?).await?;
        writer.write_all(&frame).await?;
        if frames.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}
