//! Decides whether a leader whose reads hang should resign, and for whom. It does no I/O.
//!
//! Such a leader still sends heartbeats and commits entries, but it cannot apply them or serve old orders. A successor
//! helps only if its disk is better. In a cloud, all volumes often come from one storage system, and stall together. A
//! follower reads little, so it may learn that only once it leads.
//!
//! One rule covers both cases: **the leader resigns when a read has waited [`READ_WAIT_MAX`] longer than the successor's
//! disk has recently kept anything waiting.** Each replica reports its waits to all others.
//!
//! # Example
//!
//! Every read takes four seconds on all disks. Replica 3 resigns after three, and so does replica 2. Replica 1 has seen
//! both of them wait for four seconds, so it would resign only after seven. It keeps the leadership until it has
//! forgotten their waits, and then gives them another try.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use crate::raft::types::RaftId;

/// A read that waits longer than this hangs. Network volumes stall for a second or two now and then. The frontends retry
/// a trade for ten seconds, which leaves time for an election.
pub(crate) const READ_WAIT_MAX: Duration = Duration::from_secs(3);
/// A shorter wait is not a stall, and is not remembered.
const STALL_MIN: Duration = Duration::from_secs(1);
/// A replica's stall is forgotten when neither its disk nor the leader's has stalled for this long.
const FORGET_AFTER: Duration = Duration::from_secs(5);
/// It is forgotten after this long even if the leader still stalls, whose disk may by now be the only sick one.
const REMEMBER_MAX: Duration = Duration::from_secs(20);
/// A leader whose disk has hung is not preferred again for this long. As a follower it reads too little to show whether
/// its disk has recovered, and each attempt would hold up reads again.
const AVOID_FOR: Duration = Duration::from_secs(600);

/// What a replica has recently seen of the voters' disks. It is kept across terms.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    /// For how long each disk is keeping something waiting now.
    waits: BTreeMap<RaftId, Duration>,
    recent: BTreeMap<RaftId, Stall>,
    avoided_until: BTreeMap<RaftId, Instant>,
}

#[derive(Debug)]
struct Stall {
    longest: Duration,
    seen_at: Instant,
    forget_at: Instant,
    /// Whether the replica was the leader during a part of it.
    has_led: bool,
}

impl Stalls {
    /// Records the current `waits` of the voters, including this replica. Call it several times a second, in every role.
    pub(crate) fn observe(&mut self, waits: BTreeMap<RaftId, Duration>, leader: Option<RaftId>, now: Instant) {
        self.recent.retain(|_, stall| now < stall.forget_at.min(stall.seen_at + REMEMBER_MAX));
        self.avoided_until.retain(|_, until| now < *until);
        let forget_at = now + FORGET_AFTER;
        for (&id, &wait) in waits.iter().filter(|(_, wait)| **wait >= STALL_MIN) {
            let longest = self.longest(id).max(wait);
            let has_led = Some(id) == leader || self.recent.get(&id).is_some_and(|stall| stall.has_led);
            self.recent.insert(id, Stall { longest, seen_at: now, forget_at, has_led });
            if has_led && longest > READ_WAIT_MAX {
                self.avoided_until.insert(id, now + AVOID_FOR);
            }
            // A former leader stops waiting because nobody reads from it. While its successor stalls too, that does not
            // show that its disk has recovered.
            if Some(id) == leader {
                self.recent.values_mut().for_each(|stall| stall.forget_at = forget_at);
            }
        }
        self.waits = waits;
    }

    /// Whether `leader` should resign for `follower`. False if the follower's disk is unknown.
    pub(crate) fn would_do_better(&self, follower: RaftId, leader: RaftId) -> bool {
        let Some((own, theirs)) = self.waits.get(&leader).zip(self.waits.get(&follower)) else { return false };
        *own > self.longest(follower).max(*theirs) + READ_WAIT_MAX
    }

    /// Whether the disk of `id` has hung recently. A transfer that is merely preferred would soon be undone.
    pub(crate) fn has_hung(&self, id: RaftId) -> bool {
        self.longest(id) > READ_WAIT_MAX || self.avoided_until.contains_key(&id)
    }

    fn longest(&self, id: RaftId) -> Duration {
        self.recent.get(&id).map_or(Duration::ZERO, |stall| stall.longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When a read that the replica starts in this millisecond returns.
    type Disks = fn(u64, u64) -> u64;

    /// The second in which the leadership moves, and the new leader.
    type Move = (u64, u64);

    const NEVER: u64 = u64::MAX;

    /// Runs a cluster for a minute, in which the leader always has a read to do. The highest id leads first.
    fn moves(voters: u64, followers_read: bool, returns_at: Disks) -> Vec<Move> {
        let start = Instant::now();
        let ids: Vec<RaftId> = (1..=voters).map(RaftId::initial).collect();
        let mut leader = RaftId::initial(voters);
        let mut reading_since = BTreeMap::new();
        let mut stalls = Stalls::default();
        let mut moves = Vec::new();
        for ms in (0..60_000).step_by(100) {
            reading_since.retain(|id: &RaftId, since| returns_at(id.replica, *since) > ms);
            for id in ids.iter().filter(|id| followers_read || **id == leader) {
                reading_since.entry(*id).or_insert(ms);
            }
            let wait = |id: &RaftId| Duration::from_millis(reading_since.get(id).map_or(0, |since| ms - since));
            let waits = ids.iter().map(|id| (*id, wait(id))).collect();
            stalls.observe(waits, Some(leader), start + Duration::from_millis(ms));
            let fit = ids.iter().filter(|id| **id != leader && wait(id) <= READ_WAIT_MAX);
            if let Some(&successor) = fit.filter(|id| stalls.would_do_better(**id, leader)).max() {
                leader = successor;
                moves.push((ms / 1_000, leader.replica));
            }
        }
        moves
    }

    #[test]
    fn the_leadership_moves_only_where_it_may_help() {
        let table: &[(&str, u64, bool, Disks, &[Move])] = &[
            ("all reads take half a second", 3, false, |_, at| at + 500, &[]),
            ("all disks stall for two seconds, again and again", 3, false, |_, at| at + 2_000, &[]),
            ("the leader's reads hang", 3, false, |id, at| if id == 3 { NEVER } else { at }, &[(3, 2)]),
            ("the same, while all apply", 3, true, |id, at| if id == 3 { NEVER } else { at }, &[(3, 2)]),
            ("two disks hang", 3, false, |id, at| if id > 1 { NEVER } else { at }, &[(3, 2), (6, 1)]),
            ("two disks hang, while all apply", 3, true, |id, at| if id > 1 { NEVER } else { at }, &[(3, 1)]),
            ("all disks hang, while all apply", 3, true, |_, _| NEVER, &[]),
            ("all disks hang, and only the leader reads", 3, false, |_, _| NEVER, &[(3, 2), (6, 1)]),
            (
                "all reads take four seconds",
                3,
                false,
                |_, at| at + 4_000,
                &[(3, 2), (6, 1), (25, 3), (28, 2), (47, 1), (51, 3)],
            ),
            ("the same, while all apply", 3, true, |_, at| at + 4_000, &[]),
            ("all reads take twenty seconds", 3, false, |_, at| at + 20_000, &[(3, 2), (6, 1), (39, 3), (43, 2)]),
            ("five disks hang, and only the leader reads", 5, false, |_, _| NEVER, &[(3, 4), (6, 3), (9, 2), (12, 1)]),
            (
                "all disks hang for ten seconds, and the leader's stays slow",
                3,
                true,
                |id, at| if id == 3 && at >= 10_000 { at + 5_000 } else { at.max(10_000) },
                &[(29, 2)],
            ),
            (
                "the leader's reads hang again right after a long common stall",
                3,
                true,
                |id, at| if id == 3 && at >= 31_000 { NEVER } else { at.max(30_000) },
                &[(49, 2)],
            ),
            (
                "all disks hang for ten seconds, and the leader's does not recover",
                3,
                true,
                |id, at| if id == 3 { NEVER } else { at.max(10_000) },
                &[(13, 2)],
            ),
            (
                "the leader's reads hang a while after a common stall",
                3,
                true,
                |id, at| if id == 3 && at >= 20_000 { NEVER } else { at.max(10_000) },
                &[(23, 2)],
            ),
        ];
        for &(situation, voters, followers_read, disks, expected) in table {
            assert_eq!(moves(voters, followers_read, disks), expected, "{situation}");
        }
    }

    #[test]
    fn a_silent_follower_is_no_successor() {
        let [leader, follower] = [3, 2].map(RaftId::initial);
        let mut stalls = Stalls::default();
        stalls.observe([(leader, 2 * READ_WAIT_MAX)].into(), Some(leader), Instant::now());
        assert!(!stalls.would_do_better(follower, leader));
    }

    #[test]
    fn a_hang_is_held_against_a_leader_for_long_and_against_a_follower_briefly() {
        let [leader, follower, successor] = [3, 2, 1].map(RaftId::initial);
        let start = Instant::now();
        let mut stalls = Stalls::default();
        let mut observe = |after, wait, leads| {
            stalls.observe([(leader, wait), (follower, wait)].into(), Some(leads), start + after);
            [leader, follower].map(|id| stalls.has_hung(id))
        };
        assert_eq!(observe(Duration::ZERO, READ_WAIT_MAX, leader), [false, false]);
        // The report that it has hung arrives after its resignation.
        assert_eq!(observe(Duration::ZERO, 2 * READ_WAIT_MAX, successor), [true, true]);
        assert_eq!(observe(FORGET_AFTER, Duration::ZERO, successor), [true, false]);
        assert_eq!(observe(AVOID_FOR, Duration::ZERO, successor), [false, false]);
    }

    #[test]
    fn a_follower_that_keeps_stalling_a_little_neither_looks_idle_nor_prolongs_the_stall_of_another() {
        let [leader, follower, other] = [3, 2, 1].map(RaftId::initial);
        let start = Instant::now();
        let mut stalls = Stalls::default();
        let brief = STALL_MIN / 2;
        stalls.observe([(leader, READ_WAIT_MAX + brief), (follower, brief)].into(), Some(leader), start);
        assert!(!stalls.would_do_better(follower, leader));

        stalls.observe([(leader, READ_WAIT_MAX + brief), (follower, Duration::ZERO)].into(), Some(leader), start);
        assert!(stalls.would_do_better(follower, leader), "a brief wait is not remembered");

        stalls.observe([(other, 2 * READ_WAIT_MAX)].into(), Some(leader), start);
        stalls.observe([(follower, STALL_MIN)].into(), Some(leader), start + FORGET_AFTER / 2);
        stalls.observe(
            [(leader, READ_WAIT_MAX + brief), (follower, Duration::ZERO)].into(),
            None,
            start + FORGET_AFTER,
        );
        assert!(!stalls.has_hung(other) && !stalls.would_do_better(follower, leader));
    }
}
