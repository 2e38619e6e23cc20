//! Reads the monotonic clock for the pure state machines.

use std::time::Instant;

use bazaar_domain::MonotonicTime;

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
