//! Shared functions of the scripts, and `scripts/cluster`.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use bazaar_domain::config::ClusterConfig;
use bazaar_harness::project;
use tempfile::TempDir;

/// Runs shell commands after loading `scripts/lib.sh`; returns their output.
fn bash(lines: &str, arguments: &[&str], variables: &[(&str, &str)]) -> Result<String> {
    let library = project().join("scripts/lib.sh");
    let program = format!("set -euo pipefail; . '{}'; {lines}", library.display());
    let mut command = Command::new("bash");
    let output = command.args(["-c", &program, "bash"]).args(arguments).envs(variables.iter().copied()).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

#[test]
fn own_config_assigns_consecutive_ports_even_if_they_overlap_the_defaults() -> Result<()> {
    let folder = TempDir::new()?;
    let own = folder.path().join("a folder");
    let own_text = own.to_string_lossy();
    for first in [8081_u16, 8079, 16_010, 27_000] {
        bash("own_config \"$1\" \"$2\"", &[&own_text, &first.to_string()], &[])?;
        let config = ClusterConfig::parse(&fs::read_to_string(own.join("cluster.toml"))?)?;
        let frontend = &config.frontend;
        let mut ports = vec![frontend.public.port(), frontend.internal.port(), frontend.admin.port()];
        let others = config.replicas.iter().flat_map(|replica| [&replica.service, &replica.peers, &replica.admin]);
        ports.extend([&config.catalog.service].into_iter().chain(others).map(|address| address.port()));
        ensure!(ports == (first..).take(13).collect::<Vec<_>>(), "expected 13 ports from {first} on, got {ports:?}");
    }
    Ok(())
}

#[test]
fn forget_settings_removes_all_bazaar_variables() -> Result<()> {
    let settings = [("BAZAAR_URL", "http://example.com"), ("BAZAAR_TRADE_REPEAT", "9"), ("BAZAARS", "kept")];
    let left = bash("forget_settings; env | grep ^BAZAAR", &[], &settings)?;
    ensure!(left.lines().eq(["BAZAARS=kept"]), "{left}");
    Ok(())
}

#[test]
fn the_cluster_script_uses_the_checkouts_folders_and_keeps_the_working_directory() -> Result<()> {
    let target = TempDir::new()?;
    // A stand-in for the program that prints how it was called.
    let lines = r#"
        forget_settings
        mkdir "$1/release"
        printf '#!/bin/sh\necho "$PWD" "$BAZAAR_CONFIG" "$BAZAAR_CLUSTER_DATA" "$@"\n' >"$1/release/bazaar"
        chmod +x "$1/release/bazaar"
        cd "$1"
        CARGO_TARGET_DIR=$1 "$root/scripts/cluster" start --no-build --config own.toml
        CARGO_TARGET_DIR=$1 BAZAAR_CONFIG=other.toml "$root/scripts/cluster" kill leader
        echo "$root""#;
    let folder = target.path().canonicalize()?;
    let output = bash(lines, &[&folder.to_string_lossy()], &[])?;
    let folder = folder.display();
    let root = output.lines().last().unwrap_or_default();
    let started = format!("{folder} {root}/config/cluster.toml {root}/data cluster start --config own.toml");
    let killed = format!("{folder} other.toml {root}/data cluster kill leader");
    ensure!(output.lines().eq([started.as_str(), &killed, root]), "{output}");
    Ok(())
}
