//! Numbers as spreadsheets format them: `1,234.50`, `1.234,50 €`, `5.0`.

use std::collections::BTreeSet;

use super::{Faults, Field, RawStock, quoted};

const CURRENCY_SIGNS: [char; 5] = ['$', '€', '£', '¥', '₹'];
/// The characters that can separate thousands. The last two are no-break spaces.
const SEPARATORS: [char; 7] = [',', '.', '\'', '’', ' ', '\u{a0}', '\u{202f}'];

/// Rewrites prices and quantities as plain numbers, and returns notes for the user. Anything that is not a number stays
/// as it is, and fails the validation later.
pub(super) fn normalize(entries: &mut [RawStock], faults: &mut Faults) -> Vec<String> {
    // `marks` collects the decimal marks that unambiguous numbers in the file use.
    let mut marks = BTreeSet::new();
    let mut currencies = BTreeSet::new();
    let mut ambiguous = Vec::new();
    for field in entries.iter_mut().flat_map(|entry| &mut entry.fields) {
        let mut text = field.value.as_str();
        if field.name == "name" {
            // A spreadsheet turns a barcode into 4.00638E+12. That would pass as a valid name, so it is rejected here.
            if text.contains("E+") && text.parse::<f64>().is_ok() {
                faults.add(field.line, format!("stock name {} is a rounded number; export it as text", quoted(text)));
            }
            continue;
        }
        if field.name == "price" {
            for sign in text.matches(CURRENCY_SIGNS) {
                let is_new = currencies.insert(sign.to_owned());
                if is_new && currencies.len() > 1 {
                    faults.add(field.line, format!("all prices must have the same currency, got {}", quoted(text)));
                }
            }
            text = text.trim_matches(CURRENCY_SIGNS).trim();
        }
        // Read the number twice: with a point, and with a comma as its decimal mark.
        match (plain(text, '.'), plain(text, ',')) {
            (Some(point), Some(comma)) if point == comma => field.value = point,
            // "1,250" is 1250 in English and 1.25 in German.
            (Some(point), Some(comma)) => ambiguous.push((field, point, comma)),
            (Some(number), None) => {
                marks.insert('.');
                field.value = number;
            }
            (None, Some(number)) => {
                marks.insert(',');
                field.value = number;
            }
            (None, None) => {}
        }
    }
    // Read the ambiguous numbers with the decimal mark that the other numbers in the file use. If those use both marks
    // or none, report a fault. The CSV delimiter is no hint, because it varies within each country.
    let mut example = None;
    for (Field { line, value, .. }, point, comma) in ambiguous {
        let number = match (marks.contains(&'.'), marks.contains(&',')) {
            (true, false) => point,
            (false, true) => comma,
            _ => {
                faults.add(*line, format!("{value:?} can mean {point} or {comma}; write the one that you mean"));
                continue;
            }
        };
        example.get_or_insert(format!("read {value:?} in line {line} as {number}, and similar numbers likewise"));
        *value = number;
    }
    currencies.iter().map(|sign| format!("ignored the currency sign {sign}")).chain(example).collect()
}

/// Rewrites a number without thousands separators and trailing zeros, assuming that `mark` is its decimal mark:
/// `1.234,50` with `,` becomes `1234.5`. Returns `None` if the text is not a valid number with this mark.
fn plain(text: &str, mark: char) -> Option<String> {
    let (integer, decimals) = text.split_once(mark).unwrap_or((text, ""));
    let groups: Vec<&str> = integer.split(SEPARATORS).collect();
    // Thousands must be grouped properly: 1 to 3 digits first, then groups of three, all with the same separator.
    if groups.len() > 1 {
        let is_start_valid = (1..=3).contains(&groups[0].len()) && !integer.starts_with('0');
        let separators: BTreeSet<&str> = integer.matches(SEPARATORS).collect();
        if !is_start_valid || separators.len() > 1 || groups[1..].iter().any(|group| group.len() != 3) {
            return None;
        }
    }
    let digits = groups.concat() + decimals;
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(format!("{:0>1}.{decimals}", groups.concat()).trim_end_matches('0').trim_end_matches('.').to_owned())
}
