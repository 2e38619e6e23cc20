//! The rules of `bazaar check` that look at every order, event or stock. The command reads the data and passes it in.

mod keys;
pub mod orders;
pub mod stocks;

use bazaar_protocol::text::abridged;
use serde::Serialize;

/// Each check records at most this many problems.
pub const PROBLEMS_MAX: usize = 100;
/// The maximum number of problems that one row lists. Further problems are only counted.
const PROBLEMS_SHOWN_MAX: usize = 3;

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Row {
    pub name: String,
    pub passed: bool,
    /// What was compared, or what is wrong.
    pub details: String,
    /// What this check had to leave out, and how much of it, such as `1 of 3 replicas`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unchecked: Option<String>,
}

impl Row {
    /// Creates the row of a passed check. `details` says what was compared.
    pub fn pass(name: &str, details: impl Into<String>) -> Self {
        Self { name: name.into(), passed: true, details: details.into(), unchecked: None }
    }

    /// Creates the row of a failed check. `details` says what is wrong.
    pub fn fail(name: &str, details: impl Into<String>) -> Self {
        Self { name: name.into(), passed: false, details: details.into(), unchecked: None }
    }

    /// Creates a row that fails and lists the first `problems`. If there are none, the row passes with the details
    /// `when_passed`.
    pub fn of(name: &str, problems: &[String], when_passed: impl Into<String>) -> Self {
        if problems.is_empty() {
            return Self::pass(name, when_passed);
        }
        Self::fail(name, abridged(problems.iter(), PROBLEMS_SHOWN_MAX, "; "))
    }
}
