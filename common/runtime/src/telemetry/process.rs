//! Metrics of the process and its disk, read from the system for each `GET /metrics`. Systems without `/proc` lack some.

use std::{
    fmt::Write as _,
    fs, io,
    path::Path,
    sync::OnceLock,
    time::{SystemTime, UNIX_EPOCH},
};

use rustix::time::{ClockId, clock_gettime};

use crate::telemetry::metrics::{
    CPU_SECONDS, DATA_FREE, DATA_SIZE, MAX_FDS, Metric, OPEN_FDS, RESIDENT_MEMORY, START_TIME, THREADS,
};

const MEGABYTE: u64 = 1_000_000;

static STARTED: OnceLock<SystemTime> = OnceLock::new();

/// Records the current time as the process start time. Later calls are no-ops.
pub(crate) fn record_start() {
    STARTED.get_or_init(SystemTime::now);
}

/// Appends the CPU time, memory, threads, open files and start time of this process to `out`, in Prometheus format.
pub(crate) fn render(out: &mut String) {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    line(out, &CPU_SECONDS, Some(cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9));
    line(out, &RESIDENT_MEMORY, number_after(&status, "VmRSS:").map(|kib| kib * 1024.0));
    line(out, &THREADS, number_after(&status, "Threads:"));
    line(out, &OPEN_FDS, fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as f64));
    line(out, &MAX_FDS, rlimit::Resource::NOFILE.get_soft().ok().map(|limit| limit as f64));
    let started = STARTED.get().and_then(|started| started.duration_since(UNIX_EPOCH).ok());
    line(out, &START_TIME, started.map(|since| since.as_secs_f64()));
}

/// Updates the disk metrics for the data directory.
pub fn note_disk(data: &Path) {
    if let Ok(disk) = rustix::fs::statvfs(data) {
        DATA_FREE.gauge().set((disk.f_bavail * disk.f_frsize) as f64);
        DATA_SIZE.gauge().set((disk.f_blocks * disk.f_frsize) as f64);
    }
}

/// The free bytes on the disk of a directory; unlimited if the file system does not report its size.
pub fn free_bytes(directory: &Path) -> u64 {
    let disk = rustix::fs::statvfs(directory).ok().filter(|disk| disk.f_blocks > 0);
    disk.map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Fails with `StorageFull` if the disk of `directory` has fewer than `bytes` bytes free.
pub fn require_space(directory: &Path, bytes: u64) -> io::Result<()> {
    let free = free_bytes(directory);
    if bytes <= free {
        return Ok(());
    }
    let message = format!("not enough free space: {} MB needed, {} MB free", bytes.div_ceil(MEGABYTE), free / MEGABYTE);
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

/// Appends one metric with its description and type to `out`. A metric without a value is omitted.
fn line(out: &mut String, metric: &Metric, value: Option<f64>) {
    let Some(value) = value else { return };
    let Metric { name, kind, help, .. } = metric;
    // Writing to a string cannot fail.
    let _ = write!(out, "# HELP {name} {help}\n# TYPE {name} {}\n{name} {value}\n\n", kind.as_str());
}

/// Returns the number after `name` in the first line of `text` that starts with `name`.
fn number_after(text: &str, name: &str) -> Option<f64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{
        ClockId, STARTED, THREADS, UNIX_EPOCH, clock_gettime, number_after, record_start, render, require_space,
    };

    #[test]
    fn a_full_disk_is_reported_with_both_sizes() {
        let directory = tempfile::tempdir().unwrap();
        require_space(directory.path(), 1).unwrap();
        let error = require_space(directory.path(), u64::MAX).unwrap_err().to_string();
        let free = error.split_once("18446744073710 MB needed, ").and_then(|(_, rest)| rest.strip_suffix(" MB free"));
        let disk = rustix::fs::statvfs(directory.path()).unwrap();
        let size_mb = disk.f_blocks * disk.f_frsize / 1_000_000;
        assert!(free.is_some_and(|free| free.parse().is_ok_and(|mb: u64| mb <= size_mb)), "{error}");
    }

    #[test]
    fn numbers_are_read_from_the_status() {
        assert_eq!(number_after("Name:\tx\nVmRSS:\t   120 kB\n", "VmRSS:"), Some(120.0));
        assert_eq!(number_after("Name:\tx\n", "VmRSS:"), None);
    }

    #[test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /proc")]
    fn a_process_has_cpu_time_memory_threads_and_open_files() {
        record_start();
        let mut out = String::new();
        let cpu = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap().as_secs_f64();
        let before = cpu();
        render(&mut out);
        assert!((before..=cpu()).contains(&number_after(&out, "process_cpu_seconds_total ").unwrap()), "{out}");
        assert!(number_after(&out, "process_resident_memory_bytes ").unwrap() > 1e6, "not in bytes: {out}");
        let started = STARTED.get().unwrap().duration_since(UNIX_EPOCH).unwrap();
        assert_eq!(number_after(&out, "process_start_time_seconds "), Some(started.as_secs_f64()));
        assert_eq!(number_after(&out, "process_max_fds "), Some(rlimit::Resource::NOFILE.get_soft().unwrap() as f64));
        assert!(out.contains(&format!("# HELP process_threads {}\n", THREADS.help)), "{out}");
        for line in ["# TYPE process_cpu_seconds_total counter\n", "# TYPE process_threads gauge\n"] {
            assert!(out.contains(line), "{line} in {out}");
        }
        let metrics = [
            "process_cpu_seconds_total",
            "process_resident_memory_bytes",
            "process_threads",
            "process_open_fds",
            "process_max_fds",
            "process_start_time_seconds",
        ];
        for name in metrics {
            assert!(number_after(&out, &format!("{name} ")).is_some_and(|value| value > 0.0), "{name} in {out}");
        }
    }
}
