//! Command-line arguments of `scripts/measure/bench`.

use std::path::PathBuf;

use clap::Parser;

/// Measures new clusters on this machine. Data is written to the temporary directory (TMPDIR), which must be on a disk.
#[derive(Debug, Clone, Parser)]
#[command(name = "scripts/measure/bench")]
pub struct Args {
    /// Measure only the service, not PostgreSQL.
    #[arg(long)]
    pub alone: bool,
    /// One short run per row, as a smoke test. The figures are meaningless.
    #[arg(long)]
    pub quick: bool,
    /// The rows with these names or prefixes ("wide", "sale-open"), or "all". By default, those of the README.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Write the results to this file as JSON, and the chart of the long row to `long.svg` beside it.
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}
