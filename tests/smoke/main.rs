//! Smoke tests on the real binaries, part of the default test suite (`cargo test`). They need no root, browser or
//! download.
//!
//! They check what every user does first: the README commands, a replica crash, a backup, and TLS. Each
//! module has one topic, and `tests/harness` starts the clusters.
//!
//! People wait for these tests, so keep them few. Slow or special cases belong in `tests/e2e`.

mod backup;
mod crashes;
mod defaults;
mod deploy;
mod disks;
mod durability;
mod formats;
mod guides;
mod journal;
mod readme;
mod scripts;
mod security;
mod simulation;
mod starts;
mod stock_batches;
