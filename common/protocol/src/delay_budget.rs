//! Limits how much the holder of a lease can delay trades (R10 in `docs/internals/leases.md`). Without I/O.
//!
//! The leader keeps a budget for the catalog, and the catalog one for each frontend. A budget only refuses leases, so a
//! wrong decision costs speed and never correctness.

use std::time::Duration;

use crate::{api::leases::HolderStatus, config::LeaseConfig, monotonic_time::MonotonicTime};

/// A delay is paid off after this multiple of it, so a holder can delay trades for 4 % of the time.
const PAYOFF_FACTOR: u32 = 25;
/// A holder is suspended when it owes more than this fraction of the TTL.
const BURST_TTL_DIVISOR: u32 = 4;
/// The shortest suspension, in TTLs.
const SUSPENSION_TTLS_MIN: u32 = 3;
/// A busy machine lets a healthy process wait about this long for a core.
const JITTER: Duration = Duration::from_millis(15);
/// Load may delay a near holder by this multiple of the usual time.
const LOAD_FACTOR: u32 = 3;
/// That delay is at most this fraction of the TTL.
const LOAD_TTL_DIVISOR: u32 = 8;
/// A holder within this round trip is never too far away, however quick commits are.
const NEAR: Duration = Duration::from_millis(5);

/// What the granter knows about a holder right now.
#[derive(Debug, Clone, Copy)]
pub struct Holder {
    /// Changes when the holder restarts.
    pub incarnation: u64,
    /// The shortest recent round trip to it.
    pub round_trip: Duration,
    /// What a step of a trade takes without this holder, such as a commit. Its delays are compared with that.
    pub usual: Duration,
}

impl Holder {
    fn is_far(&self) -> bool {
        self.round_trip > NEAR + self.usual * 3 / 2
    }
}

/// Delays that are not paid off yet: a leaky bucket.
#[derive(Debug, Clone, Copy, Default)]
struct Debt {
    paid_at: MonotonicTime,
}

impl Debt {
    fn add(&mut self, delay: Duration, now: MonotonicTime) {
        self.paid_at = self.paid_at.max(now).plus(delay * PAYOFF_FACTOR);
    }

    /// How long it takes until only `allowed` is left.
    fn time_above(self, allowed: Duration, now: MonotonicTime) -> Duration {
        self.paid_at.since(now).saturating_sub(allowed * PAYOFF_FACTOR)
    }
}

#[derive(Debug, Clone, Copy)]
struct Suspension {
    /// The incarnation that caused it.
    incarnation: u64,
    /// Whether the holder owed little before, so that this may be a single failure.
    is_first: bool,
    since: MonotonicTime,
    length: Duration,
}

/// See the module documentation.
#[derive(Debug, Clone)]
pub struct DelayBudget {
    leases: LeaseConfig,
    /// All that trades have waited. It decides how long a suspension is.
    total: Debt,
    /// The delays since a suspension last began or ended. They decide when the next one begins.
    recent: Debt,
    suspension: Option<Suspension>,
    /// When the holder last asked for a lease.
    asked_at: MonotonicTime,
    ticked_at: MonotonicTime,
    /// The granter has run without a stall since then. Earlier delays may be its own.
    running_since: MonotonicTime,
}

impl DelayBudget {
    pub fn new(leases: LeaseConfig, now: MonotonicTime) -> Self {
        let (total, recent) = Default::default();
        Self { leases, total, recent, suspension: None, asked_at: now, ticked_at: now, running_since: now }
    }

    /// Call this once per renewal interval. A late call shows that the granter itself has stalled.
    pub fn tick(&mut self, now: MonotonicTime) {
        if self.leases.is_stall(now.since(self.ticked_at)) {
            self.running_since = now;
        }
        self.ticked_at = now;
    }

    /// Records that the holder took `took` to acknowledge a change. Trades waited only for the part `waited` of that,
    /// in which it had a lease.
    pub fn charge(&mut self, holder: Holder, took: Duration, waited: Duration, now: MonotonicTime) {
        self.tick(now);
        let took = self.excess(holder, took, now);
        let waited = self.excess(holder, waited, now);
        let burst = self.leases.ttl() / BURST_TTL_DIVISOR;
        let is_first = self.total.time_above(burst, now).is_zero();
        self.total.add(waited, now);
        // A suspended holder is judged by what it would cost. Trying it out would cost another pause.
        self.recent.add(if self.is_suspended() { took } else { waited }, now);
        if self.recent.time_above(burst, now).is_zero() {
            return;
        }
        self.recent = Debt::default();
        // Any process can fail once, so a first suspension is short. A later one lasts until most of the debt is paid.
        let shortest = self.leases.ttl() * SUSPENSION_TTLS_MIN;
        self.suspension = Some(match self.suspension {
            Some(current) => Suspension { since: now, ..current },
            None => {
                let owed =
                    if is_first { Duration::ZERO } else { self.total.time_above(self.leases.ttl() * 3 / 4, now) };
                Suspension { incarnation: holder.incarnation, is_first, since: now, length: owed.max(shortest) }
            }
        });
    }

    /// The part of a delay for which the holder is to blame.
    fn excess(&self, holder: Holder, delay: Duration, now: MonotonicTime) -> Duration {
        // What came before the end of the granter's last stall may be the granter's own delay.
        let delay = delay.min(now.since(self.running_since));
        let tolerance = if holder.is_far() {
            // A distant holder is late every time, so any room for it would slow down every trade.
            holder.usual
        } else {
            // Load makes single acknowledgements of a near holder late. The limit keeps that far below a whole lease.
            let under_load = holder.usual * LOAD_FACTOR;
            let limit = self.leases.ttl() / LOAD_TTL_DIVISOR;
            holder.usual + JITTER + under_load.min(limit)
        };
        if delay > tolerance { delay - holder.usual } else { Duration::ZERO }
    }

    /// Call this for each request for a lease. Returns whether the holder may have one.
    pub fn admits(&mut self, holder: Holder, now: MonotonicTime) -> bool {
        let late = now.since(self.asked_at).saturating_sub(self.leases.renew_every());
        self.asked_at = now;
        // Requests are sent at fixed intervals, so a late one shows that the holder was frozen or cut off.
        self.charge(holder, late, Duration::ZERO, now);
        let Some(suspension) = self.suspension else { return true };
        // After a single crash, the new process is not to blame. In a crash loop, it is.
        let is_first_restart = suspension.is_first && holder.incarnation != suspension.incarnation;
        let is_over = now.since(suspension.since) >= suspension.length;
        if (is_over || is_first_restart) && !holder.is_far() {
            self.suspension = None;
            self.recent = Debt::default();
        }
        !self.is_suspended()
    }

    pub fn is_suspended(&self) -> bool {
        self.suspension.is_some()
    }

    /// The time since the holder last asked for a lease.
    pub fn silent_for(&self, now: MonotonicTime) -> Duration {
        now.since(self.asked_at)
    }

    /// The status of a connected holder.
    pub fn status(&self, round_trip: Option<Duration>, now: MonotonicTime) -> HolderStatus {
        let problem = if self.silent_for(now) > self.leases.ttl() {
            Some("does not renew its lease; check its host and network".into())
        } else if self.is_suspended() {
            let millis = round_trip.unwrap_or_default().as_millis();
            Some(format!("gets no lease until it responds quickly, because it delayed trades (round trip {millis} ms)"))
        } else {
            None
        };
        HolderStatus { round_trip_micros: round_trip.and_then(|time| time.as_micros().try_into().ok()), problem }
    }
}
