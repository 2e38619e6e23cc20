//! Decides what the operator should do next.
//!
//! Two rules hold. A step never names a healthy process. And the first step can succeed in the present state, so that
//! an operator who takes it and asks again arrives at a healthy cluster.

use super::{Absence, Blocker, CatalogProblem, FrontendReport, Overview, Process};
use crate::{
    ClusterId, ReplicaId,
    api::{Health, LOST_CLUSTER_HINT, RELEASE_TOO_OLD, Role},
};

/// Something that the operator should do. Steps sort in the order in which to take them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum NextStep {
    /// Use credentials that the processes accept.
    FixCredentials,
    /// Resume this paused process of a local cluster.
    Resume(Process),
    /// Reconnect this isolated replica.
    Heal(ReplicaId),
    /// Check the network to this silent process, or restart it.
    Restart(Process),
    /// Restart this frontend, so that it forgets its cluster.
    RestartForeign(Process),
    /// Start these processes.
    Start(Vec<Process>),
    /// Bring back the disk that this replica cannot read.
    CheckDisk(ReplicaId),
    /// Install the newer release that has written this replica's data.
    Upgrade(ReplicaId),
    /// Install the new release for this frontend or catalog, because the upgrade is final.
    UpgradeClient(Process),
    /// Create the cluster, because all data directories are empty.
    Init,
    /// Restore the previous cluster's data, or abandon that cluster.
    FindLostCluster,
    /// Run an interrupted restore again.
    FinishRestore,
    /// The same, or give that restore up by replacing this replica, which has switched to this cluster.
    FinishOrAbandon(ReplicaId, ClusterId),
    /// Replace this replica, which has missed a restore and still has the data of this cluster.
    ReplaceOld(ReplicaId, ClusterId),
    /// Choose between this replica's cluster and that of the others.
    ChooseCluster(ReplicaId),
    /// Replace this voter, whose data directory is new.
    Replace(ReplicaId),
    /// Replace this voter, unless it repairs its corrupt data itself.
    ReplaceCorrupt(ReplicaId),
    /// Make this replica a voter.
    Add(ReplicaId),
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
    /// Check this frontend and its network.
    CheckFrontend(Process),
    /// Make an upgrade final. Nothing is wrong until then.
    Finalize,
}

/// Returns the steps for a cluster with this `blocker` and `better_leader`, as the diagnosis has found them.
pub(super) fn next_steps(
    overview: &Overview,
    catalog: Option<&CatalogProblem>,
    frontends: &[FrontendReport],
    blocker: Option<Blocker>,
    better_leader: Option<ReplicaId>,
) -> Vec<NextStep> {
    let mut steps = bring_back(overview, catalog, frontends);
    // A missing process explains why the others have trouble, so they are suspected only if none is missing.
    let is_complete = steps.is_empty();
    let has_quorum = !overview.lacks_quorum()
        && match blocker {
            // Nothing is known to block a cluster whose replicas refuse our credentials.
            None => overview.ready_leader().is_some(),
            Some(blocker) => matches!(blocker, Blocker::Leader | Blocker::NoSpace | Blocker::Frontend),
        };
    steps.extend(overview.healths().filter_map(|health| match (&health.cluster_id, overview.cluster_id()) {
        (Some(own), Some(main)) if own != main => {
            // Without a quorum, the missing replicas decide which cluster has the majority.
            (has_quorum || is_complete).then(|| for_other_cluster(health.id, own, main, has_quorum))
        }
        // Only a quorum can change the membership.
        _ => for_non_voter(health, overview).filter(|_| has_quorum),
    }));
    match blocker {
        Some(Blocker::NotBootstrapped) => steps.push(NextStep::Init),
        Some(Blocker::LostCluster) => steps.push(NextStep::FindLostCluster),
        Some(Blocker::NoSpace) => steps.push(NextStep::MakeSpace),
        Some(Blocker::Quorum) if steps.is_empty() => steps.push(NextStep::Recover),
        Some(Blocker::Stalled) if is_complete => steps.push(NextStep::CheckReplicas),
        Some(Blocker::Leader) if is_complete => steps.push(NextStep::AwaitLeader),
        Some(Blocker::Frontend) | None if is_complete => {
            steps.extend(better_leader.map(NextStep::Transfer));
            let faulty = frontends.iter().filter(|it| it.problem.is_some() && (blocker.is_some() || catalog.is_none()));
            steps.extend(faulty.map(|frontend| NextStep::CheckFrontend(Process::Frontend(frontend.address.clone()))));
        }
        _ => {}
    }
    steps.sort();
    steps.dedup();
    steps
}

/// Returns the steps for the processes that are absent, or cannot take part as they run. Absent replicas count only if they vote.
fn bring_back(overview: &Overview, catalog: Option<&CatalogProblem>, frontends: &[FrontendReport]) -> Vec<NextStep> {
    let mut absent: Vec<(Process, &Absence)> =
        overview.voters().iter().filter_map(|&id| Some((Process::Replica(id), overview.absence(id)?))).collect();
    if let Some(CatalogProblem::Absent(why)) = catalog {
        absent.push((Process::Catalog, why));
    }
    absent
        .extend(frontends.iter().filter_map(|it| Some((Process::Frontend(it.address.clone()), it.absence.as_ref()?))));
    let mut steps: Vec<_> = overview.healths().filter(|it| it.isolated).map(|it| NextStep::Heal(it.id)).collect();
    steps.extend(overview.healths().filter(|it| it.outdated).map(|it| NextStep::Upgrade(it.id)));
    steps.extend(overview.healths().filter(|it| it.unreadable).map(|it| NextStep::CheckDisk(it.id)));
    let is_too_old = |reason: &str| reason.contains(RELEASE_TOO_OLD);
    if matches!(catalog, Some(CatalogProblem::NotReady(reason)) if is_too_old(reason)) {
        steps.push(NextStep::UpgradeClient(Process::Catalog));
    }
    // A frontend that still trades only quotes the catalog.
    let old = frontends.iter().filter(|it| !it.accepts_trades && it.problem.as_deref().is_some_and(is_too_old));
    steps.extend(old.map(|it| NextStep::UpgradeClient(Process::Frontend(it.address.clone()))));
    let foreign = frontends.iter().filter(|it| it.is_foreign);
    steps.extend(foreign.map(|it| NextStep::RestartForeign(Process::Frontend(it.address.clone()))));
    let mut stopped = Vec::new();
    for (process, why) in absent {
        match why {
            Absence::Down(_) => stopped.push(process),
            Absence::Silent(_) => steps.push(NextStep::Restart(process)),
            Absence::Paused => steps.push(NextStep::Resume(process)),
            Absence::Denied(_) => steps.push(NextStep::FixCredentials),
        }
    }
    if !stopped.is_empty() {
        steps.push(NextStep::Start(stopped));
    }
    steps
}

/// The step for replica `id`, whose cluster `own` differs from the `main` one.
fn for_other_cluster(id: ReplicaId, own: &ClusterId, main: &ClusterId, has_quorum: bool) -> NextStep {
    match (main.is_restored_after(own), own.is_restored_after(main)) {
        (false, false) => NextStep::ChooseCluster(id),
        _ if !has_quorum => NextStep::FinishRestore,
        (true, _) => NextStep::ReplaceOld(id, own.to_owned()),
        (_, true) => NextStep::FinishOrAbandon(id, own.to_owned()),
    }
}

/// The step that gives a replica a vote, or `None` if it has one. A learner is what an interrupted command leaves.
fn for_non_voter(health: &Health, overview: &Overview) -> Option<NextStep> {
    let id = health.id;
    match health.role {
        Role::Leader | Role::Follower | Role::Candidate => overview.is_removed(health).then_some(NextStep::Add(id)),
        _ if health.outdated || health.unreadable => None,
        _ if health.has_unusable_data() => Some(NextStep::ReplaceCorrupt(id)),
        _ if overview.voters().contains(&id) => Some(NextStep::Replace(id)),
        _ => Some(NextStep::Add(id)),
    }
}

impl NextStep {
    /// The words after `bazaar` that take this step, if they are the same on every platform.
    pub fn command(&self) -> Option<String> {
        match self {
            Self::Init => Some("init".into()),
            Self::Replace(id) => Some(format!("members replace {id}")),
            Self::FinishOrAbandon(id, old) | Self::ReplaceOld(id, old) => {
                Some(format!("members replace {id} --discard-orders {old}"))
            }
            Self::Add(id) => Some(format!("members add {id}")),
            Self::Transfer(id) => Some(format!("members transfer {id}")),
            Self::Finalize => Some("finalize".into()),
            _ => None,
        }
    }

    /// Says what to do, calling each process by `name`. How to do it depends on what runs the cluster, so the caller may
    /// append that, as in "resume it *with: bazaar cluster resume 2*".
    pub fn sentence(&self, name: impl Fn(&Process) -> String) -> String {
        const CHECK_REPLICAS: &str = "check the network between the replicas, and their disks";
        const FINISH_RESTORE: &str = "a restore is not finished; run the same restore command again";
        let replica = |id: &ReplicaId| name(&Process::Replica(*id));
        match self {
            Self::FixCredentials => {
                "use the operator's configuration (--config) as a user who can read its key, or set \
                 --ca, --certificate and --certificate-key; if only some processes refuse, check their clocks and \
                 certificates"
                    .into()
            }
            Self::Resume(process) => format!("{} is paused; resume it", name(process)),
            Self::Heal(id) => format!("reconnect {}", replica(id)),
            Self::Restart(process) => format!("check the network to {}, or restart it", name(process)),
            Self::RestartForeign(process) => format!("{} belongs to another cluster; restart it", name(process)),
            Self::Start(processes) => format!("start {}", processes.iter().map(name).collect::<Vec<_>>().join(", ")),
            Self::CheckDisk(id) => {
                format!("check the disk of {}; it resumes by itself when its reads work", replica(id))
            }
            Self::Upgrade(id) => {
                format!("upgrade {} again, or read \"Go back\" in docs/guides/operations.md", replica(id))
            }
            Self::UpgradeClient(process) => {
                format!("{} runs a release from before the finalized upgrade; upgrade it", name(process))
            }
            Self::Finalize => {
                "you can still go back; once all processes run the new release and you keep it, finalize the upgrade"
                    .into()
            }
            Self::Init => "check that the replicas' disks are mounted; if the cluster is new, create it".into(),
            Self::FindLostCluster => LOST_CLUSTER_HINT.into(),
            Self::FinishRestore => FINISH_RESTORE.into(),
            Self::FinishOrAbandon(..) => format!("{FINISH_RESTORE}, or abandon it"),
            Self::ReplaceOld(id, _) => format!("{} missed the restore; replace it", replica(id)),
            Self::ChooseCluster(id) => format!(
                "{} and another replica have the data of different clusters; find out which is the current one, and \
                 start all with its directories",
                replica(id)
            ),
            Self::Replace(id) => format!("if {} has lost its data, replace it", replica(id)),
            Self::ReplaceCorrupt(id) => format!("if {} does not repair its corrupt data, replace it", replica(id)),
            Self::Add(id) => format!("{} has no vote; stop it, or add it", replica(id)),
            Self::Recover => {
                "too many replicas have no usable data; check that their disks are mounted, or read how to recover"
                    .into()
            }
            Self::MakeSpace => "free up disk space; trades then resume automatically".into(),
            Self::CheckReplicas => CHECK_REPLICAS.into(),
            Self::AwaitLeader => format!("if no leader is ready in a few seconds, {CHECK_REPLICAS}"),
            Self::Transfer(_) => {
                "the leader's host or network may be the cause; if this persists, transfer leadership".into()
            }
            Self::CheckFrontend(process) => format!("check {} and its network", name(process)),
        }
    }
}
