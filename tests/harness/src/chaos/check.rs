//! The checks that can fail.

use std::fmt;

use anyhow::anyhow;

/// A check that failed. It is attached to the error as context, see [`Check::of`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// A client got a response that no fault explains.
    Responses,
    /// The committed log does not explain a response.
    Linearizability,
    /// `bazaar check` failed, or replicas store different data.
    Orders,
    /// The cluster did not recover from a fault in time.
    Recovery,
    /// Clients of healthy parts lost more than half of their throughput.
    Speed,
    /// Trades stopped without a replica, although the status said that the cluster could lose one.
    Status,
    /// A replica kept running after a failed sync.
    FailedSync,
    /// A process exited unexpectedly, or with an error after SIGTERM.
    Exits,
    /// A process panicked.
    Panics,
}

impl Check {
    /// Whether the check covers a guarantee to clients.
    pub fn is_client_guarantee(self) -> bool {
        matches!(self, Self::Responses | Self::Linearizability | Self::Orders)
    }

    /// Creates an error for this check.
    pub(crate) fn failed(self, message: String) -> anyhow::Error {
        anyhow!(message).context(self)
    }

    /// The check that failed, or `None` if the error has another cause, such as a fault that could not be injected.
    pub fn of(error: &anyhow::Error) -> Option<Self> {
        error.downcast_ref().copied()
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Responses => "unexpected responses",
            Self::Linearizability => "linearizability",
            Self::Orders => "orders on the replicas",
            Self::Recovery => "recovery",
            Self::Speed => "speed",
            Self::Status => "fault tolerance reported by the status",
            Self::FailedSync => "exit after a failed sync",
            Self::Exits => "process exits",
            Self::Panics => "panics",
        })
    }
}
