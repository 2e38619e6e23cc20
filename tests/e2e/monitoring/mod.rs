//! What operators see: health, metrics, logs, traces and the dashboard.

mod health;
mod market;
mod metrics;
mod page;
mod playground;
mod probes;
mod request_ids;
mod traces;
