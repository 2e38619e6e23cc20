//! A table that is printed in parts. It looks like the CLI's other tables, which must have all rows first.

use std::{
    fmt::{Display, Write},
    iter,
    ops::Range,
};

/// What a cell shows for a missing value.
const MISSING: &str = "-";
const GAP: usize = 2;

/// The rows that have not been written yet. A column grows if a later part needs more room, and never shrinks. Widths are
/// in bytes, so only the last column may have other characters than ASCII.
pub struct Table {
    /// The width of each column, or `None` if it is hidden.
    widths: Vec<Option<usize>>,
    /// The text of all cells, row by row.
    text: String,
    /// Where each cell is in `text`.
    cells: Vec<Range<usize>>,
    /// Whether the first row is the header.
    has_header: bool,
}

impl Table {
    pub fn new(header: &[&str]) -> Self {
        let widths = vec![Some(0); header.len()];
        let mut table = Self { widths, text: String::new(), cells: Vec::new(), has_header: true };
        for name in header {
            table.cell(name);
        }
        table
    }

    /// Adds the next cell.
    pub fn cell(&mut self, value: impl Display) -> &mut Self {
        let start = self.text.len();
        write!(self.text, "{value}").expect("a string takes any text");
        self.cells.push(start..self.text.len());
        self
    }

    /// Adds the next cell, with a dash for a missing value.
    pub fn optional(&mut self, value: Option<impl Display>) -> &mut Self {
        match value {
            Some(value) => self.cell(value),
            None => self.cell(MISSING),
        }
    }

    /// Hides these columns if all their values are missing.
    pub fn hide_if_empty(&mut self, columns: Range<usize>) {
        let rows = self.cells.chunks(self.widths.len()).skip(self.has_header.into());
        if rows.flat_map(|row| &row[columns.clone()]).all(|cell| &self.text[cell.clone()] == MISSING) {
            self.widths[columns].fill(None);
        }
    }

    /// Moves the rows to `out`. The header waits for the first row.
    pub fn write(&mut self, out: &mut Vec<u8>) {
        let columns = self.widths.len();
        if self.has_header && self.cells.len() == columns {
            return;
        }
        for row in self.cells.chunks(columns) {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = width.map(|width| width.max(cell.len()));
            }
        }
        for row in self.cells.chunks(columns) {
            // Spaces are written only before a value, so that no line ends with them.
            let mut spaces = 1;
            for (width, cell) in self.widths.iter().zip(row) {
                let Some(width) = width else { continue };
                if !cell.is_empty() {
                    out.extend(iter::repeat_n(b' ', std::mem::take(&mut spaces)));
                    out.extend_from_slice(&self.text.as_bytes()[cell.clone()]);
                }
                spaces += width - cell.len() + GAP;
            }
            out.push(b'\n');
        }
        self.text.clear();
        self.cells.clear();
        self.has_header = false;
    }
}
