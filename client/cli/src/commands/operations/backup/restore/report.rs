//! Tells the operator what a restore has created, and what it has set aside.

use std::collections::BTreeMap;

use bazaar_protocol::{
    ClusterId, ReplicaId,
    api::restore::{OrderCount, RestorePlan, SetAside},
};
use bazaar_runtime::backup::Manifest;
use serde::Serialize;

use super::course::Seen;
use crate::output::{Report, counted, hint};

/// The report of `bazaar restore`.
#[derive(Debug, Serialize)]
pub(super) struct RestoreReport {
    cluster_id: ClusterId,
    /// False if an earlier run had already done everything.
    changed: bool,
    /// The cluster of the backup, and its orders.
    from_cluster_id: ClusterId,
    orders: u64,
    set_aside: Vec<OldCluster>,
    /// The replicas that are not in the new cluster, each with the cluster whose data it still has, if it responds.
    outsiders: BTreeMap<ReplicaId, Option<ClusterId>>,
}

/// The data of one cluster that the replicas have set aside.
#[derive(Debug, PartialEq, Serialize)]
struct OldCluster {
    cluster_id: ClusterId,
    /// The count of the replica with the newest log, or `None` if no replica could count.
    orders: Option<OrderCount>,
    /// That replica. Its directory is enough to undo the restore.
    newest_replica: Option<ReplicaId>,
    /// Whether a majority could count, so that `orders` has every acknowledged order.
    is_exact: bool,
    directories: BTreeMap<ReplicaId, String>,
}

impl RestoreReport {
    pub(super) fn new(plan: &RestorePlan, manifest: &Manifest, seen: &[Seen], changed: bool) -> Self {
        let mut by_cluster = BTreeMap::<&ClusterId, Vec<_>>::new();
        for Seen { view, .. } in seen {
            let switched = view.switched.as_ref().filter(|switched| switched.plan.as_ref() == Some(plan));
            if let Some(set_aside) = switched.and_then(|switched| switched.set_aside.as_ref()) {
                by_cluster.entry(&set_aside.cluster_id).or_default().push((view.id, set_aside));
            }
        }
        let quorum = plan.members.len() / 2 + 1;
        let outsiders = plan.members.iter().filter_map(|member| match seen.iter().find(|it| it.view.id == member.id) {
            Some(seen) if seen.is_in(plan) => None,
            seen => Some((member.id, seen.and_then(|it| it.view.cluster_id.clone()))),
        });
        let mut set_aside: Vec<_> =
            by_cluster.into_iter().map(|(id, parts)| OldCluster::of(id, &parts, quorum)).collect();
        // An undo starts from the newest directory. That of a stale or half-restored minority must not look like it.
        if set_aside.iter().any(|old| old.is_exact) {
            set_aside.iter_mut().filter(|old| !old.is_exact).for_each(|old| old.newest_replica = None);
        }
        Self {
            cluster_id: plan.cluster_id.clone(),
            changed,
            from_cluster_id: manifest.cluster_id.clone(),
            orders: manifest.orders,
            set_aside,
            outsiders: outsiders.collect(),
        }
    }
}

impl OldCluster {
    /// Combines what the replicas have set aside of one cluster.
    fn of(cluster_id: &ClusterId, parts: &[(ReplicaId, &SetAside)], quorum: usize) -> Self {
        let counts: Vec<_> = parts.iter().filter_map(|(id, part)| Some((*id, part.orders?))).collect();
        // A longer log of an older term ends in entries that were never committed (Raft paper, section 5.4.1).
        let (newest_replica, orders) = counts.iter().copied().max_by_key(|(_, count)| count.log_end).unzip();
        Self {
            cluster_id: cluster_id.to_owned(),
            orders,
            newest_replica,
            is_exact: counts.len() >= quorum,
            directories: parts.iter().map(|(id, part)| (*id, part.directory.clone())).collect(),
        }
    }

    fn to_text(&self) -> String {
        let Self { cluster_id, orders, newest_replica, is_exact, directories } = self;
        let mut text = match orders {
            Some(OrderCount { total, not_in_backup, .. }) => format!(
                "set aside {} that the backup lacks, among the {total} of cluster {cluster_id}{}:",
                counted(*not_in_backup, "order"),
                if *is_exact { "" } else { "; its other replicas may have had more" },
            ),
            None => format!("set aside the orders of cluster {cluster_id}, which cannot be counted:"),
        };
        for (id, directory) in directories {
            let mark = if Some(*id) == *newest_replica { " (newest)" } else { "" };
            text += &format!("\n  replica {id}: {directory}{mark}");
        }
        text
    }
}

impl Report for RestoreReport {
    fn to_text(&self, _colour: bool) -> String {
        let Self { cluster_id, changed, from_cluster_id, orders, set_aside, outsiders } = self;
        let mut lines = vec![if *changed {
            format!("restored {} of cluster {from_cluster_id} as cluster {cluster_id}", counted(*orders, "order"))
        } else {
            format!("cluster {cluster_id} was already restored from this backup; nothing changed")
        }];
        let when = if *changed { "" } else { "that earlier restore " };
        lines.extend(set_aside.iter().map(|old| format!("{when}{}", old.to_text())));
        for (id, cluster) in outsiders {
            lines.push(match cluster {
                Some(old) => {
                    format!("replica {id} missed the restore; replace it with: {}", hint::replace_old(*id, old))
                }
                None => format!("replica {id} is down or empty; {} says how to bring it back", hint::quoted("status")),
            });
        }
        lines.push("now read \"After a restore\" in docs/guides/backup.md".into());
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::LogPosition;

    use super::*;

    #[test]
    fn the_newest_log_gives_the_count_and_only_a_majority_makes_it_exact() {
        let part = |term, index, not_in_backup| {
            let orders = Some(OrderCount { log_end: LogPosition { term, index }, total: 20, not_in_backup });
            SetAside { cluster_id: "old".parse().unwrap(), directory: "d".into(), orders }
        };
        let corrupt = SetAside { orders: None, ..part(0, 0, 0) };
        for (parts, expected) in [
            (
                vec![part(1, 5, 2), part(1, 6, 3)],
                "set aside 3 orders that the backup lacks, among the 20 of cluster old:",
            ),
            (vec![part(2, 5, 1), part(1, 9, 6)], "set aside 1 order that"),
            (
                vec![part(1, 5, 2), corrupt.clone()],
                "set aside 2 orders that the backup lacks, among the 20 of cluster old; its",
            ),
            (vec![corrupt], "set aside the orders of cluster old, which"),
        ] {
            let text = OldCluster::of(&"old".parse().unwrap(), &(1..).zip(&parts).collect::<Vec<_>>(), 2).to_text();
            assert!(text.starts_with(expected), "{text}");
        }
    }
}
