//! Splits a CSV export from a spreadsheet or a shop into entries.

use csv::StringRecord;

use super::{
    ENTRIES_MAX, ENTRY_BYTES_MAX, LINES_SHOWN_MAX, Purpose,
    entry::{Columns, Entry, Faults, Field},
    header::{Header, Likeness, reader, trimmed},
    is_comment, line_count, skipped_note, too_many_stocks, totals,
};
use crate::{
    config::ConfigError,
    input::{self, quoted},
};

/// The rows of a CSV file.
#[derive(Default)]
pub(super) struct Table {
    pub(super) entries: Vec<Entry>,
    pub(super) columns: Columns,
    /// What was ignored.
    pub(super) notes: Vec<String>,
}

/// Why the rows of a file cannot be read.
enum Failure {
    /// The quotes of a row do not follow RFC 4180, or they enclose other rows.
    Quotes(ConfigError),
    Other(ConfigError),
}

/// Splits a CSV file into entries. `renamed` maps fields to their column names in this file.
pub(super) fn table(
    text: &str,
    renamed: &[(String, String)],
    purpose: Purpose,
    faults: &mut Faults,
) -> Result<Table, ConfigError> {
    // The reader needs memory for every cell of a line, so check the length first.
    if let Some(index) = input::lines(text).position(|line| line.len() > ENTRY_BYTES_MAX) {
        return Err(too_long(index + 1));
    }
    let Some(header) = Header::find(text, renamed, purpose)? else { return Ok(Table::default()) };
    match rows(text, &header, true, faults) {
        Ok(table) => Ok(table),
        // Tab-separated reports often escape nothing, so a quote there is an ordinary character. That is the right
        // reading if it gives every line the header's number of values.
        Err(Failure::Quotes(error)) if header.delimiter == b'\t' => {
            *faults = Faults::default();
            rows(text, &header, false, faults).ok().filter(|_| faults.count() == 0).ok_or(error)
        }
        Err(Failure::Quotes(error) | Failure::Other(error)) => Err(error),
    }
}

/// Reads the rows below the `header`. Without `quoting`, a quote is an ordinary character.
fn rows(text: &str, header: &Header, quoting: bool, faults: &mut Faults) -> Result<Table, Failure> {
    let body = &text[header.end..];
    let mut reader = reader(header.delimiter).quoting(quoting).from_reader(body.as_bytes());
    let mut entries = Vec::new();
    // The first lines that are no goods, and the number of all.
    let mut skipped = Vec::new();
    let mut skipped_count = 0;
    let mut row = StringRecord::new();
    // The offset in `text` at which the previous row started and ended, and its line number.
    let mut start = 0;
    let mut end = header.end;
    let mut line = 1;
    while reader.read_record(&mut row).map_err(|error| Failure::Other(ConfigError(error.to_string())))? {
        // The reader skips empty lines, so the row starts after those.
        let consumed = &text[end..header.end + reader.position().byte() as usize];
        let source = consumed.trim_start_matches(['\r', '\n']);
        end += consumed.len();
        line += line_count(&text[start..end - source.len()]);
        start = end - source.len();
        let source = source.trim_end_matches(['\r', '\n']);
        if quoting && source.contains('"') {
            let failure = |reason| Failure::Quotes(ConfigError(format!("line {line}: {reason}")));
            check_quotes(source, &row, header).map_err(failure)?;
        }
        // A row of several values is never a comment: "#1001" is a common article or order number.
        if row.iter().all(|cell| cell.trim().is_empty()) || (row.len() == 1 && is_comment(source)) {
            continue;
        }
        // Even an extra empty value is an error: an unquoted decimal comma may have shifted the others.
        if row.len() != header.width {
            let expected = header.width;
            let got = row.len();
            faults
                .add(line, format!("expected {expected} values to match the header, got {got} in {}", quoted(source)));
        } else {
            let entry = entry(&row, header, line);
            // Shops export rows that are not products, such as extra images or the parent of several variants. Those
            // have at most a name.
            if header.ignored.is_empty() || entry.fields.iter().any(|field| field.name != "name") {
                entries.push(entry);
            } else {
                skipped.extend((skipped_count < LINES_SHOWN_MAX).then_some(line));
                skipped_count += 1;
            }
        }
        if faults.count() > ENTRIES_MAX {
            break;
        }
        if entries.len() > ENTRIES_MAX {
            return Err(Failure::Other(too_many_stocks()));
        }
    }
    let mut notes = header.notes();
    notes.extend(skipped_note("with neither a price nor a quantity", &skipped, skipped_count));
    Ok(Table { entries, columns: header.columns(), notes })
}

/// The entry for a row that has the header's number of values. An empty cell counts as an omitted field.
fn entry(row: &StringRecord, header: &Header, line: usize) -> Entry {
    let mut fields = Vec::with_capacity(header.fields.len());
    for &(name, column) in &header.fields {
        let value = trimmed(&row[column]);
        fields.extend((!value.is_empty()).then(|| Field { line, name, value: value.into() }));
    }
    // A report writes "Total" into the first cell that it uses, which need not be in the column of the names.
    let first = row.iter().map(trimmed).find(|cell| !cell.is_empty());
    Entry { line, fields, is_marked_total: first.is_some_and(totals::is_label) }
}

/// Checks the quotes in the `source` of a `row`. The csv crate accepts any input: it would read `"1"5` as 15, and treat
/// all rows after a stray quote as part of one value.
fn check_quotes(source: &str, row: &StringRecord, header: &Header) -> Result<(), String> {
    let advice = "end the value with a quote, and escape inner quotes as \"\"";
    if source.len() > ENTRY_BYTES_MAX {
        return Err(format!("a quoted value makes this row larger than 1 MiB; {advice}"));
    }
    let mut rest = source;
    for (column, cell) in row.iter().enumerate() {
        // Write the cell back as CSV, and check that the source has exactly that text. Then skip the delimiter.
        let written = if rest.starts_with('"') { format!("\"{}\"", cell.replace('"', "\"\"")) } else { cell.into() };
        let Some(after) = rest.strip_prefix(&written) else {
            return Err(format!("malformed quoted value in column {}; {advice}", header.name_of(column)));
        };
        rest = after.get(1..).unwrap_or_default();
    }
    // A stray quote and a later inch mark are valid CSV, and so is a description of several lines. But of a real row's
    // lines, only one has its numbers. Commas are common in prose, so they need more evidence than tabs.
    let enough = if header.delimiter == b'\t' { Likeness::Faint } else { Likeness::Partial };
    if let Some(column) = row.iter().position(|cell| cell.contains(['\r', '\n']))
        && input::lines(source).filter(|line| header.likeness(line) >= enough).count() > 1
    {
        return Err(format!("a quote in column {} encloses the rows that follow; {advice}", header.name_of(column)));
    }
    Ok(())
}

fn too_long(line: usize) -> ConfigError {
    ConfigError(format!("line {line} is longer than 1 MiB, so this is not a list of stocks in CSV"))
}
