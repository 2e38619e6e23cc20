//! The cache log. After each change of the cache, it gets a line with the cached names, most recently used first.

use std::path::Path;

use anyhow::{Context, Result};
use bazaar_shop::StockName;
use tokio::{fs::File, io::AsyncWriteExt, sync::mpsc};

/// Lines are dropped when more are queued, so that a slow disk does not slow down lookups.
const QUEUED_LINES_MAX: usize = 1_024;
/// The log is for watching a small cache. With all names of a large one, each change would take milliseconds.
const LINE_NAMES_MAX: usize = 100;

/// The handle through which lines are queued for the cache log. A dedicated task writes them.
#[derive(Debug, Clone)]
pub(crate) struct CacheLog {
    lines: mpsc::Sender<Vec<StockName>>,
}

impl CacheLog {
    /// Opens the file and starts the task that appends to it.
    pub(crate) async fn open(path: &Path) -> Result<Self> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(path)
            .await
            .with_context(|| format!("cannot open the cache log {}", path.display()))?;
        let (lines, queued) = mpsc::channel(QUEUED_LINES_MAX);
        tokio::spawn(write_lines(file, queued));
        Ok(Self { lines })
    }

    /// Queues a line with the first of these names. If the queue is full, the line is dropped and counted.
    pub(crate) fn append(&self, names: impl Iterator<Item = StockName>) {
        let queued = self.lines.try_send(names.take(LINE_NAMES_MAX).collect());
        if queued.is_err() {
            crate::metrics::CACHE_LOG_DROPPED.counter().increment(1);
        }
    }
}

/// Appends the queued lines to the file, until all handles are dropped.
async fn write_lines(mut file: File, mut queued: mpsc::Receiver<Vec<StockName>>) {
    let mut batch = Vec::new();
    while queued.recv_many(&mut batch, QUEUED_LINES_MAX).await > 0 {
        let mut text = String::new();
        for names in batch.drain(..) {
            for (position, name) in names.iter().enumerate() {
                if position > 0 {
                    text.push(' ');
                }
                text.push_str(name.as_str());
            }
            text.push('\n');
        }
        let written = async {
            file.write_all(text.as_bytes()).await?;
            file.flush().await
        };
        if let Err(error) = written.await {
            tracing::warn!(%error, "cannot write to the cache log, so lines are missing; lookups are not affected");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_queued_line_is_written_in_order_with_its_first_names() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cache.log");
        let names = |line: usize| (line..).map(|number| format!("S{number}"));
        let lines = 0..2 * QUEUED_LINES_MAX + 1;
        let (sender, queued) = mpsc::channel(lines.len());
        let log = CacheLog { lines: sender };
        for line in lines.clone() {
            log.append(names(line).take(LINE_NAMES_MAX + 1).map(|name| name.parse().unwrap()));
        }
        drop(log);
        write_lines(File::create(&path).await.unwrap(), queued).await;
        let expected: String =
            lines.map(|line| Vec::from_iter(names(line).take(LINE_NAMES_MAX)).join(" ") + "\n").collect();
        assert!(std::fs::read_to_string(&path).unwrap() == expected);
    }

    #[test]
    fn a_line_that_finds_the_queue_full_is_counted() {
        let counter = &crate::metrics::CACHE_LOG_DROPPED;
        let dropped = || {
            let text = bazaar_runtime::telemetry::metrics::metrics_handle().render();
            text.lines().find_map(|line| line.strip_prefix(counter.name)?.trim().parse().ok()).unwrap_or(0_u64)
        };
        let (lines, _queued) = mpsc::channel(1);
        let log = CacheLog { lines };
        // No other test drops a line.
        let counts = [(); 2].map(|()| {
            let before = dropped();
            log.append(std::iter::empty());
            dropped() - before
        });
        assert_eq!(counts, [0, 1]);
    }
}
