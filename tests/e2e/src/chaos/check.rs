//! The checks that can fail.

use std::fmt;

use anyhow::anyhow;

use crate::traffic::history::Violation;

/// A check that failed. It is attached to the error as context, see [`Check::of`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// A response contradicts an earlier one.
    History,
    /// A client got a response that no fault explains.
    Answers,
    /// The committed log does not explain a response.
    Linearizability,
    /// A quantity does not match the orders.
    Quantities,
    /// `bazaar check` failed, or replicas store different data.
    Orders,
    /// The cluster did not recover from a fault in time.
    Recovery,
    /// Clients of healthy parts lost more than half of their rate.
    Speed,
    /// Trades stopped without a replica, although the status said that the cluster could lose one.
    Status,
    /// A replica kept running after a failed sync.
    FailedSync,
    /// A process exited by itself, or with an error after SIGTERM.
    Exits,
    /// A process panicked.
    Panics,
}

impl Check {
    /// Whether the check covers a guarantee to clients. Breaking a rule on purpose must violate one of these.
    pub fn is_client_guarantee(self) -> bool {
        matches!(self, Self::History | Self::Answers | Self::Linearizability | Self::Quantities | Self::Orders)
    }

    /// An error of this check.
    pub(super) fn failed(self, message: String) -> anyhow::Error {
        anyhow!(message).context(self)
    }

    /// The check that failed, or `None` if the error has another cause, such as a fault that could not be injected.
    pub fn of(error: &anyhow::Error) -> Option<Self> {
        error.downcast_ref().copied().or_else(|| error.is::<Violation>().then_some(Self::History))
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::History => "contradictory answers",
            Self::Answers => "unexpected answers",
            Self::Linearizability => "linearizability",
            Self::Quantities => "quantities",
            Self::Orders => "orders on the replicas",
            Self::Recovery => "recovery",
            Self::Speed => "speed",
            Self::Status => "promise of the status",
            Self::FailedSync => "exit after a failed sync",
            Self::Exits => "exit of processes",
            Self::Panics => "panics",
        })
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    #[test]
    fn a_check_is_found_below_other_context() {
        let failed = anyhow!("too late").context(Check::Recovery).context("fault 3, kill");
        assert_eq!(Check::of(&failed), Some(Check::Recovery));
    }

    #[test]
    fn a_violation_belongs_to_the_history_check() {
        let violation: anyhow::Error = Violation("an answer went back".into()).into();
        assert_eq!(Check::of(&violation.context("fault 3, kill")), Some(Check::History));
    }

    #[test]
    fn a_fault_that_could_not_be_injected_is_not_a_failed_check() {
        let error = Err::<(), _>(anyhow!("no such command")).context("fault 3, loss").unwrap_err();
        assert_eq!(Check::of(&error), None);
    }
}
