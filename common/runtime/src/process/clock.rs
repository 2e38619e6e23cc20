//! Reads the monotonic clock for the pure state machines, and times periodic work.

use std::{
    sync::LazyLock,
    time::{Duration, Instant},
};

use bazaar_protocol::MonotonicTime;
use tokio::time::{Interval, MissedTickBehavior, interval_at};

/// A monotonic clock that counts from its creation. Times from different clocks cannot be compared.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    origin: Instant,
}

impl Clock {
    /// Creates a clock that starts at zero.
    pub fn start() -> Self {
        Self { origin: Instant::now() }
    }

    /// The time since this clock was started.
    pub fn now(&self) -> MonotonicTime {
        self.at(Instant::now())
    }

    /// Converts an instant to a time on this clock. An instant before the clock's start becomes zero.
    pub fn at(&self, instant: Instant) -> MonotonicTime {
        MonotonicTime::from_origin(instant.saturating_duration_since(self.origin))
    }

    /// Converts a time on this clock to an instant, for example to sleep until then.
    pub fn instant(&self, time: MonotonicTime) -> Instant {
        self.origin + time.since_origin()
    }
}

/// Returns a timer that ticks immediately, then at each multiple of `every`. Missed ticks are skipped.
///
/// All such timers in a process share the same origin, because waking a process costs far more than most periodic work.
/// If all intervals are multiples of 100 ms, the process wakes at most ten times a second for them, and the periodic
/// messages of a link share packets.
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

    #[tokio::test]
    async fn missed_ticks_are_not_made_up() {
        assert_eq!(ticks(Duration::from_secs(1)).missed_tick_behavior(), MissedTickBehavior::Skip);
    }
}
