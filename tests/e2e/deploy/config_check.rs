//! `bazaar config check` on the bundles of `bazaar setup`.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use bazaar_harness::{command::run, process::binary};
use tempfile::TempDir;

#[test]
fn config_check_skips_only_the_processes_of_other_machines() -> Result<()> {
    let directory = TempDir::new()?;
    let bazaar = |line: &str| {
        let mut command = Command::new(binary("bazaar"));
        command.args(line.split(' ')).current_dir(&directory);
        run(command)
    };
    let expect = |line: &str, code, part: &str| {
        let done = bazaar(line)?;
        ensure!(
            done.status.code() == Some(code) && [&done.out, &done.err].iter().any(|it| it.contains(part)),
            "{done:?}"
        );
        Ok(())
    };
    let check = |bundle| format!("config check --config {bundle}/cluster.toml");
    let skipped = |names| format!("not checked, because their certificates are not here: {names}\n");
    expect("setup 192.0.2.1 192.0.2.2 --dir two", 0, "")?;
    expect(&check("two/host-1"), 0, &skipped("replica-2"))?;
    expect(&check("two/host-2"), 0, &skipped("replica-1, catalog"))?;
    expect(&check("two/operator"), 0, &skipped("replica-1, replica-2, catalog, frontend"))?;
    expect(&(check("two/host-1") + " replica-2"), 1, "replica-2 cannot start: cannot read")?;
    let named = bazaar(&(check("two/host-1") + " replica-1"))?;
    ensure!(named.status.success() && !named.out.contains("not checked"), "{named:?}");

    // Without any certificate, or on the only machine, a missing one is a mistake.
    for name in ["frontend", "replica-2"] {
        fs::remove_file(directory.path().join(format!("two/host-2/certs/{name}.pem")))?;
    }
    expect(&check("two/host-2"), 1, "cannot start: cannot read")?;
    expect("setup 192.0.2.1 --dir one", 0, "")?;
    fs::remove_file(directory.path().join("one/host-1/certs/catalog.pem"))?;
    expect(&check("one/host-1"), 1, "catalog cannot start: cannot read")?;

    let tokens = directory.path().join("two/host-1/tokens.toml");
    fs::write(
        &tokens,
        fs::read_to_string(&tokens)? + "[[token]]\nname = 'till'\nhash = 'short'\nscopes = ['trade']\n",
    )?;
    expect(&check("two/host-1"), 1, "the servers start, but skip the invalid tokens")
}
