//! Parses stocks files: TOML like `config/stocks.toml`, or CSV with a header.
//!
//! Such files often come from a spreadsheet or another shop, with their own encoding, delimiter and columns. A wrong
//! guess about a number would sell goods at the wrong price. So numbers have one form, and nothing is dropped silently:
//! a note says what was ignored, or the whole file is rejected.
//!
//! [`import_stocks`] does the work; start reading there. It decodes the bytes and splits them into fields of text, as
//! TOML or with `csv.rs`. Then each stock is validated and becomes a [`Row`]. Errors are collected with their line
//! numbers and reported together.
//!
//! ```text
//! Name;Price;Quantity;Colour
//! Mug;12.50;40;blue
//! ```
//!
//! This file gives 40 mugs at 12.50, and a note that the column `Colour` was ignored. The catalog
//! reads its file with the stricter [`parse_stocks`], for which any note is an error.

mod csv;

use std::collections::HashMap;

use bazaar_shop::{
    limits::STOCK_QUANTITY_MAX,
    operation::{Listing, ListingChange, QuantityChange, Update},
    values::{Cents, IdempotencyKey, InvalidValue, StockName},
};
use toml::de::{DeTable, DeValue};

use crate::config::{ConfigError, toml_error};

/// The fields that a file can specify for a stock.
pub const FIELDS: [&str; 6] = ["name", "price", "quantity", "max_quantity", "sellers", "max_per_account"];
/// The maximum number of faults that one error message lists.
const FAULTS_SHOWN_MAX: usize = 6;
/// The maximum number of characters of a value that a message quotes.
const QUOTED_CHARS_MAX: usize = 40;

/// Parses and validates a stocks file. The listing keys depend only on the names, so a catalog that restarts with an
/// empty data directory does not list the stocks twice.
///
/// # Errors
/// The error lists the first faults with their line numbers. Anything that [`import_stocks`] would only mention in a
/// note is an error here, because nobody may be watching when a server starts.
pub fn parse_stocks(text: &str) -> Result<Vec<Listing>, ConfigError> {
    let import = import_stocks(text.as_bytes(), &[], Purpose::Add)?;
    if !import.notes.is_empty() {
        let fields = FIELDS.join(", ");
        let notes = import.notes.join("; ");
        return Err(ConfigError(format!("expected only the columns {fields} ({notes})")));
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
#[derive(Debug)]
pub struct Import {
    /// The stocks of the file. There is at least one, and no name appears twice.
    pub stocks: Vec<Row>,
    /// What was ignored. The caller must show these to the user.
    pub notes: Vec<String>,
}

/// Like [`parse_stocks`], for a file exported by another application: it may have other columns and another encoding.
/// `renamed` maps some of the [`FIELDS`] to column names.
pub fn import_stocks(file: &[u8], renamed: &[(String, String)], purpose: Purpose) -> Result<Import, ConfigError> {
    let text = decode(file);
    if text.contains('\0') {
        return Err(ConfigError("this is not a text file; save it as CSV in UTF-8".into()));
    }
    // Editors on some systems add a byte order mark.
    let text = text.trim_start_matches('\u{feff}');
    // The file is TOML if its first line after the comments is a table header or assigns a known key. Otherwise CSV.
    let first = text.lines().find(|line| !is_comment(line)).unwrap_or_default().trim();
    let has_key = first.split_once('=').is_some_and(|(key, _)| key.trim() == "stock" || FIELDS.contains(&key.trim()));
    let mut faults = Faults::default();
    let (notes, entries) = if first.starts_with('[') || has_key {
        if renamed.iter().any(|(_, column)| !column.is_empty()) {
            return Err(ConfigError("this is a TOML file, which has no columns; omit --column".into()));
        }
        // `--column FIELD=` ignores a field, as it does in CSV.
        let mut entries = toml_entries(text, &mut faults)?;
        for entry in &mut entries {
            entry.fields.retain(|field| renamed.iter().all(|(ignored, _)| *ignored != field.name));
        }
        (Vec::new(), entries)
    } else {
        let (mut entries, ignored) = csv::entries(text, renamed, purpose, &mut faults)?;
        let mut notes = Vec::new();
        if !ignored.is_empty() {
            notes.push(format!("ignored columns: {}", ignored.join(", ")));
            // Shops export rows that are not products, such as extra images or the parent of several variants.
            // Those have at most a name, so remove them, and say so in a note.
            let others = entries.extract_if(.., |entry| entry.fields.iter().all(|field| field.name == "name"));
            let lines: Vec<String> = others.map(|entry| entry.line.to_string()).collect();
            if !lines.is_empty() {
                notes.push(format!("skipped lines with neither a price nor a quantity: {}", lines.join(", ")));
            }
        }
        (notes, entries)
    };
    let mut stocks = Vec::with_capacity(entries.len());
    let mut lines = HashMap::new();
    for entry in &entries {
        let Some(row) = entry.row(purpose, &mut faults) else { continue };
        if let Some(earlier) = lines.insert(row.name, entry.line) {
            faults.add(entry.line, format!("stock {} is already on line {earlier}", row.name));
        }
        stocks.push(row);
    }
    faults.into_result()?;
    if stocks.is_empty() {
        Err(ConfigError("no stocks; add at least one".into()))
    } else {
        Ok(Import { stocks, notes })
    }
}

/// Decodes a file as UTF-8, as UTF-16 with a byte order mark, or else as Latin-1. A wrong guess cannot change a
/// stock, because names and digits are ASCII.
fn decode(file: &[u8]) -> String {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        // A trailing partial character becomes NUL, so that the truncated file is rejected.
        let units: Vec<u16> = file.chunks(2).map(|pair| unit(pair.try_into().unwrap_or_default())).collect();
        String::from_utf16_lossy(&units)
    };
    match (file, str::from_utf8(file)) {
        (_, Ok(text)) => text.to_owned(),
        ([0xff, 0xfe, ..], _) => utf16(u16::from_le_bytes),
        ([0xfe, 0xff, ..], _) => utf16(u16::from_be_bytes),
        ([0xef, 0xbb, 0xbf, ..], _) => String::from_utf8_lossy(file).into_owned(),
        _ => file.iter().copied().map(char::from).collect(),
    }
}

/// Quotes a value for an error message, truncated to [`QUOTED_CHARS_MAX`] characters.
fn quoted(value: &str) -> String {
    match value.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((end, _)) => format!("{:?}...", &value[..end]),
        None => format!("{value:?}"),
    }
}

/// Whether a line is a comment or empty.
fn is_comment(line: &str) -> bool {
    let line = line.trim();
    line.is_empty() || line.starts_with('#')
}

/// The errors found in a file, each with its line number.
#[derive(Default)]
struct Faults(Vec<(usize, String)>);

impl Faults {
    /// Records an error at this line.
    fn add(&mut self, line: usize, reason: String) {
        self.0.push((line, reason));
    }

    /// Succeeds if there are no faults. Otherwise the error lists the first ones, in line order.
    fn into_result(mut self) -> Result<(), ConfigError> {
        if self.0.is_empty() {
            return Ok(());
        }
        self.0.sort();
        let faults = self.0.iter().map(|(line, reason)| format!("line {line}: {reason}"));
        Err(ConfigError(crate::text::abridged(faults, FAULTS_SHOWN_MAX, "; ")))
    }
}

/// One stock, not yet validated.
struct RawStock {
    line: usize,
    fields: Vec<Field>,
}

/// A raw field value with its line number.
struct Field {
    line: usize,
    name: String,
    value: String,
}

impl RawStock {
    /// Validates the fields of this stock and adds each error to `faults`. Returns `None` if a value is invalid or a
    /// required one is missing.
    fn row(&self, purpose: Purpose, faults: &mut Faults) -> Option<Row> {
        for Field { line, name, .. } in self.fields.iter().filter(|field| !FIELDS.contains(&field.name.as_str())) {
            faults.add(*line, format!("unknown field {name:?}, expected one of {}", FIELDS.join(", ")));
        }
        let earlier_faults = faults.0.len();
        for name in purpose.required_fields().iter().filter(|name| self.field(name).is_none()) {
            faults.add(self.line, format!("{name} is missing"));
        }
        let name = self.read("name", faults, name);
        let quantity = self.read("quantity", faults, |text| amount(text, 0));
        let values = Update {
            price: self.read("price", faults, price),
            quantity: quantity.map(|on_hand| QuantityChange::Count { on_hand, since: None }),
            open: None,
            max_quantity: self.read("max_quantity", faults, parse_maximum),
            sellers: self.read("sellers", faults, |text| text.to_lowercase().parse()),
            max_per_account: self.read("max_per_account", faults, parse_maximum),
            version: None,
        };
        if faults.0.len() > earlier_faults {
            return None;
        }
        if let Some((quantity, max)) = quantity.zip(values.max_quantity.flatten())
            && quantity > max
        {
            faults.add(self.line, format!("the quantity of {quantity} exceeds max_quantity, which is {max}"));
        }
        Some(Row { name: name?, values })
    }

    /// Returns the field `name`, or `None` if the file omits it for this stock.
    fn field(&self, name: &str) -> Option<&Field> {
        self.fields.iter().find(|field| field.name == name)
    }

    /// Parses the field `name`. Returns `None` if the field is missing or invalid; an invalid one is also added to
    /// `faults`.
    fn read<T>(&self, name: &str, faults: &mut Faults, parse: fn(&str) -> Result<T, InvalidValue>) -> Option<T> {
        let Field { line, value, .. } = self.field(name)?;
        parse(value).map_err(|invalid| faults.add(*line, format!("{invalid}, got {}", quoted(value)))).ok()
    }
}

/// Parses a price in the only form that means the same in every locale. "1.500" and "1,500" do not.
fn price(text: &str) -> Result<Cents, InvalidValue> {
    let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
    if decimals.len() > 2 || !(whole.bytes().chain(decimals.bytes())).all(|byte| byte.is_ascii_digit()) {
        return Err(InvalidValue("price must look like 1234.50: digits, a point, and at most two decimals".into()));
    }
    text.parse()
}

/// Parses the name of a stock. A spreadsheet turns a barcode into 4.00638E+12, which would pass as a name.
fn name(text: &str) -> Result<StockName, InvalidValue> {
    if text.contains("E+") && text.parse::<f64>().is_ok() {
        return Err(InvalidValue("stock name is a rounded number; export it as text".into()));
    }
    StockName::new(text)
}

/// Parses a quantity limit: a whole number from 1, or the word `none` for no limit.
pub fn parse_maximum(text: &str) -> Result<Option<u64>, InvalidValue> {
    // Only in lower case, because Python writes a missing value as `None`, which must not remove a limit.
    if text == "none" { Ok(None) } else { amount(text, 1).map(Some) }
}

/// Parses a number of units from `min` to [`STOCK_QUANTITY_MAX`].
fn amount(text: &str, min: u64) -> Result<u64, InvalidValue> {
    let amount = text.parse().ok().filter(|amount| (min..=STOCK_QUANTITY_MAX).contains(amount));
    amount.ok_or_else(|| {
        InvalidValue(format!("expected a whole number from {min} to {STOCK_QUANTITY_MAX}, in digits only"))
    })
}

/// Splits a TOML file into unvalidated stocks, one per `[[stock]]` table.
fn toml_entries(text: &str, faults: &mut Faults) -> Result<Vec<RawStock>, ConfigError> {
    let document = DeTable::parse(text).map_err(|error| toml_error(text, error))?;
    // `line` converts a byte offset in `text` to a 1-based line number.
    let ends: Vec<usize> = text.match_indices('\n').map(|(end, _)| end).collect();
    let line = |position: usize| ends.partition_point(|end| *end < position) + 1;
    let mut entries = Vec::new();
    for (key, value) in document.get_ref() {
        let Some(stocks) = value.get_ref().as_array().filter(|_| key.get_ref() == "stock") else {
            faults.add(line(key.span().start), format!("expected [[stock]], got {:?}", key.get_ref()));
            continue;
        };
        for stock in stocks.iter() {
            let fields = stock.get_ref().as_table().into_iter().flatten().map(|(name, value)| Field {
                line: line(name.span().start),
                name: name.get_ref().to_string(),
                value: match value.get_ref() {
                    DeValue::String(value) => value.to_string(),
                    DeValue::Integer(value) => value.to_string(),
                    DeValue::Float(value) => value.to_string(),
                    _ => text[value.span()].to_owned(),
                },
            });
            entries.push(RawStock { line: line(stock.span().start), fields: fields.collect() });
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_shows_the_first_faults_and_counts_the_others() {
        let error = |faults| {
            let rows = "A,1\n".repeat(faults);
            parse_stocks(&format!("name,price,quantity\n{rows}")).unwrap_err().to_string()
        };
        let fault = |line| format!("line {line}: expected 3 values to match the header, got 2");
        let shown = (2..).take(FAULTS_SHOWN_MAX).map(fault).collect::<Vec<_>>().join("; ");
        assert_eq!(error(FAULTS_SHOWN_MAX), shown);
        assert_eq!(error(FAULTS_SHOWN_MAX + 1), format!("{shown}; and 1 more"));
    }

    #[test]
    fn a_long_value_is_quoted_in_part() {
        let longest = "ü".repeat(QUOTED_CHARS_MAX);
        assert_eq!(quoted(&longest), format!("\"{longest}\""));
        assert_eq!(quoted(&format!("{longest}x")), format!("\"{longest}\"..."));
    }
}
