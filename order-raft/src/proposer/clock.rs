//! The time that a leader writes into its entries: the median of the replicas' clocks (ADR 0020).

use std::{
    collections::BTreeMap,
    time::{Instant, SystemTime},
};

use bazaar_domain::{ReplicaId, Timestamp};
use parking_lot::Mutex;

/// A replica prefers its own clock while it is this close to the median, because readings of the others are late by the
/// time that they travel.
const AGREEMENT_MS: u64 = 1_000;

/// The last reading of each other replica's clock, and when it arrived. The monotonic clock advances a reading, so it stays
/// useful while its replica is down.
#[derive(Debug, Default)]
pub struct ClusterClock(Mutex<BTreeMap<ReplicaId, (Timestamp, Instant)>>);

impl ClusterClock {
    pub fn now(&self) -> Timestamp {
        let own = Timestamp::of(SystemTime::now());
        self.correction(own).unwrap_or(own)
    }

    /// The time of the majority, if it says that this reading of the own clock is wrong.
    pub fn correction(&self, own: Timestamp) -> Option<Timestamp> {
        let others = self.0.lock().values().map(|(time, arrived)| time.plus(arrived.elapsed())).collect();
        Some(median(own, others)).filter(|median| median.millis().abs_diff(own.millis()) > AGREEMENT_MS)
    }

    pub fn heard(&self, replica: ReplicaId, time: Timestamp, arrived: Instant) {
        self.0.lock().insert(replica, (time, arrived));
    }

    /// Forgets the clocks of former members.
    pub fn retain(&self, is_member: impl Fn(ReplicaId) -> bool) {
        self.0.lock().retain(|replica, _| is_member(*replica));
    }
}

/// Of an even number of clocks, this is the one of the middle two that is closer to `own`.
fn median(own: Timestamp, mut times: Vec<Timestamp>) -> Timestamp {
    times.push(own);
    times.sort_unstable();
    own.clamp(times[(times.len() - 1) / 2], times[times.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
