//! Parses stocks files: TOML like `config/stocks.toml`, or CSV with a header.
//!
//! Such files often come from a spreadsheet or another shop, with their own delimiter, columns and numbers. A wrong
//! guess would sell goods at the wrong price, or goods that do not exist. So whatever is ambiguous is rejected, and
//! nothing is dropped silently: a note says what was ignored.
//!
//! [`import_stocks`] does the work; start reading there.
//!
//! | step | file |
//! |---|---|
//! | Split the text into entries, whose values are still text. | `csv.rs` with `header.rs`, or `toml.rs` |
//! | Remove the entries that add up the others. | `totals.rs` |
//! | Validate each entry, which makes it a [`Row`]. Errors are collected and reported together. | `entry.rs` |
//! | Find the new names that a spreadsheet has changed, once the existing stocks are known. | `names.rs` |
//!
//! ```text
//! Name;Price;Quantity;Colour
//! Mug;12,50;40;blue
//! ```
//!
//! This file gives 40 mugs at 12.50, and a note that the column `Colour` was ignored. The catalog
//! reads its file with the stricter [`parse_stocks`], for which any note is an error.

mod csv;
mod entry;
mod header;
mod names;
mod toml;
mod totals;

use std::collections::{BTreeMap, HashMap, HashSet};

use bazaar_shop::{
    limits::STOCKS_MAX,
    operation::{Listing, ListingChange, QuantityChange, Update},
    values::{IdempotencyKey, StockName},
};

use self::{entry::Faults, totals::Verdict};
use crate::{config::ConfigError, input, text::abridged};

/// The fields that a file can specify for a stock.
///
/// The last one is not called `open`, because lists of share prices have such a column.
pub const FIELDS: [&str; 7] = ["name", "price", "quantity", "max_quantity", "sellers", "max_per_account", "is_open"];
/// A parser gives up after this many entries. They are more than [`STOCKS_MAX`], because some may be totals rows.
const ENTRIES_MAX: usize = STOCKS_MAX + STOCKS_MAX / 20;
/// The maximum size of one CSV row or TOML table. Parsing either takes many times its size in memory.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// The maximum number of line numbers that a note lists.
const LINES_SHOWN_MAX: usize = 20;

/// Parses and validates a stocks file. The listing keys depend only on the names, so a catalog that restarts with an
/// empty data directory does not list the stocks twice.
///
/// # Errors
/// The error lists the first faults with their line numbers. Anything that [`import_stocks`] would only mention in a
/// note is an error here, because nobody may be watching when a server starts.
pub fn parse_stocks(text: &str) -> Result<Vec<Listing>, ConfigError> {
    let import = read(text, &[], Purpose::Add, Row::check_maximum)?;
    if !import.notes.is_empty() {
        let fields = FIELDS.join(", ");
        let notes = import.notes.join("; ");
        return Err(ConfigError(format!("expected only the columns {fields}, and only stocks ({notes})")));
    }
    // The other checks of `doubts` are left out. They can be false alarms, which must not keep a server down.
    if let Some(Row { name, .. }) = import.stocks.iter().find(|row| names::has_exponent(row.name.as_str())) {
        return Err(ConfigError(format!("line {}: {name} {}", import.lines[name], names::ROUNDED)));
    }
    if let Some(Row { name, .. }) = import.stocks.iter().find(|row| row.is_closed()) {
        let line = import.lines[name];
        return Err(ConfigError(format!(
            "line {line}: {name} cannot start closed; add it with 'bazaar stocks import'"
        )));
    }
    let listing = |row: &Row| Listing {
        key: IdempotencyKey::new(&format!("initial-listing:{}", row.name)).expect("a short ASCII key"),
        name: row.name,
        reference: None,
        change: row.to_list().expect("price and quantity were required"),
    };
    Ok(import.stocks.iter().map(listing).collect())
}

/// Why a file is read, which determines the required fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The file adds new stocks, so each needs a name, a price and a quantity.
    Add,
    /// The file adds stocks and changes existing ones, so only the name is required.
    Update,
}

impl Purpose {
    /// The fields that every stock in the file must have.
    fn required_fields(self) -> &'static [&'static str] {
        match self {
            Self::Add => &["name", "price", "quantity"],
            Self::Update => &["name"],
        }
    }
}

/// One stock, with only the values that the file has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Row {
    pub name: StockName,
    pub values: Update,
}

impl Row {
    /// Whether the file says that the stock is closed. [`Self::to_list`] cannot express that.
    pub fn is_closed(&self) -> bool {
        self.values.open == Some(false)
    }

    /// Fails if a new stock could not have this quantity.
    fn check_maximum(&self) -> Result<(), String> {
        match self.to_list() {
            Some(ListingChange::List { quantity, max_quantity: Some(max), .. }) if quantity > max => {
                Err(format!("the quantity of {quantity} exceeds max_quantity, which is {max}"))
            }
            _ => Ok(()),
        }
    }

    /// The change that lists the stock; `None` if the price or the quantity is missing.
    pub fn to_list(&self) -> Option<ListingChange> {
        let Update { price, quantity, max_quantity, sellers, max_per_account, .. } = self.values;
        let QuantityChange::Count { on_hand: quantity, .. } = quantity? else { return None };
        let sellers = sellers.unwrap_or_default();
        let max_quantity = max_quantity.flatten();
        let max_per_account = max_per_account.flatten();
        Some(ListingChange::List { price: price?, quantity, max_quantity, sellers, max_per_account })
    }
}

/// The result of reading a stocks file.
#[derive(Debug, Default)]
pub struct Import {
    /// The stocks of the file. There is at least one, and no name appears twice.
    pub stocks: Vec<Row>,
    /// What was ignored. The caller must show these to the user.
    pub notes: Vec<String>,
    /// The line on which each stock starts.
    lines: HashMap<StockName, usize>,
    /// The stocks that may be totals rows.
    possible_totals: Vec<StockName>,
}

impl Import {
    /// The stocks of the file that are not among the `existing` ones and are probably no real goods, each with the
    /// reason. An import must not add them.
    pub fn doubts(&self, existing: &[StockName]) -> BTreeMap<StockName, String> {
        let names: Vec<StockName> = self.stocks.iter().map(|row| row.name).collect();
        let existing: HashSet<&StockName> = existing.iter().collect();
        let totals = self.possible_totals.iter().filter(|name| !existing.contains(name));
        let doubts =
            names::changed(&names, &existing).into_iter().chain(totals.map(|name| (*name, totals::DOUBT.into())));
        doubts.map(|(name, reason)| (name, format!("line {} {reason}", self.lines[&name]))).collect()
    }
}

/// Like [`parse_stocks`], for a file exported by another application, which may have other columns and rows. `renamed`
/// maps some of the [`FIELDS`] to column names. An empty column name means that the field is ignored.
pub fn import_stocks(text: &str, renamed: &[(String, String)], purpose: Purpose) -> Result<Import, ConfigError> {
    // Returns can leave a stock above its maximum, and its export must still be accepted. Only the caller knows which
    // stocks are new, so it checks their maximums.
    read(text, renamed, purpose, |_| Ok(()))
}

/// Reads a stocks file. An error of `check` is a fault on the line of that row.
fn read(
    text: &str,
    renamed: &[(String, String)],
    purpose: Purpose,
    check: fn(&Row) -> Result<(), String>,
) -> Result<Import, ConfigError> {
    let mut faults = Faults::default();
    let mut import = Import::default();
    let (entries, columns) = if toml::is_toml(text) {
        (toml::entries(text, renamed, &mut faults)?, None)
    } else {
        let csv::Table { entries, columns, notes } = csv::table(text, renamed, purpose, &mut faults)?;
        import.notes = notes;
        (entries, Some(columns))
    };
    entry::check_currency(&entries, &mut faults);
    let verdicts = totals::verdicts(&entries);
    let mut totals = Vec::new();
    import.stocks.reserve(entries.len());
    import.lines.reserve(entries.len());
    for (entry, verdict) in entries.into_iter().zip(verdicts) {
        if verdict == Verdict::Total {
            totals.push(entry.line);
            continue;
        }
        let Some(row) = entry.row(purpose, columns.as_ref(), &mut faults) else {
            if verdict == Verdict::Doubtful {
                faults.add(entry.line, format!("this {}", totals::DOUBT));
            }
            continue;
        };
        if let Err(reason) = check(&row) {
            faults.add(entry.line, reason);
        }
        if let Some(earlier) = import.lines.insert(row.name, entry.line) {
            let cause = if names::has_exponent(row.name.as_str()) {
                format!(", and {}", names::ROUNDED)
            } else {
                String::new()
            };
            faults.add(entry.line, format!("stock {} is already on line {earlier}{cause}", row.name));
        }
        import.possible_totals.extend((verdict == Verdict::Doubtful).then_some(row.name));
        import.stocks.push(row);
    }
    import.notes.extend(skipped_note("that add up other lines", &totals, totals.len()));
    faults.into_result()?;
    match import.stocks.len() {
        0 => Err(ConfigError("no stocks; add at least one".into())),
        1..=STOCKS_MAX => Ok(import),
        _ => Err(too_many_stocks()),
    }
}

fn too_many_stocks() -> ConfigError {
    ConfigError(format!("the file has more than {STOCKS_MAX} stocks, which is the limit for a cluster"))
}

/// The note that `count` lines were skipped, or `None` if there are none. `first` has at least the first
/// [`LINES_SHOWN_MAX`] of their numbers.
fn skipped_note(which: &str, first: &[usize], count: usize) -> Option<String> {
    let lines = abridged((0..count).map(|index| first[index]), LINES_SHOWN_MAX, ", ");
    (count > 0).then(|| format!("skipped lines {which}: {lines}"))
}

/// Whether a line is a comment or empty.
fn is_comment(line: &str) -> bool {
    let line = line.trim();
    line.is_empty() || line.starts_with('#')
}

/// The start of a file, where its format and its header must show.
fn head(text: &str) -> &str {
    &text[..text.floor_char_boundary(64 * 1024)]
}

/// The number of line ends in a text that ends with one.
fn line_count(text: &str) -> usize {
    input::lines(text).count() - usize::from(text.ends_with('\r'))
}
