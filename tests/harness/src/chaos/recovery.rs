//! Checks that the cluster recovers from each fault. Only `scripts/check/chaos` also checks recovery time.

use std::{
    mem,
    pin::pin,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use tokio::time::timeout;

use super::{Chaos, Check, expect_recovery};
use crate::{Name, traffic::speed::SETTLED_MAX, wait_until};

/// Limits for a new leader and for a new trade at every frontend, if performance is checked.
const LEADER_MAX: Duration = Duration::from_secs(5);
pub(super) const TRADE_MAX: Duration = Duration::from_secs(10);
/// How long a lease holder may stay suspended after a fault. Repeated delays can earn it about half a minute.
const SUSPENSION_MAX: Duration = Duration::from_secs(60);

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

    /// Checks that throughput returns in time. A lease holder that has repeatedly delayed trades can stay suspended for
    /// longer (lease rule R10), and lookups bypass the cache meanwhile, so such a suspension extends the deadline.
    pub(super) async fn check_speed_recovers(&self) -> Result<()> {
        let Some(healthy) = &self.healthy_rates else { return Ok(()) };
        let started = Instant::now();
        loop {
            let mut measurement = pin!(self.traffic.speed_after_fault(healthy));
            // Ask before the deadline: a suspension that ends just in time still spoils the last window.
            let (is_excused, speed) = match timeout(SETTLED_MAX * 3 / 4, &mut measurement).await {
                Ok(speed) => (Ok(false), speed),
                Err(_) => tokio::join!(self.has_suspended_holder(), measurement),
            };
            let speed = speed?;
            if speed.is_enough() {
                return Ok(());
            }
            let waited = started.elapsed();
            let failure = Check::Speed.failed(format!("only {speed}, {waited:.0?} after the fault"));
            ensure!(is_excused? && waited < SUSPENSION_MAX, failure);
        }
    }

    /// Whether the catalog or a frontend is denied a lease because it has delayed trades.
    async fn has_suspended_holder(&self) -> Result<bool> {
        let catalog = self.cluster.health(self.leader().await?).await?.catalog;
        Ok(catalog.and_then(|catalog| catalog.problem).is_some_and(|problem| problem.contains("gets no lease"))
            || self.cluster.metric(Name::Catalog, "bazaar_catalog_suspended_frontends").await? > 0.0)
    }

    /// Starts a process without waiting. It must be ready before the next fault.
    pub(super) fn launch(&mut self, name: Name) -> Result<()> {
        self.starting.insert(name);
        self.cluster.launch(name, false)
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
