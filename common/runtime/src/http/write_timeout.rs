//! Closes connections whose peer does not read, and detects idle ones.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Sleep, sleep},
};
use tokio_util::sync::CancellationToken;

/// The write timeout during shutdown. It is shorter than the connection drain timeout.
const STALL_AT_SHUTDOWN_MAX: Duration = Duration::from_secs(1);
/// How many times per idle timeout a connection is checked for writes. The timeout can fire up to one check interval
/// late.
const CHECKS_PER_TIMEOUT: u32 = 16;

/// A stream whose writes fail if the peer reads nothing for `stall_max`.
pub(crate) struct StallLimited<S> {
    stream: S,
    stall_max: Duration,
    shutdown: CancellationToken,
    is_shutting_down: bool,
    /// The timer for a write that is blocked on the peer.
    stalled: Option<Pin<Box<Sleep>>>,
    /// Whether there was a write since [`Self::idle_for`] last checked.
    has_written: Arc<AtomicBool>,
}

impl<S> StallLimited<S> {
    /// Wraps `stream`. Once `shutdown` is cancelled, a write may wait at most `STALL_AT_SHUTDOWN_MAX`.
    pub(crate) fn new(stream: S, stall_max: Duration, shutdown: CancellationToken) -> Self {
        Self { stream, stall_max, shutdown, is_shutting_down: false, stalled: None, has_written: Arc::default() }
    }

    /// Completes when nothing has been written for `timeout`. Reads do not count, or a client could keep its connection
    /// open by sending a header byte by byte.
    pub(crate) fn idle_for(&self, timeout: Duration) -> impl Future<Output = ()> + Send + use<S> {
        let has_written = Arc::clone(&self.has_written);
        async move {
            let mut idle_checks = 0;
            while idle_checks < CHECKS_PER_TIMEOUT {
                sleep(timeout / CHECKS_PER_TIMEOUT).await;
                idle_checks = if has_written.swap(false, Ordering::Relaxed) { 0 } else { idle_checks + 1 };
            }
        }
    }

    /// Returns the result of a write, or an error if it timed out.
    fn limited<T>(&mut self, context: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.stalled = None;
            return written;
        }
        // A client that does not read must not delay shutdown, so the timer restarts with a shorter timeout.
        if !self.is_shutting_down && self.shutdown.is_cancelled() {
            self.is_shutting_down = true;
            self.stall_max = self.stall_max.min(STALL_AT_SHUTDOWN_MAX);
            self.stalled = None;
        }
        let stall_max = self.stall_max;
        // Start the timer if it is not running, and return `Pending` until it expires.
        ready!(self.stalled.get_or_insert_with(|| Box::pin(sleep(stall_max))).as_mut().poll(context));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer stopped reading")))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for StallLimited<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for StallLimited<S> {
    /// Writes to the inner stream, and marks the connection as not idle. Fails if the peer reads nothing for too long.
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.has_written.store(true, Ordering::Relaxed);
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.limited(context, written)
    }

    /// Like `poll_write`, for several buffers.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.has_written.store(true, Ordering::Relaxed);
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.limited(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.limited(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let ended = Pin::new(&mut self.stream).poll_shutdown(context);
        self.limited(context, ended)
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, poll};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    const LONG: Duration = Duration::from_secs(3_600);

    #[tokio::test]
    async fn a_peer_that_does_not_read_is_disconnected() {
        let (near, _far) = duplex(16);
        let mut limited = StallLimited::new(near, Duration::from_millis(1), CancellationToken::new());
        let error = limited.write_all(&[0; 64]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_slow_peer_receives_everything() {
        let (near, mut far) = duplex(16);
        let mut limited = StallLimited::new(near, LONG, CancellationToken::new());
        let reading = tokio::spawn(async move {
            let mut received = Vec::new();
            far.read_to_end(&mut received).await.unwrap();
            received.len()
        });
        limited.write_all(&[0; 640]).await.unwrap();
        drop(limited);
        assert_eq!(reading.await.unwrap(), 640);
    }

    #[tokio::test]
    async fn the_limit_is_shorter_during_a_shutdown() {
        let (near, _far) = duplex(16);
        let shutdown = CancellationToken::new();
        let mut limited = StallLimited::new(near, LONG, shutdown.clone());
        shutdown.cancel();
        // With the original limit, the test would hang.
        let error = limited.write_all(&[0; 64]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn each_stall_gets_the_whole_limit_until_a_shutdown_shortens_the_running_one() {
        let (near, mut far) = duplex(1);
        let shutdown = CancellationToken::new();
        let mut limited = StallLimited::new(near, LONG, shutdown.clone());
        let deadline_of_stall = |limited: &mut StallLimited<_>| {
            assert!(AsyncWriteExt::write_all(limited, &[0; 2]).now_or_never().is_none());
            limited.stalled.as_ref().unwrap().deadline()
        };
        for _ in 0..2 {
            let start = tokio::time::Instant::now();
            assert!(deadline_of_stall(&mut limited) >= start + LONG);
            far.read_u8().await.unwrap();
        }
        deadline_of_stall(&mut limited);
        shutdown.cancel();
        let start = tokio::time::Instant::now();
        let deadline = deadline_of_stall(&mut limited);
        assert!((start..=tokio::time::Instant::now()).contains(&(deadline - STALL_AT_SHUTDOWN_MAX)));
        // Only a stalled machine reaches the deadline, and the write then fails.
        let _ = limited.write_all(&[0]).now_or_never();
        assert_eq!(limited.stalled.unwrap().deadline(), deadline, "the timer restarts only once");
    }

    #[tokio::test]
    async fn a_connection_is_not_idle_while_it_writes() {
        for is_vectored in [false, true] {
            let mut limited = StallLimited::new(tokio::io::sink(), LONG, CancellationToken::new());
            let mut idle = Box::pin(limited.idle_for(Duration::from_millis(CHECKS_PER_TIMEOUT.into())));
            for _ in 0..2 * CHECKS_PER_TIMEOUT {
                let written = if is_vectored {
                    limited.write_vectored(&[io::IoSlice::new(b"x")]).await
                } else {
                    limited.write(b"x").await
                };
                assert!(written.unwrap() == 1 && poll!(&mut idle).is_pending());
                sleep(Duration::from_millis(2)).await;
            }
            idle.await;
        }
    }
}
