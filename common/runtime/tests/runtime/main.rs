//! Tests of listeners, certificates, tokens and the life of a server.

mod auth;
mod calls;
mod certificates;
mod description;
mod lifecycle;
mod limits;
mod requests;
#[path = "../../src/testing.rs"]
mod testing;
mod text_files;
mod tls;
mod traces;

/// The value of a series of this process, such as `name{label="value"}`.
fn metric(series: &str) -> Option<f64> {
    let text = bazaar_runtime::telemetry::metrics::metrics_handle().render();
    text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}
