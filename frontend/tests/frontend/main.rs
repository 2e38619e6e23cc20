//! Tests the frontend over HTTP, with a fake catalog and fake order replicas.

mod bad_input;
mod baskets;
mod description;
mod fairness;
mod fakes;
mod flags;
mod internal;
mod legacy_forms;
mod orders;
mod outcomes;
mod pages;
mod permissions;
mod probes;
mod restores;
mod slow;
mod stocks;
mod stream;
mod telemetry;
mod tokens;
mod trades;
mod ui;
