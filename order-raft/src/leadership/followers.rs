//! The leader's view of its followers: which ones do not answer, how far each lags, and when one has caught up. Without
//! I/O.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use crate::raft::types::RaftId;

/// The maximum number of samples of the leader's last log index that are kept. Even with a sample every 50 ms, they
/// cover the last few minutes.
const SAMPLES_MAX: usize = 4_096;
/// A follower that lacks more log entries than this is behind. An event reports when it has caught up.
const BEHIND_ENTRIES: u64 = 1_000;
/// A follower that lacks at most this many entries has caught up. Under load, some entries are always in transit.
const CAUGHT_UP_ENTRIES: u64 = 50;
/// Silence of this length is reported as an event. Shorter silences are common on a busy machine.
const SILENCE_MIN: Duration = Duration::from_secs(1);

/// A follower that was behind has caught up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CaughtUp {
    pub id: RaftId,
    /// How many entries the follower received while it caught up.
    pub entries: u64,
    pub took: Duration,
}

/// A follower stopped answering, or answers again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    Lost(RaftId),
    /// The follower answers again, after a silence of this length.
    Back(RaftId, Duration),
}

/// A period in which a follower has not answered.
#[derive(Debug, Clone, Copy)]
struct Silence {
    since: Instant,
    /// Whether [`Contact::Lost`] was reported.
    reported: bool,
}

/// The progress of a follower that is far behind. Its *matched index* is the last entry that it is known to have.
#[derive(Debug, Clone, Copy)]
struct Behind {
    /// The matched index at `since`.
    from: u64,
    since: Instant,
    /// The matched index at the last update.
    matched: u64,
}

/// What a leader tracks about its followers, in order to report which ones are silent or behind.
#[derive(Debug, Default)]
pub struct Followers {
    /// Samples of the leader's last log index, each with the time at which it was first seen, oldest first.
    samples: VecDeque<(u64, Instant)>,
    behind: BTreeMap<RaftId, Behind>,
    silent: BTreeMap<RaftId, Silence>,
}

impl Followers {
    /// Records how far the followers are. `last` is the leader's last log index, and `matched` has the last index that
    /// each follower has stored. Returns the followers that were far behind and have now caught up.
    pub fn update_progress(&mut self, last: u64, matched: &[(RaftId, u64)], now: Instant) -> Vec<CaughtUp> {
        // Only growth is recorded, so the samples are sorted by index, and each says when its index was first seen.
        if self.samples.back().is_none_or(|(index, _)| *index < last) {
            if self.samples.len() == SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back((last, now));
        }
        self.behind.retain(|id, _| matched.iter().any(|(known, _)| known == id));
        matched.iter().filter_map(|(id, matched)| self.update_follower(*id, *matched, last, now)).collect()
    }

    /// Records for each follower whether it has answered recently. Returns the followers that have just been silent for
    /// a second, and those that answer again after such a silence.
    pub fn update_contacts(&mut self, followers: &[(RaftId, bool)], now: Instant) -> Vec<Contact> {
        self.silent.retain(|id, _| followers.iter().any(|(known, _)| known == id));
        let mut contacts = Vec::new();
        for &(id, has_replied) in followers {
            if has_replied {
                // A return is news only if the loss was reported.
                if let Some(silence) = self.silent.remove(&id)
                    && silence.reported
                {
                    contacts.push(Contact::Back(id, now - silence.since));
                }
                continue;
            }
            let silence = self.silent.entry(id).or_insert(Silence { since: now, reported: false });
            if !silence.reported && now - silence.since >= SILENCE_MIN {
                silence.reported = true;
                contacts.push(Contact::Lost(id));
            }
        }
        contacts
    }

    /// Whether this follower has been reported as [`Contact::Lost`], and has not answered since.
    pub fn is_silent(&self, follower: RaftId) -> bool {
        self.silent.get(&follower).is_some_and(|silence| silence.reported)
    }

    /// Tracks whether one follower, which has the log up to `matched`, is far behind the leader's index `last`. Returns
    /// a report at the moment when it has caught up.
    fn update_follower(&mut self, id: RaftId, matched: u64, last: u64, now: Instant) -> Option<CaughtUp> {
        let lag = last.saturating_sub(matched);
        match self.behind.get_mut(&id) {
            // The two thresholds are far apart, so that a lag near one of them does not cause a series of events.
            None if lag > BEHIND_ENTRIES => {
                self.behind.insert(id, Behind { from: matched, since: now, matched });
                None
            }
            Some(behind) if lag <= CAUGHT_UP_ENTRIES => {
                let caught_up = CaughtUp { id, entries: matched - behind.from, took: now - behind.since };
                self.behind.remove(&id);
                Some(caught_up)
            }
            Some(behind) if behind.matched == matched => {
                // The follower makes no progress, because it is down or receives a snapshot. If it has made none since
                // it fell behind, move the start time, so that the reported duration covers only the catching up.
                if behind.from == matched {
                    behind.since = now;
                }
                None
            }
            Some(behind) => {
                behind.matched = matched;
                None
            }
            None => None,
        }
    }

    /// For how long, at least, a follower that has the log up to `matched` has been lacking an entry of this leader.
    /// Zero if it lacks none.
    pub fn lacks_for(&self, matched: Option<u64>, now: Instant) -> Duration {
        // The first sample beyond `matched` says when the leader first had an entry that the follower lacks.
        let next = self.samples.partition_point(|(index, _)| Some(*index) <= matched);
        self.samples.get(next).map_or(Duration::ZERO, |(_, at)| now.saturating_duration_since(*at))
    }

    /// How far a follower lags in time: the age, in milliseconds, of the first entry that it lacks. The follower has
    /// the log up to `matched`, and the leader up to `last`. Returns 0 if it lacks nothing, and `None` if that entry is
    /// older than the samples.
    pub fn lag_ms(&self, matched: u64, last: u64, now: Instant) -> Option<u64> {
        if matched >= last {
            return Some(0);
        }
        // `next` is the first sample beyond `matched`. If that is the oldest sample, the entry may be older still.
        let next = self.samples.partition_point(|(index, _)| *index <= matched);
        if next == 0 && self.samples.front().is_some() {
            return None;
        }
        // If there is no such sample, the entry was appended after the last sample, and its age counts as zero.
        let since = self.samples.get(next).map_or(now, |(_, at)| *at);
        u64::try_from(now.saturating_duration_since(since).as_millis()).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{CaughtUp, Contact, Followers};
    use crate::raft::types::RaftId;

    const SECOND: RaftId = RaftId { replica: 2, incarnation: 0 };

    #[test]
    fn the_lag_in_time_is_the_age_of_the_first_missing_entry() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut followers = Followers::default();
        for (last, millis) in [(10, 0), (20, 100), (20, 150), (30, 200)] {
            followers.update_progress(last, &[], at(millis));
        }
        assert_eq!(followers.lag_ms(30, 30, at(400)), Some(0));
        assert_eq!(followers.lag_ms(20, 30, at(400)), Some(200), "entry 21 was first seen at 200");
        assert_eq!(followers.lag_ms(15, 30, at(400)), Some(300), "entry 16 was first seen at 100");
        assert_eq!(followers.lag_ms(5, 30, at(400)), None, "before the first sample");
        let lacks_for =
            [Some(30), Some(20), Some(5), None].map(|matched| followers.lacks_for(matched, at(400)).as_millis());
        assert_eq!(lacks_for, [0, 200, 400, 400]);
    }

    #[test]
    fn a_catch_up_is_reported_once_and_starts_with_the_first_progress() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut followers = Followers::default();
        let updates = [(5_000, 100, 0), (6_000, 100, 1_000), (6_000, 3_000, 1_100), (6_000, 3_000, 1_200)];
        for (last, matched, millis) in updates {
            assert_eq!(followers.update_progress(last, &[(SECOND, matched)], at(millis)), []);
        }
        let caught_up = CaughtUp { id: SECOND, entries: 5_900, took: Duration::from_millis(500) };
        assert_eq!(followers.update_progress(6_000, &[(SECOND, 6_000)], at(1_500)), [caught_up]);
        assert_eq!(followers.update_progress(6_010, &[(SECOND, 6_000)], at(1_600)), []);
    }

    #[test]
    fn a_lost_and_a_restored_contact_are_reported_once_each() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut followers = Followers::default();
        let mut update = |answers, millis| {
            let contacts = followers.update_contacts(&[(SECOND, answers)], at(millis));
            (contacts, followers.is_silent(SECOND))
        };
        assert_eq!(update(false, 0), (vec![], false));
        assert_eq!(update(true, 900), (vec![], false), "a short silence is not reported");
        assert_eq!(update(false, 1_000), (vec![], false));
        assert_eq!(update(false, 2_000), (vec![Contact::Lost(SECOND)], true));
        assert_eq!(update(false, 9_000), (vec![], true));
        assert_eq!(update(true, 9_500), (vec![Contact::Back(SECOND, Duration::from_millis(8_500))], false));
        assert_eq!(update(true, 9_600), (vec![], false));
    }

    #[test]
    fn a_small_lag_is_not_reported() {
        let now = Instant::now();
        let mut followers = Followers::default();
        followers.update_progress(500, &[(SECOND, 0)], now);
        assert_eq!(followers.update_progress(500, &[(SECOND, 500)], now), []);
    }
}
