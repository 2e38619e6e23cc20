//! Reduces a failing run to the operations and faults that are needed to fail.

use crate::{
    oracle::Violation,
    plan::{Network, Plan},
    script::SYNC_MAX,
    world,
};

/// Maximum number of runs.
const TRIES_MAX: usize = 4_000;

/// Simplifications to try before removing operations and faults.
const SIMPLER: [fn(&mut Plan); 7] = [
    |plan| plan.network = Network::CALM,
    |plan| plan.drifts_ppm = Default::default(),
    |plan| plan.sync_max = plan.sync_max.min(SYNC_MAX),
    |plan| plan.catalog_comes_last = false,
    |plan| plan.network.lost_ppm = 0,
    |plan| plan.network.repeated_ppm = 0,
    |plan| plan.network.late_ppm = 0,
];

/// Returns a failing plan from which no single operation or fault can be removed, within the limit of runs.
pub fn shrink(plan: &Plan) -> Option<(Plan, Violation)> {
    shrink_by(plan, |plan| world::run(plan, None).err())
}

fn shrink_by(plan: &Plan, run: impl Fn(&Plan) -> Option<Violation>) -> Option<(Plan, Violation)> {
    let mut violation = run(plan)?;
    let mut smallest = plan.clone();
    let mut tries = 0;
    let mut attempt = |candidate: Plan, smallest: &mut Plan| {
        tries += 1;
        let failed = (tries <= TRIES_MAX).then(|| run(&candidate)).flatten();
        let is_failing = failed.is_some();
        if let Some(failed) = failed {
            violation = failed;
            *smallest = candidate;
        }
        is_failing
    };
    for simplify in SIMPLER {
        let mut candidate = smallest.clone();
        simplify(&mut candidate);
        attempt(candidate, &mut smallest);
    }
    loop {
        let mut is_smaller = false;
        // Halves first, then smaller parts (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input").
        let mut part = smallest.ops.len().max(smallest.faults.len()).max(1);
        while part >= 1 {
            let mut from = 0;
            while from < smallest.ops.len() {
                let mut candidate = smallest.clone();
                candidate.ops.drain(from..(from + part).min(smallest.ops.len()));
                if attempt(candidate, &mut smallest) { is_smaller = true } else { from += part }
            }
            let mut from = 0;
            while from < smallest.faults.len() {
                let mut candidate = smallest.clone();
                candidate.faults.drain(from..(from + part).min(smallest.faults.len()));
                if attempt(candidate, &mut smallest) { is_smaller = true } else { from += part }
            }
            part /= 2;
        }
        if !is_smaller {
            return Some((smallest, violation));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Length;

    #[test]
    fn only_the_operation_and_the_fault_that_cause_the_failure_remain() {
        let plan = (0..).map(|seed| Plan::generate(seed, Length::SHORT)).find(|plan| plan.faults.len() > 2).unwrap();
        let op = &plan.ops[plan.ops.len() / 2];
        let fault = plan.faults[plan.faults.len() / 2];
        let fails = |plan: &Plan| {
            (plan.ops.contains(op) && plan.faults.contains(&fault)).then(|| Violation("both are there".into()))
        };
        let (smallest, _) = shrink_by(&plan, fails).unwrap();
        assert_eq!((&smallest.ops[..], &smallest.faults[..]), (std::slice::from_ref(op), &[fault][..]));
    }
}
