//! Finds the frontends and their faulty links from replica and catalog reports. The caller therefore
//! needs neither a list of the frontends nor a connection to them.

use std::collections::BTreeSet;

use super::health::{FrontendReport, Overview, Process, unreliable};
use crate::api::{
    Health,
    frontends::{FrontendLink, LinkState},
    leases::{FrontendStatus, HolderStatus},
};

/// A frontend connects to a replica within this many milliseconds after both have started.
const CONNECT_MS_MAX: u64 = 2_500;

/// Returns all running or failed frontends, sorted by address. Frontends that shut down gracefully are omitted.
/// `at_catalog` is the catalog's list of frontends, or `None` if the catalog did not respond.
pub fn find(overview: &Overview, at_catalog: Option<&[FrontendStatus]>) -> Vec<FrontendReport> {
    let leader = overview.leader();
    let mut observers: Vec<&Health> = overview.healths().collect();
    if let Some(leader) = leader {
        // Trust only the leader and the reliable voters. A partitioned follower would blame all frontends, and
        // frontends send nothing to non-voters.
        let faulty = unreliable(&observers, leader);
        observers.retain(|health| {
            health.id == leader.id || (overview.voters().contains(&health.id) && !faulty.contains_key(&health.id))
        });
    }
    let addresses: BTreeSet<&str> =
        observers.iter().flat_map(|health| &health.frontends).map(|link| link.address.as_str()).collect();
    let mut found: Vec<_> = addresses.iter().filter_map(|address| seen_by(&observers, leader, address)).collect();
    let Some(at_catalog) = at_catalog else { return found };

    // Now compare the replicas' list of frontends with the catalog's. Behind NAT, the two know a frontend by different
    // addresses. So a frontend that is missing from one list is reported only if that list has no unmatched address,
    // which could be the same frontend.
    let only_at_catalog: Vec<_> = at_catalog.iter().filter(|entry| !addresses.contains(&*entry.public)).collect();
    let mut catalog_knows_all = true;
    for frontend in &mut found {
        let link = at_catalog.iter().find(|entry| entry.public == frontend.address).map(|entry| &entry.link);
        catalog_knows_all &= link.is_some();
        frontend.catalog_round_trip_ms = link.and_then(|link| link.round_trip_ms());
        let problem = match link {
            Some(link) => catalog_link_problem(link),
            None if only_at_catalog.is_empty() => Some("not connected to the catalog".into()),
            None => None,
        };
        if frontend.problem.is_none() && problem.is_some() {
            frontend.problem = problem;
            frontend.other_ends.insert(Process::Catalog);
        }
    }
    // A frontend that only the catalog knows reaches no replica, unless the leader has only just started.
    let is_unheard = catalog_knows_all && leader.is_some_and(|leader| is_overdue(leader.uptime_ms));
    for entry in only_at_catalog {
        if let problem @ Some(_) = catalog_link_problem(&entry.link) {
            found.push(FrontendReport {
                other_ends: [Process::Catalog].into(),
                ..FrontendReport::new(&entry.public, problem)
            });
        } else if is_unheard {
            found.push(FrontendReport::new(&entry.public, Some("cannot reach any replica".into())));
        }
    }
    found.sort_by(|a, b| a.address.cmp(&b.address));
    found
}

/// Describes what the catalog has found wrong with its `link` to a frontend, if anything.
fn catalog_link_problem(link: &HolderStatus) -> Option<String> {
    let problem = link.problem.as_ref()?;
    Some(if link.is_slow { format!("its link with the catalog is slow: {problem}") } else { problem.clone() })
}

/// Whether `time_ms` is longer than a frontend needs to connect to a replica.
fn is_overdue(time_ms: u64) -> bool {
    time_ms > CONNECT_MS_MAX
}

/// Combines what the `observers` report about their links to the frontend at `address`. Returns `None` if that frontend
/// has shut down.
fn seen_by(observers: &[&Health], leader: Option<&Health>, address: &str) -> Option<FrontendReport> {
    let links: Vec<Option<&FrontendLink>> =
        observers.iter().map(|health| health.frontends.iter().find(|link| link.address == address)).collect();
    let any_is = |state| links.iter().flatten().any(|link| link.state == state);
    if !any_is(LinkState::Up) && !any_is(LinkState::Unstable) {
        // No replica has a working link. If any replica was notified of a shutdown, the frontend stopped gracefully.
        let problem = "down, or cannot reach any replica".to_owned();
        return if any_is(LinkState::Stopped) { None } else { Some(FrontendReport::new(address, Some(problem))) };
    }
    let known_ms = links.iter().flatten().map(|link| link.known_ms).max().unwrap_or(0);
    let mut report = FrontendReport::new(address, None);
    let mut problems = Vec::new();
    for (health, link) in observers.iter().zip(links) {
        let id = health.id;
        match link {
            Some(link) if matches!(link.state, LinkState::Up | LinkState::Unstable) => {
                report.round_trips_ms.extend(link.round_trip_ms.map(|ms| (id, ms)));
                if link.state == LinkState::Unstable {
                    report.other_ends.insert(Process::Replica(id));
                    problems.push(format!("keeps losing contact with replica {id}"));
                }
            }
            // The frontend or the replica has just started, so the missing link is not a problem yet.
            None if !is_overdue(known_ms.min(health.uptime_ms)) => {}
            Some(_) | None => {
                report.unreachable.insert(id);
                report.other_ends.insert(Process::Replica(id));
                problems.push(format!("cannot reach replica {id}"));
            }
        }
    }
    report.accepts_trades = leader.is_some_and(|leader| leader.ready && !report.unreachable.contains(&leader.id));
    report.problem = if problems.is_empty() { None } else { Some(problems.join(" and ")) };
    Some(report)
}

#[cfg(test)]
mod tests {
    use super::{LinkState::*, *};
    use crate::{
        api::{Role, ServiceAddress},
        status::health::{Audience, ReplicaReport, assess},
    };

    /// Replica 3 leads, and all hosts are 100 ms apart. Each replica sees the frontend `a:1` in the given state.
    fn reports(states: [Option<LinkState>; 3], change: impl Fn(&mut Health)) -> Overview {
        let link = |state| FrontendLink { address: "a:1".into(), state, known_ms: 9_000, round_trip_ms: Some(100.0) };
        let reports = (1..).zip(states).map(|(id, state)| {
            let mut health = Health {
                leader: Some(3),
                ready: true,
                uptime_ms: 9_000,
                voters: [1, 2, 3].map(|id| ServiceAddress { id, service: String::new() }).into(),
                round_trips_ms: [(id % 3 + 1, 100.0)].into(),
                frontends: state.map(link).into_iter().collect(),
                ..Health::new(id, if id == 3 { Role::Leader } else { Role::Follower })
            };
            change(&mut health);
            ReplicaReport { id, health: Ok(health) }
        });
        Overview::new(reports.collect())
    }

    #[test]
    fn each_faulty_link_is_named() {
        let up = Some(Up);
        for (states, problem, accepts_trades) in [
            ([up, up, up], None, true),
            ([None, up, up], Some("cannot reach replica 1"), true),
            ([up, up, Some(Silent)], Some("cannot reach replica 3"), false),
            ([up, Some(Unstable), up], Some("keeps losing contact with replica 2"), true),
            ([Some(Silent), None, Some(Silent)], Some("down, or cannot reach any replica"), false),
        ] {
            let found = find(&reports(states, |_| {}), None).remove(0);
            assert_eq!((found.problem.as_deref(), found.accepts_trades), (problem, accepts_trades), "{states:?}");
        }
    }

    #[test]
    fn a_part_that_is_much_farther_than_the_others_is_named_but_healthy() {
        let remarks = |change: fn(&mut Health)| {
            let reports = reports([Some(Up); 3], change);
            let summary = assess(&reports, None, &find(&reports, None), Audience::Operator).summary;
            summary.replace("Healthy: replica 3 leads term 0; can lose 1 more replica", "")
        };
        assert_eq!(remarks(|_| {}), "");
        assert_eq!(remarks(|health| health.round_trips_ms.clear()), "; frontend a:1 is 100 ms from replica 3");
        assert_eq!(
            remarks(|health| health.round_trips_ms.extend((health.id == 1).then_some((2, 1.0)))),
            "; replica 1 is 100 ms from replica 3, replica 2 is 100 ms from replica 3"
        );
        assert_eq!(
            remarks(|health| health.catalog =
                Some(HolderStatus { round_trip_micros: Some(300_000), ..HolderStatus::default() })),
            "; the catalog is 300 ms from replica 3"
        );
        let cut_off = |health: &mut Health| {
            let problem = (health.id == 1).then(String::new);
            health.catalog = Some(HolderStatus { problem, ..HolderStatus::default() });
        };
        assert_eq!(remarks(cut_off), "; the catalog keeps losing contact with replica 1");
    }

    #[test]
    fn a_frontend_is_not_blamed_for_its_shutdown_or_for_a_new_or_faulty_replica() {
        assert_eq!(find(&reports([Some(Silent), Some(Stopped), None], |_| {}), None), []);
        let states = [None, Some(Up), Some(Up)];
        for uptime_ms in [0, CONNECT_MS_MAX] {
            assert_eq!(find(&reports(states, |health| health.uptime_ms = uptime_ms), None)[0].problem, None);
        }
        assert_eq!(find(&reports(states, |health| health.ready = health.id != 1), None)[0].problem, None);
    }

    #[test]
    fn a_report_names_the_other_end_of_each_faulty_link() {
        let at_catalog = |public: &str, problem: Option<&str>| FrontendStatus {
            public: public.into(),
            link: HolderStatus { round_trip_micros: Some(2_000), problem: problem.map(Into::into), is_slow: true },
        };
        let found = |states, listed: &[FrontendStatus]| {
            let found = find(&reports(states, |_| {}), Some(listed));
            assert_eq!(found.last().unwrap().catalog_round_trip_ms, Some(2.0));
            Vec::from_iter(found.into_iter().map(|it| (it.address, it.problem, Vec::from_iter(it.other_ends))))
        };
        let [works, late] = [None, Some("late")].map(|problem| at_catalog("a:1", problem));
        let slow = |address: &str| {
            (address.to_owned(), Some("its link with the catalog is slow: late".to_owned()), vec![Process::Catalog])
        };
        assert_eq!(found([Some(Up); 3], &[works]), [("a:1".into(), None, Vec::new())]);
        assert_eq!(found([Some(Up); 3], &[late.clone(), at_catalog("0:1", Some("late"))]), [slow("0:1"), slow("a:1")]);
        let problem = "cannot reach replica 1 and keeps losing contact with replica 2";
        assert_eq!(
            found([Some(Silent), Some(Unstable), Some(Up)], &[late]),
            [("a:1".into(), Some(problem.into()), [1, 2].map(Process::Replica).into())]
        );
    }

    #[test]
    fn each_frontend_is_judged_by_its_own_links_to_the_voters() {
        let judged = |states, change: fn(&mut Health)| {
            let found = find(&reports(states, change), None);
            Vec::from_iter(found.into_iter().map(|it| (it.problem.is_some(), it.accepts_trades)))
        };
        assert_eq!(judged([Some(Unstable); 3], |_| {}), [(true, true)]);
        assert_eq!(judged([None, None, Some(Up)], |health| health.ready = false), [(false, false)]);
        assert_eq!(judged([None, Some(Up), Some(Up)], |health| drop(health.voters.remove(0))), [(false, true)]);
        let second = |health: &mut Health| {
            health.frontends.push(FrontendLink { address: "b:1".into(), state: Silent, ..health.frontends[0].clone() });
        };
        assert_eq!(judged([Some(Up); 3], second), [(false, true), (true, false)]);
        // The leader counts even if it reports a problem of its own.
        let troubled = |health: &mut Health| health.problems.push(crate::api::ReplicaProblem::new(3, "slow"));
        assert_eq!(judged([Some(Up), Some(Up), Some(Silent)], troubled), [(true, false)]);
    }

    #[test]
    fn a_frontend_that_only_the_catalog_knows_has_some_time_to_reach_a_new_leader() {
        let listed = [FrontendStatus { public: "a:1".into(), link: HolderStatus::default() }];
        for (uptime_ms, reported) in [(CONNECT_MS_MAX, 0), (CONNECT_MS_MAX + 1, 1)] {
            assert_eq!(find(&reports([None; 3], |health| health.uptime_ms = uptime_ms), Some(&listed)).len(), reported);
        }
    }

    #[test]
    fn the_list_of_the_catalog_is_compared_with_those_of_the_replicas() {
        let problems = |listed: &[(&str, Option<&str>)]| {
            let entries = listed.iter().map(|(public, problem)| FrontendStatus {
                public: (*public).into(),
                link: HolderStatus { problem: problem.map(Into::into), ..HolderStatus::default() },
            });
            let found = find(&reports([Some(Up); 3], |_| {}), Some(&entries.collect::<Vec<_>>()));
            found.into_iter().map(|frontend| frontend.problem.unwrap_or_default()).collect::<Vec<_>>()
        };
        assert_eq!(problems(&[("a:1", Some("slow"))]), ["slow"]);
        assert_eq!(problems(&[]), ["not connected to the catalog"]);
        assert_eq!(problems(&[("a:1", None), ("b:1", None)]), ["", "cannot reach any replica"]);
        assert_eq!(problems(&[("nat:1", None)]), [""]);
    }
}
