//! Finds the header of a CSV file, and with it the delimiter and the column of each field.

use std::cmp::Reverse;

use csv::{ReaderBuilder, StringRecord};

use super::{FIELDS, Purpose, entry::Columns, head, is_comment, line_count, skipped_note};
use crate::{
    config::ConfigError,
    input::{self, numbers::is_numeric, quoted},
    text::abridged,
};

const DELIMITERS: [u8; 4] = *b"|\t;,";
/// The header must be among this many lines that are not blank.
const SEARCHED_LINES_MAX: usize = 200;
/// The maximum number of column names that an error message lists.
const COLUMNS_SHOWN_MAX: usize = 8;
/// The maximum number of column names that a note lists.
const COLUMNS_NOTED_MAX: usize = 100;

/// The column name to look for, for each of [`FIELDS`].
type Names<'a> = [&'a str; FIELDS.len()];

/// The column layout of a CSV file.
pub(super) struct Header {
    pub(super) delimiter: u8,
    pub(super) width: usize,
    /// The offset at which the header ends.
    pub(super) end: usize,
    /// Each field that the file has, with its column.
    pub(super) fields: Vec<(&'static str, usize)>,
    /// The other columns.
    pub(super) ignored: Vec<usize>,
    cells: StringRecord,
    /// The lines above the header, except for blank lines and comments.
    titles: Vec<usize>,
}

/// How much a line looks like a stock, judged by the columns for the price and the quantity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Likeness {
    None,
    /// One of these columns has a number, and the other has text.
    Faint,
    /// One has a number, and the other is empty.
    Partial,
    Full,
}

/// A line that may be the header, split at the delimiter that suits it best.
struct Candidate {
    start: usize,
    end: usize,
    delimiter: u8,
    cells: StringRecord,
    /// How many of its cells name a field.
    known: usize,
}

impl Header {
    /// Finds the first line that names the required columns. `renamed` maps fields to their column names in this file.
    /// Returns `None` if the file has only blank lines and comments.
    pub(super) fn find(
        text: &str,
        renamed: &[(String, String)],
        purpose: Purpose,
    ) -> Result<Option<Self>, ConfigError> {
        if let Some(field) = FIELDS.iter().find(|field| renamed.iter().filter(|(of, _)| of == *field).count() > 1) {
            return Err(ConfigError(format!("--column specifies multiple columns for {field}; choose one")));
        }
        let head = head(text);
        let lines = head.split_inclusive(['\r', '\n']).scan(0, |end, line| {
            *end += line.len();
            Some((*end - line.len(), line))
        });
        let mut others = Vec::new();
        for (start, line) in lines.filter(|(_, line)| !is_blank(line)).take(SEARCHED_LINES_MAX) {
            let candidate = Candidate::at(head, start, renamed);
            // A line that starts with '#' is a comment, unless that is the name of a column of row numbers.
            if is_comment(line) && candidate.known < 2 {
                continue;
            }
            match Self::parse(&candidate, renamed, purpose) {
                Ok(header) => return header.below(&text[..start]).map(Some),
                Err(reason) => others.push((candidate, reason)),
            }
        }
        // Explain what is wrong with the line that is most like a header. A title has only one cell.
        let rank = |line: &Candidate| (line.known, line.cells.iter().filter(|cell| !cell.is_empty()).count() > 1);
        match others.into_iter().min_by_key(|(line, _)| Reverse(rank(line))) {
            // A lone value may be a secret, as in a token file, so the error must not quote it as a column.
            Some((line, _)) if line.known == 0 && line.cells.len() == 1 => Err(ConfigError(format!(
                "expected a table of stocks, with a header such as name,price,quantity in its first \
                 {SEARCHED_LINES_MAX} lines"
            ))),
            Some((line, reason)) => Err(ConfigError(format!("line {}: {reason}", line_count(&text[..line.start]) + 1))),
            None => Ok(None),
        }
    }

    /// Finds the column of each field in the `line`. Fails if a required column is missing, or if a field has several
    /// columns.
    fn parse(line: &Candidate, renamed: &[(String, String)], purpose: Purpose) -> Result<Self, String> {
        let cells: Vec<String> = line.cells.iter().map(simplified).collect();
        let names = column_names(&cells, renamed);
        // A column that looks like a misspelt `max_quantity` makes that field required. Ignoring the column would list
        // the stocks without their limits.
        let resembles_maximum =
            |cell: &String| matches!(cell.as_str(), "max" | "maximum") || (cell.contains("max") && cell.contains('q'));
        let has_stray_maximum =
            cells.iter().any(|cell| resembles_maximum(cell) && !names.map(simplified).contains(cell));
        let mut fields = Vec::new();
        let mut missing = Vec::new();
        for (field, name) in FIELDS.into_iter().zip(names) {
            let wanted = simplified(name);
            let columns: Vec<usize> = (0..cells.len()).filter(|column| cells[*column] == wanted).collect();
            let is_optional = !purpose.required_fields().contains(&field);
            match columns[..] {
                // `--column FIELD=` says that the file has no column for this field.
                _ if is_optional && name.is_empty() => {}
                [column] => fields.push((field, column)),
                // An optional field may be absent, unless the user specified a column for it.
                [] if is_optional && name == field && !(field == "max_quantity" && has_stray_maximum) => {}
                [] => missing.push(name),
                _ => return Err(format!("the header has {} columns for {field}; keep one", columns.len())),
            }
        }
        // A file with only names would be a no-op.
        if missing.is_empty() && fields.len() == 1 {
            missing.push("a price, a quantity or a rule");
        }
        let ignored = (0..cells.len()).filter(|column| fields.iter().all(|(_, used)| used != column)).collect();
        let Candidate { delimiter, end, .. } = *line;
        let header =
            Self { delimiter, width: cells.len(), end, fields, ignored, cells: line.cells.clone(), titles: Vec::new() };
        if missing.is_empty() {
            return Ok(header);
        }
        let others = if header.ignored.is_empty() { "none".into() } else { header.ignored_names(COLUMNS_SHOWN_MAX) };
        let next = match missing[..] {
            ["max_quantity"] => "import with --column max_quantity=COLUMN, or with --column max_quantity= for none",
            _ if missing.iter().any(|name| !name.is_ascii()) => "check the spelling, and save the file as UTF-8",
            ["price" | "quantity"] if others == "none" => {
                "add that column, or import with --update to change existing stocks"
            }
            _ => "add or rename columns, or import with --column FIELD=COLUMN",
        };
        Err(format!("the header is missing {} (other columns: {others}); {next}", missing.join(" and ")))
    }

    /// Records the lines of the text `above` the header as titles. Fails if one is a stock, as happens when a sheet is
    /// sorted together with its header.
    fn below(mut self, above: &str) -> Result<Self, ConfigError> {
        for (number, line) in (1..).zip(input::lines(above)).filter(|(_, line)| !is_blank(line) && !is_comment(line)) {
            if self.likeness(line) == Likeness::Full {
                let header = line_count(above) + 1;
                let reason = format!("this looks like a stock, but the header is below it, on line {header}");
                return Err(ConfigError(format!("line {number}: {reason}; move the header up")));
            }
            self.titles.push(number);
        }
        Ok(self)
    }

    /// Reads one line of the file as a row, to see whether it could be a stock.
    pub(super) fn likeness(&self, line: &str) -> Likeness {
        // The line may start or end inside a quoted value, so it is also split without regard to quotes. This needs no
        // CSV reader, which is slow to create.
        let delimiter = char::from(self.delimiter);
        let mut is_quoted = false;
        let outside_quotes = |character: char| {
            is_quoted ^= character == '"';
            character == delimiter && !is_quoted
        };
        let of_cells = |cells: Vec<&str>| {
            if self.fields.iter().any(|(_, column)| *column >= cells.len()) {
                return Likeness::None;
            }
            let columns = self.fields.iter().filter(|(field, _)| matches!(*field, "price" | "quantity"));
            let values: Vec<&str> = columns.map(|(_, column)| trimmed(cells[*column])).collect();
            match values.iter().filter(|value| is_numeric(value)).count() {
                // The file changes only rules, so a row shows by having all its values.
                0 if values.is_empty() && cells.len() == self.width && !cells.contains(&"") => Likeness::Full,
                0 => Likeness::None,
                numbers if numbers == values.len() => Likeness::Full,
                _ if values.contains(&"") => Likeness::Partial,
                _ => Likeness::Faint,
            }
        };
        of_cells(line.split(outside_quotes).collect()).max(of_cells(line.split(delimiter).collect()))
    }

    /// The name of a column for a message, or its number if it has none.
    pub(super) fn name_of(&self, column: usize) -> String {
        match self.cells.get(column).map(trimmed) {
            None | Some("") => format!("number {}", column + 1),
            Some(name) => quoted(name),
        }
    }

    pub(super) fn columns(&self) -> Columns {
        self.fields.iter().map(|&(field, column)| (field, self.name_of(column))).collect()
    }

    /// Says which lines above the header and which columns are ignored.
    pub(super) fn notes(&self) -> Vec<String> {
        let columns =
            (!self.ignored.is_empty()).then(|| format!("ignored columns: {}", self.ignored_names(COLUMNS_NOTED_MAX)));
        // Whoever edits an export would expect the column `quantity` to count.
        let ignores_quantity = self.ignored.iter().any(|column| simplified(&self.cells[*column]) == "quantity");
        let units = self.fields.iter().find(|(field, _)| ignores_quantity && *field == "quantity");
        let units =
            units.map(|(_, column)| format!("the units come from {}, not from quantity", self.name_of(*column)));
        let titles = skipped_note("above the header", &self.titles, self.titles.len());
        titles.into_iter().chain(columns).chain(units).collect()
    }

    fn ignored_names(&self, shown_max: usize) -> String {
        abridged(self.ignored.iter().map(|column| self.name_of(*column)), shown_max, ", ")
    }
}

impl Candidate {
    /// Splits the line at the offset `start` with the delimiter that finds the most known columns. On a tie, takes the
    /// one that finds the most columns overall, so that an error message lists them separately.
    fn at(text: &str, start: usize, renamed: &[(String, String)]) -> Self {
        let split = |delimiter| {
            let mut reader = reader(delimiter).from_reader(&text.as_bytes()[start..]);
            let cells = reader.records().next().and_then(Result::ok).unwrap_or_default();
            let simple: Vec<String> = cells.iter().map(simplified).collect();
            let names = column_names(&simple, renamed).map(simplified);
            let known = simple.iter().filter(|cell| !cell.is_empty() && names.contains(cell)).count();
            Self { start, end: start + reader.position().byte() as usize, delimiter, cells, known }
        };
        DELIMITERS
            .into_iter()
            .map(split)
            .max_by_key(|line| (line.known, line.cells.len()))
            .expect("there are delimiters")
    }
}

/// A reader for rows of any length.
pub(super) fn reader(delimiter: u8) -> ReaderBuilder {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(delimiter).has_headers(false).flexible(true);
    builder
}

/// The column names to look for in a header with these simplified `cells`.
fn column_names<'a>(cells: &[String], renamed: &'a [(String, String)]) -> Names<'a> {
    // An import sets the units on hand. If the file has an `on_hand` column, use it: the `quantity` column then counts
    // only the units that are not held.
    let usual =
        |field| if field == "quantity" && cells.iter().any(|cell| cell == "onhand") { "on_hand" } else { field };
    FIELDS.map(|field| renamed.iter().find(|(of, _)| of == field).map_or_else(|| usual(field), |(_, name)| name))
}

/// Whether a line has no values, or is the `sep=;` that tells Excel the delimiter.
fn is_blank(line: &str) -> bool {
    line.bytes().all(|byte| DELIMITERS.contains(&byte) || b"\" \r\n".contains(&byte))
        || line.trim_start_matches('"').starts_with("sep=")
}

/// Removes the spaces and quotes around a value. The CSV reader leaves quotes in place if a space precedes them.
/// Exports write `="0017"` or `'0017` to keep a spreadsheet from reading a text as a number.
pub(super) fn trimmed(cell: &str) -> &str {
    let cell = cell.trim();
    let unquoted = cell.strip_prefix('=').unwrap_or(cell).strip_prefix('"').and_then(|inner| inner.strip_suffix('"'));
    unquoted.or_else(|| cell.strip_prefix('\'')).unwrap_or(cell)
}

/// Normalizes a column name to lower case without separators, so that `Max Quantity` matches `max_quantity`.
fn simplified(column: &str) -> String {
    trimmed(column).to_lowercase().replace(|c: char| c.is_whitespace() || "_-.".contains(c), "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_of_other_columns_is_shortened() {
        let find = |fields: &str, count: usize| {
            let others: Vec<String> = (0..count).map(|number| format!("c{number}")).collect();
            Header::find(&format!("{fields},{}", others.join(",")), &[], Purpose::Add)
        };
        for (extra, end) in [(0, ""), (1, ", and 1 more")] {
            let error = find("name,price", COLUMNS_SHOWN_MAX + extra).err().unwrap().to_string();
            assert!(error.contains(&format!("\"c{}\"{end})", COLUMNS_SHOWN_MAX - 1)), "{error}");
            let notes = find("name,price,quantity", COLUMNS_NOTED_MAX + extra).unwrap().unwrap().notes();
            assert!(notes[0].ends_with(&format!("\"c{}\"{end}", COLUMNS_NOTED_MAX - 1)), "{notes:?}");
        }
    }
}
