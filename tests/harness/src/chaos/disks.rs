//! Disks that are full, slow or failing, power failures, and corrupt, old or deleted data.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use rand::RngExt;
use tokio::time::sleep;

use super::{Chaos, Check, SMALL_DISK_REPLICA, expect_recovery, happened};
use crate::{
    Name,
    faults::{
        disk::{copy_directory, empty_directory, files, is_write_ahead, used_length},
        shim::Lost,
    },
    wait::{POLL_INTERVAL, WAIT_MAX},
    wait_until,
};

/// How long a replica runs with a full disk.
const FULL_FOR: Duration = Duration::from_secs(2);
/// Logged when a replica detects a full disk, and when a write fails because of one.
const DISK_WARNING: &str = "are free on the disk";
const NO_SPACE: &str = "No space left on device";
const REPAIRED: &str = "repaired itself";
/// How long a disk is slow, and the delays of each sync.
const SLOW_FOR: Duration = Duration::from_secs(2);
const SLOW_BY_MS: [u64; 3] = [5, 40, 250];
/// The same for all disks, just before a power failure.
const SLOW_BEFORE_CUT: Duration = Duration::from_secs(1);
const SLOW_BEFORE_CUT_MS: u64 = 250;
/// How long all syncs fail just before a power failure, and how long they then succeed.
const FAILING_BEFORE_CUT: Duration = Duration::from_millis(300);

impl Chaos {
    pub(super) async fn fill_disk(&mut self) -> Result<String> {
        if self.rng.random_bool(0.5) {
            expect_recovery(&self.traffic, self.cluster.transfer(SMALL_DISK_REPLICA)).await?;
        }
        let leads = self.leader().await? == SMALL_DISK_REPLICA;
        let ballast = self.small_disk.as_ref().context("no replica has a small disk")?.fill()?;
        let name = Name::Replica(SMALL_DISK_REPLICA);
        sleep(FULL_FOR).await;
        // Usually it warns and uses its reserve. But a write can fail before it checks the free space.
        let noticed = wait_until(format!("{name} notices that its disk is full"), || async {
            let output = self.cluster.process(name).ok()?.output();
            (output.contains(DISK_WARNING) || output.contains(NO_SPACE)).then_some(())
        });
        self.traffic.fail_fast(noticed).await?;
        let has_warned = self.cluster.process(name)?.output().contains(DISK_WARNING);
        if !has_warned || self.cluster.has_exited(name)? {
            let words = self.exit_error(SMALL_DISK_REPLICA).await?;
            happened(words.contains(NO_SPACE), || words.clone())?;
            drop(ballast);
            self.launch(name)?;
        }
        Ok(format!("replica {SMALL_DISK_REPLICA} as {}", if leads { "leader" } else { "follower" }))
    }

    pub(super) async fn fail_syncs(&mut self) -> Result<String> {
        let id = self.pick_replica().await?;
        self.cluster.shim()?.fail_syncs(Name::Replica(id), true)?;
        let words = self.exit_error(id).await.context(Check::FailedSync)?;
        happened(words.contains("check the disk"), || words.clone())?;
        self.cluster.shim()?.fail_syncs(Name::Replica(id), false)?;
        self.launch(Name::Replica(id))?;
        Ok(format!("replica {id}"))
    }

    /// Waits until a replica exits; returns its last error message.
    async fn exit_error(&mut self, id: u64) -> Result<String> {
        let ended = self.cluster.wait_exit(Name::Replica(id));
        let (code, mut errors) = self.traffic.fail_fast(ended).await?;
        let last = errors
            .pop()
            .with_context(|| format!("replica {id} exited with code {code} but without an error message"))?;
        ensure!(code != 0, "replica {id} exited with code 0 after the error: {last}");
        Ok(last)
    }

    pub(super) async fn slow_syncs(&mut self) -> Result<String> {
        let name = Name::Replica(self.pick_replica().await?);
        let delay_ms = self.pick(&SLOW_BY_MS);
        // Read now, since a power failure resets the count.
        let before = self.cluster.shim()?.slow_sync_count(name)?;
        self.cluster.shim()?.slow_syncs(name, Some(delay_ms))?;
        self.sustain(SLOW_FOR).await?;
        let syncs = wait_until(format!("{name} syncs"), || async {
            Some(self.cluster.shim().ok()?.slow_sync_count(name).ok()? - before).filter(|syncs| *syncs > 0)
        });
        let syncs = self.traffic.fail_fast(syncs).await?;
        self.cluster.shim()?.slow_syncs(name, None)?;
        Ok(format!("{name}, {syncs} syncs by {delay_ms} ms"))
    }

    pub(super) async fn cut_one_power(&mut self) -> Result<String> {
        // Frontends have no disk.
        let name = if self.rng.random_ratio(1, 4) { Name::Catalog } else { Name::Replica(self.pick_replica().await?) };
        self.cluster.kill(name);
        let lost = self.cut_power(name)?;
        self.launch(name)?;
        Ok(format!("{name}, lost {lost}"))
    }

    pub(super) async fn cut_all_power(&mut self) -> Result<String> {
        // Frontends have no disk.
        let names: Vec<Name> = self.cluster.names().filter(|name| !matches!(name, Name::Frontend(_))).collect();
        let before = self.disturb_disks(&names).await?;
        self.cluster.kill_all()?;
        names.iter().try_for_each(|name| self.cluster.shim()?.slow_syncs(*name, None))?;
        let mut all = Lost::default();
        for name in names {
            all += self.cut_power(name)?;
        }
        // Replicas fsync applied state only periodically.
        happened(all.bytes > 0, || "everything was synced".into())?;
        self.start_all()?;
        Ok(format!("lost {all}{before}"))
    }

    /// Leaves the disks alone, delays their syncs, or makes them fail for a while. Returns a text for the report.
    async fn disturb_disks(&mut self, names: &[Name]) -> Result<&'static str> {
        let shim = self.cluster.shim()?;
        let (description, time) = match self.rng.random_range(0..3) {
            0 => return Ok(""),
            1 => {
                names.iter().try_for_each(|name| shim.slow_syncs(*name, Some(SLOW_BEFORE_CUT_MS)))?;
                (" after slow syncs", SLOW_BEFORE_CUT)
            }
            _ => {
                names.iter().try_for_each(|name| shim.fail_syncs(*name, true))?;
                sleep(FAILING_BEFORE_CUT).await;
                names.iter().try_for_each(|name| shim.fail_syncs(*name, false))?;
                // A process that ignored the failure keeps running.
                (" after failed syncs", FAILING_BEFORE_CUT)
            }
        };
        sleep(time).await;
        Ok(description)
    }

    fn cut_power(&mut self, name: Name) -> Result<Lost> {
        let with_names = self.rng.random_bool(0.5);
        self.cluster.shim()?.cut_power(name, &self.cluster.data(name), with_names, &mut self.rng)
    }

    pub(super) async fn flip_bit(&mut self) -> Result<String> {
        let id = self.pick_follower().await?;
        let name = Name::Replica(id);
        let acknowledged = self.acknowledged_records(name).await?;
        self.cluster.kill(name);
        let mut files = files(&self.cluster.data(name))?;
        // RocksDB may have moved on to another file, and then no longer needs that one.
        let newest = files.iter().rfind(|file| is_write_ahead(file));
        let in_log = acknowledged.filter(|(file, _)| Some(file) == newest && self.rng.random_ratio(1, 3));
        let must_be_noticed = in_log.is_some();
        let (file, length) = match in_log {
            Some(records) => records,
            None => {
                files.retain(|file| !is_write_ahead(file) && file.metadata().is_ok_and(|file| file.len() > 0));
                let file = self.pick(&files);
                let length = file.metadata()?.len();
                (file, length)
            }
        };
        let place = self.rng.random_range(0..length);
        let bit = self.rng.random_range(0..8);
        flip(&file, place, 1 << bit)?;
        self.cluster.launch(name)?;
        let is_ready = self.becomes_ready(name).await?;
        ensure!(is_ready, Check::Exits.failed(format!("{name} did not repair {}", file.display())));
        let after = self.check_repair(id).await?;
        happened(after == REPAIRED || !must_be_noticed, || format!("byte {place} of {} was unused", file.display()))?;
        // Corruption in an unused file may remain, and the next fault must not add to it.
        self.replace(id).await?;
        let file = file.strip_prefix(self.cluster.directory())?.display().to_string();
        Ok(format!("bit {bit} of byte {place} in {file}: {after}"))
    }

    /// The newest write-ahead file of a running replica, and a length within which the replica must notice any damage.
    /// Padding follows the records, and the last records may count as torn. `None` if RocksDB switches files meanwhile.
    async fn acknowledged_records(&self, name: Name) -> Result<Option<(PathBuf, u64)>> {
        let newest = || {
            let file =
                files(&self.cluster.data(name).join("raft")).ok()?.into_iter().rfind(|file| is_write_ahead(file))?;
            Some((used_length(&file).ok().filter(|length| *length > 0)?, file))
        };
        let mut seen = Vec::new();
        // The replica writes its next records only after it has synced the previous ones, and has marked them so. One
        // write can be seen in two parts, so this waits for several.
        for _ in 0..6 {
            let grown = wait_until("the log grows", || async { newest().filter(|now| seen.last() != Some(now)) });
            let grown = self.traffic.fail_fast(grown).await?;
            seen.push(grown);
        }
        let (length, file) = seen.remove(0);
        Ok(seen.iter().all(|(_, later)| *later == file).then_some((file, length)))
    }

    /// Checks that a replica becomes a spare again without an operator. Returns a text for the report.
    async fn check_repair(&mut self, id: u64) -> Result<&'static str> {
        expect_recovery(&self.traffic, self.cluster.wait_scrubbed(id)).await?;
        expect_recovery(&self.traffic, self.cluster.wait_status("can lose")).await?;
        self.check_recovery_time().await?;
        self.check_spare().await?;
        self.wait_started().await?;
        let copy = self.cluster.data(Name::Replica(id)).join("corrupt-1");
        if !copy.exists() {
            return Ok("needed no repair");
        }
        fs::remove_dir_all(copy)?;
        Ok(REPAIRED)
    }

    /// Returns true when a replica is ready, and false when it has exited with an error.
    async fn becomes_ready(&mut self, name: Name) -> Result<bool> {
        let ready = format!("{}/readyz", self.cluster.url_of(name));
        let deadline = Instant::now() + WAIT_MAX;
        while Instant::now() < deadline {
            self.traffic.fail_fast(async { Ok(()) }).await?;
            if self.has_failed(name).await? {
                return Ok(false);
            }
            if self.cluster.client().get(&ready).send().await.is_ok_and(|response| response.status().is_success()) {
                return Ok(true);
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!("{name} neither became ready nor exited")
    }

    /// Whether a replica has exited. It must have an error message and a non-zero exit code.
    async fn has_failed(&mut self, name: Name) -> Result<bool> {
        if !self.cluster.has_exited(name)? {
            return Ok(false);
        }
        let (code, errors) = self.cluster.wait_exit(name).await?;
        ensure!(code != 0 && !errors.is_empty(), "{name} exited with code {code} and {} error messages", errors.len());
        Ok(true)
    }

    pub(super) async fn wipe(&mut self) -> Result<String> {
        let id = self.pick_replica().await?;
        self.replace(id).await?;
        Ok(format!("replica {id}"))
    }

    /// Deletes a replica's data directory, checks that the cluster recovers without it, and adds it again.
    async fn replace(&mut self, id: u64) -> Result<()> {
        self.cluster.wipe(id)?;
        self.check_recovery_time().await?;
        expect_recovery(&self.traffic, self.cluster.add_replacement(id)).await
    }

    pub(super) async fn restore_old_directory(&mut self) -> Result<String> {
        let id = self.pick_follower().await?;
        let name = Name::Replica(id);
        let data = self.cluster.data(Name::Replica(id));
        let old = data.with_extension("old");
        self.cluster.kill(name);
        copy_directory(&data, &old)?;
        if self.rng.random_bool(0.5) {
            self.replace(id).await?;
        } else {
            expect_recovery(&self.traffic, self.cluster.restart(name)).await?;
        }
        self.traffic.wait_trades().await?;
        self.cluster.kill(name);
        empty_directory(&data)?;
        copy_directory(&old.join("."), &data)?;
        fs::remove_dir_all(old)?;
        self.cluster.launch(name)?;
        Ok(format!("replica {id} {}", self.check_repair(id).await?))
    }
}

fn flip(file: &Path, place: u64, mask: u8) -> Result<()> {
    let file = File::options().read(true).write(true).open(file)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, place)?;
    Ok(file.write_all_at(&[byte[0] ^ mask], place)?)
}
