//! Decides when a leader hands over to a replica with a higher number, if the configuration prefers that. Without I/O.

use std::time::{Duration, Instant};

use crate::raft::types::RaftId;

/// The preferred replica must be healthy for this time without interruption.
const HEALTHY_MIN: Duration = Duration::from_secs(3);
/// The time doubles with each failed attempt, up to this.
const HEALTHY_MAX: Duration = Duration::from_secs(60);

/// The preferred replica, as its leader sees it.
#[derive(Debug)]
pub struct Preference {
    /// The preferred replica, and since when it has been healthy.
    healthy: Option<(RaftId, Instant)>,
    healthy_min: Duration,
}

impl Default for Preference {
    fn default() -> Self {
        Self { healthy: None, healthy_min: HEALTHY_MIN }
    }
}

impl Preference {
    /// Takes the replica that is preferred to the leader, if it is healthy. Returns the replica to hand over to now.
    /// Further calls mean that the attempt failed, because only a leader calls this.
    pub fn update(&mut self, preferred: Option<RaftId>, now: Instant) -> Option<RaftId> {
        // Any interruption restarts the wait. Otherwise a replica that crashes in a loop would get the leadership after
        // each start, and take it down again.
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
        // Prepare for a failure now. After a success, the caller discards this value.
        self.healthy_min = (self.healthy_min * 2).min(HEALTHY_MAX);
        Some(preferred)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::Preference;
    use crate::raft::types::RaftId;

    const THIRD: RaftId = RaftId { replica: 3, incarnation: 0 };

    #[test]
    fn the_leader_hands_over_only_to_a_replica_that_stays_healthy() {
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
}
