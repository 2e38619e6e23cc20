//! Reconstructs failovers from the events of the replicas and the observations of this frontend.

use bazaar_protocol::{
    ReplicaId,
    status::{
        events::{EventDetails, RaftEvent},
        failover::UnixMs,
    },
};

use super::model::ReplicaState;

/// Number of failovers shown.
pub(crate) const FAILOVERS_MAX: usize = 5;
/// Number of events shown.
pub(crate) const EVENTS_MAX: usize = 30;
/// The maximum number of votes that are shown for one failover. The same limit applies to overwrites of a log.
const STEPS_OF_A_KIND_MAX: usize = 10;
/// How long after an election the old leader may still have answered this frontend. A leader that is cut off from the
/// other replicas keeps answering until the frontend hears of the new one.
const CONTACT_AFTER_ELECTION_MS: f64 = 1_000.0;
/// An event that is more than this long before an election does not count as its cause.
const CAUSE_BEFORE_MS: f64 = 60_000.0;

/// An outage as this frontend observed it. The fields correspond to those of the gateway's `Outage`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct ObservedOutage {
    pub(crate) lost: ReplicaId,
    pub(crate) last_contact: UnixMs,
    pub(crate) noticed: UnixMs,
    pub(crate) found: Option<UnixMs>,
    pub(crate) first_answer: Option<UnixMs>,
    /// Start and end of the time in which trades waited and none was answered.
    pub(crate) gap: Option<(UnixMs, UnixMs)>,
    pub(crate) resent: u64,
    pub(crate) replayed: u64,
    pub(crate) expired: u64,
    /// The newest order that was answered before the outage.
    pub(crate) newest_order: u64,
}

/// One change of the leader, with the steps that led to it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Failover {
    pub(crate) term: u64,
    pub(crate) leader: ReplicaId,
    /// Why the leader was replaced, as reported by a replica.
    pub(crate) cause: Option<String>,
    /// When a replica reported the cause.
    pub(crate) suspected: Option<UnixMs>,
    /// When the new leader started the election.
    pub(crate) voted: Option<UnixMs>,
    pub(crate) elected: UnixMs,
    /// The answers of the other replicas to candidates, oldest first.
    pub(crate) votes: Vec<(UnixMs, String)>,
    /// The entries that replicas have lost in the new term, and the snapshots that they have installed, oldest first.
    pub(crate) overwrites: Vec<(UnixMs, String)>,
    /// When the first entry of the new term was applied.
    pub(crate) first_commit: Option<UnixMs>,
    /// `None` if this frontend was not running or did not use the old leader.
    pub(crate) outage: Option<ObservedOutage>,
    /// The number of orders that were answered before the failover and are missing now. `None` if it is not certain.
    pub(crate) lost: Option<u64>,
}

/// What the replicas currently report about their orders. It shows whether a failover has lost any.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Orders {
    /// The number of orders on the leader.
    pub(crate) held: Option<u64>,
    /// The order number up to which the replicas agree. `None` if they do not agree.
    pub(crate) agreed: Option<u64>,
}

/// The events of all replicas, newest first.
pub(crate) fn events(replicas: &[ReplicaState]) -> Vec<(ReplicaId, RaftEvent)> {
    let of = |replica: &ReplicaState| {
        let id = replica.id;
        // Take each replica's events newest first, because the sort below keeps the order of events that have the same
        // millisecond.
        replica
            .events()
            .iter()
            .rev()
            .map(move |event| (id, RaftEvent { what: sentence(event), ..event.clone() }))
            .collect()
    };
    let mut all: Vec<(ReplicaId, RaftEvent)> = replicas.iter().flat_map::<Vec<_>, _>(of).collect();
    all.sort_by_key(|(id, event)| (std::cmp::Reverse(event.unix_ms), *id));
    all
}

/// The event as a sentence, without reasons that can contain internal addresses.
fn sentence(event: &RaftEvent) -> String {
    match &event.details {
        EventDetails::FollowerLost { replica, .. } => format!("replica {replica} does not respond"),
        EventDetails::NoLeader { .. } => "has no leader".into(),
        EventDetails::TransferFailed { .. } => "leadership transfer failed".into(),
        EventDetails::SnapshotRefused { by, .. } => format!("replica {by} refused a snapshot"),
        EventDetails::Other => "an event of another version".into(),
        _ => event.what.clone(),
    }
}

/// Returns the last failovers, newest first; `events` must be in that order too. An election counts as a failover only
/// if it has a known cause or this frontend saw an outage, which leaves out the first election of a new cluster.
pub(crate) fn failovers(
    events: &[(ReplicaId, RaftEvent)],
    outages: &[ObservedOutage],
    orders: Orders,
) -> Vec<Failover> {
    let elections = events.iter().filter(|(_, event)| event.is_election());
    let elections = elections.map(|(leader, election)| failover(*leader, election, events, outages, orders));
    elections.filter(|election| election.cause.is_some() || election.outage.is_some()).take(FAILOVERS_MAX).collect()
}

/// Collects what belongs to the `election` of `leader`: its cause, the votes, the overwritten entries, and the outage
/// that this frontend saw.
fn failover(
    leader: ReplicaId,
    election: &RaftEvent,
    events: &[(ReplicaId, RaftEvent)],
    outages: &[ObservedOutage],
    orders: Orders,
) -> Failover {
    let elected = election.unix_ms as UnixMs;
    // `before` selects the events of earlier terms that happened shortly before this election.
    let before = |event: &&(ReplicaId, RaftEvent)| {
        let at = event.1.unix_ms as UnixMs;
        event.1.term < election.term && at <= elected && elected - at <= CAUSE_BEFORE_MS
    };
    // Events before the previous election belong to an earlier failover.
    let older = events.iter().filter(before).take_while(|(_, event)| !event.is_election());
    // The events are sorted newest first, so `last` finds the earliest cause.
    let cause = older.filter(|(_, event)| event.is_cause()).last();
    // This finds the time of an event that the new leader has reported in its new term.
    let first_of_leader = |is_wanted: fn(&RaftEvent) -> bool| {
        let found = events.iter().find(|(id, event)| *id == leader && event.term == election.term && is_wanted(event));
        found.map(|(_, event)| event.unix_ms as UnixMs)
    };
    let steps = |is_step: &dyn Fn(&RaftEvent) -> bool| {
        let found = events.iter().rev().filter(|(_, event)| is_step(event)).take(STEPS_OF_A_KIND_MAX);
        found.map(|(id, event)| (event.unix_ms as UnixMs, format!("replica {id} {}", event.what))).collect()
    };
    // Elections that have failed since the last leader belong to this failover.
    let earlier_terms = events.iter().filter(|(_, event)| event.is_election()).map(|(_, event)| event.term);
    let previous_term = earlier_terms.filter(|term| *term < election.term).max().unwrap_or(0);
    let is_vote = |event: &RaftEvent| match event.details {
        EventDetails::Voted { term, .. } | EventDetails::VoteRefused { term, .. } => {
            (previous_term + 1..=election.term).contains(&term)
                && (elected - event.unix_ms as UnixMs).abs() <= CAUSE_BEFORE_MS
        }
        _ => false,
    };
    let granted = EventDetails::Voted { candidate: leader, term: election.term, is_pre_vote: false };
    let first_vote = events.iter().rfind(|(_, event)| event.details == granted).map(|(_, it)| it.unix_ms as UnixMs);
    let is_overwrite = |event: &RaftEvent| {
        event.term == election.term
            && matches!(event.details, EventDetails::Truncated { .. } | EventDetails::SnapshotInstalled { .. })
    };
    let outage = outages.iter().find(|outage| is_during(outage, leader, elected)).copied();
    Failover {
        term: election.term,
        leader,
        cause: cause.map(|(_, event)| event.what.clone()),
        suspected: cause.map(|(_, event)| event.unix_ms as UnixMs),
        // A candidate records its candidacy only after storing it on disk, which can be after it has received the first
        // vote. So we take the earlier of the two times.
        voted: first_of_leader(RaftEvent::is_candidacy).map(|at| first_vote.map_or(at, |vote| at.min(vote))),
        elected,
        votes: steps(&is_vote),
        overwrites: steps(&is_overwrite),
        first_commit: first_of_leader(RaftEvent::is_readiness),
        outage,
        lost: outage.and_then(|outage| lost(outage.newest_order, orders)),
    }
}

/// Whether an election happened between the loss of the old leader and the discovery of the new one.
fn is_during(outage: &ObservedOutage, leader: ReplicaId, elected: UnixMs) -> bool {
    // The election may seem to come before the last contact with the old leader. If the same replica was elected again,
    // that is only rounding to milliseconds. Otherwise the old leader may have kept answering for a while.
    let margin_ms = if leader == outage.lost { 1.0 } else { CONTACT_AFTER_ELECTION_MS };
    elected >= outage.last_contact - margin_ms && outage.found.is_none_or(|found| elected <= found)
}

/// Returns how many acknowledged orders a failover has lost. `newest` is the highest order number that was answered
/// before it. Order numbers have no gaps, so comparing numbers is enough. Returns `None` while the replicas do not yet
/// agree on all orders up to `newest`.
fn lost(newest: u64, orders: Orders) -> Option<u64> {
    let held = orders.held?;
    let agreed = orders.agreed?;
    if held < newest {
        // The new leader has fewer orders than were acknowledged, which Raft must never allow.
        Some(newest - held)
    } else if agreed >= newest {
        Some(0)
    } else {
        // A follower is still catching up, so the digests do not cover all acknowledged orders yet.
        None
    }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::status::events::EventDetails;

    use super::*;

    fn event(id: ReplicaId, unix_ms: u64, term: u64, details: EventDetails) -> (ReplicaId, RaftEvent) {
        (id, RaftEvent::new(unix_ms, term, details))
    }

    /// Two elections, newest event first.
    fn story() -> Vec<(ReplicaId, RaftEvent)> {
        vec![
            event(2, 1_048, 8, EventDetails::Ready),
            event(1, 1_041, 8, EventDetails::LeaderChanged { leader: Some(2) }),
            event(2, 1_040, 8, EventDetails::Elected),
            event(2, 1_037, 8, EventDetails::StoodForElection),
            event(2, 1_035, 7, EventDetails::LeaderLost { leader: 3, exited: true }),
            event(3, 110, 7, EventDetails::Ready),
            event(3, 100, 7, EventDetails::Elected),
            event(1, 90, 6, EventDetails::LeaderLost { leader: 1, exited: false }),
        ]
    }

    fn outage() -> ObservedOutage {
        ObservedOutage {
            lost: 3,
            last_contact: 1_029.5,
            noticed: 1_031.0,
            found: Some(1_050.0),
            first_answer: Some(1_053.5),
            gap: Some((1_029.5, 1_053.5)),
            resent: 12,
            replayed: 2,
            expired: 0,
            newest_order: 500,
        }
    }

    const AGREED: Orders = Orders { held: Some(510), agreed: Some(505) };

    #[test]
    fn a_failover_is_measured_from_the_last_response_to_the_first() {
        let found = failovers(&story(), &[outage()], AGREED);
        assert_eq!(found.iter().map(|one| (one.term, one.leader)).collect::<Vec<_>>(), [(8, 2), (7, 3)]);
        let newest = &found[0];
        assert_eq!(
            (newest.suspected, newest.voted, newest.first_commit),
            (Some(1_035.0), Some(1_037.0), Some(1_048.0))
        );
        assert_eq!(newest.outage, Some(outage()));
        assert_eq!(newest.cause.as_ref(), Some(&story()[4].1.what));
        assert_eq!(newest.lost, Some(0));
        assert_eq!((found[1].outage, found[1].lost, found[1].suspected), (None, None, Some(90.0)));
    }

    #[test]
    fn a_failover_has_its_votes_and_the_entries_that_it_overwrote() {
        let mut events = story();
        events.insert(0, event(3, 9_000, 8, EventDetails::Truncated { first: 41, last: 41 }));
        events.insert(4, event(1, 1_039, 8, EventDetails::Voted { candidate: 2, term: 8, is_pre_vote: false }));
        let found = failovers(&events, &[], AGREED);
        assert_eq!(found[0].votes, [(1_039.0, "replica 1 voted for replica 2 in term 8".into())]);
        assert!(found[0].overwrites[0].1.starts_with("replica 3 removed entry 41"), "{found:?}");
        assert!(found[1].votes.is_empty() && found[1].overwrites.is_empty(), "{found:?}");
    }

    #[test]
    fn the_first_election_of_a_new_cluster_is_not_a_failover() {
        let mut events = story();
        events.truncate(7);
        assert_eq!(failovers(&events, &[], AGREED).iter().map(|one| one.term).collect::<Vec<_>>(), [8]);
    }

    #[test]
    fn lost_orders_are_counted_only_if_the_replicas_agree() {
        assert_eq!(lost(500, Orders { held: None, agreed: Some(505) }), None);
        assert_eq!(lost(500, Orders { held: Some(510), agreed: None }), None);
        assert_eq!(lost(500, Orders { held: Some(510), agreed: Some(490) }), None);
        assert_eq!(lost(500, Orders { held: Some(498), agreed: Some(497) }), Some(2));
    }

    #[test]
    fn events_do_not_show_internal_addresses() {
        let reason = || "replica 3 at 127.0.0.1:16018 does not answer".to_owned();
        let hidden = [
            EventDetails::FollowerLost { replica: 3, reason: reason() },
            EventDetails::NoLeader { reason: reason() },
            EventDetails::TransferFailed { reason: reason() },
            EventDetails::SnapshotRefused { by: 3, reason: reason() },
        ];
        let mut replica = crate::dashboard::fixtures::replica(1);
        replica.raft.as_mut().unwrap().events = hidden.map(|details| RaftEvent::new(5, 7, details)).into();
        let shown = events(&[replica]);
        assert!(shown.len() == 4 && shown.iter().all(|(_, event)| !event.what.contains("127.0.0.1")), "{shown:?}");
        assert!(shown[0].1.what.contains("snapshot"), "the newest is not first: {shown:?}");
    }

    #[test]
    fn an_isolated_leader_can_answer_the_frontend_after_the_election() {
        let isolated = ObservedOutage { last_contact: 1_045.0, ..outage() };
        assert_eq!(failovers(&story(), &[isolated], AGREED)[0].outage, Some(isolated));
    }

    #[test]
    fn an_election_after_the_next_leader_was_found_belongs_to_another_failover() {
        let later = ObservedOutage { last_contact: 2_200.0, found: Some(2_300.0), ..outage() };
        assert_eq!(failovers(&story(), &[later], AGREED)[0].outage, None);
    }
}
