//! A client trades continuously, in virtual time, while a lease holder misbehaves (R10).

use std::time::Duration;

use bazaar_protocol::{
    MonotonicTime,
    config::LeaseConfig,
    delay_budget::{DelayBudget, Holder},
};

/// Includes the margin. All times are in milliseconds.
const LEASE: u64 = 1_100;
const RUN: u64 = 300_000;

fn holder(incarnation: u64, round_trip: u64, usual: u64) -> Holder {
    let [round_trip, usual] = [round_trip, usual].map(Duration::from_millis);
    Holder { incarnation, round_trip, usual }
}

/// Returns how long trades waited for the holder, and when it was last refused. `state` is `None` while it is frozen.
fn run(state: impl Fn(u64) -> Option<Holder>) -> (u64, Option<u64>) {
    let leases = LeaseConfig::default();
    let mut budget = DelayBudget::new(leases, MonotonicTime::ZERO);
    let mut leased = holder(0, 0, 0);
    let mut lease_end = 0;
    let mut renew_at = 0;
    let mut sent_at = 0;
    let mut waited = 0;
    let mut refused_at = None;
    for millis in 0..RUN {
        let now = MonotonicTime::from_millis(millis);
        budget.tick(now);
        let Some(holder) = state(millis) else { continue };
        let took = Duration::from_millis(millis - sent_at);
        if took >= holder.round_trip {
            let cost = millis.min(lease_end).saturating_sub(sent_at);
            budget.charge(Holder { incarnation: leased.incarnation, ..holder }, took, Duration::from_millis(cost), now);
            waited += cost;
            sent_at = millis + 1;
        }
        if millis >= renew_at {
            renew_at = millis + leases.renew_ms;
            if budget.admits(holder, now) {
                leased = holder;
                lease_end = millis + LEASE;
            } else {
                refused_at = Some(millis);
            }
        }
    }
    (waited, refused_at)
}

#[test]
fn a_holder_that_freezes_or_crashes_again_and_again_costs_one_lease_and_five_percent() {
    for down in [40, 100, 300, 900, 1_500, 10_000] {
        for up in [50, 500, 2_000, 5_000, 15_000] {
            for restarts in [0, 1] {
                let period = up + down;
                let (waited, _) = run(|now| (now % period < up).then(|| holder(now / period * restarts, 0, 1)));
                assert!(waited <= LEASE + RUN / 20, "{waited} ms: down {down}, up {up}, restarts {restarts}");
            }
        }
    }
}

#[test]
fn a_distant_holder_is_suspended_until_it_is_near_again() {
    for round_trip in [20, 60, 200] {
        let (waited, refused_at) = run(|now| Some(holder(0, if now < 100_000 { round_trip } else { 0 }, 2)));
        assert!(waited < 2 * LEASE, "{round_trip}: {waited}");
        assert!((100_000..120_000).contains(&refused_at.unwrap()), "{round_trip}: {refused_at:?}");
    }
}

#[test]
fn equal_distances_and_a_busy_machine_suspend_nobody() {
    for round_trip in [2, 20, 200] {
        assert_eq!(run(|_| Some(holder(0, round_trip, round_trip))).1, None);
    }
    assert_eq!(run(|now| (now % 40 < 10).then(|| holder(0, 0, 5))).1, None);
}

#[test]
fn one_restart_costs_no_suspension_and_one_freeze_a_short_one() {
    let is_up = |now| !(1_000..3_000).contains(&now);
    assert_eq!(run(|now| is_up(now).then(|| holder(u64::from(now > 2_000), 0, 1))).1, None);
    assert!(run(|now| is_up(now).then(|| holder(0, 0, 1))).1.is_some_and(|refused_at| refused_at < 6_000));
}

#[test]
fn three_faults_in_a_row_suspend_a_holder_for_at_most_six_seconds() {
    for gap in [500, 4_000, 7_000, 15_000] {
        for down in [400, 1_500, 10_000] {
            for restarts in [false, true] {
                let second = 3_000 + gap;
                let third = second + down + gap;
                let faults = [1_000..3_000, second..second + down, third..third + down];
                let is_up = |now| !faults.iter().any(|fault| fault.contains(&now));
                let (_, refused_at) = run(|now| is_up(now).then(|| holder(u64::from(restarts && now > 2_000), 0, 1)));
                let suspended = refused_at.unwrap() - faults[2].end;
                assert!(suspended <= 6_000, "{suspended} ms: gap {gap}, down {down}, restarts {restarts}");
            }
        }
    }
}

#[test]
fn a_stall_of_the_granter_is_not_charged_to_the_holder() {
    let mut budget = DelayBudget::new(LeaseConfig::default(), MonotonicTime::ZERO);
    let stall = Duration::from_secs(1);
    budget.charge(holder(0, 0, 1), stall, stall, MonotonicTime::from_origin(stall));
    assert!(!budget.is_suspended());
}
