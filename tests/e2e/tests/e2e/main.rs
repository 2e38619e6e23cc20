//! End-to-end tests with real processes.

mod api;
mod chaos;
mod commands;
mod deploy;
mod disks;
mod docs;
mod faults;
mod layout;
mod lifecycle;
mod monitoring;
mod security;
