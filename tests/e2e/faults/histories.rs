//! Clients at three frontends record what they see while processes are killed and frozen. No response may be older than an
//! earlier one.

use anyhow::Result;
use bazaar_harness::{
    Cluster,
    chaos::{Chaos, Fault},
};

const FAULTS: &[Fault] = &[Fault::Kill, Fault::Freeze];
const FAULT_COUNT: u64 = 12;

async fn check_history(seed: u64) -> Result<()> {
    let mut cluster = Cluster::prepare("")?.with_product_timeouts()?.with_frontends(3);
    cluster.launch_all().await?;
    let mut chaos = Chaos::start(cluster, seed).await?;
    chaos.inject(FAULTS, FAULT_COUNT).await?;
    chaos.finish().await
}

#[tokio::test]
#[cfg_attr(not(feature = "long"), ignore = "needs --long")]
async fn history_is_linearizable_seed_1() -> Result<()> {
    check_history(1).await
}

#[tokio::test]
async fn history_is_linearizable_seed_2() -> Result<()> {
    check_history(2).await
}
