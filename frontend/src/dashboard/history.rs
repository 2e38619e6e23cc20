//! Combines the events of the replicas with what this frontend has observed of their failovers.

use bazaar_protocol::status::{
    failover::{Action, Failover, History, Step, UnixMs},
    incidents::{self, Incident},
};

use super::model::{ObservedIncident, ObservedOutage, ReplicaState};

/// How long after an election the old leader may still have responded to this frontend. A leader that is cut off from
/// the other replicas keeps responding until the frontend hears of the new one. This also allows for clock skew.
const CONTACT_AFTER_ELECTION_MS: f64 = 1_000.0;

/// The events of all replicas that have reported any.
pub(crate) fn history(replicas: &[ReplicaState]) -> History<'_> {
    History::of(replicas.iter().map(|replica| (&replica.id, &replica.events)))
}

/// Returns the entries of the history that fit a screen, newest first, each with what this frontend saw of its failover.
/// Also returns how many are left out.
pub(crate) fn incidents(replicas: &[ReplicaState], outages: &[ObservedOutage]) -> (Vec<ObservedIncident>, usize) {
    let observe = |mut incident: Incident| {
        let outage = incident.failover.as_ref().and_then(|failover| outage_during(failover, outages));
        outage.iter().zip(&mut incident.failover).for_each(|(outage, failover)| add_steps(outage, failover));
        ObservedIncident { incident, outage }
    };
    let all = Incident::all(&history(replicas));
    let shown = incidents::shown(&all);
    (shown.iter().rev().map(|place| observe(all[*place].clone())).collect(), all.len() - shown.len())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::fixtures::{self, outage};

    fn newest(outages: &[ObservedOutage]) -> ObservedIncident {
        incidents(&fixtures::after_a_crash(), outages).0.remove(0)
    }

    #[test]
    fn the_steps_of_the_frontend_enclose_the_election_even_if_its_clock_is_behind() {
        for found in [1_050.0, 1_039.0] {
            let outage = ObservedOutage { found: Some(found), gap: Some((1_029.5, found + 3.5)), ..outage() };
            let failover = newest(&[outage]).incident.failover.unwrap();
            assert_eq!([0, 1, 8].map(|step| failover.steps[step].replica), [3, 3, 2]);
            let actions: Vec<Action> = failover.steps.into_iter().map(|step| step.action).collect();
            assert_eq!(actions[..2], [Action::TradesStalled, Action::RouteLost]);
            assert!(matches!(actions[6..], [Action::Ready, Action::RouteFound { .. }, Action::TradeAcknowledged]));
        }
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
    fn a_leader_that_is_elected_again_has_no_outage_after_its_election() {
        let again = |last_contact| newest(&[ObservedOutage { lost: 2, last_contact, ..outage() }]).outage.is_some();
        assert_eq!([1_041.0, 1_042.0].map(again), [true, false]);
    }

    #[test]
    fn trades_stall_no_earlier_than_the_cut_and_only_if_they_were_sent_to_the_old_leader() {
        let times = |outage| {
            let mut failover = newest(&[]).incident.failover.unwrap();
            failover.add(Step::new(1_030.0, 3, Action::Isolated));
            add_steps(&outage, &mut failover);
            [Action::TradesStalled, Action::RouteLost].map(|wanted| failover.time_of(|action| *action == wanted))
        };
        assert_eq!(times(outage()), [Some(1_030.0), Some(1_031.0)]);
        assert_eq!(times(ObservedOutage { gap: Some((1_031.0, 1_053.5)), ..outage() }), [None, Some(1_031.0)]);
        // The frontend has switched straight to the new leader.
        assert_eq!(times(ObservedOutage { noticed: 1_050.0, ..outage() }), [Some(1_030.0), None]);
    }

    #[test]
    fn no_trade_is_acknowledged_before_the_new_leader_is_ready() {
        let mut failover = newest(&[]).incident.failover.unwrap();
        failover.steps.retain(|step| !matches!(step.action, Action::RouteFound { .. }));
        add_steps(&ObservedOutage { gap: Some((1_029.5, 1_039.0)), ..outage() }, &mut failover);
        assert_eq!(failover.time_of(|action| *action == Action::TradeAcknowledged), Some(1_048.0));
    }

    #[test]
    fn no_trade_is_acknowledged_before_the_election_even_if_nothing_later_is_recorded() {
        let mut failover = newest(&[]).incident.failover.unwrap();
        failover.steps.clear();
        add_steps(&ObservedOutage { gap: Some((1_029.5, 1_039.0)), ..outage() }, &mut failover);
        assert_eq!(failover.time_of(|action| *action == Action::TradeAcknowledged), Some(1_040.0));
    }
}
