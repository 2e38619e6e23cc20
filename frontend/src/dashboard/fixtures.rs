//! Test fixtures.

use std::collections::BTreeSet;

use bazaar_protocol::{
    LogPosition, ReplicaId,
    api::{Health, Role},
    status::{
        events::{CheckResult, EventDetails, HealthCheck, RaftEvent},
        health::{Absence, ClusterHealth, ClusterState},
        raft_view::{DiskView, LogView, MembershipView, RaftView, StateDigest, VoteView},
    },
};

use super::{
    model::{ObservedOutage, ReplicaState, View},
    traffic::Traffic,
};

/// A replica with 40 entries. Replica 3 leads term 7, which started at index 11.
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
        cluster_id: "bazaar-1".parse().unwrap(),
        role: health.role,
        term: 7,
        vote: VoteView { candidate: 3, committed: true },
        leader: Some(3),
        problem: None,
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
        digest: StateDigest { number: 38, digest: "d1g3st".into() },
        events: Vec::new(),
    };
    ReplicaState { id, health: Ok(health), raft: Some(raft), events: Vec::new(), is_current: true, is_member: true }
}

/// A healthy cluster of three.
pub(crate) fn view() -> View {
    let condition = |summary: &str| ClusterHealth {
        state: ClusterState::Healthy,
        summary: summary.into(),
        findings: Vec::new(),
        next_steps: Vec::new(),
        can_spare_leader: false,
        blocker: None,
    };
    View {
        at_unix_ms: 1_000_000.0,
        condition: condition("Healthy: replica 3 leads term 7; can lose 1 more replica"),
        replicas: [1, 2, 3].map(replica).to_vec(),
        catalog_problem: None,
        knows_leader: true,
        route: Some(3),
        incidents: Vec::new(),
        incidents_left_out: 0,
        warnings: BTreeSet::new(),
        leader: Some(3),
        traffic: Traffic::default(),
    }
}

/// The replicas after replica 3 crashed. Replica 2 won term 8 at time 1,040.
pub(crate) fn after_a_crash() -> Vec<ReplicaState> {
    let follows = (100, 7, EventDetails::LeaderChanged { leader: Some(3) });
    let voter = vec![follows.clone(), (1_038, 8, EventDetails::Voted { candidate: 2, term: 8, is_pre_vote: false })];
    let checks = vec![
        HealthCheck { replica: 3, result: CheckResult::Down, term: 0 },
        HealthCheck { replica: 2, result: CheckResult::Leader, term: 8 },
    ];
    let winner = vec![
        follows,
        (1_035, 7, EventDetails::LeaderLost { leader: 3, exited: true }),
        (1_037, 8, EventDetails::StoodForElection),
        (1_040, 8, EventDetails::Elected),
        (1_048, 8, EventDetails::Ready),
        (1_050, 8, EventDetails::FoundByFrontend { checks }),
    ];
    let mut replicas = [1, 2, 3].map(replica).to_vec();
    for (replica, events) in replicas.iter_mut().zip([voter, winner]) {
        let events = events.into_iter().map(|(unix_ms, term, details)| RaftEvent::new(unix_ms, term, details));
        replica.events = events.collect();
    }
    stop(&mut replicas[2], Absence::Down("refused".into()));
    replicas
}

/// A frontend's view of that crash.
pub(crate) fn outage() -> ObservedOutage {
    ObservedOutage {
        lost: 3,
        successor: Some(2),
        last_contact: 1_029.5,
        noticed: 1_031.0,
        found: Some(1_050.0),
        gap: Some((1_029.5, 1_053.5)),
    }
}

/// Makes a replica unreachable, keeping its last known Raft state.
pub(crate) fn stop(replica: &mut ReplicaState, why: Absence) {
    replica.health = Err(why);
    replica.is_current = false;
}
