//! Files with stocks: TOML like `config/stocks.toml`, or CSV with a header.

use std::collections::HashMap;

use toml::de::{DeTable, DeValue};

use crate::{
    config::{ConfigError, toml_error},
    limits::STOCK_QUANTITY_MAX,
    operation::{Listing, ListingChange},
    values::{Cents, IdempotencyKey, InvalidValue, StockName},
};

const FIELDS: [&str; 4] = ["name", "price", "quantity", "max_quantity"];
/// Most faults in one error.
const FAULTS_SHOWN_MAX: usize = 50;

/// Parses and validates a file with stocks. The keys of the listings depend only on the names, so a catalog that starts
/// again with an empty data directory does not list the stocks twice.
///
/// # Errors
/// One line with every fault, each with its line in the file.
pub fn parse_stocks(text: &str) -> Result<Vec<Listing>, ConfigError> {
    // Editors on some systems add a byte order mark.
    let text = text.trim_start_matches('\u{feff}');
    let first = text.lines().find(|line| !is_empty(line));
    let Some(first) = first else { return Err(ConfigError("no stocks; add at least one".into())) };
    let mut faults = Faults::default();
    let entries =
        if first.contains(['[', '=']) { toml_entries(text, &mut faults)? } else { csv_entries(text, &mut faults) };
    let (mut stocks, mut lines) = (Vec::with_capacity(entries.len()), HashMap::new());
    for entry in &entries {
        let Some(listing) = entry.listing(&mut faults) else { continue };
        if let Some(earlier) = lines.insert(listing.name, entry.line) {
            faults.add(entry.line, format!("stock {} is already in line {earlier}", listing.name));
        }
        stocks.push(listing);
    }
    faults.into_result()?;
    if stocks.is_empty() { Err(ConfigError("no stocks; add at least one".into())) } else { Ok(stocks) }
}

fn is_empty(line: &str) -> bool {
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
        let price: Option<Cents> = self.required("price", faults).and_then(|field| field.read(faults, str::parse));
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
        parsed.map_err(|invalid| faults.add(self.line, format!("{invalid}, got {:?}", self.value))).ok()
    }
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
        let stocks = value.get_ref().as_array().filter(|_| key.get_ref() == "stock");
        let Some(stocks) = stocks else {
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

/// No valid value contains a comma, a quote or a line break, so there is nothing to unescape.
fn csv_entries(text: &str, faults: &mut Faults) -> Vec<Entry> {
    let values = |line: &str| line.split(',').map(|value| value.trim().trim_matches('"').to_owned()).collect();
    let mut lines = text.lines().zip(1..).filter(|(line, _)| !is_empty(line));
    let header: Vec<String> = lines.next().map_or_else(Vec::new, |(line, _)| values(&line.to_lowercase()));
    let entry = |(text, line): (&str, usize)| {
        let values: Vec<String> = values(text);
        if values.len() != header.len() {
            faults.add(line, format!("expected {} values like in the header, got {}", header.len(), values.len()));
            return None;
        }
        // An empty value is a missing one.
        let fields = header.iter().zip(values).filter(|(_, value)| !value.is_empty());
        let fields = fields.map(|(name, value)| Field { line, name: name.clone(), value }).collect();
        Some(Entry { line, fields })
    };
    lines.filter_map(entry).collect()
}
