//! Results that pass or fail.

use serde::Serialize;

use crate::output::{Report, table, table_text, verdict_cell};

/// The maximum number of problems that one row lists. Further problems are only counted.
const PROBLEMS_SHOWN_MAX: usize = 3;

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Row {
    pub name: String,
    pub passed: bool,
    /// What was compared, or what is wrong.
    pub details: String,
}

impl Row {
    /// Creates the row of a check that has passed. `details` says what was compared.
    pub fn pass(name: &str, details: impl Into<String>) -> Self {
        Self { name: name.into(), passed: true, details: details.into() }
    }

    /// Creates the row of a check that has failed. `details` says what is wrong.
    pub fn fail(name: &str, details: impl Into<String>) -> Self {
        Self { name: name.into(), passed: false, details: details.into() }
    }

    /// Creates a row that fails and lists the first `problems`. If there are none, the row passes with the details
    /// `when_passed`.
    pub fn of(name: &str, problems: &[String], when_passed: impl Into<String>) -> Self {
        if problems.is_empty() {
            return Self::pass(name, when_passed);
        }
        let mut details = problems[..problems.len().min(PROBLEMS_SHOWN_MAX)].join("; ");
        if problems.len() > PROBLEMS_SHOWN_MAX {
            details += &format!("; and {} more", problems.len() - PROBLEMS_SHOWN_MAX);
        }
        Self::fail(name, details)
    }
}

/// The results of a list of checks, as `bazaar check` prints them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckReport {
    pub checks: Vec<Row>,
    /// Whether all checks passed.
    pub ok: bool,
}

impl CheckReport {
    pub fn new(checks: Vec<Row>) -> Self {
        let ok = checks.iter().all(|check| check.passed);
        Self { checks, ok }
    }
}

impl Report for CheckReport {
    fn to_text(&self, colour: bool) -> String {
        format!("{}\n{}", rows_text("CHECK", &self.checks, colour), if self.ok { "ok" } else { "FAILED" })
    }
}

/// Formats results as a table. `heading` is the title of the column with the rows' names.
pub fn rows_text(heading: &str, rows: &[Row], colour: bool) -> String {
    let mut table = table(&["RESULT", heading, "DETAILS"], colour);
    for Row { name, passed, details } in rows {
        table.add_row([verdict_cell(if *passed { "PASS" } else { "FAIL" }, *passed), name.into(), details.into()]);
    }
    table_text(&table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_failed_row_fails_the_report() {
        let good = CheckReport::new(vec![Row::pass("a", "1")]);
        assert_eq!(good.to_text(false).lines().last(), Some("ok"));
        let bad = CheckReport::new(vec![Row::pass("a", "1"), Row::fail("b", "2")]);
        assert!(!bad.ok);
        assert_eq!(bad.to_text(false).lines().last(), Some("FAILED"));
    }

    #[test]
    fn only_the_first_problems_are_listed() {
        let problems: Vec<String> = (1..=5).map(|number| number.to_string()).collect();
        assert_eq!(Row::of("a", &problems, "").details, "1; 2; 3; and 2 more");
        assert!(Row::of("a", &[], "fine").passed);
    }
}
