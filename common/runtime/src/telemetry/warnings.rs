//! Warnings about conditions that need an operator although the process still works, such as a disk that is filling up
//! or a certificate that expires soon.
//!
//! The code that finds such a condition calls [`set`] with a text, and with `None` when the condition has ended. The
//! warning then appears in the log, in the metric `bazaar_warnings` with its alert, and in `bazaar status`.

use std::collections::BTreeMap;

use metrics::Gauge;
use parking_lot::Mutex;

use super::metrics::WARNINGS;

/// What a warning is about. In lower case, it is the label of the metric `bazaar_warnings`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    Disk,
    Certificate,
    Token,
    /// A file was not loaded, or only partially.
    File,
    Clock,
    Stocks,
    Holds,
    /// Two processes disagree about the cluster's history.
    Cluster,
    /// Two machines have different tokens, CA certificates or settings.
    Disagreement,
    Backup,
}

impl Topic {
    /// Returns the gauge that counts the current warnings of this topic.
    fn gauge(self) -> Gauge {
        WARNINGS.gauge_of(&[&format!("{self:?}").to_lowercase()])
    }
}

/// Exports a 0 for each topic, because a missing series looks like a process that is not scraped.
pub(super) fn begin() {
    use Topic::{Backup, Certificate, Clock, Cluster, Disagreement, Disk, File, Holds, Stocks, Token};
    for topic in [Disk, Certificate, Token, File, Clock, Stocks, Holds, Cluster, Disagreement, Backup] {
        topic.gauge().increment(0);
    }
}

static CURRENT: Mutex<BTreeMap<(Topic, String), String>> = Mutex::new(BTreeMap::new());

/// Raises or updates a warning, or clears it if `text` is `None`. `subject` distinguishes several warnings of one
/// topic, such as those about two files. An update is logged only if more than its numbers has changed.
pub fn set(topic: Topic, subject: &str, text: Option<String>) {
    let mut current = CURRENT.lock();
    let key = (topic, subject.to_owned());
    // Compare the texts without their digits. Numbers such as free disk space change constantly, and logging each
    // change would flood the log.
    let words = |text: &str| text.replace(|letter: char| letter.is_ascii_digit(), "");
    match text {
        Some(text) => {
            if current.get(&key).is_none_or(|before| words(before) != words(&text)) {
                tracing::warn!("{text}");
            }
            current.insert(key, text);
        }
        None => {
            let Some(text) = current.remove(&key) else { return };
            tracing::info!("resolved: {text}");
        }
    }
    let count = current.keys().filter(|(other, _)| *other == topic).count();
    topic.gauge().set(count as f64);
}

/// Returns the texts of all current warnings of this process.
pub fn all() -> Vec<String> {
    CURRENT.lock().values().cloned().collect()
}

/// Returns the texts of the current warnings of one topic.
pub fn of(topic: Topic) -> Vec<String> {
    CURRENT.lock().iter().filter(|((other, _), _)| *other == topic).map(|(_, text)| text.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        telemetry::metrics::metrics_handle,
        testing::{alone, logged},
    };

    #[test]
    fn a_warning_is_counted_by_topic_and_logged_when_more_than_its_numbers_changes() {
        alone(async || {
            crate::telemetry::begin(&[]);
            let has_count = |topic, count| {
                metrics_handle().render().contains(&format!("bazaar_warnings{{topic=\"{topic}\"}} {count}\n"))
            };
            set(Topic::Disk, "", Some("9 MB free".into()));
            set(Topic::Disk, "", Some("8 MB free".into()));
            set(Topic::File, "a", Some("a is empty".into()));
            set(Topic::File, "a", Some("a is missing".into()));
            set(Topic::File, "b", Some("b is missing".into()));
            assert_eq!(logged(), ["WARN 9 MB free", "WARN a is empty", "WARN a is missing", "WARN b is missing"]);
            assert_eq!(of(Topic::Disk), ["8 MB free"]);
            assert!(has_count("disk", 1) && has_count("file", 2) && has_count("backup", 0));

            set(Topic::File, "a", None);
            set(Topic::File, "a", None);
            assert_eq!(logged(), ["INFO resolved: a is missing"]);
            assert_eq!(all(), ["8 MB free", "b is missing"]);
            assert!(has_count("file", 1));
        });
    }
}
