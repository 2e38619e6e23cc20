//! Reloads certificates, keys and tokens while the process runs.

use std::{
    io,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use anyhow::Result;
use parking_lot::{Mutex, RwLock};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// SIGHUP reloads the files immediately.
const RELOAD_EVERY: Duration = Duration::from_secs(5);
/// How often to log an error that persists.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// Calls `reload`, which may block, regularly until the last other reference is dropped.
pub(crate) fn keep_fresh<T: Send + Sync + 'static>(files: &Arc<T>, reload: fn(&T)) -> io::Result<()> {
    tokio::spawn(reload_loop(Arc::downgrade(files), reload, signal(SignalKind::hangup())?));
    Ok(())
}

async fn reload_loop<T: Send + Sync + 'static>(files: Weak<T>, reload: fn(&T), mut hangup: Signal) {
    loop {
        tokio::select! {
            _ = hangup.recv() => {}
            () = tokio::time::sleep(RELOAD_EVERY) => {}
        }
        let Some(files) = files.upgrade() else { return };
        // Fails only if the reload panics. The process then keeps using the loaded files.
        let _ = tokio::task::spawn_blocking(move || reload(&files)).await;
    }
}

/// A value `T` that was parsed from the content `C` of files.
#[derive(Debug)]
pub(crate) struct Reloaded<C, T> {
    loaded: Mutex<Loaded<C>>,
    current: RwLock<T>,
}

#[derive(Debug)]
struct Loaded<C> {
    content: C,
    error: ReloadError,
}

impl<C: PartialEq, T: Clone> Reloaded<C, T> {
    pub(crate) fn new(content: C, value: T) -> Self {
        Self { loaded: Mutex::new(Loaded { content, error: ReloadError::default() }), current: RwLock::new(value) }
    }

    pub(crate) fn current(&self) -> T {
        self.current.read().clone()
    }

    /// Parses the content again if it has changed. If it is invalid, logs the error and keeps the previous value.
    pub(crate) fn reload(
        &self,
        what: &str,
        file: &str,
        read: impl FnOnce() -> Result<C>,
        parse: impl FnOnce(&C) -> Result<T>,
    ) {
        let mut loaded = self.loaded.lock();
        let result = read().and_then(|content| {
            if content != loaded.content {
                let value = parse(&content)?;
                *self.current.write() = value;
                loaded.content = content;
                tracing::info!(file, "reloaded the {what}");
            }
            Ok(())
        });
        match result {
            Ok(()) => loaded.error = ReloadError::default(),
            Err(error) => loaded.error.log(what, &error),
        }
    }
}

/// The last error of a reload and when it was logged. A persistent error is logged again now and then, but not at each
/// attempt.
#[derive(Debug, Default)]
struct ReloadError(Option<(String, Instant)>);

impl ReloadError {
    fn log(&mut self, what: &str, error: &anyhow::Error) {
        if self.is_due(format!("{error:#}"), Instant::now()) {
            tracing::error!("cannot reload the {what}, the previous content stays in use: {error:#}");
        }
    }

    fn is_due(&mut self, error: String, now: Instant) -> bool {
        let is_recent = |(last, at): &(String, Instant)| *last == error && now.duration_since(*at) < LOG_EVERY;
        let is_due = !self.0.as_ref().is_some_and(is_recent);
        if is_due {
            self.0 = Some((error, now));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_persistent_error_is_logged_once_a_minute() {
        let mut error = ReloadError::default();
        let start = Instant::now();
        let mut is_due = |text: &str, seconds| error.is_due(text.to_owned(), start + Duration::from_secs(seconds));
        assert!(is_due("gone", 0));
        assert!(!is_due("gone", 5) && !is_due("gone", 59));
        assert!(is_due("broken", 59) && is_due("gone", 59));
        assert!(is_due("gone", 59 + 60));
    }
}
