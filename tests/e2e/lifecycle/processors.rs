//! The binaries run on CPUs without instruction set extensions, such as generic virtual CPUs.

use std::env::consts::ARCH;

use anyhow::{Result, ensure};
use bazaar_harness::{Cluster, Name, wait_until};

#[tokio::test]
#[cfg_attr(not(feature = "qemu"), ignore = "needs qemu-user")]
async fn a_cluster_trades_and_fails_over_on_the_simplest_processor() -> Result<()> {
    let processor = if ARCH == "aarch64" { "cortex-a53" } else { "qemu64" };
    // The harness prefixes the binary with `env`. The shell consumes that as `$0`, so qemu gets the binary itself.
    let emulate = format!(r#"exec qemu-{ARCH} -cpu {processor} "$@""#);
    let mut cluster = Cluster::prepare("")?;
    for name in [1, 2, 3].map(Name::Replica).into_iter().chain([Name::Catalog, Name::Frontend(1)]) {
        cluster.launch_wrapped(&["sh", "-c", &emulate], name)?;
    }
    cluster.init().await?;
    cluster.wait_all_ready().await?;
    buy(&cluster, "before").await?;
    cluster.kill(Name::Replica(cluster.leader().await?));
    buy(&cluster, "after").await?;
    ensure!(cluster.all_orders().await?.len() == 2);
    Ok(())
}

async fn buy(cluster: &Cluster, key: &str) -> Result<()> {
    let trade = || async { cluster.trade(key, "S0", "buy", 1).await.ok().filter(|(status, _)| status.is_success()) };
    wait_until("the trade succeeds", trade).await.map(drop)
}
