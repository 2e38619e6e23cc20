//! Prints the text of the tour in pages that fit an 80x24 terminal, and waits for Enter after each.

use std::cell::Cell;

use anyhow::Result;

use crate::output::{
    COLUMNS, Printer,
    exit::{CliError, Exit},
    terminal::{print_note, read_line},
    wrapped,
};

/// The rows of a page. The Enter prompt needs the other three of the 24.
const PAGE_ROWS: usize = 21;
/// A command starts on the next page unless this many rows are left for it and its output.
const COMMAND_ROWS: usize = 4;

/// Prints the text of the tour. With `--output json`, the text goes to stderr.
///
/// Every method that prints may first wait for Enter, if the page is full. So a chapter prints nothing between two steps
/// that must follow each other quickly.
pub(super) struct Console {
    printer: Printer,
    /// Whether to wait for Enter before the tour continues. This is false with `--yes`.
    pub(super) pauses: bool,
    /// The number of rows since the last pause.
    rows: Cell<usize>,
}

impl Console {
    pub(super) fn new(printer: Printer, pauses: bool) -> Self {
        Self { printer, pauses, rows: Cell::new(0) }
    }

    /// Prints the heading and introduction of a chapter, and waits for Enter.
    pub(super) async fn chapter(&self, title: &str, introduction: &str) -> Result<()> {
        self.print(&format!("\n== {title}\n{}", wrapped(introduction, COLUMNS))).await?;
        self.pause().await
    }

    /// Waits for Enter, unless the tour runs without pauses. Fails on EOF.
    pub(super) async fn pause(&self) -> Result<()> {
        if self.rows.replace(0) > 0 && self.pauses {
            print_note("\nPress Enter to continue, or Ctrl-C to stop.");
            read_line().await.ok_or_else(|| CliError::new(Exit::Interrupted, "interrupted"))?;
        }
        Ok(())
    }

    /// Prints a command line after a `$` prompt.
    pub(super) async fn command(&self, command: &str) -> Result<()> {
        self.make_room(COMMAND_ROWS).await?;
        let (bold, normal) = if self.printer.colour { ("\x1b[1m", "\x1b[0m") } else { ("", "") };
        self.print(&format!("\n{bold}$ {command}{normal}")).await
    }

    /// Prints the output of a command, indented by two spaces. Wrapped lines are indented by four.
    pub(super) async fn output(&self, text: &str) -> Result<()> {
        let indented = |line: &str| {
            if line.len() + 2 <= COLUMNS {
                return format!("  {line}").trim_end().to_owned();
            }
            // Preserve the leading columns of a table row.
            let last_gap = line.rfind("  ").filter(|gap| *gap < COLUMNS / 2);
            let (columns, rest) = line.split_at(last_gap.map_or(0, |gap| gap + 2));
            let indent = " ".repeat(columns.len().max(2) + 2);
            let rest = wrapped(rest, COLUMNS - indent.len()).replace('\n', &format!("\n{indent}"));
            format!("  {columns}{rest}")
        };
        if text.is_empty() {
            return Ok(());
        }
        self.print(&text.lines().map(indented).collect::<Vec<_>>().join("\n")).await
    }

    /// Prints a paragraph.
    pub(super) async fn text(&self, text: &str) -> Result<()> {
        self.print(&format!("\n{}", wrapped(text, COLUMNS))).await
    }

    /// Prints lines that belong on one page.
    async fn print(&self, lines: &str) -> Result<()> {
        let rows = lines.split('\n').map(|line| line.len().div_ceil(COLUMNS).max(1)).sum();
        self.make_room(rows).await?;
        self.rows.set(self.rows.get() + rows);
        self.printer.narrate(lines);
        Ok(())
    }

    /// Ends the page unless this many more rows fit.
    async fn make_room(&self, rows: usize) -> Result<()> {
        if self.rows.get() + rows > PAGE_ROWS { self.pause().await } else { Ok(()) }
    }
}
