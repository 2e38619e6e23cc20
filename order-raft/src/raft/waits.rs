//! Measures how long the disk keeps other threads waiting.
//!
//! Reads run outside the runtime thread (ADR 0036), so a disk that hangs does not stop the heartbeats. The replica has
//! to notice it by itself. A thread is watched for a whole job, so no kind of read can be forgotten. Each row that the
//! job reads restarts its clock, so a long scan on a slow disk does not look like a read that hangs.

use std::{
    cell::RefCell,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// When a watched thread last made progress.
type ProgressAt = Arc<Mutex<Instant>>;

thread_local! {
    /// The clock of this thread, while it is watched.
    static PROGRESS_AT: RefCell<Option<ProgressAt>> = const { RefCell::new(None) };
}

/// The threads that are using one database.
#[derive(Debug, Default)]
pub(crate) struct DiskWaits(Mutex<Vec<ProgressAt>>);

impl DiskWaits {
    /// Watches the calling thread until the result is dropped. Watches do not nest.
    pub(crate) fn watch(&self) -> Watch<'_> {
        self.watch_since(Instant::now())
    }

    /// Like [`Self::watch`], for a thread that has been waiting since `start`.
    pub(crate) fn watch_since(&self, start: Instant) -> Watch<'_> {
        let progress_at = Arc::new(Mutex::new(start));
        self.0.lock().push(Arc::clone(&progress_at));
        PROGRESS_AT.set(Some(Arc::clone(&progress_at)));
        Watch { waits: self, progress_at }
    }

    /// The longest time that a watched thread has gone without progress; zero if none is watched.
    pub(crate) fn longest(&self) -> Duration {
        self.0.lock().iter().map(|progress_at| progress_at.lock().elapsed()).max().unwrap_or_default()
    }
}

/// Restarts the clock of the calling thread, if it is watched.
pub(crate) fn note_progress() {
    PROGRESS_AT.with_borrow(|progress_at| {
        if let Some(progress_at) = progress_at {
            *progress_at.lock() = Instant::now();
        }
    });
}

/// Ends the watch of a thread when it is dropped.
#[must_use]
pub(crate) struct Watch<'a> {
    waits: &'a DiskWaits,
    progress_at: ProgressAt,
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        PROGRESS_AT.set(None);
        self.waits.0.lock().retain(|other| !Arc::ptr_eq(other, &self.progress_at));
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Longer than any test, so that a slow machine cannot be mistaken for it.
    pub(crate) const AGES: Duration = Duration::from_secs(3_600);

    /// Makes the calling thread look as if it had been waiting for [`AGES`].
    pub(crate) fn hang(waits: &DiskWaits) -> Watch<'_> {
        waits.watch_since(Instant::now() - AGES)
    }

    #[test]
    fn a_thread_waits_until_it_makes_progress_itself() {
        let waits = DiskWaits::default();
        let hung = hang(&waits);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let _watch = waits.watch();
                note_progress();
                assert!(waits.longest() >= AGES, "one bad sector can hang while other reads work");
            });
        });
        assert!(waits.longest() >= AGES);
        note_progress();
        assert!(waits.longest() < AGES);
        drop(hung);
        assert_eq!(waits.longest(), Duration::ZERO);
    }
}
