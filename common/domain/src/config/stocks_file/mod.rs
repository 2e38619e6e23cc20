//! Files with stocks: TOML like `config/stocks.toml`, or CSV with a header.
//!
//! Nothing is dropped or changed silently: a value is read exactly, named in a note, or the whole file is rejected.

mod csv;
mod numbers;

use std::collections::HashMap;

use toml::de::{DeTable, DeValue};

use crate::{
    config::{ConfigError, toml_error},
    limits::STOCK_QUANTITY_MAX,
    operation::{Listing, ListingChange},
    values::{Cents, IdempotencyKey, InvalidValue, StockName},
};

/// What a file says about a stock. Only the last one is optional.
pub const FIELDS: [&str; 4] = ["name", "price", "quantity", "max_quantity"];
/// Most faults in one error.
const FAULTS_SHOWN_MAX: usize = 6;
/// Most characters of a value in a message.
const QUOTED_CHARS_MAX: usize = 40;

/// Parses and validates a file with stocks. The keys of the listings depend only on the names, so a catalog that starts
/// again with an empty data directory does not list the stocks twice.
///
/// # Errors
/// One line with the first faults, each with its line in the file. What an import would only note is a fault here,
/// because nobody may be watching.
pub fn parse_stocks(text: &str) -> Result<Vec<Listing>, ConfigError> {
    let import = import_stocks(text.as_bytes(), &[])?;
    if !import.notes.is_empty() {
        let (fields, notes) = (FIELDS.join(", "), import.notes.join("; "));
        return Err(ConfigError(format!("expected only plain numbers and the columns {fields} ({notes})")));
    }
    Ok(import.stocks)
}

#[derive(Debug)]
pub struct Import {
    /// At least one, each with its own name.
    pub stocks: Vec<Listing>,
    /// What was ignored or interpreted. The caller must show these to the user.
    pub notes: Vec<String>,
}

/// Like [`parse_stocks`], for a file that another program has exported: it may have other columns and another encoding.
/// `renamed` pairs some of the [`FIELDS`] with the names of their columns.
pub fn import_stocks(file: &[u8], renamed: &[(String, String)]) -> Result<Import, ConfigError> {
    let text = decode(file);
    if text.contains('\0') {
        return Err(ConfigError("this is not a text file; save it as CSV in UTF-8".into()));
    }
    // Editors on some systems add a byte order mark.
    let text = text.trim_start_matches('\u{feff}');
    let first = text.lines().find(|line| !is_comment(line)).unwrap_or_default().trim();
    let has_key = first.split_once('=').is_some_and(|(key, _)| key.trim() == "stock" || FIELDS.contains(&key.trim()));
    let mut faults = Faults::default();
    let (notes, entries) = if first.starts_with('[') || has_key {
        if !renamed.is_empty() {
            return Err(ConfigError("this is a TOML file, which has no columns; leave out --column".into()));
        }
        (Vec::new(), toml_entries(text, &mut faults)?)
    } else {
        let (mut entries, ignored) = csv::entries(text, renamed, &mut faults)?;
        let mut notes = numbers::normalize(&mut entries, &mut faults);
        if !ignored.is_empty() {
            notes.push(format!("ignored columns: {}", ignored.join(", ")));
            // Shops export rows that are no articles: further pictures, or the parent of several variants.
            let others = entries.extract_if(.., |entry| entry.fields.iter().all(|field| field.name == "name"));
            let lines: Vec<String> = others.map(|entry| entry.line.to_string()).collect();
            if !lines.is_empty() {
                notes.push(format!("skipped lines with neither a price nor a quantity: {}", lines.join(", ")));
            }
        }
        (notes, entries)
    };
    let (mut stocks, mut lines) = (Vec::with_capacity(entries.len()), HashMap::new());
    for entry in &entries {
        let Some(listing) = entry.listing(&mut faults) else { continue };
        if let Some(earlier) = lines.insert(listing.name, entry.line) {
            faults.add(entry.line, format!("stock {} is already in line {earlier}", listing.name));
        }
        stocks.push(listing);
    }
    faults.into_result()?;
    if stocks.is_empty() {
        Err(ConfigError("no stocks; add at least one".into()))
    } else {
        Ok(Import { stocks, notes })
    }
}

/// A wrong guess of the encoding cannot change a stock, because names and digits are ASCII.
fn decode(file: &[u8]) -> String {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        // Half a character at the end becomes NUL, so that the truncated file is rejected.
        let units: Vec<u16> = file.chunks(2).map(|pair| unit(pair.try_into().unwrap_or_default())).collect();
        String::from_utf16_lossy(&units)
    };
    match (file, str::from_utf8(file)) {
        (_, Ok(text)) => text.to_owned(),
        ([0xff, 0xfe, ..], _) => utf16(u16::from_le_bytes),
        ([0xfe, 0xff, ..], _) => utf16(u16::from_be_bytes),
        ([0xef, 0xbb, 0xbf, ..], _) => String::from_utf8_lossy(file).into_owned(),
        // Excel writes Windows-1252 by default. Of its differences from Latin-1, only the euro sign matters here.
        _ => file.iter().map(|byte| if *byte == 0x80 { '€' } else { char::from(*byte) }).collect(),
    }
}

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

/// What is wrong, by line.
#[derive(Default)]
struct Faults(Vec<(usize, String)>);

impl Faults {
    fn add(&mut self, line: usize, reason: String) {
        self.0.push((line, reason));
    }

    fn into_result(mut self) -> Result<(), ConfigError> {
        if self.0.is_empty() {
            return Ok(());
        }
        self.0.sort();
        let shown = self.0.iter().take(FAULTS_SHOWN_MAX).map(|(line, reason)| format!("line {line}: {reason}"));
        let mut shown: Vec<String> = shown.collect();
        if self.0.len() > FAULTS_SHOWN_MAX {
            shown.push(format!("and {} more", self.0.len() - FAULTS_SHOWN_MAX));
        }
        Err(ConfigError(shown.join("; ")))
    }
}

/// One stock, not yet validated.
struct Entry {
    line: usize,
    fields: Vec<Field>,
}

struct Field {
    line: usize,
    name: String,
    value: String,
}

impl Entry {
    fn listing(&self, faults: &mut Faults) -> Option<Listing> {
        for Field { line, name, .. } in self.fields.iter().filter(|field| !FIELDS.contains(&field.name.as_str())) {
            faults.add(*line, format!("unknown field {name:?}, expected one of {}", FIELDS.join(", ")));
        }
        let name: Option<StockName> = self.required("name", faults).and_then(|field| field.read(faults, str::parse));
        let price: Option<Cents> = self.required("price", faults).and_then(|field| field.read(faults, price));
        let quantity = self.required("quantity", faults).and_then(|field| field.read(faults, |text| amount(text, 0)));
        let max_quantity = match self.field("max_quantity") {
            Some(field) => Some(field.read(faults, |text| amount(text, 1))?),
            None => None,
        };
        let (name, price, quantity) = (name?, price?, quantity?);
        if let Some(max) = max_quantity.filter(|max| quantity > *max) {
            faults.add(self.line, format!("the quantity of {quantity} exceeds max_quantity, which is {max}"));
        }
        let key = IdempotencyKey::new(&format!("initial-listing:{name}")).expect("a short ASCII key");
        Some(Listing { key, name, change: ListingChange::List { price, quantity, max_quantity } })
    }

    fn field(&self, name: &str) -> Option<&Field> {
        self.fields.iter().find(|field| field.name == name)
    }

    fn required(&self, name: &str, faults: &mut Faults) -> Option<&Field> {
        let field = self.field(name);
        if field.is_none() {
            faults.add(self.line, format!("{name} is missing"));
        }
        field
    }
}

impl Field {
    fn read<T>(&self, faults: &mut Faults, parse: impl Fn(&str) -> Result<T, InvalidValue>) -> Option<T> {
        let parsed = parse(&self.value);
        parsed.map_err(|invalid| faults.add(self.line, format!("{invalid}, got {}", quoted(&self.value)))).ok()
    }
}

fn price(text: &str) -> Result<Cents, InvalidValue> {
    // Parsing alone would round 1.00000001, and accept 1.23E+05, from which a spreadsheet has cut digits.
    let decimals = text.split_once('.').map_or(0, |(_, decimals)| decimals.trim_end_matches('0').len());
    if text.parse::<Cents>().is_ok() && (decimals > 2 || text.contains(['e', 'E'])) {
        return Err(InvalidValue("price must have at most two decimals and no exponent".into()));
    }
    text.parse()
}

fn amount(text: &str, min: u64) -> Result<u64, InvalidValue> {
    let amount = text.parse().ok().filter(|amount| (min..=STOCK_QUANTITY_MAX).contains(amount));
    amount.ok_or_else(|| InvalidValue(format!("expected a whole number from {min} to {STOCK_QUANTITY_MAX}")))
}

fn toml_entries(text: &str, faults: &mut Faults) -> Result<Vec<Entry>, ConfigError> {
    let document = DeTable::parse(text).map_err(|error| toml_error(text, error))?;
    let ends: Vec<usize> = text.match_indices('\n').map(|(end, _)| end).collect();
    let line = |position: usize| ends.partition_point(|end| *end < position) + 1;
    let mut entries = Vec::new();
    for (key, value) in document.get_ref() {
        let ("stock", Some(stocks)) = (&**key.get_ref(), value.get_ref().as_array()) else {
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
            entries.push(Entry { line: line(stock.span().start), fields: fields.collect() });
        }
    }
    Ok(entries)
}
