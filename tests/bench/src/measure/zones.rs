//! Simulates a cloud for `--zones`: each server has a network disk, and an availability zone of its own.
//!
//! Clients stay next to their HTTP server, because their distance would add the same time to both systems. pgbench has
//! no such server, and is one round trip from PostgreSQL.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, sync::OnceLock, time::Duration};

use anyhow::Result;
use bazaar_harness::faults::{
    shim::Shim,
    zones::{self, NearPort},
};
use tempfile::TempDir;

/// What is added to each round trip between servers, and to each sync.
pub const DELAY_MS: u64 = 1;

/// The environment variables that slow the syncs of a program down. [`enter`] sets them.
static VARIABLES: OnceLock<[String; 3]> = OnceLock::new();

/// Adds the delays for all programs that start from now on. Keep the returned folder until they have ended.
pub fn enter() -> Result<TempDir> {
    zones::separate(Duration::from_millis(DELAY_MS))?;
    let folder = TempDir::new()?;
    // PostgreSQL runs as another user.
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755))?;
    let shim = Shim::install(folder.path())?;
    let variables = shim.variables("all", Path::new("/"))?;
    shim.slow_syncs("all", Some(DELAY_MS))?;
    VARIABLES.get_or_init(|| variables);
    Ok(folder)
}

/// The environment of each child process, as `NAME=VALUE`. It is empty without `--zones`.
pub fn variables() -> &'static [String] {
    VARIABLES.get().map_or(&[], |variables| variables)
}

/// Lets clients reach this port without a delay, for as long as the result is kept.
pub fn near_clients(port: u16) -> Result<Option<NearPort>> {
    VARIABLES.get().map(|_| NearPort::new(port)).transpose()
}
