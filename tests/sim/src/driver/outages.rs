//! A storage incident: outages of some disks that last from a moment to minutes, and come back. No other fault is
//! active, so the rules can be strict about who leads, and for how long clients wait.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tokio::time::sleep;

use super::{
    cluster::{Cluster, FRONTENDS, Node},
    dice::Dice,
    disks::{Sickness, VERY_SLOW_READ},
    faults::{Fault, Faults},
    rules::{POLL_PAUSE, RESUME_MAX, calms_down, find_leader, status},
};
use crate::shim::{Reads, Writes};

/// The longest stall of all disks that must not cause an election.
const COMMON_STALL_MS_MAX: u64 = 2_000;
const OUTAGE_SECONDS: [u64; 12] = [1, 1, 3, 3, 6, 6, 15, 15, 15, 40, 40, 130];
/// Shorter than [`VERY_SLOW_READ`].
const READ_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) async fn survives_a_storage_incident(faults: &Faults<'_>, dice: &Dice) -> Result<()> {
    let cluster = faults.cluster;
    faults.clients.slow_down(true);
    keeps_its_leader_through_a_common_stall(faults, dice).await?;
    for _ in 0..2 {
        // An incident often begins on many disks, and comes back on one.
        let kind = dice.pick(&[Fault::FailingReads, Fault::SlowReads, Fault::SlowReads, Fault::FailingWrites]);
        let sickness = Sickness::draw(kind, dice);
        let mut many = cluster.replicas.clone();
        if dice.one_in(4) {
            many.remove(dice.random(0..many.len()));
        }
        outage(faults, &many, sickness, dice).await?;
        let any = dice.pick(&cluster.replicas);
        let one = find_leader(cluster).await.filter(|_| !dice.one_in(4)).map_or(any, |(leader, _)| leader);
        let sickness = if dice.one_in(3) { Sickness::draw(Fault::FailingReads, dice) } else { sickness };
        outage(faults, &[one], sickness, dice).await?;
    }
    calms_down(cluster).await?;
    faults.clients.slow_down(false);
    Ok(())
}

async fn keeps_its_leader_through_a_common_stall(faults: &Faults<'_>, dice: &Dice) -> Result<()> {
    let cluster = faults.cluster;
    let (leader, term) = calms_down(cluster).await?;
    let time = dice.millis(COMMON_STALL_MS_MAX / 2..COMMON_STALL_MS_MAX);
    cluster.context.tell(format_args!("all disks stall for {time:?}"));
    let stall = Sickness { reads: Reads::Hang(""), writes: Writes::Hang };
    let (stalled, serves) = tokio::join!(faults.sicken(&cluster.replicas, stall, sleep(time)), serves(faults));
    stalled?;
    ensure!(serves?, "a stall of {time:?} on all disks made a request fail");
    let (successor, new_term) = calms_down(cluster).await?;
    ensure!(
        new_term == term || cluster.prefers(successor, leader),
        "a stall of {time:?} on all disks caused an election"
    );
    cluster.context.count("common stalls", 1);
    Ok(())
}

/// One outage, and the break after it. If only one disk is sick, the others must take over, whatever happened earlier.
async fn outage(faults: &Faults<'_>, nodes: &[Node], sickness: Sickness, dice: &Dice) -> Result<()> {
    let Faults { cluster, context, .. } = faults;
    let length = Duration::from_secs(dice.pick(&OUTAGE_SECONDS));
    *context.summary.borrow_mut().faults.entry(Fault::DiskOutage).or_default() += 1;
    let names: Vec<String> = nodes.iter().map(Node::to_string).collect();
    context.tell(format_args!("{}: {} for {length:?}, {sickness}", Fault::DiskOutage, names.join(" ")));
    // A leader whose reads are merely slow stays, and a scan then needs many of them.
    let is_tolerated = matches!(sickness.reads, Reads::Take(time, _) if time < VERY_SLOW_READ);
    let leader = cluster.leader();
    let watching = async {
        let end = context.now() + length;
        let mut served_at = context.now();
        // The outage of a single disk lasts until the others have taken over.
        loop {
            let has_served = serves(faults).await?;
            if has_served || nodes.len() > 1 || is_tolerated {
                served_at = context.now();
                if served_at >= end {
                    return Ok(());
                }
            }
            if context.now() > served_at + RESUME_MAX {
                let summary = status(cluster).await?.1;
                bail!("only the disk of {} is sick, but requests keep failing: {summary}", nodes[0]);
            }
            sleep(POLL_PAUSE).await;
        }
    };
    faults.sicken(nodes, sickness, watching).await??;
    context.count("sick leaders replaced", usize::from(nodes == leader.as_slice() && cluster.leader() != leader));
    context.tell(format_args!("  end of {}", Fault::DiskOutage));
    sleep(dice.millis(0..dice.pick(&[1_000, 3_000, 10_000]))).await;
    Ok(())
}

/// Whether a trade commits, and old orders can be read.
async fn serves(faults: &Faults<'_>) -> Result<bool> {
    let (trades, reads) = tokio::join!(faults.clients.can_trade(), reads_old_orders(faults.cluster));
    Ok(trades? && reads)
}

/// A scan adds nothing to RocksDB's cache, so it keeps needing the disk.
async fn reads_old_orders(cluster: &Cluster<'_>) -> bool {
    let request = cluster.client.get(FRONTENDS[0].url() + "/orders?after=0&limit=300").timeout(READ_TIMEOUT);
    let Ok(response) = request.send().await else { return false };
    response.status().is_success() && response.bytes().await.is_ok()
}
