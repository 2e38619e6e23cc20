//! A second fault during a network or disk fault: a process is killed or suspended.

use std::time::Duration;

use anyhow::Result;
use rand::RngExt;
use tokio::time::sleep;

use super::Chaos;
use crate::Name;

/// One in this many faults overlaps with a second one. The same share of the rest tests the reported fault tolerance.
const ONE_IN: u32 = 3;

#[derive(Debug, Clone, Copy)]
pub(super) struct SecondFault {
    victim: Name,
    /// Killed and restarted, otherwise suspended.
    is_killed: bool,
}

impl Chaos {
    /// Called before the first fault starts, since there may be no leader to pick during it.
    pub(super) async fn pick_second_fault(&mut self) -> Result<Option<SecondFault>> {
        if !self.rng.random_ratio(1, ONE_IN) {
            return Ok(None);
        }
        let is_killed = self.rng.random_bool(0.5);
        Ok(Some(SecondFault { victim: self.pick_process().await?, is_killed }))
    }

    /// Waits for a fault's duration, injecting the second fault meanwhile.
    pub(super) async fn sustain(&mut self, time: Duration) -> Result<()> {
        let Some(SecondFault { victim, is_killed }) = self.second_fault.take() else {
            sleep(time).await;
            if self.rng.random_ratio(1, ONE_IN) {
                self.check_spare().await?;
            }
            return Ok(());
        };
        sleep(time / 3).await;
        if is_killed {
            self.cluster.kill(victim);
        } else {
            self.cluster.signal(victim, "STOP")?;
        }
        sleep(time / 3).await;
        if is_killed {
            self.launch(victim)?;
        } else {
            self.cluster.signal(victim, "CONT")?;
        }
        sleep(time / 3).await;
        self.second_evidence = format!(", while {victim} was {}", if is_killed { "killed" } else { "suspended" });
        Ok(())
    }
}
