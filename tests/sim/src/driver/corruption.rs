//! Faults that destroy files. They stay within what the service is guaranteed to survive: a majority of the logs and
//! one state always stay intact.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Result;
use tokio::time::sleep;

use super::{
    cluster::Node,
    dice::Dice,
    faults::{Fault, Injection, Resource},
};
use crate::{
    kernel::call::Signal,
    shim::{files, is_write_ahead, used_length},
};

/// A replica repairs itself three times, and then waits for an operator.
const HARMS_MAX: usize = 3;
pub(super) const STATE: &[&str] = &["state", "snapshots"];
pub(super) const LOG: &[&str] = &["raft", "synced", "identity.json"];

/// The replicas whose files were corrupted, once per fault. They count as corrupt until the run ends, because
/// corruption can go undetected.
#[derive(Debug, Default, Clone)]
pub(super) struct Harm {
    pub(super) logs: Vec<Node>,
    pub(super) states: Vec<Node>,
}

impl Harm {
    /// Records another corruption, unless it would exceed the limits.
    pub(super) fn try_add(&mut self, replicas: &[Node], node: Node, to_log: bool, to_state: bool) -> bool {
        let mut after = self.clone();
        after.logs.extend(to_log.then_some(node));
        after.states.extend(to_state.then_some(node));
        let intact = |harmed: &[Node]| replicas.iter().filter(|replica| !harmed.contains(replica)).count();
        let times = after.logs.iter().chain(&after.states).filter(|harmed| **harmed == node).count();
        let is_allowed = intact(&after.logs) > replicas.len() / 2 && intact(&after.states) > 0 && times <= HARMS_MAX;
        if is_allowed {
            *self = after;
        }
        is_allowed
    }
}

impl Injection<'_> {
    pub(super) async fn corrupt(&self, fault: Fault) -> Result<()> {
        let node = self.pick_replica();
        let Some(_claim) = self.faults.claim(&[node], &[Resource::Process]) else { return Ok(()) };
        let to_log = fault == Fault::CorruptLog;
        if !self.faults.harm.borrow_mut().try_add(&self.cluster.replicas, node, to_log, !to_log) {
            return Ok(());
        }
        // A replica reads more at startup than while running.
        let restarts = self.dice.one_in(2);
        let down = if restarts { Some(self.cluster.stop(node, Signal::Kill).await?) } else { None };
        let what = if fault == Fault::LostSnapshot {
            let snapshots = node.data().join("snapshots");
            fs::remove_dir_all(&snapshots).is_ok().then(|| format!("deleted {}", snapshots.display()))
        } else {
            corrupt_a_file(&self.dice, node, if to_log { LOG } else { STATE })?.map(|damage| damage.what)
        };
        if let Some(what) = what {
            self.note(fault, format_args!("{what}{}", if restarts { ", after SIGKILL" } else { "" }));
        }
        if down.is_some() {
            self.last().await;
            self.context.tell(format_args!("  {node} starts"));
        }
        Ok(())
    }

    /// The replicas rewrite the files from memory. That takes a moment, during which they must not fail. A replica that
    /// still hangs in an fsync can begin only afterwards.
    pub(super) async fn delete_logs(&self) -> Result<()> {
        let replicas = &self.cluster.replicas;
        let Some(_claim) = self.faults.claim(replicas, &[Resource::Process, Resource::Processor, Resource::Disk])
        else {
            return Ok(());
        };
        let rewritten_at = self.context.now() + self.faults.slow_syncs_left() + Duration::from_secs(1);
        sleep(Duration::from_secs(1)).await;
        for replica in replicas {
            let runs = self.cluster.observe(*replica).await.is_some_and(|health| health.ready);
            let harm = self.faults.harm.borrow();
            if !runs || harm.logs.contains(replica) || harm.states.contains(replica) {
                continue;
            }
            for file in files(&replica.data())?.iter().filter(|file| has_extension(file, "log")) {
                fs::remove_file(file)?;
            }
            self.note(Fault::DeletedLogs, replica);
        }
        sleep(rewritten_at.saturating_sub(self.context.now()).max(Duration::from_secs(1))).await;
        Ok(())
    }
}

fn has_extension(file: &Path, extension: &str) -> bool {
    file.extension().is_some_and(|found| found == extension)
}

/// What [`corrupt_a_file`] has done.
pub(super) struct Damage {
    pub(super) what: String,
    /// Whether it has cost the log an entry or a vote. The last few records may be neither.
    pub(super) shortens_log: bool,
}

/// One of the files in these parts of a data directory that are not empty.
pub(super) fn pick_a_file(dice: &Dice, node: Node, parts: &[&str]) -> Option<PathBuf> {
    let data = node.data();
    let mut candidates: Vec<PathBuf> = files(&data).unwrap_or_default();
    candidates.retain(|file| parts.iter().any(|part| file.starts_with(data.join(part))));
    candidates.retain(|file| used_length(file).is_ok_and(|length| length > 0));
    // Most bytes of a real replica are in such files. Those that only a snapshot has are soon deleted, without being read.
    if !dice.one_in(3) {
        candidates.retain(|file| has_extension(file, "sst") || has_extension(file, "log"));
        candidates.retain(|file| !file.starts_with(data.join("snapshots")));
    }
    (!candidates.is_empty()).then(|| dice.pick(&candidates))
}

/// Flips a bit of one file in these parts of a data directory, or truncates or deletes it.
pub(super) fn corrupt_a_file(dice: &Dice, node: Node, parts: &[&str]) -> Result<Option<Damage>> {
    const LAST_RECORDS_BYTES: u64 = 512;
    let data = node.data();
    let Some(path) = pick_a_file(dice, node, parts) else { return Ok(None) };
    let file = File::options().read(true).write(true).open(&path)?;
    let offset = (used_length(&path)? as f64 * dice.random(0.0..1.0)) as u64;
    let is_newest_log =
        files(&data.join("raft")).unwrap_or_default().iter().rfind(|it| is_write_ahead(it)) == Some(&path);
    let shortens_log = is_newest_log && offset + LAST_RECORDS_BYTES < used_length(&path)?;
    let what = match dice.random(0..6) {
        0 => {
            fs::remove_file(&path)?;
            format!("deleted {}", path.display())
        }
        1 => {
            file.set_len(offset)?;
            format!("truncated {} to {offset} bytes", path.display())
        }
        _ => {
            let mut byte = [0];
            file.read_exact_at(&mut byte, offset)?;
            file.write_all_at(&[byte[0] ^ 1 << dice.random(0..8)], offset)?;
            format!("flipped a bit of {} at {offset}", path.display())
        }
    };
    Ok(Some(Damage { what, shortens_log }))
}
