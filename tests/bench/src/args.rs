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
    /// Add 1 ms to each fsync and to each round trip between servers. Needs root and a new network namespace.
    #[arg(long)]
    pub zones: bool,
    /// One short run per row, as a smoke test. The figures are meaningless.
    #[arg(long)]
    pub quick: bool,
    /// Only the rows with these names or prefixes ("wide", "sale-open"). An unknown name lists all rows.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}
