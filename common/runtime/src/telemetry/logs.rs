//! Writes log lines to stderr on a separate thread, so that a full disk, a blocked pipe or a stopped terminal does not
//! block the process. Lines that cannot be written are dropped and counted.
//!
//! `tracing-appender` 0.2 cannot replace this module. It does not count the lines that a full disk loses. And if its
//! queue is full at the end, it prints to stdout, so a process whose two outputs share a blocked pipe never exits.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    collections::VecDeque,
    fs::File,
    io::{self, Write},
    os::{fd::AsFd, unix::fs::MetadataExt},
    panic::PanicHookInfo,
    sync::{Condvar, LazyLock, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use crate::telemetry::metrics::DROPPED_LOG_LINES;

/// The log queue's capacity in bytes. Lines that do not fit are dropped.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// How long a process waits on exit for the log to flush.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Retry delay if another process has made the shared stderr non-blocking.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

pub(crate) static LOGS: Logs = Logs::new();

/// Whether stderr is systemd's journal. The variable alone does not say so, because a child process inherits it even if
/// its stderr is redirected.
static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    let stderr = io::stderr().as_fd().try_clone_to_owned().and_then(|stderr| File::from(stderr).metadata());
    stderr.is_ok_and(|stderr| std::env::var("JOURNAL_STREAM") == Ok(format!("{}:{}", stderr.dev(), stderr.ino())))
});

/// The queue between the threads that log and the thread that writes to stderr.
#[derive(Debug)]
pub(crate) struct Logs {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug)]
struct Queue {
    is_started: bool,
    lines: VecDeque<Vec<u8>>,
    /// The total size of the queued lines and of the line that is being written.
    bytes: usize,
    /// Dropped lines that have not been reported yet.
    dropped: u64,
}

impl Logs {
    const fn new() -> Self {
        let queue = Queue { is_started: false, lines: VecDeque::new(), bytes: 0, dropped: 0 };
        Self { queue: Mutex::new(queue), changed: Condvar::new() }
    }

    /// Starts the writer thread and routes panics through this queue too.
    pub(crate) fn start(&'static self) -> io::Result<()> {
        thread::Builder::new().name("logs".into()).spawn(|| self.write_to(io::stderr()))?;
        self.queue().is_started = true;
        // Replace the default panic hook, which writes directly to stderr and could block there.
        std::panic::set_hook(Box::new(log_panic));
        Ok(())
    }

    /// Queues the error that ends a process, even if the queue is full. Without a writer thread, writes it directly.
    pub(crate) fn push_last(&self, line: &str) {
        let line = with_priority(line.as_bytes(), Level::ERROR);
        let is_started = self.queue().is_started;
        if is_started {
            self.push(line, usize::MAX);
        } else {
            // If this fails too, there is nowhere else to report it.
            let _ = io::stderr().write_all(&line);
        }
    }

    /// Waits until all lines are written, with a timeout.
    pub(crate) fn flush(&self) {
        drop(self.changed.wait_timeout_while(self.queue(), FLUSH_TIMEOUT, |queue| queue.bytes > 0));
    }

    /// Locks the queue. A poisoned lock is used anyway, because logging must still work after a panic.
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a line. If the queue would then exceed `bytes_max`, drops and counts the line instead.
    fn push(&self, line: Vec<u8>, bytes_max: usize) {
        let mut queue = self.queue();
        if line.len() > bytes_max.saturating_sub(queue.bytes) {
            queue.dropped += 1;
            drop(queue);
            DROPPED_LOG_LINES.counter().increment(1);
            return;
        }
        queue.bytes += line.len();
        queue.lines.push_back(line);
        self.changed.notify_all();
    }

    /// Writes queued lines to `out` forever. After lines are dropped, the next successful write is followed by a
    /// warning with the count.
    fn write_to(&self, mut out: impl Write) {
        let mut ends_within_line = false;
        let mut queue = self.queue();
        loop {
            let Some(mut line) = queue.lines.pop_front() else {
                queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            drop(queue);
            let bytes = line.len();
            // If the previous line was truncated, for example by a full disk, terminate it first, so that this line
            // stays readable.
            if ends_within_line {
                line.insert(0, b'\n');
            }
            let written = write_whole(&mut out, &line);
            if written > 0 {
                ends_within_line = written < line.len();
            }
            if written < line.len() {
                self.queue().dropped += 1;
                DROPPED_LOG_LINES.counter().increment(1);
            } else {
                let lines = std::mem::take(&mut self.queue().dropped);
                if lines > 0 {
                    tracing::warn!(lines, "log lines were dropped because stderr could not be written");
                }
            }
            queue = self.queue();
            queue.bytes -= bytes;
            self.changed.notify_all();
        }
    }
}

/// Prefixes each line of `text` with its syslog priority, if it goes to the journal. The journal strips the prefix, and
/// `journalctl --priority` filters by it.
fn with_priority(text: &[u8], level: Level) -> Vec<u8> {
    if !*IS_JOURNAL {
        return text.to_vec();
    }
    let prefix: &[u8] = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    text.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [prefix, line]).flatten().copied().collect()
}

/// Queues log lines of one level. Each call writes one line.
pub(crate) struct LineWriter<'a> {
    logs: &'a Logs,
    level: Level,
}

impl<'a> MakeWriter<'a> for &Logs {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> LineWriter<'a> {
        LineWriter { logs: self, level: Level::INFO }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> LineWriter<'a> {
        LineWriter { logs: self, level: *metadata.level() }
    }
}

impl Write for LineWriter<'_> {
    /// Queues `line`, or drops it if the queue is full. Reports success in both cases, so that logging never fails.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.logs.push(with_priority(line, self.level), QUEUE_BYTES_MAX);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes as much of `line` as `out` accepts, and returns the number of bytes written.
fn write_whole(out: &mut impl Write, line: &[u8]) -> usize {
    let mut written = 0;
    while written < line.len() {
        match out.write(&line[written..]) {
            Ok(0) => break,
            Ok(bytes) => written += bytes,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => thread::sleep(RETRY_PAUSE),
            Err(_) => break,
        }
    }
    written
}

/// The panic hook: reports a panic through the log instead of directly on stderr.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let name = thread.name().unwrap_or("unnamed");
    // The backtrace is captured only if RUST_BACKTRACE is set.
    let backtrace = Backtrace::capture();
    match backtrace.status() {
        BacktraceStatus::Captured => tracing::error!("thread '{name}' {panic}\n{backtrace}"),
        _ => tracing::error!("thread '{name}' {panic}"),
    }
}

/// Flushes the log when the main function exits, even after a panic.
pub(crate) struct FlushAtEnd;

impl Drop for FlushAtEnd {
    fn drop(&mut self) {
        LOGS.flush();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;
    use crate::{
        telemetry::metrics::metrics_handle,
        testing::{alone, logged, wait_until},
    };

    /// Each write blocks until the test supplies its result.
    struct Output {
        results: mpsc::Receiver<io::Result<usize>>,
        written: mpsc::Sender<Vec<u8>>,
    }

    impl Write for Output {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let taken = self.results.recv().map_err(io::Error::other)??.min(bytes.len());
            self.written.send(bytes[..taken].to_vec()).map_err(io::Error::other)?;
            Ok(taken)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn started() -> (Arc<Logs>, mpsc::Sender<io::Result<usize>>, mpsc::Receiver<Vec<u8>>) {
        let (results, outcomes) = mpsc::channel();
        let (written, lines) = mpsc::channel();
        let logs = Arc::new(Logs::new());
        let writer = Arc::clone(&logs);
        thread::spawn(move || writer.write_to(Output { results: outcomes, written }));
        (logs, results, lines)
    }

    #[test]
    fn a_blocked_output_does_not_block_writers_and_excess_lines_are_dropped() {
        let (logs, results, lines) = started();
        let line = vec![b'x'; QUEUE_BYTES_MAX / 4];
        for _ in 0..6 {
            assert_eq!((&*logs).make_writer().write(&line).unwrap(), line.len());
        }
        assert_eq!(logs.queue().dropped, 2);
        logs.push(b"the last one".to_vec(), usize::MAX);
        for _ in 0..5 {
            results.send(Ok(usize::MAX)).unwrap();
        }
        logs.flush();
        let written: Vec<usize> = lines.try_iter().map(|line| line.len()).collect();
        assert_eq!(written, [line.len(), line.len(), line.len(), line.len(), "the last one".len()]);
    }

    #[test]
    fn a_line_after_a_partial_line_starts_on_a_new_line() {
        let (logs, results, lines) = started();
        for result in [Ok(3), Err(io::ErrorKind::StorageFull.into()), Err(io::ErrorKind::StorageFull.into())] {
            results.send(result).unwrap();
        }
        for line in ["first\n", "second\n", "third\n", "fourth\n"] {
            (&*logs).make_writer().write_all(line.as_bytes()).unwrap();
        }
        results.send(Ok(usize::MAX)).unwrap();
        results.send(Ok(usize::MAX)).unwrap();
        logs.flush();
        assert_eq!(lines.try_iter().collect::<Vec<_>>().concat(), b"fir\nthird\nfourth\n");
    }

    #[test]
    fn an_interrupted_or_blocked_write_is_continued() {
        let (logs, results, lines) = started();
        (&*logs).make_writer().write_all(b"whole\n").unwrap();
        for result in [Ok(2), Err(io::ErrorKind::Interrupted.into()), Err(io::ErrorKind::WouldBlock.into()), Ok(4)] {
            results.send(result).unwrap();
        }
        logs.flush();
        assert_eq!(lines.try_iter().collect::<Vec<_>>().concat(), b"whole\n");
    }

    #[test]
    fn lost_lines_are_counted_and_reported_once_writing_works_again() {
        alone(async || {
            let (logs, results, lines) = started();
            logs.push(b"too long\n".to_vec(), 1);
            for result in [Err(io::ErrorKind::StorageFull.into()), Ok(usize::MAX), Ok(usize::MAX)] {
                logs.push(b"line\n".to_vec(), usize::MAX);
                results.send(result).unwrap();
            }
            wait_until("the queue is empty", || logs.queue().bytes == 0).await;
            assert_eq!(lines.try_iter().collect::<Vec<_>>().concat(), b"line\nline\n");
            assert_eq!(logged(), ["WARN log lines were dropped because stderr could not be written lines=2"]);
            assert!(metrics_handle().render().contains("bazaar_dropped_log_lines_total 2\n"));
        });
    }
}
