//! Prints a list of any length, in any format, with constant memory.
//!
//! A type says how it looks by implementing [`Item`]. A command [adds](List::add) the items as it reads them, and
//! [flushes](List::flush) after each page. If it fails before it [finishes](List::finish) the list, a JSON document stays
//! open, so that no program takes a part for the whole.

use std::{
    io::{self, IsTerminal},
    marker::PhantomData,
};

use bazaar_bulk::format::{Item, Json, Record, Table};
use indicatif::ProgressBar;
use serde_json::Value;

use super::{
    Printer, counted,
    terminal::{Format, print_line, progress_line},
};

/// A table holds back this many rows, to find the widths of its columns. A longer list shows its progress.
const SHORT_ITEMS_MAX: u64 = 1_000;

/// Formats one item as a table.
pub fn table_of<T: Item>(item: &T) -> String {
    let mut table = Table::new(T::COLUMNS);
    item.row(&mut table);
    table.hide_if_empty(T::OPTIONAL);
    let mut text = Vec::new();
    table.write(&mut text);
    String::from_utf8_lossy(text.trim_ascii_end()).into_owned()
}

/// A list that is being printed on stdout.
pub struct List<T> {
    format: Format,
    /// The output that has not been printed yet.
    text: Vec<u8>,
    table: Table,
    count: u64,
    /// Hidden if the list itself appears on a terminal.
    progress: ProgressBar,
    item: PhantomData<T>,
}

impl<T: Item> List<T> {
    /// Starts a list. Prints nothing yet.
    pub fn new(printer: Printer) -> Self {
        let header = if printer.format == Format::Csv { format!("{}\n", T::CSV_HEADER) } else { String::new() };
        Self {
            format: printer.format,
            text: header.into(),
            table: Table::new(T::COLUMNS),
            count: 0,
            progress: if io::stdout().is_terminal() { ProgressBar::hidden() } else { progress_line() },
            item: PhantomData,
        }
    }

    /// Adds an item to a list that will be [finished](Self::finish).
    pub fn add(&mut self, item: &T) {
        match self.format {
            Format::Table => item.row(&mut self.table),
            Format::Csv => Record::write(&mut self.text, |record| item.record(record)),
            Format::Json => {
                match self.count {
                    0 => self.text.extend(format!("{{\n  \"{}\": [\n    ", T::FIELD).bytes()),
                    _ => self.text.extend_from_slice(b",\n    "),
                }
                item.json(Json::Element(&mut self.text));
            }
        }
        self.count += 1;
    }

    /// Adds an item to a list that has no end, as with `--follow`. Each item is one line: what `json` writes, the result of `line`,
    /// or a CSV record.
    pub fn add_line(&mut self, item: &T, json: impl FnOnce(&mut Vec<u8>), line: impl FnOnce() -> String) {
        match self.format {
            Format::Table => self.text.extend_from_slice(line().as_bytes()),
            Format::Json => json(&mut self.text),
            Format::Csv => return Record::write(&mut self.text, |record| item.record(record)),
        }
        self.text.push(b'\n');
    }

    /// Prints what has been added, except the first rows of a table. Returns `false` if stdout is closed.
    #[must_use]
    pub fn flush(&mut self) -> bool {
        let is_long = self.count > SHORT_ITEMS_MAX;
        if is_long {
            self.table.write(&mut self.text);
        }
        let is_open = self.print_lines();
        // Only after the write, because a reader such as `head` or `less` prints to the same terminal. By now it has
        // closed the pipe, or it blocks the write.
        if is_long && is_open {
            self.progress.set_message(format!("{} written", counted(self.count, T::NOUN)));
        }
        is_open
    }

    /// Ends the list. JSON gets the `fields` of this object after the items. A table without rows is replaced by the text
    /// `if_empty`. Returns `false` if stdout is closed.
    pub fn finish(mut self, fields: &Value, if_empty: &str) -> bool {
        match self.format {
            Format::Csv => {}
            Format::Table if self.count == 0 => self.text.extend(format!("{if_empty}\n").bytes()),
            Format::Table => {
                if self.count <= SHORT_ITEMS_MAX {
                    self.table.hide_if_empty(T::OPTIONAL);
                }
                self.table.write(&mut self.text);
            }
            Format::Json => {
                let mut end = if self.count == 0 { format!("{{\n  \"{}\": []", T::FIELD) } else { "\n  ]".into() };
                end.extend(fields.as_object().into_iter().flatten().map(|(name, it)| format!(",\n  \"{name}\": {it}")));
                self.text.extend((end + "\n}\n").bytes());
            }
        }
        self.progress.finish_and_clear();
        self.print_lines()
    }

    /// Ends a list whose other items cannot be read. Prints the rows that a table has held back.
    pub fn abandon(mut self) {
        if self.count > 0 {
            self.table.write(&mut self.text);
            self.text.extend((self.format == Format::Json).then_some(b'\n'));
            self.print_lines();
        }
    }

    /// Prints the complete lines of `text`, and returns whether that succeeded.
    fn print_lines(&mut self) -> bool {
        let Some(end) = self.text.iter().rposition(|byte| *byte == b'\n') else { return true };
        let is_open = print_line(str::from_utf8(&self.text[..end]).expect("all formats are text"));
        self.text.drain(..=end);
        is_open
    }
}
