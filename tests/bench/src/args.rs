//! Command-line arguments of `scripts/bench`.

use std::path::PathBuf;

use clap::Parser;

/// More orders would fill most disks.
const ORDERS_MAX: u64 = 1_000_000_000;
/// A week.
const SOAK_MINUTES_MAX: u64 = 7 * 24 * 60;

/// Starts a new cluster with ten stocks on this machine, and measures it with 'bazaar bench'. Data is written to the
/// temporary folder (TMPDIR), which must be on a disk.
#[derive(Debug, Clone, Parser)]
#[command(name = "scripts/bench")]
pub struct Args {
    /// Also measure PostgreSQL and etcd.
    #[arg(long)]
    pub peers: bool,
    /// One short run per row, to see that everything works. The figures mean nothing.
    #[arg(long)]
    pub quick: bool,
    /// Only the rows with these names or prefixes ("trades", "batch-64"). An unknown name lists all rows.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Add N orders to the store before measuring.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=ORDERS_MAX))]
    pub orders: u64,
    /// Trade through 64 connections for this long, with a row for each minute.
    #[arg(long, value_name = "MINUTES", conflicts_with_all = ["peers", "only", "quick"],
          value_parser = clap::value_parser!(u64).range(1..=SOAK_MINUTES_MAX))]
    pub soak: Option<u64>,
    /// Write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(words: &[&str]) -> Result<Args, clap::Error> {
        Args::try_parse_from([&["scripts/bench"], words].concat())
    }

    #[test]
    fn only_takes_a_list_and_soak_excludes_peers() {
        assert_eq!(parsed(&["--only", "trades-1,reads"]).unwrap().only, ["trades-1", "reads"]);
        assert!(parsed(&["--soak", "60", "--peers"]).is_err());
        assert!(parsed(&["--soak", "0"]).is_err());
    }
}
