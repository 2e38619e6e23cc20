//! The shim simulates power failures, failing and slow fsyncs, and clock jumps correctly.

use std::{
    fs,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Name,
    faults::shim::{Lost, Shim},
};
use rand::{SeedableRng, rngs::StdRng};
use tempfile::TempDir;

const NAME: Name = Name::Replica(1);
const SEED: u64 = 7;
const SLOW_BY_MS: u64 = 20;
const FILES: usize = 3;

/// A data directory, and the shim for processes that use it.
struct Fixture {
    directory: TempDir,
    shim: Shim,
}

impl Fixture {
    fn start() -> Result<Self> {
        let directory = TempDir::new()?;
        let shim = Shim::install(directory.path())?;
        let fixture = Self { directory, shim };
        fs::create_dir(fixture.data())?;
        Ok(fixture)
    }

    fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// Runs a shell command with the shim in the data directory. Returns whether it succeeded, and its output.
    fn run(&self, command: &str) -> Result<(bool, String)> {
        let mut env = Command::new("env");
        env.args(self.shim.variables(NAME, &self.data())?).args(["sh", "-c", command]).current_dir(self.data());
        let output = env.output()?;
        Ok((output.status.success(), String::from_utf8(output.stdout)?.trim().to_owned()))
    }

    /// Appends a kilobyte to a file and optionally fsyncs it.
    fn append(&self, file: &str, synced: bool) -> Result<bool> {
        let sync = if synced { "conv=notrunc,fsync" } else { "conv=notrunc" };
        Ok(self.run(&format!("dd if=/dev/zero of={file} bs=1k count=1 oflag=append status=none {sync}"))?.0)
    }

    fn cut_power(&self) -> Result<Lost> {
        self.shim.cut_power(NAME, &self.data(), false, &mut StdRng::seed_from_u64(SEED))
    }

    fn cut_power_with_names(&self) -> Result<Lost> {
        self.shim.cut_power(NAME, &self.data(), true, &mut StdRng::seed_from_u64(SEED))
    }

    fn length(&self, file: &str) -> Result<u64> {
        Ok(fs::metadata(self.data().join(file)).context("the file does not exist")?.len())
    }
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
fn a_power_cut_removes_unsynced_data() -> Result<()> {
    let fixture = Fixture::start()?;
    ensure!(fixture.append("log", true)? && fixture.append("log", false)? && fixture.append("other", false)?);
    let lost = fixture.cut_power()?;
    let left = (fixture.length("log")?, fixture.length("other")?);
    ensure!((1_024..=2_048).contains(&left.0) && left.1 <= 1_024, "{left:?}");
    ensure!(lost.bytes == 3 * 1_024 - left.0 - left.1 && lost.bytes > 0, "{lost:?}, {left:?}");
    // The remaining data counts as synced.
    ensure!(fixture.cut_power()? == Lost::default());
    ensure!((fixture.length("log")?, fixture.length("other")?) == left);
    Ok(())
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
fn a_power_cut_undoes_some_unsynced_overwrites_of_a_write_ahead_file() -> Result<()> {
    let fixture = Fixture::start()?;
    fs::create_dir(fixture.data().join("raft"))?;
    let file = fixture.data().join("raft/1.log");
    fs::write(&file, [0xff; 20_000])?;
    let overwrite = "dd if=/dev/zero of=raft/1.log status=none conv=notrunc";
    ensure!(fixture.run(&format!("{overwrite},fsync bs=1000 count=1 && {overwrite} bs=19000 count=1"))?.0);
    let lost = fixture.cut_power()?;
    let bytes = fs::read(file)?;
    let undone = bytes[..19_000].iter().filter(|byte| **byte == 0xff).count() as u64;
    ensure!(bytes.len() == 20_000 && bytes[..1_000] == [0; 1_000], "synced bytes were lost");
    ensure!(lost.bytes == undone && (1..18_000).contains(&undone), "{lost:?}");
    Ok(())
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
fn a_power_cut_keeps_synced_data() -> Result<()> {
    let fixture = Fixture::start()?;
    ensure!(fixture.append("log", true)? && fixture.append("log", true)?);
    ensure!(fixture.cut_power()? == Lost::default() && fixture.length("log")? == 2_048);
    Ok(())
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
fn a_power_cut_can_remove_unsynced_names() -> Result<()> {
    let fixture = Fixture::start()?;
    ensure!(fixture.append("log", true)? && fixture.append("renamed", true)? && fixture.run("sync .")?.0);
    ensure!(fixture.append("other", true)? && fixture.run("mkdir directory && mv renamed directory.new")?.0);
    ensure!(fixture.append("directory/file", true)? && fixture.run("sync directory")?.0);
    let lost = fixture.cut_power_with_names()?;
    ensure!(lost == Lost { names: 3, ..Lost::default() }, "{lost:?}");
    ensure!(fixture.run("echo *")?.1 == "log renamed", "{:?}", fixture.run("ls -R")?);
    // The remaining names count as synced.
    ensure!(fixture.cut_power_with_names()? == Lost::default());
    Ok(())
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
fn a_power_cut_keeps_synced_names() -> Result<()> {
    let fixture = Fixture::start()?;
    ensure!(fixture.run("mkdir directory")?.0 && fixture.append("directory/file", true)?);
    ensure!(fixture.run("sync directory . && echo more > directory/file && sync directory/file")?.0);
    ensure!(fixture.cut_power_with_names()? == Lost::default() && fixture.length("directory/file")? == 5);
    Ok(())
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
fn data_of_a_failed_sync_stays_unsynced() -> Result<()> {
    let fixture = Fixture::start()?;
    ensure!(fixture.append("log", true)?);
    fixture.shim.fail_syncs(NAME, true)?;
    ensure!(!fixture.append("log", true)?);
    fixture.shim.fail_syncs(NAME, false)?;
    ensure!(fixture.append("log", true)? && fixture.append("other", true)?);
    let lost = fixture.cut_power()?;
    ensure!(lost.files == 1 && fixture.length("other")? == 1_024, "{lost:?}");
    ensure!((1_024..3_072).contains(&fixture.length("log")?), "{lost:?}");
    Ok(())
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
fn syncs_can_fail_or_be_delayed() -> Result<()> {
    let fixture = Fixture::start()?;
    ensure!(fixture.append("log", true)?);
    fixture.shim.fail_syncs(NAME, true)?;
    ensure!(!fixture.append("log", true)? && fixture.append("log", false)?);
    fixture.shim.fail_syncs(NAME, false)?;
    ensure!(fixture.append("log", true)? && fixture.shim.slow_sync_count(NAME)? == 0);
    let began = Instant::now();
    fixture.shim.slow_syncs(NAME, Some(SLOW_BY_MS))?;
    ensure!(fixture.append("log", true)? && fixture.shim.slow_sync_count(NAME)? == 1);
    ensure!(began.elapsed() >= Duration::from_millis(SLOW_BY_MS));
    Ok(())
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
fn a_new_file_is_not_mistaken_for_a_removed_one() -> Result<()> {
    let fixture = Fixture::start()?;
    // Most file systems reuse the inode.
    for _ in 0..FILES {
        ensure!(fixture.append("log", true)?);
        fs::remove_file(fixture.data().join("log"))?;
    }
    ensure!(fixture.append("log", false)?);
    let lost = fixture.cut_power()?;
    ensure!(lost.bytes == 1_024 - fixture.length("log")? && lost.files == 1, "{lost:?}");
    Ok(())
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with glibc")]
fn the_wall_clock_jumps() -> Result<()> {
    let fixture = Fixture::start()?;
    let year = || fixture.run("date -u +%Y")?.1.parse::<i64>().context("'date' printed no year");
    let now = year()?;
    fixture.shim.set_clock(NAME, 10 * 366 * 86_400)?;
    let later = year()?;
    ensure!(
        later >= now + 10 && fixture.shim.shifted_reads(NAME)? > 0,
        "expected at least ten years between {now} and {later}"
    );
    fixture.shim.set_clock(NAME, 0)?;
    ensure!(year()? < later);
    Ok(())
}
