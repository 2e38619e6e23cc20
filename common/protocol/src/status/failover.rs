//! How long a failover interrupts trading, and which steps take the time.

use serde::{Deserialize, Serialize};

use crate::status::events::RaftEvent;

/// Milliseconds since 1970, with fractions.
pub type UnixMs = f64;

/// When the steps of a failover happened, according to the new leader.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Milestones {
    /// When the new leader stood for election.
    pub stood: Option<UnixMs>,
    /// When the new leader won the election.
    pub elected: Option<UnixMs>,
    /// When the new leader had applied an entry of its own term, and began to accept trades.
    pub ready: Option<UnixMs>,
}

/// The time during a failover in which no trade was answered, and its four steps, in milliseconds. A step is `None` if
/// the new leader's events do not show its start or its end.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Gap {
    /// From the last response before the failover to the first one after it.
    pub total_ms: f64,
    /// From the last response until a replica stood for election.
    pub detect_ms: Option<f64>,
    /// From the candidacy until the replica was elected.
    pub elect_ms: Option<f64>,
    /// From the election until the new leader had committed an entry of its own term.
    pub first_commit_ms: Option<f64>,
    /// From that commit until a trade was answered.
    pub re_route_ms: Option<f64>,
}

impl Milestones {
    /// The first milestones at or after `since`, from the events of the new leader.
    pub fn since(since: UnixMs, events: &[RaftEvent]) -> Self {
        // Event times are rounded down to milliseconds, so an event can appear to precede its cause. The search
        // therefore begins 1 ms before `since`.
        let first = |is_wanted: fn(&RaftEvent) -> bool| {
            let mut found = events.iter().filter(|event| is_wanted(event)).map(|event| event.unix_ms as UnixMs);
            found.find(|at| *at >= since - 1.0)
        };
        Self {
            stood: first(RaftEvent::is_candidacy),
            elected: first(RaftEvent::is_election),
            ready: first(RaftEvent::is_readiness),
        }
    }
}

/// Divides the interruption from `begin` to `end` into its steps. Ignores milestones outside of the interruption.
pub fn split((begin, end): (UnixMs, UnixMs), milestones: Milestones) -> Gap {
    // Event times are rounded down to milliseconds, so a milestone may lie up to 1 ms before `begin`.
    let within = |at: Option<f64>| at.filter(|at| (begin - 1.0..=end).contains(at));
    let between = |from: Option<f64>, to: Option<f64>| Some((to? - from?).max(0.0));
    let [stood, elected, ready] = [milestones.stood, milestones.elected, milestones.ready].map(within);
    Gap {
        total_ms: end - begin,
        detect_ms: between(Some(begin), stood),
        elect_ms: between(stood, elected),
        first_commit_ms: between(elected, ready),
        re_route_ms: between(ready, Some(end)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::events::EventDetails;

    #[test]
    fn the_milestones_of_an_earlier_failover_do_not_count() {
        let events = [
            RaftEvent::new(40, 2, EventDetails::Elected),
            RaftEvent::new(100, 2, EventDetails::LeaderLost { leader: 1, exited: true }),
            RaftEvent::new(104, 3, EventDetails::Elected),
            RaftEvent::new(106, 3, EventDetails::Ready),
        ];
        let found = Milestones::since(100.4, &events);
        assert_eq!(found, Milestones { stood: Some(100.0), elected: Some(104.0), ready: Some(106.0) });
    }

    #[test]
    fn an_interruption_is_split_at_its_milestones() {
        let milestones = Milestones { stood: Some(104.0), elected: Some(110.0), ready: Some(113.0) };
        let gap = split((100.0, 120.0), milestones);
        let parts = [gap.detect_ms, gap.elect_ms, gap.first_commit_ms, gap.re_route_ms];
        assert_eq!((gap.total_ms, parts), (20.0, [Some(4.0), Some(6.0), Some(3.0), Some(7.0)]));
    }

    #[test]
    fn a_milestone_outside_the_interruption_belongs_to_another_failover() {
        let gap = split((100.0, 120.0), Milestones { stood: Some(40.0), elected: Some(130.0), ready: None });
        assert_eq!((gap.detect_ms, gap.elect_ms, gap.re_route_ms), (None, None, None));
    }
}
