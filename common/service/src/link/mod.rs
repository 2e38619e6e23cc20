//! A lasting connection over which both sides send messages (ADR 0017). The holder of a lease opens it to the granter.
//!
//! It starts as an HTTP upgrade. After that, each frame is a length of four bytes, big-endian, and a record. Both sides
//! send pings, which measure the round trip. There is no limit on the time for a message: a link closes only when no
//! bytes arrive any more.

mod dial;

use std::{
    collections::VecDeque,
    io,
    marker::PhantomData,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use axum::{
    Extension,
    extract::Request,
    http::{Method, StatusCode, Version, header},
    response::{IntoResponse, Response},
};
use bazaar_domain::{
    ApiError, codec,
    internal::PREFETCHES_MAX,
    limits::{INTERNAL_BODY_BYTES_MAX, STOCK_NAME_BYTES_MAX},
};
use bytes::BytesMut;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter},
    sync::mpsc,
    time::{Interval, MissedTickBehavior},
};
use tokio_util::{
    codec::{Decoder, LengthDelimitedCodec},
    sync::{CancellationToken, DropGuard},
};

pub use self::dial::Dialer;
use crate::{
    server::serve::{Transport, Upgrade},
    telemetry::{
        request_context::{RequestContext, RequestId},
        traces::{Span, TracePoint},
    },
};

/// The value of the header `Upgrade`. Raise its number when a message changes.
const PROTOCOL: &str = "bazaar-link/1";
const PING_EVERY: Duration = Duration::from_millis(200);
/// A link closes if no byte arrives during this many pings. TCP's own retries would back off for minutes. Counting pings
/// instead of time keeps the links of a process that was frozen.
const SILENT_PINGS_MAX: u32 = 15;
/// The round trip is the shortest of this many samples, so that a busy moment does not look like distance.
const ROUND_TRIP_SAMPLES: usize = 6;
/// Frames that wait in each direction.
const QUEUED_FRAMES_MAX: usize = 1_024;
/// The largest frame from a holder. Only granters send lists of all stocks.
const HOLDER_FRAME_BYTES_MAX: usize = 64 * 1024;
// A name is stored with its length, and the rest of the frame is short.
const _: () = assert!(PREFETCHES_MAX * (STOCK_NAME_BYTES_MAX + 1) + 64 <= HOLDER_FRAME_BYTES_MAX);
const READ_BYTES: usize = 16 * 1024;
const REQUEST_ID_BYTES_MAX: usize = 256;

#[derive(Serialize, Deserialize)]
enum Frame<M> {
    /// With the age of the link at the sender.
    Ping(Duration),
    Pong(Duration),
    Message(M, Cause),
}

/// The request for which a message was sent, if any: what the headers `X-Request-Id` and `traceparent` say in HTTP.
#[derive(Debug, Serialize, Deserialize)]
pub struct Cause {
    request: Option<String>,
    trace: Option<String>,
}

impl Cause {
    /// Runs `work` in the context of that request.
    pub async fn scope<F: Future>(self, work: F) -> F::Output {
        let id = self.request.and_then(|id| RequestId::from_sender(id.as_bytes(), REQUEST_ID_BYTES_MAX));
        let Some(id) = id else { return work.await };
        let mut span = self.trace.and_then(|trace| Span::serve("request", &TracePoint::parse(&trace)?));
        if let Some(span) = &mut span {
            span.set("request.id", id.as_str().to_owned());
        }
        RequestContext::of(id).within(span.as_ref()).scope(work).await
    }
}

/// One end of a link, which sends `Out` and receives `In`. Dropping it closes the connection.
pub struct Link<Out, In> {
    sender: LinkSender<Out>,
    incoming: mpsc::Receiver<(In, Cause)>,
    _closes: DropGuard,
}

/// The sending half of a [`Link`]. It never waits, so a slow peer cannot hold up its caller.
pub struct LinkSender<Out> {
    shared: Arc<Shared>,
    messages: PhantomData<fn(Out)>,
}

struct Shared {
    outgoing: mpsc::Sender<Vec<u8>>,
    closed: CancellationToken,
    opened_at: Instant,
    round_trips: Mutex<VecDeque<Duration>>,
    /// Pings since the last byte arrived.
    silent_pings: AtomicU32,
}

impl<Out, In: DeserializeOwned + Send + 'static> Link<Out, In> {
    /// Accepts the request of a [`Dialer`]. The link works once the handler has returned the response. It does not count
    /// as a connection of the listener, so the caller must limit the number of links.
    ///
    /// # Errors
    /// `invalid_request` if the request is not an upgrade to this version of the protocol.
    pub fn accept(request: &Request) -> Result<(Response, Self), ApiError> {
        let is_upgrade = request.headers().get(header::UPGRADE).is_some_and(|protocol| protocol == PROTOCOL);
        if !is_upgrade || request.method() != Method::GET || request.version() != Version::HTTP_11 {
            return Err(ApiError::invalid(format!(
                "expected an upgrade to {PROTOCOL}; run the same version everywhere"
            )));
        }
        let (upgrade, mut upgraded) = mpsc::channel(1);
        let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, PROTOCOL)];
        let response = (StatusCode::SWITCHING_PROTOCOLS, headers, Extension(Upgrade(upgrade))).into_response();
        Ok((response, Self::start(async move { upgraded.recv().await }, HOLDER_FRAME_BYTES_MAX)))
    }

    fn over(stream: Box<dyn Transport>) -> Self {
        Self::start(async { Some(stream) }, INTERNAL_BODY_BYTES_MAX)
    }

    fn start(
        stream: impl Future<Output = Option<Box<dyn Transport>>> + Send + 'static,
        frame_bytes_max: usize,
    ) -> Self {
        let (outgoing, to_write) = mpsc::channel(QUEUED_FRAMES_MAX);
        let (received, incoming) = mpsc::channel(QUEUED_FRAMES_MAX);
        let closed = CancellationToken::new();
        let shared = Arc::new(Shared {
            outgoing,
            closed: closed.clone(),
            opened_at: Instant::now(),
            round_trips: Mutex::default(),
            silent_pings: AtomicU32::new(0),
        });
        let sender = LinkSender { shared: Arc::clone(&shared), messages: PhantomData };
        tokio::spawn(closed.clone().run_until_cancelled_owned(async move {
            let Some(stream) = stream.await else { return };
            let (reader, writer) = tokio::io::split(stream);
            let result = tokio::select! {
                result = shared.read(reader, received, frame_bytes_max) => result,
                result = write(writer, to_write) => result,
                error = shared.ping() => Err(error),
            };
            tracing::debug!(?result, "a link has closed");
        }));
        Self { sender, incoming, _closes: closed.drop_guard() }
    }

    /// The next message, or `None` if the link has closed. Cancelling this loses no message.
    pub async fn receive(&mut self) -> Option<(In, Cause)> {
        self.incoming.recv().await
    }

    pub fn sender(&self) -> LinkSender<Out> {
        LinkSender { shared: Arc::clone(&self.sender.shared), messages: PhantomData }
    }
}

impl<Out, In> Deref for Link<Out, In> {
    type Target = LinkSender<Out>;

    fn deref(&self) -> &Self::Target {
        &self.sender
    }
}

impl<Out: Serialize> LinkSender<Out> {
    /// Sends a message for the request `context`. Either it arrives, in order, or the link closes.
    pub fn send(&self, message: &Out, context: Option<&RequestContext>) {
        let request = context.map(|context| context.id.as_str().to_owned());
        let trace = context.and_then(|context| context.trace.as_ref()).map(TracePoint::header);
        self.shared.send(&Frame::Message(message, Cause { request, trace }));
    }

    /// Sends a periodic message, unless many others are waiting, for example behind a long transfer.
    pub fn offer(&self, message: &Out) {
        self.shared.offer(&Frame::Message(message, Cause { request: None, trace: None }));
    }

    /// The shortest round trip of about the last second; `None` before the first one.
    pub fn round_trip(&self) -> Option<Duration> {
        self.shared.round_trips.lock().iter().min().copied()
    }

    pub fn is_open(&self) -> bool {
        !self.shared.outgoing.is_closed() && !self.shared.closed.is_cancelled()
    }

    /// Closes the connection. Messages that wait to be sent are lost.
    pub fn close(&self) {
        self.shared.closed.cancel();
    }
}

impl Shared {
    fn send(&self, frame: &Frame<impl Serialize>) {
        if self.outgoing.try_send(codec::encode(frame)).is_err() {
            self.closed.cancel();
        }
    }

    fn offer(&self, frame: &Frame<impl Serialize>) {
        if self.outgoing.capacity() > QUEUED_FRAMES_MAX / 2 {
            self.send(frame);
        }
    }

    async fn read<In: DeserializeOwned>(
        &self,
        mut reader: impl AsyncRead + Unpin,
        received: mpsc::Sender<(In, Cause)>,
        frame_bytes_max: usize,
    ) -> io::Result<()> {
        let mut frames = LengthDelimitedCodec::builder().max_frame_length(frame_bytes_max).new_codec();
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(READ_BYTES);
            if reader.read_buf(&mut buffer).await? == 0 {
                return Ok(());
            }
            // A part of a frame is progress, too.
            self.silent_pings.store(0, Ordering::Relaxed);
            while let Some(frame) = frames.decode(&mut buffer)? {
                match codec::decode(&frame).map_err(io::Error::other)? {
                    Frame::Ping(sent_at) => self.offer(&Frame::<()>::Pong(sent_at)),
                    Frame::Pong(sent_at) => {
                        let mut round_trips = self.round_trips.lock();
                        round_trips.push_front(self.opened_at.elapsed().saturating_sub(sent_at));
                        round_trips.truncate(ROUND_TRIP_SAMPLES);
                    }
                    Frame::Message(message, cause) => {
                        received.send((message, cause)).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
                    }
                }
            }
        }
    }

    /// Sends pings until the peer is silent.
    async fn ping(&self) -> io::Error {
        let mut ticks = ticks(PING_EVERY);
        while self.silent_pings.fetch_add(1, Ordering::Relaxed) < SILENT_PINGS_MAX {
            ticks.tick().await;
            self.offer(&Frame::<()>::Ping(self.opened_at.elapsed()));
        }
        io::ErrorKind::TimedOut.into()
    }
}

async fn write(writer: impl AsyncWrite + Unpin, mut frames: mpsc::Receiver<Vec<u8>>) -> io::Result<()> {
    let mut writer = BufWriter::new(writer);
    while let Some(frame) = frames.recv().await {
        writer.write_u32(u32::try_from(frame.len()).map_err(io::Error::other)?).await?;
        writer.write_all(&frame).await?;
        if frames.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}

/// Ticks at once and then at this interval, without catching up after a stall.
pub fn ticks(every: Duration) -> Interval {
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    #[tokio::test]
    async fn a_slow_message_arrives_while_a_silent_link_closes() {
        let [(mut slow, mut peer), (mut silent, _silent_peer)] =
            [duplex(4_096), duplex(4_096)].map(|(near, far)| (Link::<(), String>::over(Box::new(near)), far));
        let text = "x".repeat(SILENT_PINGS_MAX as usize);
        let frame = codec::encode(&Frame::Message(&text, Cause { request: None, trace: None }));
        peer.write_u32(frame.len().try_into().unwrap()).await.unwrap();
        for byte in frame {
            tokio::time::sleep(PING_EVERY).await;
            peer.write_u8(byte).await.unwrap();
        }
        assert_eq!(slow.receive().await.unwrap().0, text);
        assert!(silent.receive().await.is_none());
    }

    #[tokio::test]
    async fn a_full_queue_drops_periodic_messages_and_closes_the_link_for_others() {
        let (near, _far) = duplex(1);
        let link = Link::<u8, ()>::over(Box::new(near));
        (0..2 * QUEUED_FRAMES_MAX).for_each(|_| link.offer(&1));
        assert!(link.is_open());
        (0..QUEUED_FRAMES_MAX).for_each(|_| link.send(&1, None));
        assert!(!link.is_open());
    }

    #[tokio::test]
    async fn an_invalid_frame_closes_the_link() {
        for bytes in [&[0xff; 4][..], &[0, 0, 0, 0], &[0, 0, 0, 2, 1, 9]] {
            let (near, mut far) = duplex(4_096);
            let mut link = Link::<(), ()>::over(Box::new(near));
            far.write_all(bytes).await.unwrap();
            assert!(link.receive().await.is_none());
            assert!(link.shared.silent_pings.load(Ordering::Relaxed) < SILENT_PINGS_MAX, "{bytes:?}");
        }
    }
}
