//! Tracks a link's liveness and round-trip time from its pings. Does no I/O.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

pub(super) const PING_EVERY: Duration = Duration::from_millis(200);
/// A link is silent if no byte has arrived while this many pings were sent. TCP retransmits a single lost packet
/// sooner. We count pings instead of time, so that a local process pause is not blamed on the peer.
const SILENT_PINGS: u32 = 4;
/// A link that goes silent twice within this time is unstable.
const UNSTABLE_WINDOW: Duration = Duration::from_secs(15);
/// A link closes after receiving nothing for this long. TLS delivers records of 16 KiB, which take two seconds at 64
/// kbit/s.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The round trip is the shortest of this many recent samples, so that a load spike is not mistaken for distance.
const ROUND_TRIP_SAMPLES: usize = 6;

/// The liveness of one link: when bytes last arrived, and how long the recent pings took.
#[derive(Debug)]
pub(super) struct Pulse {
    heard_at: Instant,
    pings_since_heard: u32,
    /// The last two times the link went silent.
    fell_silent: [Option<Instant>; 2],
    round_trips: VecDeque<(Instant, Duration)>,
    pub(super) partly_received_at: Option<Instant>,
    pub(super) partly_received_bytes: usize,
}

impl Pulse {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            heard_at: now,
            pings_since_heard: 0,
            fell_silent: [None; 2],
            round_trips: VecDeque::new(),
            partly_received_at: None,
            partly_received_bytes: 0,
        }
    }

    /// Records that bytes have arrived.
    pub(super) fn heard(&mut self, now: Instant) {
        self.heard_at = now;
        self.pings_since_heard = 0;
    }

    /// Records that a ping is being sent, and notes the time if the link now counts as silent.
    pub(super) fn pinged(&mut self, now: Instant) {
        self.pings_since_heard += 1;
        if self.pings_since_heard == SILENT_PINGS {
            self.fell_silent = [Some(now), self.fell_silent[0]];
        }
    }

    /// Records the round trip of a ping that has just returned, and forgets old samples.
    pub(super) fn measured(&mut self, round_trip: Duration) {
        // Evict samples by age, not just by count. A congested link delivers few pongs, so the short round trips from
        // before the congestion would otherwise stay for many seconds.
        let now = self.heard_at;
        self.round_trips.retain(|(at, _)| now - *at < PING_EVERY * ROUND_TRIP_SAMPLES as u32);
        self.round_trips.push_front((now, round_trip));
        self.round_trips.truncate(ROUND_TRIP_SAMPLES);
    }

    /// The shortest of the recent round trips, or `None` before the first ping has returned.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.round_trips.iter().map(|(_, round_trip)| *round_trip).min()
    }

    /// Whether nothing has arrived while the last `SILENT_PINGS` pings were sent.
    pub(super) fn is_silent(&self) -> bool {
        self.pings_since_heard >= SILENT_PINGS
    }

    /// Whether nothing has arrived since the last ping was sent.
    pub(super) fn is_awaited(&self) -> bool {
        self.pings_since_heard > 0
    }

    /// Whether the link has gone silent twice within [`UNSTABLE_WINDOW`].
    pub(super) fn is_unstable(&self, now: Instant) -> bool {
        // Index 1 holds the earlier of the last two times the link went silent.
        self.fell_silent[1].is_some_and(|at| now - at < UNSTABLE_WINDOW)
    }

    /// Whether nothing has arrived for so long that the link must close.
    pub(super) fn is_dead(&self, now: Instant) -> bool {
        now - self.heard_at > SILENCE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fall_silent(pulse: &mut Pulse, now: Instant) {
        for _ in 0..SILENT_PINGS {
            assert!(!pulse.is_silent());
            pulse.pinged(now);
        }
        assert!(pulse.is_silent());
    }

    #[test]
    fn only_repeated_silence_makes_a_link_unstable() {
        let start = Instant::now();
        let mut pulse = Pulse::new(start);
        fall_silent(&mut pulse, start);
        pulse.pinged(start);
        assert!(!pulse.is_unstable(start));
        pulse.heard(start);
        fall_silent(&mut pulse, start);
        assert!(pulse.is_unstable(start));
        assert!(pulse.is_unstable(start + UNSTABLE_WINDOW - Duration::from_millis(1)));
        assert!(!pulse.is_unstable(start + UNSTABLE_WINDOW));
    }

    #[test]
    fn one_late_pong_after_a_long_gap_is_the_round_trip() {
        let start = Instant::now();
        let mut pulse = Pulse::new(start);
        pulse.measured(Duration::from_millis(1));
        pulse.heard(start + Duration::from_secs(2));
        pulse.measured(Duration::from_millis(1_800));
        assert_eq!(pulse.round_trip(), Some(Duration::from_millis(1_800)));
    }

    #[test]
    fn the_round_trip_ignores_a_busy_moment_and_follows_a_persistent_change() {
        let start = Instant::now();
        let mut pulse = Pulse::new(start);
        let millis = Duration::from_millis;
        pulse.measured(millis(1));
        for ping in 1..ROUND_TRIP_SAMPLES as u32 {
            pulse.heard(start + PING_EVERY * ping);
            pulse.measured(millis(80));
            assert_eq!(pulse.round_trip(), Some(millis(1)));
        }
        pulse.measured(millis(80));
        assert_eq!(pulse.round_trip(), Some(millis(80)));
    }

    #[test]
    fn a_link_is_dead_after_more_than_three_seconds_without_a_byte() {
        let start = Instant::now();
        let mut pulse = Pulse::new(start);
        pulse.heard(start + Duration::from_secs(1));
        assert_eq!([4_000, 4_001].map(|millis| pulse.is_dead(start + Duration::from_millis(millis))), [false, true]);
    }
}
