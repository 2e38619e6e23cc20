//! Rate-limits the log lines that an overload or a misbehaving peer can cause.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Allows a fixed number of log lines per interval, and counts the excess.
#[derive(Debug)]
pub struct RateLimit {
    /// The number of lines allowed per interval.
    lines_max: u64,
    interval: Duration,
    /// The start of the current interval, and its lines so far.
    current: Mutex<Option<(Instant, u64)>>,
}

impl RateLimit {
    /// Creates a limit of `lines_max` lines per `interval`.
    pub const fn new(lines_max: u64, interval: Duration) -> Self {
        Self { lines_max, interval, current: Mutex::new(None) }
    }

    /// Counts one log line. Returns `None` if the line must be suppressed. Otherwise returns how many suppressed lines
    /// it should report: those of the previous interval for the first line of a new one, and 0 for later lines.
    pub fn allows(&self) -> Option<u64> {
        self.allows_at(Instant::now())
    }

    /// Counts one log line at the time `now`. Returns `None` if the line must be suppressed. Otherwise returns the
    /// number of suppressed lines to report, which is 0 except for the first line of a new interval.
    fn allows_at(&self, now: Instant) -> Option<u64> {
        let mut current = self.current.lock();
        if let Some((began, lines)) = &mut *current
            && now.saturating_duration_since(*began) < self.interval
        {
            *lines += 1;
            return if *lines <= self.lines_max { Some(0) } else { None };
        }
        // This line starts a new interval, and reports how many lines of the previous one were over the limit.
        let previous = current.replace((now, 1));
        Some(previous.map_or(0, |(_, lines)| lines.saturating_sub(self.lines_max)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_limit_are_suppressed_and_counted() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let limit = RateLimit::new(2, second);
        let allowed = [0, 0, 500, 999, 1_000, 1_001, 1_002, 3_000, 5_000]
            .map(|millis| limit.allows_at(start + Duration::from_millis(millis)));
        assert_eq!(allowed, [Some(0), Some(0), None, None, Some(2), Some(0), None, Some(1), Some(0)]);
    }
}
