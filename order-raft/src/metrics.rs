//! The metrics of an order replica.

use std::{collections::BTreeSet, time::Instant};

use bazaar_domain::{ReplicaId, api::Role};
use bazaar_service::{metric_table, telemetry::process::note_disk};
use parking_lot::Mutex;

use crate::{http::admin::Admin, node::Node};

metric_table! {
    /// The metrics of an order replica.
    METRICS {
        IS_LEADER: gauge_named "bazaar_order_is_leader" "1 if this replica is the leader, else 0.";
        LEADER_ID: gauge_named "bazaar_order_leader_id" "The leader that this replica knows; 0 if none.";
        ROLE: gauge_named "bazaar_order_role" ["role"] "1 for the replica's current role, 0 for the others: leader, follower, candidate, learner.";
        READY: gauge_named "bazaar_order_ready" "1 if the replica leads with a quorum, or keeps up with a leader; else 0.";
        DAMAGED: gauge_named "bazaar_order_damaged" "1 while the replica has damaged data and waits for its repair, else 0.";
        DAMAGED_COPIES: gauge_named "bazaar_order_damaged_copies" "Folders in the data directory with the files of earlier repairs.";
        DIVERGED: gauge_named "bazaar_order_diverged" "1 if the replica's orders differ from those of another replica, else 0.";
        PROBLEMS: gauge_named "bazaar_order_problems" "Number of problems in the replica's health: stalled disks and followers, unreachable replicas, different orders.";
        TERM: gauge_named "bazaar_order_term" "The current Raft term.";
        LAST_INDEX: gauge_named "bazaar_order_last_log_index" "The last index in the replica's log.";
        COMMITTED_INDEX: gauge_named "bazaar_order_committed_index" "The highest log index that the replica knows to be committed.";
        APPLIED_INDEX: gauge_named "bazaar_order_applied_index" "The last log index that the replica applied.";
        RELEASED_INDEX: gauge_named "bazaar_order_released_index" "Leader: the log index up to which answers may be sent. Others: 0.";
        QUORUM_ACK_AGE: gauge_named "bazaar_order_quorum_ack_age_seconds"
            "Leader: time since it sent the newest message that a quorum answered. Others: NaN.";
        VOTERS: gauge_named "bazaar_order_voters" "Number of voters.";
        FOLLOWER_LAG_ENTRIES: gauge_named "bazaar_order_follower_lag_entries" ["replica"]
            "Leader: log entries that the member lacks; NaN if unknown. Others: NaN.";
        FOLLOWER_LAG_SECONDS: gauge_named "bazaar_order_follower_lag_seconds" ["replica"]
            "Leader: age of the oldest log entry that the member lacks; NaN if unknown. Others: NaN.";
        ORDERS: gauge_named "bazaar_order_orders" "Orders stored by the replica.";
        WAITING_REQUESTS: gauge_named "bazaar_order_waiting_requests" "Leader: requests with trades or listing changes that are not answered yet.";
        LOG_BYTES: gauge_named "bazaar_log_file_bytes" "Size of the log files, without the newest entries.";
        STATE_BYTES: gauge_named "bazaar_order_state_bytes" "Size of the state files, without the newest changes.";
        SNAPSHOT_AGE: gauge_named "bazaar_order_snapshot_age_seconds" "Age of the newest snapshot; NaN if there is none.";
        SNAPSHOT_INDEX: gauge_named "bazaar_order_snapshot_index" "The last log index in the newest snapshot; 0 if there is none.";
        PROPOSE_SECONDS: histogram_named "bazaar_order_propose_seconds" "Time from proposing a log entry until it is applied.";
        REPLICATE_SECONDS: histogram_named "bazaar_order_replicate_seconds"
            "Time from sending log entries to a follower until it reports them as synced.";
        APPLY_SECONDS: histogram_named "bazaar_order_apply_seconds"
            "Time to apply a batch of committed log entries.";
        PUBLISH_SECONDS: histogram_named "bazaar_order_publish_seconds" "Time of a call that publishes trades, until the catalog has exposed them.";
        PUBLISH_FAILURES: counter_named "bazaar_order_publish_failures_total" "Failed calls to publish trades to the catalog.";
        RELEASE_SECONDS: histogram_named "bazaar_order_release_seconds" "Time from applying a log entry until its requests are answered.";
        DIVERGENCES: counter_named "bazaar_order_divergences_total" "Batches for which the catalog's result differed from the replica's.";
        LOG_APPEND_SECONDS: histogram_named "bazaar_log_append_seconds"
            "Time to write log entries to memory and to the write-ahead log's buffer.";
        LOG_FSYNC_SECONDS: histogram_named "bazaar_log_fsync_seconds" "Time of an fsync of the log.";
        LOG_FLUSHES: counter_named "bazaar_log_flushes_total" "Number of fsyncs of the log.";
        LOG_CALLBACKS: histogram_named "bazaar_log_callbacks_per_flush" "Number of writes that one fsync made durable.";
    }
}

const ROLES: [(Role, &str); 4] = [
    (Role::Leader, "leader"),
    (Role::Follower, "follower"),
    (Role::Candidate, "candidate"),
    (Role::Learner, "learner"),
];

/// Updates the gauges; called for each scrape.
pub fn update_gauges(admin: &Admin) {
    note_disk(&admin.data);
    update_status(admin);
    update_members(&admin.node);
    update_files(admin);
}

fn update_status(admin: &Admin) {
    let (status, health) = (admin.node.status(), admin.node.health());
    for (role, name) in ROLES {
        ROLE.gauge_of(&[name]).set(f64::from(u8::from(status.role == role)));
    }
    IS_LEADER.gauge().set(f64::from(u8::from(status.role == Role::Leader)));
    TERM.gauge().set(status.term as f64);
    APPLIED_INDEX.gauge().set(health.applied.unwrap_or(0) as f64);
    READY.gauge().set(f64::from(u8::from(health.ready)));
    LEADER_ID.gauge().set(status.leader.unwrap_or(0) as f64);
    LAST_INDEX.gauge().set(status.last_log_index.unwrap_or(0) as f64);
    COMMITTED_INDEX.gauge().set(health.committed.unwrap_or(0) as f64);
    SNAPSHOT_INDEX.gauge().set(status.snapshot.map_or(0, |id| id.index) as f64);
    VOTERS.gauge().set(status.voters.len() as f64);
    DAMAGED_COPIES.gauge().set(health.damaged_copies as f64);
    DAMAGED.gauge().set(f64::from(admin.state.old_damage().is_some()));
    PROBLEMS.gauge().set(health.problems.len() as f64);
    ORDERS.gauge().set(health.orders as f64);
    let leads = status.role == Role::Leader;
    RELEASED_INDEX.gauge().set(if leads { admin.gate.released() as f64 } else { 0.0 });
    let age = status.quorum_ack_at(Instant::now()).map(|at| at.elapsed().as_secs_f64());
    QUORUM_ACK_AGE.gauge().set(age.unwrap_or(f64::NAN));
}

fn update_members(node: &Node) {
    static SEEN: Mutex<BTreeSet<ReplicaId>> = Mutex::new(BTreeSet::new());
    let leads = node.status().role == Role::Leader;
    let others: Vec<_> = node.members().members.into_iter().filter(|member| member.id != node.id()).collect();
    let mut seen = SEEN.lock();
    seen.extend(others.iter().map(|member| member.id));
    // Clear the values of removed members.
    for removed in seen.iter().filter(|id| others.iter().all(|member| member.id != **id)) {
        let replica = removed.to_string();
        FOLLOWER_LAG_ENTRIES.gauge_of(&[&replica]).set(f64::NAN);
        FOLLOWER_LAG_SECONDS.gauge_of(&[&replica]).set(f64::NAN);
    }
    for member in others {
        let replica = member.id.to_string();
        let known = |value: Option<f64>| value.filter(|_| leads).unwrap_or(f64::NAN);
        FOLLOWER_LAG_ENTRIES.gauge_of(&[&replica]).set(known(member.lag.map(|entries| entries as f64)));
        FOLLOWER_LAG_SECONDS.gauge_of(&[&replica]).set(known(member.lag_ms.map(|millis| millis as f64 / 1_000.0)));
    }
}

fn update_files(admin: &Admin) {
    // Ignore read errors here; a database that needs the files reports them.
    if let Ok(bytes) = admin.log.file_bytes() {
        LOG_BYTES.gauge().set(bytes as f64);
    }
    if let Ok(bytes) = admin.state.file_bytes() {
        STATE_BYTES.gauge().set(bytes as f64);
    }
    SNAPSHOT_AGE.gauge().set(admin.state.snapshot_age().map_or(f64::NAN, |age| age.as_secs_f64()));
}
