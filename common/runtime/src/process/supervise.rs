//! Detects background tasks that stop unexpectedly.

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Watches a background task that must run until `shutdown`. If the task exits early, returns an error that identifies
/// it as `what`; otherwise never returns. After such an error the process must exit, because it would seem healthy
/// without doing its work.
pub async fn ended_early(task: &mut JoinHandle<()>, what: &str, shutdown: &CancellationToken) -> anyhow::Error {
    let result = task.await;
    if shutdown.is_cancelled() {
        std::future::pending::<()>().await;
    }
    let reason = result.map_or_else(|error| error.to_string(), |()| "the task returned".into());
    anyhow::anyhow!("{what} stopped unexpectedly: {reason}")
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio_util::sync::CancellationToken;

    use super::ended_early;

    #[tokio::test]
    async fn only_tasks_that_end_before_the_shutdown_are_reported() {
        let shutdown = CancellationToken::new();
        let mut broken = tokio::spawn(async { panic!("for the test") });
        let error = ended_early(&mut broken, "the part", &shutdown).await.to_string();
        assert!(error.contains("the part stopped unexpectedly") && error.contains("for the test"), "{error}");
        shutdown.cancel();
        let mut stopped = tokio::spawn(async {});
        while !stopped.is_finished() {
            tokio::task::yield_now().await;
        }
        assert!(ended_early(&mut stopped, "the part", &shutdown).now_or_never().is_none());
    }
}

/// Terminates the process if a panic unwinds past it.
///
/// A panic in a handler only fails its request, and our locks are not poisoned. Code that changes state on which the
/// guarantees depend must therefore hold this guard, or other tasks would continue with a partial update. Create it
/// after taking the lock, so that it is dropped first.
#[derive(Debug)]
pub struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            crate::telemetry::logs::LOGS.flush();
            std::process::abort();
        }
    }
}
