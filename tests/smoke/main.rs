//! The short set of tests on the real programs, which `cargo test` runs. They need no root, browser or download.
//!
//! They check what every user does first: the commands of the README, a crash of a replica, a backup, and TLS. Each
//! module has one topic, and `tests/harness` starts the clusters.
//!
//! People wait for these tests, so keep them few. Slow or special cases belong in `tests/e2e`.

mod backup;
mod crashes;
mod deploy;
mod readme;
mod scripts;
mod security;
mod simulation;
mod starts;
