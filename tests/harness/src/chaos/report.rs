//! Counts the injected faults and their recovery times.

use std::{collections::BTreeMap, fmt};

use super::{Fault, recovery::Recovery};

#[derive(Debug, Default, Clone)]
struct Row {
    count: u64,
    slowest: Recovery,
    /// Evidence that the last fault had an effect.
    evidence: String,
}

/// Count and slowest recovery of each fault.
#[derive(Debug, Default, Clone)]
pub struct Report(BTreeMap<Fault, Row>);

impl Report {
    pub(super) fn add(&mut self, fault: Fault, evidence: String, slowest: Recovery) {
        self.merge(Self(BTreeMap::from([(fault, Row { count: 1, slowest, evidence })])));
    }

    pub fn merge(&mut self, other: Self) {
        for (fault, Row { count, slowest, evidence }) in other.0 {
            let line = self.0.entry(fault).or_default();
            line.count += count;
            line.slowest = line.slowest.max(slowest);
            line.evidence = evidence;
        }
    }

    /// The total number of faults.
    pub fn count(&self) -> u64 {
        self.0.values().map(|line| line.count).sum()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<17} {:>5} {:>10} {:>10}  last effect", "fault", "count", "leader ms", "trade ms")?;
        for (fault, Row { count, slowest, evidence }) in &self.0 {
            let [leader, trade] = [slowest.leader, slowest.trade].map(|time| time.as_millis());
            writeln!(f, "{fault:<17} {count:>5} {leader:>10} {trade:>10}  {evidence}")?;
        }
        Ok(())
    }
}
