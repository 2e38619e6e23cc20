//! Disks that misbehave without damaging a byte: calls fail or wait, and one block may stay unreadable.

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File},
    time::Duration,
};

use anyhow::Result;
use futures::future::try_join_all;
use tokio::time::sleep;

use super::{
    cluster::{Cluster, Node},
    corruption::{LOG, STATE, pick_a_file},
    dice::Dice,
    faults::{Fault, Faults, Injection, Resource},
};
use crate::shim::{Effect, FileCall, Reads, Writes, used_length};

/// A part of the paths of the affected files. The page cache and the layout of a volume can spare any of the others.
const FILES: [&str; 7] = ["", "", ".sst", ".sst", "/state/", "/raft/", "/snapshots/"];
/// How long a fault waits for the call that is to fail.
const CALL_WAIT_MAX: Duration = Duration::from_secs(2);
/// A leader is replaced only if a single read waits longer than three seconds.
pub(super) const VERY_SLOW_READ: Duration = Duration::from_secs(5);

/// How a disk misbehaves.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sickness {
    pub(super) reads: Reads<'static>,
    pub(super) writes: Writes,
}

impl Sickness {
    /// `kind` is one of the three faults that last for a while.
    pub(super) fn draw(kind: Fault, dice: &Dice) -> Self {
        let files = dice.pick(&FILES);
        let slow = |time| Reads::Take(time, files);
        let (reads, writes) = match kind {
            Fault::FailingReads => (Reads::Fail(files), dice.pick(&[Writes::Work, Writes::Work, Writes::Fail])),
            Fault::SlowReads => {
                let reads = [Reads::Hang(files), slow(VERY_SLOW_READ), slow(dice.millis(50..300))];
                (dice.pick(&reads), dice.pick(&[Writes::Work, Writes::Work, Writes::Work, Writes::Hang]))
            }
            _ => (Reads::Work, Writes::Fail),
        };
        Self { reads, writes }
    }
}

impl fmt::Display for Sickness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "reads {:?}, writes {:?}", self.reads, self.writes)
    }
}

/// The failed reads so far, which decide whether a replica may give up its files.
#[derive(Debug, Default)]
pub(super) struct Unreadable {
    /// When each outage of a replica's reads began and ended. An end of [`Duration::MAX`] is still to come.
    outages: BTreeMap<Node, Vec<(Duration, Duration)>>,
    /// The file with the bad block, of each replica that has one.
    bad_files: BTreeMap<Node, File>,
}

impl Unreadable {
    /// For how long the reads of `node` have failed in all. A replica need not notice a short break.
    pub(super) fn total(&self, node: Node, now: Duration) -> Duration {
        self.outages.get(&node).into_iter().flatten().map(|(began, ended)| now.min(*ended) - *began).sum()
    }
}

impl Faults<'_> {
    /// Makes the disks of `nodes` sick for as long as `work` runs.
    pub(super) async fn sicken<T>(
        &self,
        nodes: &[Node],
        sickness: Sickness,
        work: impl Future<Output = T>,
    ) -> Result<T> {
        let Self { cluster, context, .. } = self;
        let fails_reads = matches!(sickness.reads, Reads::Fail(_));
        let fails = fails_reads || sickness.writes == Writes::Fail;
        for &node in nodes {
            if fails {
                cluster.note_disk_errors(node, true)?;
            }
            if fails_reads {
                self.unreadable.borrow_mut().outages.entry(node).or_default().push((context.now(), Duration::MAX));
            }
            cluster.shim.set_reads(node, sickness.reads)?;
            cluster.shim.set_writes(node, sickness.writes)?;
        }
        let result = work.await;
        for &node in nodes {
            cluster.shim.set_reads(node, Reads::Work)?;
            cluster.shim.set_writes(node, Writes::Work)?;
            if let Some((_, ended)) = self.unreadable.borrow_mut().outages.get_mut(&node).and_then(|it| it.last_mut()) {
                *ended = context.now().min(*ended);
            }
            if fails {
                cluster.note_disk_errors(node, false)?;
            }
        }
        Ok(result)
    }
}

impl Injection<'_> {
    pub(super) async fn sicken_disks(&self, fault: Fault) -> Result<()> {
        let sickness = Sickness::draw(fault, &self.dice);
        let sickening = self.pick_replicas().into_iter().map(async |node| {
            let Some(_claim) = self.faults.claim(&[node], &[Resource::Disk]) else { return Ok(()) };
            self.note(fault, format_args!("{node}, {sickness}"));
            self.faults.sicken(&[node], sickness, self.last()).await?;
            self.context.tell(format_args!("  end of {fault}: {node}"));
            anyhow::Ok(())
        });
        try_join_all(sickening).await.map(drop)
    }

    pub(super) async fn fail_a_call(&self) -> Result<()> {
        use FileCall::*;
        let shim = &self.cluster.shim;
        let failing = self.pick_replicas().into_iter().map(async |node| {
            let call = self.dice.pick(&[Open, Open, Read, Read, Write, Rename, Link, Unlink, Unlink, Mkdir]);
            // The log's calls would otherwise hide the rare ones, such as those for a backup or a received snapshot.
            let files = self.dice.pick(&[
                "",
                "",
                "/state",
                "/snapshots",
                "/snapshots",
                "/raft",
                "/lent",
                "/incoming",
                "/events",
            ]);
            let successes = self.dice.random(0..self.dice.pick(&[1, 4, 30]));
            let Some(_claim) = self.faults.claim(&[node], &[Resource::Disk]) else { return Ok(()) };
            self.note(Fault::FailingCall, format_args!("{node}, {call:?} of {files:?} after {successes} successes"));
            let before = shim.hits(node, Effect::FailedCall)?;
            self.cluster.note_disk_errors(node, true)?;
            shim.fail_once(node, call, files, successes)?;
            let deadline = self.context.now() + CALL_WAIT_MAX;
            while shim.hits(node, Effect::FailedCall)? == before && self.context.now() < deadline {
                sleep(CALL_WAIT_MAX / 20).await;
            }
            shim.fail_no_call(node)?;
            self.cluster.note_disk_errors(node, false)?;
            let failed = shim.hits(node, Effect::FailedCall)? - before;
            self.context.count(&format!("failed {call:?} calls").to_lowercase(), failed);
            self.context.tell(format_args!("  end of failing-call: {node}, {failed} failed"));
            anyhow::Ok(())
        });
        try_join_all(failing).await.map(drop)
    }

    /// Like corruption, this never ends, and stays within what the service must survive.
    pub(super) fn spoil_a_block(&self) -> Result<()> {
        let node = self.pick_replica();
        let to_log = self.dice.one_in(3);
        let bad_files = &mut self.faults.unreadable.borrow_mut().bad_files;
        let Some(path) = pick_a_file(&self.dice, node, if to_log { LOG } else { STATE }) else { return Ok(()) };
        let replicas = &self.cluster.replicas;
        if bad_files.contains_key(&node) || !self.faults.harm.borrow_mut().try_add(replicas, node, to_log, !to_log) {
            return Ok(());
        }
        let offset = (used_length(&path)? as f64 * self.dice.random(0.0..1.0)) as u64;
        self.note(Fault::BadBlock, format_args!("{} at {offset}", path.display()));
        let file = File::open(path)?;
        self.cluster.allow_restarts(node)?;
        self.cluster.shim.spoil_block(node, &file, offset)?;
        bad_files.insert(node, file);
        Ok(())
    }
}

/// Adds to the summary how often the replicas have run into these faults. One that nobody notices tests nothing.
pub(super) fn count_effects(cluster: &Cluster<'_>) -> Result<()> {
    for node in &cluster.replicas {
        for effect in Effect::ALL {
            let what = match effect {
                Effect::FailedRead => "failed reads",
                Effect::DelayedRead => "delayed reads",
                Effect::FailedWrite => "failed writes",
                Effect::DelayedSync => "hung fsyncs",
                Effect::FailedCall => "single failed calls",
                Effect::BadBlockRead => "reads of bad blocks",
            };
            cluster.context.count(what, cluster.shim.hits(*node, effect)?);
        }
        let log = fs::read_to_string(format!("{node}.log"))?;
        cluster
            .context
            .count("waits for unreadable disks", log.matches("cannot read its disk and does not vote").count());
    }
    Ok(())
}
