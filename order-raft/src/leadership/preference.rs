//! Decides when a leader transfers leadership to a replica with a higher number, if the configuration prefers that, or
//! to one with a shorter round trip to a quorum. It does no I/O.

use std::time::{Duration, Instant};

use crate::raft::types::RaftId;

/// A leader transfers leadership to the preferred replica only after that replica has been healthy for this long.
const HEALTHY_MIN: Duration = Duration::from_secs(3);
/// The required healthy period doubles with each failed transfer, up to this limit.
const HEALTHY_MAX: Duration = Duration::from_secs(60);

/// Decides when a leader transfers leadership to the replica that the configuration prefers.
#[derive(Debug)]
pub struct Preference {
    /// The preferred replica, and when it became healthy.
    healthy: Option<(RaftId, Instant)>,
    /// How long the preferred replica must stay healthy before the next transfer.
    healthy_min: Duration,
}

impl Default for Preference {
    fn default() -> Self {
        Self { healthy: None, healthy_min: HEALTHY_MIN }
    }
}

impl Preference {
    /// Records which preferred replica is healthy now, if any. Returns that replica once it has been healthy for long
    /// enough, and the leader should then transfer leadership. Only a leader calls this, so a later call means that the
    /// transfer has failed, and the next wait is twice as long.
    pub fn update(&mut self, preferred: Option<RaftId>, now: Instant) -> Option<RaftId> {
        // Any interruption restarts the wait. Otherwise a crash-looping replica would become leader after each restart
        // and crash again.
        let Some(preferred) = preferred else {
            self.healthy = None;
            return None;
        };
        let since = match self.healthy {
            Some((known, since)) if known == preferred => since,
            _ => {
                self.healthy = Some((preferred, now));
                now
            }
        };
        if now.saturating_duration_since(since) < self.healthy_min {
            return None;
        }
        self.healthy = None;
        // Double the next wait now, in case this transfer fails. After a success, the caller discards this
        // `Preference`.
        self.healthy_min = (self.healthy_min * 2).min(HEALTHY_MAX);
        Some(preferred)
    }
}

/// A leader transfers leadership to a follower that is closer to a quorum only after the advantage has lasted for this
/// long. The time doubles with each transfer, up to [`BETTER_MAX`]. Otherwise leadership would keep rotating when the
/// leader's own traffic slows its links, because then every follower looks closer.
const BETTER_MIN: Duration = Duration::from_secs(1);
const BETTER_MAX: Duration = Duration::from_secs(600);
/// After this time without a transfer, the wait resets to [`BETTER_MIN`].
const BACKOFF_RESET: Duration = Duration::from_secs(3_600);
/// The minimum reduction in quorum round trip that justifies a transfer. A smaller gain is not worth an election.
pub const GAIN_MIN: Duration = Duration::from_millis(3);

/// The moving average of how late a process's timers fire. That is also about how long each message waits for its thread.
#[derive(Debug, Clone, Copy, Default)]
pub struct TimerLag(Duration);

impl TimerLag {
    /// A longer delay counts as this much, so that a single pause does not look like a lasting lack of CPU time.
    const SAMPLE_MAX: Duration = Duration::from_millis(300);

    /// Records how late a timer fired.
    pub fn note(&mut self, lateness: Duration) {
        self.0 = (self.0 * 7 + lateness.min(Self::SAMPLE_MAX)) / 8;
    }

    /// The average over about the last eight timers.
    pub fn average(self) -> Duration {
        self.0
    }
}

/// Decides when a leader transfers leadership to a follower that has a much shorter round trip to a quorum. It is kept
/// across terms, so that repeated transfers become rarer.
#[derive(Debug, Default)]
pub struct Placement {
    /// The start of the uninterrupted period in which a follower has been much closer to a quorum.
    better_since: Option<Instant>,
    /// When this replica last decided to transfer leadership, and how long it had waited before that.
    moved: Option<(Instant, Duration)>,
}

impl Placement {
    /// Restarts the wait for a transfer. Call this when there is no closer follower, or no round trip to compare.
    pub fn interrupt(&mut self) {
        self.better_since = None;
    }

    /// Whether the leader should transfer leadership now. `own` is its round trip to a quorum, and `theirs` is that of
    /// its best follower. The leader's must have been more than twice as long for some time.
    pub fn should_move(&mut self, own: Duration, theirs: Duration, lag: TimerLag, now: Instant) -> bool {
        // A busy leader overestimates round trips, because a probe waits for its thread several times. Any successor
        // would be as busy, so four times the timer lag is added to the required gain.
        if own < theirs.saturating_mul(2).saturating_add(GAIN_MIN + lag.average() * 4) {
            self.interrupt();
            return false;
        }
        let since = *self.better_since.get_or_insert(now);
        // The advantage must last twice as long as it had to before the previous transfer, unless that was long ago.
        let wait = match self.moved {
            Some((at, wait)) if since - at < BACKOFF_RESET => (wait * 2).min(BETTER_MAX),
            _ => BETTER_MIN,
        };
        if now - since < wait {
            return false;
        }
        self.moved = Some((now, wait));
        self.interrupt();
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{Placement, Preference, TimerLag};
    use crate::raft::types::RaftId;

    const THIRD: RaftId = RaftId { replica: 3, incarnation: 0 };

    /// The seconds at which a leader with these latencies (in milliseconds) transfers leadership.
    fn moves(own: u64, theirs: u64, lateness: u64) -> Vec<u64> {
        let [own, theirs, lateness] = [own, theirs, lateness].map(Duration::from_millis);
        let mut placement = Placement::default();
        let start = Instant::now();
        (0..20)
            .filter(|second| {
                placement.should_move(own, theirs, TimerLag(lateness), start + Duration::from_secs(*second))
            })
            .collect()
    }

    #[test]
    fn only_a_distant_leader_moves_and_less_often_each_time() {
        assert_eq!(moves(60, 1, 1), [1, 4, 9, 18]);
        assert!(moves(200, 120, 1).is_empty(), "all are far apart");
        assert!(moves(3, 0, 1).is_empty(), "the gain is small");
        assert!(moves(4, 1, 0).is_empty(), "the gain is small even for an idle leader");
        assert!(moves(60, 1, 20).is_empty(), "the leader is busy");
    }

    #[test]
    fn the_leader_transfers_leadership_only_to_a_replica_that_stays_healthy() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut preference = Preference::default();
        assert_eq!(preference.update(Some(THIRD), at(0)), None);
        assert_eq!(preference.update(None, at(2)), None, "an interruption");
        assert_eq!(preference.update(Some(THIRD), at(3)), None);
        assert_eq!(preference.update(Some(THIRD), at(5)), None);
        assert_eq!(preference.update(Some(THIRD), at(6)), Some(THIRD));
    }

    #[test]
    fn each_failed_attempt_doubles_the_wait() {
        let start = Instant::now();
        let mut preference = Preference::default();
        let mut attempts = Vec::new();
        for second in 0..200 {
            if preference.update(Some(THIRD), start + Duration::from_secs(second)).is_some() {
                attempts.push(second);
            }
        }
        assert_eq!(attempts, [3, 10, 23, 48, 97, 158]);
    }

    #[test]
    fn one_long_pause_weighs_less_than_many_short_ones() {
        let average_ms = |samples_ms: &[u64]| {
            let mut lag = TimerLag::default();
            samples_ms.iter().for_each(|ms| lag.note(Duration::from_millis(*ms)));
            lag.average().as_millis()
        };
        assert_eq!([average_ms(&[60_000]), average_ms(&[100; 20])], [37, 93]);
    }

    #[test]
    fn another_preferred_replica_waits_from_the_start() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut preference = Preference::default();
        assert_eq!(preference.update(Some(RaftId::initial(2)), at(0)), None);
        assert_eq!([2, 4, 5].map(|second| preference.update(Some(THIRD), at(second))), [None, None, Some(THIRD)]);
    }

    #[test]
    fn the_wait_of_a_distant_leader_grows_to_ten_minutes_and_resets_after_an_hour() {
        let [near, far] = [1, 5].map(Duration::from_millis);
        let mut placement = Placement::default();
        let mut now = Instant::now();
        let mut wait_after = |pause_s| {
            // An advantage that has not lasted does not count.
            assert!(!placement.should_move(far, near, TimerLag::default(), now));
            assert!(!placement.should_move(near, near, TimerLag::default(), now));
            let since = now + Duration::from_secs(pause_s);
            (0..1_000).find(|second| {
                now = since + Duration::from_secs(*second);
                placement.should_move(far, near, TimerLag::default(), now)
            })
        };
        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600] {
            assert_eq!(wait_after(3_599), Some(seconds));
        }
        assert_eq!(wait_after(3_600), Some(1));
    }
}
