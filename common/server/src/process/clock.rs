//! Reads the monotonic clock for the pure state machines, and times periodic work.

use std::{
    sync::LazyLock,
    time::{Duration, Instant},
};

use bazaar_protocol::MonotonicTime;
use tokio::time::{Interval, MissedTickBehavior, interval_at};

/// A monotonic clock whose origin is its start.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    origin: Instant,
}

impl Clock {
    pub fn start() -> Self {
        Self { origin: Instant::now() }
    }

    pub fn now(&self) -> MonotonicTime {
        self.at(Instant::now())
    }

    /// Instants before the start of the clock become its start.
    pub fn at(&self, instant: Instant) -> MonotonicTime {
        MonotonicTime::from_origin(instant.saturating_duration_since(self.origin))
    }

    pub fn instant(&self, time: MonotonicTime) -> Instant {
        self.origin + time.since_origin()
    }
}

/// Ticks at once, and then whenever the age of the process is a multiple of `every`. Missed ticks are skipped.
///
/// Waking a process costs far more than most periodic work. With intervals that are multiples of 100 ms, all of it shares
/// ten wake-ups a second, and the periodic messages of a link share their packets.
pub fn ticks(every: Duration) -> Interval {
    static ORIGIN: LazyLock<tokio::time::Instant> = LazyLock::new(tokio::time::Instant::now);
    let mut ticks = interval_at(*ORIGIN, every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ticks_fall_together_whenever_they_were_started() {
        let every = Duration::from_millis(10);
        let second_tick = async |mut ticks: Interval| {
            ticks.tick().await;
            ticks.tick().await
        };
        let early = second_tick(ticks(every)).await;
        let late = second_tick(ticks(every * 3)).await;
        assert_eq!((late - early).as_nanos() % every.as_nanos(), 0);
    }
}
