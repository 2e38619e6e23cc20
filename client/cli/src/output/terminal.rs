//! The terminal: notes, prompts, progress, colours and Ctrl-C.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use anyhow::{Context, Result};
use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use rustix::{process::getpgrp, termios::tcgetpgrp};
use serde_json::json;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::oneshot,
};

use crate::{
    output::exit::{CliError, Exit},
    system::ignores_hangup,
};

pub use bazaar_runtime::process::output::print_line;

/// How often a live line is redrawn.
const TICK: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Readable text.
    Table,
    /// JSON.
    Json,
    /// CSV, only for lists.
    Csv,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Colour {
    /// On a terminal, unless NO_COLOR is set or TERM is dumb. Elsewhere only if CLICOLOR_FORCE is set.
    Auto,
    /// Always.
    Always,
    /// Never.
    Never,
}

impl Colour {
    /// Whether stdout is coloured.
    pub fn wanted(self) -> bool {
        let wanted = match self {
            Self::Always => true,
            Self::Never => false,
            Self::Auto => anstream::AutoStream::choice(&io::stdout()) != anstream::ColorChoice::Never,
        };
        // The table library reads NO_COLOR itself. Override its decision, because `--color` takes precedence.
        crossterm::style::force_color_output(wanted);
        wanted
    }
}

/// Writes an error to stderr, in one line.
pub fn print_error(format: Format, error: &anyhow::Error) {
    match format {
        Format::Table | Format::Csv => bazaar_runtime::process::output::print_error(error),
        Format::Json => print_json_error(Exit::of(error), error.downcast_ref(), &format!("{error:#}")),
    }
}

/// Writes an error to stderr as one line of JSON. `cause` adds the kind of the error, the idempotency key and
/// the details of a rejection.
pub fn print_json_error(exit: Exit, cause: Option<&CliError>, message: &str) {
    let mut error = json!({"exit_code": exit.code(), "kind": cause.and_then(|cause| cause.kind), "message": message});
    if let Some(key) = cause.and_then(|cause| cause.key.as_ref()) {
        error["key"] = json!(key);
    }
    for (name, value) in cause.iter().flat_map(|cause| cause.fields.iter()) {
        error[name] = value.clone();
    }
    let _ = writeln!(io::stderr(), "{}", json!({ "error": error }));
}

/// Writes a note to stderr. Ignores write errors: they must not abort the command.
pub fn print_note(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Writes a note only if stderr is a terminal.
pub fn print_hint(text: &str) {
    if io::stderr().is_terminal() {
        print_note(text);
    }
}

/// Whether a user sees the output and can reply. A background job would be suspended if it read the terminal.
pub fn is_interactive() -> bool {
    io::stderr().is_terminal() && tcgetpgrp(io::stdin()) == Ok(getpgrp())
}

/// Asks a question, and returns whether the reply is yes. Fails after a signal.
pub async fn confirm(question: &str) -> Result<bool> {
    let _ = write!(io::stderr(), "{question} [y/N] ");
    let reply = interruptible(async { Ok(read_line().await) }).await?;
    Ok(matches!(reply.unwrap_or_default().trim().to_lowercase().as_str(), "y" | "yes"))
}

/// The next line of stdin, or `None` on EOF.
pub async fn read_line() -> Option<String> {
    // Read on a detached thread. A blocking read cannot be cancelled, so on a runtime thread it would keep the process
    // alive after Ctrl-C.
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || sender.send(io::stdin().lines().next()));
    // The result is `None` on EOF, on a read error, or if the thread died.
    receiver.await.ok()??.ok()
}

/// A progress bar on stderr. Hidden if that is not a terminal, or if the output is JSON.
pub fn progress_bar(format: Format, steps: u64) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(steps), draw_target(format));
    bar.set_style(
        ProgressStyle::with_template("{bar:40} {pos}/{len} {msg} [{elapsed}]").expect("the template is a constant"),
    );
    bar
}

/// Creates a status line on stderr. The line is hidden if that is not a terminal, or if the output is JSON.
pub fn live_line(format: Format) -> ProgressBar {
    let line = ProgressBar::with_draw_target(None, draw_target(format));
    line.set_style(ProgressStyle::with_template("{spinner} {msg}").expect("the template is a constant"));
    line.enable_steady_tick(TICK);
    line
}

/// Creates a line for the progress of a long job, which appears with its first message. It is hidden only if stderr is not
/// a terminal, where no script parses it.
pub fn progress_line() -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} [{elapsed}]").expect("the template is a constant");
    ProgressBar::no_length().with_style(style)
}

/// Chooses where progress is drawn: on stderr, unless the output is JSON. indicatif itself hides it if stderr is not
/// a capable terminal.
fn draw_target(format: Format) -> ProgressDrawTarget {
    if format == Format::Table { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() }
}

/// Receives Ctrl-C, SIGTERM and SIGHUP. Once an instance has been created, these signals no longer terminate the
/// process, even if it is dropped.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// `None` if SIGHUP is ignored, as under `nohup`.
    hangup: Option<Signal>,
}

impl Signals {
    /// Installs the signal handlers. From now on, these signals no longer terminate the process, and `next` reports
    /// them.
    pub(crate) fn handle() -> Result<Self> {
        // Under `nohup`, SIGHUP is ignored. Install no handler in that case, because a handler would undo that.
        let hangup = if ignores_hangup() { None } else { Some(signal(SignalKind::hangup())) };
        Ok(Self {
            interrupt: signal(SignalKind::interrupt()).context("cannot handle SIGINT")?,
            terminate: signal(SignalKind::terminate()).context("cannot handle SIGTERM")?,
            hangup: hangup.transpose().context("cannot handle SIGHUP")?,
        })
    }

    /// Waits for a signal. Returns immediately if a signal has arrived since the last call.
    pub(crate) async fn next(&mut self) -> SignalKind {
        let hung_up = async { self.hangup.as_mut()?.recv().await };
        tokio::select! {
            _ = self.interrupt.recv() => {
                // End the line on which the terminal echoed ^C.
                print_hint("");
                SignalKind::interrupt()
            }
            _ = self.terminate.recv() => SignalKind::terminate(),
            Some(()) = hung_up => SignalKind::hangup(),
        }
    }
}

/// Runs `work`. Ctrl-C, SIGTERM and SIGHUP cancel it with an error, so that the caller can clean up.
pub async fn interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut signals = Signals::handle()?;
    tokio::select! {
        result = work => result,
        _ = signals.next() => Err(CliError::new(Exit::Interrupted, "interrupted").into()),
    }
}

/// Runs an endless task. Ctrl-C, SIGTERM and SIGHUP end it successfully.
pub async fn until_interrupted(endless: impl Future<Output = Result<()>>) -> Result<()> {
    // The handlers are installed before the task is first polled. The task can print for a while without yielding, and
    // a signal during that time would otherwise kill the process.
    let mut signals = Signals::handle()?;
    tokio::select! {
        result = endless => result,
        _ = signals.next() => Ok(()),
    }
}
