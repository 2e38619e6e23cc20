//! The runtime that openraft uses: tokio, except that calls to other replicas do not time out early.
//!
//! openraft gives up on a request for a vote after the shortest election timeout, and ignores a later reply. But a voter
//! must sync its vote before it replies. If a sync takes longer than that timeout, no candidate ever learns that it has
//! won. Our calls need no such limit, because each ends with its reply or with its link.
//!
//! openraft 0.10.2 counts late replies by itself. With that version, delete this module (ADR 0002).

use std::{io, time::Duration};

use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};

/// The shortest timeout that a call of openraft gets. A call waits this long only if the peer's disk hangs.
const CALL_TIMEOUT_MIN: Duration = Duration::from_secs(30);

/// The async runtime for openraft. It behaves like [`TokioRuntime`], except that [`AsyncRuntime::timeout`] waits at
/// least 30 seconds.
#[derive(Debug)]
pub struct PatientRuntime(TokioRuntime);

impl AsyncRuntime for PatientRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    /// Extends short timeouts. openraft uses this function for votes, heartbeats and snapshots, and when it waits for
    /// its own core to stop. Its timers go through [`Self::timeout_at`], and are not affected.
    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration.max(CALL_TIMEOUT_MIN), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn spawn<T: Future<Output: OptionalSend + 'static> + OptionalSend + 'static>(
        future: T,
    ) -> Self::JoinHandle<T::Output> {
        TokioRuntime::spawn(future)
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = io::Result<T>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        TokioRuntime::spawn_blocking(work)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}
