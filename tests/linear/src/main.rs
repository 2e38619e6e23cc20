//! Checks whether recorded histories of stocks are linearizable.

use std::{
    error::Error,
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use bazaar_linear::{Bounds, Report, Verdict, by_stock, read};
use bazaar_service::process::{output, output::print_line};
use clap::Parser;

const VIOLATION: u8 = 1;
const UNKNOWN: u8 = 2;

/// Check whether recorded histories are linearizable.
///
/// Prints a verdict for each stock. A history is a file with one JSON object per line; the crate's documentation
/// describes the format. The exit code is 0 if every history is linearizable, 1 if there is a violation, and 2 if a
/// check reached a limit or a file cannot be read.
#[derive(Debug, Parser)]
#[command(name = "bazaar-linear", version)]
struct Args {
    /// History files to check.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Time limit for each stock, in seconds.
    #[arg(long, default_value_t = Bounds::default().time_max.as_secs(), value_name = "SECONDS")]
    time_max_s: u64,
    /// Maximum number of search entries in memory; each takes 100 to 200 bytes.
    #[arg(long, default_value_t = Bounds::default().entries_max, value_name = "COUNT")]
    entries_max: usize,
}

/// Ordered by severity: the overall outcome is the maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Ok,
    Unknown,
    Violation,
}

fn main() -> ExitCode {
    let args: Args = output::arguments();
    let bounds = Bounds { time_max: Duration::from_secs(args.time_max_s), entries_max: args.entries_max };
    let outcome = args.files.iter().map(|file| {
        check_file(file, &bounds).unwrap_or_else(|error| {
            print_line(format_args!("{}: {error}", file.display()));
            Outcome::Unknown
        })
    });
    output::finish(match outcome.max() {
        Some(Outcome::Violation) => ExitCode::from(VIOLATION),
        Some(Outcome::Unknown) => ExitCode::from(UNKNOWN),
        Some(Outcome::Ok) | None => ExitCode::SUCCESS,
    })
}

fn check_file(file: &Path, bounds: &Bounds) -> Result<Outcome, Box<dyn Error>> {
    let records = read(&fs::read_to_string(file)?)?;
    let histories = by_stock(&records)?;
    let mut outcome = Outcome::Ok;
    for history in histories {
        let report = Report::on(history, bounds);
        print_line(&report);
        outcome = outcome.max(match report.verdict {
            Verdict::Ok => Outcome::Ok,
            Verdict::Unknown(_) => Outcome::Unknown,
            Verdict::Violation(_) => Outcome::Violation,
        });
    }
    Ok(outcome)
}
