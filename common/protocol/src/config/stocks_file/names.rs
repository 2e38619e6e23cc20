//! Finds the names that a spreadsheet has changed.
//!
//! A spreadsheet converts every cell that looks like a number, a date or a time, and saves it in its own format:
//! `0017` becomes `17`, `SEPT2` becomes `2-Sep`, and a barcode becomes `4.00638E+12`. An import would add the result as
//! a twin of the real stock, and both would be on sale. So we work out what a spreadsheet can take each name for, and
//! compare those readings.

use std::collections::{HashMap, HashSet};

use bazaar_shop::values::StockName;

/// Completes a sentence about a name that has lost digits.
pub(super) const ROUNDED: &str = "looks like a number that a spreadsheet has rounded, so export the names as text";

/// A spreadsheet keeps this many digits of a number, and replaces the others with zeros.
const DIGITS_KEPT: usize = 15;

/// For each month, its English name and the ASCII abbreviations of other languages. A name's first three or more
/// letters count too.
const MONTHS: [&str; 12] = [
    "january janv ene gen",
    "february fev",
    "march mars mrz mrt",
    "april avr abr",
    "may mai mei maj mag",
    "june juni juin giu",
    "july juli juil lug",
    "august ago",
    "september set",
    "october okt ott out",
    "november",
    "december dez dic",
];

/// What a spreadsheet can take a name for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Reading {
    /// A number, as its sign and digits without the outer zeros, and the power of ten of the first digit.
    Number(String, i64),
    /// A date. The year has two digits. A name may lack either the year or the day.
    Date { year: Option<u32>, month: u32, day: Option<u32> },
    /// A time, in seconds.
    Time(u32),
    /// A text, in lower case and with single spaces. `true` becomes `TRUE`, and autocorrection capitalizes words.
    Text(String),
}

/// The `names` of a file that are new, and that a spreadsheet has probably made from another name. Each comes with the
/// rest of a sentence that says why.
pub(super) fn changed(names: &[StockName], existing: &HashSet<&StockName>) -> Vec<(StockName, String)> {
    let new: Vec<&StockName> = names.iter().filter(|name| !existing.contains(name)).collect();
    if new.is_empty() {
        return Vec::new();
    }
    // A stock that the file names correctly has not been changed into another name.
    let in_file: HashSet<&StockName> = names.iter().collect();
    let absent: Vec<&StockName> = existing.iter().copied().filter(|name| !in_file.contains(name)).collect();
    let mut by_reading: HashMap<Reading, Vec<&StockName>> = HashMap::new();
    let mut by_value: Vec<(f64, &StockName)> = Vec::new();
    for name in absent {
        readings(name.as_str()).into_iter().for_each(|reading| by_reading.entry(reading).or_default().push(name));
        by_value.extend(name.as_str().parse().ok().filter(|value: &f64| value.is_finite()).map(|value| (value, name)));
    }
    by_value.sort_unstable_by(|one, other| one.0.total_cmp(&other.0));
    // One long number with all its digits shows that the others end with zeros by chance.
    let keeps_digits = names.iter().any(|name| has_zeros_for_digits(name.as_str()) == Some(false));

    let reason = |name: &StockName| {
        let text = name.as_str();
        let is_rounded = has_exponent(text) || (!keeps_digits && has_zeros_for_digits(text) == Some(true));
        let readings = readings(text).into_iter().flat_map(with_parts_left_out);
        let mut twins = readings.filter_map(|reading| {
            let is_date = matches!(reading, Reading::Date { .. });
            by_reading
                .get(&reading)?
                .iter()
                .filter(|old| !is_date || is_reformatted_date(old.as_str(), text))
                .min()
                .copied()
        });
        match twins.next().or_else(|| is_rounded.then(|| rounded_from(text, &by_value)).flatten()) {
            Some(old) => Some(format!(
                "looks like the existing stock {old} after a spreadsheet has changed its name, so correct the name"
            )),
            None => is_rounded.then(|| ROUNDED.to_owned()),
        }
    };
    new.into_iter().filter_map(|name| Some((*name, reason(name)?))).collect()
}

/// Whether the name is a number as programs abbreviate it, such as `4.00638E+12`. An article number such as `12E3` has
/// neither a sign nor decimals.
pub(super) fn has_exponent(name: &str) -> bool {
    let Some((digits, exponent)) = name.split_once(['E', 'e']) else { return false };
    let has_decimals = matches!(digits.as_bytes(), [_, b'.' | b',', _, ..]);
    (exponent.starts_with('+') || has_decimals) && name.replace(',', ".").parse::<f64>().is_ok()
}

/// Whether a number that is too long for a spreadsheet has zeros where that would have lost its digits. `None` for any
/// other name.
fn has_zeros_for_digits(name: &str) -> Option<bool> {
    let digits = name.trim_start_matches('0');
    (digits.len() > DIGITS_KEPT && digits.bytes().all(|byte| byte.is_ascii_digit()))
        .then(|| digits[DIGITS_KEPT..].bytes().all(|digit| digit == b'0'))
}

/// A name among the sorted `numbers` that differs from the `rounded` one by less than the last digit that it has kept.
fn rounded_from<'a>(rounded: &str, numbers: &[(f64, &'a StockName)]) -> Option<&'a StockName> {
    let value: f64 = rounded.parse().ok()?;
    let kept = rounded.split(['E', 'e']).next()?.bytes().filter(u8::is_ascii_digit).take(DIGITS_KEPT).count();
    let error = 10_f64.powf(value.log10().floor() + 1.0 - kept as f64);
    let next = numbers.partition_point(|(other, _)| *other < value);
    let neighbours = numbers.iter().skip(next.saturating_sub(1)).take(2);
    let distances = neighbours.map(|(other, name)| ((other - value).abs(), *name));
    distances.filter(|(distance, _)| *distance <= error).min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, name)| name)
}

/// Everything that a spreadsheet can take the name for, in any locale.
fn readings(name: &str) -> Vec<Reading> {
    let mut readings = dates(name);
    readings.extend(number(name));
    readings.extend(time(name));
    // Where a point separates thousands, `1.500` becomes 1500.
    if let Some((first, groups)) = name.split_once('.')
        && matches!(first.as_bytes(), [b'1'..=b'9', rest @ ..] if rest.len() < 3)
        && groups.split('.').all(|group| group.len() == 3)
    {
        readings.extend(number(&name.replace('.', "")));
    }
    // Only words count. Shops do have article numbers such as `85123A` and `85123a` side by side.
    if name.bytes().take_while(u8::is_ascii_alphabetic).count() > 1 {
        readings.push(Reading::Text(name.split_whitespace().collect::<Vec<_>>().join(" ").to_ascii_lowercase()));
    }
    readings
}

/// Reads a name such as `0017`, `+17.0`, `$17` or `12E3` as a number.
fn number(name: &str) -> Option<Reading> {
    let sign = if name.starts_with('-') { "-" } else { "" };
    let unsigned = name.strip_prefix(['+', '-', '$', '=']).unwrap_or(name);
    let (decimal, exponent) = unsigned.split_once(['E', 'e']).unwrap_or((unsigned, "0"));
    let (whole, decimals) = decimal.split_once('.').unwrap_or((decimal, ""));
    if decimal.is_empty() || !whole.bytes().chain(decimals.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let digits = [whole, decimals].concat();
    let significant = digits.trim_start_matches('0');
    let power = i64::from(exponent.parse::<i16>().ok()?) + significant.len() as i64 - decimals.len() as i64;
    let power = if significant.is_empty() { 0 } else { power };
    Some(Reading::Number([sign, significant.trim_end_matches('0')].concat(), power))
}

/// Reads a name such as `9:30`, `09:30:00` or `9:30 AM` as a time.
fn time(name: &str) -> Option<Reading> {
    let (clock, half) = name.split_once(' ').unwrap_or((name, ""));
    let (hour, rest) = clock.split_once(':')?;
    let (minute, second) = rest.split_once(':').unwrap_or((rest, "0"));
    let [hour, minute, second] = [hour, minute, second].map(|part| part.parse::<u8>().ok().map(u32::from));
    let hour = match half {
        "" => hour?,
        "AM" | "am" => hour? % 12,
        "PM" | "pm" => hour? % 12 + 12,
        _ => return None,
    };
    Some(Reading::Time((hour * 60 + minute?) * 60 + second?))
}

/// One part of a date.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    /// One or two digits.
    Number(u32),
    /// Four digits.
    Year(u32),
    /// The name of a month.
    Month(u32),
}

/// Splits a name such as `1-2`, `SEPT2` or `02. Jan 27` into two or three parts of a date.
fn date_parts(name: &str) -> Option<Vec<Part>> {
    let name = name.strip_suffix(" 00:00:00").or_else(|| name.strip_suffix(" 0:00")).unwrap_or(name);
    let words = name.split([' ', '-', '/', '.']).map(str::as_bytes);
    let runs = words.flat_map(|word| word.chunk_by(|one, other| one.is_ascii_digit() == other.is_ascii_digit()));
    let part = |run: &[u8]| {
        let run = str::from_utf8(run).ok()?;
        match (run.parse::<u32>(), run.len()) {
            (Ok(number), 1 | 2) => Some(Part::Number(number)),
            (Ok(year @ 1900..), 4) => Some(Part::Year(year % 100)),
            (Err(_), 3..) => {
                let starts = |word: &str| word.get(..run.len()).is_some_and(|start| start.eq_ignore_ascii_case(run));
                (1..).zip(MONTHS).find(|(_, words)| words.split(' ').any(starts)).map(|(month, _)| Part::Month(month))
            }
            _ => None,
        }
    };
    runs.map(part).collect::<Option<Vec<Part>>>().filter(|parts| matches!(parts.len(), 2 | 3))
}

/// Reads a name as a date, in each order of day, month and year that is in use.
fn dates(name: &str) -> Vec<Reading> {
    let Some(parts) = date_parts(name) else { return Vec::new() };
    let read = |order: &str| {
        let (mut year, mut month, mut day) = (None, None, None);
        for (role, part) in order.chars().zip(&parts) {
            match (role, *part) {
                ('y', Part::Number(number) | Part::Year(number)) => year = Some(number),
                ('m', Part::Number(number @ 1..=12) | Part::Month(number)) => month = Some(number),
                ('d', Part::Number(number @ 1..=31)) => day = Some(number),
                _ => return None,
            }
        }
        Some(Reading::Date { year, month: month?, day })
    };
    let orders = ["dm", "md", "my", "ym", "dmy", "mdy", "ymd"];
    orders.into_iter().filter(|order| order.len() == parts.len()).filter_map(read).collect()
}

/// The reading itself and, for a complete date, the shorter ones that a spreadsheet completes to it: it adds the current
/// year, or the first day of the month.
fn with_parts_left_out(reading: Reading) -> Vec<Reading> {
    let Reading::Date { year: year @ Some(_), month, day: day @ Some(_) } = reading else { return vec![reading] };
    let without_day = (day == Some(1)).then_some(Reading::Date { year, month, day: None });
    [reading, Reading::Date { year: None, month, day }].into_iter().chain(without_day).collect()
}

/// Whether one of two names that can mean the same date is a spreadsheet's version of the other.
fn is_reformatted_date(old: &str, new: &str) -> bool {
    let Some((old_parts, new_parts)) = date_parts(old).zip(date_parts(new)) else { return false };
    let is_bare = |parts: &[Part]| parts.len() == 2 && !parts.iter().any(|part| matches!(part, Part::Month(_)));
    let layout = |name: &str| name.replace(|c: char| c.is_ascii_alphanumeric(), "");
    let kinds = |parts: &[Part]| parts.iter().map(std::mem::discriminant).collect::<Vec<_>>();
    if is_bare(&old_parts) && is_bare(&new_parts) {
        // A spreadsheet writes no date as two numbers, so these are sizes such as `1/2` and `2-1`.
        false
    } else if layout(old) == layout(new) && kinds(&old_parts) == kinds(&new_parts) {
        // Names of one format have one order: `1/2/2027` and `2/1/2027` are different days.
        old_parts == new_parts
    } else {
        true
    }
}
