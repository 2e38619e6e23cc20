//! `bazaar deploy`: the decisions of the installation scripts.
//!
//! The scripts for one machine and for several machines copy files, and stop and start services, which takes ssh, apt
//! and systemctl. Whenever there is something to decide, they call one of these subcommands:
//!
//! | question | subcommand | module |
//! |---|---|---|
//! | Which process is next, may it restart now, and is it back? | `order`, `step` | `rolling.rs` |
//! | Which processes are missing afterwards? | `silent` | `rolling.rs` |
//! | May this bundle replace what a host has? | `check` | `succession.rs` |
//! | Who may reach the internal ports? | `firewall` | `firewall.rs` |
//!
//! Operators run it only through the scripts and the guides' blocks, so `bazaar --help` does not list it.

mod firewall;
mod rolling;
mod succession;

use std::path::PathBuf;

use anyhow::Result;
use bazaar_protocol::ReplicaId;
use clap::{Args, Subcommand};

use super::setup::hosts::parse_network;
use crate::context::{Context, Purpose};

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  bazaar deploy order")]
pub struct DeployArgs {
    #[command(subcommand)]
    question: Question,
}

#[derive(Debug, Subcommand)]
enum Question {
    /// List the processes in the order in which to restart them.
    #[command(after_help = "Examples:\n  bazaar deploy order")]
    Order,
    /// Run a command that restarts a process, unless the quorum needs it, and wait until it is back.
    #[command(after_help = "Examples:\n  bazaar deploy step replica-2 -- systemctl restart bazaar-order-raft@2")]
    Step(rolling::StepArgs),
    /// Warn about each process that does not respond.
    #[command(after_help = "Examples:\n  bazaar deploy silent")]
    Silent,
    /// Check that a bundle may replace the files of a host.
    #[command(after_help = "Examples:\n  bazaar deploy check bundles/host-1 /etc/bazaar")]
    Check {
        /// Directory of the host's bundle.
        bundle: PathBuf,
        /// The host's configuration directory, or a copy of its public files.
        installed: PathBuf,
    },
    /// Print the nftables rules for this host.
    #[command(after_help = "Examples:\n  bazaar deploy firewall 1 10.0.0.9")]
    Firewall {
        /// Id of the replica on this host.
        replica: ReplicaId,
        /// Who may reach the internal ports, besides the hosts.
        #[arg(value_name = "NETWORK", value_parser = parse_network)]
        allow: Vec<String>,
    },
}

impl DeployArgs {
    /// Whether the subcommand needs the operator's credentials, which the hosts do not have.
    pub(crate) fn purpose(&self) -> Purpose {
        match self.question {
            Question::Order | Question::Step(_) | Question::Silent => Purpose::Requests,
            Question::Check { .. } | Question::Firewall { .. } => Purpose::Files,
        }
    }
}

/// Runs `bazaar deploy`.
pub async fn run(context: &Context, args: DeployArgs) -> Result<()> {
    match args.question {
        Question::Order => rolling::print_order(context).await,
        Question::Step(args) => rolling::step(context, &args).await,
        Question::Silent => rolling::warn_of_silence(context).await,
        Question::Check { bundle, installed } => succession::check(&bundle, &installed),
        Question::Firewall { replica, allow } => firewall::print(&context.cluster()?, replica, &allow),
    }
}
