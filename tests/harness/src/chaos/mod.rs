//! Injects random faults into a cluster under load.
//!
//! Each fault must show that it had an effect, such as a dead process, a refused connection, dropped packets or lost bytes.
//! After each fault the cluster must recover. At the end everything that clients saw is checked, see
//! [`Chaos::finish`].

mod check;
mod clocks;
mod disks;
mod fault;
mod links;
mod members;
mod overlap;
mod processes;
mod recovery;
mod report;
mod spare;

use std::{collections::BTreeSet, fs, mem, path::Path, time::Instant};

use anyhow::{Context, Result, bail};
use bazaar_runtime::process::output::print_line;
use rand::{
    RngExt, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};

use self::{overlap::SecondFault, recovery::Recovery};
use crate::{
    Cluster, Name,
    faults::{
        disk::{SmallDisk, copy_directory},
        proxy::LateDeliveries,
        shaper::LinkFault,
    },
    traffic::{AllowedFailures, Traffic, speed::Rates},
};

pub use check::Check;
pub use fault::Fault;
pub use report::Report;

/// After this many faults, lookups must succeed at every endpoint too, not only trades.
const LOOKUPS_EVERY: u64 = 3;
/// Size of the disk that is filled, and the replica that uses it.
const SMALL_DISK_MIB: u64 = 512;
const SMALL_DISK_REPLICA: u64 = 1;
/// What a process logs when it panics.
const PANICKED: &str = "panicked at";

/// Frequent snapshots and a short log, so that restarted replicas need a snapshot.
const CONFIG: &str = "raft.snapshot_every_entries = 2000\nraft.log_kept_entries = 500";

/// Prepares a cluster for [`Chaos::start_with_all_faults`].
pub fn prepare_cluster(frontends: u16) -> Result<Cluster> {
    Ok(Cluster::prepare(CONFIG)?.with_product_timeouts()?.with_frontends(frontends))
}

/// A cluster with clients, into which faults are injected.
#[derive(Debug)]
pub struct Chaos {
    // Dropped before the cluster, in whose directory it is mounted.
    small_disk: Option<SmallDisk>,
    pub(crate) cluster: Cluster,
    pub traffic: Traffic,
    rng: StdRng,
    report: Report,
    started: Instant,
    /// A second fault to inject during the next one.
    second_fault: Option<SecondFault>,
    /// Describes the second fault after it was injected.
    second_evidence: String,
    /// Processes that must be ready before the next fault.
    starting: BTreeSet<Name>,
    /// Links that were cut and restored, as (from, to).
    restored_links: Vec<(Name, Name)>,
    /// Recovery times of the current fault.
    recovery: Recovery,
    /// Requests that may arrive after their fault has ended.
    late_deliveries: LateDeliveries,
    /// The throughput before the first fault, if performance is checked.
    healthy_rates: Option<Rates>,
}

impl Chaos {
    /// Starts clients at every frontend of a running cluster.
    pub async fn start(cluster: Cluster, seed: u64) -> Result<Self> {
        let mut traffic = Traffic::new()?;
        for name in cluster.names() {
            if let Name::Frontend(number) = name {
                traffic.add_frontend(format!("frontend {number}"), cluster.url_of(name), AllowedFailures::Lost);
            }
        }
        traffic.keep_copying_log(&cluster);
        traffic.add_shop(&cluster.url_of(Name::Catalog)).await?;
        Ok(Self::with_traffic(cluster, traffic, seed))
    }

    pub(crate) fn with_traffic(cluster: Cluster, traffic: Traffic, seed: u64) -> Self {
        Self {
            small_disk: None,
            cluster,
            traffic,
            rng: StdRng::seed_from_u64(seed),
            report: Report::default(),
            started: Instant::now(),
            second_fault: None,
            second_evidence: String::new(),
            starting: BTreeSet::new(),
            restored_links: Vec::new(),
            recovery: Recovery::default(),
            late_deliveries: LateDeliveries::default(),
            healthy_rates: None,
        }
    }

    /// Starts a cluster that supports all faults: each process has its own network namespace and the shim, and one replica has
    /// a small disk.
    pub async fn start_with_all_faults(mut cluster: Cluster, seed: u64) -> Result<Self> {
        cluster.create_network()?;
        cluster.load_shim()?;
        let small = cluster.data(Name::Replica(SMALL_DISK_REPLICA));
        let disk = SmallDisk::mount(&small, SMALL_DISK_MIB)?;
        cluster.launch_all().await?;
        let mut chaos = Self { small_disk: Some(disk), ..Self::start(cluster, seed).await? };
        chaos.traffic.hurry();
        chaos.traffic.add_catalog("catalog", chaos.cluster.url_of(Name::Catalog), AllowedFailures::Lost);
        Ok(chaos)
    }

    /// Injects a number of faults of these kinds, one after the other.
    pub async fn inject(&mut self, faults: &[Fault], count: u64) -> Result<()> {
        let total = self.report.count() + count;
        self.inject_while(faults, |report| report.count() < total).await
    }

    /// Injects faults while `should_continue` is true. Each kind is injected once before one is repeated.
    async fn inject_while(&mut self, faults: &[Fault], should_continue: impl Fn(&Report) -> bool) -> Result<()> {
        self.traffic.wait_trades_and_lookups().await?;
        let mut left = Vec::new();
        while should_continue(&self.report) {
            if left.is_empty() {
                left = faults.to_vec();
                left.shuffle(&mut self.rng);
            }
            let fault = left.pop().context("no fault was given")?;
            let number = self.report.count() + 1;
            self.inject_one(fault).await.with_context(|| format!("fault {number}, {fault}"))?;
            if number.is_multiple_of(LOOKUPS_EVERY) {
                self.traffic.wait_trades_and_lookups().await?;
            }
        }
        Ok(())
    }

    async fn inject_one(&mut self, fault: Fault) -> Result<()> {
        self.second_fault = self.pick_second_fault().await?;
        let mut evidence = self.inject_fault(fault).await?;
        evidence.push_str(&mem::take(&mut self.second_evidence));
        print_line(format_args!("{:>7.1} s  {fault:<17} {evidence}", self.started.elapsed().as_secs_f64()));
        self.check_recovery_time().await?;
        self.report.add(fault, evidence, mem::take(&mut self.recovery));
        self.wait_links_restored().await?;
        self.wait_started().await?;
        self.traffic.wait_trades().await?;
        self.check_all_running()?;
        self.check_speed_recovers().await
    }

    /// Injects faults until `end`, but at least one, and then calls [`Self::finish`].
    pub async fn inject_until(&mut self, faults: &[Fault], end: Instant) -> Result<()> {
        if let Err(error) = self.inject_while(faults, |report| report.count() == 0 || Instant::now() < end).await {
            return Err(self.traffic.diagnose(&self.cluster, error).await);
        }
        self.finish().await
    }

    /// Injects a fault and ends it. Returns the evidence that it had an effect.
    async fn inject_fault(&mut self, fault: Fault) -> Result<String> {
        match fault {
            Fault::Kill => self.kill().await,
            Fault::Stop => self.stop().await,
            Fault::KillAll => self.kill_all().await,
            Fault::StopAll => self.stop_all().await,
            Fault::RollingRestart => self.restart_one_by_one().await,
            Fault::Freeze => self.freeze().await,
            Fault::Halves => self.split_cluster().await,
            Fault::LeaderAlone => self.isolate_leader().await,
            Fault::OneWay => self.cut_one_way().await,
            Fault::Bridge => self.cut_two_replicas().await,
            Fault::LeaderCatalog => self.cut_leader_from_catalog().await,
            Fault::FrontendCatalog => self.cut_frontend_from_catalog().await,
            Fault::Silent => self.disturb_links(LinkFault::Silent).await,
            Fault::Distance => self.disturb_links(LinkFault::DELAYED).await,
            Fault::Narrow => self.disturb_links(LinkFault::NARROW).await,
            Fault::SmallMtu => self.disturb_links(LinkFault::SMALL_MTU).await,
            Fault::Flapping => self.disturb_links(LinkFault::FLAPPING).await,
            Fault::Loss => self.lose_packets().await,
            Fault::Delay => self.delay_links().await,
            Fault::Reset | Fault::HalfClose | Fault::Replay | Fault::Hold => self.disturb_connections(fault).await,
            Fault::DiskFull => self.fill_disk().await,
            Fault::FailingSync => self.fail_syncs().await,
            Fault::SlowSync => self.slow_syncs().await,
            Fault::PowerLoss => self.cut_one_power().await,
            Fault::PowerLossAll => self.cut_all_power().await,
            Fault::FlippedBit => self.flip_bit().await,
            Fault::OldDirectory => self.restore_old_directory().await,
            Fault::Wiped => self.wipe().await,
            Fault::Members => self.join_and_leave().await,
            Fault::ClockJump => self.jump_clock().await,
        }
    }

    pub fn report(&self) -> &Report {
        &self.report
    }

    /// Stops the clients and checks what they saw (see [`Traffic::finish`]), that all replicas store the same bytes,
    /// and that no process panicked. This kills all processes.
    pub async fn finish(&mut self) -> Result<()> {
        self.late_deliveries.wait_delivered().await;
        self.traffic.finish(&self.cluster).await?;
        self.traffic.fail_fast(self.cluster.check_identical_state()).await.context(Check::Orders)?;
        // Including the logs of replicas that were removed.
        for entry in fs::read_dir(self.cluster.directory())? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                check_no_panic(&path).context(Check::Panics)?;
            }
        }
        Ok(())
    }

    /// Kills all processes and keeps the cluster's directory. Returns a message that says where it is.
    pub fn keep_directory(&mut self) -> String {
        let directory = self.cluster.keep_directory();
        match self.write_history(&directory) {
            Ok(()) => format!("logs, data and client histories are in {}", directory.display()),
            Err(error) => {
                format!(
                    "logs and data are in {}, but the client histories are incomplete: {error:#}",
                    directory.display()
                )
            }
        }
    }

    fn write_history(&mut self, directory: &Path) -> Result<()> {
        self.cluster.kill_all()?;
        self.traffic.save(directory)?;
        if self.small_disk.is_some() {
            // Unmounting the disk removes the original.
            let small = self.cluster.data(Name::Replica(SMALL_DISK_REPLICA));
            copy_directory(&small, &small.with_extension("kept"))?;
        }
        Ok(())
    }

    async fn leader(&self) -> Result<u64> {
        expect_recovery(&self.traffic, self.cluster.leader()).await
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.rng).expect("there is at least one choice").clone()
    }

    async fn pick_follower(&mut self) -> Result<u64> {
        let (_, followers) = expect_recovery(&self.traffic, self.cluster.leader_and_followers()).await?;
        Ok(self.pick(&followers))
    }

    /// Returns the leader half the time.
    async fn pick_replica(&mut self) -> Result<u64> {
        if self.rng.random_bool(0.5) { self.leader().await } else { self.pick_follower().await }
    }

    fn pick_frontend(&mut self) -> Name {
        let frontends: Vec<Name> = self.cluster.names().filter(|name| matches!(name, Name::Frontend(_))).collect();
        self.pick(&frontends)
    }

    /// Prefers frontends and the catalog, since their caches and leases are the most sensitive.
    async fn pick_process(&mut self) -> Result<Name> {
        Ok(match self.rng.random_range(0..6) {
            0 => Name::Replica(self.leader().await?),
            1 => Name::Replica(self.pick_follower().await?),
            2 | 3 => Name::Catalog,
            _ => self.pick_frontend(),
        })
    }
}

/// Awaits a condition that must become true after a fault.
async fn expect_recovery<T>(traffic: &Traffic, condition: impl Future<Output = Result<T>>) -> Result<T> {
    traffic.fail_fast(async { condition.await.context(Check::Recovery) }).await
}

fn check_no_panic(log: &Path) -> Result<()> {
    let text = fs::read_to_string(log).with_context(|| format!("cannot read {}", log.display()))?;
    match text.lines().find(|line| line.contains(PANICKED)) {
        Some(line) => bail!("{}: {line}", log.display()),
        None => Ok(()),
    }
}

/// Fails unless a fault had an effect. Without one, the checks after it prove nothing.
fn happened(condition: bool, what: impl FnOnce() -> String) -> Result<()> {
    if condition { Ok(()) } else { bail!("the fault had no effect: {}", what()) }
}
