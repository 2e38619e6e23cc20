//! Rules of the service that can be broken on purpose, to test whether the checks notice it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bazaar_server::process::output::print_line;

use super::{Chaos, Check, Fault, prepare_cluster_with};

/// A rule to break in all processes of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mutant {
    /// As in `tests/mutants.patch`.
    pub name: &'static str,
    pub description: &'static str,
    /// The faults that must reveal it.
    pub faults: &'static [Fault],
    /// Additional configuration.
    config: &'static str,
}

pub const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "answer-before-sync",
        description: "a replica acknowledges log entries before they are on disk",
        faults: &[Fault::PowerLossAll],
        config: "",
    },
    Mutant {
        name: "release-despite-grants",
        description: "trades are answered before the catalog has acknowledged them",
        faults: &[Fault::LeaderCatalog, Fault::Freeze],
        config: "",
    },
    Mutant {
        name: "drop-some-invalidations",
        description: "one in ten invalidations is not sent",
        faults: &[Fault::Kill],
        config: "",
    },
    Mutant {
        name: "ignore-acks",
        description: "the catalog does not wait until invalidations are acknowledged",
        faults: &[Fault::Kill, Fault::Freeze],
        config: "",
    },
    Mutant {
        name: "hit-without-lease",
        description: "caches answer after their lease has expired",
        faults: &[Fault::Kill, Fault::Freeze, Fault::FrontendCatalog],
        config: "",
    },
    Mutant {
        name: "fill-pending",
        description: "caches store stocks that are about to change",
        faults: &[Fault::Kill, Fault::Freeze],
        config: "",
    },
    Mutant {
        name: "skip-read-index",
        description: "a leader answers order reads without asking a quorum",
        faults: &[Fault::Halves],
        // An isolated leader refuses reads after this time. With the default that happens at about the time when the new
        // leader first answers, so the mutant is hard to notice.
        config: "raft.quorum_ack_age_max_ms = 3000",
    },
    Mutant {
        name: "snapshot-without-outcomes",
        description: "snapshots lack the outcomes of idempotency keys",
        faults: &[Fault::Wiped, Fault::Kill],
        config: "",
    },
    Mutant {
        name: "number-from-log-index",
        description: "orders are numbered by their log index",
        faults: &[Fault::Kill],
        config: "",
    },
    Mutant {
        name: "apply-in-two-writes",
        description: "the state and its log index are written separately",
        faults: &[Fault::PowerLossAll],
        config: "",
    },
    Mutant {
        name: "retry-failed-sync",
        description: "a failed sync is retried",
        faults: &[Fault::PowerLossAll],
        config: "",
    },
    Mutant {
        name: "unordered-apply",
        description: "the trades of a batch are applied in random order",
        faults: &[Fault::Kill],
        config: "",
    },
    Mutant {
        name: "double-return",
        description: "earlier returns of an order do not count",
        faults: &[Fault::Kill],
        config: "",
    },
    Mutant {
        name: "limit-ignores-holds",
        description: "held units do not count towards the limit of an account",
        faults: &[Fault::Kill],
        config: "",
    },
    Mutant {
        name: "own-clock-only",
        description: "the leader does not compare its clock with the others",
        faults: &[Fault::ClockJump],
        config: "",
    },
];

/// How a broken rule was noticed.
#[derive(Debug)]
pub struct Detection {
    /// The check that failed.
    pub check: Check,
    pub error: anyhow::Error,
    /// Time until then, over all rounds.
    pub after: Duration,
}

const FRONTENDS: u16 = 2;
/// Each cluster runs this long before everything that its clients saw is checked.
const ROUND: Duration = Duration::from_secs(15);

impl Mutant {
    /// Injects faults into clusters that break the rule until a check of a guarantee to clients fails.
    pub async fn detect(&self, limit: Duration, seed: u64) -> Result<Detection> {
        if !self.config.is_empty() {
            self.check_unmutated(seed).await.context("without the mutant")?;
        }
        let started = Instant::now();
        for seed in seed.. {
            let cluster = prepare_cluster_with(FRONTENDS, self.config)?.with_mutant(self.name);
            let end = Instant::now() + ROUND;
            let result = match Chaos::start_with_all_faults(cluster, seed).await {
                Ok(mut chaos) => chaos.inject_until(self.faults, end).await,
                Err(error) => Err(error),
            };
            let after = started.elapsed();
            if let Err(error) = result {
                match Check::of(&error).filter(|check| check.is_client_guarantee()) {
                    Some(check) => return Ok(Detection { check, error, after }),
                    // Other errors prove nothing: a fault may have failed, or the machine may be slow.
                    None => {
                        print_line(format_args!("seed {seed} ended early: {error:#}"));
                    }
                }
            }
            if after > limit {
                break;
            }
        }
        bail!("no check noticed '{}' within {limit:?}", self.name)
    }

    /// Injects the same faults into a cluster that breaks no rule. All checks must pass: a configuration that fails them would
    /// prove nothing.
    async fn check_unmutated(&self, seed: u64) -> Result<()> {
        let cluster = prepare_cluster_with(FRONTENDS, self.config)?;
        let mut chaos = Chaos::start_with_all_faults(cluster, seed).await?;
        chaos.inject_until(self.faults, Instant::now() + ROUND).await
    }
}
