//! The results of the tour.

use std::time::Duration;

use serde::Serialize;

use crate::output::{Report, table, table_text, verdict_cell, verdicts::Row};

#[derive(Debug, Serialize)]
pub(super) struct TourReport {
    promises: Vec<Row>,
    /// Whether all promises were kept.
    pub(super) ok: bool,
    elapsed_s: f64,
}

impl TourReport {
    pub(super) fn new(promises: Vec<Row>, elapsed: Duration) -> Self {
        let ok = promises.iter().all(|row| row.passed);
        Self { promises, ok, elapsed_s: elapsed.as_secs_f64() }
    }
}

impl Report for TourReport {
    fn to_text(&self, colour: bool) -> String {
        let mut rows = table(&["RESULT", "PROMISE", "DETAILS"], colour);
        for Row { name, passed, details } in &self.promises {
            let verdict = verdict_cell(if *passed { "PASS" } else { "FAIL" }, *passed);
            rows.add_row([verdict, name.into(), details.into()]);
        }
        format!("{}\n\nThe tour took {:.0} s.", table_text(&rows), self.elapsed_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_broken_promise_fails_the_tour() {
        let kept = || Row::pass("a", "1");
        assert!(TourReport::new(vec![kept()], Duration::ZERO).ok);
        let broken = TourReport::new(vec![kept(), Row::fail("b", "2")], Duration::ZERO);
        assert!(!broken.ok && broken.to_text(false).contains("FAIL"));
    }
}
