//! Golden transcripts of the advice, and the invariants that it keeps in every state.
//!
//! The states are all combinations of the conditions of three voters, a fourth replica, the catalog and the frontend.
//! `transcripts.txt` has those in which either the voters or the other processes have faults, each with what the
//! terminal and the page say. To accept a change, read the diff after `UPDATE_DOCS=1 scripts/test transcripts`.

use std::fmt::Write as _;

use super::*;
use crate::api::{ReplicaProblem, ServiceAddress};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/status/health/transcripts.txt");

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
enum Condition {
    Works,
    Down,
    Paused,
    Silent,
    Denied,
    Isolated,
    Empty,
    Learner,
    Corrupt,
    Outdated,
    /// A replica that has missed a restore, or a frontend that is left over from another cluster.
    Foreign,
}
use Condition::*;

const OF_A_VOTER: [Condition; 11] =
    [Works, Down, Paused, Silent, Denied, Isolated, Empty, Learner, Corrupt, Outdated, Foreign];
/// A replica that is configured, but has no vote. If it `Works`, it was removed, and does not know that.
const OF_A_FOURTH: [Option<Condition>; 4] = [None, Some(Works), Some(Down), Some(Empty)];
const OF_THE_CATALOG: [Condition; 3] = [Works, Down, Paused];
const OF_THE_FRONTEND: [Condition; 4] = [Works, Down, Silent, Foreign];

#[derive(Debug, Clone, Copy, PartialEq)]
struct State {
    voters: [Condition; 3],
    fourth: Option<Condition>,
    catalog: Condition,
    frontend: Condition,
}

const HEALTHY: State = State { voters: [Works; 3], fourth: None, catalog: Works, frontend: Works };

fn absence(condition: Condition) -> Option<Absence> {
    match condition {
        Down => Some(Absence::Down("refused".into())),
        Paused => Some(Absence::Paused),
        Silent => Some(Absence::Silent("timeout".into())),
        Denied => Some(Absence::Denied("not permitted".into())),
        _ => None,
    }
}

impl State {
    /// Every state, except those that differ only in the order of the voters.
    fn all() -> Vec<Self> {
        let mut all = vec![HEALTHY];
        for id in 0..3 {
            let with = |mut state: Self, condition| {
                state.voters[id] = condition;
                state
            };
            all = all.into_iter().flat_map(|state| OF_A_VOTER.map(|condition| with(state, condition))).collect();
        }
        // If most replicas have missed a restore, it has not happened.
        all.retain(|state| state.voters.is_sorted() && state.voters[1] != Foreign);
        let all = all.into_iter().flat_map(|state| OF_A_FOURTH.map(|fourth| Self { fourth, ..state }));
        let all = all.flat_map(|state| OF_THE_CATALOG.map(|catalog| Self { catalog, ..state }));
        all.flat_map(|state| OF_THE_FRONTEND.map(|frontend| Self { frontend, ..state })).collect()
    }

    fn working(&self) -> usize {
        self.voters.iter().filter(|it| **it == Works).count()
    }

    /// The second voter that works leads.
    fn leader(&self) -> Option<ReplicaId> {
        (1..).zip(self.voters).filter(|(_, condition)| *condition == Works).nth(1).map(|(id, _)| id)
    }

    fn report(&self, id: ReplicaId, condition: Condition) -> ReplicaReport {
        let leader = self.leader();
        let is_removed = id == 4;
        let position = Some(if is_removed { 30 } else { 40 });
        let voters = (1..=3 + u64::from(is_removed)).map(|id| ServiceAddress { id, service: String::new() });
        let member = Health {
            leader,
            term: 7,
            ready: leader.is_some(),
            committed: position,
            applied: position,
            cluster_id: "restored-2".parse().ok(),
            voters: voters.collect(),
            ..Health::new(id, if leader == Some(id) { Role::Leader } else { Role::Follower })
        };
        let problems = |what| vec![ReplicaProblem::new(id, format!("replica {id} {what}"))];
        let empty = Health::new(id, Role::Joining);
        let health = match condition {
            Isolated => Health { isolated: true, ready: false, problems: problems("is isolated"), ..member },
            Empty => empty,
            Learner => Health { role: Role::Learner, ..member },
            Corrupt => Health { problems: problems("has corrupt data"), ..empty },
            Outdated => Health { outdated: true, problems: problems("is too old for its data"), ..empty },
            Foreign => Health { cluster_id: "old".parse().ok(), ready: false, ..member },
            _ => member,
        };
        ReplicaReport { id, health: absence(condition).map_or(Ok(health), Err) }
    }

    /// What the terminal and the page say.
    fn assessed(&self) -> [ClusterHealth; 2] {
        let conditions = (1..).zip(self.voters.into_iter().chain(self.fourth));
        let overview = Overview::new(conditions.map(|(id, condition)| self.report(id, condition)).collect());
        let catalog = absence(self.catalog).map(CatalogProblem::Absent);
        let is_foreign = self.frontend == Foreign && self.leader().is_some();
        let problem = match absence(self.frontend) {
            Some(why) => Some(why.state().to_owned()),
            None if is_foreign => Some("it belongs to another cluster".into()),
            None => self.leader().is_none().then(|| "no leader".into()),
        };
        let frontend =
            FrontendReport { absence: absence(self.frontend), is_foreign, ..FrontendReport::new("a:1", problem) };
        [Audience::Operator, Audience::Public]
            .map(|audience| assess(&overview, catalog.as_ref(), std::slice::from_ref(&frontend), audience))
    }

    fn condition(&mut self, process: &Process) -> &mut Condition {
        match process {
            Process::Replica(4) => self.fourth.as_mut().expect("the step names a replica that does not exist"),
            Process::Replica(id) => &mut self.voters[*id as usize - 1],
            Process::Catalog => &mut self.catalog,
            Process::Frontend(_) => &mut self.frontend,
        }
    }
}

/// The processes that a step acts on, and the conditions that it cures.
fn targets(step: &NextStep) -> (Vec<Process>, &'static [Condition]) {
    let replica = |id: &ReplicaId| vec![Process::Replica(*id)];
    match step {
        NextStep::Start(processes) => (processes.clone(), &[Down]),
        NextStep::Resume(process) => (vec![process.clone()], &[Paused]),
        NextStep::Restart(process) => (vec![process.clone()], &[Silent]),
        NextStep::RestartForeign(process) => (vec![process.clone()], &[Foreign]),
        NextStep::Heal(id) => (replica(id), &[Isolated]),
        NextStep::Upgrade(id) => (replica(id), &[Outdated]),
        NextStep::Replace(id) => (replica(id), &[Empty, Learner]),
        NextStep::ReplaceCorrupt(id) => (replica(id), &[Corrupt]),
        NextStep::ReplaceOld(id, _) => (replica(id), &[Foreign]),
        NextStep::Add(id @ 4) => (replica(id), &[Works, Empty]),
        NextStep::FixCredentials | NextStep::Init | NextStep::Recover | NextStep::FinishRestore => (Vec::new(), &[]),
        _ => panic!("{step:?} cures none of these conditions"),
    }
}

#[test]
fn no_advice_costs_the_quorum_or_blames_a_process_that_works() {
    for mut state in State::all() {
        let [terminal, page] = state.assessed();
        let decisions = |it: &ClusterHealth| (it.state, it.next_steps.clone(), it.can_spare_leader);
        assert_eq!(decisions(&terminal), decisions(&page), "{state:?}");
        assert!(terminal.state == ClusterState::Healthy || !terminal.next_steps.is_empty(), "{state:?}");
        assert!(!page.can_spare_leader || state.working() == 3, "{state:?}");
        let says_it_trades = matches!(terminal.state, ClusterState::Healthy | ClusterState::Degraded);
        assert_eq!(says_it_trades, state.working() >= 2 && state.frontend == Works, "{state:?}");
        for step in &terminal.next_steps {
            let (processes, cures) = targets(step);
            assert!(processes.iter().all(|it| cures.contains(state.condition(it))), "{step:?} in {state:?}");
            let sets_data_aside = matches!(step, NextStep::ReplaceCorrupt(_) | NextStep::ReplaceOld(..));
            assert!(!sets_data_aside || state.working() >= 2, "{step:?} in {state:?}");
            assert!(*step != NextStep::Init || state.voters == [Empty; 3], "{state:?}");
        }
    }
}

#[test]
fn the_first_step_leads_to_a_healthy_cluster_if_a_majority_has_its_data() {
    let has_lost_data = |condition: &&Condition| [Empty, Learner, Corrupt, Foreign].contains(condition);
    for start in State::all().into_iter().filter(|state| state.voters.iter().filter(has_lost_data).count() <= 1) {
        let mut state = start;
        while let [first, ..] = &state.assessed()[0].next_steps[..] {
            let before = state;
            match first {
                NextStep::FixCredentials => state.voters = state.voters.map(|it| if it == Denied { Works } else { it }),
                NextStep::Add(_) => state.fourth = None,
                _ => targets(first).0.iter().for_each(|process| *state.condition(process) = Works),
            }
            assert_ne!(state, before, "{first:?} does not help, after {start:?}");
        }
        assert_eq!(state.assessed()[0].state, ClusterState::Healthy, "{state:?}, after {start:?}");
    }
}

#[test]
fn a_disk_that_cannot_be_read_is_named_and_no_data_is_given_up_for_it() {
    for voters in [[Works, Works, Corrupt], [Works, Corrupt, Corrupt], [Corrupt; 3]] {
        let state = State { voters, ..HEALTHY };
        let mut reports: Vec<_> = (1..).zip(voters).map(|(id, condition)| state.report(id, condition)).collect();
        let mut expected = Vec::new();
        for health in reports.iter_mut().flat_map(|it| &mut it.health).filter(|it| it.has_unusable_data()) {
            health.unreadable = true;
            assert_eq!(health.role_name(), "unreadable");
            expected.push(NextStep::CheckDisk(health.id));
        }
        let frontends = [FrontendReport::new("a:1", None)];
        assert_eq!(assess(&Overview::new(reports), None, &frontends, Audience::Operator).next_steps, expected);
    }
}

#[test]
fn finalizing_is_advised_only_for_a_healthy_cluster_of_upgraded_replicas() {
    for (state, old, expected) in [
        (HEALTHY, None, true),
        (HEALTHY, Some(1), false),
        (State { voters: [Works, Works, Down], ..HEALTHY }, None, false),
        (State { catalog: Down, ..HEALTHY }, None, false),
    ] {
        let mut reports: Vec<_> = (1..).zip(state.voters).map(|(id, condition)| state.report(id, condition)).collect();
        for health in reports.iter_mut().flat_map(|report| &mut report.health) {
            health.cluster_version = 1;
            health.binary_version = if old == Some(health.id) { 1 } else { 2 };
        }
        let catalog = absence(state.catalog).map(CatalogProblem::Absent);
        let health =
            assess(&Overview::new(reports), catalog.as_ref(), &[FrontendReport::new("a:1", None)], Audience::Operator);
        assert_eq!(health.next_steps.contains(&NextStep::Finalize), expected, "{state:?}, {old:?}");
    }
}

#[test]
fn the_advice_matches_the_transcripts() {
    let mut text = String::from("# What the terminal and the dashboard say in each state; see transcripts.rs.\n");
    let is_shown = |it: &State| it.voters == HEALTHY.voters || *it == State { voters: it.voters, ..HEALTHY };
    for state @ State { voters, fourth, catalog, frontend } in State::all().into_iter().filter(is_shown) {
        let fourth = fourth.map(|it| format!(", replica 4 without a vote {it:?}")).unwrap_or_default();
        writeln!(text, "\nreplicas {voters:?}{fourth}, catalog {catalog:?}, frontend {frontend:?}").unwrap();
        let [terminal, page] = state.assessed();
        writeln!(text, "  terminal  {}\n  page      {}", terminal.summary, page.summary).unwrap();
        for step in &page.next_steps {
            writeln!(text, "  step      {}", step.sentence(|process| Audience::Public.name(process))).unwrap();
        }
        if page.can_spare_leader {
            text += "  the page invites to kill the leader\n";
        }
    }
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(FILE, &text).unwrap();
    }
    let frozen = std::fs::read_to_string(FILE).unwrap();
    for (now, frozen) in text.split("\n\n").zip(frozen.split("\n\n")) {
        assert!(now == frozen, "the advice has changed from\n{frozen}\nto\n{now}");
    }
    assert_eq!(text.len(), frozen.len(), "the states have changed");
}

#[test]
fn a_frontend_or_catalog_that_is_too_old_is_told_to_upgrade() {
    let overview = Overview::new((1..=3).map(|id| HEALTHY.report(id, Works)).collect());
    let refusal =
        "most replicas reject this process (replica 1: this release is too old for cluster version 2; upgrade it)";
    let old = FrontendReport::new("a:1", Some(refusal.into()));
    let quoting = FrontendReport { accepts_trades: true, ..old.clone() };
    let old_catalog = CatalogProblem::NotReady(refusal.into());
    let frontend = || Process::Frontend("a:1".into());
    for (catalog, report, expected) in [
        (None, &old, vec![frontend()]),
        (Some(&old_catalog), &quoting, vec![Process::Catalog]),
        (Some(&old_catalog), &old, vec![Process::Catalog, frontend()]),
    ] {
        let steps = assess(&overview, catalog, std::slice::from_ref(report), Audience::Operator).next_steps;
        assert_eq!(steps, Vec::from_iter(expected.into_iter().map(NextStep::UpgradeClient)));
    }
    let sentence = NextStep::UpgradeClient(Process::Catalog).sentence(|process| Audience::Operator.name(process));
    assert_eq!(sentence, "the catalog runs a release from before the finalized upgrade; upgrade it");
}
