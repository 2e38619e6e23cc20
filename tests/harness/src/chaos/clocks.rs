//! Wall clocks that jump. Leases and elections must not notice, since they use the monotonic clock. Holds must neither
//! expire early nor stay forever, since the other replicas outvote one wrong clock.

use std::time::Duration;

use anyhow::Result;
use rand::RngExt;
use tokio::time::sleep;

use super::Chaos;
use crate::{Name, wait_until};

const JUMPS_S: [i64; 4] = [-3_600, -30, 30, 31_536_000];
const JUMPED_FOR: Duration = Duration::from_secs(2);

impl Chaos {
    pub(super) async fn jump_clock(&mut self) -> Result<String> {
        // The leader's clock matters most, because the leader writes the time into the log.
        let name =
            if self.rng.random_bool(0.5) { Name::Replica(self.leader().await?) } else { self.pick_process().await? };
        let seconds = self.pick(&JUMPS_S);
        let shim = self.cluster.shim()?;
        let before = shim.shifted_reads(name)?;
        shim.set_clock(name, seconds)?;
        sleep(JUMPED_FOR).await;
        let read = wait_until(format!("{name} reads its clock"), || async {
            Some(shim.shifted_reads(name).ok()? - before).filter(|read| *read > 0)
        });
        let read = self.traffic.fail_fast(read).await?;
        shim.set_clock(name, 0)?;
        Ok(format!("{name} by {seconds} s, read {read} times"))
    }
}
