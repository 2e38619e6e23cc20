//! Reloads certificates, keys and tokens while the process runs.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use parking_lot::{Mutex, RwLock};

use crate::telemetry::warnings::{self, Topic};

/// How often the files are reloaded.
pub(super) const RELOAD_EVERY: Duration = Duration::from_secs(5);

/// Starts a task that calls `reload` every few seconds, on a blocking thread. The task ends when `files` has been
/// dropped everywhere else.
pub(crate) fn keep_fresh<T: Send + Sync + 'static>(files: &Arc<T>, reload: fn(&T)) {
    let files = Arc::downgrade(files);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(RELOAD_EVERY).await;
            let Some(files) = files.upgrade() else { return };
            // Fails only if the reload panics. The process then keeps using the loaded files.
            let _ = tokio::task::spawn_blocking(move || reload(&files)).await;
        }
    });
}

/// A value `T` that was parsed from the content `C` of files.
#[derive(Debug)]
pub(crate) struct Reloaded<C, T> {
    /// The content from which `current` was parsed. A reload compares it with the files to detect a change.
    loaded: Mutex<C>,
    current: RwLock<T>,
}

impl<C: PartialEq, T: Clone> Reloaded<C, T> {
    /// Stores the first `value`, together with the file `content` from which it was parsed.
    pub(crate) fn new(content: C, value: T) -> Self {
        Self { loaded: Mutex::new(content), current: RwLock::new(value) }
    }

    pub(crate) fn current(&self) -> T {
        self.current.read().clone()
    }

    /// Reads the files with `read`, and if their content has changed, replaces the value with the result of `parse`. If
    /// either step fails, the previous value is kept, and a warning mentions `what` and `file`.
    pub(crate) fn reload(
        &self,
        what: &str,
        file: &str,
        read: impl FnOnce() -> Result<C>,
        parse: impl FnOnce(&C) -> Result<T>,
    ) {
        let mut loaded = self.loaded.lock();
        let result = read().and_then(|content| {
            if content != *loaded {
                let value = parse(&content)?;
                *self.current.write() = value;
                *loaded = content;
                tracing::info!(file, "reloaded the {what}");
            }
            Ok(())
        });
        let text =
            |error| format!("the {what} in {file} failed to load, so the previous version remains in use: {error:#}");
        warnings::set(Topic::File, file, result.err().map(text));
    }
}

/// Warns that invalid entries of `file` were skipped, or clears that warning if there are no `mistakes`. We skip such
/// entries instead of rejecting the file, because otherwise an entry that was deleted in the same edit would stay
/// trusted.
pub(crate) fn warn_of_skipped(file: &str, mistakes: &[anyhow::Error]) {
    let text = |first| format!("{file} was loaded without {} of its entries: {first:#}", mistakes.len());
    warnings::set(Topic::File, &format!("entries of {file}"), mistakes.first().map(text));
}
