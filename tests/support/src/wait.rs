//! Polls for a condition.

use std::{
    fmt::Display,
    future::Future,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};

/// Much longer than any condition takes, so that only a real failure times out.
pub const WAIT_MAX: Duration = Duration::from_secs(60);
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Calls `poll` until it returns a value; fails after [`WAIT_MAX`]. `what` completes "timed out waiting until ...".
pub async fn wait_until<T, F: Future<Output = Option<T>>>(
    what: impl Display,
    mut poll: impl FnMut() -> F,
) -> Result<T> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        if let Some(value) = poll().await {
            return Ok(value);
        }
        if Instant::now() > deadline {
            bail!("timed out after {} s waiting until {what}", WAIT_MAX.as_secs());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
