//! Decides what `bazaar restore` does, from the responses of the replicas.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use bazaar_protocol::{
    ClusterId, ReplicaId,
    api::{
        InitialMember,
        restore::{RestorePlan, RestoreView},
    },
    config::ReplicaConfig,
};
use bazaar_shop::version::{ClusterVersion, FIRST};

/// More baskets than a cluster can create in a millisecond. A restored cluster starts its basket ids at its creation
/// time in Unix milliseconds times this number, which is above all earlier ids. Such ids are exact as JSON numbers until
/// the year 2255.
const BASKETS_PER_MS_MAX: u64 = 1_000;
/// If this computer's clock is behind the time of an earlier restore, the new cluster counts as created this long after
/// that restore. The earlier cluster could only have used up the basket ids in between with billions of baskets.
const BEHIND_CLOCK_STEP: Duration = Duration::from_secs(3_600);
/// A backup of a cluster from after this time, in the year 2112, is forged. Following it would use up the ids.
const PLAUSIBLE_MS_MAX: u64 = (1 << 52) / BASKETS_PER_MS_MAX;

/// What a replica that responds has reported.
#[derive(Debug, Clone)]
pub(super) struct Seen {
    pub(super) view: RestoreView,
    /// The voters of its cluster, if it runs Raft.
    pub(super) voters: Vec<ReplicaId>,
    /// How many orders it has applied.
    pub(super) orders: u64,
    /// Whether a newer release has written its data.
    pub(super) is_outdated: bool,
    /// The version of its cluster, if it runs Raft.
    pub(super) cluster_version: Option<ClusterVersion>,
    /// The newest cluster version that its release supports.
    pub(super) binary_version: ClusterVersion,
    /// Another cluster that the catalog or a frontend expects at its address.
    pub(super) expected_cluster: Option<ClusterId>,
}

impl Seen {
    pub(super) fn is_in(&self, plan: &RestorePlan) -> bool {
        self.view.cluster_id.as_ref() == Some(&plan.cluster_id)
    }
}

/// What is left to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Course {
    /// The plan of an earlier run with the same backup, which this run continues.
    pub(super) resumed: Option<RestorePlan>,
    /// The replicas to switch, in this order.
    pub(super) targets: Vec<ReplicaId>,
}

/// Why nothing may happen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Refusal {
    /// Less than a majority responds.
    TooFew,
    /// These voters cannot be switched, and might keep their cluster running beside the new one.
    OldVotersRemain(Vec<ReplicaId>),
    /// The operator has not agreed to discard the orders of these clusters.
    NoConsent(BTreeSet<ClusterId>),
}

/// Why the cluster version of a backup rules out its restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum VersionConflict {
    /// These replicas run a release that does not support it.
    OldReplicas(Vec<ReplicaId>),
    /// The cluster has this lower version, so the restore would finalize an upgrade.
    NotFinalized(ClusterVersion),
    /// Only a silent replica could tell the version of this cluster, which has run here.
    Unknown(ClusterId),
}

/// Checks that the replicas can run a backup of the cluster `origin` that has this cluster `version`, and that its
/// restore would not finalize an upgrade. Only `bazaar finalize` does that, because it checks all processes first.
///
/// Replicas that are empty, corrupt or outdated know no version. If all `configured` ones are like that, no cluster is
/// left that could go back to an earlier release, and the restore may go ahead.
pub(super) fn check_version(
    configured: usize,
    seen: &[Seen],
    origin: &ClusterId,
    version: ClusterVersion,
) -> Result<(), VersionConflict> {
    let old: Vec<_> = seen.iter().filter(|it| it.binary_version < version).map(|it| it.view.id).collect();
    if !old.is_empty() {
        return Err(VersionConflict::OldReplicas(old));
    }
    // A replica of an older cluster has missed a restore, and says nothing about the present one.
    let known = seen.iter().filter_map(|it| Some((it.view.cluster_id.as_ref()?, it.cluster_version?)));
    let mut remembered = seen.iter().flat_map(|it| [&it.view.cluster_id, &it.expected_cluster]).flatten();
    let unknown = remembered.find(|id| *id != origin && known.clone().all(|(other, _)| other != *id));
    match known.max_by_key(|(id, reached)| (id.restored_at_ms(), *reached)) {
        _ if let Some(id) = unknown.filter(|_| seen.len() < configured && version > FIRST) => {
            Err(VersionConflict::Unknown(id.clone()))
        }
        // The backup shows that this very cluster was finalized. Its survivors had not applied that, and never will.
        Some((id, _)) if id == origin && !has_quorum(seen, origin) => Ok(()),
        Some((_, reached)) if reached < version => Err(VersionConflict::NotFinalized(reached)),
        _ => Ok(()),
    }
}

/// Decides how to restore the backup with the id `backup`. `configured` lists all replicas, and `seen` those that
/// respond. `consent` has the values of `--discard-orders`.
pub(super) fn choose(
    configured: &[ReplicaId],
    seen: &[Seen],
    backup: &str,
    consent: &[ClusterId],
) -> Result<Course, Refusal> {
    let quorum = configured.len() / 2 + 1;
    if seen.len() < quorum {
        return Err(Refusal::TooFew);
    }
    let resumed = resumable(seen, quorum, backup, consent);
    let mut targets: Vec<&Seen> = seen.iter().filter(|it| resumed.is_none_or(|plan| can_join(it, plan))).collect();

    let mut discarded: BTreeSet<&ClusterId> = targets.iter().filter_map(|it| it.view.cluster_id.as_ref()).collect();
    let old_voters = resumed.map_or_else(|| voters_of(seen), |plan| plan.old_voters.clone());
    if !targets.is_empty() {
        old_voters.iter().try_for_each(|voters| check_old_voters(voters, configured, seen))?;
    }
    // A silent replica may have the only copy of a later cluster, which only the catalog still remembers.
    if resumed.is_none() && seen.len() < configured.len() {
        discarded.extend(seen.iter().filter_map(|it| it.expected_cluster.as_ref()));
    }
    let missing: BTreeSet<ClusterId> = discarded.into_iter().filter(|id| !consent.contains(id)).cloned().collect();
    if !missing.is_empty() {
        return Err(Refusal::NoConsent(missing));
    }
    // Old voters go first, so that the old cluster loses its quorum before the new one has one. Apart from that, all
    // commands use the same order, so of two that race, one is turned away by the first replica.
    let is_voter = |id| old_voters.iter().any(|voters| voters.contains(&id));
    targets.sort_by_key(|it| Reverse((is_voter(it.view.id), it.view.id)));
    Ok(Course { resumed: resumed.cloned(), targets: targets.iter().map(|it| it.view.id).collect() })
}

/// Whether a recovery with this many `orders` of the cluster `origin` may lack some that its replicas have acknowledged,
/// or will acknowledge before they switch. That is so if one has more already, or if they still have a quorum.
pub(super) fn is_overtaken(seen: &[Seen], origin: &ClusterId, orders: u64) -> bool {
    seen.iter().any(|it| it.view.cluster_id.as_ref() == Some(origin) && it.orders > orders) || has_quorum(seen, origin)
}

/// Whether a majority of the voters of this `cluster` runs Raft.
fn has_quorum(seen: &[Seen], cluster: &ClusterId) -> bool {
    let members = || seen.iter().filter(|it| it.view.cluster_id.as_ref() == Some(cluster));
    let running = |voters: &[ReplicaId]| {
        members().filter(|it| it.voters.contains(&it.view.id) && voters.contains(&it.view.id)).count()
    };
    members().any(|it| running(&it.voters) > it.voters.len() / 2)
}

/// The plan of an earlier run with this backup, if it has or can get a majority. Its cluster may have taken trades
/// since, so a rerun must keep it, unless the operator names it to restore the same backup again.
fn resumable<'a>(seen: &'a [Seen], quorum: usize, backup: &str, consent: &[ClusterId]) -> Option<&'a RestorePlan> {
    let plans = seen.iter().filter_map(|it| it.view.switched.as_ref()?.plan.as_ref());
    let plans = plans.filter(|plan| plan.backup == backup && !consent.contains(&plan.cluster_id));
    // A cluster that was upgraded since will not come back with this release, so the operator means a new restore.
    let mut plans = plans.filter(|plan| !seen.iter().any(|it| it.is_outdated && it.is_in(plan)));
    // Two plans can never both have a majority, but they can both be able to get one. Either will do then.
    plans.find(|plan| seen.iter().filter(|it| it.is_in(plan) || can_join(it, plan)).count() >= quorum)
}

/// Whether a switch would bring the replica into the plan's cluster. One that has joined it through a replacement is in
/// it already, although it still has its upload.
fn can_join(replica: &Seen, plan: &RestorePlan) -> bool {
    !replica.is_in(plan) && replica.view.upload.as_ref().is_some_and(|upload| plan.names(replica.view.id, upload))
}

fn voters_of(seen: &[Seen]) -> BTreeSet<Vec<ReplicaId>> {
    seen.iter().map(|it| it.voters.clone()).collect()
}

/// Checks that the cluster with these `voters` stops once a majority of the `configured` replicas has switched.
fn check_old_voters(voters: &[ReplicaId], configured: &[ReplicaId], seen: &[Seen]) -> Result<(), Refusal> {
    let silent: Vec<_> = voters.iter().copied().filter(|id| seen.iter().all(|it| it.view.id != *id)).collect();
    let remains = silent.len() > voters.len() / 2 || silent.iter().any(|id| !configured.contains(id));
    if remains { Err(Refusal::OldVotersRemain(silent)) } else { Ok(()) }
}

/// Plans a cluster of all `replicas` at the time `now_ms`, from a backup of the cluster `origin`. A replica without an
/// upload gets an incarnation that no directory has, so it counts as a member that has lost its disk.
pub(super) fn new_plan(
    replicas: &[ReplicaConfig],
    seen: &[Seen],
    (backup, origin): (&str, &ClusterId),
    now_ms: u64,
    random: u64,
) -> RestorePlan {
    // The catalog and the frontends move only to a cluster with a greater id, whatever this computer's clock says.
    let earlier = seen.iter().flat_map(|it| [&it.view.cluster_id, &it.expected_cluster]).flatten();
    let origin_ms = origin.restored_at_ms().filter(|time_ms| *time_ms < PLAUSIBLE_MS_MAX);
    let newest_ms = earlier.filter_map(ClusterId::restored_at_ms).chain(origin_ms).max();
    let step_ms = BEHIND_CLOCK_STEP.as_secs() * 1_000;
    let time_ms = newest_ms.filter(|newest| *newest >= now_ms).map_or(now_ms, |newest| newest + step_ms);
    let member = |replica: &ReplicaConfig| {
        let upload = seen.iter().find(|it| it.view.id == replica.id).and_then(|it| it.view.upload.as_ref());
        InitialMember {
            id: replica.id,
            incarnation: upload.map_or((random >> 16).max(1), |upload| upload.incarnation),
            service: replica.service.to_string(),
            peers: replica.peers.to_string(),
            admin: replica.admin.to_string(),
        }
    };
    RestorePlan {
        cluster_id: ClusterId::restored(time_ms, random),
        backup: backup.to_owned(),
        last_basket: time_ms * BASKETS_PER_MS_MAX,
        members: replicas.iter().map(member).collect(),
        old_voters: voters_of(seen),
    }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::{
        api::restore::{Switched, Upload},
        config::ClusterConfig,
    };

    use super::*;

    fn replicas() -> Vec<ReplicaConfig> {
        let replica =
            |id| format!("[[replica]]\nid = {id}\nservice = \"o{id}:1\"\npeers = \"o{id}:2\"\nadmin = \"o{id}:3\"\n");
        ClusterConfig::parse(&[1, 2, 3].map(replica).concat()).unwrap().replicas
    }

    fn empty(id: ReplicaId) -> Seen {
        let view = RestoreView { id, cluster_id: None, upload: None, switched: None };
        Seen {
            view,
            voters: Vec::new(),
            orders: 0,
            is_outdated: false,
            cluster_version: None,
            binary_version: 2,
            expected_cluster: None,
        }
    }

    fn member(id: ReplicaId, cluster: &str) -> Seen {
        let view = RestoreView { cluster_id: Some(cluster.parse().unwrap()), ..empty(id).view };
        Seen { view, voters: vec![1, 2, 3], cluster_version: Some(1), ..empty(id) }
    }

    fn old(id: ReplicaId) -> Seen {
        member(id, "old")
    }

    /// The replica, with an upload of the backup `b`.
    fn uploaded(mut seen: Seen) -> Seen {
        seen.view.upload = Some(Upload { backup: "b".into(), incarnation: 10 + seen.view.id });
        seen
    }

    /// The plan `new` for the backup `b`.
    fn plan() -> RestorePlan {
        let seen = [1, 2, 3].map(old).map(uploaded);
        RestorePlan {
            cluster_id: "new".parse().unwrap(),
            ..new_plan(&replicas(), &seen, ("b", &"old".parse().unwrap()), 1, 1)
        }
    }

    fn switched(id: ReplicaId) -> Seen {
        let mut seen = member(id, "new");
        seen.view.switched = Some(Switched { plan: Some(plan()), set_aside: None });
        seen
    }

    #[test]
    fn a_restore_needs_a_majority_and_consent_and_a_rerun_keeps_its_cluster() {
        let fresh = |targets: &[ReplicaId]| Ok(Course { resumed: None, targets: targets.into() });
        let resume = |targets: &[ReplicaId]| Ok(Course { resumed: Some(plan()), targets: targets.into() });
        let needs = |ids: &[&str]| Err(Refusal::NoConsent(ids.iter().map(|id| id.parse().unwrap()).collect()));
        let expecting = |id| Seen { expected_cluster: Some("new".parse().unwrap()), ..empty(id) };
        let of_five = |id| Seen { voters: vec![1, 2, 3, 4, 5], ..old(id) };
        let outdated = |id| Seen { is_outdated: true, ..switched(id) };
        let alone = Seen { voters: vec![1], ..old(2) };
        let without_3 = |id| Seen { voters: vec![1, 2], ..old(id) };
        let [one, two] = [1, 2].map(old).map(uploaded);
        let mut again = one.clone();
        again.view.upload = Some(Upload { backup: "b".into(), incarnation: 99 });
        for (what, seen, backup, consent, expected) in [
            ("empty replicas", vec![empty(1), empty(2), empty(3)], "b", "", fresh(&[3, 2, 1])),
            ("no consent", vec![old(1), empty(2), empty(3)], "b", "", needs(&["old"])),
            ("a former wildcard", vec![old(1), old(2)], "b", "unknown interrupted", needs(&["old"])),
            ("consent", vec![old(1), old(2), old(3)], "b", "old", fresh(&[3, 2, 1])),
            ("two clusters", vec![old(1), member(2, "other"), old(3)], "b", "old", needs(&["other"])),
            ("a dead host", vec![old(1), old(2)], "b", "old", fresh(&[2, 1])),
            ("two dead hosts", vec![old(1)], "b", "old", Err(Refusal::TooFew)),
            (
                "a stale configuration",
                [1, 2, 3].map(of_five).into(),
                "b",
                "old",
                Err(Refusal::OldVotersRemain(vec![4, 5])),
            ),
            ("a silent quorum", vec![alone, empty(3)], "b", "old", Err(Refusal::OldVotersRemain(vec![1]))),
            (
                "a voter that only some replicas know",
                vec![of_five(1), Seen { voters: vec![2, 3], ..old(2) }, old(3)],
                "b",
                "old",
                Err(Refusal::OldVotersRemain(vec![4, 5])),
            ),
            ("a spare replica", vec![without_3(1), without_3(2), empty(3)], "b", "old", fresh(&[2, 1, 3])),
            ("one has switched", vec![one.clone(), two.clone(), switched(3)], "b", "old", resume(&[2, 1])),
            ("a rerun without the flag", vec![one.clone(), two.clone(), switched(3)], "b", "", needs(&["old"])),
            ("two have switched", vec![one.clone(), switched(2)], "b", "old", resume(&[1])),
            ("a much later rerun", vec![switched(1), member(2, "new"), switched(3)], "b", "old", resume(&[])),
            ("an unused upload", vec![uploaded(member(1, "new")), switched(2), switched(3)], "b", "old", resume(&[])),
            ("a returning host", vec![old(1), switched(2), switched(3)], "b", "old", resume(&[])),
            ("an upload that the plan does not name", vec![again, switched(2), switched(3)], "b", "old", resume(&[])),
            (
                "an outdated outsider",
                vec![Seen { is_outdated: true, ..old(1) }, switched(2), switched(3)],
                "b",
                "",
                resume(&[]),
            ),
            ("the same backup on purpose", vec![switched(1), switched(2)], "b", "new", fresh(&[2, 1])),
            ("going back a second time", vec![outdated(1), outdated(2)], "b", "old", needs(&["new"])),
            ("another backup", vec![one, two, switched(3)], "c", "old", needs(&["new"])),
            ("a plan that lost its uploads", vec![old(1), old(2), switched(3)], "b", "old", needs(&["new"])),
            ("that plan, abandoned", vec![old(1), old(2), switched(3)], "b", "old new", fresh(&[3, 2, 1])),
            ("the last copy is silent", vec![old(1), expecting(2)], "b", "old", needs(&["new"])),
            ("all disks are lost", vec![expecting(1), expecting(2), expecting(3)], "b", "", fresh(&[3, 2, 1])),
        ] {
            let consent: Vec<ClusterId> = consent.split_whitespace().map(|id| id.parse().unwrap()).collect();
            assert_eq!(choose(&[1, 2, 3], &seen, backup, &consent), expected, "{what}");
        }
    }

    #[test]
    fn a_restore_neither_finalizes_an_upgrade_nor_gives_a_replica_what_it_cannot_run() {
        use VersionConflict::*;
        let finalized = |seen| Seen { cluster_version: Some(2), ..seen };
        let not_upgraded = |seen| Seen { binary_version: 1, ..seen };
        let corrupt = |seen| Seen { cluster_version: None, ..seen };
        let expecting = |cluster: &str, id| Seen { expected_cluster: cluster.parse().ok(), ..empty(id) };
        let [first, second] = [1, 2].map(|time_ms| ClusterId::restored(time_ms, 0));
        for (what, seen, version, expected) in [
            ("the same version", vec![member(1, "other"), member(2, "other")], 1, Ok(())),
            ("going back", vec![finalized(old(1)), finalized(old(2))], 1, Ok(())),
            ("going back after a downgrade", vec![not_upgraded(corrupt(old(1))), not_upgraded(empty(2))], 1, Ok(())),
            ("the wrong backup for that", vec![not_upgraded(corrupt(old(1))), empty(2)], 2, Err(OldReplicas(vec![1]))),
            ("a cluster that has gone back", vec![member(1, &first), member(2, &first)], 2, Err(NotFinalized(1))),
            ("one replica knows its version", vec![member(1, &first), empty(2)], 2, Err(NotFinalized(1))),
            ("one has missed that", vec![finalized(old(1)), member(2, &first)], 2, Err(NotFinalized(1))),
            ("finalized again, and one lags", vec![member(1, &first), finalized(member(2, &first))], 2, Ok(())),
            ("a survivor that had not applied the finalizing", vec![old(1), empty(2)], 2, Ok(())),
            ("disks rolled back to before the finalizing", vec![old(1), old(2)], 2, Err(NotFinalized(1))),
            ("a rerun after one has switched", vec![member(1, &first), finalized(member(2, &second))], 2, Ok(())),
            ("all disks and a host are lost", vec![empty(1), empty(2)], 2, Ok(())),
            ("the catalog remembers the backup's cluster", vec![expecting("old", 1), empty(2)], 2, Ok(())),
            ("only a silent one could tell", vec![expecting(&first, 1), empty(2)], 2, Err(Unknown(first.clone()))),
            ("a stale one cannot", vec![finalized(old(1)), expecting(&first, 2)], 2, Err(Unknown(first.clone()))),
            ("nor a corrupt one", vec![old(1), corrupt(member(2, &first))], 2, Err(Unknown(first.clone()))),
            ("no version is lower than the first", vec![expecting(&first, 1), empty(2)], 1, Ok(())),
            ("all disks are corrupt", [1, 2, 3].map(|id| corrupt(member(id, &first))).into(), 2, Ok(())),
        ] {
            assert_eq!(check_version(3, &seen, &"old".parse().unwrap(), version), expected, "{what}");
        }
    }

    #[test]
    fn a_recovery_is_overtaken_by_a_quorum_or_by_later_orders() {
        let with = |orders, id| Seen { orders, ..old(id) };
        let corrupt = |id| Seen { voters: Vec::new(), ..old(id) };
        let of_five = |id| Seen { voters: vec![1, 2, 3, 4, 5], ..old(id) };
        for (what, seen, expected) in [
            ("one survivor", vec![with(7, 1), empty(2), empty(3)], false),
            ("it has traded since the copy", vec![with(8, 1), empty(2), empty(3)], true),
            ("a second one is back", vec![with(7, 1), with(5, 2), empty(3)], true),
            ("the others are corrupt", vec![with(7, 1), corrupt(2), corrupt(3)], false),
            ("two of five", vec![of_five(1), of_five(2), empty(3)], false),
            ("an undo", vec![Seen { orders: 9, ..switched(1) }, switched(2), with(7, 3)], false),
        ] {
            assert_eq!(is_overtaken(&seen, &"old".parse().unwrap(), 7), expected, "{what}");
        }
    }

    #[test]
    fn a_rerun_gives_the_new_cluster_no_quorum_while_the_old_one_has_its_own() {
        // Replicas 4 and 5 are configured, but have never been members.
        let mut plan = plan();
        let spare = |id| InitialMember { id, incarnation: 10 + id, ..plan.members[0].clone() };
        plan.members.extend([4, 5].map(spare));
        let mut three = Seen { voters: vec![1, 2, 3, 4, 5], ..switched(3) };
        three.view.switched = Some(Switched { plan: Some(plan), set_aside: None });
        let seen = [uploaded(old(1)), uploaded(old(2)), three, uploaded(empty(4)), uploaded(empty(5))];
        let targets =
            |seen| choose(&[1, 2, 3, 4, 5], seen, "b", &["old".parse().unwrap()]).map(|course| course.targets);
        assert_eq!(targets(&seen), Ok(vec![2, 1, 5, 4]));
        assert_eq!(targets(&seen[2..]), Err(Refusal::OldVotersRemain(vec![1, 2])));
        // Once the new cluster has its quorum, nothing is left to refuse, and it needs no consent.
        let expecting = Seen { expected_cluster: "new".parse().ok(), ..member(4, "new") };
        let done = [seen[2].clone(), expecting, member(5, "new")];
        assert_eq!(targets(&done), Ok(vec![]));
    }

    #[test]
    fn a_plan_names_only_existing_uploads_and_is_later_than_all_known_clusters() {
        const NOW_MS: u64 = 1_800_000_000_000;
        let first = new_plan(
            &replicas(),
            &[uploaded(old(1)), uploaded(old(3))],
            ("b", &"old".parse().unwrap()),
            NOW_MS,
            u64::MAX,
        );
        assert_eq!(first.members.iter().map(|it| it.incarnation).collect::<Vec<_>>(), [11, u64::MAX >> 16, 13]);
        assert_eq!(first.last_basket, NOW_MS * 1_000);
        let third = &first.members[2];
        assert_eq!([&third.service, &third.peers, &third.admin], ["o3:1", "o3:2", "o3:3"]);
        let implausible = new_plan(&replicas(), &[], ("b", &ClusterId::restored(PLAUSIBLE_MS_MAX, 0)), NOW_MS, 0);
        assert_eq!(implausible.last_basket, first.last_basket);
        let forged = new_plan(&replicas(), &[], ("b", &"restored-fffffffffff00000".parse().unwrap()), NOW_MS, 0);
        assert_eq!(forged.last_basket, first.last_basket);
        assert!(forged.members.iter().all(|it| it.incarnation != 0));
        let later = new_plan(&replicas(), &[], ("b", &first.cluster_id), NOW_MS + 1, 0);
        assert_eq!(later.cluster_id.restored_at_ms(), Some(NOW_MS + 1), "a correct clock is followed");
        let behind = new_plan(&replicas(), &[], ("b", &first.cluster_id), 0, 0);
        assert_eq!(behind.cluster_id.restored_at_ms(), Some(NOW_MS + BEHIND_CLOCK_STEP.as_millis() as u64));
        let id = &first.cluster_id;
        let expecting = Seen { expected_cluster: Some(id.parse().unwrap()), ..empty(1) };
        for (seen, origin) in [(member(1, id), "old"), (expecting, "old"), (empty(1), id)] {
            for now_ms in [0, NOW_MS, NOW_MS + 1_000] {
                let next =
                    new_plan(&replicas(), std::slice::from_ref(&seen), ("b", &origin.parse().unwrap()), now_ms, 0);
                assert!(
                    next.cluster_id.is_restored_after(&id.parse().unwrap())
                        && next.last_basket >= first.last_basket + 1_000_000
                );
            }
        }
    }
}
