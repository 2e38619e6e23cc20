//! `bazaar config check`: validates the configuration by running each server with `--check`.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use bazaar_protocol::config::ClusterConfig;
use bazaar_runtime::security::auth::check_file;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::{
    api::{
        access::{config_of_servers, tls_of},
        operator::OperatorConfig,
    },
    context::Context,
    local_cluster::{Listener, Name, Server, processes},
    output::{Report, table},
};

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  bazaar config check")]
pub struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Check the configuration file and the environment, and show the address of every listener.
    #[command(
        after_help = "Examples:\n  bazaar config check\n  bazaar config check --config /etc/bazaar/cluster.toml\n  \
                            bazaar config check replica-2     check one process"
    )]
    Check {
        /// Processes to check, such as replica-2, catalog or frontend [default: all except those on other machines].
        names: Vec<Name>,
    },
}

/// The report of `bazaar config check`: the valid file, and the addresses on which the checked processes would listen.
#[derive(Debug, Serialize)]
struct ConfigReport {
    config: PathBuf,
    listeners: Vec<Listener>,
    /// The processes that were not checked, because they run on other machines.
    skipped: Vec<Name>,
}

impl Report for ConfigReport {
    fn to_text(&self, colour: bool) -> String {
        let mut listeners = table(&["PROCESS", "LISTENER", "ADDRESS"], colour);
        for Listener { process, name, address } in &self.listeners {
            listeners.add_row([&process.to_string(), name, &address.to_string()]);
        }
        let mut text = if self.listeners.is_empty() { String::new() } else { listeners.trim_fmt() + "\n\n" };
        if !self.skipped.is_empty() {
            let names: Vec<String> = self.skipped.iter().map(ToString::to_string).collect();
            text += &format!("not checked, because their certificates are not here: {}\n", names.join(", "));
        }
        format!("{text}{} is valid", self.config.display())
    }
}

/// Runs `bazaar config check`, and prints the address of every listener.
pub async fn run(context: &Context, args: ConfigArgs) -> Result<()> {
    let ConfigCommand::Check { mut names } = args.command;
    let config = context.cluster()?;
    // Read `operator.toml` only to validate it.
    OperatorConfig::beside(&context.config_path())?;
    let mut skipped = Vec::new();
    if names.is_empty() {
        skipped = on_other_machines(&config, &context.config_path());
        // Check all configured processes, with one frontend.
        names = processes(&config, 1);
        names.retain(|name| !skipped.contains(name));
    }
    let servers = Server::check_all(&names, &config, &context.config_path(), None).await?;
    if let Some(auth) = config_of_servers(&context.config_path()).and_then(|config| config.auth) {
        check_file(&auth).map_err(|error| anyhow!("{error:#}; the servers start, but skip the invalid tokens"))?;
    }
    let listeners = servers.into_iter().flat_map(|server| server.listeners).collect();
    context.printer.print(&ConfigReport { config: context.config_path(), listeners, skipped });
    Ok(())
}

/// Lists the processes that seem to run on other machines, because their certificates are not on this one. They cannot
/// be checked here.
fn on_other_machines(config: &ClusterConfig, file: &Path) -> Vec<Name> {
    let has_certificate = |process: &str| tls_of(file, process).is_none_or(|tls| Path::new(&tls.certificate).exists());
    let (here, elsewhere): (Vec<Name>, Vec<Name>) =
        processes(config, 1).into_iter().partition(|name| has_certificate(&name.to_string()));
    let is_one_machine = config.replicas.iter().all(|replica| replica.service.host() == config.catalog.service.host());
    // This is the operator's machine if it has the operator's certificate, but no server certificate.
    let is_operator = here.is_empty() && has_certificate("operator");
    // If all processes share one machine, or no certificate is found at all, a missing certificate is an error. Then
    // no process is skipped, so that the check reports it.
    if !is_operator && (is_one_machine || here.is_empty()) { Vec::new() } else { elsewhere }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_lists_the_listeners_and_what_was_not_checked() {
        let text = |listeners, skipped| {
            let text = ConfigReport { config: "c.toml".into(), listeners, skipped }.to_text(false);
            Vec::from_iter(text.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")))
        };
        let listener = Listener { process: Name::Catalog, name: "service".into(), address: "a:1".parse().unwrap() };
        assert_eq!(
            text(vec![listener], vec![]),
            ["PROCESS LISTENER ADDRESS", "catalog service a:1", "", "c.toml is valid"]
        );
        let skipped = "not checked, because their certificates are not here: replica-2, catalog";
        assert_eq!(text(vec![], vec![Name::Replica(2), Name::Catalog]), [skipped, "c.toml is valid"]);
    }

    #[test]
    fn the_operator_s_certificate_does_not_excuse_a_missing_one_on_the_only_machine() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        let text = "tls = { ca = 'ca.pem', certificate = '{process}.pem', key = '{process}.key' }
            catalog = { service = 'a:4' }
            replica = [{ id = 1, service = 'a:1', peers = 'a:2', admin = 'a:3' }]";
        std::fs::write(path("cluster.toml"), text).unwrap();
        let skipped_with = |certificate| {
            std::fs::write(path(certificate), "").unwrap();
            on_other_machines(&ClusterConfig::parse(text).unwrap(), &path("cluster.toml"))
        };
        assert_eq!(skipped_with("operator.pem"), [Name::Replica(1), Name::Catalog, Name::Frontend(1)]);
        assert_eq!(skipped_with("catalog.pem"), []);
    }
}
