//! Finds the periods in which no leader accepted trades.
//!
//! An outage ends when a leader records that it is ready, or that it has its majority again. Its beginning is harder to
//! find. Usually the leader or its followers record it. But a follower that restarts or loses its majority proves
//! nothing, because the others may be trading without it. Such an outage is only *suspected*, and any later sign that the
//! leader was working dismisses it.

use std::collections::BTreeSet;

use super::Pause;
use crate::{
    ReplicaId,
    status::{
        events::{EventDetails, RaftEvent, TRANSFER_TO_STOP},
        failover::{Action, Step},
    },
};

/// A period in which no leader accepted trades. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone)]
pub(super) struct Outage {
    /// The leader before it.
    pub(super) leader: ReplicaId,
    /// The time of its first record.
    pub(super) noticed: u64,
    pub(super) pause: Pause,
    /// The winner and the term of the election that ended it.
    pub(super) successor: Option<(ReplicaId, u64)>,
    /// Why the leader handed over, if it began that way.
    pub(super) transfer_reason: Option<String>,
    /// Whether the leader, or a follower without one, could not reach a majority.
    pub(super) has_lost_majority: bool,
    is_only_suspected: bool,
}

impl Outage {
    /// How long before or after this outage `time` is; zero if it is during it.
    pub(super) fn distance_ms(&self, time: u64) -> u64 {
        self.noticed.saturating_sub(time).max(self.pause.to.map_or(0, |to| time.saturating_sub(to)))
    }

    /// Whether `step` is the return of the quorum that ended this outage.
    pub(super) fn ends_with(&self, step: &Step) -> bool {
        step.action == Action::QuorumBack && self.distance_ms(step.at as u64) <= super::NOTICE_MS_MAX
    }
}

/// What the events so far say about the newest leader that has accepted trades.
#[derive(Debug)]
struct Tenure {
    leader: ReplicaId,
    term: u64,
    /// The followers that have been absent, and so cannot tell whether it works.
    missed: BTreeSet<ReplicaId>,
    /// The followers that have shut down, and have not caught up since.
    stopped: BTreeSet<ReplicaId>,
    /// Whether `bazaar cluster isolate` has cut it off.
    is_isolated: bool,
    open: Option<Outage>,
}

/// Returns all outages, oldest first. `events` are sorted by time. `has_leader` says whether one accepts trades now.
pub(super) fn all(events: &[(ReplicaId, &RaftEvent)], has_leader: bool) -> Vec<Outage> {
    let elected = events.iter().filter(|(_, event)| event.is_election());
    let recorded_terms: BTreeSet<u64> = elected.map(|(_, event)| event.term).collect();
    let mut all = Vec::new();
    let mut tenure: Option<Tenure> = None;
    let mut previous_ms = 0;
    for &(author, event) in events {
        let new_leader = match event.details {
            EventDetails::Ready => Some(author),
            // The events of that leader are missing.
            EventDetails::LeaderChanged { leader } | EventDetails::SteppedDown { successor: leader } => {
                leader.filter(|_| {
                    !recorded_terms.contains(&event.term) && tenure.as_ref().is_none_or(|it| it.term < event.term)
                })
            }
            _ => None,
        };
        match (new_leader, &mut tenure) {
            (Some(_), Some(newer)) if newer.term > event.term => {}
            (Some(leader), old) => {
                if let Some(old) = old {
                    let successor = (old.term < event.term).then_some((leader, event.term));
                    all.extend(old.end(event.unix_ms).map(|outage| Outage { successor, ..outage }));
                }
                *old = Some(Tenure {
                    leader,
                    term: event.term,
                    missed: BTreeSet::new(),
                    stopped: BTreeSet::new(),
                    is_isolated: false,
                    open: None,
                });
            }
            (None, Some(tenure)) => all.extend(tenure.take(author, event, previous_ms)),
            (None, None) => {}
        }
        // A replica records a repair before its start, which is no sign that the cluster was working.
        if !matches!(event.details, EventDetails::SetAside { .. }) {
            previous_ms = event.unix_ms;
        }
    }
    all.extend(tenure.and_then(|tenure| tenure.open).filter(|_| !has_leader));
    all
}

impl Tenure {
    /// Takes an event that names no new leader. `previous_ms` is the time of the one before it. Returns the outage that it
    /// ends.
    fn take(&mut self, author: ReplicaId, event: &RaftEvent, previous_ms: u64) -> Option<Outage> {
        use EventDetails::*;
        let at = event.unix_ms;
        let is_leader = author == self.leader;
        let is_in_term = event.term == self.term;
        let is_witness = is_leader || !self.missed.contains(&author);
        match &event.details {
            Started { .. } | Resumed => {
                let last_entry_unix_ms =
                    if let Started { last_entry_unix_ms, .. } = event.details { last_entry_unix_ms } else { None };
                self.missed.insert(author);
                let is_first_record = self.open.is_none();
                let outage = self.suspect(at);
                outage.is_only_suspected &= !is_leader;
                if is_first_record {
                    outage.pause = Pause { from: previous_ms, was_noticed: false, to: None };
                }
                // Each entry from before the first restart shows that the cluster was still working.
                if !outage.pause.was_noticed {
                    let worked = last_entry_unix_ms.filter(|time| *time < outage.noticed);
                    outage.pause.from = outage.pause.from.max(worked.unwrap_or(0));
                }
            }
            StoodForElection if event.term > self.term => _ = self.begin(at),
            LeaderLost { .. } if is_in_term => _ = self.begin(at),
            Stopping | SteppedDown { .. } if is_leader => _ = self.begin(at),
            _ if !is_in_term => {}
            Transferring { reason, .. } if is_leader => self.begin(at).transfer_reason = Some(reason.clone()),
            // The leader goes on, unless it is shutting down or has no majority.
            TransferFailed { .. } if is_leader => {
                let goes_on = |reason: &String| reason != TRANSFER_TO_STOP;
                self.open.take_if(|it| it.transfer_reason.as_ref().is_some_and(goes_on) && !it.has_lost_majority);
            }
            QuorumLost if is_leader => self.begin(at).has_lost_majority = true,
            QuorumBack if is_leader => return self.end(at),
            QuorumLost if is_witness => {
                // The follower that lost its majority earlier was cut off, because this one still had a leader then.
                self.open.take_if(|it| it.is_only_suspected && it.has_lost_majority && it.pause.was_noticed);
                self.missed.insert(author);
                self.suspect(at).has_lost_majority = true;
            }
            // If the leader's events are missing, this is all that shows a stop of the whole cluster.
            Stopping => {
                self.stopped.insert(author);
                if self.stopped.len() > 1 {
                    self.suspect(at);
                }
            }
            Isolated if is_leader => {
                self.is_isolated = true;
                self.suspect(at);
            }
            Isolated => _ = self.missed.insert(author),
            FollowerLost { replica, .. } if is_leader => {
                self.missed.insert(*replica);
                // A leader that is cut off misses its followers too.
                if !self.is_isolated {
                    self.dismiss();
                }
            }
            FollowerBack { replica, .. } if is_leader => {
                self.missed.remove(replica);
                self.dismiss();
            }
            CaughtUp { .. } => {
                self.missed.remove(&author);
                self.stopped.remove(&author);
                self.is_isolated &= !is_leader;
                self.dismiss();
                // A leader that was paused records neither the loss of its majority nor its return.
                if self.open.as_ref().is_some_and(|it| it.has_lost_majority || !it.pause.was_noticed) {
                    return self.end(at);
                }
            }
            _ => {}
        }
        None
    }

    /// Returns the open outage. If there is none, one is suspected from this time on.
    fn suspect(&mut self, at: u64) -> &mut Outage {
        self.open.get_or_insert(Outage {
            leader: self.leader,
            noticed: at,
            pause: Pause { from: at, was_noticed: true, to: None },
            successor: None,
            transfer_reason: None,
            has_lost_majority: false,
            is_only_suspected: true,
        })
    }

    /// Like [`Self::suspect`], for an event that leaves no doubt.
    fn begin(&mut self, at: u64) -> &mut Outage {
        let outage = self.suspect(at);
        outage.is_only_suspected = false;
        outage
    }

    /// Forgets a suspected outage, because the leader is evidently working.
    fn dismiss(&mut self) {
        self.open.take_if(|outage| outage.is_only_suspected);
    }

    fn end(&mut self, at: u64) -> Option<Outage> {
        self.open.take().map(|outage| Outage { pause: Pause { to: Some(at), ..outage.pause }, ..outage })
    }
}
