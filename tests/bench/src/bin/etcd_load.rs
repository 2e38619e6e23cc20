//! `etcd-load`: puts load on an etcd member and prints the results as JSON.

use std::{process::ExitCode, time::Duration};

use anyhow::Result;
use bazaar_bench::etcd::load::{self, Kind};
use bazaar_service::process::{output, output::print_line, start::exit_code};
use clap::Parser;

/// Puts load on an etcd member and prints the results as JSON.
#[derive(Debug, Parser)]
struct Args {
    /// What each client does.
    #[arg(value_enum)]
    kind: Kind,
    /// Address of the member (host:port).
    #[arg(long)]
    member: String,
    /// Number of clients. Each sends one operation at a time; all share up to eight connections.
    #[arg(long, default_value_t = 64)]
    clients: u64,
    /// Duration of the load.
    #[arg(long, default_value_t = 8, value_name = "SECONDS")]
    duration_s: u64,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    exit_code(run(output::arguments()).await)
}

async fn run(Args { kind, member, clients, duration_s }: Args) -> Result<()> {
    let answer = load::run(&member, kind, clients, Duration::from_secs(duration_s)).await?;
    print_line(serde_json::to_string(&answer)?);
    Ok(())
}
