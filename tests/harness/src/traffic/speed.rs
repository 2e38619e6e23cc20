//! Measures how many trades and lookups the clients of each frontend complete. Only `scripts/check/chaos` checks
//! throughput.

use std::{
    fmt,
    time::{Duration, Instant},
};

use anyhow::Result;
use tokio::time::sleep;

use super::{Traffic, endpoint::Counter};
use crate::Name;

/// The share of their throughput that clients of healthy parts must keep.
const SHARE_MIN: f64 = 0.5;
/// After a cluster change, clients must sustain their throughput for a whole window that ends within this time.
pub const SETTLED_MAX: Duration = Duration::from_secs(10);
/// The window during a fault. It spans two periods of a flapping link, so that one good phase is not enough.
const FAULT_WINDOW: Duration = Duration::from_secs(4);
/// The window on a healthy cluster.
const WINDOW: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(500);

/// Successful requests per second, for each frontend and kind of request.
#[derive(Debug, Clone)]
pub struct Rates(Vec<f64>);

impl Rates {
    pub fn lowest(&self) -> f64 {
        self.0.iter().copied().fold(f64::INFINITY, f64::min)
    }
}

/// The largest drop in throughput.
#[derive(Debug, Clone)]
pub struct Speed {
    /// Relative to the earlier throughput; 1 if it is unchanged.
    pub share: f64,
    description: String,
}

impl Speed {
    pub fn is_enough(&self) -> bool {
        self.share >= SHARE_MIN
    }
}

impl fmt::Display for Speed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description)
    }
}

struct Sample<'a> {
    at: Instant,
    /// With the name of the frontend.
    counts: Vec<(&'a str, Counter, u64)>,
}

impl Sample<'_> {
    fn rates_since(&self, earlier: &Self) -> Rates {
        let seconds = (self.at - earlier.at).as_secs_f64();
        Rates(self.counts.iter().zip(&earlier.counts).map(|(now, then)| (now.2 - then.2) as f64 / seconds).collect())
    }
}

impl Traffic {
    fn sample(&self) -> Sample<'_> {
        let frontends = self.endpoints.iter().filter(|endpoint| endpoint.required.contains(&Counter::Trades));
        let counts = frontends.flat_map(|endpoint| {
            [Counter::Trades, Counter::Lookups].map(|kind| (endpoint.recorder.name(), kind, endpoint.count(kind)))
        });
        Sample { at: Instant::now(), counts: counts.collect() }
    }

    /// Measures the throughput for a second.
    pub async fn rates(&self) -> Rates {
        let first = self.sample();
        sleep(WINDOW).await;
        self.sample().rates_since(&first)
    }

    /// Measures throughput during a fault that just started, excluding the clients of `faulty` frontends.
    pub async fn speed_during_fault(&self, before: &Rates, faulty: &[Name]) -> Result<Speed> {
        // The first second does not count, since a fault may need time to take effect.
        sleep(WINDOW).await;
        self.wait_speed(before, faulty, FAULT_WINDOW, SETTLED_MAX - WINDOW).await
    }

    /// Measures the throughput of all clients after a fault ends.
    pub async fn speed_after_fault(&self, before: &Rates) -> Result<Speed> {
        self.wait_speed(before, &[], WINDOW, SETTLED_MAX).await
    }

    /// Returns the throughput of the first window that is fast enough, or else of the one that ends at the deadline.
    async fn wait_speed(&self, before: &Rates, faulty: &[Name], window: Duration, limit: Duration) -> Result<Speed> {
        // Without a lease, a lookup takes a quorum round trip instead of a cache hit. The ratio of the two rates would
        // only show how fast the clients are paced.
        let has_all_holders = faulty.iter().all(|name| matches!(name, Name::Replica(_)));
        let mut samples = vec![self.sample()];
        loop {
            sleep(STEP).await;
            let now = self.sample();
            if let Some(start) = samples.iter().rfind(|sample| now.at - sample.at >= window) {
                let mut speed = Speed { share: 1.0, description: "no drop in throughput".into() };
                for (((name, kind, _), rate), before) in now.counts.iter().zip(now.rates_since(start).0).zip(&before.0)
                {
                    let share = rate / before.max(1.0);
                    let is_compared = *kind == Counter::Trades || has_all_holders;
                    if is_compared && share < speed.share && !faulty.iter().any(|faulty| faulty.to_string() == *name) {
                        let description = format!("{rate:.0} of {before:.0} {kind:?}/s at {name}").to_lowercase();
                        speed = Speed { share, description };
                    }
                }
                if speed.is_enough() || now.at - samples[0].at >= limit {
                    // A client that has found an error stops, and that error is the better explanation.
                    return self.fail_fast(async { Ok(speed) }).await;
                }
            }
            samples.push(now);
        }
    }
}
