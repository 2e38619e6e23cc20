//! Decides what `bazaar init` does, from the responses of the replicas.

use bazaar_protocol::{
    ClusterId, ReplicaId,
    api::{BootstrapPlan, BootstrapView, InitialMember, LOST_CLUSTER_HINT},
    config::ReplicaConfig,
};

use crate::output::{exit::Failure, hint};

/// What `bazaar init` should do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum InitAction {
    /// No replica belongs to a cluster yet. Create one with this plan.
    Create(BootstrapPlan),
    /// A cluster exists already. If its creation was interrupted, complete it.
    Finish {
        cluster_id: ClusterId,
        /// The initial members that have stored the plan but have not started it.
        unfinished: Option<Unfinished>,
        /// Replicas that have neither the data nor the plan of this cluster.
        outsiders: Vec<ReplicaId>,
    },
    /// It is not clear yet whether a cluster exists, or which one. Retry later. The text says why.
    Wait(String),
    /// The replicas are empty, but the catalog or a frontend remembers a cluster, so a new one must not be created. If
    /// that process has just been stopped, the replicas need a moment to notice it.
    Refuse(String),
    /// The replicas contradict each other or the configuration. The text tells the operator what to correct.
    Fail(String),
}

/// The replicas that have stored the plan for a new cluster, but were not yet told to start it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Unfinished {
    pub(super) plan: BootstrapPlan,
    pub(super) ids: Vec<ReplicaId>,
}

/// Decides what `bazaar init` should do. `views` has the response of each of the `replicas`, in the same order.
/// `with_quorum` is the cluster that has a quorum among them, if any.
pub(super) fn choose(
    replicas: &[ReplicaConfig],
    views: &[Result<BootstrapView, Failure>],
    with_quorum: Option<&ClusterId>,
) -> InitAction {
    let responded: Vec<&BootstrapView> = views.iter().flatten().collect();
    for (replica, view) in replicas.iter().zip(views) {
        if let Ok(view) = view
            && view.id != replica.id
        {
            return InitAction::Fail(format!(
                "address {} belongs to replica {}, not replica {}; correct the configuration",
                replica.admin, view.id, replica.id
            ));
        }
    }
    let mut clusters = responded.iter().filter_map(|view| view.cluster_id.as_ref());
    if let Some(cluster_id) = with_quorum.or_else(|| clusters.next()) {
        return match clusters.find(|other| *other != cluster_id && with_quorum.is_none()) {
            // A replica that is still starting may decide between them.
            Some(other) => {
                InitAction::Wait(format!("the replicas belong to different clusters, {cluster_id} and {other}"))
            }
            None => finish(cluster_id, &responded),
        };
    }
    for (replica, view) in replicas.iter().zip(views) {
        if let Err(failure) = view {
            return InitAction::Wait(format!(
                "replica {} is not responding at {} ({failure})",
                replica.id, replica.admin
            ));
        }
    }
    if let Some(expected) = responded.iter().find_map(|view| view.expected_cluster_id.as_ref()) {
        return InitAction::Refuse(format!(
            "the replicas are empty, but cluster {expected} has run here, and a new one would sell its stocks again; \
             {LOST_CLUSTER_HINT}"
        ));
    }
    match responded.iter().find_map(|view| view.prepared.as_ref()) {
        Some(plan) => resume(plan, &responded),
        None => InitAction::Create(new_plan(replicas, &responded)),
    }
}

/// Decides what is left to do when at least one replica already belongs to the cluster `cluster_id`.
fn finish(cluster_id: &ClusterId, responded: &[&BootstrapView]) -> InitAction {
    // `prepared` returns a replica's stored plan if that plan is for this cluster. `waiting` lists the replicas that
    // belong to no cluster yet. Those with the plan must still begin, and the others are outsiders.
    let prepared = |view: &BootstrapView| view.prepared.clone().filter(|plan| plan.cluster_id == *cluster_id);
    let waiting = || responded.iter().filter(|view| view.cluster_id.is_none());
    let unfinished = waiting().find_map(|view| prepared(view)).map(|plan| Unfinished {
        ids: waiting().filter(|view| view.prepared.as_ref() == Some(&plan)).map(|view| view.id).collect(),
        plan,
    });
    let is_outside = |view: &&&BootstrapView| view.cluster_id.as_ref() != Some(cluster_id) && prepared(view).is_none();
    let outsiders = responded.iter().filter(is_outside).map(|view| view.id).collect();
    InitAction::Finish { cluster_id: cluster_id.to_owned(), unfinished, outsiders }
}

/// Handles a plan that an interrupted `bazaar init` has stored, but that no replica has started. The plan is reused,
/// unless a replica has since received a new data directory or stored another plan.
fn resume(plan: &BootstrapPlan, responded: &[&BootstrapView]) -> InitAction {
    let fits = |view: &&&BootstrapView| {
        plan.names(view.id, view.incarnation) && view.prepared.as_ref().is_none_or(|prepared| prepared == plan)
    };
    match responded.iter().find(|view| !fits(view)) {
        None => InitAction::Create(plan.clone()),
        Some(view) => InitAction::Fail(format!(
            "replica {} got a new data directory after {init} was interrupted; empty the data directories of all \
             replicas, which have no data yet, and run {init} again",
            view.id,
            init = hint::quoted("init")
        )),
    }
}

/// Creates the plan for a new cluster. Its id is computed from the replicas' incarnations, the random numbers of their
/// data directories. So concurrent `bazaar init` commands compute the same plan.
fn new_plan(replicas: &[ReplicaConfig], responded: &[&BootstrapView]) -> BootstrapPlan {
    let id = responded.iter().fold(0_u64, |id, view| id.rotate_left(16) ^ view.incarnation);
    let member = |(replica, view): (&ReplicaConfig, &&BootstrapView)| InitialMember {
        id: replica.id,
        incarnation: view.incarnation,
        service: replica.service.to_string(),
        peers: replica.peers.to_string(),
        admin: replica.admin.to_string(),
    };
    BootstrapPlan { cluster_id: ClusterId::new(id), members: replicas.iter().zip(responded).map(member).collect() }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::config::ClusterConfig;

    use super::*;

    fn replicas() -> Vec<ReplicaConfig> {
        let replica =
            |id| format!("[[replica]]\nid = {id}\nservice = \"o{id}:1\"\npeers = \"o{id}:2\"\nadmin = \"o{id}:3\"\n");
        ClusterConfig::parse(&[1, 2, 3].map(replica).concat()).unwrap().replicas
    }

    fn waiting(id: ReplicaId) -> BootstrapView {
        BootstrapView {
            id,
            incarnation: 100 + id,
            cluster_id: None,
            prepared: None,
            expected_cluster_id: None,
            hears_catalog: true,
        }
    }

    fn member(id: ReplicaId, cluster: &str) -> BootstrapView {
        BootstrapView { cluster_id: Some(cluster.parse().unwrap()), ..waiting(id) }
    }

    fn action(views: [Result<BootstrapView, Failure>; 3]) -> InitAction {
        choose(&replicas(), &views, None)
    }

    /// The plan for three new replicas.
    fn plan() -> BootstrapPlan {
        match action([1, 2, 3].map(|id| Ok(waiting(id)))) {
            InitAction::Create(plan) => plan,
            other => panic!("{other:?}"),
        }
    }

    fn prepared(id: ReplicaId) -> BootstrapView {
        BootstrapView { prepared: Some(plan()), ..waiting(id) }
    }

    #[test]
    fn three_new_replicas_create_a_cluster() {
        let plan = plan();
        assert_eq!(plan.cluster_id, self::plan().cluster_id, "two calls at once agree");
        assert_eq!(
            plan.members.iter().map(|member| (member.id, member.incarnation)).collect::<Vec<_>>(),
            [(1, 101), (2, 102), (3, 103)]
        );
        assert_eq!(plan.members[1].peers, "o2:2");
        assert_eq!([&plan.members[1].service, &plan.members[1].admin], ["o2:1", "o2:3"]);
    }

    #[test]
    fn no_cluster_is_created_while_a_replica_is_silent() {
        let failure = Failure::Refused(String::new());
        let why = format!("replica 3 is not responding at o3:3 ({failure})");
        assert_eq!(action([Ok(waiting(1)), Ok(waiting(2)), Err(failure)]), InitAction::Wait(why));
    }

    #[test]
    fn no_cluster_is_created_where_another_has_run() {
        let reminded = BootstrapView { expected_cluster_id: Some("old".parse().unwrap()), ..waiting(2) };
        let why = "the replicas are empty, but cluster old has run here, and a new one would sell its stocks again";
        let expected = InitAction::Refuse(format!("{why}; {LOST_CLUSTER_HINT}"));
        assert_eq!(action([Ok(waiting(1)), Ok(reminded), Ok(waiting(3))]), expected);
    }

    #[test]
    fn an_interrupted_call_is_resumed_only_with_the_same_directories() {
        assert_eq!(action([Ok(prepared(1)), Ok(waiting(2)), Ok(waiting(3))]), InitAction::Create(plan()));
        assert_eq!(action([1, 2, 3].map(|id| Ok(prepared(id)))), InitAction::Create(plan()));
        let wiped = BootstrapView { incarnation: 7, ..waiting(2) };
        assert!(matches!(action([Ok(prepared(1)), Ok(wiped), Ok(prepared(3))]), InitAction::Fail(_)));
        let other = BootstrapPlan { cluster_id: "other".parse().unwrap(), ..plan() };
        let of_another = BootstrapView { prepared: Some(other), ..waiting(3) };
        assert!(matches!(action([Ok(prepared(1)), Ok(waiting(2)), Ok(of_another)]), InitAction::Fail(_)));
    }

    #[test]
    fn initial_members_that_have_not_begun_are_finished() {
        let cluster_id = plan().cluster_id;
        let action = action([Ok(member(1, &cluster_id)), Ok(prepared(2)), Err(Failure::Timeout)]);
        let unfinished = Some(Unfinished { plan: plan(), ids: vec![2] });
        assert_eq!(action, InitAction::Finish { cluster_id, unfinished, outsiders: vec![] });
    }

    #[test]
    fn a_member_that_lost_its_data_is_an_outsider() {
        let outsider =
            |id| InitAction::Finish { cluster_id: "c".parse().unwrap(), unfinished: None, outsiders: vec![id] };
        assert_eq!(action([Ok(member(1, "c")), Ok(waiting(2)), Ok(member(3, "c"))]), outsider(2));
        // It had stored an earlier plan, which was abandoned.
        assert_eq!(action([Ok(member(1, "c")), Ok(prepared(2)), Err(Failure::Refused(String::new()))]), outsider(2));
    }

    #[test]
    fn replicas_of_two_clusters_or_at_wrong_addresses_are_rejected_unless_one_has_a_quorum() {
        let views = [Ok(member(1, "d")), Ok(member(2, "c")), Ok(member(3, "c"))];
        assert!(matches!(action(views.clone()), InitAction::Wait(_)));
        let cluster_id: ClusterId = "c".parse().unwrap();
        let found = choose(&replicas(), &views, Some(&cluster_id));
        assert_eq!(found, InitAction::Finish { cluster_id, unfinished: None, outsiders: vec![1] });
        let why = "address o2:3 belongs to replica 3, not replica 2; correct the configuration";
        assert_eq!(action([Ok(waiting(1)), Ok(waiting(3)), Ok(waiting(2))]), InitAction::Fail(why.into()));
    }

    #[test]
    fn only_a_waiting_replica_with_the_same_plan_is_told_to_begin() {
        let plan = plan();
        let begun = BootstrapView { prepared: Some(plan.clone()), ..member(1, &plan.cluster_id) };
        let unfinished = Some(Unfinished { plan: plan.clone(), ids: vec![2] });
        let expected = InitAction::Finish { cluster_id: plan.cluster_id, unfinished, outsiders: vec![3] };
        assert_eq!(action([Ok(begun), Ok(prepared(2)), Ok(waiting(3))]), expected);
    }
}
