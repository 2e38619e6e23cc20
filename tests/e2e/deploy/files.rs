//! Checks `compose.yaml`. The other deployment file checks need no YAML parser and are in `tests/smoke`.

use std::{collections::BTreeSet, fs, process::Command};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{command::run, project};
use bazaar_protocol::config::ClusterConfig;

use super::compose::Compose;

#[test]
fn only_the_frontend_is_published_and_only_on_this_machine() -> Result<()> {
    let compose = Compose::load()?;
    for (name, service) in &compose.services {
        ensure!((name == "frontend") != service.ports.is_empty(), "{name} publishes {:?}", service.ports);
        ensure!(service.ports.iter().all(|port| port.starts_with("127.0.0.1:")), "{name}: {:?}", service.ports);
    }
    Ok(())
}

#[test]
fn services_have_health_checks_and_separate_data_directories() -> Result<()> {
    let compose = Compose::load()?;
    let mut directories = BTreeSet::new();
    for (name, service) in &compose.services {
        ensure!(
            (compose.is_one_shot(name) || service.profiles == ["tools"]) != service.healthcheck.is_some(),
            "{name}: every service needs a health check, except those that run once"
        );
        let own = service.volumes.iter().filter(|volume| volume.contains(":/var/lib/bazaar"));
        for directory in own {
            ensure!(
                directories.insert(directory.clone()),
                "{name} shares the directory {directory} with another service"
            );
        }
    }
    ensure!(directories.len() == 4, "expected directories for three replicas and the catalog, got {directories:?}");
    Ok(())
}

/// The engine would create a missing directory as root, and the container user may be unable to read a file.
#[test]
fn no_service_mounts_a_path_of_this_machine() -> Result<()> {
    for (name, service) in &Compose::load()?.services {
        for (source, _) in service.volumes.iter().filter_map(|volume| volume.split_once(':')) {
            ensure!(!source.contains(['/', '.', '~']), "{name} mounts {source}");
        }
    }
    Ok(())
}

#[test]
fn configured_addresses_are_services_of_compose() -> Result<()> {
    let compose = Compose::load()?;
    let config = ClusterConfig::parse(&fs::read_to_string(project().join("deploy/compose/cluster.toml"))?)?;
    let replicas = config.replicas.iter().flat_map(|replica| [&replica.service, &replica.peers, &replica.admin]);
    for address in replicas.chain([&config.catalog.service]) {
        ensure!(compose.services.contains_key(address.host()), "{address} is not a service");
    }
    for replica in &config.replicas {
        let service = &compose.services[replica.service.host()];
        ensure!(
            service.environment["BAZAAR_ORDER_ID"] == replica.id.to_string(),
            "BAZAAR_ORDER_ID of replica {} is wrong",
            replica.id
        );
    }
    Ok(())
}

#[test]
fn the_image_contains_all_programs_of_compose() -> Result<()> {
    // The image installs the Debian package, which contains the binaries that the scripts build.
    let scripts = fs::read_to_string(project().join("scripts/lib.sh"))?;
    let packed = scripts.lines().find_map(|line| line.strip_prefix("programs=(")?.strip_suffix(')'));
    let packed = packed.context("scripts/lib.sh has no list of programs")?;
    let compose = Compose::load()?;
    let programs: BTreeSet<&str> =
        compose.services.values().filter_map(|service| Some(service.command.first()?.as_str())).collect();
    for program in programs.into_iter().filter(|program| program.starts_with("bazaar")) {
        ensure!(packed.split(' ').any(|word| word == program), "the image has no {program}");
    }
    Ok(())
}

/// The Dockerfile runs scripts from the clone, and Git for Windows converts line endings by default.
#[test]
fn a_clone_with_the_settings_of_windows_has_scripts_that_start() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let commands = r#"git init --quiet . && cp -r "$1/.gitattributes" "$1/scripts" . && git add . &&
        git -c core.autocrlf=true checkout-index --all --prefix=clone/ && clone/scripts/build/package --help"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", commands, "sh"]).arg(project()).current_dir(&directory);
    let done = run(shell)?;
    ensure!(done.status.success() && done.out.starts_with("usage:"), "{done:?}");
    Ok(())
}
