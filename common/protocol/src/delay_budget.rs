//! Limits how much a lease holder can delay trades. This code does no I/O.
//!
//! A trade waits until the catalog and the frontends have acknowledged its change, so the slowest of them would
//! determine trade latency. The granter of a lease therefore adds up the delays of each holder as a *debt*, which
//! shrinks over time. A holder with too much debt is *suspended*: it gets no lease for a while, so trades stop waiting
//! for it. This is lease rule R10 in `docs/internals/leases.md`, where TTL also means the lease duration.
//!
//! The leader keeps a budget for the catalog, and the catalog one for each frontend. A budget only refuses leases, so a
//! wrong decision affects performance, never correctness.

use std::time::Duration;

use crate::{api::leases::HolderStatus, config::LeaseConfig, monotonic_time::MonotonicTime};

/// A delay is forgotten after this many times its own length. So in the long run, a holder can delay trades for 4 % of
/// the time.
const PAYOFF_FACTOR: u32 = 25;
/// A holder is suspended when its recent delays add up to more than the lease duration divided by this number.
const BURST_TTL_DIVISOR: u32 = 4;
/// The minimum suspension, as a multiple of the lease duration.
const SUSPENSION_TTLS_MIN: u32 = 3;
/// The maximum suspension for a debt that is not chronic, as a multiple of the lease duration. One incident often
/// brings several faults, and caching should resume soon after the last of them.
const SUSPENSION_TTLS_MAX: u32 = 6;
/// Debt above this many lease durations is *chronic*: the holder stays suspended until it has paid that part, however
/// long it takes. This enforces [`PAYOFF_FACTOR`] on a holder that fails only between its suspensions.
const CHRONIC_DEBT_TTLS: u32 = 3;
/// The extra delay for which a nearby holder is not blamed, because a healthy process on a busy machine can wait about
/// this long for a CPU.
const JITTER: Duration = Duration::from_millis(15);
/// Under load, a nearby holder may be late by this multiple of the usual delay without being blamed.
const LOAD_FACTOR: u32 = 3;
/// The allowance for load (see [`LOAD_FACTOR`]) is at most the lease duration divided by this number.
const LOAD_TTL_DIVISOR: u32 = 8;
/// A holder within this round trip is never too far away, however quick commits are.
const NEAR: Duration = Duration::from_millis(5);

/// What the granter knows about a holder right now.
#[derive(Debug, Clone, Copy)]
pub struct Holder {
    /// Changes when the holder restarts.
    pub incarnation: u64,
    /// The shortest recent round trip between the granter and the holder.
    pub round_trip: Duration,
    /// How long a step of a trade, such as a commit, takes without this holder. The holder is blamed only for delays
    /// beyond this time.
    pub usual: Duration,
}

impl Holder {
    /// Whether the holder is so far away that its round trip alone would slow down every trade.
    fn is_far(&self) -> bool {
        self.round_trip > NEAR + self.usual * 3 / 2
    }
}

/// The sum of a holder's delays, which drains at a fixed rate (a leaky bucket).
#[derive(Debug, Clone, Copy, Default)]
struct Debt {
    /// When the debt will reach zero.
    paid_at: MonotonicTime,
}

impl Debt {
    /// Adds a delay to the debt. Paying it off takes `PAYOFF_FACTOR` times as long as the delay itself.
    fn add(&mut self, delay: Duration, now: MonotonicTime) {
        self.paid_at = self.paid_at.max(now).plus(delay * PAYOFF_FACTOR);
    }

    /// The time from `now` until the debt drains to `allowed`, or zero if it is already within it.
    fn time_above(self, allowed: Duration, now: MonotonicTime) -> Duration {
        self.paid_at.since(now).saturating_sub(allowed * PAYOFF_FACTOR)
    }
}

/// A period in which a holder gets no lease.
#[derive(Debug, Clone, Copy)]
struct Suspension {
    /// The incarnation of the holder's process that caused the suspension.
    incarnation: u64,
    /// Whether the holder owed little before, so that this may be a single failure.
    is_first: bool,
    since: MonotonicTime,
    length: Duration,
}

/// Tracks how long one lease holder has delayed trades, and decides whether that holder may have a lease.
#[derive(Debug, Clone)]
pub struct DelayBudget {
    leases: LeaseConfig,
    /// All delays that the holder has caused. This debt decides how long a suspension lasts.
    total: Debt,
    /// The delays since a suspension last started or ended. They determine when the next one starts.
    recent: Debt,
    suspension: Option<Suspension>,
    /// When the holder last asked for a lease.
    asked_at: MonotonicTime,
    ticked_at: MonotonicTime,
    /// When the granter's own last stall ended. The holder is not blamed for any time before that.
    running_since: MonotonicTime,
}

impl DelayBudget {
    /// Creates a budget with no recorded delays.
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

    /// Records how long the holder `took` to acknowledge a change, and suspends the holder if its debt is now too
    /// large. `waited` is the part of that time during which the holder had a lease, so that trades had to wait.
    pub fn charge(&mut self, holder: Holder, took: Duration, waited: Duration, now: MonotonicTime) {
        self.tick(now);
        let took = self.excess(holder, took, now);
        let waited = self.excess(holder, waited, now);
        // `burst` is the debt that a holder may have without being suspended. `is_first` is true if the holder was
        // within that before this delay, so that this may be a single failure.
        let burst = self.leases.ttl() / BURST_TTL_DIVISOR;
        let is_first = self.total.time_above(burst, now).is_zero();
        self.total.add(waited, now);
        // Trades do not wait for a suspended holder, so count how long they would have waited. Giving it a lease to
        // find out would cost another pause.
        self.recent.add(if self.is_suspended() { took } else { waited }, now);
        // The recent delays are still within the allowance.
        if self.recent.time_above(burst, now).is_zero() {
            return;
        }
        self.recent = Debt::default();
        self.suspension = Some(match self.suspension {
            // The holder is already suspended and is late again, so its suspension starts over.
            Some(current) => Suspension { since: now, ..current },
            None => {
                let length = self.suspension_length(is_first, now);
                Suspension { incarnation: holder.incarnation, is_first, since: now, length }
            }
        });
    }

    /// Any process can fail once, so a first suspension is short. A later one grows with the debt.
    fn suspension_length(&self, is_first: bool, now: MonotonicTime) -> Duration {
        let ttl = self.leases.ttl();
        let shortest = ttl * SUSPENSION_TTLS_MIN;
        if is_first {
            return shortest;
        }
        let until_mostly_paid = self.total.time_above(ttl * 3 / 4, now);
        let until_not_chronic = self.total.time_above(ttl * CHRONIC_DEBT_TTLS, now);
        until_mostly_paid.clamp(shortest, ttl * SUSPENSION_TTLS_MAX).max(until_not_chronic)
    }

    /// Returns the part of `delay` for which the holder is to blame. That is zero if the delay is within the holder's
    /// tolerance, and otherwise all of it beyond the usual time of a step.
    fn excess(&self, holder: Holder, delay: Duration, now: MonotonicTime) -> Duration {
        // Count only the time since the granter's last stall, because the granter itself may have caused the rest.
        let delay = delay.min(now.since(self.running_since));
        let tolerance = if holder.is_far() {
            // A distant holder gets no extra tolerance. It is late every time, so it would slow down every trade.
            holder.usual
        } else {
            // Under load, occasional acknowledgements from a nearby holder are late, so it gets extra tolerance.
            // `limit` keeps that tolerance far below a whole lease.
            let under_load = holder.usual * LOAD_FACTOR;
            let limit = self.leases.ttl() / LOAD_TTL_DIVISOR;
            holder.usual + JITTER + under_load.min(limit)
        };
        if delay > tolerance { delay - holder.usual } else { Duration::ZERO }
    }

    /// Records a lease request and returns whether the holder may have one. This ends an expired suspension, unless the
    /// holder is still too far away. Call it for every request.
    pub fn admits(&mut self, holder: Holder, now: MonotonicTime) -> bool {
        let late = now.since(self.asked_at).saturating_sub(self.leases.renew_every());
        self.asked_at = now;
        // Requests are sent at fixed intervals, so a late one shows that the holder was frozen or partitioned. No trade
        // waited for it (hence zero), but for a suspended holder it can restart the suspension.
        self.charge(holder, late, Duration::ZERO, now);
        let Some(suspension) = self.suspension else { return true };
        // A holder that restarted after a single failure is forgiven immediately, because the new process is not to
        // blame. One that keeps crashing must wait out its suspension.
        let is_first_restart = suspension.is_first && holder.incarnation != suspension.incarnation;
        let is_over = now.since(suspension.since) >= suspension.length;
        if (is_over || is_first_restart) && !holder.is_far() {
            self.suspension = None;
            self.recent = Debt::default();
        }
        !self.is_suspended()
    }

    /// Whether the holder is currently denied a lease because it delayed trades.
    pub fn is_suspended(&self) -> bool {
        self.suspension.is_some()
    }

    /// The time since the holder last asked for a lease.
    pub fn silent_for(&self, now: MonotonicTime) -> Duration {
        now.since(self.asked_at)
    }

    /// Describes a connected holder for operators: its round trip, and whether it has stopped renewing or is suspended.
    pub fn status(&self, round_trip: Option<Duration>, now: MonotonicTime) -> HolderStatus {
        let problem = if self.silent_for(now) > self.leases.ttl() {
            Some("lease renewals are not arriving".into())
        } else if self.is_suspended() {
            let millis = round_trip.unwrap_or_default().as_millis();
            Some(format!("the lease is suspended, because late responses delayed trades (round trip {millis} ms)"))
        } else {
            None
        };
        let round_trip_micros = round_trip.and_then(|time| time.as_micros().try_into().ok());
        HolderStatus { round_trip_micros, is_slow: problem.is_some(), problem }
    }
}
