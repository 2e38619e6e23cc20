//! Measures the CPU time of processes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use serde::Serialize;

use crate::measure::procfs::{MachineTicks, Processes, Stat, TICKS_PER_S};

/// The group of the load generators.
pub const CLIENT: &str = "client";

/// Limits the retries when a process exits during a scan.
const READS_MAX: usize = 20;
/// After a load, the servers must be idle within this time.
const SETTLE_S_MAX: u64 = 300;
/// CPU time per second of idle servers, with a margin.
const SETTLED_CPU_S_MAX: f64 = 0.1;

/// Processes that are measured together, such as `followers`.
#[derive(Debug, Clone)]
pub struct Group {
    pub name: &'static str,
    /// Their descendants count as well.
    pub pids: Vec<u32>,
}

#[derive(Debug, Clone)]
pub struct Snapshot {
    machine: MachineTicks,
    /// Of this process, its descendants and the kernel threads.
    known_ticks: u64,
    ticks: BTreeMap<&'static str, u64>,
}

/// Usage between two snapshots.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct Usage {
    /// CPU share of other processes.
    pub others_percent: f64,
    /// CPU share of other guests of the host.
    pub stolen_percent: f64,
    /// CPU share of everything on this machine, with interrupts.
    pub busy_percent: f64,
    /// By group, with [`CLIENT`].
    pub cpu_s: BTreeMap<String, f64>,
}

impl Snapshot {
    pub fn take(groups: &[Group]) -> Result<Self> {
        let machine = MachineTicks::parse(&fs::read_to_string("/proc/stat")?)?;
        let processes = read_processes()?;
        let own = std::process::id();
        let mut ticks: BTreeMap<_, _> = groups
            .iter()
            .map(|group| (group.name, group.pids.iter().map(|pid| processes.tree_ticks(*pid)).sum()))
            .collect();
        // A load generator is either this process, or a child that exits before the next snapshot.
        let driver = processes.0.get(&own).context("this process is not in /proc")?;
        ticks.insert(CLIENT, driver.own_ticks + driver.ended_ticks);
        let known_ticks = processes.tree_ticks(own) + processes.kernel_ticks();
        Ok(Self { machine, known_ticks, ticks })
    }

    pub fn since(&self, before: &Self) -> Usage {
        let total = self.machine.total.saturating_sub(before.machine.total).max(1) as f64;
        let programs = self.machine.programs.saturating_sub(before.machine.programs);
        let idle = self.machine.idle.saturating_sub(before.machine.idle);
        let known = self.known_ticks.saturating_sub(before.known_ticks);
        let stolen = self.machine.stolen.saturating_sub(before.machine.stolen);
        let percent = |ticks: u64| 100.0 * ticks as f64 / total;
        let cpu = self.ticks.iter().map(|(name, ticks)| {
            let earlier = before.ticks.get(name).copied().unwrap_or_default();
            ((*name).to_owned(), ticks.saturating_sub(earlier) as f64 / TICKS_PER_S)
        });
        Usage {
            others_percent: percent(programs.saturating_sub(known)),
            stolen_percent: percent(stolen),
            busy_percent: 100.0 - percent(idle + stolen),
            cpu_s: cpu.collect(),
        }
    }
}

/// Waits until the processes have finished their background work, such as compactions.
pub async fn settle(groups: &[Group]) -> Result<()> {
    for _ in 0..SETTLE_S_MAX {
        let before = Snapshot::take(groups)?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        if Snapshot::take(groups)?.since(&before).cpu_s.values().sum::<f64>() < SETTLED_CPU_S_MAX {
            return Ok(());
        }
    }
    bail!("the servers are still busy {SETTLE_S_MAX} s after the load ended")
}

/// Reads all processes. Retries if one exits meanwhile, because its ticks move to its parent.
fn read_processes() -> Result<Processes> {
    let mut all = Processes::default();
    for _ in 0..READS_MAX {
        all.0.clear();
        let listed = pids()?;
        for pid in &listed {
            if let Ok(text) = fs::read_to_string(format!("/proc/{pid}/stat")) {
                all.0.insert(*pid, Stat::parse(&text)?);
            }
        }
        let now = pids()?;
        if listed.iter().all(|pid| all.0.contains_key(pid) && now.contains(pid)) {
            break;
        }
    }
    Ok(all)
}

fn pids() -> Result<BTreeSet<u32>> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir("/proc")? {
        found.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok()));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(total: u64, programs: u64, known_ticks: u64, leader: u64) -> Snapshot {
        let idle = total / 4;
        let stolen = total / 100;
        let machine = MachineTicks { total, programs, idle, stolen };
        let ticks = [("leader", leader)].into();
        Snapshot { machine, known_ticks, ticks }
    }

    #[test]
    fn unknown_cpu_time_belongs_to_others() {
        let usage = at(3_000, 1_500, 900, 250).since(&at(1_000, 500, 100, 50));
        assert_eq!((usage.others_percent, usage.busy_percent, usage.stolen_percent), (10.0, 74.0, 1.0));
        assert_eq!(usage.cpu_s, [("leader".to_owned(), 2.0)].into());
    }

    #[test]
    fn equal_snapshots_do_not_divide_by_zero() {
        let same = at(1_000, 500, 100, 50);
        assert_eq!(same.since(&same).others_percent, 0.0);
    }

    #[test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs /proc")]
    fn an_ended_child_counts_as_the_client() {
        let own = [Group { name: "driver", pids: vec![std::process::id()] }];
        let before = Snapshot::take(&own).unwrap();
        let count = "n=0; while [ $n -lt 200000 ]; do n=$((n+1)); done";
        assert!(std::process::Command::new("sh").args(["-c", count]).status().unwrap().success());
        let usage = Snapshot::take(&own).unwrap().since(&before);
        assert!(usage.cpu_s[CLIENT] > 0.0, "{usage:?}");
    }
}
