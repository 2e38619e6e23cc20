//! The time that a leader writes into its entries (ADR 0020). Holds expire by that time, so one skewed clock must not
//! decide it. The replicas exchange clock readings, and the leader uses the median if its own clock is far off.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime},
};

use bazaar_protocol::{ApiError, CommitStatus, ErrorKind, ReplicaId};
use bazaar_shop::Timestamp;
use parking_lot::Mutex;

/// A replica prefers its own clock while it is this close to the median, because remote readings lag by the network
/// delay.
const AGREEMENT_MS: u64 = 1_000;

/// The maximum assumed network delay of a clock reading. A reading that arrives later than this after a local clock
/// jump was taken after that jump.
const TRAVEL_MAX: Duration = Duration::from_millis(200);
/// The maximum number of times that [`ClusterClock::settle`] checks the clock before it gives up. The checks take about
/// a second in total, during which several new readings should arrive.
const SETTLE_ATTEMPTS_MAX: usize = 100;
const SETTLE_PAUSE: Duration = Duration::from_millis(10);

/// The wall-clock time on which the replicas agree: this machine's clock, unless it is more than a second from the
/// median of all their clocks.
#[derive(Debug, Default)]
pub struct ClusterClock(Mutex<Readings>);

/// What this replica knows about the other replicas' clocks.
#[derive(Debug, Default)]
struct Readings {
    /// The last reading of each other replica's clock, and when it arrived. Adding the time since then gives an
    /// estimate of that clock, even while its replica is down.
    others: BTreeMap<ReplicaId, (Timestamp, Instant)>,
    /// Set while our clock disagrees with the median: how many milliseconds it is ahead (negative if behind), and when
    /// that was first noticed.
    overruled: Option<(i64, Instant)>,
}

impl Readings {
    /// Estimates what each other clock shows at `now`. Each estimate comes with the time at which its reading arrived.
    fn advanced(&self, now: Instant) -> impl Iterator<Item = (Timestamp, Instant)> {
        self.others.values().map(move |(time, arrived)| (time.plus(now.saturating_duration_since(*arrived)), *arrived))
    }

    /// The median of all clocks, if our reading `own` is too far from it; `None` if our clock can be used.
    fn correction(&self, own: Timestamp, now: Instant) -> Option<Timestamp> {
        let median = median(own, self.advanced(now).map(|(time, _)| time).collect());
        if agree(median, own) { None } else { Some(median) }
    }

    /// Whether our clock disagrees with the median, and no fresh reading has confirmed the disagreement yet.
    ///
    /// There are two possible causes. Our clock may have jumped. Or all replicas were suspended, as on a laptop: the
    /// monotonic clock stops meanwhile, so our estimates of the other clocks are behind. Only a new reading tells the
    /// two apart.
    fn is_in_doubt(&mut self, own: Timestamp, now: Instant) -> bool {
        let Some(majority) = self.correction(own, now) else {
            self.overruled = None;
            return false;
        };
        let ahead_ms = own.millis().cast_signed() - majority.millis().cast_signed();
        // If the difference has changed by more than the tolerance, our clock has jumped again, so confirmation starts
        // over.
        self.overruled.take_if(|(before_ms, _)| before_ms.abs_diff(ahead_ms) > AGREEMENT_MS);
        let (_, since) = *self.overruled.get_or_insert((ahead_ms, now));
        // A reading confirms the disagreement only if it was taken after the disagreement was first noticed.
        let is_confirmed = self.advanced(now).any(|(time, arrived)| arrived > since + TRAVEL_MAX && !agree(time, own));
        !is_confirmed
    }
}

impl ClusterClock {
    /// The time for a new log entry: this machine's clock, or the median of all clocks if ours is far from it.
    pub fn now(&self) -> Timestamp {
        let own = Timestamp::of(SystemTime::now());
        self.correction(own).unwrap_or(own)
    }

    /// Checks `own`, a reading of this machine's clock. Returns the median of all clocks if `own` is more than a second
    /// from it, and otherwise `None`.
    pub fn correction(&self, own: Timestamp) -> Option<Timestamp> {
        self.0.lock().correction(own, Instant::now())
    }

    /// Whether this machine's clock has just jumped, so that [`Self::now`] may be far off.
    pub fn is_in_doubt(&self) -> bool {
        self.0.lock().is_in_doubt(Timestamp::of(SystemTime::now()), Instant::now())
    }

    /// After a local clock jump, waits up to a second for a reading from another replica. Otherwise a new hold could
    /// get a deadline that has already passed. Usually it returns immediately.
    ///
    /// # Errors
    /// `no_quorum` if no reading arrives.
    pub async fn settle(&self) -> Result<(), ApiError> {
        for _ in 0..SETTLE_ATTEMPTS_MAX {
            if !self.is_in_doubt() {
                return Ok(());
            }
            tokio::time::sleep(SETTLE_PAUSE).await;
        }
        let text = "the leader's clock jumped, and no other replica has reported its time; try again";
        Err(ApiError::new(ErrorKind::NoQuorum, text).with_outcome(CommitStatus::NotApplied))
    }

    /// Records that the clock of another replica showed `time`, in a message that `arrived` at the given instant.
    pub fn heard(&self, replica: ReplicaId, time: Timestamp, arrived: Instant) {
        self.0.lock().others.insert(replica, (time, arrived));
    }

    /// Forgets the clocks of former members.
    pub fn retain(&self, is_member: impl Fn(ReplicaId) -> bool) {
        self.0.lock().others.retain(|replica, _| is_member(*replica));
    }
}

/// Whether two clock readings differ by at most `AGREEMENT_MS`.
fn agree(one: Timestamp, other: Timestamp) -> bool {
    one.millis().abs_diff(other.millis()) <= AGREEMENT_MS
}

/// The median of `times` and `own`. With an even number of clocks, it is whichever of the middle two is closer to
/// `own`.
fn median(own: Timestamp, mut times: Vec<Timestamp>) -> Timestamp {
    times.push(own);
    times.sort_unstable();
    own.clamp(times[(times.len() - 1) / 2], times[times.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_jump_only_a_new_reading_decides_the_time() {
        let start = Instant::now();
        let later = start + Duration::from_millis(300);
        let [before, after] = [0, 3_600_000].map(Timestamp::from_millis);
        for (new_reading, is_own_clock_wrong) in [(after, false), (before, true)] {
            let mut readings =
                Readings { others: [(1, (before, start)), (2, (before, start))].into(), overruled: None };
            assert!(!readings.is_in_doubt(before, start));
            assert!(readings.is_in_doubt(after, start) && readings.is_in_doubt(after, later));
            readings.others.insert(1, (new_reading, later));
            assert!(!readings.is_in_doubt(after, later));
            assert_eq!(readings.correction(after, later).is_some(), is_own_clock_wrong);
        }
    }

    #[test]
    fn the_time_of_an_entry_is_that_of_the_majority() {
        let clock = ClusterClock::default();
        let tomorrow = Timestamp::of(SystemTime::now()).plus(Duration::from_secs(86_400));
        clock.heard(1, tomorrow, Instant::now());
        assert!(clock.now() < tomorrow, "one other clock is no majority");
        clock.heard(2, tomorrow, Instant::now());
        assert!(clock.now() >= tomorrow);
    }

    #[test]
    fn only_a_majority_overrules_the_own_clock() {
        let cases: [(u64, &[u64], u64); 7] = [
            (9, &[], 9),
            (9, &[1], 9),
            (1, &[9], 1),
            (9, &[1, 2], 2),
            (1, &[8, 9], 8),
            (2, &[1, 9], 2),
            (9, &[1, 2, 3], 3),
        ];
        for (own, others, expected) in cases {
            let others = others.iter().copied().map(Timestamp::from_millis).collect();
            assert_eq!(median(Timestamp::from_millis(own), others).millis(), expected);
        }
    }

    #[test]
    fn each_jump_needs_its_own_confirmation_by_a_later_reading_that_disagrees() {
        const HOUR_MS: u64 = 3_600_000;
        let start = Instant::now();
        let mut readings = Readings::default();
        // The other clocks show the milliseconds since `start`, unless the first of them has jumped with ours.
        for (situation, ms, ahead_ms, new_reading_ahead_ms, is_in_doubt) in [
            ("as far off as it may be", 0, AGREEMENT_MS, None, false),
            ("a jump", 0, HOUR_MS, None, true),
            ("a reading that may be older than the jump", 200, HOUR_MS, Some(0), true),
            ("a reading that agrees, but is no majority", 300, HOUR_MS, Some(HOUR_MS), true),
            ("a reading that disagrees", 400, HOUR_MS, Some(0), false),
            ("some drift", 500, HOUR_MS + AGREEMENT_MS, None, false),
            ("a second jump", 600, 2 * HOUR_MS, None, true),
            ("its confirmation", 801, 2 * HOUR_MS, Some(0), false),
            ("the clock is corrected", 900, 0, None, false),
            ("the same jump again", 1_000, 2 * HOUR_MS, None, true),
            ("that is confirmed too", 1_201, 2 * HOUR_MS, Some(0), false),
            ("the smallest further jump", 1_300, 2 * HOUR_MS + AGREEMENT_MS + 1, None, true),
            ("the clock is corrected again", 1_400, 0, None, false),
            ("the smallest jump", 1_500, AGREEMENT_MS + 1, None, true),
        ] {
            let now = start + Duration::from_millis(ms);
            for replica in 1..=4 {
                readings.others.entry(replica).or_insert((Timestamp::from_millis(0), start));
            }
            readings.others.extend(new_reading_ahead_ms.map(|ahead| (1, (Timestamp::from_millis(ms + ahead), now))));
            assert_eq!(readings.is_in_doubt(Timestamp::from_millis(ms + ahead_ms), now), is_in_doubt, "{situation}");
        }
    }

    #[test]
    fn the_clock_of_a_former_member_does_not_count() {
        let clock = ClusterClock::default();
        let tomorrow = Timestamp::of(SystemTime::now()).plus(Duration::from_secs(86_400));
        (1..=3).for_each(|replica| clock.heard(replica, tomorrow, Instant::now()));
        clock.retain(|replica| replica != 3);
        assert!(clock.now() >= tomorrow);
        clock.retain(|replica| replica != 2);
        assert!(clock.now() < tomorrow);
    }

    #[tokio::test]
    async fn a_trade_waits_for_the_reading_that_settles_a_jump() {
        let clock = ClusterClock::default();
        (1..=2).for_each(|replica| clock.heard(replica, Timestamp::from_millis(0), Instant::now()));
        let mut settled = std::pin::pin!(clock.settle());
        assert!(futures::poll!(&mut settled).is_pending());
        clock.heard(1, Timestamp::of(SystemTime::now()), Instant::now());
        assert_eq!(settled.await, Ok(()));
    }
}
