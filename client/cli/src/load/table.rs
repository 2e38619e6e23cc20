//! Tables of measurements.

use crate::output::table;

/// One row of a table of measurements. Each cell is added with its column heading.
#[derive(Debug, Default)]
pub struct ResultRow {
    headings: Vec<&'static str>,
    cells: Vec<String>,
}

impl ResultRow {
    /// Appends a cell to the row.
    pub fn cell(mut self, heading: &'static str, value: impl ToString) -> Self {
        self.headings.push(heading);
        self.cells.push(value.to_string());
        self
    }
}

/// Formats rows as a table. All rows must have the same columns, because the first row supplies the headings.
pub fn results_table(rows: impl IntoIterator<Item = ResultRow>, colour: bool) -> String {
    let mut rows = rows.into_iter().peekable();
    let Some(first) = rows.peek() else { return String::new() };
    let mut table = table(&first.headings, colour);
    table.add_rows(rows.map(|row| row.cells));
    table.trim_fmt()
}
