//! The failovers, step by step.

use bazaar_protocol::status::health::counted;
use maud::{Markup, html};

use super::text::{clock, ms};
use crate::dashboard::{
    history::{Failover, ObservedOutage},
    model::View,
};

/// Renders the last failovers: the newest in full, and the older ones collapsed.
pub(super) fn list(view: &View) -> Markup {
    let Some((newest, older)) = view.failovers.split_first() else {
        return html! { p { "No failover yet. When the leader fails, another replica takes over, and the steps appear here." } };
    };
    html! {
        div.failover { div { (title(newest)) } (details(newest)) }
        @for failover in older {
            details.failover data-key={ "term-" (failover.term) } { summary { (title(failover)) } (details(failover)) }
        }
    }
}

/// Renders the headline of a failover: its time as `HH:MM:SS`, the new leader, and how long trades were interrupted.
fn title(failover: &Failover) -> Markup {
    html! {
        time { (&clock(failover.elected)[..8]) } " replica " (failover.leader) " took over in term " (failover.term)
        @if let Some((begin, end)) = failover.outage.and_then(|outage| outage.gap) {
            ", trades interrupted for " strong { (ms(end - begin)) }
        }
    }
}

/// Renders the cause of a failover, its steps with their times, and its effect on trades.
fn details(failover: &Failover) -> Markup {
    let steps = steps(failover);
    let begin = steps.first().map_or(failover.elected, |(_, at)| *at);
    html! {
        @if let Some(cause) = &failover.cause { p { "Cause: " (cause) "." } }
        table { tbody { @for (what, at) in &steps { tr { td.number { (format!("{:.0} ms", at - begin)) } td { (what) } } } } }
        @if let Some(outage) = &failover.outage { p { (counts(outage)) } }
        @if let Some(lost) = failover.lost { p { "Orders lost: " (lost) "." } }
    }
}

/// Returns the known steps of a failover with their times in milliseconds since 1970, so ordered that each step follows
/// its cause.
///
/// Sorting by the reported times would not achieve that. The times of replicas come from other clocks, are rounded
/// down, and are noted a little late. So they are moved as far as necessary to fit between the times of this frontend.
fn steps(failover: &Failover) -> Vec<(String, f64)> {
    let mut steps = Vec::new();
    // The steps of the election are moved to lie between `earliest` and `latest`. `add` skips a step without a time.
    let mut earliest = f64::MIN;
    let mut latest = f64::MAX;
    let mut add = |at: Option<f64>, what: String| steps.extend(at.map(|at| (what, at)));
    if let Some(ObservedOutage { lost, noticed, gap, found, .. }) = failover.outage {
        let stopped = gap.map(|(begin, _)| begin.min(noticed));
        add(stopped, format!("replica {lost} stopped answering trades"));
        add(Some(noticed), format!("this frontend stopped sending trades to replica {lost}"));
        earliest = stopped.unwrap_or(earliest);
        latest = found.unwrap_or(latest);
    }
    let Failover { leader, term, .. } = *failover;
    let mut election = vec![(failover.voted, format!("replica {leader} started an election"))];
    // A replica that was paused or cut off answers long after the election.
    let (votes, late_votes): (Vec<_>, Vec<_>) = failover.votes.iter().partition(|(at, _)| *at <= failover.elected);
    election.extend(votes.into_iter().map(|(at, what)| (Some(*at), what.clone())));
    election.sort_by_key(|(at, _)| at.map(|at| at as u64));
    election.insert(0, (failover.suspected, "failover started".into()));
    election.push((Some(failover.elected), format!("replica {leader} was elected")));
    election.push((failover.first_commit, format!("first commit in term {term}")));
    for (at, what) in election {
        let at = at.map(|at| at.min(latest).max(earliest));
        earliest = at.unwrap_or(earliest);
        add(at, what);
    }
    if let Some(outage) = failover.outage {
        add(outage.found, "this frontend found the new leader".into());
        add(outage.first_answer, "first trade answered by the new leader".into());
    }
    for (at, what) in late_votes.into_iter().chain(&failover.overwrites) {
        add(Some(at.max(earliest)), what.clone());
    }
    // The sort is stable, so steps with equal times keep the order from above. It is needed mainly for the moment at
    // which the frontend gave up on the old leader, which can lie anywhere in the election.
    steps.sort_by(|one, other| one.1.total_cmp(&other.1));
    steps
}

/// Describes in one sentence how many trades were retried, were recognized as duplicates, or timed out during an
/// outage.
fn counts(outage: &ObservedOutage) -> String {
    if outage.gap.is_none() {
        return "No trades were waiting.".into();
    }
    let retried = counted(outage.resent, "trade") + " retried";
    format!("{retried}, {} prevented, {} timed out.", counted(outage.replayed, "duplicate"), outage.expired)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::fixtures;

    fn failover() -> Failover {
        Failover {
            term: 8,
            leader: 2,
            cause: Some("the leader, replica 3, has exited".into()),
            suspected: Some(1_035.0),
            voted: None,
            elected: 1_040.0,
            votes: Vec::new(),
            overwrites: Vec::new(),
            first_commit: Some(1_048.0),
            outage: None,
            lost: None,
        }
    }

    fn shown(failovers: Vec<Failover>) -> String {
        list(&View { failovers, ..fixtures::view() }).into_string()
    }

    #[test]
    fn a_new_cluster_has_no_failover() {
        let html = shown(Vec::new());
        assert!(html.contains("No failover yet") && !html.contains("lost"), "{html}");
    }

    #[test]
    fn known_steps_are_in_chronological_order() {
        let names: Vec<String> = steps(&failover()).into_iter().map(|(what, _)| what).collect();
        assert_eq!(names, ["failover started", "replica 2 was elected", "first commit in term 8"]);
    }

    #[test]
    fn a_late_answer_to_a_candidate_keeps_its_time() {
        let votes = vec![(1_038.0, "in time".to_owned()), (4_000.0, "late".to_owned())];
        let steps = steps(&Failover { votes, ..failover() });
        assert_eq!((&steps[1], &steps[4]), (&("in time".to_owned(), 1_038.0), &("late".to_owned(), 4_000.0)));
    }

    #[test]
    fn only_observed_failovers_have_measurements() {
        let html = shown(vec![failover()]);
        assert!(!html.contains("interrupted") && !html.contains("prevented") && !html.contains("lost:"), "{html}");
        let outage = ObservedOutage {
            lost: 3,
            last_contact: 1_029.0,
            noticed: 1_031.0,
            found: Some(1_050.0),
            first_answer: Some(1_053.5),
            gap: Some((1_029.5, 1_053.5)),
            resent: 12,
            replayed: 2,
            expired: 0,
            newest_order: 500,
        };
        let skewed = Failover { suspected: Some(1_029.0), first_commit: Some(1_054.0), ..failover() };
        let names = steps(&Failover { outage: Some(outage), ..skewed });
        let place = |part: &str| names.iter().position(|(what, _)| what.contains(part)).unwrap();
        let causes = ["stopped answering", "failover started", "elected", "first commit", "found", "first trade"];
        assert!(causes.map(place).is_sorted(), "{names:?}");
        let html = shown(vec![Failover { outage: Some(outage), lost: Some(0), ..failover() }]);
        for text in ["interrupted for <strong>24 ms", "12 trades retried, 2 duplicates prevented", "Orders lost: 0."] {
            assert!(html.contains(text), "{text}: {html}");
        }
    }
}
