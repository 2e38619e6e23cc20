//! Decides when the next turn of a client is due.
//!
//! In a *closed loop*, a client begins a turn when its previous turn has ended. In an *open loop*, the turns follow a
//! fixed schedule, and latencies count from the scheduled time. The difference shows when the server stalls. In a
//! closed loop, each client waits and records one slow request, which hides most of the stall ("coordinated omission").
//! In an open loop, every request that was due during the stall is late, and its latency shows that.

use std::{
    io,
    time::{Duration, Instant},
};

use tokio::{sync::Mutex, time::sleep};

use crate::system::Timer;

/// How long a client waits after a failure, so that it does not busy-loop while the server is down.
pub(crate) const FAILURE_PAUSE: Duration = Duration::from_millis(20);
const NANOS_PER_S: u128 = 1_000_000_000;
/// The shortest time for which an open loop sets its timer. Above 20,000 requests per second, several requests become
/// due during this time, so a thread sends them in small groups. The delay counts as part of their latency.
const WAIT_MICROS_MIN: u64 = 50;

/// When the requests of one thread are due in an open loop. The threads take the requests of a common schedule in turn:
/// with 4 threads, thread 1 sends the requests 1, 5, 9 and so on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schedule {
    /// When the first request of all threads is due.
    pub(crate) begin: Instant,
    /// Requests per second of all threads together.
    pub(crate) rate_per_s: u64,
    /// Number of this thread, from 0.
    pub(crate) thread: u64,
    /// The number of threads that share the schedule, at least 1.
    pub(crate) threads: u64,
}

impl Schedule {
    /// The time at which a request of this thread is due. `index` counts only the requests of this thread, from 0.
    pub(crate) fn at(&self, index: u64) -> Instant {
        let position = u128::from(self.thread) + u128::from(index) * u128::from(self.threads);
        // Compute each time from the start of the schedule, because adding up rounded intervals would drift.
        let nanos = position * NANOS_PER_S / u128::from(self.rate_per_s);
        self.begin + Duration::from_nanos(u64::try_from(nanos).expect("a measurement is shorter than centuries"))
    }
}

/// Decides when the turns of clients begin. Several clients can share one pace.
#[derive(Debug)]
pub(crate) enum Pace {
    /// Each client begins its next turn when its previous turn has ended and `pause` has passed.
    Closed { pause: Duration },
    /// Turns are due at fixed times, and the next free client takes the next turn.
    Open(OpenLoop),
}

impl Pace {
    /// An open loop if there is a schedule, or else a closed loop without pauses. Fails if the operating system cannot
    /// create the timer of an open loop.
    pub(crate) fn new(schedule: Option<Schedule>) -> io::Result<Self> {
        match schedule {
            Some(schedule) => OpenLoop::new(schedule).map(Self::Open),
            None => Ok(Self::Closed { pause: Duration::ZERO }),
        }
    }

    /// Waits until the next turn is due, and returns the time at which it was due. In an open loop that has fallen
    /// behind its schedule, that time can be long ago.
    pub(crate) async fn next_start(&self) -> Instant {
        match self {
            Self::Closed { .. } => Instant::now(),
            Self::Open(open) => open.next_start().await,
        }
    }

    /// Waits between two turns of a client in a closed loop. An open loop does not wait here, because its schedule
    /// already limits the rate.
    pub(crate) async fn rest(&self, turn_succeeded: bool) {
        let Self::Closed { pause } = *self else { return };
        let pause = if turn_succeeded { pause } else { pause + FAILURE_PAUSE };
        // Skip a pause of zero. Even such a sleep can take a millisecond, which is longer than many trades.
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }
}

/// A schedule, and the position of the next request in that schedule.
#[derive(Debug)]
pub(crate) struct OpenLoop {
    schedule: Schedule,
    /// Free clients queue for this lock. The first client holds the lock while it waits for its request to become due.
    /// That delays nobody, because the requests of the other clients are due later.
    next: Mutex<NextRequest>,
}

/// The index of the next request that no client has taken yet, and the timer with which a client waits for it.
#[derive(Debug)]
struct NextRequest {
    index: u64,
    timer: Timer,
}

impl OpenLoop {
    /// Creates an open loop at the start of `schedule`. Fails if the operating system cannot create a timer.
    fn new(schedule: Schedule) -> io::Result<Self> {
        Ok(Self { schedule, next: Mutex::new(NextRequest { index: 0, timer: Timer::new()? }) })
    }

    /// Takes the next request of the schedule, and waits until that request is due. Returns the time at which it was
    /// due.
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
