//! Streams of random numbers.
//!
//! How many numbers a client draws depends on how fast the service responds. If the faults came from the same stream,
//! any code change would change them all, and a seed that found a bug could not verify its fix. So each part of the
//! driver, and each fault, has its own stream.

use std::{cell::RefCell, time::Duration};

use rand::{
    RngExt, SeedableRng,
    distr::uniform::{SampleRange, SampleUniform},
    rngs::StdRng,
};

pub(super) struct Dice(RefCell<StdRng>);

impl Dice {
    pub(super) fn new(seed: u64, purpose: &str) -> Self {
        Self(RefCell::new(StdRng::from_seed(blake3::hash(format!("{seed} {purpose}").as_bytes()).into())))
    }

    /// Forks an independent stream.
    pub(super) fn fork(&self) -> Self {
        Self(RefCell::new(self.fork_rng()))
    }

    pub(super) fn fork_rng(&self) -> StdRng {
        StdRng::from_rng(&mut *self.0.borrow_mut())
    }

    pub(super) fn random<T: SampleUniform>(&self, range: impl SampleRange<T>) -> T {
        self.0.borrow_mut().random_range(range)
    }

    pub(super) fn one_in(&self, times: u32) -> bool {
        self.random(0..times) == 0
    }

    pub(super) fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.random(0..choices.len())].clone()
    }

    pub(super) fn millis(&self, range: impl SampleRange<u64>) -> Duration {
        Duration::from_millis(self.random(range))
    }
}
