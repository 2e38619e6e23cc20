//! The one rule for a price or a quantity that a person wrote, in a file or on the command line.
//!
//! We do not know the writer's locale. So a number is read if it has the same value in every locale that can write it,
//! and if that value needs no rounding. `4,20`, `1.234,50` and `1,234.50` each have one meaning. `1.500` has two.

use bazaar_shop::{
    limits::{PRICE_CENTS_MAX, STOCK_QUANTITY_MAX, TRADE_QUANTITY_MAX},
    values::{Cents, InvalidValue, Quantity},
};

/// The signs that may precede or follow a price.
pub(crate) const CURRENCY_SIGNS: [char; 5] = ['$', '€', '£', '¥', '₹'];
/// What can separate decimals.
const DECIMAL_MARKS: [char; 2] = ['.', ','];
/// What can separate thousands.
const GROUP_MARKS: [char; 8] = ['.', ',', ' ', '\u{a0}', '\u{2009}', '\u{202f}', '\'', '’'];

/// Parses a price.
pub fn price(text: &str) -> Result<Cents, InvalidValue> {
    let text = text.trim();
    let number = text.strip_prefix(CURRENCY_SIGNS).or_else(|| text.strip_suffix(CURRENCY_SIGNS)).unwrap_or(text);
    let cents = scaled(number, 2)?.and_then(|cents| Cents::new(cents).ok());
    let max = PRICE_CENTS_MAX / 100;
    cents.ok_or_else(|| InvalidValue(format!("expected a price from 0 to {max}, with at most two decimals")))
}

/// Parses the quantity of a trade.
pub fn trade_quantity(text: &str) -> Result<Quantity, InvalidValue> {
    Quantity::new(whole(text, 1, TRADE_QUANTITY_MAX)?)
}

/// Parses a number of units of a stock, which may be 0.
pub fn units(text: &str) -> Result<u64, InvalidValue> {
    whole(text, 0, STOCK_QUANTITY_MAX)
}

/// Parses a number of units of a stock, from 1.
pub fn some_units(text: &str) -> Result<u64, InvalidValue> {
    whole(text, 1, STOCK_QUANTITY_MAX)
}

/// Parses a quantity limit: a number of units from 1, or the word `none` for no limit.
pub fn maximum(text: &str) -> Result<Option<u64>, InvalidValue> {
    // Only in lower case, because Python writes a missing value as `None`, which must not remove a limit.
    if text == "none" { Ok(None) } else { some_units(text).map(Some) }
}

/// Whether the text is written like a number, even if it is ambiguous or out of range.
pub(crate) fn is_numeric(text: &str) -> bool {
    let number = text.trim_matches(|c: char| c.is_whitespace() || c == '-' || CURRENCY_SIGNS.contains(&c));
    !matches!(split(number), Ok(None))
}

/// Parses a whole number from `min` to `max`.
fn whole(text: &str, min: u64, max: u64) -> Result<u64, InvalidValue> {
    let number = scaled(text, 0)?.filter(|number| (min..=max).contains(number));
    number.ok_or_else(|| InvalidValue(format!("expected a whole number from {min} to {max}")))
}

/// The number with its decimal mark moved right by `places`. `None` if the text is no number, or if the result is not
/// whole or too large. The error explains a number whose value is uncertain.
fn scaled(text: &str, places: usize) -> Result<Option<u64>, InvalidValue> {
    let text = text.trim();
    // A spreadsheet saves what it displays, so 1.23E+03 may have been 1234.50.
    if text.contains(['e', 'E']) && text.replace(',', ".").parse::<f64>().is_ok() {
        return Err(InvalidValue("a number with an exponent may have been rounded, so write all its digits".into()));
    }
    let Some((whole, decimals)) = split(text.strip_prefix('+').unwrap_or(text))? else { return Ok(None) };
    let decimals = decimals.trim_end_matches('0');
    if decimals.len() > places {
        return Ok(None);
    }
    let digits = whole.bytes().filter(u8::is_ascii_digit).chain(decimals.bytes().chain([b'0'; 2]).take(places));
    Ok(digits
        .map(|digit| u64::from(digit - b'0'))
        .try_fold(0, |sum: u64, digit| sum.checked_mul(10)?.checked_add(digit)))
}

/// Splits a number into its whole part, which may have group marks, and its decimals. `None` if the text is no number.
/// Fails if it has two meanings.
fn split(text: &str) -> Result<Option<(&str, &str)>, InvalidValue> {
    let with_decimals = text.rsplit_once(DECIMAL_MARKS).filter(|(whole, decimals)| {
        let mark = char::from(text.as_bytes()[whole.len()]);
        is_digits(decimals) && (is_digits(whole) || is_grouped(whole)) && !whole.contains(mark) && text.len() > 1
    });
    let is_whole = !text.is_empty() && (is_digits(text) || is_grouped(text));
    match with_decimals {
        Some((whole, decimals)) if is_whole => {
            let fraction = format!("{whole}.{decimals}");
            let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
            Err(InvalidValue(format!(
                "this could mean {whole}{decimals} or {fraction}, so write it without a thousands separator or a \
                 third decimal"
            )))
        }
        Some(parts) => Ok(Some(parts)),
        None => Ok(is_whole.then_some((text, ""))),
    }
}

/// Whether the text has only digits, or is empty.
fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether the text is a whole number with one kind of mark between its thousands, such as `1,234,567`.
fn is_grouped(text: &str) -> bool {
    let Some(mark) = text.chars().find(|character| GROUP_MARKS.contains(character)) else { return false };
    let mut groups = text.split(mark);
    let starts_well = |first: &str| first.len() <= 3 && is_digits(first) && first.bytes().any(|digit| digit != b'0');
    groups.next().is_some_and(starts_well) && groups.all(|group| group.len() == 3 && is_digits(group))
}
