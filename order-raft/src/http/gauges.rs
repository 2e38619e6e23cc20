//! Sets the gauges that describe the current state of the replica.

use std::collections::BTreeSet;

use bazaar_protocol::{
    ReplicaId,
    api::{MemberView, Role},
};
use bazaar_runtime::telemetry::process::note_disk;
use parking_lot::Mutex;

use crate::{metrics::*, replica::Replica};

const ROLES: [(Role, &str); 4] = [
    (Role::Leader, "leader"),
    (Role::Follower, "follower"),
    (Role::Candidate, "candidate"),
    (Role::Learner, "learner"),
];

/// Updates the gauges; called for each scrape.
pub(super) fn update(replica: &Replica) {
    note_disk(&replica.data);
    update_status(replica);
    update_members(replica);
    update_files(replica);
}

/// Sets the gauges for this replica's role, log positions and health.
fn update_status(replica: &Replica) {
    let status = replica.node.status();
    let health = replica.health();
    for (role, name) in ROLES {
        ROLE.gauge_of(&[name]).set(f64::from(u8::from(status.role == role)));
    }
    IS_LEADER.gauge().set(f64::from(u8::from(status.role == Role::Leader)));
    TERM.gauge().set(status.term as f64);
    APPLIED_INDEX.gauge().set(health.applied.unwrap_or(0) as f64);
    READY.gauge().set(f64::from(u8::from(health.ready)));
    NO_SPACE.gauge().set(f64::from(health.no_space));
    LEADER_ID.gauge().set(health.leader.unwrap_or(0) as f64);
    LAST_INDEX.gauge().set(status.last_log_index.unwrap_or(0) as f64);
    COMMITTED_INDEX.gauge().set(health.committed.unwrap_or(0) as f64);
    SNAPSHOT_INDEX.gauge().set(status.snapshot.map_or(0, |id| id.index) as f64);
    VOTERS.gauge().set(replica.view.voters().len() as f64);
    CORRUPT_COPIES.gauge().set(health.corrupt_copies as f64);
    CORRUPT.gauge().set(f64::from(replica.condition.is_corrupt()));
    PROBLEMS.gauge().set(health.problems.len() as f64);
    AWAITS_FINALIZING.gauge().set(f64::from(health.binary_version > health.cluster_version));
    OPEN_HOLDS.gauge().set(replica.state.open_holds() as f64);
    ORDERS.gauge().set(health.orders as f64);
    let leads = status.role == Role::Leader;
    RELEASED_INDEX.gauge().set(if leads { replica.gate.released() as f64 } else { 0.0 });
    let age = status.quorum_ack.map(|at| at.elapsed().as_secs_f64());
    QUORUM_ACK_AGE.gauge().set(age.unwrap_or(f64::NAN));
}

/// Sets the lag gauges for each other member. They are NaN unless this replica leads, and the lag in entries also
/// until the member has acknowledged one.
fn update_members(replica: &Replica) {
    // Every member for which a gauge has ever been set.
    static SEEN: Mutex<BTreeSet<ReplicaId>> = Mutex::new(BTreeSet::new());
    let others: Vec<_> =
        replica.view.members().members.into_iter().filter(|member| member.id != replica.view.id()).collect();
    let mut seen = SEEN.lock();
    seen.extend(others.iter().map(|member| member.id));
    for id in seen.iter() {
        // This is `None` for a removed member, which clears its values.
        let member = MemberView::of_replica(&others, *id);
        let number = |value: Option<u64>| value.map_or(f64::NAN, |value| value as f64);
        let replica = id.to_string();
        FOLLOWER_LAG_ENTRIES.gauge_of(&[&replica]).set(number(member.and_then(|it| it.lag)));
        FOLLOWER_LAG_SECONDS.gauge_of(&[&replica]).set(number(member.and_then(|it| it.lag_ms)) / 1_000.0);
    }
}

/// Sets the gauges for log size, state size and snapshot age.
fn update_files(replica: &Replica) {
    // Ignore read errors here; a database that needs the files reports them.
    if let Ok(bytes) = replica.log.file_bytes() {
        LOG_BYTES.gauge().set(bytes as f64);
    }
    if let Ok(bytes) = replica.state.file_bytes() {
        STATE_BYTES.gauge().set(bytes as f64);
    }
    SNAPSHOT_AGE.gauge().set(replica.state.snapshot_age().map_or(f64::NAN, |age| age.as_secs_f64()));
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bazaar_runtime::storage::disk::Room;
    use bazaar_shop::{Operation, version::FIRST};

    use super::{Replica, update};
    use crate::{
        metrics::tests::Gauges,
        node::tests::{Cluster, LEADER, buy, hold, wait_until},
        raft::fault::Fault,
    };

    /// Scrapes until these gauges, which all start with `bazaar_order_`, have these values. Returns that scrape.
    async fn expect(replica: &Replica, prepare: impl Fn(), expected: &[(&str, f64)]) -> Gauges {
        let gauges = Gauges::default();
        let matches = |(name, value): &(&str, f64)| {
            gauges.get(&format!("bazaar_order_{name}")).is_some_and(|found| found.total_cmp(value).is_eq())
        };
        wait_until(&format!("the gauges are {expected:?}"), || {
            prepare();
            gauges.record(|| update(replica));
            expected.iter().all(matches)
        })
        .await;
        gauges
    }

    #[tokio::test]
    async fn the_gauges_show_the_role_the_log_the_followers_and_the_problems() {
        let cluster = Cluster::start_with_version(2, FIRST).await;
        let replica = &*cluster.replica;
        let released = cluster.state.applied_index();
        let gauges = expect(replica, || {}, &[("snapshot_index", 0.0)]).await;
        assert!(gauges.get("bazaar_order_snapshot_age_seconds").unwrap().is_nan());
        let command = |operations: Vec<Operation>| bazaar_shop::Command {
            version: FIRST,
            time: cluster.node.clock.now(),
            operations,
        };
        let first = command((1..=7).map(buy).chain([hold(3_600)]).collect());
        let snapshot = cluster.write_command(&first).await.log_index;
        replica.purger.start_snapshot().await.unwrap();
        wait_until("the snapshot is built", || replica.view.raft_metrics().snapshot.is_some()).await;
        let applied = cluster.write_command(&command(Vec::new())).await.log_index as f64;
        let healthy = [
            ("is_leader", 1.0),
            ("leader_id", LEADER as f64),
            ("role leader", 1.0),
            ("role follower", 0.0),
            ("role candidate", 0.0),
            ("role learner", 0.0),
            ("term", cluster.node.status().term as f64),
            ("ready", 1.0),
            ("voters", 3.0),
            ("awaits_finalizing", 1.0),
            ("orders", 7.0),
            ("open_holds", 1.0),
            ("last_log_index", applied),
            ("committed_index", applied),
            ("applied_index", applied),
            ("released_index", released as f64),
            ("snapshot_index", snapshot as f64),
            ("follower_lag_entries 1", 0.0),
            ("follower_lag_seconds 1", 0.0),
            ("no_space", 0.0),
            ("corrupt", 0.0),
            ("corrupt_copies", 0.0),
            ("problems", 0.0),
        ];
        let gauges = expect(replica, || {}, &healthy).await;
        assert_eq!(gauges.get(&format!("bazaar_order_follower_lag_entries {LEADER}")), None);
        assert_eq!(gauges.get("bazaar_order_state_bytes"), Some(cluster.state.file_bytes().unwrap() as f64));
        assert!(gauges.get("bazaar_log_file_bytes").is_some() && gauges.get("bazaar_data_free_bytes").is_some());
        for age in ["bazaar_order_snapshot_age_seconds", "bazaar_order_quorum_ack_age_seconds"] {
            assert!(gauges.get(age) > Some(0.0), "{age}");
        }

        cluster.stall(0);
        cluster.write_entries(2).await;
        let lag = || replica.view.members().members[0].lag_ms.unwrap() as f64 / 1_000.0;
        wait_until("the follower is behind", || lag() > 0.0).await;
        let least = lag();
        let gauges = expect(replica, || {}, &[("follower_lag_entries 1", 2.0), ("follower_lag_entries 2", 0.0)]).await;
        assert!((least..=lag()).contains(&gauges.get("bazaar_order_follower_lag_seconds 1").unwrap()));

        cluster.stall(1);
        let command = crate::raft::types::LogCommand::encode(&command(Vec::new()));
        let mut uncommitted = Box::pin(replica.view.raft.client_write(command));
        assert!(futures::poll!(&mut uncommitted).is_pending());
        let log = [("last_log_index", applied + 3.0), ("committed_index", applied + 2.0), ("awaits_finalizing", 0.0)];
        expect(replica, || {}, &log).await;

        for copy in ["corrupt-1", "corrupt-2"].map(|name| replica.data.join(name)) {
            fs::create_dir(&copy).unwrap();
            fs::write(copy.join("CORRUPT"), "").unwrap();
        }
        // The replica keeps replacing this value with what it measures on the real disk.
        let fill_disk = || *replica.condition.room.lock() = Room::Exhausted;
        expect(replica, fill_disk, &[("no_space", 1.0), ("corrupt_copies", 2.0), ("corrupt", 0.0)]).await;

        cluster.depose().await;
        let follower =
            [("is_leader", 0.0), ("role leader", 0.0), ("role follower", 1.0), ("ready", 0.0), ("released_index", 0.0)];
        let gauges = expect(replica, || {}, &follower).await;
        for name in ["quorum_ack_age_seconds", "follower_lag_entries 1", "follower_lag_seconds 1"] {
            assert!(gauges.get(&format!("bazaar_order_{name}")).unwrap().is_nan(), "{name}");
        }

        // This comes last, so that no repair starts.
        cluster.state.note_old_corruption(Fault::corrupt("a bad block"));
        let gauges = expect(replica, fill_disk, &[("corrupt", 1.0)]).await;
        assert!(gauges.get("bazaar_order_problems") >= Some(2.0));
    }
}
