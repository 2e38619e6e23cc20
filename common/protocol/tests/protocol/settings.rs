//! The checks of `cluster.toml`, and the values that follow from its settings.

use std::time::Duration;

use bazaar_protocol::config::{ClusterConfig, LeaseConfig};

/// The section of a replica whose three listeners have these ports.
fn replica(id: u64, [service, peers, admin]: [u16; 3]) -> String {
    format!("[[replica]]\nid = {id}\nservice = 'h:{service}'\npeers = 'h:{peers}'\nadmin = 'h:{admin}'\n")
}

fn parse(text: &str) -> Result<ClusterConfig, String> {
    ClusterConfig::parse(&format!("{text}\n{}", replica(2, [1, 2, 3]))).map_err(|error| error.to_string())
}

#[test]
fn replicas_are_sorted_and_share_neither_an_id_nor_an_address() {
    let ids = parse(&replica(7, [0; 3])).unwrap().replicas.into_iter().map(|replica| replica.id);
    assert!(ids.eq([2, 7]));
    for (others, error) in [
        (replica(2, [0; 3]) + &replica(7, [0; 3]), "replica.id: duplicate id 2"),
        (replica(1, [3, 0, 0]), "service of replica 1 and admin of replica 2 have the same address h:3"),
        (replica(1, [0, 1, 0]), "peers of replica 1 and service of replica 2 have the same address h:1"),
    ] {
        assert_eq!(parse(&others).unwrap_err(), error);
    }
}

#[test]
fn no_size_may_be_zero() {
    for setting in
        ["raft.snapshot_every_entries", "raft.log_bytes_max", "frontend.queued_trades_max", "frontend.connections_max"]
    {
        assert_eq!(parse(&format!("{setting} = 0")).unwrap_err(), format!("{setting}: expected at least 1, got 0"));
        parse(&format!("{setting} = 1")).unwrap();
    }
}

#[test]
fn a_leader_trusts_its_quorum_until_both_timeouts_have_passed() {
    for (silence_ms, expected) in [(350, 800), (900, 900)] {
        let raft = parse(&format!("[raft]\nelection_timeout_ms = 400\nleader_silence_ms = {silence_ms}")).unwrap().raft;
        assert_eq!(raft.quorum_ack_age_max_ms(), expected);
    }
}

#[test]
fn the_highest_id_is_preferred_only_on_request() {
    let is_highest = |text| parse(text).unwrap().raft.leader_preference.is_highest();
    assert_eq!(["", "raft.leader_preference = 'highest-id'"].map(is_highest), [false, true]);
}

#[test]
fn a_timer_may_be_late_by_a_tenth_of_a_lease() {
    assert_eq!([200, 201].map(|millis| LeaseConfig::default().is_stall(Duration::from_millis(millis))), [false, true]);
}
