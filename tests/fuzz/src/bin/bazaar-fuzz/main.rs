//! Runs one fuzz target with libFuzzer. `scripts/check/fuzz` builds and starts this binary.
//!
//! The environment variable `BAZAAR_FUZZ_TARGET` names the target. Besides the target's own checks, this binary limits
//! the memory that a decoder may use for an input, so that a short message cannot cause a huge allocation.

#![no_main]

mod memory;

use std::{env, fs, path::Path, sync::OnceLock};

use bazaar_fuzz::{TARGETS, Target};

/// The environment variable that names the target.
const TARGET_NAME: &str = "BAZAAR_FUZZ_TARGET";
/// If this environment variable names a directory, the target first writes its seeds there.
const SEEDS: &str = "BAZAAR_FUZZ_SEEDS";
/// Memory that a decoder may use for any input: buffers, and up to 1 MiB that serde preallocates for each nested list.
const MEMORY_BYTES: usize = 4 << 20;
/// Additional memory for each byte of input. A decoded value is larger than its record: one byte can become a decision
/// of 40 bytes, and a growing list is copied.
const MEMORY_PER_INPUT_BYTE: usize = 200;

static TARGET: OnceLock<Target> = OnceLock::new();

libfuzzer_sys::fuzz_target!(init: begin(), |bytes: &[u8]| check(bytes));

/// Selects the target, and writes its seeds if [`SEEDS`] is set.
fn begin() {
    let name = env::var(TARGET_NAME).unwrap_or_default();
    let Some(found) = TARGETS.into_iter().find(|target| target.name == name) else {
        panic!("unknown target '{name}'; set {TARGET_NAME} to one of: scripts/check/fuzz --list")
    };
    TARGET.get_or_init(|| found);
    let Some(directory) = env::var_os(SEEDS) else { return };
    fs::create_dir_all(&directory).expect("the seed directory can be created");
    for (number, seed) in (found.seeds)().iter().enumerate() {
        fs::write(Path::new(&directory).join(format!("seed-{number:02}")), seed).expect("a seed can be written");
    }
}

/// Runs the target on one input. Panics if it finds a bug or uses too much memory.
fn check(bytes: &[u8]) {
    let target = TARGET.get().expect("libFuzzer calls `begin` first");
    let (_, peak) = memory::peak_of(|| (target.check)(bytes));
    let limit = MEMORY_BYTES + MEMORY_PER_INPUT_BYTE * bytes.len();
    assert!(!target.decodes || peak <= limit, "an input of {} bytes used {peak} bytes of memory", bytes.len());
}
