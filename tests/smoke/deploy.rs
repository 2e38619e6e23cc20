//! Checks of the deployment files.

use std::fs;

use anyhow::{Context, Result, ensure};
use bazaar_harness::project;
use bazaar_protocol::config::ClusterConfig;

fn read(path: &str) -> Result<String> {
    fs::read_to_string(project().join(path)).with_context(|| format!("cannot read {path}"))
}

#[test]
fn systemd_restarts_failed_services_without_a_limit() -> Result<()> {
    for unit in ["bazaar-catalog", "bazaar-frontend", "bazaar-order-raft@"] {
        let text = read(&format!("deploy/systemd/{unit}.service"))?;
        let says = |wanted: &str| text.lines().any(|line| line == wanted);
        ensure!(
            says("Restart=on-failure") && says("StartLimitIntervalSec=0"),
            "{unit} does not restart without a limit"
        );
    }
    Ok(())
}

#[test]
fn kubernetes_files_have_three_replicas_and_the_default_stocks() -> Result<()> {
    let config = ClusterConfig::parse(&read("deploy/kubernetes/cluster.toml")?)?;
    for replica in &config.replicas {
        ensure!(replica.peers.host() == format!("order-{}", replica.id), "{}", replica.peers);
    }
    ensure!(config.replicas.len() == 3);
    ensure!(
        read("deploy/kubernetes/stocks.toml")? == read("config/stocks.toml")?,
        "deploy/kubernetes/stocks.toml differs from config/stocks.toml"
    );
    Ok(())
}

#[test]
fn kubernetes_addresses_are_services_that_outlast_their_pods() -> Result<()> {
    let config = ClusterConfig::parse(&read("deploy/kubernetes/cluster.toml")?)?;
    let services = read("deploy/kubernetes/services.yaml")?;
    let replicas = config.replicas.iter().flat_map(|replica| [&replica.service, &replica.peers, &replica.admin]);
    for address in replicas.chain([&config.catalog.service]) {
        let service = services.split("---").find(|service| service.contains(&format!("  name: {}\n", address.host())));
        let service = service.with_context(|| format!("{address} is not a service"))?;
        ensure!(service.contains(&format!("port: {} ", address.port())), "the service lacks the port of {address}");
        ensure!(!service.contains("clusterIP: None"), "{address} would change its IP address with every new pod");
    }
    Ok(())
}

#[test]
fn kubernetes_lets_others_in_only_with_tls_and_tokens_which_are_the_default() -> Result<()> {
    ensure!(read("deploy/kubernetes/kustomization.yaml")?.contains("\ncomponents: [secure]\n"));
    let policies = read("deploy/kubernetes/network.yaml")?;
    // A rule without 'from' allows all sources.
    for opening in ["namespaceSelector", "ipBlock", "- ports:"] {
        ensure!(!policies.contains(opening), "move the rule with '{opening}' to secure/network.yaml");
    }
    Ok(())
}

#[test]
fn keys_and_tokens_are_excluded_from_the_image_and_the_repository() -> Result<()> {
    for (file, of_any_directory) in [(".gitignore", ""), (".dockerignore", "**/")] {
        let text = read(file)?;
        let secrets = ["*.key", "tokens.toml"].map(|secret| format!("{of_any_directory}{secret}"));
        for secret in secrets.iter().map(String::as_str).chain(["/certs", "/config/certs"]) {
            ensure!(text.lines().any(|line| line == secret), "{file} does not exclude {secret}");
        }
    }
    let dockerfile = read("Dockerfile")?;
    let directories = dockerfile.lines().filter(|line| line.starts_with("COPY config/"));
    for line in directories {
        let sources = line.split_whitespace().skip(1).take_while(|word| word.starts_with("config/"));
        ensure!(
            sources.into_iter().all(|source| source.ends_with(".toml")),
            "'{line}' copies more than configuration files"
        );
    }
    Ok(())
}

#[test]
fn every_unit_with_a_data_directory_checks_its_disk() -> Result<()> {
    for (unit, name) in [("catalog", "catalog"), ("order-raft@", "replica-%i"), ("backup", "backups")] {
        let text = read(&format!("deploy/systemd/bazaar-{unit}.service"))?;
        for line in [format!("StateDirectory=bazaar/{name}"), format!("/check-disk {name}")] {
            ensure!(text.lines().any(|found| found.ends_with(&line)), "bazaar-{unit} lacks '{line}'");
        }
    }
    Ok(())
}

#[test]
fn a_successful_backup_resets_the_start_limit_of_its_unit() -> Result<()> {
    let text = read("deploy/systemd/bazaar-backup.service")?;
    ensure!(
        text.lines().any(|line| line.starts_with("ExecStartPost=") && line.ends_with("+systemctl reset-failed %n"))
    );
    Ok(())
}
