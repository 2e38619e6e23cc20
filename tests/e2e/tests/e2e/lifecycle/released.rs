//! This version reads the files of every release. `scripts/freeze` has written them to `tests/released`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use bazaar_tests::{
    process::{binary, program},
    project,
};

use crate::commands::local_cluster::run;

#[test]
fn the_data_directories_and_backups_of_all_releases_can_be_used() -> Result<()> {
    if program("jq").is_none() {
        println!("skipped: jq is not installed");
        return Ok(());
    }
    let mut check = Command::new(project().join("scripts/freeze"));
    check.arg("--check").arg(binary("bazaar").parent().context("the program is in no folder")?);
    let done = run(check)?;
    ensure!(done.status.success() && done.out.contains("0.1.0: ok"), "{}{}", done.out, done.err);
    Ok(())
}
