//! Reloads certificates, keys and tokens while the process runs.

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::Result;
use parking_lot::{Mutex, RwLock};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::telemetry::warnings::{self, Topic};

/// SIGHUP reloads the files immediately.
const RELOAD_EVERY: Duration = Duration::from_secs(5);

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
    loaded: Mutex<C>,
    current: RwLock<T>,
}

impl<C: PartialEq, T: Clone> Reloaded<C, T> {
    pub(crate) fn new(content: C, value: T) -> Self {
        Self { loaded: Mutex::new(content), current: RwLock::new(value) }
    }

    pub(crate) fn current(&self) -> T {
        self.current.read().clone()
    }

    /// Parses the content again if it has changed. If it is invalid, warns and keeps the previous value.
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
            |error| format!("the {what} in {file} did not load, so the previous content stays in use: {error:#}");
        warnings::set(Topic::File, file, result.err().map(text));
    }
}

/// Warns about the entries of a file that were left out. A mistake in one entry must not keep the others from loading:
/// whoever was removed in the same edit would stay trusted.
pub(crate) fn warn_of_skipped(file: &str, mistakes: &[anyhow::Error]) {
    let text = |first| format!("{file} was loaded without {} of its entries: {first:#}", mistakes.len());
    warnings::set(Topic::File, &format!("entries of {file}"), mistakes.first().map(text));
}
