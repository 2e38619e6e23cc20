//! The leader's view of its followers: which ones are unresponsive, and how far each lags. It does no I/O.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use crate::raft::types::RaftId;

/// The maximum number of samples of the leader's last log index that are kept. Even with a sample every 50 ms, they
/// cover the last few minutes.
const SAMPLES_MAX: usize = 4_096;
/// Silence of this length is reported as an event. Shorter silences are common on a busy machine.
const SILENCE_MIN: Duration = Duration::from_secs(1);

/// A follower stopped or resumed responding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FollowerChange {
    Lost(RaftId),
    /// The follower resumed responding after a silence of this length.
    Back(RaftId, Duration),
}

/// A period in which a follower has not responded.
#[derive(Debug, Clone, Copy)]
struct Silence {
    since: Instant,
    /// Whether [`FollowerChange::Lost`] was reported.
    reported: bool,
}

/// What a leader tracks about its followers, in order to report which ones are silent or behind.
#[derive(Debug, Default)]
pub struct Followers {
    /// Samples of the leader's last log index, each with the time at which it was first seen, oldest first.
    samples: VecDeque<(u64, Instant)>,
    silent: BTreeMap<RaftId, Silence>,
}

impl Followers {
    /// Records the leader's last log index, from which time lags are derived.
    pub fn sample(&mut self, last: u64, now: Instant) {
        // Only growth is recorded, so the samples are sorted by index, and each says when its index was first seen.
        if self.samples.back().is_none_or(|(index, _)| *index < last) {
            if self.samples.len() == SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back((last, now));
        }
    }

    /// Records for each follower whether it has responded recently. Returns the followers that have just been silent
    /// for a second, and those that respond again after such a silence.
    pub fn update_contacts(&mut self, followers: &[(RaftId, bool)], now: Instant) -> Vec<FollowerChange> {
        self.silent.retain(|id, _| followers.iter().any(|(known, _)| known == id));
        let mut contacts = Vec::new();
        for &(id, has_replied) in followers {
            if has_replied {
                // Report a recovery only if the loss was reported.
                if let Some(silence) = self.silent.remove(&id)
                    && silence.reported
                {
                    contacts.push(FollowerChange::Back(id, now - silence.since));
                }
                continue;
            }
            let silence = self.silent.entry(id).or_insert(Silence { since: now, reported: false });
            if !silence.reported && now - silence.since >= SILENCE_MIN {
                silence.reported = true;
                contacts.push(FollowerChange::Lost(id));
            }
        }
        contacts
    }

    /// Whether this follower has been reported as [`FollowerChange::Lost`], and has not responded since.
    pub fn is_silent(&self, follower: RaftId) -> bool {
        self.silent.get(&follower).is_some_and(|silence| silence.reported)
    }

    /// A lower bound on how long a follower at `matched` has been missing one of this leader's entries. Zero if it is
    /// caught up.
    pub fn lag_duration(&self, matched: Option<u64>, now: Instant) -> Duration {
        // The first sample beyond `matched` says when the leader first had an entry that the follower is missing.
        let next = self.samples.partition_point(|(index, _)| Some(*index) <= matched);
        self.samples.get(next).map_or(Duration::ZERO, |(_, at)| now.saturating_duration_since(*at))
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{FollowerChange, Followers, SAMPLES_MAX};
    use crate::raft::types::RaftId;

    const SECOND: RaftId = RaftId { replica: 2, incarnation: 0 };

    #[test]
    fn the_lag_in_time_is_the_age_of_the_first_missing_entry() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut followers = Followers::default();
        for (last, millis) in [(10, 0), (20, 100), (20, 150), (30, 200)] {
            followers.sample(last, at(millis));
        }
        let lag_duration = [Some(30), Some(20), Some(15), Some(5), None]
            .map(|matched| followers.lag_duration(matched, at(400)).as_millis());
        assert_eq!(lag_duration, [0, 200, 300, 400, 400]);
    }

    #[test]
    fn a_lost_and_a_restored_contact_are_reported_once_each() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut followers = Followers::default();
        let mut update = |responds, millis| {
            let contacts = followers.update_contacts(&[(SECOND, responds)], at(millis));
            (contacts, followers.is_silent(SECOND))
        };
        assert_eq!(update(false, 0), (vec![], false));
        assert_eq!(update(true, 900), (vec![], false), "a short silence is not reported");
        assert_eq!(update(false, 1_000), (vec![], false));
        assert_eq!(update(false, 1_999), (vec![], false));
        assert_eq!(update(false, 2_000), (vec![FollowerChange::Lost(SECOND)], true));
        assert_eq!(update(false, 9_000), (vec![], true));
        assert_eq!(update(true, 9_500), (vec![FollowerChange::Back(SECOND, Duration::from_millis(8_500))], false));
        assert_eq!(update(true, 9_600), (vec![], false));
    }

    #[test]
    fn only_new_entries_push_out_the_oldest_samples() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let count = SAMPLES_MAX as u64;
        let mut followers = Followers::default();
        for last in 1..=count {
            followers.sample(last, at(last));
            followers.sample(last, at(last));
        }
        assert_eq!(followers.lag_duration(None, at(count)), at(count) - at(1));
        followers.sample(count + 1, at(count));
        assert_eq!(followers.lag_duration(None, at(count)), at(count) - at(2));
    }

    #[test]
    fn the_silence_of_a_removed_member_is_forgotten() {
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        let mut followers = Followers::default();
        followers.update_contacts(&[(SECOND, false)], start);
        assert_eq!(followers.update_contacts(&[(SECOND, false)], later), [FollowerChange::Lost(SECOND)]);
        followers.update_contacts(&[(RaftId::initial(3), true)], later);
        assert!(!followers.is_silent(SECOND));
    }
}
