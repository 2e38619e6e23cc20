//! Compares the search on small histories with trying all orders.

use bazaar_linear::{
    Bounds, Operation, Recorded, Specification, Verdict, check,
    stock::{Answer, Shown},
};
use proptest::prelude::*;

use crate::common::{
    Plain, Plan, Random, STOCK, explains, mutate, plain, ranks, shortest, shortest_by_brute_force, simulated, up_to,
    verdict,
};

const SMALL: Plan = Plan {
    clients: 3,
    operations: 6,
    listed: 3,
    quantity_max: 3,
    unanswered_one_in: 5,
    hidden_one_in: 4,
    delay_max_us: 8,
};

/// Compares the verdict and the shortest violation, and verifies the reported order. Returns whether there is a
/// violation.
fn matches_brute_force(records: &[Recorded]) -> bool {
    let (start, operations) = plain(records);
    let expected = shortest_by_brute_force::<Plain>(&start, &operations);
    let verdict = verdict(records);
    assert_eq!(shortest(&verdict), expected, "{records:#?}");
    if let Verdict::Violation(violation) = &verdict {
        let (known, _) = up_to(&operations, violation.answers - 1);
        assert!(explains::<Plain>(&start, &known, &violation.order), "{records:#?}");
        assert_eq!(ranks(records)[violation.last + 1], Some(violation.answers), "{records:#?}");
    }
    expected.is_some()
}

fn violations(histories: u64, mut history: impl FnMut(u64) -> Vec<Recorded>) -> u64 {
    (0..histories).map(|seed| u64::from(matches_brute_force(&history(seed)))).sum()
}

#[test]
fn verdicts_match_brute_force_on_mutated_histories() {
    let found = violations(8_000, |seed| {
        let mut random = Random::new(seed);
        let operations = 2 + random.below(5) as usize;
        let mut records = simulated(&mut random, Plan { operations, ..SMALL });
        (0..random.below(3)).for_each(|_| mutate(&mut random, &mut records));
        records
    });
    assert!((1_500..6_000).contains(&found), "too few or too many violations to test both verdicts: {found}");
}

#[test]
fn verdicts_match_brute_force_on_seven_operations() {
    let found = violations(400, |seed| {
        let mut random = Random::new(seed);
        let mut records = simulated(&mut random, Plan { operations: 7, unanswered_one_in: 3, ..SMALL });
        mutate(&mut random, &mut records);
        records
    });
    assert!((50..350).contains(&found), "too few or too many violations to test both verdicts: {found}");
}

#[test]
fn verdicts_match_brute_force_on_random_answers() {
    let found = violations(8_000, |seed| {
        let mut random = Random::new(seed);
        let operations = 2 + random.below(4);
        let mut records = vec![Recorded::listed(STOCK, 2, 1)];
        records.extend((0..operations).map(|_| any_record(&mut random)));
        records
    });
    assert!((2_000..7_500).contains(&found), "too few or too many violations to test both verdicts: {found}");
}

/// Uses few values and keys, and times that often coincide.
fn any_record(random: &mut Random) -> Recorded {
    let called = random.below(12);
    let shown = |random: &mut Random| Shown {
        quantity: random.one_in(2).then(|| random.below(4)),
        version: random.one_in(2).then(|| 1 + random.below(4)),
    };
    // The key's name contains side and quantity, so no other trade uses it.
    let side = random.below(2);
    let key = random.below(3);
    let answered = !random.one_in(4);
    let (asked, answer) = match (random.below(3), side) {
        (0, _) => (Recorded::lookup(STOCK, "", called), Answer::Shown(shown(random))),
        (what, side) => {
            let key_name = format!("{side}/{key}");
            let asked = match side {
                0 => Recorded::buy(STOCK, "", called, key + 1, &key_name),
                _ => Recorded::sell(STOCK, "", called, key + 1, &key_name),
            };
            let answer = if what == 1 { Answer::Accepted(shown(random)) } else { Answer::Rejected(shown(random)) };
            (asked, answer)
        }
    };
    let returned = called + random.below(6);
    if answered { asked.answered(returned, answer) } else { asked }
}

/// A register: the search must work for other specifications than stocks.
struct Register;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum RegisterInput {
    Read,
    Write(u64),
}

impl Specification for Register {
    type Input = RegisterInput;
    /// The value read; `None` for a write.
    type Output = Option<u64>;
    type State = u64;

    fn step(state: &u64, input: &RegisterInput, output: Option<&Option<u64>>) -> Option<u64> {
        match *input {
            RegisterInput::Write(value) => Some(value),
            RegisterInput::Read => output.is_none_or(|read| *read == Some(*state)).then_some(*state),
        }
    }

    fn has_no_effect(_: &u64, input: &RegisterInput, _: Option<&Option<u64>>) -> bool {
        *input == RegisterInput::Read
    }
}

#[test]
fn verdicts_match_brute_force_on_a_register() {
    let mut found = 0;
    for seed in 0..8_000 {
        let mut random = Random::new(seed);
        let operations: Vec<_> = (0..2 + random.below(5)).map(|_| any_register_operation(&mut random)).collect();
        let expected = shortest_by_brute_force::<Register>(&0, &operations);
        let verdict = check::<Register>(&0, &operations, &Bounds::default());
        assert_eq!(shortest(&verdict), expected, "{operations:#?}");
        found += usize::from(expected.is_some());
    }
    assert!((2_000..7_500).contains(&found), "too few or too many violations to test both verdicts: {found}");
}

fn any_register_operation(random: &mut Random) -> Operation<RegisterInput, Option<u64>> {
    let called = random.below(12);
    let (input, output) = match random.below(2) {
        0 => (RegisterInput::Read, Some(random.below(3))),
        _ => (RegisterInput::Write(random.below(3)), None),
    };
    let returned = called + random.below(8);
    Operation { input, called, answer: (!random.one_in(4)).then_some((returned, output)) }
}

/// These histories are too long for brute force. The stock's search hints, and leaving unshared keys out of the state,
/// must not change the verdict.
#[test]
fn the_plain_specification_gives_the_same_verdicts() {
    let mut found = 0;
    for seed in 0..3_000 {
        let mut random = Random::new(seed);
        let mut records = simulated(&mut random, Plan { clients: 5, operations: 25, unanswered_one_in: 8, ..SMALL });
        (0..random.below(3)).for_each(|_| mutate(&mut random, &mut records));
        let (start, operations) = plain(&records);
        let expected = shortest(&check::<Plain>(&start, &operations, &Bounds::default()));
        assert_eq!(shortest(&verdict(&records)), expected, "{records:#?}");
        found += usize::from(expected.is_some());
    }
    assert!((500..2_500).contains(&found), "too few or too many violations to test both verdicts: {found}");
}

fn any_history(operations: usize, faults: u64) -> impl Strategy<Value = Vec<Recorded>> {
    (any::<u64>(), 1..=operations, 0..=faults).prop_map(|(seed, operations, faults)| {
        let mut random = Random::new(seed);
        let mut records = simulated(&mut random, Plan { operations, ..SMALL });
        (0..faults).for_each(|_| mutate(&mut random, &mut records));
        records
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(1_000) })]

    #[test]
    fn verdicts_match_brute_force(records in any_history(6, 3)) {
        matches_brute_force(&records);
    }

    #[test]
    fn answers_of_an_atomic_stock_are_linearizable(records in any_history(60, 0)) {
        prop_assert_eq!(shortest(&verdict(&records)), None);
    }

    #[test]
    fn the_order_of_the_records_does_not_matter(records in any_history(20, 2), shift in 0_usize..20) {
        let mut other = records.clone();
        let middle = shift % records.len();
        other.rotate_left(middle);
        other.reverse();
        prop_assert_eq!(shortest(&verdict(&records)).is_some(), shortest(&verdict(&other)).is_some());
    }

    #[test]
    fn losing_information_never_creates_a_violation(
        records in any_history(20, 2),
        index in any::<prop::sample::Index>(),
        lost in any::<bool>(),
        longer in 0_u64..50,
    ) {
        let mut weaker = records.clone();
        let record = &mut weaker[1..][index.index(records.len() - 1)];
        if lost {
            record.return_us = None; record.answer = None;
        } else {
            record.return_us = record.return_us.map(|end| end + longer);
            record.call_us = record.call_us.saturating_sub(longer);
        }
        prop_assume!(shortest(&verdict(&records)).is_none());
        prop_assert_eq!(shortest(&verdict(&weaker)), None);
    }
}
