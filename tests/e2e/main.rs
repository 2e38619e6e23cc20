//! End-to-end tests with real processes. `scripts/test --all` runs them.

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
