//! The thread that makes the write-ahead log durable.
//!
//! Requests that arrive during an fsync share the next one. No timer is needed: batches grow with the load.

use std::{
    io,
    sync::{Arc, OnceLock, mpsc},
    thread,
    time::{Duration, Instant},
};

use crate::{metrics, raft::fault::Fault};

/// The maximum number of writes that may wait for an fsync. When the queue is full, the next append blocks.
const FLUSH_WAITERS_MAX: usize = 16_384;

/// After a write fails, RocksDB rejects later calls with a message that has no cause. The writer and the flusher can
/// hit these two errors in either order, so the one without the cause waits this long for the other.
const CAUSE_WAIT_MAX: Duration = Duration::from_secs(1);
const CAUSE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A callback that waits for an fsync. It is called once: with `Ok` when all writes before its submission are durable,
/// or with the error that prevented that.
pub(super) type Waiter = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Remembers the first failure of the log store, and makes all later operations fail with it. Nothing is retried,
/// because the content of a file is unknown after a failed fsync.
pub(super) struct Fatal {
    on_fatal: Box<dyn Fn(Fault) + Send + Sync>,
    failure: OnceLock<Fault>,
    cause_wait_max: Duration,
}

impl Fatal {
    /// Starts without a failure. `on_fatal` will be called once, with the first failure that is reported.
    pub(super) fn new(on_fatal: impl Fn(Fault) + Send + Sync + 'static) -> Self {
        Self { on_fatal: Box::new(on_fatal), failure: OnceLock::new(), cause_wait_max: CAUSE_WAIT_MAX }
    }

    /// Records a failure and calls `on_fatal` if it is the first. Always returns the first failure, as an error.
    pub(super) fn report(&self, fault: Fault) -> io::Error {
        if fault.is_secondary() {
            self.wait_for_cause();
        }
        let is_first = self.failure.set(fault.clone()).is_ok();
        if is_first {
            (self.on_fatal)(fault);
        }
        self.check().expect_err("a failure was just recorded")
    }

    /// Gives another thread a moment to report its failure first, because that one includes the cause. See
    /// [`CAUSE_WAIT_MAX`].
    fn wait_for_cause(&self) {
        let deadline = Instant::now() + self.cause_wait_max;
        while self.failure.get().is_none() && Instant::now() < deadline {
            thread::sleep(CAUSE_POLL_INTERVAL);
        }
    }

    /// Returns an error if the store has ever failed.
    pub(super) fn check(&self) -> io::Result<()> {
        match self.failure.get() {
            Some(fault) => Err(fault.clone().into()),
            None => Ok(()),
        }
    }
}

/// The handle of the thread that syncs the log. Dropping it completes the remaining waiters, syncs one last time and
/// stops the thread.
pub(super) struct Flusher {
    waiters: Option<mpsc::SyncSender<Waiter>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Flusher {
    /// Starts the thread. `sync` must make all earlier writes durable. Its argument is true for the final sync, when
    /// the log is closed.
    pub(super) fn start(
        fatal: Arc<Fatal>,
        sync: impl FnMut(bool) -> Result<(), Fault> + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, receiver) = mpsc::sync_channel(FLUSH_WAITERS_MAX);
        let thread = thread::Builder::new().name("log-flusher".into()).spawn(move || run(&receiver, &fatal, sync))?;
        Ok(Self { waiters: Some(sender), thread: Some(thread) })
    }

    /// Queues a waiter for the next fsync.
    pub(super) fn submit(&self, waiter: Waiter) {
        let sender = self.waiters.as_ref().expect("taken only by drop");
        if let Err(mpsc::SendError(waiter)) = sender.send(waiter) {
            waiter(Err(io::Error::other("the Raft log flusher thread has stopped")));
        }
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        // Dropping the sender closes the channel, which makes the thread sync one last time and exit.
        drop(self.waiters.take());
        let joined = self.thread.take().map(thread::JoinHandle::join);
        if matches!(joined, Some(Err(_))) {
            tracing::error!("the Raft log flusher thread panicked");
        }
    }
}

/// The flusher thread's main loop. It takes all queued waiters, which are callbacks that wait for an fsync, syncs once
/// for all of them, and calls each one with the result. It exits when the channel closes. `sync` makes all earlier
/// writes durable; its argument `is_last` is true only for the final sync. `fatal` records a failed sync.
fn run(receiver: &mpsc::Receiver<Waiter>, fatal: &Fatal, mut sync: impl FnMut(bool) -> Result<(), Fault>) {
    let mut batch: Vec<Waiter> = Vec::new();
    while let Ok(first) = receiver.recv() {
        batch.push(first);
        // Take the waiters before the sync. A waiter is submitted after its write, so the sync covers all of these, but
        // perhaps not one that arrives while it runs.
        batch.extend(receiver.try_iter().take(FLUSH_WAITERS_MAX));
        // `is_last` is false, because the log stays open.
        let synced = flush(fatal, || sync(false));
        if synced.is_ok() {
            count(batch.len());
        }
        for waiter in batch.drain(..) {
            waiter(match &synced {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::other(error.to_string())),
            });
        }
    }
    // The log is closing, so sync one last time with `is_last` set. The result can be ignored: nobody waits for this
    // sync, and `flush` has already reported a failure to `fatal`.
    let _ = flush(fatal, || sync(true));
}

/// Runs and times one sync, unless the store has already failed. A failure is reported to `fatal`.
fn flush(fatal: &Fatal, sync: impl FnOnce() -> Result<(), Fault>) -> io::Result<()> {
    // Never sync again after a failure. After a failed fsync, Linux marks the unwritten pages as clean, so another
    // fsync would succeed without them ("Can Applications Recover from fsync Failures?", USENIX ATC 2020).
    fatal.check()?;
    let started = Instant::now();
    let result = sync();
    metrics::LOG_FSYNC_SECONDS.histogram().record(started.elapsed().as_secs_f64());
    result.map_err(|fault| fatal.report(fault))
}

/// Updates the metrics for one fsync that served this many waiters.
fn count(waiters: usize) {
    metrics::LOG_FSYNCS.counter().increment(1);
    metrics::LOG_WRITES_PER_FSYNC.histogram().record(f64::from(u32::try_from(waiters).unwrap_or(u32::MAX)));
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(60);

    /// A flusher whose syncs block until the test sends their results.
    struct TestFlusher {
        started: mpsc::Receiver<()>,
        results: mpsc::Sender<Result<(), Fault>>,
        fatal_calls: Arc<AtomicUsize>,
        syncs: Arc<AtomicUsize>,
        /// Dropped last, because its thread exits only after `results` is dropped.
        inner: Option<Flusher>,
    }

    fn flusher() -> TestFlusher {
        let (started_sender, started) = mpsc::channel();
        let (results, results_receiver) = mpsc::channel();
        let fatal_calls = Arc::new(AtomicUsize::new(0));
        let syncs = Arc::new(AtomicUsize::new(0));
        let calls = Arc::clone(&fatal_calls);
        let count = Arc::clone(&syncs);
        let fatal = Arc::new(Fatal::new(move |_| {
            calls.fetch_add(1, Ordering::SeqCst);
        }));
        let inner = Flusher::start(fatal, move |_| {
            count.fetch_add(1, Ordering::SeqCst);
            let _ = started_sender.send(());
            // Once the test drops the sender, syncs succeed so that the thread can exit.
            results_receiver.recv().unwrap_or(Ok(()))
        });
        TestFlusher { started, results, fatal_calls, syncs, inner: Some(inner.unwrap()) }
    }

    impl TestFlusher {
        fn submit(&self) -> mpsc::Receiver<io::Result<()>> {
            let (sender, receiver) = mpsc::channel();
            self.inner.as_ref().unwrap().submit(Box::new(move |result| sender.send(result).unwrap()));
            receiver
        }

        fn wait_for_sync(&self) {
            self.started.recv_timeout(WAIT_MAX).unwrap();
        }
    }

    #[test]
    fn a_waiter_completes_only_after_the_sync() {
        let flusher = flusher();
        let waiter = flusher.submit();
        flusher.wait_for_sync();
        assert_eq!(waiter.try_recv().unwrap_err(), mpsc::TryRecvError::Empty);
        flusher.results.send(Ok(())).unwrap();
        waiter.recv_timeout(WAIT_MAX).unwrap().unwrap();
    }

    #[test]
    fn one_sync_completes_all_waiters() {
        let flusher = flusher();
        let first = flusher.submit();
        flusher.wait_for_sync();
        let waiting: Vec<_> = (0..100).map(|_| flusher.submit()).collect();
        flusher.results.send(Ok(())).unwrap();
        first.recv_timeout(WAIT_MAX).unwrap().unwrap();
        flusher.wait_for_sync();
        assert!(waiting.iter().all(|waiter| matches!(waiter.try_recv(), Err(mpsc::TryRecvError::Empty))));
        flusher.results.send(Ok(())).unwrap();
        for waiter in waiting {
            waiter.recv_timeout(WAIT_MAX).unwrap().unwrap();
        }
        assert_eq!(flusher.syncs.load(Ordering::SeqCst), 2);
    }

    #[test]
    fn a_failed_sync_fails_all_waiters_and_is_never_retried() {
        let flusher = flusher();
        let first = flusher.submit();
        flusher.wait_for_sync();
        let second = flusher.submit();
        flusher.results.send(Err(io::Error::other("input/output error").into())).unwrap();
        let error = first.recv_timeout(WAIT_MAX).unwrap().unwrap_err();
        assert!(error.to_string().contains("input/output error"), "{error}");
        for later in [second, flusher.submit()] {
            assert_eq!(later.recv_timeout(WAIT_MAX).unwrap().unwrap_err().to_string(), error.to_string());
        }
        assert_eq!(flusher.syncs.load(Ordering::SeqCst), 1);
        assert_eq!(flusher.fatal_calls.load(Ordering::SeqCst), 1);
    }

    #[test]
    fn the_failure_that_names_the_cause_is_reported() {
        let fatal = Arc::new(Fatal { cause_wait_max: WAIT_MAX, ..Fatal::new(|_| {}) });
        let repeated = Arc::clone(&fatal);
        let writer = thread::spawn(move || {
            repeated.report(io::Error::other("IO error: Seen error. Skip writing buffer.").into())
        });
        // The sleep only helps the other error to come first. Correct code passes at any speed.
        thread::sleep(Duration::from_millis(20));
        fatal.report(io::Error::other("input/output error").into());
        assert!(writer.join().unwrap().to_string().starts_with("input/output error"));
        let alone = Fatal { cause_wait_max: CAUSE_POLL_INTERVAL, ..Fatal::new(|_| {}) };
        assert!(alone.report(io::Error::other("Seen error").into()).to_string().contains("Seen error"));
    }

    #[test]
    fn dropping_the_flusher_completes_the_remaining_waiters() {
        let mut flusher = flusher();
        let waiters: Vec<_> = (0..10).map(|_| flusher.submit()).collect();
        drop(std::mem::replace(&mut flusher.results, mpsc::channel().0));
        drop(flusher.inner.take());
        for waiter in waiters {
            waiter.try_recv().unwrap().unwrap();
        }
    }

    #[test]
    fn more_waiters_than_one_sync_serves_all_complete_in_order() {
        let count = 2 * FLUSH_WAITERS_MAX + 3;
        let (queue, waiters) = mpsc::channel::<Waiter>();
        let (complete, completed) = mpsc::channel();
        for number in 0..count {
            let complete = complete.clone();
            queue.send(Box::new(move |result| complete.send((number, result.is_ok())).unwrap())).unwrap();
        }
        drop(queue);
        run(&waiters, &Fatal::new(|fault| panic!("{fault}")), |_| Ok(()));
        assert!(completed.try_iter().eq((0..count).map(|number| (number, true))));
    }

    #[test]
    fn only_the_first_failure_is_reported() {
        let (report, reported) = mpsc::channel();
        let fatal = Fatal::new(move |fault| report.send(fault).unwrap());
        let first = Fault::corrupt("first");
        for fault in [first.clone(), Fault::corrupt("second")] {
            assert_eq!(Fault::from(fatal.report(fault)), first);
        }
        assert_eq!(Vec::from_iter(reported.try_iter()), [first]);
    }

    #[test]
    fn a_last_sync_follows_the_last_waiter() {
        let (queue, waiters) = mpsc::channel::<Waiter>();
        queue.send(Box::new(drop)).unwrap();
        drop(queue);
        let mut are_last = Vec::new();
        run(&waiters, &Fatal::new(|fault| panic!("{fault}")), |is_last| {
            are_last.push(is_last);
            Ok(())
        });
        assert_eq!(are_last, [false, true]);
    }

    #[test]
    fn a_waiter_fails_if_the_thread_has_stopped() {
        let flusher = Flusher { waiters: Some(mpsc::sync_channel(1).0), thread: None };
        let (complete, completed) = mpsc::channel();
        flusher.submit(Box::new(move |result| complete.send(result).unwrap()));
        assert_eq!(completed.try_recv().unwrap().unwrap_err().to_string(), "the Raft log flusher thread has stopped");
    }
}
