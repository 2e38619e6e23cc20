//! A few simulation seeds. `tests/e2e` runs more.

use std::process::Command;

use anyhow::{Result, ensure};
use bazaar_harness::{command::run, process::binary, refusal::check_reason};

/// Runs a seed, whose summary must count each of `noticed`. A fault that no process runs into tests nothing.
fn simulate(seed: &str, faults: &str, noticed: &[&str]) -> Result<()> {
    let arguments = ["--first", seed, "--seeds", "1", "--jobs", "1", "--faults", faults];
    let output = Command::new(binary("bazaar-sim")).args(arguments).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    for what in noticed {
        ensure!(text.contains(what) && !text.contains(&format!(" 0 {what}")), "no {what}: {text}");
    }
    Ok(())
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with the GNU C library")]
fn all_rules_hold_when_the_power_fails() -> Result<()> {
    simulate("1", "power-loss,slow-disk", &["crashes in the history"])
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with the GNU C library")]
fn all_rules_hold_when_processes_are_cut_off_paused_and_killed() -> Result<()> {
    // This seed also checks how long a failover takes.
    simulate("5", "partition,pause,kill", &["crashes in the history"])
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with the GNU C library")]
fn all_rules_hold_when_disks_are_corrupt_or_replaced() -> Result<()> {
    simulate("3", "corrupt-state,corrupt-log,new-machine", &["repairs"])
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with the GNU C library")]
fn all_rules_hold_when_disks_fail_for_a_while() -> Result<()> {
    let noticed = ["failed reads", "failed writes", "exits after disk errors", "checks after disk faults"];
    simulate("1", "failing-reads,slow-reads,failing-writes,failing-call", &noticed)
}

#[test]
fn a_driver_outside_the_simulation_refuses_to_start() -> Result<()> {
    let mut driver = Command::new(binary("bazaar-sim"));
    driver.args(["--drive", "{}"]);
    check_reason(&run(driver)?.err, "the driver is not simulated")
}
