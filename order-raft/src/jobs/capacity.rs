//! Monitors finite resources: disk space and the number of stocks and holds.

use std::{path::PathBuf, sync::Arc, time::Duration};

use bazaar_runtime::{
    storage::disk::Disk,
    telemetry::warnings::{self, Topic},
    ticks,
};
use bazaar_shop::limits::{HOLDS_MAX, STOCKS_MAX};
use tokio::task::spawn_blocking;

use crate::state_machine::{ReplicatedState, condition::Condition};

/// How often the free disk space is measured. At 100,000 orders a second, a disk loses about 7 MB in this time.
const CHECK_EVERY: Duration = Duration::from_millis(300);

/// Records the free space for the directory `data` in `condition`, and warns when stocks or holds near their limit.
/// Never returns.
pub(crate) async fn run(data: PathBuf, state: Arc<ReplicatedState>, condition: Arc<Condition>) {
    let mut disk = Disk::new(&data);
    let mut ticks = ticks(CHECK_EVERY);
    loop {
        ticks.tick().await;
        let measured = Arc::clone(&state);
        // `disk` moves to the blocking thread, and comes back as `same` for the next round.
        let checked = spawn_blocking(move || (disk.check(measured.file_bytes().unwrap_or(0)), disk)).await;
        // The blocking task fails only while the runtime shuts down. Then wait until this future is dropped.
        let Ok((room, same)) = checked else { return std::future::pending().await };
        disk = same;
        *condition.room.lock() = room;
        for (topic, used, max, what) in [
            (Topic::Stocks, state.stock_count(), STOCKS_MAX, "stocks are listed or removed; list removed names again"),
            (Topic::Holds, state.open_holds(), HOLDS_MAX, "holds are open; see: bazaar basket holds"),
        ] {
            // Warn at 4/5 of the limit, before a single client's new holds are rejected at 7/8. `None` clears the
            // warning.
            warnings::set(topic, "", (used >= max / 5 * 4).then(|| format!("{used} of at most {max} {what}")));
        }
    }
}
