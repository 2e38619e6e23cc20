//! Random numbers from a seed.

use std::time::Duration;

/// A linear congruential generator with Knuth's MMIX constants. The same seed gives the same numbers.
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    pub fn choose<'a, T>(&mut self, all: &'a [T]) -> &'a T {
        &all[self.index_below(all.len())]
    }

    /// Returns true once in this many calls on average.
    pub fn one_in(&mut self, calls: u64) -> bool {
        self.below(calls) == 0
    }

    pub fn between(&mut self, least: Duration, most: Duration) -> Duration {
        let span = u64::try_from((most - least).as_millis()).expect("faults are short");
        least + Duration::from_millis(self.below(span + 1))
    }

    /// Fisher-Yates shuffle.
    pub fn shuffle<T>(&mut self, all: &mut [T]) {
        for last in (1..all.len()).rev() {
            all.swap(last, self.index_below(last + 1));
        }
    }

    fn index_below(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("the number is below a usize")
    }
}
