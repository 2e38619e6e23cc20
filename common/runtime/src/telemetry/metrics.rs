//! Declares metrics in tables: each crate lists the name, type, labels and description of its metrics once. The output of
//! `GET /metrics` and `docs/reference/metrics.md` are generated from these tables.

use std::sync::OnceLock;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Label, Level, Metadata, Unit, with_recorder};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

static METADATA: Metadata<'static> = Metadata::new(module_path!(), Level::INFO, Some(module_path!()));

/// A Prometheus metric type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    Counter,
    Gauge,
    Histogram,
}

impl MetricKind {
    /// The type in Prometheus format.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

/// The declaration of one metric: its name, type, labels and description. The methods that record values panic if they
/// are used with the wrong type or number of labels.
#[derive(Debug)]
pub struct Metric {
    pub name: &'static str,
    pub kind: MetricKind,
    /// The label names.
    pub labels: &'static [&'static str],
    pub help: &'static str,
    /// The key under which the metric is registered if it has no labels. It is kept because it caches the hash of the
    /// name.
    key: Key,
    /// The cached handle, if this metric is a counter without labels. It is kept because looking up a handle takes
    /// longer than recording a value.
    counter: OnceLock<Counter>,
    /// The cached handle, if this metric is a histogram without labels.
    histogram: OnceLock<Histogram>,
}

impl Metric {
    /// Declares a metric. Only [`crate::metric_table`] should call this.
    pub const fn new(
        kind: MetricKind,
        name: &'static str,
        labels: &'static [&'static str],
        help: &'static str,
    ) -> Self {
        Self {
            name,
            kind,
            labels,
            help,
            key: Key::from_static_name(name),
            counter: OnceLock::new(),
            histogram: OnceLock::new(),
        }
    }

    /// The unit, derived from the name's suffix.
    pub fn unit(&self) -> Option<&'static str> {
        let stem = self.name.strip_suffix("_total").unwrap_or(self.name);
        ["seconds", "bytes"].into_iter().find(|unit| stem.rsplit('_').next() == Some(*unit))
    }

    /// The counter of a metric that has no labels.
    pub fn counter(&self) -> Counter {
        let register = || {
            // Install the global recorder first. A handle that is created without it would discard all counts forever.
            metrics_handle();
            self.counter_of(&[])
        };
        self.counter.get_or_init(register).clone()
    }

    /// The counter for these label values.
    pub fn counter_of(&self, values: &[&str]) -> Counter {
        self.with_key(MetricKind::Counter, values, |key| {
            with_recorder(|recorder| recorder.register_counter(key, &METADATA))
        })
    }

    /// The gauge of a metric that has no labels.
    pub fn gauge(&self) -> Gauge {
        self.gauge_of(&[])
    }

    /// The gauge for these label values.
    pub fn gauge_of(&self, values: &[&str]) -> Gauge {
        self.with_key(MetricKind::Gauge, values, |key| {
            with_recorder(|recorder| recorder.register_gauge(key, &METADATA))
        })
    }

    /// The histogram of a metric that has no labels.
    pub fn histogram(&self) -> &Histogram {
        self.histogram.get_or_init(|| {
            // Install the global recorder first. A handle that is created without it would discard all values forever.
            metrics_handle();
            self.histogram_of(&[])
        })
    }

    /// The histogram for these label values.
    pub fn histogram_of(&self, values: &[&str]) -> Histogram {
        self.with_key(MetricKind::Histogram, values, |key| {
            with_recorder(|recorder| recorder.register_histogram(key, &METADATA))
        })
    }

    /// Calls `register` with the key that consists of the metric's name and these label values. Panics unless the
    /// metric was declared with this type, and with one label for each value.
    fn with_key<T>(&self, kind: MetricKind, values: &[&str], register: impl FnOnce(&Key) -> T) -> T {
        assert_eq!((self.kind, self.labels.len()), (kind, values.len()), "{} must be used as declared", self.name);
        if values.is_empty() {
            return register(&self.key);
        }
        let labels = self.labels.iter().zip(values).map(|(label, value)| Label::new(*label, (*value).to_owned()));
        register(&Key::from_parts(self.name, labels.collect::<Vec<_>>()))
    }

    /// Registers the unit and the description that `GET /metrics` shows.
    fn describe(&self) {
        let name = KeyName::from_const_str(self.name);
        let unit = self.unit().and_then(Unit::from_string);
        with_recorder(|recorder| match self.kind {
            MetricKind::Counter => recorder.describe_counter(name, unit, self.help.into()),
            MetricKind::Gauge => recorder.describe_gauge(name, unit, self.help.into()),
            MetricKind::Histogram => recorder.describe_histogram(name, unit, self.help.into()),
        });
    }

    /// Registers a metric without labels, so that it is exported with the value 0 from the start. If a counter appeared
    /// only with its first event, a rate over that counter would miss the event.
    fn create(&self) {
        match self.kind {
            MetricKind::Counter => drop(self.counter()),
            MetricKind::Gauge => drop(self.gauge()),
            MetricKind::Histogram => _ = self.histogram(),
        }
    }
}

/// The Prometheus registry of the process. The first call installs it.
pub fn metrics_handle() -> &'static PrometheusHandle {
    static HANDLE: OnceLock<PrometheusHandle> = OnceLock::new();
    HANDLE.get_or_init(|| {
        let seconds =
            [0.0001, 0.000_25, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];
        let counts = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1_024.0, 4_096.0, 8_192.0];
        PrometheusBuilder::new()
            .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &seconds)
            .and_then(|builder| builder.set_buckets(&counts))
            .expect("the list of buckets is not empty")
            .install_recorder()
            .expect("no other recorder is installed")
    })
}

/// Registers the metrics in `tables`, and those common to all processes.
pub(super) fn register(tables: &[&[&'static Metric]]) {
    // This call installs the global recorder, with which the metrics are then registered.
    metrics_handle();
    for metric in tables.iter().copied().chain([SERVICE]).flatten() {
        metric.describe();
        if metric.labels.is_empty() {
            metric.create();
        }
    }
    BUILD_INFO.gauge_of(&[env!("CARGO_PKG_VERSION")]).set(1.0);
}

/// Declares a static [`Metric`] for each row, and a table of all rows.
///
/// ```
/// bazaar_runtime::metric_table! {
///     /// The metrics of the shop.
///     METRICS {
///         SALES: Counter "shop_sales_total" ["kind"] "Items sold, by kind.";
///         QUEUE: Gauge "shop_queue" "People in the queue.";
///     }
/// }
/// assert_eq!(METRICS.len(), 2);
/// assert_eq!(SALES.labels, ["kind"]);
/// assert!(QUEUE.labels.is_empty());
/// ```
#[macro_export]
macro_rules! metric_table {
    ($(#[$about:meta])* $table:ident {
        $($row:ident: $kind:ident $name:literal $([$($label:literal),+])? $help:literal;)*
    }) => {
        $(
            #[doc = $help]
            pub static $row: $crate::telemetry::metrics::Metric = $crate::telemetry::metrics::Metric::new(
                $crate::telemetry::metrics::MetricKind::$kind, $name, &[$($($label),+)?], $help,
            );
        )*
        $(#[$about])*
        pub static $table: &[&$crate::telemetry::metrics::Metric] = &[$(&$row),*];
    };
}

metric_table! {
    /// The metrics of all processes.
    SERVICE {
        BUILD_INFO: Gauge "bazaar_build_info" ["version"] "Always 1. The label contains the version.";
        CONNECTIONS: Gauge "bazaar_http_connections" "Open HTTP connections on all listeners.";
        REFUSED_CONNECTIONS: Counter "bazaar_http_refused_connections_total"
            "Connections rejected or closed because their address has used its share of a listener.";
        AUTH_REFUSALS: Counter "bazaar_auth_refusals_total" ["kind"]
            "Requests rejected by the token check (unauthenticated, forbidden).";
        CERTIFICATE_NOT_AFTER: Gauge "bazaar_tls_certificate_not_after_seconds" ["file"]
            "When the certificate expires, in seconds since 1970.";
        WARNINGS: Gauge "bazaar_warnings" ["topic"] "Conditions that need attention soon: disk, certificate, token, file, clock, stocks, holds, cluster, disagreement, backup. `bazaar status` has the text.";
        SUPPRESSED_LOG_LINES: Counter "bazaar_suppressed_log_lines_total"
            "Log lines about slow and failed requests that were suppressed by the rate limit.";
        DROPPED_LOG_LINES: Counter "bazaar_dropped_log_lines_total"
            "Log lines lost because writing to stderr failed or was too slow.";
        TRACE_EXPORT_FAILURES: Counter "bazaar_trace_export_failures_total"
            "Failed attempts to send a batch of spans to the OpenTelemetry collector.";
    }
}

metric_table! {
    /// The metrics that [`crate::telemetry::process`] reads from the system.
    PROCESS {
        CPU_SECONDS: Counter "process_cpu_seconds_total" "CPU time used in user and system mode.";
        RESIDENT_MEMORY: Gauge "process_resident_memory_bytes" "Resident memory.";
        OPEN_FDS: Gauge "process_open_fds" "Open files and sockets.";
        MAX_FDS: Gauge "process_max_fds" "Limit of open files and sockets.";
        THREADS: Gauge "process_threads" "Number of threads.";
        START_TIME: Gauge "process_start_time_seconds" "Start time of the process, in seconds since 1970.";
    }
}

metric_table! {
    /// The metrics of processes with a data directory.
    DATA {
        DATA_FREE: Gauge "bazaar_data_free_bytes" "Free space on the disk with the data directory.";
        DATA_SIZE: Gauge "bazaar_data_size_bytes" "Size of the disk with the data directory.";
    }
}

#[cfg(test)]
mod tests {
    use super::{DATA, Metric, MetricKind, PROCESS, SERVICE};

    #[test]
    fn the_name_ends_with_the_unit() {
        let unit = |name: &str| PROCESS.iter().find(|metric| metric.name == name).unwrap().unit();
        assert_eq!(unit("process_cpu_seconds_total"), Some("seconds"));
        assert_eq!(unit("process_resident_memory_bytes"), Some("bytes"));
        assert_eq!(unit("process_open_fds"), None);
    }

    #[test]
    #[should_panic(expected = "must be used as declared")]
    fn a_counter_cannot_be_used_as_a_gauge() {
        let counter = SERVICE.iter().find(|metric| metric.kind == MetricKind::Counter).unwrap();
        drop(counter.gauge());
    }

    #[test]
    fn names_are_unique() {
        let mut names: Vec<&str> = [SERVICE, PROCESS, DATA].into_iter().flatten().map(|metric| metric.name).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
    }

    #[test]
    fn a_histogram_that_is_used_before_the_start_keeps_its_values_in_the_buckets_of_its_unit() {
        static WAIT: Metric = Metric::new(MetricKind::Histogram, "wait_seconds", &[], "");
        static SIZE: Metric = Metric::new(MetricKind::Histogram, "size", &[], "");
        crate::testing::alone(async || {
            WAIT.histogram().record(0.002);
            SIZE.histogram().record(3.0);
            let text = super::metrics_handle().render();
            assert!(text.contains("{le=\"0.001\"} 0\nwait_seconds_bucket{le=\"0.0025\"} 1\n"), "{text}");
            assert!(text.contains("{le=\"2\"} 0\nsize_bucket{le=\"4\"} 1\n"), "{text}");
        });
    }
}
