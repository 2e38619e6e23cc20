//! Mean time of each stage of a trade, from the histograms in `/metrics`.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use bazaar_harness::Name;

use super::Bazaar;

/// Name, process and metric of each stage, in the order of a trade.
pub const STAGES: [(&str, Source, &str); 11] = [
    ("request", Source::Frontend, "bazaar_frontend_request_seconds{type=\"trade\"}"),
    ("queue", Source::Frontend, "bazaar_frontend_gateway_queue_seconds"),
    ("call", Source::Frontend, "bazaar_frontend_gateway_call_seconds"),
    ("propose", Source::Leader, "bazaar_order_propose_seconds"),
    ("append", Source::Leader, "bazaar_log_append_seconds"),
    ("fsync", Source::Leader, "bazaar_log_fsync_seconds"),
    ("replicate", Source::Leader, "bazaar_order_replicate_seconds"),
    ("apply", Source::Leader, "bazaar_order_apply_seconds"),
    ("release", Source::Leader, "bazaar_order_release_seconds"),
    ("publish", Source::Leader, "bazaar_order_publish_seconds"),
    ("invalidate", Source::Catalog, "bazaar_catalog_ack_wait_seconds"),
];

/// The process that reports a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Frontend,
    Leader,
    Catalog,
}

/// Sum in seconds and count of the observations of each stage.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Stages(BTreeMap<&'static str, (f64, f64)>);

impl Stages {
    /// The mean time of each stage since an earlier reading, without stages that have no new observations.
    pub fn means_us_since(&self, before: &Self) -> BTreeMap<String, f64> {
        let mean = |(stage, (sum, count)): (&&'static str, &(f64, f64))| {
            let (sum_before, count_before) = before.0.get(stage).copied().unwrap_or_default();
            let new = count - count_before;
            if new > 0.0 { Some(((*stage).to_owned(), (sum - sum_before) / new * 1e6)) } else { None }
        };
        self.0.iter().filter_map(mean).collect()
    }

    fn record(&mut self, source: Source, text: &str) {
        for (stage, _, metric) in STAGES.into_iter().filter(|(_, of, _)| *of == source) {
            if let (Some(sum), Some(count)) = (sample(text, metric, "_sum"), sample(text, metric, "_count")) {
                self.0.insert(stage, (sum, count));
            }
        }
    }
}

/// The value of a histogram's `_sum` or `_count` in Prometheus text format.
fn sample(text: &str, metric: &str, suffix: &str) -> Option<f64> {
    let (name, labels) = metric.split_at(metric.find('{').unwrap_or(metric.len()));
    let wanted = format!("{name}{suffix}{labels} ");
    text.lines().find_map(|line| line.strip_prefix(&wanted)?.parse().ok())
}

impl Bazaar {
    pub async fn stages(&self) -> Result<Stages> {
        let cluster = self.cluster();
        let leader = Name::Replica(cluster.leader().await?);
        let mut stages = Stages::default();
        for (source, name) in
            [(Source::Frontend, Name::Frontend(1)), (Source::Leader, leader), (Source::Catalog, Name::Catalog)]
        {
            let answer = cluster.client().get(cluster.metrics_url(name)).send().await;
            let answer = answer.and_then(reqwest::Response::error_for_status);
            let text = answer.context("cannot read the metrics")?.text().await?;
            stages.record(source, &text);
        }
        Ok(stages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn means_count_only_new_observations() {
        let reading = |sum: f64, count: u64| {
            let mut stages = Stages::default();
            stages.record(
                Source::Frontend,
                &format!(
                    "# TYPE bazaar_frontend_request_seconds histogram\n\
                     bazaar_frontend_request_seconds_sum{{type=\"lookup\"}} 99\n\
                     bazaar_frontend_request_seconds_sum{{type=\"trade\"}} {sum}\n\
                     bazaar_frontend_request_seconds_count{{type=\"trade\"}} {count}\n\
                     bazaar_frontend_gateway_queue_seconds_sum 1\n\
                     bazaar_frontend_gateway_queue_seconds_count 4\n"
                ),
            );
            stages
        };
        let means = reading(1.5, 300).means_us_since(&reading(0.5, 100));
        assert_eq!(means, BTreeMap::from([("request".to_owned(), 5_000.0)]), "nothing new was queued");
    }
}
