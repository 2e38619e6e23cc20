//! A frontend or the catalog under load: counts its responses and decides which failures are errors.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use parking_lot::Mutex;
use reqwest::StatusCode;

use super::clients::TRADERS;
use crate::{
    chaos::Check,
    traffic::recorder::{Failure, Recorder, RequestError},
    wait::{POLL_INTERVAL, WAIT_MAX},
    wait_until,
};

/// New responses that show progress. More than there are clients, since each may have sent one request before.
pub(super) const PROGRESS_MIN: u64 = 25;
/// The duration of a lease.
const LEASE: Duration = Duration::from_secs(1);
/// More trades than fit in the wait timeout if each had to wait for a lease to expire.
const UNDELAYED_MIN: u64 = (TRADERS + 1) * (WAIT_MAX.as_secs() / LEASE.as_secs()) + PROGRESS_MIN;
const ERRORS_MAX: usize = 10;

/// Which failed requests are not errors. Requests that need the catalog may always get 503.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AllowedFailures {
    None,
    /// 503 and 504 responses; the client retries.
    Refused,
    /// Also lost connections, because the frontend is killed or frozen.
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Counter {
    Trades,
    Lookups,
    Hits,
    Lists,
    Pages,
    OrderReads,
    Rejections,
    ShopRequests,
    Expiries,
    Returns,
    RefusedLookups,
}

impl Counter {
    /// Each must be counted at a frontend, or the test proves nothing.
    pub(super) const FRONTEND: &[Self] =
        &[Self::Trades, Self::Rejections, Self::Lookups, Self::Hits, Self::Lists, Self::Pages, Self::OrderReads];
    /// Each must be counted at the catalog.
    pub(super) const CATALOG: &[Self] = &[Self::Lookups, Self::Lists];

    /// Each must be counted at least once at a frontend that has clients of the shop.
    pub(super) const SHOP: &[Self] = &[Self::Expiries, Self::Returns];

    fn needs_catalog(self) -> bool {
        Self::CATALOG.contains(&self)
    }
}

/// The first errors that clients found.
#[derive(Debug, Default)]
pub(super) struct ClientErrors(Mutex<Vec<anyhow::Error>>);

impl ClientErrors {
    pub(super) fn add(&self, error: anyhow::Error) {
        let mut errors = self.0.lock();
        if errors.len() < ERRORS_MAX {
            errors.push(error);
        }
    }

    fn check(&self) -> Result<()> {
        let errors = self.0.lock();
        let text = || errors.iter().map(|error| format!("{error:#}")).collect::<Vec<_>>().join("\n");
        match &errors[..] {
            [] => Ok(()),
            _ => Err(anyhow!(text()).context(Check::Responses)),
        }
    }

    async fn wait_first(&self) {
        while self.0.lock().is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Shared by all clients of a test.
#[derive(Debug)]
pub(super) struct Shared {
    /// Sends no requests itself. The recorders of all endpoints share its history.
    pub(super) recorder: Recorder,
    pub(super) errors: ClientErrors,
    pub(super) stopped: AtomicBool,
    /// The pauses between a client's requests are this many times their minimum.
    pub(super) pause_factor: AtomicU32,
}

impl Shared {
    /// Awaits a future, but fails as soon as a client reports an error, which is then the cause.
    pub(super) async fn fail_fast<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        let result = tokio::select! {
            biased;
            () = self.errors.wait_first() => Err(anyhow!("a client found an error")),
            result = future => result,
        };
        self.errors.check()?;
        result
    }
}

#[derive(Debug)]
pub struct Endpoint {
    pub(super) recorder: Recorder,
    allowed: AllowedFailures,
    /// Each of these must be counted before the test may end.
    pub(super) required: &'static [Counter],
    counts: [AtomicU64; Counter::RefusedLookups as usize + 1],
    /// The newest order that the client which pages through the orders has seen.
    pub(super) last_paged_order: AtomicU64,
    timing: Mutex<TradeTiming>,
    pub(super) shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct TradeTiming {
    /// When the newest response to a trade arrived.
    last_response: Option<Instant>,
    /// Longest time between two responses.
    longest_pause: Duration,
    /// When the newest completed trade was first sent.
    newest_sent: Option<Instant>,
}

impl Endpoint {
    pub(super) fn new(
        recorder: Recorder,
        allowed: AllowedFailures,
        required: &'static [Counter],
        shared: Arc<Shared>,
    ) -> Self {
        let (counts, last_paged_order, timing) = Default::default();
        Self { recorder, allowed, required, counts, last_paged_order, timing, shared }
    }

    /// Waits until a number of new trades have been accepted.
    pub async fn wait_trades(&self) -> Result<()> {
        self.wait_more(Counter::Trades, PROGRESS_MIN).await
    }

    /// Waits for more new trades than could be accepted in time if each had to wait until a lease expires.
    pub async fn wait_undelayed_trades(&self) -> Result<()> {
        self.wait_more(Counter::Trades, UNDELAYED_MIN).await
    }

    /// Waits until a number of new lookups have succeeded.
    pub async fn wait_lookups(&self) -> Result<()> {
        self.wait_more(Counter::Lookups, PROGRESS_MIN).await
    }

    /// Waits until a lookup is rejected.
    pub async fn wait_refused_lookup(&self) -> Result<()> {
        self.wait_more(Counter::RefusedLookups, 1).await
    }

    pub fn refused_lookups(&self) -> u64 {
        self.count(Counter::RefusedLookups)
    }

    async fn wait_more(&self, counter: Counter, more: u64) -> Result<()> {
        self.wait_count(counter, self.count(counter) + more).await
    }

    pub(super) async fn wait_count(&self, counter: Counter, wanted: u64) -> Result<()> {
        let what = format!("{} reaches {wanted} {counter:?}", self.recorder.name());
        let counted = wait_until(&what, || async { (self.count(counter) >= wanted).then_some(()) });
        self.shared.fail_fast(counted).await
    }

    pub(super) fn summary(&self) -> String {
        let shop = Counter::SHOP.iter().filter(|counter| self.count(**counter) > 0);
        let counters = self.required.iter().chain(shop).chain([&Counter::RefusedLookups]);
        let counts: Vec<_> = counters.map(|counter| format!("{} {counter:?}", self.count(*counter))).collect();
        format!(
            "{}: {}, longest pause between trades {:?}",
            self.recorder.name(),
            counts.join(", "),
            self.timing.lock().longest_pause
        )
    }

    pub(super) fn count(&self, counter: Counter) -> u64 {
        self.counts[counter as usize].load(Ordering::Relaxed)
    }

    pub(super) fn add(&self, counter: Counter) {
        self.counts[counter as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a response. Returns `None` for a failure that is allowed here.
    pub(super) fn record_result<T>(&self, counter: Counter, response: Result<T, RequestError>) -> Result<Option<T>> {
        let error = match response {
            Ok(shown) => {
                self.add(counter);
                return Ok(Some(shown));
            }
            Err(error) => error,
        };
        let is_allowed = match error.kind {
            Failure::Refused(StatusCode::SERVICE_UNAVAILABLE) if counter.needs_catalog() => true,
            Failure::Refused(_) => self.allowed >= AllowedFailures::Refused,
            Failure::Lost => self.allowed >= AllowedFailures::Lost,
            Failure::Rejected | Failure::Unexpected => false,
        };
        if !is_allowed {
            return Err(error.source);
        }
        if counter == Counter::Lookups && error.kind != Failure::Lost {
            self.add(Counter::RefusedLookups);
        }
        Ok(None)
    }

    /// Waits until a trade has been accepted that was first sent after this time.
    pub(super) async fn wait_trade_after(&self, time: Instant) -> Result<()> {
        let what = format!("{} accepts a new trade", self.recorder.name());
        let traded = wait_until(&what, || async { (self.timing.lock().newest_sent > Some(time)).then_some(()) });
        self.shared.fail_fast(traded).await
    }

    /// Records that a trade just got a response.
    pub(super) fn note_trade(&self, first_sent: Instant) {
        let mut timing = self.timing.lock();
        let now = Instant::now();
        timing.newest_sent = timing.newest_sent.max(Some(first_sent));
        timing.longest_pause = timing.longest_pause.max(timing.last_response.map_or(Duration::ZERO, |last| now - last));
        timing.last_response = Some(now);
    }
}
