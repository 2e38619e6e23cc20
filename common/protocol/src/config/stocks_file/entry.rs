//! Validates the values of one stock, and collects the errors of a file.

use bazaar_shop::{
    operation::{QuantityChange, Update},
    values::{InvalidValue, StockName},
};

use super::{FIELDS, Purpose, Row, names};
use crate::{
    config::ConfigError,
    input::{
        numbers::{self, CURRENCY_SIGNS},
        quoted,
    },
};

/// The maximum number of faults that one error message lists.
const FAULTS_SHOWN_MAX: usize = 6;

/// For each field of a CSV file, the name of its column as a message shows it.
pub(super) type Columns = Vec<(&'static str, String)>;

/// One stock, not yet validated.
pub(super) struct Entry {
    pub(super) line: usize,
    pub(super) fields: Vec<Field>,
    /// Whether another column of the row says that it is a total.
    pub(super) is_marked_total: bool,
}

/// The text of one of the [`FIELDS`], with its line number.
pub(super) struct Field {
    pub(super) line: usize,
    pub(super) name: &'static str,
    pub(super) value: Box<str>,
}

impl Entry {
    /// The text of the field `name`, or `None` if the file omits it for this stock.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|field| field.name == name).map(|field| &*field.value)
    }

    /// Validates the fields of this stock and adds each error to `faults`. Returns `None` if a value is invalid or a
    /// required one is missing.
    pub(super) fn row(&self, purpose: Purpose, columns: Option<&Columns>, faults: &mut Faults) -> Option<Row> {
        let place = |name: &str| match columns.into_iter().flatten().find(|(field, _)| *field == name) {
            Some((_, column)) => format!("column {column}"),
            None => name.to_owned(),
        };
        let earlier_faults = faults.count;
        for name in purpose.required_fields().iter().filter(|name| self.value(name).is_none()) {
            faults.add(self.line, format!("{} has no value", place(name)));
        }
        let mut name = None;
        let mut quantity = None;
        let mut values = Update::default();
        for Field { line, name: field, value } in &self.fields {
            let parsed = match *field {
                "name" => stock_name(value).map(|parsed| name = Some(parsed)),
                "price" => numbers::price(value).map(|parsed| values.price = Some(parsed)),
                "quantity" => numbers::units(value).map(|parsed| quantity = Some(parsed)),
                "max_quantity" => numbers::maximum(value).map(|parsed| values.max_quantity = Some(parsed)),
                "sellers" => value.to_lowercase().parse().map(|parsed| values.sellers = Some(parsed)),
                "max_per_account" => numbers::maximum(value).map(|parsed| values.max_per_account = Some(parsed)),
                "is_open" => truth(value).map(|parsed| values.open = Some(parsed)),
                _ => unreachable!("{field} is not one of {FIELDS:?}"),
            };
            if let Err(invalid) = parsed {
                faults.add(*line, format!("{} has {}: {invalid}", place(field), quoted(value)));
            }
        }
        if faults.count > earlier_faults {
            return None;
        }
        values.quantity = quantity.map(|on_hand| QuantityChange::Count { on_hand, since: None });
        Some(Row { name: name?, values })
    }
}

/// Parses `true` or `false`, which a spreadsheet writes in capitals.
fn truth(text: &str) -> Result<bool, InvalidValue> {
    text.to_lowercase().parse().map_err(|_| InvalidValue("expected true or false".into()))
}

/// Parses the name of a stock, with a more specific error where there is one.
fn stock_name(text: &str) -> Result<StockName, InvalidValue> {
    StockName::new(text).map_err(|invalid| match text {
        _ if !text.is_ascii() => InvalidValue("stock name must have only ASCII characters".into()),
        _ if names::has_exponent(text) => InvalidValue(format!("this {}", names::ROUNDED)),
        _ => invalid,
    })
}

/// Adds a fault if the prices have different currency signs. A cluster has one currency.
pub(super) fn check_currency(entries: &[Entry], faults: &mut Faults) {
    let mut signs =
        entries.iter().filter_map(|entry| Some((entry.line, entry.value("price")?.matches(CURRENCY_SIGNS).next()?)));
    let Some((first_line, first)) = signs.next() else { return };
    if let Some((line, other)) = signs.find(|(_, sign)| *sign != first) {
        faults.add(line, format!("the price is in {other}, but in {first} on line {first_line}, so convert it"));
    }
}

/// The errors found in a file.
#[derive(Default)]
pub(super) struct Faults {
    /// The errors on the lowest lines, in line order.
    first: Vec<(usize, String)>,
    count: usize,
}

impl Faults {
    /// Records an error at this line.
    pub(super) fn add(&mut self, line: usize, reason: String) {
        self.first.insert(self.first.partition_point(|(other, _)| *other <= line), (line, reason));
        self.first.truncate(FAULTS_SHOWN_MAX);
        self.count += 1;
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Succeeds if there are no faults. Otherwise the error lists the first ones.
    pub(super) fn into_result(self) -> Result<(), ConfigError> {
        if self.count == 0 {
            return Ok(());
        }
        let faults = (0..self.count).map(|index| format!("line {}: {}", self.first[index].0, self.first[index].1));
        Err(ConfigError(crate::text::abridged(faults, FAULTS_SHOWN_MAX, "; ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::stocks_file::parse_stocks;

    #[test]
    fn an_error_shows_the_first_faults_and_counts_the_others() {
        let error = |faults| {
            let rows = "A,1\n".repeat(faults);
            parse_stocks(&format!("name,price,quantity\n{rows}")).unwrap_err().to_string()
        };
        let fault = |line| format!("line {line}: expected 3 values to match the header, got 2 in \"A,1\"");
        let shown = (2..).take(FAULTS_SHOWN_MAX).map(fault).collect::<Vec<_>>().join("; ");
        assert_eq!(error(FAULTS_SHOWN_MAX), shown);
        assert_eq!(error(FAULTS_SHOWN_MAX + 1), format!("{shown}; and 1 more"));
    }
}
