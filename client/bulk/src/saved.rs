//! Reads all stocks from one response, without keeping them in memory.
//!
//! The response goes to a scratch file first. A server would not wait for a slow reader of our output, such as a pager.

use std::io::{self, Read, Seek, Write};

use anyhow::{Context, Result, bail};
use bazaar_protocol::{api::StockView, limits::PAGE_STOCKS_MAX};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Deserializer;
use stock_bazaar::Failure;
use tempfile::SpooledTempFile;

use crate::scratch_file;

/// The longest JSON value that can be read. A stock has a few hundred bytes.
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// A response of the form `{"data": [STOCK, ...]}`.
pub struct SavedStocks {
    file: SpooledTempFile,
    /// The first error in writing the file.
    written: io::Result<()>,
    /// The next bytes of the file, of which those before `start` have been parsed.
    buffer: Vec<u8>,
    start: usize,
    is_at_end: bool,
}

impl Default for SavedStocks {
    fn default() -> Self {
        Self { file: scratch_file(), written: Ok(()), buffer: Vec::new(), start: 0, is_at_end: false }
    }
}

impl SavedStocks {
    /// Saves the next part of the response.
    pub fn save(&mut self, chunk: &[u8]) {
        if self.written.is_ok() {
            self.written = self.file.write_all(chunk);
        }
    }

    /// Calls `take` with one page after the other of the stocks whose names start with `prefix`, until it returns `false`.
    pub fn read(mut self, prefix: &str, take: &mut dyn FnMut(&[StockView]) -> bool) -> Result<()> {
        let written = std::mem::replace(&mut self.written, Ok(()));
        written.and_then(|()| self.file.rewind()).context("cannot write a temporary file; check TMPDIR")?;
        self.expect(b'{')?;
        while self.field()? != "data" {
            self.value::<IgnoredAny>()?;
            self.expect(b',')?;
        }
        self.expect(b'[')?;
        let mut page = Vec::new();
        let mut is_over = self.skip(b']')?;
        while !is_over {
            let stock: StockView = self.value()?;
            if stock.name.as_bytes().starts_with(prefix.as_bytes()) {
                page.push(stock);
            }
            is_over = self.skip(b']')?;
            if !is_over {
                self.expect(b',')?;
            }
            if is_over || page.len() == PAGE_STOCKS_MAX {
                is_over |= !take(&page);
                page.clear();
            }
        }
        Ok(())
    }

    /// Reads the name of a field, and its colon.
    fn field(&mut self) -> Result<String> {
        let name = self.value()?;
        self.expect(b':').map(|()| name)
    }

    fn value<T: DeserializeOwned>(&mut self) -> Result<T> {
        let mut values = Deserializer::from_slice(self.rest()?).into_iter();
        let value = values.next().unwrap_or_else(|| Err(serde::de::Error::custom("it ends early")));
        let length = values.byte_offset();
        self.start += length;
        Ok(value.map_err(invalid)?)
    }

    fn expect(&mut self, sign: u8) -> Result<()> {
        if !self.skip(sign)? {
            bail!(invalid(format!("expected '{}'", char::from(sign))));
        }
        Ok(())
    }

    /// Reads this sign if it is next, and returns whether it was.
    fn skip(&mut self, sign: u8) -> Result<bool> {
        let after = self.rest()?.trim_ascii_start().strip_prefix(&[sign]).map(<[u8]>::len);
        self.start = after.map_or(self.start, |after| self.buffer.len() - after);
        Ok(after.is_some())
    }

    /// The bytes that have not been parsed: enough for any value, unless the file ends.
    fn rest(&mut self) -> io::Result<&[u8]> {
        if !self.is_at_end && self.buffer.len() - self.start < VALUE_BYTES_MAX {
            self.buffer.drain(..std::mem::take(&mut self.start));
            let wanted = 4 * VALUE_BYTES_MAX;
            self.is_at_end = (&mut self.file).take(wanted as u64).read_to_end(&mut self.buffer)? < wanted;
        }
        Ok(&self.buffer[self.start..])
    }
}

fn invalid(why: impl std::fmt::Display) -> Failure {
    Failure::Broken(format!("invalid response: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A list of the stocks `S0`, `S1` and so on.
    fn stocks(count: usize) -> String {
        let fields = r#""price":1,"quantity":1,"on_hand":1,"open":true,"trade_volume":0,"version":1,"held":0"#;
        let stock = |number| format!(r#"{{"name":"S{number}",{fields},"sellers":"anyone"}}"#);
        format!("[{}]", Vec::from_iter((0..count).map(stock)).join(" , "))
    }

    /// The names on each page, until `pages_max` have been taken.
    fn pages(response: &str, prefix: &str, pages_max: usize) -> Result<Vec<Vec<String>>> {
        let mut saved = SavedStocks::default();
        response.as_bytes().chunks(1_000).for_each(|chunk| saved.save(chunk));
        let mut pages = Vec::new();
        saved.read(prefix, &mut |page| {
            pages.push(page.iter().map(|stock| stock.name.to_string()).collect());
            pages.len() < pages_max
        })?;
        Ok(pages)
    }

    #[test]
    fn stocks_arrive_in_pages_until_the_reader_has_enough() {
        let count = 3 * PAGE_STOCKS_MAX + 1;
        let response = format!(r#"{{"data":{}}}"#, stocks(count));
        assert!(response.len() > 4 * VALUE_BYTES_MAX, "the buffer must be refilled");
        let names = Vec::from_iter((0..count).map(|number| format!("S{number}")));
        assert_eq!(pages(&response, "", usize::MAX).unwrap(), Vec::from_iter(names.chunks(PAGE_STOCKS_MAX)));
        assert_eq!(pages(&response, "", 1).unwrap(), [&names[..PAGE_STOCKS_MAX]]);
        assert_eq!(pages(&response, "S300", usize::MAX).unwrap(), [["S300", "S3000"]]);
    }

    #[test]
    fn the_fields_of_a_later_server_are_skipped() {
        let response = format!(r#"{{ "a": {{"data": [1]}}, "b": 2, "data": {}, "c": 3 }}"#, stocks(2));
        assert_eq!(pages(&response, "", usize::MAX).unwrap(), [["S0", "S1"]]);
    }

    #[test]
    fn a_long_value_is_read_even_if_it_crosses_the_end_of_the_buffer() {
        let field = format!(r#""a":"{}","#, "x".repeat(VALUE_BYTES_MAX * 9 / 10));
        let response = format!(r#"{{{}"data":{}}}"#, field.repeat(6), stocks(1));
        assert_eq!(pages(&response, "", usize::MAX).unwrap(), [["S0"]]);
    }

    #[test]
    fn a_response_that_is_cut_short_or_is_no_list_is_invalid() {
        let open = format!(r#"{{"data":{}"#, stocks(1).trim_end_matches(']'));
        for (response, reason) in [
            ("<html>", "expected '{'"),
            (r#"{"data":{}}"#, "expected '['"),
            (open.as_str(), "expected ','"),
            (format!("{open},").as_str(), "it ends early"),
        ] {
            assert_eq!(pages(response, "", 1).unwrap_err().to_string(), format!("invalid response: {reason}"));
        }
    }

    #[test]
    fn a_failed_write_is_reported_even_if_later_ones_succeed() {
        let mut saved = SavedStocks { written: Err(io::Error::other("disk full")), ..SavedStocks::default() };
        saved.save(br#"{"data":[]}"#);
        let error = saved.read("", &mut |_| true).unwrap_err();
        assert_eq!(format!("{error:#}"), "cannot write a temporary file; check TMPDIR: disk full");
    }
}
