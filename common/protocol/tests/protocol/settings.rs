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
    let unknown = parse(&replica(7, [0; 3])).unwrap().replica(5).unwrap_err();
    assert_eq!(unknown.to_string(), "unknown replica 5; the configuration has 2, 7");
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

#[test]
fn a_setting_that_is_left_out_has_its_documented_default() {
    let mut documented = String::new();
    for row in include_str!("../../../../docs/reference/configuration.md").lines() {
        let [_, setting, default, ..] = Vec::from_iter(row.split('|').map(str::trim))[..] else { continue };
        let setting = setting.trim_matches('`');
        let is_setting = ["frontend.", "catalog.", "raft."].iter().any(|section| setting.starts_with(section));
        // Another table has flags in this column. The frontend itself supplies the number of connections.
        if is_setting && default != "none" && !default.starts_with("`--") && setting != "frontend.connections_max" {
            let value = if default == "`true`" { "true".into() } else { default.replace('`', "'") };
            documented += &format!("{setting} = {value}\n");
        }
    }
    assert!(documented.lines().count() >= 19, "{documented}");
    assert_eq!(format!("{:#?}", parse("").unwrap()), format!("{:#?}", parse(&documented).unwrap()));
}

#[test]
fn a_holder_uses_at_most_one_lease_duration_and_its_granter_waits_a_tenth_longer() {
    let leases = LeaseConfig::default();
    let ttl = leases.ttl();
    assert_eq!([ttl / 2, ttl, ttl * 9].map(|granted| leases.accepted(granted)), [ttl / 2, ttl, ttl]);
    assert_eq!(leases.granted(ttl), ttl + ttl / 10);
}
