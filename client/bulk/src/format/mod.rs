//! Writes the items of a list as a table, as JSON or as CSV.

mod csv;
mod items;
mod json;
mod table;
#[cfg(test)]
mod tests;

use std::ops::Range;

pub use self::{csv::Record, items::summary, json::Json, table::Table};

/// An item of a list.
pub trait Item {
    /// What one item is called, such as `order`.
    const NOUN: &str;
    /// The field of the JSON document that has the list.
    const FIELD: &str;
    /// The header of the table.
    const COLUMNS: &[&str];
    /// The columns that a short table leaves out if none of them has a value.
    const OPTIONAL: Range<usize> = 0..0;
    /// The header of the CSV file.
    const CSV_HEADER: &str;

    /// Passes the item to [`Json::write`]. A default method would be generic, and so not be optimized.
    fn json(&self, json: Json<'_>);

    /// Adds one cell for each of [`Self::COLUMNS`].
    fn row(&self, table: &mut Table);

    /// Adds one value for each name in [`Self::CSV_HEADER`].
    fn record(&self, record: &mut Record<'_>);
}
