//! Combines the events of the replicas with what this frontend has observed of their failovers.

use bazaar_protocol::status::failover::{Action, CatchUp, Failover, History, Step, UnixMs};

use super::model::{ObservedFailover, ObservedOutage, ReplicaState};

/// Number of failovers shown, and likewise of catch-ups.
const STORIES_MAX: usize = 3;
/// How long after an election the old leader may still have responded to this frontend. A leader that is cut off from
/// the other replicas keeps responding until the frontend hears of the new one. This also allows for clock skew.
const CONTACT_AFTER_ELECTION_MS: f64 = 1_000.0;

/// The events of all replicas that have reported any.
pub(crate) fn history(replicas: &[ReplicaState]) -> History<'_> {
    History::of(replicas.iter().map(|replica| (&replica.id, &replica.events)))
}

/// Returns the last failovers, newest first. An election counts only if this frontend saw an outage, or if a replica that had
/// followed the old leader took part. That excludes a full cluster start.
pub(crate) fn failovers(replicas: &[ReplicaState], outages: &[ObservedOutage]) -> Vec<ObservedFailover> {
    let observed = Failover::all(&history(replicas)).into_iter().rev().map(|mut failover| {
        let outage = outage_during(&failover, outages);
        outage.iter().for_each(|outage| add_steps(outage, &mut failover));
        ObservedFailover { failover, outage }
    });
    observed.filter(|it| it.outage.is_some() || !it.failover.followers.is_empty()).take(STORIES_MAX).collect()
}

/// The outage at whose end this frontend found the winner of `failover`.
fn outage_during(failover: &Failover, outages: &[ObservedOutage]) -> Option<ObservedOutage> {
    let is_during = |outage: &&ObservedOutage| {
        // If the same replica was elected again, the margin only covers the rounding to milliseconds.
        let margin_ms = if failover.leader == outage.lost { 1.0 } else { CONTACT_AFTER_ELECTION_MS };
        let found = outage.found.filter(|_| outage.successor == Some(failover.leader));
        found.is_some_and(|found| (outage.last_contact - margin_ms..=found + margin_ms).contains(&failover.elected))
    };
    // Leaders can change several times within the margin.
    let distance = |outage: &&ObservedOutage| (outage.found.unwrap_or_default() - failover.elected).abs() as u64;
    outages.iter().filter(is_during).min_by_key(distance).copied()
}

/// Adds what this frontend did during `outage` to the steps of `failover`.
fn add_steps(outage: &ObservedOutage, failover: &mut Failover) {
    let leader = failover.leader;
    // The leader records when it was found, and its clock can be ahead.
    let found = failover.time_of(|action| matches!(action, Action::RouteFound { .. }));
    let found = found.or(failover.ready()).unwrap_or(failover.elected);
    // A trade that was already in flight is delayed only once the partition starts.
    let cut = failover.time_of(|action| *action == Action::Isolated).unwrap_or_default();
    let mut add = |at: Option<UnixMs>, replica, action| {
        if let Some(at) = at {
            failover.add(Step::new(at, replica, action));
        }
    };
    // Trades that arrive after the frontend has given up on the old leader were never sent there.
    add(
        outage.gap.map(|(begin, _)| begin.max(cut)).filter(|begin| *begin < outage.noticed),
        outage.lost,
        Action::TradesStalled,
    );
    // The frontend may give up on the old leader only because it has found the new one. That is one step.
    add(Some(outage.noticed).filter(|at| Some(*at) != outage.found), outage.lost, Action::RouteLost);
    add(outage.gap.map(|(_, end)| end.max(found)), leader, Action::TradeAcknowledged);
}

/// Returns the last catch-ups that none of the `failovers` contains, newest first.
pub(crate) fn catch_ups(replicas: &[ReplicaState], failovers: &[ObservedFailover]) -> Vec<CatchUp> {
    let mut all = CatchUp::beside(&history(replicas), |term| failovers.iter().any(|it| it.failover.term == term));
    // When a failover drops off the list, the catch-up that it contained must not appear in its place.
    let oldest_term = failovers.get(STORIES_MAX - 1).map_or(0, |oldest| oldest.failover.term);
    all.retain(|it| it.term >= oldest_term);
    all.sort_by_key(|it| std::cmp::Reverse(it.steps.last().map(|step| step.at as u64)));
    all.truncate(STORIES_MAX);
    all
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::status::{
        events::{CaughtUp, EventDetails, RaftEvent},
        raft_view::RecordedLog,
    };

    use super::*;
    use crate::dashboard::fixtures::{self, outage};

    fn newest(outages: &[ObservedOutage]) -> ObservedFailover {
        failovers(&fixtures::after_a_crash(), outages).remove(0)
    }

    #[test]
    fn the_steps_of_the_frontend_enclose_the_election_even_if_its_clock_is_behind() {
        for found in [1_050.0, 1_039.0] {
            let outage = ObservedOutage { found: Some(found), gap: Some((1_029.5, found + 3.5)), ..outage() };
            let ObservedFailover { failover, .. } = newest(&[outage]);
            let actions: Vec<Action> = failover.steps.into_iter().map(|step| step.action).collect();
            assert_eq!(actions[..2], [Action::TradesStalled, Action::RouteLost]);
            assert!(matches!(actions[6..], [Action::Ready, Action::RouteFound { .. }, Action::TradeAcknowledged]));
        }
    }

    #[test]
    fn an_election_among_replicas_that_have_all_just_started_is_no_failover() {
        let mut replicas = fixtures::after_a_crash();
        for replica in 0..2 {
            assert_eq!(failovers(&replicas, &[]).len(), 1);
            replicas[replica].events[0].details = EventDetails::Started { starts: 2 };
        }
        assert_eq!(failovers(&replicas, &[]), []);
        assert_eq!(failovers(&replicas, &[outage()]).len(), 1);
    }

    #[test]
    fn an_isolated_leader_can_respond_to_the_frontend_after_the_election() {
        let isolated = ObservedOutage { last_contact: 1_045.0, ..outage() };
        assert_eq!(newest(&[isolated]).outage, Some(isolated));
    }

    #[test]
    fn the_outage_of_another_failover_does_not_count() {
        let later = ObservedOutage { last_contact: 1_200.0, found: Some(1_300.0), ..outage() };
        assert_eq!(newest(&[outage(), later]).outage, Some(outage()));
        assert_eq!(newest(&[ObservedOutage { last_contact: 2_200.0, found: Some(2_300.0), ..outage() }]).outage, None);
        assert_eq!(newest(&[ObservedOutage { successor: Some(1), ..outage() }]).outage, None);
    }

    #[test]
    fn the_first_start_of_a_replica_is_a_catch_up_unless_it_founded_the_cluster() {
        for (last, stories) in [(None, 1), (Some(0), 0)] {
            let log = Some(RecordedLog { last, ..RecordedLog::default() });
            let result = CaughtUp { leader: 3, by_snapshot: false, entries: 40, index: 40, took_ms: 5 };
            let mut replica = fixtures::replica(1);
            replica.events = vec![
                RaftEvent { log, ..RaftEvent::new(50, 0, EventDetails::Started { starts: 1 }) },
                RaftEvent::new(60, 7, EventDetails::CaughtUp { result }),
            ];
            assert_eq!(catch_ups(&[replica], &[]).len(), stories);
        }
    }
}
