//! `measure`: the binary behind `scripts/measure/bench`.
//!
//! It parses the arguments and runs the measurements, which `lib.rs` introduces. After Ctrl-C or another signal, it
//! stops all processes that the run started.

use std::process::ExitCode;

use anyhow::{Result, bail};
use bazaar_bench::{args::Args, run::run};
use bazaar_runtime::process::{output, start::exit_code};
use tokio::signal::unix::{SignalKind, signal};

/// One thread, because the kernel kills the children when the thread that started them exits.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    exit_code(run_or_stop(output::arguments()).await)
}

/// A signal cancels the run, which stops all processes that it started.
async fn run_or_stop(args: Args) -> Result<()> {
    let [mut interrupt, mut terminate, mut hang_up] =
        [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?];
    tokio::select! {
        result = run(args) => result,
        _ = interrupt.recv() => bail!("interrupted; stopped all processes of this run"),
        _ = terminate.recv() => bail!("terminated; stopped all processes of this run"),
        _ = hang_up.recv() => bail!("the terminal was closed; stopped all processes of this run"),
    }
}
