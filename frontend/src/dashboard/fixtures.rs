//! Example data for tests.

use std::time::Duration;

use bazaar_protocol::{
    ReplicaId,
    api::{DigestView, Health, Role},
    status::{
        events::{EventDetails, RaftEvent},
        health::{ClusterHealth, ClusterState},
        raft_view::{DiskView, LogPosition, LogView, MembershipView, RaftView, VoteView},
    },
};

use super::{
    model::{ReplicaState, View},
    traffic::Traffic,
};

/// A replica of a cluster that replica 3 leads in term 7, with 40 entries. That term began at index 11.
pub(crate) fn replica(id: ReplicaId) -> ReplicaState {
    let health = Health {
        leader: Some(3),
        term: 7,
        ready: true,
        quorum_ack_age_ms: if id == 3 { Some(12) } else { None },
        last_log_index: Some(40),
        committed: Some(40),
        applied: Some(40),
        orders: 38,
        ..Health::new(id, if id == 3 { Role::Leader } else { Role::Follower })
    };
    let last = Some(LogPosition { term: 7, index: 40 });
    let raft = RaftView {
        id,
        cluster_id: "bazaar-1".into(),
        role: health.role,
        term: 7,
        vote: VoteView { term: 7, candidate: 3, committed: true },
        leader: Some(3),
        log: LogView {
            first: Some(0),
            last: Some(40),
            committed: last,
            applied: last,
            purged: None,
            terms: vec![LogPosition { term: 6, index: 0 }, LogPosition { term: 7, index: 11 }],
        },
        snapshot: None,
        snapshot_problem: None,
        membership: MembershipView { set_at: None, members: Vec::new() },
        followers: Vec::new(),
        quorum_ack_age_ms: health.quorum_ack_age_ms,
        released: None,
        catalog_exposed: None,
        disk: DiskView { log_bytes: 4_096, state_bytes: 2_048, state_bytes_per_order: Some(53) },
        digest: DigestView { number: 38, digest: "d1g3st".into(), orders: 38 },
        events: Vec::new(),
    };
    ReplicaState {
        id,
        health: Ok(health),
        round_trip: Duration::from_micros(420),
        raft: Some(raft),
        digest: Some("d1g3st".into()),
    }
}

/// A healthy cluster of three.
pub(crate) fn view() -> View {
    let condition = |sentence: &str| ClusterHealth {
        state: ClusterState::Healthy,
        sentence: sentence.into(),
        blocker: None,
        leader_last: Some(40),
    };
    View {
        at_unix_ms: 1_000_000.0,
        condition: condition("Healthy: replica 3 leads term 7 for 3 m 12 s; can lose 1 more replica"),
        steady: condition("Healthy: replica 3 leads term 7; can lose 1 more replica"),
        replicas: [1, 2, 3].map(replica).to_vec(),
        catalog_problem: None,
        catalog_answers: true,
        frontend_problem: None,
        route: Some(3),
        digest_number: 38,
        failovers: Vec::new(),
        events: vec![(3, RaftEvent::new(8_000, 7, EventDetails::Elected))],
        traffic: Traffic::default(),
    }
}
