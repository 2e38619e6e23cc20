//! Determines from the responses which processes need attention and what the operator should do.

use bazaar_protocol::{
    ReplicaId,
    api::{Health, is_restored_after},
    status::health::{Blocker, healths, main_cluster, newest_leader},
};

use super::{
    outage::{Outage, outage},
    survey::Survey,
};
use crate::{api::admin::Replica, local_cluster::Name, output::exit::Failure};

/// What is wrong with a replica that responds.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Fault {
    /// Another replica runs a newer release.
    OlderBinary(ReplicaId),
    /// The leader reports this problem; the text is verbatim.
    Reported(String),
    /// The replica works again after a repair, but still keeps copies of its corrupt files.
    Repaired(ReplicaId),
    /// The replica's readiness check failed with this error.
    NotReady(ReplicaId, Failure),
}

/// Something that the operator should do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Create the cluster, because all data directories are empty.
    Init,
    /// Restore the previous cluster's data, or abandon that cluster.
    FindLostCluster,
    /// Use credentials that the processes accept.
    FixCredentials,
    /// Start these processes.
    Start(Vec<Name>),
    /// Check the network to this unresponsive process, or restart the process.
    Restart(Name),
    /// Resume this paused process of a local cluster.
    Resume(Name),
    /// Reconnect this isolated replica.
    Heal(Name),
    /// Replace this voter, whose data directory is empty.
    Replace(ReplicaId),
    /// Make this new replica a voter.
    Add(ReplicaId),
    /// Choose between this replica's cluster and that of the others.
    ChooseCluster(Name),
    /// Run an interrupted restore again.
    FinishRestore,
    /// The same, or give that restore up by replacing this replica, which has switched to this cluster.
    FinishOrAbandon(ReplicaId, String),
    /// Replace this replica, which has missed a restore and still has the data of this cluster.
    ReplaceOld(ReplicaId, String),
    /// Locate the replicas' data, or recover from what remains.
    Recover,
    /// Free disk space on the replicas.
    MakeSpace,
    /// Check the network and the disks of the replicas.
    CheckReplicas,
    /// Wait for the election, and check the replicas if it does not end.
    AwaitLeader,
    /// Transfer leadership to this replica, because the leader's host is suspect.
    Transfer(ReplicaId),
    /// Check the frontend at this address.
    CheckFrontend(String),
    /// Specify another frontend, because none of those that were asked is usable.
    NameAnotherFrontend,
}

/// Lists the processes that need attention: first the replicas, then the catalog, then the frontends.
pub(super) fn outages(survey: &Survey) -> Vec<(Name, Outage)> {
    let main = main_cluster(&survey.reports);
    let replicas = survey.reports.iter().zip(&survey.outages).filter_map(|(report, outage)| {
        let cluster = report.health.as_ref().ok().and_then(|health| health.cluster_id.as_ref());
        let outage = match *outage {
            None if cluster.is_some() && cluster != main => Outage::OtherCluster,
            Some(outage) if survey.voters.contains(&report.id) => outage,
            Some(Outage::Empty) => Outage::New,
            // The replica works, or it is not a voter and so the cluster does not need it.
            _ => return None,
        };
        Some((Name::Replica(report.id), outage))
    });
    let catalog = survey.catalog.as_ref().and_then(outage).map(|outage| (Name::Catalog, outage));
    let frontends = survey.frontends.iter().filter_map(|row| Some((row.name, row.outage?)));
    replicas.chain(catalog).chain(frontends).collect()
}

/// Returns the steps that resolve the `outages`, followed by the steps that remove the `blocker`. `blocker` is the
/// reason why the cluster accepts no trades, if there is one.
pub(super) fn next_steps(blocker: Option<Blocker>, outages: &[(Name, Outage)]) -> Vec<Step> {
    // If the replicas have no cluster data, all other steps are pointless, so suggest only one step.
    match blocker {
        Some(Blocker::NotBootstrapped) => return vec![Step::Init],
        Some(Blocker::LostCluster) => return vec![Step::FindLostCluster],
        Some(Blocker::Leader | Blocker::Quorum | Blocker::Stalled | Blocker::NoSpace | Blocker::Frontend) | None => {}
    }
    let mut steps = Vec::new();
    if !processes_with(outages, &[Outage::NotPermitted]).is_empty() {
        steps.push(Step::FixCredentials);
    }
    let stopped = processes_with(outages, &[Outage::Stopped]);
    if !stopped.is_empty() {
        steps.push(Step::Start(stopped));
    }
    // Without a majority, the cluster cannot change its members.
    let can_replace = !matches!(blocker, Some(Blocker::Quorum | Blocker::Stalled));
    steps.extend(outages.iter().filter_map(|&(name, outage)| match (name, outage) {
        (_, Outage::Silent) => Some(Step::Restart(name)),
        (_, Outage::Isolated) => Some(Step::Heal(name)),
        (_, Outage::OtherCluster) => Some(Step::ChooseCluster(name)),
        (Name::Replica(id), Outage::Empty) if can_replace => Some(Step::Replace(id)),
        (Name::Replica(id), Outage::New) => Some(Step::Add(id)),
        (_, Outage::Empty | Outage::New | Outage::Stopped | Outage::NotPermitted) => None,
    }));
    // An isolation already explains why the replicas do not work together, so it needs no hint to check them.
    let is_isolated = !processes_with(outages, &[Outage::Isolated]).is_empty();
    match blocker {
        Some(Blocker::Quorum) if steps.is_empty() => steps.push(Step::Recover),
        Some(Blocker::NoSpace) => steps.push(Step::MakeSpace),
        Some(Blocker::Stalled) if !is_isolated => steps.push(Step::CheckReplicas),
        Some(Blocker::Leader) if !is_isolated => steps.push(Step::AwaitLeader),
        _ => {}
    }
    steps
}

/// The step for replica `id`, whose cluster `own` differs from the `main` one, if a restore explains that.
pub(super) fn step_after_restore(id: ReplicaId, own: &str, main: &str, blocker: Option<Blocker>) -> Option<Step> {
    // Without a majority, the restored cluster cannot replace a member.
    let has_quorum = !matches!(blocker, Some(Blocker::Quorum | Blocker::Stalled));
    if is_restored_after(main, own) && has_quorum {
        return Some(Step::ReplaceOld(id, own.to_owned()));
    }
    if is_restored_after(own, main) && has_quorum {
        return Some(Step::FinishOrAbandon(id, own.to_owned()));
    }
    (is_restored_after(main, own) || is_restored_after(own, main)).then_some(Step::FinishRestore)
}

/// Returns the processes whose outage is one of `kinds`.
pub(super) fn processes_with(outages: &[(Name, Outage)], kinds: &[Outage]) -> Vec<Name> {
    outages.iter().filter(|(_, outage)| kinds.contains(outage)).map(|(name, _)| *name).collect()
}

/// Returns a step for each frontend that has a problem but no outage. Without a leader, a quorum or a catalog, all
/// frontends have problems and the cause lies elsewhere, so there are no such steps.
pub(super) fn frontend_steps(survey: &Survey, blocker: Option<Blocker>) -> Vec<Step> {
    let others_work = blocker.is_none() && newest_leader(&survey.reports).is_some() && survey.catalog.is_none();
    if blocker != Some(Blocker::Frontend) && !others_work {
        return Vec::new();
    }
    let faulty = survey.frontends.iter().filter(|row| row.outage.is_none() && row.report.problem.is_some());
    faulty.map(|row| Step::CheckFrontend(row.report.address.clone())).collect()
}

/// Returns what is wrong with a replica that has responded with `health`. If the replica is not ready and the survey
/// does not show why, asks the replica for the reason.
pub(super) async fn fault(
    survey: &Survey,
    blocker: Option<Blocker>,
    replica: &Replica,
    health: &Health,
) -> Option<Fault> {
    // Check the version first, because an older release can be the reason why the leader does not reach the replica.
    if healths(&survey.reports).any(|other| other.binary_version > health.binary_version) {
        return Some(Fault::OlderBinary(replica.id));
    }
    // Report no fault for an isolated replica. The cluster summary already mentions the isolation, and the
    // replica's other problems follow from that.
    if health.isolated {
        return None;
    }
    // Prefer the leader's description of the problem, unless the replica is corrupt. In that case the leader knows only
    // that the replica does not respond, so the replica itself is asked below.
    if !health.is_corrupt()
        && let Some(problem) = survey.member(replica.id).and_then(|member| member.problem.clone())
    {
        return Some(Fault::Reported(problem));
    }
    if health.ready && health.corrupt_copies > 0 {
        return Some(Fault::Repaired(replica.id));
    }
    // Without a quorum no replica is ready, and the cluster summary gives the cause. So report only a
    // corrupt replica in that case.
    let lacks_quorum = matches!(blocker, Some(Blocker::Quorum | Blocker::Stalled | Blocker::LostCluster));
    if health.ready || health.has_no_data() || (lacks_quorum && !health.is_corrupt()) {
        return None;
    }
    Some(Fault::NotReady(replica.id, replica.ready().await.err()?))
}

#[cfg(test)]
mod tests {
    use super::{
        Name::{Catalog, Replica},
        Outage::*,
        *,
    };
    use crate::output::hint::command;

    #[test]
    fn a_replica_of_another_cluster_is_replaced_only_once_the_restored_one_has_a_majority() {
        for (own, main, blocker, expected) in [
            ("old", "restored-2", None, Some(Step::ReplaceOld(1, "old".into()))),
            ("restored-1", "restored-2", None, Some(Step::ReplaceOld(1, "restored-1".into()))),
            ("old", "restored-2", Some(Blocker::Quorum), Some(Step::FinishRestore)),
            ("restored-2", "old", None, Some(Step::FinishOrAbandon(1, "restored-2".into()))),
            ("restored-2", "old", Some(Blocker::Quorum), Some(Step::FinishRestore)),
            ("other", "old", None, None),
        ] {
            assert_eq!(step_after_restore(1, own, main, blocker), expected, "{own} beside {main}");
        }
    }

    #[test]
    fn every_problem_has_a_next_step() {
        let steps = |blocker, outages: &[(Name, Outage)]| {
            next_steps(blocker, outages).iter().map(Step::to_string).collect::<Vec<_>>().join("\n")
        };
        assert_eq!(steps(None, &[]), "");
        assert_eq!(
            steps(None, &[(Replica(1), Stopped), (Replica(2), Silent), (Replica(3), Empty), (Catalog, Stopped)]),
            format!(
                "start replica-1, catalog, for example with: {}\n\
                 check the network to replica-2, or restart it with: {}\n\
                 if replica-3 has lost its data, run: {}",
                command("cluster start"),
                command("cluster restart 2"),
                command("members replace 3")
            )
        );
        let init = command("init").to_string();
        assert!(steps(Some(Blocker::NotBootstrapped), &[(Catalog, Stopped)]).contains(&init));
        assert!(!steps(Some(Blocker::LostCluster), &[(Replica(1), Empty)]).contains(&init));
        assert!(steps(Some(Blocker::Leader), &[(Replica(3), Stopped)]).contains("start replica-3"));
        assert!(steps(None, &[(Replica(4), New)]).ends_with(&command("members add 4").to_string()));
        assert_eq!(steps(Some(Blocker::Stalled), &[]), "check the network between the replicas, and their disks");
        assert_eq!(next_steps(Some(Blocker::Quorum), &[(Replica(1), Empty), (Replica(2), Empty)]), [Step::Recover]);
        assert!(Step::Recover.to_string().ends_with(" recover --help"));
    }
}
