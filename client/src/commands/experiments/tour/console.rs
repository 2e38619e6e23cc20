//! Prints the text of the tour, and waits for Enter before each chapter.

use anyhow::Result;

use crate::output::{
    Printer,
    exit::{CliError, Exit},
    terminal::{print_note, read_line},
};

/// Prints the text of the tour. With `--output json`, the text goes to standard error.
pub(super) struct Console {
    pub(super) printer: Printer,
    /// Whether to wait for Enter before the tour goes on. This is false with `--yes`.
    pub(super) pauses: bool,
}

impl Console {
    /// Prints the heading and introduction of a chapter, and waits for Enter.
    pub(super) async fn chapter(&self, title: &str, introduction: &str) -> Result<()> {
        self.text(&format!("== {title}\n{introduction}"));
        self.pause().await
    }

    /// Waits for Enter, unless the tour runs without pauses. Fails if standard input ends.
    pub(super) async fn pause(&self) -> Result<()> {
        if self.pauses {
            print_note("\nPress Enter to continue, or Ctrl-C to stop.");
            read_line().await.ok_or_else(|| CliError::new(Exit::Interrupted, "interrupted"))?;
        }
        Ok(())
    }

    /// Prints a command line after a `$` prompt.
    pub(super) fn command(&self, command: &str) {
        let (bold, normal) = if self.printer.colour { ("\x1b[1m", "\x1b[0m") } else { ("", "") };
        self.text(&format!("{bold}$ {command}{normal}"));
    }

    /// Prints the output of a command, indented by two spaces.
    pub(super) fn output(&self, text: &str) {
        for line in text.lines() {
            self.printer.narrate(format!("  {line}").trim_end());
        }
    }

    /// Prints a paragraph.
    pub(super) fn text(&self, text: &str) {
        self.printer.narrate(&format!("\n{text}"));
    }
}
