//! The faults. Each one starts, lasts for a random time and ends, independently of the others.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fmt,
    time::Duration,
};

use anyhow::Result;
use clap::ValueEnum;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::sleep};

use super::{
    Context,
    clients::Clients,
    cluster::{Cluster, FRONTENDS, Node},
    corruption::Harm,
    dice::Dice,
    disks::Unreadable,
};
use crate::kernel::call::{Call, Impairment, Setting, Signal};

pub(super) const HEALTHY_SYNC: Duration = Duration::from_micros(500);
/// The mean time of an fsync on the slowest disk. A single one can take half as long again.
const SLOWEST_SYNC: Duration = Duration::from_secs(8);
/// How long a process may take to notice a disk failure.
const EXIT_DELAY_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
pub enum Fault {
    /// A process gets SIGKILL.
    Kill,
    /// A process gets SIGTERM.
    Stop,
    /// A process is frozen.
    Pause,
    /// The threads of a process are woken late.
    Busy,
    /// One machine or all of them lose unsynced data.
    PowerLoss,
    /// Some machines are cut off from the others.
    Partition,
    /// Some links of a machine are cut, in one direction or both.
    Cut,
    /// Some links of a machine are slow.
    Delay,
    /// Some links of a machine lose packets.
    Loss,
    /// All connections of a machine are reset.
    Reset,
    /// Fsyncs are slow or hang on some disks.
    SlowDisk,
    /// Some disks, or all, are down to their reserve.
    LowDisk,
    /// A disk is full.
    FullDisk,
    /// Fsyncs fail.
    FailingSync,
    /// Reads fail on some disks. Sometimes writes fail too.
    FailingReads,
    /// Reads are slow or hang on some disks.
    SlowReads,
    /// All writes fail on some disks.
    FailingWrites,
    /// One open, read, write, rename, link, unlink or mkdir fails on some disks.
    FailingCall,
    /// One block stays unreadable. The replicas then give up an unreadable file after ten seconds.
    BadBlock,
    /// Reads or writes fail or hang for up to minutes, several times. It happens before the other faults, and not
    /// together with bad-block.
    DiskOutage,
    /// A file of a replica's state is corrupted or deleted.
    CorruptState,
    /// A file of a replica's log or identity is corrupted or deleted.
    CorruptLog,
    /// A replica's snapshots are deleted.
    LostSnapshot,
    /// The write-ahead files of all replicas are deleted while they run.
    DeletedLogs,
    /// The catalog or a replica gets an empty disk. The old machine of a replica may return later.
    NewMachine,
    /// A replica is added and removed.
    Members,
    /// An operator transfers leadership.
    Transfer,
    /// An operator takes a backup.
    Backup,
    /// An operator restores a backup, and that is interrupted. It happens at the end of the run.
    Restore,
    /// Both clocks of a machine run up to 4 % fast or slow.
    ClockDrift,
    /// A machine's wall clock jumps.
    ClockJump,
}

impl Fault {
    /// The faults of a disk that damage no byte.
    pub(super) const OF_SICK_DISKS: [Self; 6] =
        [Self::FailingReads, Self::SlowReads, Self::FailingWrites, Self::FailingCall, Self::BadBlock, Self::DiskOutage];
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("none is skipped").get_name())
    }
}

/// A machine resource that only one fault can use at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Process,
    Processor,
    Disk,
    WallClock,
    /// Any number of faults can share a machine's links, each under its own id.
    Links(u64),
}

pub(super) struct Faults<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) clients: &'a Clients<'a>,
    pub(super) context: &'a Context,
    pub(super) harm: RefCell<Harm>,
    pub(super) unreadable: RefCell<Unreadable>,
    /// Past and active faults.
    pub(super) periods: RefCell<Vec<Period>>,
    in_use: RefCell<BTreeSet<(Node, Resource)>>,
    link_faults: Cell<u64>,
    /// While this is true, no fault ends.
    are_kept: watch::Sender<bool>,
}

/// When a fault was injected.
pub(super) struct Period {
    pub(super) fault: Fault,
    pub(super) began: Duration,
    /// [`Duration::MAX`] while it is active.
    pub(super) ended: Duration,
}

/// One fault, with its own random numbers.
pub(super) struct Injection<'a> {
    pub(super) faults: &'a Faults<'a>,
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) context: &'a Context,
    pub(super) dice: Dice,
    /// Separate from `dice`, from which some faults draw a number for each file that they find.
    durations: Dice,
}

/// The resources held by an active fault.
pub(super) struct Claim<'a>(&'a Faults<'a>, Vec<(Node, Resource)>);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.in_use.borrow_mut().retain(|used| !self.1.contains(used));
    }
}

impl<'a> Faults<'a> {
    pub(super) fn new(cluster: &'a Cluster<'a>, clients: &'a Clients<'a>) -> Self {
        Self {
            cluster,
            clients,
            context: cluster.context,
            harm: RefCell::default(),
            unreadable: RefCell::default(),
            periods: RefCell::default(),
            in_use: RefCell::default(),
            link_faults: Cell::new(0),
            are_kept: watch::Sender::new(false),
        }
    }

    /// Whether a fault is active on this machine. Machines without one can reach each other.
    pub(super) fn affects(&self, node: Node) -> bool {
        self.in_use.borrow().iter().any(|(used, _)| *used == node)
    }

    pub(super) fn have_ended(&self) -> bool {
        self.in_use.borrow().is_empty()
    }

    /// For how much longer an fsync may hang that began on a slow disk. Call this while no disk is slow.
    pub(super) fn slow_syncs_left(&self) -> Duration {
        let now = self.context.now();
        let periods = self.periods.borrow();
        let ends = periods.iter().filter(|period| period.fault == Fault::SlowDisk).map(|period| period.ended.min(now));
        ends.max().map_or(Duration::ZERO, |end| (end + SLOWEST_SYNC * 3 / 2).saturating_sub(now))
    }

    /// Keeps the current faults from ending during `work`.
    pub(super) async fn keep<T>(&self, work: impl Future<Output = T>) -> T {
        self.are_kept.send_replace(true);
        let result = work.await;
        self.are_kept.send_replace(false);
        result
    }

    /// `None` if another fault uses any of these resources.
    pub(super) fn claim(&self, nodes: &[Node], resources: &[Resource]) -> Option<Claim<'_>> {
        let wanted: Vec<_> = nodes.iter().flat_map(|node| resources.iter().map(|it| (*node, *it))).collect();
        let mut in_use = self.in_use.borrow_mut();
        if wanted.iter().any(|resource| in_use.contains(resource)) {
            return None;
        }
        in_use.extend(&wanted);
        Some(Claim(self, wanted))
    }

    /// Does nothing if the fault is not possible now, for example because its process is already down.
    pub(super) async fn inject(&self, fault: Fault, dice: Dice) -> Result<()> {
        let durations = dice.fork();
        let injection = Injection { faults: self, cluster: self.cluster, context: self.context, dice, durations };
        self.arrange(fault, injection.run(fault)).await
    }

    /// Records that `situation` causes a fault of this kind for as long as it runs.
    pub(super) async fn arrange(&self, fault: Fault, situation: impl Future<Output = Result<()>>) -> Result<()> {
        let place = self.periods.borrow().len();
        self.periods.borrow_mut().push(Period { fault, began: self.context.now(), ended: Duration::MAX });
        situation.await?;
        self.periods.borrow_mut()[place].ended = self.context.now();
        Ok(())
    }
}

impl Injection<'_> {
    pub(super) fn note(&self, fault: Fault, what: impl fmt::Display) {
        *self.context.summary.borrow_mut().faults.entry(fault).or_default() += 1;
        self.context.tell(format_args!("{fault}: {what}"));
    }

    /// Waits for a fault's duration: shorter than the service's timeouts, about as long, or longer.
    pub(super) async fn last(&self) {
        sleep(self.durations.millis(0..self.durations.pick(&[100, 1_000, 2_000, 4_000]))).await;
        let _ = self.faults.are_kept.subscribe().wait_for(|are_kept| !are_kept).await;
    }

    /// Often the leader.
    pub(super) fn pick_replica(&self) -> Node {
        // Drawn unconditionally, so that later numbers do not depend on whether there is a leader.
        let any = self.dice.pick(&self.cluster.replicas);
        if self.dice.one_in(3) { self.cluster.leader().unwrap_or(any) } else { any }
    }

    fn pick_node(&self) -> Node {
        if self.dice.one_in(3) { self.pick_replica() } else { self.dice.pick(&self.cluster.nodes()) }
    }

    async fn run(&self, fault: Fault) -> Result<()> {
        let dice = &self.dice;
        let node = self.pick_node();
        match fault {
            Fault::Kill => self.restart(fault, node, Signal::Kill).await,
            Fault::Stop => self.restart(fault, node, Signal::Terminate).await,
            Fault::Pause => {
                let calls = [Signal::Pause, Signal::Resume].map(|signal| Call::Signal(node.host(), signal));
                self.between(fault, node, Resource::Process, "", calls).await
            }
            Fault::Busy => {
                let time = dice.millis(1..dice.pick(&[10, 100, 500]));
                let calls = [time, Duration::ZERO].map(|time| Call::Set(node.host(), Setting::StallMax(time)));
                self.between(fault, node, Resource::Processor, format_args!(" by {time:?}"), calls).await
            }
            Fault::PowerLoss if dice.one_in(4) => self.cut_power(&self.cluster.nodes()).await,
            Fault::PowerLoss => self.cut_power(&[node]).await,
            Fault::Partition => self.partition(node).await,
            Fault::Cut => self.impair_some(fault, node, Impairment::Cut).await,
            Fault::Delay => {
                let delay = dice.millis(1..dice.pick(&[20, 200, 1_500]));
                self.impair_some(fault, node, Impairment::Delay(delay)).await
            }
            Fault::Loss => self.impair_some(fault, node, Impairment::Loss(dice.pick(&[0.02, 0.2]))).await,
            Fault::Reset => {
                self.note(fault, node);
                Call::Reset(node.host()).send().await.map(drop)
            }
            Fault::SlowDisk => self.slow_disks().await,
            Fault::LowDisk => self.fill_disks().await,
            Fault::FullDisk | Fault::FailingSync => self.break_disk(fault, self.pick_replica()).await,
            Fault::FailingReads | Fault::SlowReads | Fault::FailingWrites => self.sicken_disks(fault).await,
            Fault::FailingCall => self.fail_a_call().await,
            Fault::BadBlock => self.spoil_a_block(),
            Fault::DiskOutage => Ok(()),
            Fault::CorruptState | Fault::CorruptLog | Fault::LostSnapshot => self.corrupt(fault).await,
            Fault::DeletedLogs => self.delete_logs().await,
            Fault::NewMachine if dice.one_in(3) => self.replace_catalog().await,
            Fault::NewMachine => self.replace_replica().await,
            Fault::Members => self.add_and_remove().await,
            Fault::Transfer => self.transfer().await,
            Fault::Backup => self.back_up().await,
            Fault::Restore => {
                self.context.summary.borrow_mut().faults.insert(fault, 1);
                Ok(())
            }
            Fault::ClockDrift => {
                // Leases tolerate 10 % drift between two machines, so this fault explains no failure and never ends.
                let percent = dice.random(96..=104);
                self.note(fault, format_args!("{node} at {percent} %"));
                Call::Set(node.host(), Setting::ClockPercent(percent)).send().await.map(drop)
            }
            Fault::ClockJump => self.jump_clock(node).await,
        }
    }

    /// A fault that one call starts and another ends.
    async fn between(
        &self,
        fault: Fault,
        node: Node,
        resource: Resource,
        details: impl fmt::Display,
        [begin, end]: [Call; 2],
    ) -> Result<()> {
        let Some(_claim) = self.faults.claim(&[node], &[resource]) else { return Ok(()) };
        self.note(fault, format_args!("{node}{details}"));
        begin.send().await?;
        self.last().await;
        self.context.tell(format_args!("  end of {fault}: {node}"));
        end.send().await.map(drop)
    }

    async fn restart(&self, fault: Fault, node: Node, signal: Signal) -> Result<()> {
        let Some(_claim) = self.faults.claim(&[node], &[Resource::Process]) else { return Ok(()) };
        self.note(fault, node);
        let _down = self.cluster.stop(node, signal).await?;
        self.last().await;
        self.context.tell(format_args!("  {node} starts"));
        Ok(())
    }

    async fn cut_power(&self, nodes: &[Node]) -> Result<()> {
        let Some(_claim) = self.faults.claim(nodes, &[Resource::Process]) else { return Ok(()) };
        self.note(Fault::PowerLoss, names(nodes));
        let cut = nodes.iter().map(async |node| {
            Call::Set(node.host(), Setting::Power(false)).send().await?;
            let _down = self.cluster.stop(*node, Signal::Kill).await?;
            if node.data().exists() {
                let with_names = self.dice.one_in(2);
                self.cluster.shim.cut_power(*node, &node.data(), with_names, &mut self.dice.fork_rng())?;
            }
            self.last().await;
            self.context.tell(format_args!("  {node} starts"));
            Call::Set(node.host(), Setting::Power(true)).send().await
        });
        try_join_all(cut).await.map(drop)
    }

    async fn partition(&self, node: Node) -> Result<()> {
        let rarity = self.dice.random(2..8);
        // With one frontend on each side, clients can see both.
        let frontend = self.dice.one_in(2).then(|| self.dice.pick(&FRONTENDS));
        let (apart, mut others): (Vec<_>, Vec<_>) =
            self.cluster.nodes().into_iter().partition(|other| {
                *other == node || frontend.map_or_else(|| self.dice.one_in(rarity), |it| it == *other)
            });
        others.push(self.cluster.spare);
        self.impair(Fault::Partition, &apart, &others, (true, true), Impairment::Cut).await
    }

    async fn impair_some(&self, fault: Fault, node: Node, impairment: Impairment) -> Result<()> {
        let mut others = self.cluster.nodes();
        others.retain(|other| *other != node);
        let first = self.dice.pick(&others);
        let rarity = self.dice.pick(&[1, 2, 100]);
        others.retain(|other| *other == first || self.dice.one_in(rarity));
        let directions = self.dice.pick(&[(true, true), (true, false), (false, true)]);
        self.impair(fault, &[node], &others, directions, impairment).await
    }

    /// Impairs the links from `nodes` to `others` if `is_out`, and those in the other direction if `is_in`.
    async fn impair(
        &self,
        fault: Fault,
        nodes: &[Node],
        others: &[Node],
        (is_out, is_in): (bool, bool),
        impairment: Impairment,
    ) -> Result<()> {
        self.faults.link_faults.update(|id| id + 1);
        let id = self.faults.link_faults.get();
        let _claim = self.faults.claim(nodes, &[Resource::Links(id)]);
        let mut links = Vec::new();
        for (node, other) in nodes.iter().flat_map(|node| others.iter().map(|other| (node.host(), other.host()))) {
            links.extend(is_out.then_some((node, other)));
            links.extend(is_in.then_some((other, node)));
        }
        let arrow = format!("{}-{}", if is_in { "<" } else { "" }, if is_out { ">" } else { "" });
        self.note(fault, format_args!("link fault {id}, {impairment:?}, {} {arrow} {}", names(nodes), names(others)));
        Call::Impair(id, links, impairment).send().await?;
        self.last().await;
        self.context.tell(format_args!("  end of link fault {id}"));
        Call::Mend(id).send().await.map(drop)
    }

    /// At least one.
    pub(super) fn pick_replicas(&self) -> Vec<Node> {
        let first = self.pick_replica();
        let rarity = self.dice.random(1..4);
        let mut nodes = self.cluster.replicas.clone();
        nodes.retain(|node| *node == first || self.dice.one_in(rarity));
        nodes
    }

    async fn slow_disks(&self) -> Result<()> {
        let time = Duration::from_millis(self.dice.pick(&[10, 50, 300, SLOWEST_SYNC.as_millis() as u64]));
        let slowing = self.pick_replicas().into_iter().map(|node| {
            let calls = [time, HEALTHY_SYNC].map(|time| Call::Set(node.host(), Setting::SyncTime(time)));
            self.between(Fault::SlowDisk, node, Resource::Disk, format!(", {time:?} per fsync"), calls)
        });
        try_join_all(slowing).await.map(drop)
    }

    /// This must not make any process exit.
    async fn fill_disks(&self) -> Result<()> {
        let filling = self.pick_replicas().into_iter().map(|node| {
            // The smaller amount is less than half of the reserve.
            let megabytes = self.dice.pick(&[200, 200, 100]);
            let calls = [Some(megabytes << 20), None].map(|free| Call::Set(node.host(), Setting::FreeBytes(free)));
            self.between(Fault::LowDisk, node, Resource::Disk, format!(", {megabytes} MiB free"), calls)
        });
        try_join_all(filling).await.map(drop)
    }

    async fn break_disk(&self, fault: Fault, node: Node) -> Result<()> {
        let Some(_claim) = self.faults.claim(&[node], &[Resource::Disk]) else { return Ok(()) };
        let set = async |is_broken: bool| {
            self.cluster.allow_exit(node, if is_broken { Duration::MAX } else { EXIT_DELAY_MAX });
            match fault {
                Fault::FullDisk => {
                    _ = Call::Set(node.host(), Setting::FreeBytes(is_broken.then_some(0))).send().await?
                }
                _ => self.cluster.shim.fail_syncs(node, is_broken)?,
            }
            anyhow::Ok(())
        };
        self.note(fault, node);
        set(true).await?;
        self.last().await;
        self.context.tell(format_args!("  end of {fault}: {node}"));
        set(false).await
    }

    async fn jump_clock(&self, node: Node) -> Result<()> {
        let Some(_claim) = self.faults.claim(&[node], &[Resource::WallClock]) else { return Ok(()) };
        let seconds = self.dice.pick(&[2, 90, 3_600, 300 * 86_400]) * self.dice.pick(&[1, -1]);
        self.note(Fault::ClockJump, format_args!("{node} by {seconds} s"));
        self.cluster.shim.set_clock(node, seconds)?;
        self.last().await;
        self.context.tell(format_args!("  {node}'s clock is restored"));
        self.cluster.shim.set_clock(node, 0)
    }
}

fn names(nodes: &[Node]) -> String {
    nodes.iter().map(Node::to_string).collect::<Vec<_>>().join(" ")
}
