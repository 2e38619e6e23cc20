//! Checks that the cluster recovers from each fault. Only `scripts/check/chaos` also checks recovery time.

use std::{
    mem,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use super::{Chaos, Check, expect_recovery};
use crate::{Name, wait_until};

/// Limits for a new leader and for a new trade at every frontend, if performance is checked.
const LEADER_MAX: Duration = Duration::from_secs(5);
pub(super) const TRADE_MAX: Duration = Duration::from_secs(10);

/// Time until there was a leader, and until every frontend had accepted a new trade. It starts when processes are restarted,
/// links are restored, or a replica's data is deleted.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Recovery {
    pub(super) leader: Duration,
    pub(super) trade: Duration,
}

impl Recovery {
    /// The maximum of each time.
    pub(super) fn max(self, other: Self) -> Self {
        Self { leader: self.leader.max(other.leader), trade: self.trade.max(other.trade) }
    }
}

impl Chaos {
    /// Waits for a leader and for a new trade at every frontend.
    pub(super) async fn check_recovery_time(&mut self) -> Result<()> {
        let started = Instant::now();
        self.leader().await?;
        let leader = started.elapsed();
        expect_recovery(&self.traffic, self.traffic.wait_new_trade()).await?;
        let trade = started.elapsed();
        if self.judges_speed() {
            ensure!(leader <= LEADER_MAX, Check::Recovery.failed(format!("no leader for {leader:.1?}")));
            ensure!(trade <= TRADE_MAX, Check::Recovery.failed(format!("no new trade for {trade:.1?}")));
        }
        self.recovery = self.recovery.max(Recovery { leader, trade });
        Ok(())
    }

    /// Measures the throughput of the healthy cluster, and from now on fails if clients lose more than half of it, or
    /// if a recovery takes too long. Tests do not call this, since they may share the machine with other work.
    pub async fn judge_speed(&mut self) -> Result<()> {
        self.traffic.wait_trades_and_lookups().await?;
        self.healthy_rates = Some(self.traffic.rates().await);
        Ok(())
    }

    pub(super) fn judges_speed(&self) -> bool {
        self.healthy_rates.is_some()
    }

    pub(super) async fn check_speed_recovers(&self) -> Result<()> {
        let Some(healthy) = &self.healthy_rates else { return Ok(()) };
        let speed = self.traffic.speed_after_fault(healthy).await?;
        ensure!(speed.is_enough(), Check::Speed.failed(format!("only {speed} after the fault")));
        Ok(())
    }

    /// Starts a process without waiting. It must be ready before the next fault.
    pub(super) fn launch(&mut self, name: Name) -> Result<()> {
        self.starting.insert(name);
        self.cluster.launch(name)
    }

    /// Waits until all started processes are ready.
    pub(super) async fn wait_started(&mut self) -> Result<()> {
        while let Some(name) = self.starting.pop_first() {
            expect_recovery(&self.traffic, self.cluster.wait_ready(name)).await?;
        }
        Ok(())
    }

    pub(crate) fn check_all_running(&mut self) -> Result<()> {
        for name in self.cluster.names() {
            let is_gone = self.cluster.has_exited(name)?;
            ensure!(!is_gone, Check::Exits.failed(format!("{name} exited unexpectedly")));
        }
        Ok(())
    }

    /// Waits until all these links work.
    pub(super) async fn wait_reachable(&self, links: &[(Name, Name)]) -> Result<()> {
        for (from, to) in links {
            let what = format!("{from} reaches {to}");
            let reached = wait_until(&what, || async { self.can_reach(*from, *to).ok()?.then_some(()) });
            self.traffic.fail_fast(reached).await?;
        }
        Ok(())
    }

    /// Waits until the cut links work again. If they never do, the cut was not the cause.
    pub(super) async fn wait_links_restored(&mut self) -> Result<()> {
        let links = mem::take(&mut self.restored_links);
        self.wait_reachable(&links).await
    }
}
