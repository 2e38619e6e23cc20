//! Wall clocks that jump. Leases and elections must not notice, since they use the monotonic clock.

use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use super::Chaos;
use crate::wait_until;

const JUMPS_S: [i64; 4] = [-3_600, -30, 30, 31_536_000];
const JUMPED_FOR: Duration = Duration::from_secs(2);

impl Chaos {
    pub(super) async fn jump_clock(&mut self) -> Result<String> {
        let (name, seconds) = (self.pick_process().await?, self.pick(&JUMPS_S));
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
