//! Decides when to send requests: after the previous response (closed loop) or on a schedule (open loop).
//!
//! In an open loop, latencies count from the scheduled time. If the server stalls, the requests after the stall are
//! late, and their latencies show it. A client that waits with them would hide the stall ("coordinated omission").

use std::{
    io,
    time::{Duration, Instant},
};

use tokio::sync::Mutex;

use crate::system::Timer;

const NANOS_PER_S: u128 = 1_000_000_000;
/// Shortest wait for the next request. Above 20,000 requests per second, a thread therefore sends them in small groups.
/// The wait counts as latency.
const WAIT_MICROS_MIN: u64 = 50;

/// The schedule of one thread. Each thread sends every `threads`-th request of a common schedule.
#[derive(Debug, Clone, Copy)]
pub struct Schedule {
    /// When the first request of all threads is due.
    pub begin: Instant,
    /// Requests per second of all threads together.
    pub rate_per_s: u64,
    /// Number of this thread, from 0.
    pub thread: u64,
    pub threads: u64,
}

impl Schedule {
    /// When this thread's request with this index is due.
    pub fn at(&self, index: u64) -> Instant {
        let position = u128::from(self.thread) + u128::from(index) * u128::from(self.threads);
        // Computed from the start, because adding up rounded intervals would drift.
        let nanos = position * NANOS_PER_S / u128::from(self.rate_per_s);
        self.begin + Duration::from_nanos(u64::try_from(nanos).expect("a measurement is shorter than centuries"))
    }
}

#[derive(Debug)]
pub enum Pace {
    Closed,
    Open(OpenLoop),
}

impl Pace {
    /// An open loop if there is a schedule, or else a closed loop.
    pub fn new(schedule: Option<Schedule>) -> io::Result<Self> {
        schedule.map_or(Ok(Self::Closed), |schedule| OpenLoop::new(schedule).map(Self::Open))
    }

    /// Waits until the next request is due. Returns the time from which its latency counts.
    pub async fn next_start(&self) -> Instant {
        match self {
            Self::Closed => Instant::now(),
            Self::Open(open) => open.next_start().await,
        }
    }

    /// Whether to pause a connection after an error. With a schedule this is not necessary.
    pub fn pauses_after_errors(&self) -> bool {
        matches!(self, Self::Closed)
    }
}

/// A schedule and the next request on it, which the next free connection takes.
#[derive(Debug)]
pub struct OpenLoop {
    schedule: Schedule,
    /// Free connections queue for this lock. The first one holds it while it waits: the others are due later.
    next: Mutex<NextRequest>,
}

#[derive(Debug)]
struct NextRequest {
    index: u64,
    timer: Timer,
}

impl OpenLoop {
    fn new(schedule: Schedule) -> io::Result<Self> {
        Ok(Self { schedule, next: Mutex::new(NextRequest { index: 0, timer: Timer::new()? }) })
    }

    async fn next_start(&self) -> Instant {
        let mut next = self.next.lock().await;
        let due = self.schedule.at(next.index);
        let wait = due.saturating_duration_since(Instant::now());
        if !wait.is_zero() {
            next.timer.wait(wait.max(Duration::from_micros(WAIT_MICROS_MIN))).await;
        }
        next.index += 1;
        due
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    fn schedule(rate_per_s: u64, thread: u64, threads: u64) -> Schedule {
        Schedule { begin: Instant::now(), rate_per_s, thread, threads }
    }

    #[test]
    fn schedules_do_not_drift() {
        for rate_per_s in [1, 3, 300, 7_777, 30_000, 999_999, 10_000_000] {
            let schedule = schedule(rate_per_s, 0, 1);
            assert_eq!(schedule.at(0), schedule.begin);
            for second in [1, 10, 86_400] {
                let expected = schedule.begin + Duration::from_secs(second);
                assert_eq!(schedule.at(second * rate_per_s), expected, "{second} s at {rate_per_s}/s");
            }
            assert!((0..1_000).is_sorted_by(|a, b| schedule.at(*a) < schedule.at(*b)), "{rate_per_s}/s");
        }
    }

    #[test]
    fn the_schedules_of_all_threads_add_up_to_the_rate() {
        let begin = Instant::now();
        let each = |thread| Schedule { begin, rate_per_s: 1_000, thread, threads: 4 };
        let times = (0..4).flat_map(|thread| (0..250).map(move |index| each(thread).at(index)));
        let mut times: Vec<Instant> = times.collect();
        times.sort();
        let expected: Vec<Instant> = (0..1_000).map(|millis| begin + Duration::from_millis(millis)).collect();
        assert_eq!(times, expected);
    }

    #[tokio::test]
    async fn queued_connections_send_in_order_and_not_too_early() {
        let schedule = schedule(2_000, 0, 1);
        let pace = Pace::new(Some(schedule)).unwrap();
        let connection = async || {
            let due = pace.next_start().await;
            assert!(due <= Instant::now());
            due
        };
        let times = join_all((0..20).map(|_| connection())).await;
        assert_eq!(times, (0..20).map(|index| schedule.at(index)).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn late_requests_keep_their_scheduled_times() {
        let begin = Instant::now().checked_sub(Duration::from_secs(5)).unwrap();
        let schedule = Schedule { begin, ..schedule(1_000, 0, 1) };
        let pace = Pace::new(Some(schedule)).unwrap();
        for index in 0..5_000 {
            assert_eq!(pace.next_start().await, schedule.at(index));
        }
    }
}
