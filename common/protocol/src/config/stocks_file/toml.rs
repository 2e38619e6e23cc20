//! Splits a TOML stocks file into entries.
//!
//! The TOML library keeps every token, every parser event and a tree for each table until a document is complete. That
//! is about 2 KB for a stock of 60 bytes. So each `[[stock]]` table is parsed as a document of its own.

use toml::de::{DeTable, DeValue};

use super::{
    ENTRIES_MAX, ENTRY_BYTES_MAX, FIELDS,
    entry::{Entry, Faults, Field},
    head, is_comment, too_many_stocks,
};
use crate::{
    config::ConfigError,
    input::{self, quoted, toml_syntax_error},
};

/// Whether the file has a `[[stock]]` table, or its first line after the comments starts like one or assigns a known
/// key.
pub(super) fn is_toml(text: &str) -> bool {
    let first = input::lines(text).find(|line| !is_comment(line)).unwrap_or_default().trim();
    let has_key = first.split_once('=').is_some_and(|(key, _)| key.trim() == "stock" || FIELDS.contains(&key.trim()));
    // The title of a report can have brackets too, as in "[Shop] Stock list".
    let is_table = first.starts_with("[[") || first.starts_with("[stock");
    is_table || has_key || head(text).lines().any(|line| line.trim() == "[[stock]]")
}

/// Returns one entry per `[[stock]]` table, without the fields that `renamed` maps to no column.
pub(super) fn entries(
    text: &str,
    renamed: &[(String, String)],
    faults: &mut Faults,
) -> Result<Vec<Entry>, ConfigError> {
    if renamed.iter().any(|(_, column)| !column.is_empty()) {
        return Err(ConfigError("this is a TOML file, which has no columns; --column can only ignore a field".into()));
    }
    // The offset and the line at which each document starts. A multi-line string could have a line that starts with
    // `[[`, but no valid value does.
    let mut starts = vec![(0, 1)];
    let mut offset = 0;
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        if line.trim_start().starts_with("[[") {
            starts.push((offset, number));
        }
        if starts.len() > ENTRIES_MAX {
            return Err(too_many_stocks());
        }
        offset += line.len();
    }
    let ends = starts.iter().skip(1).map(|(start, _)| *start).chain([text.len()]);
    let mut entries = Vec::with_capacity(starts.len());
    for (&(start, line), end) in starts.iter().zip(ends) {
        if end - start > ENTRY_BYTES_MAX {
            let reason = "this table is larger than 1 MiB; give each stock its own [[stock]] table";
            return Err(ConfigError(format!("line {line}: {reason}")));
        }
        add_document(&text[start..end], line, &mut entries, faults)?;
        if entries.len() > ENTRIES_MAX {
            return Err(too_many_stocks());
        }
    }
    for entry in &mut entries {
        entry.fields.retain(|field| renamed.iter().all(|(ignored, _)| ignored != field.name));
    }
    Ok(entries)
}

/// Adds the stocks of `text`, a part of the file that starts at `first_line`, to `entries`.
fn add_document(
    text: &str,
    first_line: usize,
    entries: &mut Vec<Entry>,
    faults: &mut Faults,
) -> Result<(), ConfigError> {
    let document = DeTable::parse(text).map_err(|error| ConfigError(toml_syntax_error(text, first_line, &error)))?;
    // `line` converts a byte offset in `text` to a line number.
    let ends: Vec<usize> = text.match_indices('\n').map(|(end, _)| end).collect();
    let line = |position: usize| first_line + ends.partition_point(|end| *end < position);
    for (key, value) in document.get_ref() {
        let Some(stocks) = value.get_ref().as_array().filter(|_| key.get_ref() == "stock") else {
            faults.add(line(key.span().start), format!("expected [[stock]], got {}", quoted(key.get_ref())));
            continue;
        };
        for stock in stocks.iter() {
            let table = stock.get_ref().as_table();
            let mut fields = Vec::with_capacity(table.map_or(0, DeTable::len));
            for (key, value) in table.into_iter().flatten() {
                let line = line(key.span().start);
                let Some(name) = FIELDS.into_iter().find(|name| name == key.get_ref()) else {
                    let known = FIELDS.join(", ");
                    faults.add(line, format!("unknown field {}, expected one of {known}", quoted(key.get_ref())));
                    continue;
                };
                let value = match value.get_ref() {
                    DeValue::String(value) => value.to_string(),
                    DeValue::Integer(_) | DeValue::Float(_) if name == "name" && text[value.span()].contains('_') => {
                        faults.add(line, "TOML drops the underscores of a number, so put this name in quotes".into());
                        text[value.span()].to_owned()
                    }
                    DeValue::Integer(value) => value.to_string(),
                    DeValue::Float(value) => value.to_string(),
                    _ => text[value.span()].to_owned(),
                };
                fields.push(Field { line, name, value: value.into() });
            }
            entries.push(Entry { line: line(stock.span().start), fields, is_marked_total: false });
        }
    }
    Ok(())
}
