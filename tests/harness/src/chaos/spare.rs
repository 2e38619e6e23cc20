//! Takes `bazaar status` at its word: if it has said for five seconds that the cluster can lose a replica, one is
//! killed, and trades must continue.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::time::sleep;

use super::{Chaos, Check, recovery::TRADE_MAX};
use crate::{Name, cluster::REPLICAS, wait_until};

const PROMISED_FOR: Duration = Duration::from_secs(5);
const STATUS_EVERY: Duration = Duration::from_millis(500);

impl Chaos {
    /// Returns early if the status reports no spare replica. The killed replica is restarted.
    pub(super) async fn check_spare(&mut self) -> Result<()> {
        let started = Instant::now();
        let mut last_order = 0;
        while started.elapsed() < PROMISED_FOR {
            if started.elapsed() < PROMISED_FOR / 2 {
                last_order = self.traffic.last_order()?;
            }
            sleep(STATUS_EVERY).await;
            if !self.cluster.status().await?.contains("can lose") {
                self.second_evidence.push_str(", and the status reported no spare replica");
                return Ok(());
            }
        }
        // If a fault elsewhere already stops all trades, killing a replica proves nothing.
        if self.traffic.last_order()? == last_order {
            self.second_evidence.push_str(", and the status was not tested because trades had paused");
            return Ok(());
        }
        let victim = Name::Replica(self.pick(&REPLICAS));
        self.cluster.kill(victim);
        // Let in-flight responses arrive.
        sleep(STATUS_EVERY).await;
        let before = self.traffic.last_order()?;
        let waiting_since = Instant::now();
        let traded = wait_until(format!("a trade is accepted without {victim}"), || async {
            (self.traffic.last_order().ok()? > before).then_some(())
        });
        self.traffic.fail_fast(async { traded.await.context(Check::Status) }).await?;
        if self.judges_speed() {
            let pause = waiting_since.elapsed();
            ensure!(pause <= TRADE_MAX, Check::Status.failed(format!("no trade for {pause:.1?} without {victim}")));
        }
        self.second_evidence.push_str(&format!(", and trades continued without {victim}, as the status predicted"));
        self.launch(victim)
    }
}
