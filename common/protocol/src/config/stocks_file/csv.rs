//! Parses CSV exports from spreadsheets and shops.

use csv::{ReaderBuilder, StringRecord};

use super::{FIELDS, Faults, Field, Purpose, RawStock, is_comment, quoted};
use crate::config::ConfigError;

const DELIMITERS: [u8; 4] = *b"|\t;,";
/// The maximum number of column names that an error message lists.
const COLUMNS_SHOWN_MAX: usize = 8;

/// Splits a CSV file into unvalidated stocks, and also returns the names of the ignored columns. The delimiter is
/// detected from the header. `renamed` maps fields to their column names in this file.
pub(super) fn entries(
    text: &str,
    renamed: &[(String, String)],
    purpose: Purpose,
    faults: &mut Faults,
) -> Result<(Vec<RawStock>, Vec<String>), ConfigError> {
    if let Some(field) = FIELDS.iter().find(|field| renamed.iter().filter(|(of, _)| of == *field).count() > 1) {
        return Err(ConfigError(format!("--column specifies multiple columns for {field}; choose one")));
    }
    // The column name to look for, for each of `FIELDS`. The first three are the name, the price and the quantity.
    let mut names = FIELDS.map(|field| renamed.iter().find(|(of, _)| of == field).map_or(field, |(_, name)| name));
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut rest = text.as_str();
    let mut line = 1;
    // Skip the blank lines, comments and Excel's `sep=;` before the header; the header itself shows the delimiter. A
    // line that starts with '#' is the header if a delimiter follows (a column of row numbers), or if it names the
    // first three fields.
    while let Some((first, others)) = rest.split_once('\n') {
        let is_blank = first.bytes().all(|byte| DELIMITERS.contains(&byte));
        let cells = first.split(DELIMITERS.map(char::from)).map(simplified);
        let is_header = matches!(first.as_bytes(), [b'#', next, ..] if DELIMITERS.contains(next))
            || cells.filter(|cell| names.map(simplified)[..3].contains(cell)).count() == 3;
        if is_header || !(is_blank || is_comment(first) || first.trim_start_matches('"').starts_with("sep=")) {
            break;
        }
        rest = others;
        line += 1;
    }
    let reader = |delimiter| {
        ReaderBuilder::new().delimiter(delimiter).has_headers(false).flexible(true).from_reader(rest.as_bytes())
    };
    // Choose the delimiter that finds the most known columns in the header. On a tie, choose the one that finds the
    // most columns overall, so that an error message lists them separately.
    let delimiter = DELIMITERS.into_iter().max_by_key(|delimiter| {
        let header = reader(*delimiter).headers().cloned().unwrap_or_default();
        (header.iter().filter(|cell| names.map(simplified).contains(&simplified(cell))).count(), header.len())
    });
    let delimiter = delimiter.expect("there are delimiters");
    // An import sets the units on hand. If the file has an `on_hand` column, use it: the `quantity` column then counts
    // only the units that are not held.
    let has_on_hand =
        reader(delimiter).headers().is_ok_and(|header| header.iter().any(|cell| simplified(cell) == "onhand"));
    if has_on_hand && renamed.iter().all(|(field, _)| field != "quantity") {
        names = names.map(|name| if name == "quantity" { "on_hand" } else { name });
    }
    let mut reader = reader(delimiter);

    let mut entries = Vec::new();
    let mut header = None;
    let mut row = StringRecord::new();
    let mut start = 0;
    while reader.read_record(&mut row).map_err(|error| ConfigError(error.to_string()))? {
        // Compute `at`, the line number of this row. The reader skips empty lines, so they are counted here.
        let consumed = &rest[start..reader.position().byte() as usize];
        let source = consumed.trim_start_matches('\n');
        let at = line + consumed.len() - source.len();
        start += consumed.len();
        line += consumed.matches('\n').count();
        if !is_quoted_correctly(source, &row) {
            let reason = "malformed quoted value; end it with a quote, and escape inner quotes as \"\"";
            return Err(ConfigError(format!("line {at}: {reason}")));
        }
        // A row of several values is never a comment: "#1001" is a common article or order number.
        if row.iter().all(|cell| cell.trim().is_empty()) || (row.len() == 1 && is_comment(source)) {
            continue;
        }
        match &header {
            None => {
                header =
                    Some(Header::parse(&row, names, purpose).map_err(|why| ConfigError(format!("line {at}: {why}")))?)
            }
            // Even an extra empty value is an error: an unquoted decimal comma may have shifted the others.
            Some(Header { width, .. }) if row.len() != *width => {
                faults.add(at, format!("expected {width} values to match the header, got {}", row.len()));
            }
            Some(Header { fields, .. }) => {
                let field = |&(name, column): &(&str, usize)| Field {
                    line: at,
                    name: name.into(),
                    value: trimmed(&row[column]).into(),
                };
                // An empty cell counts as an omitted field.
                let fields = fields.iter().map(field).filter(|field| !field.value.is_empty()).collect();
                entries.push(RawStock { line: at, fields });
            }
        }
    }
    Ok((entries, header.map(|header| header.ignored).unwrap_or_default()))
}

/// Whether each quoted value in `source` follows RFC 4180. The csv crate accepts any input: it would read `"1"5` as 15,
/// and treat all rows after an unclosed quote as part of one value.
fn is_quoted_correctly(mut source: &str, row: &StringRecord) -> bool {
    for cell in row {
        // Write the cell back as CSV, and check that the source has exactly that text. Then skip the delimiter.
        let written = if source.starts_with('"') { format!("\"{}\"", cell.replace('"', "\"\"")) } else { cell.into() };
        let Some(rest) = source.strip_prefix(&written) else { return false };
        source = rest.get(1..).unwrap_or_default();
    }
    true
}

/// Removes the spaces and quotes around a value. The CSV reader leaves quotes in place if a space precedes them.
fn trimmed(cell: &str) -> &str {
    cell.trim().strip_prefix('"').and_then(|inner| inner.strip_suffix('"')).unwrap_or(cell.trim())
}

/// Normalizes a column name to lower case without separators, so that `Max Quantity` matches `max_quantity`.
fn simplified(column: &str) -> String {
    trimmed(column).to_lowercase().replace([' ', '_', '-', '.'], "")
}

/// The column layout from a CSV header row.
struct Header {
    width: usize,
    /// Each field that the file has, with its column.
    fields: Vec<(&'static str, usize)>,
    ignored: Vec<String>,
}

impl Header {
    /// Finds the column of each field in the header `row`. `names` has the expected column name for each of [`FIELDS`].
    /// Fails if a required column is missing, or if a field has several columns.
    fn parse(row: &StringRecord, names: [&str; FIELDS.len()], purpose: Purpose) -> Result<Self, String> {
        let cells: Vec<String> = row.iter().map(simplified).collect();
        // A column that looks like a misspelt `max_quantity` makes that field required. Ignoring the column would list
        // the stocks without their limits.
        let resembles_maximum =
            |cell: &String| matches!(cell.as_str(), "max" | "maximum") || (cell.contains("max") && cell.contains('q'));
        let has_stray_maximum =
            cells.iter().any(|cell| resembles_maximum(cell) && !names.map(simplified).contains(cell));
        let mut fields = Vec::new();
        let mut missing = Vec::new();
        for (field, name) in FIELDS.into_iter().zip(names) {
            let columns: Vec<usize> = (0..cells.len()).filter(|column| cells[*column] == simplified(name)).collect();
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
        let others = row.iter().enumerate().filter(|(column, _)| fields.iter().all(|(_, used)| used != column));
        let name = |(column, cell): (usize, &str)| {
            if cell.is_empty() { format!("number {}", column + 1) } else { quoted(cell) }
        };
        let mut ignored: Vec<String> = others.map(name).collect();
        if missing.is_empty() {
            return Ok(Self { width: row.len(), fields, ignored });
        }
        if ignored.len() > COLUMNS_SHOWN_MAX {
            ignored.splice(COLUMNS_SHOWN_MAX.., ["...".into()]);
        }
        let others = if ignored.is_empty() { "none".into() } else { ignored.join(", ") };
        let next = match missing[..] {
            ["max_quantity"] => "import with --column max_quantity=COLUMN, or with --column max_quantity= for none",
            _ => "add or rename columns, or import with --column FIELD=COLUMN",
        };
        Err(format!("the header is missing {} (other columns: {others}); {next}", missing.join(" and ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_shortens_the_list_of_other_columns() {
        let others: Vec<String> = (0..=COLUMNS_SHOWN_MAX).map(|number| format!("c{number}")).collect();
        let named: Vec<String> = others.iter().map(|column| quoted(column)).collect();
        let parse = |fields: &[&str], count: usize| {
            let row = fields.iter().copied().chain(others[..count].iter().map(String::as_str)).collect();
            Header::parse(&row, FIELDS, Purpose::Add).map(|header| header.ignored)
        };
        let shown = named[..COLUMNS_SHOWN_MAX].join(", ");
        for (count, end) in [(COLUMNS_SHOWN_MAX, ""), (COLUMNS_SHOWN_MAX + 1, ", ...")] {
            let error = parse(&["name", "price"], count).unwrap_err();
            assert!(
                error.starts_with(&format!("the header is missing quantity (other columns: {shown}{end})")),
                "{error}"
            );
        }
        assert_eq!(parse(&["name", "price", "quantity"], others.len()), Ok(named));
    }
}
