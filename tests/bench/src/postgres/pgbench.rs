//! Parses pgbench output and logs.

use anyhow::{Context, Result, ensure};

use crate::measure::load_result::LoadResult;

/// Reads the throughput from the output, and latencies from the transaction logs.
pub fn parse(printed: &str, logs: &[String]) -> Result<LoadResult> {
    let mut latencies_us: Vec<u64> = Vec::new();
    for line in logs.iter().flat_map(|log| log.lines()) {
        latencies_us.extend(latency_us(line)?);
    }
    ensure!(!latencies_us.is_empty(), "pgbench logged no transactions; its output: {printed}");
    // Versions before 15 do not print this number, because a failure ends the client.
    let failed = value(printed, "number of failed transactions: ").unwrap_or(0.0);
    ensure!(failed == 0.0, "{failed} transactions failed");
    latencies_us.sort_unstable();
    let ms = |quantile: f64| at_quantile(&latencies_us, quantile) as f64 / 1_000.0;
    Ok(LoadResult {
        lookups_us: None,
        operations: latencies_us.len() as u64,
        rate_per_s: value(printed, "tps = ").context("pgbench printed no throughput")?,
        p50_ms: ms(0.5),
        p99_ms: ms(0.99),
        max_ms: ms(1.0),
    })
}

/// Parses a line `client transaction latency script second microsecond`. Failed transactions have no latency.
fn latency_us(line: &str) -> Result<Option<u64>> {
    match line.split_whitespace().nth(2) {
        Some("failed" | "skipped") => Ok(None),
        word => word.and_then(|word| word.parse().ok()).map(Some).with_context(|| format!("invalid log line: {line}")),
    }
}

/// The smallest value that is at least as large as this share of all values.
fn at_quantile(sorted: &[u64], quantile: f64) -> u64 {
    let rank = (quantile * sorted.len() as f64).ceil() as usize;
    sorted[rank.clamp(1, sorted.len()) - 1]
}

/// The number after this prefix.
fn value(printed: &str, prefix: &str) -> Option<f64> {
    printed.lines().find_map(|line| line.strip_prefix(prefix)?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRINTED: &str = "pgbench (15.18)\ntransaction type: trade.sql\nnumber of clients: 2\n\
        number of transactions actually processed: 3\nnumber of failed transactions: 0 (0.000%)\n\
        latency average = 0.5 ms\ntps = 3530.5 (without initial connection time)\n";

    #[test]
    fn the_rate_comes_from_the_output_and_latencies_from_the_logs() {
        let logs = ["0 1 500 0 1700000000 1\n".to_owned(), "1 1 1500 0 1 1\n1 2 700 0 1 1\n".to_owned()];
        let found = parse(PRINTED, &logs).unwrap();
        assert_eq!((found.operations, found.rate_per_s), (3, 3_530.5));
        assert_eq!((found.p50_ms, found.p99_ms), (0.7, 1.5));
    }

    #[test]
    fn failed_or_missing_transactions_and_invalid_logs_are_errors() {
        assert!(parse(PRINTED, &[]).is_err());
        assert!(parse(&PRINTED.replace("0 (0.000%)", "1 (25%)"), &["0 1 500 0 1 1".to_owned()]).is_err());
        assert!(parse(PRINTED, &["0 1 x 0 1 1".to_owned()]).is_err());
        assert!(parse("nothing", &["0 1 500 0 1 1".to_owned()]).is_err());
    }

    #[test]
    fn quantiles_are_measured_values() {
        let sorted: Vec<u64> = (1..=200).collect();
        assert_eq!([0.0, 0.5, 0.99, 1.0].map(|quantile| at_quantile(&sorted, quantile)), [1, 100, 198, 200]);
        assert_eq!(at_quantile(&[7], 0.99), 7);
    }
}
