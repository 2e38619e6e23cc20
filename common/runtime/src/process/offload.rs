//! Runs expensive work on other threads, such as a response with all stocks. The runtime's threads must respond to
//! heartbeats and renew leases in time.

use std::{future, panic::resume_unwind};

use tokio::{sync::Semaphore, task::spawn_blocking};

/// The maximum number of concurrent offloaded tasks. Each one needs a CPU, and memory for a copy of its data.
const OFFLOADED_MAX: usize = 2;

static SLOTS: Semaphore = Semaphore::const_new(OFFLOADED_MAX);

/// Runs `work` on another thread. `work` must not wait for other offloaded work, or it can deadlock.
pub async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let slot = SLOTS.acquire().await.expect("the slots are never closed");
    let done = spawn_blocking(move || {
        // The thread holds the slot until the work is done, even if the caller has been dropped by then.
        let _slot = slot;
        work()
    });
    match done.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        // `work` panicked, so propagate the panic to the caller.
        Err(Ok(panic)) => resume_unwind(panic),
        // The work was cancelled because the runtime is shutting down. Wait here until the runtime drops this task too.
        Err(Err(_)) => future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering},
        },
        thread,
    };

    use futures::future::join_all;

    use super::{OFFLOADED_MAX, offload};

    #[tokio::test]
    async fn work_runs_on_other_threads_and_its_concurrency_is_limited() {
        let running = Arc::new(AtomicUsize::new(0));
        let max_running = Arc::new(AtomicUsize::new(0));
        let runtime_thread = thread::current().id();
        let tasks = (0..4 * OFFLOADED_MAX).map(|_| {
            let running = Arc::clone(&running);
            let max_running = Arc::clone(&max_running);
            offload(move || {
                assert_ne!(thread::current().id(), runtime_thread);
                max_running.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                thread::yield_now();
                running.fetch_sub(1, Ordering::SeqCst);
            })
        });
        join_all(tasks).await;
        assert!(max_running.load(Ordering::SeqCst) <= OFFLOADED_MAX);
    }

    #[tokio::test]
    async fn a_panic_reaches_the_caller_and_frees_the_slot() {
        for _ in 0..2 * OFFLOADED_MAX {
            let ended = tokio::spawn(offload(|| panic!("for the test"))).await;
            assert!(ended.unwrap_err().is_panic());
        }
        assert_eq!(offload(|| 7).await, 7);
    }
}
