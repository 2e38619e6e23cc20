//! Bootstraps a cluster in two steps (ADR 0010): every member agrees to one plan, and then every member starts.

use std::{collections::BTreeMap, io};

use bazaar_protocol::{
    ApiError, ClusterId, ErrorKind,
    api::{BootstrapPlan, BootstrapStep, BootstrapView, InitialMember},
};
use openraft::{
    EntryPayload, Membership,
    storage::{IOFlushed, RaftLogStorage as _},
    vote::RaftLeaderId as _,
};

use crate::{
    membership::{
        claims::{Claimant, ClusterClaims},
        identity::Identity,
    },
    raft::{
        log_store::{LogBounds, LogStore},
        types::{Entry, LogId, Member, RaftId, Vote},
    },
};

/// What a replica must do for a [`BootstrapStep`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// The step is already done.
    Nothing,
    /// Durably record this plan.
    Prepare(BootstrapPlan),
    /// Durably join this cluster, and start.
    Begin(ClusterId),
}

/// Decides what a replica must do for a step of `bazaar init`, or rejects the step. A plan that names an earlier data
/// directory of this replica is rejected, because the replica may have voted before it lost that directory.
pub fn check_step(identity: &Identity, step: &BootstrapStep) -> Result<Action, ApiError> {
    let (BootstrapStep::Prepare(plan) | BootstrapStep::Begin(plan)) = step;
    let id = identity.replica_id;
    let conflict = |why: &str| {
        let text = format!("replica {id} {why}; run bazaar init again");
        Err(ApiError::new(ErrorKind::MembershipConflict, text))
    };
    // A member never changes its cluster. A step of its own cluster succeeds, because `bazaar init` retries steps whose
    // response was lost.
    if let Some(own) = &identity.cluster_id {
        return if *own == plan.cluster_id {
            Ok(Action::Nothing)
        } else {
            Err(ApiError::new(ErrorKind::WrongCluster, format!("replica {id} belongs to cluster {own}")))
        };
    }
    // The plan names an earlier data directory of this replica. The cluster may have started with that one, and this
    // directory knows neither its votes nor its entries (ADR 0008).
    if !plan.names(id, identity.incarnation) {
        return conflict("has a new data directory since the bootstrap started");
    }
    match (&identity.bootstrap_plan, step) {
        // Two runs of `bazaar init` are racing. Each needs all members, and a member agrees to one plan only, so at
        // most one of them creates a cluster.
        (Some(own), _) if own != plan => conflict("agreed to bootstrap with a different plan"),
        (Some(_), BootstrapStep::Prepare(_)) => Ok(Action::Nothing),
        (None, BootstrapStep::Prepare(_)) => Ok(Action::Prepare(plan.clone())),
        // `bazaar init` sends this step only after every member has stored the plan.
        (Some(_), BootstrapStep::Begin(_)) => Ok(Action::Begin(plan.cluster_id.clone())),
        (None, BootstrapStep::Begin(_)) => conflict("has not agreed to this bootstrap plan yet"),
    }
}

/// This replica's progress in a bootstrap. `bazaar init` reads it to start one, or to resume an interrupted one.
pub(crate) fn view(identity: &Identity, claims: &ClusterClaims) -> BootstrapView {
    BootstrapView {
        id: identity.replica_id,
        incarnation: identity.incarnation,
        cluster_id: identity.cluster_id.clone(),
        prepared: if identity.cluster_id.is_none() { identity.bootstrap_plan.clone() } else { None },
        expected_cluster_id: claims.expected(),
        hears_catalog: claims.hears(Claimant::Catalog),
    }
}

/// Writes the first log entry of a new cluster, which lists its members, unless the log is already initialised. Returns
/// whether the cluster is still new: this replica is one of the first members, and has no entry from any leader yet.
///
/// All members write the same entry, so it does not matter which one leads first. openraft's `initialize` writes it too,
/// but would start an election on every replica.
pub(crate) async fn begin_log(log: &mut LogStore, identity: &Identity) -> io::Result<bool> {
    let Some(members) = first_members(identity) else { return Ok(false) };
    // Only a log that never had an entry gets this one. It has term 0, in which no leader is elected, so it cannot
    // conflict with an entry of a leader.
    if log.bounds() == LogBounds::default() {
        let membership =
            Membership::new(vec![members.keys().copied().collect()], members).expect("every voter is a member");
        let log_id = LogId::new(Vote::new(0, identity.raft_id()).leader_id.to_committed(), 0);
        log.append([Entry { log_id, payload: EntryPayload::Membership(membership) }], IOFlushed::noop()).await?;
        log.flushed().await?;
    }
    Ok(log.bounds().last.is_some_and(|last| last.index == 0))
}

/// The members for the first entry of this replica's log. `None` if the replica joined an existing cluster, because the
/// leader then sends it the log, or if it was restored, because its state then has the members.
fn first_members(identity: &Identity) -> Option<BTreeMap<RaftId, Member>> {
    let plan = identity.bootstrap_plan.as_ref()?;
    // The replica agreed to a plan that was never executed, and was then added to another cluster.
    if identity.cluster_id.as_ref() != Some(&plan.cluster_id) {
        return None;
    }
    Some(planned_members(&plan.members))
}

/// Converts the members in the plan of a bootstrap or a restore.
pub(crate) fn planned_members(members: &[InitialMember]) -> BTreeMap<RaftId, Member> {
    let member = |member: &InitialMember| {
        let id = RaftId { replica: member.id, incarnation: member.incarnation };
        let peers = member.peers.clone();
        let service = member.service.clone();
        let admin = member.admin.clone();
        (id, Member { peers, service, admin })
    };
    members.iter().map(member).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(cluster: &str, incarnations: [u64; 3]) -> BootstrapPlan {
        let member = |(id, incarnation)| InitialMember {
            id,
            incarnation,
            service: format!("s{id}:1"),
            peers: format!("p{id}:1"),
            admin: format!("a{id}:1"),
        };
        BootstrapPlan { cluster_id: cluster.parse().unwrap(), members: (1..).zip(incarnations).map(member).collect() }
    }

    fn replica_2(directory: &tempfile::TempDir) -> Identity {
        Identity::establish(directory.path(), 2).unwrap()
    }

    fn conflict(why: &str) -> Result<Action, ApiError> {
        Err(ApiError::new(ErrorKind::MembershipConflict, format!("replica 2 {why}; run bazaar init again")))
    }

    #[test]
    fn a_replica_starts_only_a_cluster_to_which_it_agreed() {
        let directory = tempfile::tempdir().unwrap();
        let mut identity = replica_2(&directory);
        let [own, other] = ["c", "d"].map(|cluster| plan(cluster, [11, identity.incarnation, 13]));
        let begin = BootstrapStep::Begin(own.clone());
        assert_eq!(check_step(&identity, &begin), conflict("has not agreed to this bootstrap plan yet"));
        let prepare = BootstrapStep::Prepare(own.clone());
        assert_eq!(check_step(&identity, &prepare).unwrap(), Action::Prepare(own.clone()));
        identity.prepare(directory.path(), own.clone()).unwrap();

        // The plan survives a restart, and other plans are rejected.
        let identity = replica_2(&directory);
        let BootstrapView { prepared, cluster_id, expected_cluster_id, .. } =
            view(&identity, &ClusterClaims::default());
        assert_eq!((prepared, cluster_id, expected_cluster_id), (Some(own.clone()), None, None), "it is no member yet");
        assert_eq!(check_step(&identity, &prepare).unwrap(), Action::Nothing);
        for step in [BootstrapStep::Prepare(other.clone()), BootstrapStep::Begin(other)] {
            assert_eq!(check_step(&identity, &step), conflict("agreed to bootstrap with a different plan"));
        }
        assert_eq!(check_step(&identity, &begin).unwrap(), Action::Begin("c".parse().unwrap()));
    }

    #[test]
    fn a_replica_with_a_new_data_directory_cannot_continue_the_bootstrap() {
        let [before, after] = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let own = plan("c", [11, replica_2(&before).incarnation, 13]);
        let wiped = replica_2(&after);
        for step in [BootstrapStep::Prepare(own.clone()), BootstrapStep::Begin(own)] {
            assert_eq!(check_step(&wiped, &step), conflict("has a new data directory since the bootstrap started"));
        }
    }

    #[test]
    fn a_member_does_not_join_another_bootstrap() {
        let directory = tempfile::tempdir().unwrap();
        let mut identity = replica_2(&directory);
        let own = plan("c", [11, identity.incarnation, 13]);
        identity.prepare(directory.path(), own.clone()).unwrap();
        identity.join(directory.path(), "c".parse().unwrap()).unwrap();
        assert_eq!(check_step(&identity, &BootstrapStep::Begin(own)).unwrap(), Action::Nothing);
        let other = BootstrapStep::Prepare(plan("d", [11, identity.incarnation, 13]));
        assert_eq!(
            check_step(&identity, &other),
            Err(ApiError::new(ErrorKind::WrongCluster, "replica 2 belongs to cluster c"))
        );
        let expected = BootstrapView {
            id: 2,
            incarnation: identity.incarnation,
            cluster_id: "c".parse().ok(),
            prepared: None,
            expected_cluster_id: None,
            hears_catalog: false,
        };
        assert_eq!(view(&identity, &ClusterClaims::default()), expected);
    }

    #[test]
    fn only_a_bootstrapped_member_starts_a_log() {
        let directory = tempfile::tempdir().unwrap();
        let mut identity = replica_2(&directory);
        let own = plan("c", [11, identity.incarnation, 13]);
        identity.prepare(directory.path(), own).unwrap();
        identity.join(directory.path(), "c".parse().unwrap()).unwrap();
        let members = first_members(&identity).unwrap();
        assert_eq!(members.keys().map(|id| id.incarnation).collect::<Vec<_>>(), [11, identity.incarnation, 13]);
        let expected = Member { peers: "p2:1".into(), service: "s2:1".into(), admin: "a2:1".into() };
        assert_eq!(members[&identity.raft_id()], expected);

        // The replica agreed to a plan, but joined another cluster before it was carried out.
        identity.join(directory.path(), "d".parse().unwrap()).unwrap();
        assert_eq!(first_members(&identity), None);
    }

    #[tokio::test]
    async fn the_first_entry_is_written_once_and_the_cluster_is_new_until_a_leader_adds_one() {
        let directory = tempfile::tempdir().unwrap();
        let mut identity = replica_2(&directory);
        let mut log = LogStore::open(&directory.path().join("raft"), |_| {}).unwrap();
        identity.cluster_id = Some("c".parse().unwrap());
        assert!(!begin_log(&mut log, &identity).await.unwrap(), "it has joined an existing cluster");
        assert_eq!(log.bounds(), LogBounds::default());

        identity.bootstrap_plan = Some(plan("c", [11, identity.incarnation, 13]));
        for _start in 0..2 {
            assert!(begin_log(&mut log, &identity).await.unwrap());
        }
        assert_eq!(log.bounds().last, Some(crate::raft::log_store::test_entries::log_id(0, 0)), "no leader has term 0");
        log.write_entries([crate::raft::log_store::test_entries::blank(1, 1)]).unwrap();
        let before = log.bounds();
        assert!(!begin_log(&mut log, &identity).await.unwrap());
        assert_eq!(log.bounds(), before);
    }
}
