//! Monotonic time for code that must not read a clock itself.

use std::time::Duration;

/// The time since an origin that is fixed for the lifetime of the process.
///
/// The pure state machines take the time as an argument, so that tests and the model can drive them. Do not compare
/// times from different processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct MonotonicTime(Duration);

impl MonotonicTime {
    pub const ZERO: Self = Self(Duration::ZERO);

    pub const fn from_origin(since_origin: Duration) -> Self {
        Self(since_origin)
    }

    pub const fn from_millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }

    /// The time since `earlier`, or zero if `earlier` is in the future.
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    pub fn since_origin(self) -> Duration {
        self.0
    }
}

/// How long the *granter* of a lease must wait for it to expire. The margin ensures that a holder whose clock is up to
/// `margin_percent` slower stops using the lease first.
pub fn with_margin(duration: Duration, margin_percent: u32) -> Duration {
    duration.saturating_add(duration.saturating_mul(margin_percent) / 100)
}
