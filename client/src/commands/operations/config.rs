//! `bazaar config`.

use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::{
    context::Context,
    local_cluster::{Listener, Name, Server, processes},
    output::{Report, table, table_text},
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
                            bazaar config check replica-2     check one process, on a machine that has only its keys"
    )]
    Check {
        /// Processes to check, such as replica-2, catalog or frontend [default: all].
        names: Vec<Name>,
    },
}

#[derive(Debug, Serialize)]
struct ConfigReport {
    config: PathBuf,
    listeners: Vec<Listener>,
}

impl Report for ConfigReport {
    fn to_text(&self, colour: bool) -> String {
        let mut listeners = table(&["PROCESS", "LISTENER", "ADDRESS"], colour);
        for Listener { process, name, address } in &self.listeners {
            listeners.add_row([&process.to_string(), name, &address.to_string()]);
        }
        format!("{}\n\n{} is valid", table_text(&listeners), self.config.display())
    }
}

pub async fn run(context: &Context, args: ConfigArgs) -> Result<()> {
    let ConfigCommand::Check { mut names } = args.command;
    let config = context.cluster()?;
    if names.is_empty() {
        names = processes(&config, 1);
    }
    let servers = Server::check_all(&names, &config, &context.config_path(), None).await?;
    let listeners = servers.into_iter().flat_map(|server| server.listeners).collect();
    context.printer.print(&ConfigReport { config: context.config_path(), listeners });
    Ok(())
}
