//! Parses files in `/proc`.

use std::collections::BTreeMap;

use anyhow::{Context, Result};

/// Clock ticks in `/proc`. Linux reports them at 100 per second on all common architectures.
pub const TICKS_PER_S: f64 = 100.0;
/// kthreadd, the parent of all kernel threads.
const KTHREADD_PID: u32 = 2;

/// CPU time of a process, from `/proc/PID/stat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stat {
    /// The parent's process id.
    pub parent: u32,
    pub own_ticks: u64,
    /// Ticks of children that have exited.
    pub ended_ticks: u64,
}

impl Stat {
    pub fn parse(text: &str) -> Result<Self> {
        // The process name is in parentheses and may itself contain parentheses and spaces.
        let (_, rest) = text.rsplit_once(')').context("/proc/PID/stat has no program name")?;
        let fields: Vec<&str> = rest.split_whitespace().collect();
        let number = |index: usize| -> Result<u64> {
            fields
                .get(index)
                .and_then(|field| field.parse().ok())
                .with_context(|| format!("/proc/PID/stat has no number in field {index} after the program name"))
        };
        Ok(Self {
            parent: u32::try_from(number(1)?)?,
            own_ticks: number(11)? + number(12)?,
            ended_ticks: number(13)? + number(14)?,
        })
    }
}

/// CPU time of the whole machine, from the first line of `/proc/stat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MachineTicks {
    pub total: u64,
    /// User and system time, without interrupts.
    pub programs: u64,
    /// Includes waiting for a disk.
    pub idle: u64,
    /// Steal time: used by other guests on the host.
    pub stolen: u64,
}

impl MachineTicks {
    pub fn parse(text: &str) -> Result<Self> {
        let line = text.lines().find(|line| line.starts_with("cpu ")).context("no line 'cpu' in /proc/stat")?;
        let ticks: Vec<u64> = line.split_whitespace().skip(1).map(str::parse).collect::<Result<_, _>>()?;
        let [user, nice, system, idle, waiting, _interrupts, _soft_interrupts, stolen] =
            *ticks.first_chunk::<8>().context("too few numbers in /proc/stat")?;
        let programs = user + nice + system;
        Ok(Self { total: ticks[..8].iter().sum(), programs, idle: idle + waiting, stolen })
    }
}

/// All processes by their ids.
#[derive(Debug, Clone, Default)]
pub struct Processes(pub BTreeMap<u32, Stat>);

impl Processes {
    /// Ticks of a process and all its descendants, including those that have exited.
    pub fn tree_ticks(&self, root: u32) -> u64 {
        let in_tree = self.0.iter().filter(|(pid, _)| self.descends(**pid, root));
        in_tree.map(|(_, stat)| stat.own_ticks + stat.ended_ticks).sum()
    }

    /// Ticks of the kernel threads. They write the measured processes' data to disk, so they are not other load.
    pub fn kernel_ticks(&self) -> u64 {
        self.tree_ticks(KTHREADD_PID)
    }

    fn descends(&self, mut pid: u32, root: u32) -> bool {
        // The kernel may reuse a process id while the table is read, which can create a cycle; the bound ends it.
        for _ in 0..self.0.len() {
            if pid == root {
                return true;
            }
            match self.0.get(&pid) {
                Some(stat) => pid = stat.parent,
                None => return false,
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_names_may_contain_parentheses_and_spaces() {
        let text = "42 (a) b (c)) S 7 42 42 0 -1 4194304 1 2 3 4 100 20 3 4 20 0 1 0 99 1000 5";
        assert_eq!(Stat::parse(text).unwrap(), Stat { parent: 7, own_ticks: 120, ended_ticks: 7 });
        assert!(Stat::parse("42 (short) S 7").is_err());
        assert!(Stat::parse("").is_err());
    }

    #[test]
    fn machine_ticks_are_split_into_programs_idle_and_stolen() {
        let text = "cpu  10 1 5 80 2 1 1 4 3 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        assert_eq!(MachineTicks::parse(text).unwrap(), MachineTicks { total: 104, programs: 16, idle: 82, stolen: 4 });
        assert!(MachineTicks::parse("cpu 1 2 3\n").is_err());
    }

    #[test]
    fn tree_ticks_count_only_the_root_and_its_descendants() {
        let stat = |parent, own_ticks, ended_ticks| Stat { parent, own_ticks, ended_ticks };
        let all = Processes(
            [(1, stat(0, 1, 1)), (2, stat(0, 5, 0)), (9, stat(2, 6, 0)), (10, stat(1, 100, 20)), (11, stat(10, 3, 0))]
                .into_iter()
                .chain([(12, stat(11, 4, 0)), (20, stat(1, 1_000, 0)), (30, stat(31, 7, 0)), (31, stat(30, 7, 0))])
                .collect(),
        );
        assert_eq!(all.tree_ticks(10), 127);
        assert_eq!(all.kernel_ticks(), 11);
        assert_eq!(all.tree_ticks(99), 0);
    }
}
