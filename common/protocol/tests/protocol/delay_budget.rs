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

/// A budget whose granter never stalls.
struct Granter {
    budget: DelayBudget,
    millis: u64,
}

impl Granter {
    fn new() -> Self {
        Self { budget: DelayBudget::new(LeaseConfig::default(), MonotonicTime::ZERO), millis: 0 }
    }

    fn wait(&mut self, millis: u64) -> MonotonicTime {
        for _ in 0..millis {
            self.millis += 1;
            self.budget.tick(MonotonicTime::from_millis(self.millis));
        }
        MonotonicTime::from_millis(self.millis)
    }

    /// Lets a trade wait this long for the holder. Returns whether that is suspended then.
    fn delay(&mut self, holder: Holder, millis: u64) -> bool {
        let delay = Duration::from_millis(millis);
        let now = self.wait(millis);
        self.budget.charge(holder, delay, delay, now);
        self.budget.is_suspended()
    }

    /// The time until a holder that renews punctually gets a lease, if that is less than 20 s.
    fn refuses_for(&mut self, holder: Holder) -> Option<u64> {
        (0..20_000).step_by(100).find(|since| {
            let now = self.wait(100.min(*since));
            self.budget.admits(holder, now)
        })
    }
}

#[test]
fn only_a_near_holder_gets_an_allowance_for_load_and_that_is_capped() {
    for (round_trip, usual, tolerated) in [(0, 10, 55), (20, 10, 55), (21, 10, 10), (0, 100, 240)] {
        let suspends = |delay| {
            let mut granter = Granter::new();
            (0..500).any(|_| granter.delay(holder(0, round_trip, usual), delay))
        };
        assert_eq!([tolerated, tolerated + 1].map(suspends), [false, true], "round trip {round_trip}, usual {usual}");
    }
}

#[test]
fn suspensions_grow_with_the_debt_and_a_restart_ends_only_the_first() {
    for (restarts, expected) in [(0, [3_000, 6_000, 6_000, 7_000]), (1, [0, 6_000, 6_000, 10_000])] {
        let mut granter = Granter::new();
        let lengths = [0, 1, 2, 3].map(|round| {
            assert!(granter.delay(holder(round * restarts, 0, 1), 1_001));
            granter.refuses_for(holder((round + 1) * restarts, 0, 1)).unwrap()
        });
        assert_eq!(lengths, expected);
    }
}

#[test]
fn a_suspension_ends_only_for_a_holder_that_is_near_and_has_renewed_punctually() {
    let near = holder(0, 0, 1);
    let mut granter = Granter::new();
    assert!(granter.delay(near, 300));
    let now = granter.wait(5_000);
    assert!(!granter.budget.admits(near, now), "the holder was frozen");
    assert_eq!(granter.refuses_for(holder(0, 50, 1)), None);
    assert!(granter.delay(near, 150));
    assert_eq!(granter.refuses_for(holder(1, 0, 1)), Some(0));
    assert!(!granter.delay(near, 200), "the allowance starts afresh");
}

#[test]
fn the_status_names_missing_renewals_before_a_suspension() {
    let mut granter = Granter::new();
    let status = |granter: &Granter, millis| {
        let status = granter.budget.status(Some(Duration::from_micros(2_500)), MonotonicTime::from_millis(millis));
        assert_eq!((status.round_trip_micros, status.is_slow), (Some(2_500), status.problem.is_some()));
        status.problem.unwrap_or_default()
    };
    assert_eq!(status(&granter, 1_000), "");
    granter.delay(holder(0, 0, 1), 1_000);
    let suspended = "the lease is suspended, because late responses delayed trades (round trip 2 ms)";
    assert_eq!([1_000, 1_001].map(|millis| status(&granter, millis)), [suspended, "lease renewals are not arriving"]);
}
