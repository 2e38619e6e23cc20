//! Virtual time. No process can read the true time; each has a clock that may run fast or slow.

use std::time::Duration;

use bazaar_domain::{MonotonicTime, Timestamp};

/// The true time, in microseconds since the start of the run.
pub type Micros = u64;

pub const SECOND: Micros = 1_000_000;
pub const MILLI: Micros = 1_000;

const MILLION: u64 = 1_000_000;
/// Clocks start at this time, because some decisions look back by the length of a lease.
const ORIGIN: Micros = 100 * SECOND;

#[derive(Debug, Clone, Copy)]
pub struct Clock {
    /// Microseconds that the clock counts in one true second.
    micros_per_second: u64,
}

impl Clock {
    /// A negative value makes the clock slow.
    pub fn drifting(parts_per_million: i64) -> Self {
        Self { micros_per_second: MILLION.saturating_add_signed(parts_per_million) }
    }

    pub fn read(self, at: Micros) -> MonotonicTime {
        MonotonicTime::from_origin(Duration::from_micros(ORIGIN + at * self.micros_per_second / MILLION))
    }

    /// The first true time at which the clock shows `moment` or more.
    pub fn when(self, moment: MonotonicTime) -> Micros {
        let shown = u64::try_from(moment.since_origin().as_micros()).unwrap_or(u64::MAX / MILLION);
        (shown.saturating_sub(ORIGIN) * MILLION).div_ceil(self.micros_per_second)
    }
}

/// The time of log entries. No other replica corrects it here, so apply sees the worst that a wrong clock can do.
#[derive(Debug, Clone, Copy)]
pub struct WallClock {
    pub wrong_by_seconds: i64,
    pub wrong_until: MonotonicTime,
}

impl WallClock {
    pub const RIGHT: Self = Self { wrong_by_seconds: 0, wrong_until: MonotonicTime::ZERO };
    const ORIGIN_SECONDS: i64 = 1_700_000_000;

    pub fn read(self, now: MonotonicTime) -> Timestamp {
        let origin = Self::ORIGIN_SECONDS + if now < self.wrong_until { self.wrong_by_seconds } else { 0 };
        Timestamp::from_millis(origin.unsigned_abs() * 1_000).plus(now.since_origin())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn when_is_the_first_time_that_shows_a_moment() {
        for drift in [-40_000, -1, 0, 7, 40_000] {
            let clock = Clock::drifting(drift);
            for at in [0, 1, 999, 123_456, 9 * SECOND] {
                let moment = clock.read(at);
                let when = clock.when(moment);
                assert!(clock.read(when) >= moment && when <= at, "{drift} {at}");
            }
        }
    }
}
