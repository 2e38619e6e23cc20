//! This version reads the files of every release. `scripts/build/freeze` wrote them to `tests/released`.

use std::{net::TcpListener, process::Command};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    command::run,
    process::{binary, program},
    project, wait_until,
};

#[tokio::test]
#[cfg_attr(not(feature = "jq"), ignore = "needs jq")]
async fn the_data_directories_and_backups_of_all_releases_can_be_used() -> Result<()> {
    program("jq").context("jq not found (Debian: jq)")?;
    // The released files use fixed addresses on this host, so other checkouts must wait for this test to finish.
    let reserve = || async { TcpListener::bind("127.46.0.1:28079").ok() };
    let _reservation = wait_until("no other checkout runs this test", reserve).await?;
    let mut check = Command::new(project().join("scripts/build/freeze"));
    check.arg("--check").arg(binary("bazaar").parent().context("the program is in no directory")?);
    let done = run(check)?;
    let has_opened = |release| done.out.contains(&format!("{release}: ok"));
    ensure!(done.status.success() && ["74b9ef1c", "030ad915"].into_iter().all(has_opened), "{}{}", done.out, done.err);
    Ok(())
}
