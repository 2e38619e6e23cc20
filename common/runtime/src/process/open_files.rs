//! The open file limit, shared by connections and databases.

use anyhow::{Result, ensure};

/// The open file limit that a process requests. The system may grant less, and some systems reject higher values.
const WANTED: u64 = 1 << 20;
/// How many open files a process needs in addition to its connections.
const OTHERS: u64 = 64;

/// Raises the open file limit as far as the system allows, because the default is often only 1,024. Fails if the limit
/// is then still too low for `connections` connections.
pub fn raise_limit(connections: u64) -> Result<()> {
    if let Err(error) = rlimit::increase_nofile_limit(WANTED) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    let limit = limit();
    let needed = connections + OTHERS;
    ensure!(
        limit >= needed,
        "the open file limit is {limit}, but at least {needed} are needed; raise it with 'ulimit -n', or with \
         LimitNOFILE= in the systemd unit"
    );
    Ok(())
}

/// Returns `part` percent of the open file limit. Every component that can open many files stays within such a share,
/// so that together they stay below the limit. Otherwise a database could fail, or processes could not connect to each
/// other.
pub fn percent(part: u64) -> usize {
    let files = u128::from(limit()) * u128::from(part) / 100;
    usize::try_from(files).unwrap_or(usize::MAX)
}

/// Returns the current (soft) open file limit, or `u64::MAX` if it cannot be read.
fn limit() -> u64 {
    rlimit::Resource::NOFILE.get_soft().unwrap_or(u64::MAX)
}
