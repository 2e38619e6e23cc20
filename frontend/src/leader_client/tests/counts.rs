//! Counters for trades, and changes of the cluster.

use super::{super::outages::TradeCounts, *};

#[test]
fn a_retried_trade_that_was_already_executed_counts_as_replayed() {
    let mut harness = Harness::with_leader();
    harness.trade("a");
    harness.call_succeeds();
    assert_eq!(harness.machine.counts(), TradeCounts { newest_order: 1, ..TradeCounts::default() });
    harness.run_to(40);
    harness.submit(vec![one_trade("b"), one_trade("c")]);
    harness.run_to(45);
    harness.call_fails(CallError::Broken("reset".into()));
    assert_eq!(harness.machine.counts().resent, 2);
    assert_eq!(harness.machine.waiting_since(), Some(MonotonicTime::from_millis(40)));
    harness.probe_answers(3, follower(3, Some(2)));
    harness.probe_answers(2, leader(2, 6));
    let (call, ..) = harness.calls.remove(0);
    let first = Decision::Replayed(Outcome::Accepted { number: 2, stock_version: 3 });
    harness.step(Event::Operations(Input::CallDone { call, result: Ok(vec![first, accepted(3)]) }));
    assert_eq!(harness.machine.counts(), TradeCounts { resent: 2, replayed: 1, expired: 0, newest_order: 3 });
    assert_eq!(harness.machine.waiting_since(), None);
}

#[test]
fn a_trade_that_fails_at_its_deadline_counts_as_expired() {
    let mut harness = Harness::new();
    harness.trade("a");
    harness.run_to_with(TRADE_DEADLINE_MS + 1, |_| Err(CallError::Refused));
    assert_eq!(harness.machine.counts(), TradeCounts { expired: 1, ..TradeCounts::default() });
}

#[test]
fn the_newest_order_is_reset_when_the_cluster_is_replaced() {
    let mut harness = led_by("before", 5);
    harness.trade("a");
    harness.call_succeeds();
    assert_eq!(
        (harness.machine.cluster().map(AsRef::as_ref), harness.machine.counts().newest_order),
        (Some("before"), 1)
    );
    // The cluster was restored, and its terms start again at 1.
    harness.run_to_with(3 * CHECK_EVERY_MS, |replica| of_cluster("restored", replica, 1));
    assert_eq!(
        (harness.machine.cluster().map(AsRef::as_ref), harness.machine.counts().newest_order),
        (Some("restored"), 0)
    );
}

#[test]
fn a_replica_of_another_cluster_gets_no_trades() {
    let mut harness = led_by("ours", 5);
    harness.run_to_with(3 * CHECK_EVERY_MS, |replica| match replica {
        3 => of_cluster("theirs", 3, 9),
        _ => follower(replica, None).map(|health| Health { cluster_id: Some("ours".into()), ..health }),
    });
    harness.trade("a");
    assert!(harness.calls.is_empty(), "{:?}", harness.calls);
    assert_eq!(harness.machine.cluster().map(AsRef::as_ref), Some("ours"));
}

/// A replica of a cluster that replica 3 leads.
fn of_cluster(cluster: &str, replica: ReplicaId, term: u64) -> Result<Health, CallError> {
    let health = if replica == 3 { leader(3, term) } else { follower(replica, Some(3)) };
    health.map(|health| Health { cluster_id: Some(cluster.into()), ..health })
}

fn led_by(cluster: &str, term: u64) -> Harness {
    let mut harness = Harness::new();
    harness.probe_answers(3, of_cluster(cluster, 3, term));
    harness
}

#[test]
fn a_removed_replica_does_not_prevent_the_change_to_a_restored_cluster() {
    let voters: Vec<_> =
        [3, 2].map(|id| bazaar_domain::api::ServiceAddress { id, service: String::new() }).into_iter().collect();
    let of = |cluster: &str, replica, term| {
        of_cluster(cluster, replica, term).map(|health| Health { voters: voters.clone(), ..health })
    };
    let mut harness = Harness::new();
    harness.run_to_with(100, |replica| if replica == 1 { of("before", 1, 5) } else { Err(CallError::Refused) });
    harness.run_to_with(2 * CHECK_EVERY_MS, |replica| of("before", replica, 5));
    assert_eq!(harness.machine.cluster().map(AsRef::as_ref), Some("before"));
    harness.run_to_with(6 * CHECK_EVERY_MS, |replica| of("restored", replica, 1));
    assert_eq!(harness.machine.cluster().map(AsRef::as_ref), Some("restored"));
}
