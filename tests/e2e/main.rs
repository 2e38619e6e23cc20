//! End-to-end tests with real processes, disks, networks and tools. `scripts/test --all` runs them.
//!
//! Most tests start their own cluster with `tests/harness` and use it as a client or an operator would. The modules are
//! grouped by topic. For example, `faults` checks the guarantees while processes crash, `disks` corrupts replica files,
//! and `lifecycle` creates and upgrades clusters.
//!
//! A test that needs root, a browser or another tool declares it as a feature of this crate, and is skipped without it.
//! `tests/README.md` says where a new test goes.

mod api;
mod browser;
mod chaos;
mod commands;
mod deploy;
mod disks;
mod faults;
mod lifecycle;
mod monitoring;
mod security;
mod simulation;
