//! Checks whether recorded histories of stocks are linearizable.

use std::{
    error::Error,
    fmt::Display,
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use bazaar_linear::{Bounds, Report, Verdict, by_stock, read, shop};
use bazaar_service::process::{output, output::print_line};
use clap::Parser;

const VIOLATION: u8 = 1;
const UNKNOWN: u8 = 2;

/// Check whether recorded histories are linearizable.
///
/// Prints a verdict for each stock, or one for a whole history of baskets. A history is a file with one JSON object per
/// line; the crate's documentation describes the formats. The exit code is 0 if every history is linearizable, 1 if
/// there is a violation, and 2 if a check reached a limit or a file cannot be read.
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
    let text = fs::read_to_string(file)?;
    if text.lines().next().is_some_and(|first| serde_json::from_str::<shop::Record>(first).is_ok()) {
        let records: Vec<shop::Record> = read(&text)?;
        let is_reversed = |record: &shop::Record| record.response.as_ref().is_some_and(|(at, _)| *at < record.call_us);
        if let Some(index) = records.iter().position(is_reversed) {
            return Err(format!("record {}: the response is earlier than the call", index + 1).into());
        }
        return Ok(print(&Report::on_shop(&records, bounds)));
    }
    let records = read(&text)?;
    let outcomes = by_stock(&records)?.into_iter().map(|history| print(&Report::on(history, bounds)));
    Ok(outcomes.max().unwrap_or(Outcome::Ok))
}

fn print(report: &Report<impl Display>) -> Outcome {
    print_line(report);
    match report.verdict {
        Verdict::Ok => Outcome::Ok,
        Verdict::Unknown(_) => Outcome::Unknown,
        Verdict::Violation(_) => Outcome::Violation,
    }
}
