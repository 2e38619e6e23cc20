//! A few simulation seeds. `tests/e2e` runs more.

use std::process::Command;

use anyhow::{Result, ensure};
use bazaar_harness::{command::run, process::binary, refusal::check_reason};

fn simulate(seed: &str, faults: &str) -> Result<()> {
    let arguments = ["--first", seed, "--seeds", "1", "--jobs", "1", "--faults", faults];
    let output = Command::new(binary("bazaar-sim")).args(arguments).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with the GNU C library")]
fn all_rules_hold_when_the_power_fails() -> Result<()> {
    simulate("1", "power-loss,slow-disk")
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with the GNU C library")]
fn all_rules_hold_when_processes_are_cut_off_paused_and_killed() -> Result<()> {
    // This seed also checks how long a failover takes.
    simulate("5", "partition,pause,kill")
}

#[test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs Linux with the GNU C library")]
fn all_rules_hold_when_disks_are_corrupt_or_replaced() -> Result<()> {
    simulate("3", "corrupt-state,corrupt-log,new-machine")
}

#[test]
fn a_driver_outside_the_simulation_refuses_to_start() -> Result<()> {
    let mut driver = Command::new(binary("bazaar-sim"));
    driver.args(["--drive", "{}"]);
    check_reason(&run(driver)?.err, "the driver is not simulated")
}
