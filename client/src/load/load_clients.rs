//! Clients that trade while a command stops or pauses replicas.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Result, ensure};
use bazaar_domain::{Quantity, Side, StockName, api::TradeBody, status::failover::UnixMs};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::{
    api::frontend::{Frontend, fresh_key},
    load::record::Record,
};

/// Longer than the frontend holds a trade while there is no leader.
const TRADES_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Wait after a failed trade, so that clients do not busy-loop while the frontend is down.
const FAILURE_PAUSE: Duration = Duration::from_millis(50);

/// The results of all clients.
#[derive(Debug, Default)]
pub(crate) struct LoadResult {
    /// The acknowledged orders.
    pub(crate) orders: Vec<Record>,
    /// When each of them was acknowledged.
    pub(crate) answered: Vec<UnixMs>,
    pub(crate) failed: u64,
    pub(crate) first_failure: Option<String>,
}

/// Running clients. Dropping this stops them.
pub(crate) struct LoadClients {
    result: Arc<Mutex<LoadResult>>,
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl LoadClients {
    /// Starts clients that each send one trade at a time, with this pause between two of them. They alternately buy and
    /// sell, so the stock never runs out.
    pub(crate) fn start(
        frontend: &Frontend,
        stock: StockName,
        clients: u64,
        pause: Duration,
        clock: WallClock,
    ) -> Self {
        let (result, stop) = (Arc::default(), Arc::default());
        let mut tasks = JoinSet::new();
        for _ in 0..clients {
            tasks.spawn(trade(frontend.clone(), stock, pause, clock, Arc::clone(&result), Arc::clone(&stop)));
        }
        Self { result, stop, tasks }
    }

    /// Waits until this many more trades are acknowledged.
    pub(crate) async fn wait_for_trades(&self, count: usize) -> Result<()> {
        let acknowledged = || self.result.lock().orders.len();
        let (target, deadline) = (acknowledged() + count, Instant::now() + TRADES_TIMEOUT);
        while acknowledged() < target {
            let seconds = TRADES_TIMEOUT.as_secs();
            ensure!(
                Instant::now() < deadline,
                "fewer than {count} trades succeeded in {seconds} s; see 'bazaar status'"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits for the trades in progress, and returns the results.
    pub(crate) async fn stop(mut self) -> LoadResult {
        self.stop.store(true, Ordering::Relaxed);
        while self.tasks.join_next().await.is_some() {}
        std::mem::take(&mut *self.result.lock())
    }
}

async fn trade(
    frontend: Frontend,
    name: StockName,
    pause: Duration,
    clock: WallClock,
    result: Arc<Mutex<LoadResult>>,
    stop: Arc<AtomicBool>,
) {
    let quantity = Quantity::new(1).expect("1 is a valid quantity");
    for side in [Side::Buy, Side::Sell].into_iter().cycle() {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let key = fresh_key();
        let answer = frontend.trade(&key, &TradeBody::new(name, side, quantity)).await;
        let has_failed = answer.is_err();
        {
            let mut result = result.lock();
            match answer {
                Ok(accepted) => {
                    let (number, stock_version) = (accepted.order.number, accepted.order.stock_version);
                    result.orders.push(Record { number, name, side, quantity, stock_version, key });
                    result.answered.push(clock.now_ms());
                }
                Err(failure) => {
                    result.failed += 1;
                    result.first_failure.get_or_insert_with(|| failure.to_string());
                }
            }
        }
        let pause = if has_failed { FAILURE_PAUSE } else { pause };
        // The shortest sleep takes a millisecond, which is longer than many trades.
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
}

/// The longest time without an acknowledged trade, as its start and end. `None` if there are fewer than two trades.
pub(crate) fn longest_pause(answered: &mut [UnixMs]) -> Option<(UnixMs, UnixMs)> {
    answered.sort_unstable_by(f64::total_cmp);
    let pauses = answered.windows(2).map(|pair| (pair[0], pair[1]));
    pauses.max_by(|one, other| (one.1 - one.0).total_cmp(&(other.1 - other.0)))
}

/// The wall-clock time, which can be compared with the events of replicas. Advances with the monotonic clock, so that a
/// clock adjustment cannot look like a pause.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WallClock {
    start: Instant,
    start_ms: UnixMs,
}

impl WallClock {
    pub(crate) fn start() -> Self {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { start: Instant::now(), start_ms: since_1970.as_secs_f64() * 1_000.0 }
    }

    pub(crate) fn now_ms(self) -> UnixMs {
        self.start_ms + self.start.elapsed().as_secs_f64() * 1_000.0
    }
}

#[cfg(test)]
mod tests {
    use super::longest_pause;

    #[test]
    fn the_longest_pause_is_found_in_unsorted_times() {
        assert_eq!(longest_pause(&mut [5.0, 1.0, 2.0, 90.0, 6.0]), Some((6.0, 90.0)));
        assert_eq!(longest_pause(&mut [1.0]), None);
    }
}
