//! CSV (RFC 4180) in which a spreadsheet neither runs nor converts text.

use std::{fmt::Display, io::Write};

/// A spreadsheet runs a cell that starts with one of these as a formula. Some skip spaces first.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
/// The letters that a number or a time can have, as in `1E5` or `9 PM`.
const NUMBER_WORDS: [&str; 7] = ["e", "t", "z", "a", "p", "am", "pm"];
/// How the names of the months start.
const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];

/// One line of a CSV file.
pub struct Record<'a>(&'a mut Vec<u8>);

impl Record<'_> {
    /// Appends a line with the values that `fill` adds.
    pub fn write(out: &mut Vec<u8>, fill: impl FnOnce(&mut Record<'_>)) {
        let mut record = Record(out);
        fill(&mut record);
        record.end();
    }

    /// Adds one line for each of the `parts` of an item, or a single line with `None` if it has no parts.
    pub fn each<P>(&mut self, parts: &[P], fill: impl Fn(&mut Self, Option<&P>)) {
        fill(self, parts.first());
        for part in parts.iter().skip(1) {
            self.end();
            fill(self, Some(part));
        }
    }

    fn end(&mut self) {
        // Each value ends with a comma.
        self.0.pop();
        self.0.push(b'\n');
    }

    /// Adds a number, a time or one of our own words.
    pub fn value(&mut self, value: impl Display) -> &mut Self {
        write!(self.0, "{value},").expect("a vector takes any bytes");
        self
    }

    /// Like [`Self::value`]. A missing value is empty.
    pub fn optional(&mut self, value: Option<impl Display>) -> &mut Self {
        match value {
            Some(value) => self.value(value),
            None => self.value(""),
        }
    }

    /// Adds text that somebody else has chosen. It gets an apostrophe in front if a spreadsheet would not keep it, or
    /// if it starts with one. So removing one apostrophe always gives the original, as `bazaar stocks import` does.
    pub fn text<'t>(&mut self, text: impl Into<Option<&'t str>>) -> &mut Self {
        let text = text.into().unwrap_or_default();
        let is_marked = text.starts_with('\'') || text.trim_start().starts_with(FORMULA_STARTS) || is_converted(text);
        let mark = if is_marked { "'" } else { "" };
        // Many spreadsheets also split at semicolons, and a formula could follow one.
        if text.bytes().any(|byte| matches!(byte, b',' | b';' | b'"' | b'\t' | b'\r' | b'\n')) {
            return self.value(format_args!("\"{mark}{}\"", text.replace('"', "\"\"")));
        }
        [mark, text, ","].iter().for_each(|part| self.0.extend_from_slice(part.as_bytes()));
        self
    }
}

/// Whether a spreadsheet may take the text for a number, a date, a time or a truth value, such as `0017` or `SEPT2`.
fn is_converted(text: &str) -> bool {
    let is_any = |words: &[&str], text: &str| words.iter().any(|word| word.eq_ignore_ascii_case(text));
    let is_part = |word: &str| {
        word.is_empty() || is_any(&NUMBER_WORDS, word) || word.get(..3).is_some_and(|start| is_any(&MONTHS, start))
    };
    let has_digit = text.bytes().any(|byte| byte.is_ascii_digit());
    (has_digit && text.split(|c: char| !c.is_alphabetic()).all(is_part)) || is_any(&["true", "false"], text)
}
