//! Everything that the CLI prints: results, notes, errors and hints.
//!
//! People and scripts use the same commands. A person wants tables, colours and a hint about what to do next. A script
//! wants JSON and an exit code. So a command does not print text itself. It builds a value that implements [`Report`],
//! and the [`Printer`] prints that value in the format that `--output` selects.
//!
//! # How the parts work together
//!
//! - This file has the printer, and helpers for tables and for the files that commands write.
//! - [`list`] prints a list while the command reads it, so it is not a [`Report`]. Only lists can be CSV.
//! - [`terminal`] writes notes, errors and progress to stderr. It also asks questions and handles Ctrl-C.
//! - [`exit`] says why a request failed, and which exit code an error gets.
//! - [`hint`] builds the commands that messages recommend, with the flags that select the user's cluster.
//! - [`verdicts`] is a report of checks that pass or fail, and [`chart`] draws measurements as SVG.
//!
//! # Invariants
//!
//! - Results go to stdout. Notes and errors go to stderr, so they never mix with JSON results.
//! - The exit code follows from the type of an error, never from its wording.
//! - A message is complete when it is built. Printing does not rewrite the values or commands in it.
//!
//! # Example: `bazaar query Nobody` asks for a stock that does not exist
//!
//! ```text
//! the frontend responds   an error of the kind StockNotFound, which becomes Failure::Api
//! the command returns     a CliError with Exit::Refused, and a hint to list all stocks
//! main prints             one line on stderr, as text or as a JSON object, and exits with code 5
//! ```
//!
//! Start reading at [`Printer::print`], and continue with [`exit::Exit::of`].

pub mod chart;
pub mod exit;
pub mod hint;
pub mod list;
pub mod terminal;
pub mod verdicts;

use std::{fmt::Display, path::Path, pin::pin, time::Duration};

use anyhow::{Context as _, Result, anyhow};
pub use bazaar_protocol::{status::health::counted, text::abridged};
use comfy_table::{Cell, Color, ContentArrangement, Table, presets};
use serde::Serialize;
use tokio::time::timeout;

use crate::output::terminal::Format;

/// The terminal width that the help, the tour and the reports of `check` and `failover` must fit.
pub const COLUMNS: usize = 80;
/// A command that has waited this long prints a note about what it is waiting for.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(1);

/// A result that can be printed in both formats. `Serialize` is the JSON form.
pub trait Report: Serialize {
    /// The text form, without a trailing newline.
    fn to_text(&self, colour: bool) -> String;
}

/// Prints results in the selected format.
#[derive(Debug, Clone, Copy)]
pub struct Printer {
    pub format: Format,
    pub colour: bool,
}

impl Printer {
    pub fn new(format: Format, colour: bool) -> Self {
        Self { format, colour }
    }

    /// Awaits `work`. If it is slow, prints what the command is waiting for.
    pub async fn wait_for<T>(&self, what: &str, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        if let Ok(done) = timeout(SILENCE_MAX, &mut work).await {
            return done;
        }
        self.note_wait(what);
        work.await
    }

    /// Prints what the command is waiting for.
    pub fn note_wait(&self, what: &str) {
        self.note(&format!("waiting for {what}"));
    }

    /// Prints a note on stderr, except with JSON output, because a script may then parse stderr as JSON.
    pub fn note(&self, text: &str) {
        if self.format != Format::Json {
            terminal::print_note(text);
        }
    }

    /// Formats one result of a stream as a single line: `json` for JSON output, and the result of `text` otherwise.
    pub fn line(&self, json: &impl Serialize, text: impl FnOnce() -> String) -> String {
        match self.format {
            Format::Table | Format::Csv => text(),
            Format::Json => serde_json::to_string(json).expect("a line has text keys and finite numbers"),
        }
    }

    /// Prints text that accompanies a result. With JSON or CSV output, the text goes to stderr, so that stdout contains
    /// only the result.
    pub fn narrate(&self, text: &str) {
        match self.format {
            Format::Table => {
                terminal::print_line(text);
            }
            Format::Json | Format::Csv => terminal::print_note(text),
        }
    }

    /// Prints a report on stdout. If that fails, the error is reported when the process exits.
    pub fn print(&self, report: &impl Report) {
        match self.format {
            Format::Table | Format::Csv => terminal::print_line(report.to_text(self.colour)),
            Format::Json => terminal::print_line(json(report)),
        };
    }
}

/// Formats a report as indented JSON.
fn json(report: &impl Serialize) -> String {
    serde_json::to_string_pretty(report).expect("a report has text keys and finite numbers")
}

/// Creates an empty table without borders, which `cut` and `awk` can read.
pub fn table(header: &[&str], colour: bool) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(header.to_vec());
    if colour {
        table.enforce_styling();
    } else {
        table.force_no_tty();
    }
    table
}

/// Word-wraps text to `width` characters. A longer word gets its own line.
pub fn wrapped(text: &str, width: usize) -> String {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    // Never split a word, because it may be a flag or an id that the user will copy.
    let options = textwrap::Options::new(width).break_words(false).word_splitter(textwrap::WordSplitter::NoHyphenation);
    textwrap::fill(&words, options)
}

/// Creates a table cell that is green if `is_good`, and red otherwise.
pub fn verdict_cell(text: impl ToString, is_good: bool) -> Cell {
    Cell::new(text).fg(if is_good { Color::Green } else { Color::Red })
}

/// Formats a value for a table, with `-` for a missing value.
pub fn or_dash<T: Display>(value: Option<T>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

/// Creates the `--out` directory if needed.
pub fn make_directory(directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)
        .map_err(|error| anyhow!("cannot create {}: {error}; choose another --out", directory.display()))
}

/// Writes a report as JSON.
pub fn write_json(directory: &Path, name: &str, report: &impl Serialize) -> Result<()> {
    write_file(directory, name, json(report) + "\n")
}

/// Creates or overwrites the file `name` in `directory`. Errors include the path.
pub fn write_file(directory: &Path, name: &str, bytes: impl AsRef<[u8]>) -> Result<()> {
    let path = directory.join(name);
    std::fs::write(&path, bytes).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_wrapped_between_words() {
        assert_eq!(wrapped("one two three", 7), "one two\nthree");
        assert_eq!(wrapped("one two three", 6), "one\ntwo\nthree");
        assert_eq!(wrapped("unbreakable a b", 3), "unbreakable\na b");
        assert_eq!(wrapped("use --token-over-http", 12), "use\n--token-over-http");
    }

    #[test]
    fn a_good_verdict_is_green_and_a_bad_one_red() {
        assert_eq!(verdict_cell("a", true), Cell::new("a").fg(Color::Green));
        assert_eq!(verdict_cell("a", false), Cell::new("a").fg(Color::Red));
    }
}
