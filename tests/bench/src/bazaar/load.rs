//! Runs `bazaar bench` against the service.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result};
use bazaar_tests::process;
use serde::Deserialize;

use crate::measure::{child, load_result::LoadResult};

/// Time that the client may need in addition to the load's duration.
const SLACK: Duration = Duration::from_secs(60);

/// The options of `bazaar bench`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Load {
    /// The value of `--kind`.
    pub kind: &'static str,
    pub connections: u64,
    pub batch_size: Option<u64>,
}

/// The fields of the client's report that are used here.
#[derive(Debug, Deserialize)]
struct Report {
    operations: u64,
    rate_per_s: f64,
    p50_ms: f64,
    p99_ms: f64,
    errors: BTreeMap<String, u64>,
}

impl Load {
    /// Failed requests do not cause an error; the result counts them.
    pub async fn run(&self, url: &str, duration_s: u64, options: &[String]) -> Result<LoadResult> {
        let (connections, duration) = (self.connections.to_string(), duration_s.to_string());
        let batch_size = self.batch_size.map(|size| size.to_string());
        let mut arguments = vec!["--output", "json", "--url", url, "bench", "--all-stocks", "--kind", self.kind];
        // Warm-up is a separate run, so that CPU time and disk writes are measured from the first request to the last.
        arguments.extend(["--warm-up-s", "0", "--connections", &connections, "--duration-s", &duration]);
        arguments.extend(options.iter().map(String::as_str));
        if let Some(size) = &batch_size {
            arguments.extend(["--batch-size", size]);
        }
        let limit = Duration::from_secs(duration_s) + SLACK;
        // If requests failed, the client still prints its report, but exits with an error.
        let ended = child::output(&child::wrapper(None), &process::binary("bazaar"), arguments, limit).await?;
        let stderr = || String::from_utf8_lossy(&ended.stderr).trim().to_owned();
        parse(&ended.stdout).with_context(|| format!("'bazaar bench' printed no report: {}", stderr()))
    }
}

fn parse(json: &[u8]) -> Result<LoadResult> {
    let Report { operations, rate_per_s, p50_ms, p99_ms, errors } = serde_json::from_slice(json)?;
    let errors = errors.values().sum();
    Ok(LoadResult { operations, rate_per_s, p50_ms, p99_ms, errors, conflicts_per_operation: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_summed_and_other_fields_are_ignored() {
        let json = br#"{"kind":"trade","operations":9,"rate_per_s":4.5,"p50_ms":1.5,"p90_ms":2.0,"p99_ms":3.0,
            "errors":{"connection broke":2,"status 503 no_leader":3}}"#;
        let result = parse(json).unwrap();
        assert_eq!((result.operations, result.rate_per_s, result.errors), (9, 4.5, 5));
        assert_eq!((result.p50_ms, result.p99_ms), (1.5, 3.0));
        assert!(parse(b"").is_err());
    }
}
