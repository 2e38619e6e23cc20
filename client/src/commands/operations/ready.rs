//! `bazaar ready`, for health checks and scripts.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::Args;
use serde::Serialize;

use crate::{
    api::{admin, frontend::is_http},
    commands::WAIT_S_MAX,
    context::Context,
    output::{
        Report,
        exit::{CliError, Exit},
    },
};

const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  bazaar ready\n  bazaar ready http://127.0.0.1:16006\n  \
                        bazaar ready http://10.0.0.2:8087 --wait-s 60")]
pub struct ReadyArgs {
    /// URL of the process: any HTTP listener of a frontend, the catalog or a replica [default: the frontend].
    #[arg(value_name = "URL", env = "BAZAAR_READY_URL")]
    process: Option<String>,
    /// Seconds to wait until the process is ready.
    #[arg(long, value_name = "SECONDS", default_value_t = 0,
          value_parser = clap::value_parser!(u64).range(..=WAIT_S_MAX))]
    wait_s: u64,
    /// Only check that the process responds, even if it has no leader. For liveness probes.
    #[arg(long)]
    live: bool,
}

#[derive(Debug, Serialize)]
struct ReadyReport {
    url: String,
    /// `None` with `--live`, which does not check it.
    ready: Option<bool>,
}

impl Report for ReadyReport {
    fn to_text(&self, _colour: bool) -> String {
        format!("{} is {}", self.url, if self.ready.is_some() { "ready" } else { "live" })
    }
}

pub async fn run(context: &Context, args: ReadyArgs) -> Result<()> {
    let url = args.process.as_deref().unwrap_or(context.frontend.url()).trim_end_matches('/').to_owned();
    if !is_http(&url) {
        bail!(CliError::new(Exit::Usage, format!("invalid URL '{url}'; expected http://host:port")));
    }
    let (path, state) = if args.live { ("/livez", "live") } else { ("/readyz", "ready") };
    let deadline = Instant::now() + Duration::from_secs(args.wait_s);
    let ready = async {
        loop {
            match admin::probe(context.frontend.caller(), &format!("{url}{path}")).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(PAUSE).await,
                result => return result,
            }
        }
    };
    if let Err(failure) = context.printer.wait_for(&url, ready).await {
        bail!(CliError::caused_by(&failure, format!("{url} is not {state}: {failure}")));
    }
    context.printer.print(&ReadyReport { url, ready: (!args.live).then_some(true) });
    Ok(())
}
