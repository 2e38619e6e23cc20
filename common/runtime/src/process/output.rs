//! Writes results to stdout.
//!
//! It is not an error if the reader closes the pipe (`bazaar orders | head`). Other errors, such as a full disk, are
//! reported by [`finish`] on exit.

use std::{
    fmt::Display,
    io::{self, ErrorKind, Write},
    process::ExitCode,
    sync::OnceLock,
};

use crate::telemetry::logs::LOGS;
use anyhow::anyhow;
use clap::Parser;

static FAILURE: OnceLock<io::Error> = OnceLock::new();

/// Writes one line to stdout, and returns whether it succeeded. A command that prints indefinitely must stop when it
/// gets `false`.
pub fn print_line(text: impl Display) -> bool {
    let mut stdout = io::stdout().lock();
    let written = writeln!(stdout, "{text}").and_then(|()| stdout.flush());
    written.map_err(note).is_ok()
}

/// Returns the process exit code. If stdout could not be written, prints that error and turns a successful `code` into
/// a failure.
pub fn finish(code: ExitCode) -> ExitCode {
    if report_failure() && code == ExitCode::SUCCESS { ExitCode::FAILURE } else { code }
}

/// Parses the arguments. Exits if they are invalid or request help.
pub fn arguments<A: Parser>() -> A {
    A::try_parse().unwrap_or_else(|error| refuse(&error))
}

/// Prints the requested help or the error, and exits.
pub fn refuse(error: &clap::Error) -> ! {
    let printed = error.print().and_then(|()| io::stdout().flush());
    if let Err(error) = printed {
        note(error);
    }
    // Help goes to stdout, and clap's exit code for it is 0. Exit with 1 if the help could not be written.
    std::process::exit(if !error.use_stderr() && report_failure() { 1 } else { error.exit_code() })
}

/// Records the first stdout error for [`finish`]. A broken pipe is ignored.
fn note(error: io::Error) {
    if error.kind() != ErrorKind::BrokenPipe {
        let _ = FAILURE.set(error);
    }
}

/// Returns the first stdout write error, unless it was a broken pipe.
pub fn failure() -> Option<anyhow::Error> {
    FAILURE.get().map(|error| anyhow!("cannot write to stdout: {error}"))
}

/// Prints the recorded stdout error and returns whether there was one.
fn report_failure() -> bool {
    failure().inspect(print_error).is_some()
}

/// Prints an error with its causes on one line of stderr.
pub fn print_error(error: &anyhow::Error) {
    let text = format!("{error:#}");
    let line = format!("error: {}\n", bazaar_protocol::input::escaped(&text.trim().replace('\n', " ")));
    LOGS.push_last(&line);
}
