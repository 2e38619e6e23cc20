//! The sentences for faults, next steps and warnings. The text output and the JSON output use the same sentences.

use std::collections::{BTreeMap, BTreeSet};

use bazaar_protocol::{
    api::Health,
    status::health::{Blocker, NextStep, Overview, Process, ReplicaReport},
};

use super::survey::Survey;
use crate::{
    api::admin::Replica,
    local_cluster::{LocalCluster, LocalProcess, Name, Verb, command_line},
    output::hint,
};

/// Says what to do, with a command to paste if there is one. `local` is the cluster, if it runs on this machine.
pub(super) fn advice(step: &NextStep, survey: &Survey, local: Option<&LocalCluster>) -> String {
    let name = |process: &Process| survey.name(process);
    let what = step.sentence(|process| name(process).to_string());
    let find = |name| survey.processes.iter().find(|it| it.name == name);
    let controls = |name| find(name).is_some_and(|it| !it.by_hand);
    // If the replicas run on other directories, `bazaar cluster start` would start a second cluster beside them.
    let can_start = hint::is_local() && (local.is_some() || survey.overview.healths().next().is_none());
    // A reset deletes all orders, so it is offered only if the directories that it would delete have none.
    let is_empty =
        |it: &ReplicaReport| controls(Name::Replica(it.id)) && it.health.as_ref().is_ok_and(Health::has_no_data);
    let can_reset =
        local.is_some_and(|it| it.directory.is_bootstrapped()) && survey.overview.reports().iter().all(is_empty);
    // Such a frontend comes from `--url` or `--frontend`, and `bazaar cluster start` would not start it.
    let is_extra =
        |name| matches!((name, local), (Name::Frontend(number), Some(it)) if number > it.directory.frontends());
    let command = match step {
        NextStep::Start(processes) if processes.iter().map(name).all(is_extra) => {
            return format!("{what} by hand, or check the URL: the local cluster has no such frontend");
        }
        NextStep::Start(_) if can_start => hint::command("cluster start").to_string(),
        NextStep::Restart(process) | NextStep::RestartForeign(process) | NextStep::Resume(process)
            if let Some(LocalProcess { name, pid, by_hand, .. }) = find(name(process)) =>
        {
            match (step, by_hand) {
                (NextStep::Resume(_), true) => format!("kill -CONT {pid}"),
                (NextStep::Resume(_), false) => command_line(Verb::Resume, *name),
                (_, true) => return format!("{what} by hand (pid {pid})"),
                (_, false) => command_line(Verb::Restart, *name),
            }
        }
        NextStep::Start(_) | NextStep::Restart(_) if hint::is_local() => return format!("{what} by hand, as before"),
        NextStep::Start(_) | NextStep::Restart(_) => return format!("{what} {}", hint::BY_THE_GUIDE),
        NextStep::Heal(id) => command_line(Verb::Heal, Name::Replica(*id)),
        NextStep::Init | NextStep::FindLostCluster if can_reset => {
            let reset = hint::command("cluster reset");
            return format!("if the replicas' data is gone, restore a backup, or start over with: {reset}");
        }
        NextStep::ReplaceCorrupt(id) if controls(Name::Replica(*id)) => {
            hint::command(format!("cluster replace {id}")).to_string()
        }
        NextStep::ReplaceCorrupt(_) => return format!("{what}; see: {}", hint::help("members replace")),
        NextStep::Recover => hint::help("recover").to_string(),
        _ if let Some(words) = step.command() => hint::command(words).to_string(),
        _ => return what,
    };
    format!("{what} with: {command}")
}

/// Returns what is wrong with a replica that has responded with `health`. If the replica is not ready and the survey
/// does not show why, asks the replica for the reason.
pub(super) async fn fault(
    survey: &Survey,
    blocker: Option<Blocker>,
    replica: &Replica,
    health: &Health,
) -> Option<String> {
    let id = replica.id;
    // Check the version first, because an older release can be the reason why the leader does not reach the replica.
    if survey.overview.healths().any(|other| other.binary_version > health.binary_version) {
        return Some(format!("replica {id} runs an older release than the others"));
    }
    // Report no fault for an isolated, empty or removed replica. It has its own step, which solves its other problems.
    if health.isolated || health.has_no_data() || survey.overview.is_removed(health) {
        return None;
    }
    // Prefer the leader's description of the problem, unless the replica is corrupt. In that case the leader knows only
    // that the replica does not respond, so the replica itself is asked below.
    if !health.has_unusable_data()
        && let Some(problem) = survey.member(replica.id).and_then(|member| member.problem.clone())
    {
        return Some(problem);
    }
    if health.ready && health.corrupt_copies > 0 {
        return Some(format!(
            "replica {id} was repaired; check its disk, then delete the corrupt-N subdirectories of its data directory"
        ));
    }
    // Without a quorum no replica is ready, and the cluster summary gives the cause. So report only a
    // corrupt replica in that case.
    let lacks_quorum = matches!(blocker, Some(Blocker::Quorum | Blocker::Stalled | Blocker::LostCluster));
    if health.ready || (lacks_quorum && !health.has_unusable_data()) {
        return None;
    }
    Some(format!("replica {id} is not ready: {}", replica.ready().await.err()?))
}

/// Returns one line for each distinct warning, prefixed with the processes that report it. Every replica
/// forwards the warnings of the frontends and the catalog, so the reports contain duplicates.
pub(super) fn warnings(overview: &Overview) -> Vec<String> {
    let own = BTreeMap::from([("this command".to_owned(), bazaar_runtime::telemetry::warnings::all())]);
    let heard = overview.healths().flat_map(|health| &health.warnings);
    let mut processes: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (process, texts) in heard.chain(&own) {
        for text in texts {
            processes.entry(text).or_default().insert(process);
        }
    }
    processes.into_iter().map(|(text, names)| format!("{}: {text}", Vec::from_iter(names).join(", "))).collect()
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::api::Role;
    use bazaar_runtime::storage::data_dir::BOOTSTRAPPED_FILE;

    use super::*;
    use crate::{
        api::access::AccessArgs,
        context::{Context, GlobalArgs, Purpose},
        local_cluster::ClusterDirectory,
        output::terminal::{Colour, Format},
    };

    /// Replica 1 has this role. If `by_hand` is set, it runs on this machine with pid 42, beside the catalog.
    fn survey(role: Role, by_hand: Option<bool>) -> Survey {
        let catalog = LocalProcess { name: Name::Catalog, pid: 41, paused: false, by_hand: false };
        let replica = by_hand.map(|by_hand| LocalProcess { name: Name::Replica(1), pid: 42, paused: false, by_hand });
        Survey {
            replicas: Vec::new(),
            overview: Overview::new(vec![ReplicaReport { id: 1, health: Ok(Health::new(1, role)) }]),
            digests: Vec::new(),
            digest_number: 0,
            members: Vec::new(),
            catalog: None,
            frontends: Vec::new(),
            processes: [catalog].into_iter().chain(replica).collect(),
        }
    }

    #[test]
    fn bazaar_cluster_is_suggested_only_for_a_process_that_it_controls() {
        let replica = || Process::Replica(1);
        for (step, by_hand, expected) in [
            (NextStep::Resume(replica()), Some(false), " cluster resume 1"),
            (NextStep::Resume(replica()), Some(true), "resume it with: kill -CONT 42"),
            (NextStep::Restart(replica()), Some(false), " cluster restart 1"),
            (NextStep::Restart(replica()), Some(true), "restart it by hand (pid 42)"),
            (NextStep::Restart(replica()), None, "restart it by hand, as before"),
            (NextStep::ReplaceCorrupt(1), Some(false), " cluster replace 1"),
            (NextStep::ReplaceCorrupt(1), Some(true), " members replace --help"),
            (NextStep::ReplaceCorrupt(1), None, " members replace --help"),
            (NextStep::Recover, None, " recover --help"),
        ] {
            let advice = advice(&step, &survey(Role::Follower, by_hand), None);
            assert!(advice.contains(expected), "{expected}: {advice}");
        }
    }

    #[test]
    fn a_reset_is_offered_only_for_empty_replicas_of_a_local_cluster_that_has_run() {
        let data = tempfile::tempdir().unwrap();
        let access = AccessArgs::default();
        let args = GlobalArgs { url: None, config: None, access, output: Format::Table, color: Colour::Always };
        let context = Context::new(args, None, Purpose::Files).unwrap();
        let local = LocalCluster { context, directory: ClusterDirectory::at(data.path()) };
        let offers = |survey, local| advice(&NextStep::Init, &survey, local).contains(" cluster reset");
        assert!(!offers(survey(Role::Joining, Some(false)), Some(&local)));
        let marker = data.path().join(BOOTSTRAPPED_FILE);
        std::fs::create_dir_all(marker.parent().unwrap()).unwrap();
        std::fs::write(marker, "").unwrap();
        assert!(offers(survey(Role::Joining, Some(false)), Some(&local)));
        assert!(!offers(survey(Role::Follower, Some(false)), Some(&local)));
        assert!(!offers(survey(Role::Joining, Some(true)), Some(&local)));
        assert!(!offers(survey(Role::Joining, Some(false)), None));
        let start = advice(&NextStep::Start(vec![Process::Catalog]), &survey(Role::Follower, None), Some(&local));
        assert!(start.contains(" cluster start"), "{start}");
    }
}
