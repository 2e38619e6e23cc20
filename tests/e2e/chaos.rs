//! Short runs of `scripts/check/chaos`, without its time limits. Together they inject every kind of fault at least once.

use anyhow::{Context, Result};
use bazaar_harness::chaos::{Chaos, Fault, prepare_cluster};
use rand::{SeedableRng, rngs::StdRng, seq::SliceRandom};

const FRONTENDS: u16 = 2;
/// The fault kinds are split across the runs.
const RUNS: usize = 3;
/// Seed for that split.
const DIVISION_SEED: u64 = 1;
/// Additional faults of any kind, so that kinds from different runs also occur in one cluster.
const MIXED_FAULTS: u64 = 4;

async fn run_chaos(run: u64) -> Result<()> {
    let mut chaos = Chaos::start_with_all_faults(prepare_cluster(FRONTENDS)?, run).await?;
    let result = inject_faults(&mut chaos, run).await;
    if result.is_err() {
        return result.with_context(|| chaos.keep_directory());
    }
    println!("{}", chaos.report());
    Ok(())
}

async fn inject_faults(chaos: &mut Chaos, run: u64) -> Result<()> {
    let mut all = Fault::ALL.to_vec();
    all.shuffle(&mut StdRng::seed_from_u64(DIVISION_SEED));
    let faults: Vec<Fault> = all.into_iter().skip(usize::try_from(run)? - 1).step_by(RUNS).collect();
    chaos.inject(&faults, u64::try_from(faults.len())?).await?;
    chaos.inject(Fault::ALL, MIXED_FAULTS).await?;
    chaos.finish().await
}

// Clients need their own thread, because cutting links and starting processes blocks. Use only one: with several, hyper
// can lose a request on a connection that the server is closing.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg_attr(
    not(all(feature = "root", target_os = "linux", target_env = "gnu")),
    ignore = "needs root and Linux with glibc"
)]
async fn all_guarantees_hold_under_faults_part_1() -> Result<()> {
    run_chaos(1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg_attr(
    not(all(feature = "long", feature = "root", target_os = "linux", target_env = "gnu")),
    ignore = "needs --long, root and Linux with glibc"
)]
async fn all_guarantees_hold_under_faults_part_2() -> Result<()> {
    run_chaos(2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg_attr(
    not(all(feature = "long", feature = "root", target_os = "linux", target_env = "gnu")),
    ignore = "needs --long, root and Linux with glibc"
)]
async fn all_guarantees_hold_under_faults_part_3() -> Result<()> {
    run_chaos(3).await
}
