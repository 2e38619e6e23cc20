//! The four binaries alone, as `cargo install` leaves them. `scripts/check/install` runs these tests with its result.

use std::{env, fs, process::Command};

use anyhow::{Result, ensure};
use bazaar_harness::{checkout::sections, command::run, process::binary, project};

/// Copies the binaries, and goes to an empty directory. It hides the configuration of an installed package.
const PREPARE: &str = r#"ip link set lo up
[ ! -d /etc/bazaar ] || mount -t tmpfs tmpfs /etc/bazaar
mkdir bin empty other; cp "$built"/bazaar{,-catalog,-frontend,-order-raft} bin; PATH=$PWD/bin:$PATH
echo fail-with-body >.curlrc
trap 'for place in empty other; do bazaar cluster stop --data ~/$place/data || :; done; kill $(jobs -p) || :' EXIT
refused() { if "${@:2}" 2>~/said; then return 1; fi; grep -- "$1" ~/said; }
cd empty"#;

/// Runs commands that must succeed, and returns their output. A network namespace keeps the default ports free.
fn shell(commands: &str) -> Result<String> {
    // Not in TMPDIR, which may be inside the checkout, where the binaries would find its configuration.
    let home = tempfile::tempdir_in("/var/tmp")?;
    let mut shell = Command::new("unshare");
    shell.args(["--net", "--mount", "bash", "-euxo", "pipefail", "-c", &format!("{PREPARE}\n{commands}")]);
    shell.current_dir(&home).env_clear().env("PATH", env::var("PATH")?).env("HOME", home.path());
    shell.env("built", binary("")).env("BAZAAR_TOUR_YES", "true");
    let done = run(shell)?;
    ensure!(done.status.success(), "a command failed:\n{}\n{}", done.out, done.err);
    Ok(done.out)
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn the_walk_of_the_readme_works_in_an_empty_directory() -> Result<()> {
    let text = fs::read_to_string(project().join("README.md"))?;
    // The tour has its own tests, and expects a stable leader, which the default timeouts cannot give on a busy machine.
    let is_part = |line: &&str| !["scripts/", "export PATH", "bazaar tour"].iter().any(|start| line.starts_with(start));
    let commands: String = sections(&text)?.into_iter().map(|(_, commands)| commands).collect();
    let commands = commands.lines().filter(is_part).collect::<Vec<_>>().join("\n");
    let output = shell(&format!("bazaar cluster start\n{commands}"))?;
    for shown in ["order 1: bought 3 GameStart at 15.99", "mismatches: 0", "\"state\":\"confirmed\""] {
        ensure!(output.contains(shown), "{shown} is missing in:\n{output}");
    }
    Ok(())
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn the_defaults_replace_no_file_and_a_refused_start_leaves_none() -> Result<()> {
    shell(
        r#"for command in 'bazaar cluster start' bazaar-catalog bazaar-frontend 'bazaar-order-raft --id 1'; do
          refused 'cannot read .*config/cluster.toml' $command --config config/cluster.toml
          refused 'cannot read .*config/cluster.toml' env BAZAAR_CONFIG=config/cluster.toml $command
        done
        for server in bazaar-catalog bazaar-frontend 'bazaar-order-raft --id 1'; do
          refused 'cannot read .*config/cluster.toml' $server --check
        done
        refused 'cannot read .*mine.toml' env BAZAAR_CATALOG_STOCKS=mine.toml bazaar cluster start
        [ -z "$(ls -A)" ]

        mkdir config; printf '[[stock]]\nname = "Mug"\nprice = 8\nquantity = 5\n' >config/stocks.toml
        bazaar cluster start 2>&1 | tee ~/said; bazaar buy Mug 1
        [ "$(grep '^created' ~/said)" = 'created config/cluster.toml with the defaults' ]
        cd ../other
        refused 'is already in use' bazaar cluster start
        refused 'is already in use' bazaar cluster start --secure
        refused 'cannot determine which cluster' bazaar buy Mug 1
        [ -z "$(ls -A)" ]

        cd ../empty; bazaar cluster stop; rm config/cluster.toml
        refused 'cannot read .*config/cluster.toml' bazaar cluster start"#,
    )
    .map(drop)
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn servers_that_are_started_by_hand_need_no_files_either() -> Result<()> {
    shell(
        r#"for command in 'bazaar-order-raft --id '{1,2,3} bazaar-catalog bazaar-frontend; do $command >>~/log 2>&1 & done
        timeout 60 sh -c 'until [ -e config/cluster.toml ]; do sleep 0.1; done'
        bazaar init --wait-s 60; bazaar ready --wait-s 60; bazaar buy GameStart 1"#,
    )
    .map(drop)
}
