//! Runs the fuzz targets on the inputs in `tests/fuzz/corpus`, on the seeds, and on random mutations of them.

use std::fs;

use proptest::prelude::*;

use super::{TARGETS, Target};

/// Each line of a corpus is an input in hexadecimal. A space and a name may follow.
fn replay(target: &Target) {
    let path = format!("{}/corpus/{}.hex", env!("CARGO_MANIFEST_DIR"), target.name);
    let corpus = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    let mut accepted = 0;
    for (number, line) in (1..).zip(corpus.lines()) {
        // The test runner prints this only if the check panics.
        println!("{path}:{number}");
        let hex = line.split(' ').next().unwrap();
        let bytes: Vec<u8> =
            (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
        accepted += usize::from((target.check)(&bytes));
    }
    assert!(accepted > 0, "{} rejects its whole corpus, so its checks test nothing", target.name);
}

/// Whether this is the slow target, which has its own test.
fn uses_database(target: &&Target) -> bool {
    target.name == "state_database"
}

#[test]
fn the_corpus_passes() {
    TARGETS.iter().filter(|target| !uses_database(target)).for_each(replay);
}

#[test]
fn the_corpus_passes_on_the_database() {
    TARGETS.iter().filter(uses_database).for_each(replay);
}

#[test]
fn every_seed_is_accepted() {
    for target in TARGETS {
        let seeds = (target.seeds)();
        assert!(!seeds.is_empty(), "{}", target.name);
        for (number, seed) in seeds.iter().enumerate() {
            assert!((target.check)(seed), "{} rejects seed {number}", target.name);
        }
    }
}

/// A seed with some bytes replaced.
fn changed_seed(seeds: &[Vec<u8>], choice: &prop::sample::Index, place: &prop::sample::Index, piece: &[u8]) -> Vec<u8> {
    let mut bytes = choice.get(seeds).clone();
    let start = place.index(bytes.len());
    let end = bytes.len().min(start + piece.len());
    bytes.splice(start..end, piece.iter().copied());
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_and_changed_seeds_pass(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
        piece in prop::collection::vec(any::<u8>(), 0..5),
        choice: prop::sample::Index,
        place: prop::sample::Index,
    ) {
        for target in TARGETS.iter().filter(|target| !uses_database(target)) {
            (target.check)(&bytes);
            (target.check)(&changed_seed(&(target.seeds)(), &choice, &place, &piece));
        }
    }
}
