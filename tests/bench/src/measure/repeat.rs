//! Runs a workload and records CPU time.

use anyhow::Result;
use serde::Serialize;

use crate::measure::{
    load_result::LoadResult,
    usage::{Group, Snapshot, Usage},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Timing {
    pub warm_up_s: u64,
    /// Per run.
    pub duration_s: u64,
    pub repeats: usize,
}

impl Timing {
    pub const FULL: Self = Self { warm_up_s: 2, duration_s: 5, repeats: 5 };
    /// One run per minute, for long enough that RocksDB compacts several times and takes a snapshot.
    pub const SUSTAINED: Self = Self { warm_up_s: 2, duration_s: 60, repeats: 22 };
    /// A smoke test only.
    pub const QUICK: Self = Self { warm_up_s: 1, duration_s: 1, repeats: 1 };
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Repeat {
    #[serde(flatten)]
    pub result: LoadResult,
    #[serde(flatten)]
    pub usage: Usage,
}

pub async fn repeat(groups: &[Group], load: impl Future<Output = Result<LoadResult>>) -> Result<Repeat> {
    let before = Snapshot::take(groups)?;
    let result = load.await?;
    Ok(Repeat { result, usage: Snapshot::take(groups)?.since(&before) })
}
