//! Processes that are killed, stopped or suspended.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use tokio::time::sleep;

use super::{Chaos, Check, happened};
use crate::{Name, wait_until};

/// Pauses shorter and longer than a lease.
const PAUSES_MS: [u64; 4] = [50, 300, 800, 1_500];
/// One in this many suspensions is long.
const LONG_ONE_IN: u32 = 8;
const LONG_MS: [u64; 3] = [5_000, 15_000, 30_000];
/// In `/proc/PID/stat`.
const SUSPENDED: char = 'T';

impl Chaos {
    fn pause(&mut self) -> Duration {
        Duration::from_millis(self.pick(&PAUSES_MS))
    }

    pub(super) async fn kill(&mut self) -> Result<String> {
        let victim = self.pick_process().await?;
        let pause = self.pause();
        let process = self.cluster.process(victim)?.id();
        self.cluster.kill(victim);
        happened(!Path::new(&format!("/proc/{process}")).exists(), || format!("process {process} still exists"))?;
        sleep(pause).await;
        self.launch(victim)?;
        Ok(format!("{victim} for {pause:?}"))
    }

    pub(super) async fn stop(&mut self) -> Result<String> {
        let victim = self.pick_process().await?;
        let pause = self.pause();
        self.terminate(&[victim]).await?;
        sleep(pause).await;
        self.launch(victim)?;
        Ok(format!("{victim} for {pause:?}"))
    }

    /// Sends SIGTERM to processes and waits until all have exited with code 0.
    async fn terminate(&mut self, names: &[Name]) -> Result<()> {
        names.iter().try_for_each(|name| self.cluster.signal(*name, "TERM"))?;
        for name in names {
            let ended = self.traffic.fail_fast(self.cluster.wait_exit(*name)).await;
            let (code, errors) = ended.context(Check::Exits)?;
            ensure!(
                code == 0,
                Check::Exits.failed(format!("{name} exited with code {code} after SIGTERM: {errors:?}"))
            );
        }
        Ok(())
    }

    pub(super) async fn kill_all(&mut self) -> Result<String> {
        self.cluster.kill_all()?;
        self.start_all()
    }

    pub(super) async fn stop_all(&mut self) -> Result<String> {
        let names: Vec<Name> = self.cluster.names().collect();
        self.terminate(&names).await?;
        self.start_all()
    }

    pub(super) fn start_all(&mut self) -> Result<String> {
        let names: Vec<Name> = self.cluster.names().collect();
        names.iter().try_for_each(|name| self.launch(*name))?;
        Ok(format!("{} processes", names.len()))
    }

    pub(super) async fn restart_one_by_one(&mut self) -> Result<String> {
        let names: Vec<Name> = self.cluster.names().collect();
        for name in &names {
            self.wait_started().await?;
            self.terminate(&[*name]).await?;
            self.launch(*name)?;
        }
        Ok(format!("{} processes", names.len()))
    }

    pub(super) async fn freeze(&mut self) -> Result<String> {
        let victim = self.pick_process().await?;
        let long = self.rng.random_ratio(1, LONG_ONE_IN);
        let pause = if long { Duration::from_millis(self.pick(&LONG_MS)) } else { self.pause() };
        self.cluster.signal(victim, "STOP")?;
        let process = self.cluster.process(victim)?.id();
        wait_until(format!("{victim} is suspended"), || async { (state(process)? == SUSPENDED).then_some(()) }).await?;
        sleep(pause).await;
        self.cluster.signal(victim, "CONT")?;
        Ok(format!("{victim} for {pause:?}"))
    }
}

fn state(process: u32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The name before it is in parentheses and may contain anything.
    stat.rsplit_once(')')?.1.trim_start().chars().next()
}
