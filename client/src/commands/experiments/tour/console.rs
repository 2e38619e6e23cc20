//! Prints the text of the tour, and waits for Enter before each chapter.

use anyhow::Result;
use tokio::sync::mpsc;

use crate::output::{
    Printer,
    exit::{CliError, Exit},
    terminal::{Format, print_line, print_note},
};

pub(super) struct Console {
    printer: Printer,
    /// Receives a message for each line that the user enters. `None` if the tour does not pause.
    lines: Option<mpsc::Receiver<()>>,
}

impl Console {
    pub(super) fn new(printer: Printer, pauses: bool) -> Self {
        Self { printer, lines: pauses.then(read_lines) }
    }

    /// Whether the user reads along.
    pub(super) fn pauses(&self) -> bool {
        self.lines.is_some()
    }

    /// Prints the heading and introduction of a chapter, and waits for Enter.
    pub(super) async fn chapter(&mut self, title: &str, introduction: &str) -> Result<()> {
        self.text(&format!("== {title}\n{introduction}"));
        let Some(lines) = &mut self.lines else { return Ok(()) };
        print_note("\nPress Enter to continue, or Ctrl-C to stop.");
        lines.recv().await.ok_or_else(|| CliError::new(Exit::Interrupted, "interrupted").into())
    }

    pub(super) fn command(&self, command: &str) {
        let (bold, normal) = if self.printer.colour { ("\x1b[1m", "\x1b[0m") } else { ("", "") };
        self.text(&format!("{bold}$ {command}{normal}"));
    }

    /// Prints the output of a command.
    pub(super) fn output(&self, text: &str) {
        for line in text.lines() {
            self.print(format!("  {line}").trim_end());
        }
    }

    /// Prints a paragraph.
    pub(super) fn text(&self, text: &str) {
        self.print(&format!("\n{text}"));
    }

    /// With JSON output, only the result goes to standard output.
    fn print(&self, text: &str) {
        match self.printer.format {
            Format::Table => {
                print_line(text);
            }
            Format::Json => print_note(text),
        }
    }
}

/// Reads standard input on its own thread: a blocking read cannot be cancelled, and must not keep the process alive.
fn read_lines() -> mpsc::Receiver<()> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut line = String::new();
        while std::io::stdin().read_line(&mut line).is_ok_and(|bytes| bytes > 0) {
            if sender.blocking_send(()).is_err() {
                return;
            }
            line.clear();
        }
    });
    receiver
}
