//! Simulates a cloud for the `zones` rows: each server has a network disk and its own availability zone.
//!
//! Clients stay next to their HTTP server, because their distance would add the same time to both systems. pgbench has
//! no such server, and is one round trip from PostgreSQL.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, sync::OnceLock, time::Duration};

use anyhow::{Result, ensure};
use bazaar_harness::faults::{
    shim::Shim,
    zones::{self, NearPort},
};
use tempfile::TempDir;

/// The latency added to each round trip between servers and to each fsync.
pub const DELAY_MS: u64 = 1;

/// All processes share one set of the shim's control files, under this name.
const ALL: &str = "all";

/// The library that slows a process's fsyncs, and the environment variables that load it. [`enter`] sets them.
static SLOW_DISKS: OnceLock<(Shim, [String; 3])> = OnceLock::new();

/// Adds the delays for this thread and all processes that it starts from now on. Keep the returned directory until they exit.
pub fn enter() -> Result<TempDir> {
    zones::separate(Duration::from_millis(DELAY_MS))?;
    let directory = TempDir::new()?;
    // PostgreSQL runs as another user.
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755))?;
    let shim = Shim::install(directory.path())?;
    let variables = shim.variables(ALL, Path::new("/"))?;
    shim.slow_syncs(ALL, Some(DELAY_MS))?;
    shim.share_records(ALL)?;
    SLOW_DISKS.get_or_init(|| (shim, variables));
    Ok(directory)
}

/// Whether the delays apply.
pub fn is_entered() -> bool {
    SLOW_DISKS.get().is_some()
}

/// The environment of each child process, as `NAME=VALUE`. It is empty before [`enter`].
pub fn variables() -> &'static [String] {
    SLOW_DISKS.get().map_or(&[], |(_, variables)| variables)
}

/// Runs `write`, which must make `system` sync. After [`enter`], fails if no sync was delayed, because the comparison would
/// then favour that system.
pub async fn expect_slow_syncs<T>(system: &str, write: impl Future<Output = Result<T>>) -> Result<T> {
    let Some((shim, _)) = SLOW_DISKS.get() else { return write.await };
    let before = shim.slow_sync_count(ALL)?;
    let result = write.await?;
    ensure!(shim.slow_sync_count(ALL)? > before, "cannot delay the syncs of {system}");
    Ok(result)
}

/// Lets clients reach this port without a delay, for as long as the result is kept.
pub fn near_clients(port: u16) -> Result<Option<NearPort>> {
    SLOW_DISKS.get().map(|_| NearPort::new(port)).transpose()
}
