//! Reads the lines of a basket from the command line or from a file.

use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};
use bazaar_protocol::{
    api::baskets::LineBody,
    input::{self, numbers, quoted},
};
use bazaar_runtime::text_file;

use crate::output::exit::{CliError, Exit};

const LINE_FORM: &str = "expected 'buy|sell NAME QUANTITY[=PRICE][@LIMIT_PRICE]'";

/// Reads the lines of a basket from `file`, or else from the `words` of the command line, three for each line. Returns
/// the same as [`parse_lines`].
pub(super) fn read_lines(words: &[String], file: Option<PathBuf>) -> Result<(Vec<usize>, Vec<LineBody>)> {
    if let Some(file) = file {
        return Ok(parse_lines(&text_file::read_or_stdin(&file, text_file::BASKET)?)?);
    }
    let parsed = (1..).zip(words.chunks(3)).map(|(number, words)| {
        let line = words.join(" ");
        let parsed = match words {
            [side, name, amount] => parse_words(side, name, amount),
            _ => parse_line(line.trim()),
        };
        numbered(number, &line, parsed)
    });
    Ok(parsed.collect::<Result<_, _>>()?)
}

/// Parses the lines of a basket, skipping blank ones. Returns two lists of equal length: the line numbers in the text,
/// counted from 1, and the parsed lines.
fn parse_lines(text: &str) -> Result<(Vec<usize>, Vec<LineBody>), CliError> {
    let lines = (1..).zip(input::lines(text).map(str::trim)).filter(|(_, line)| !line.is_empty());
    lines.map(|(number, line)| numbered(number, line, parse_line(line))).collect()
}

/// Adds its number to a line, or to its error.
fn numbered(number: usize, line: &str, parsed: Result<LineBody>) -> Result<(usize, LineBody), CliError> {
    let invalid = |error| CliError::new(Exit::Usage, format!("invalid line {number} {}: {error}", quoted(line)));
    Ok((number, parsed.map_err(invalid)?))
}

/// Parses a line such as `buy GameStart 3@16`. The stock's name is everything between the first word and the last,
/// because it can contain spaces.
fn parse_line(line: &str) -> Result<LineBody> {
    let (side, rest) = line.split_once(char::is_whitespace).context(LINE_FORM)?;
    let (name, amount) = rest.rsplit_once(char::is_whitespace).context(LINE_FORM)?;
    parse_words(side, name, amount).map_err(|error| match name.contains(['=', '@']) {
        true => anyhow!("{error}; a price cannot contain spaces here"),
        false => error,
    })
}

/// Parses the three parts of a line.
fn parse_words(side: &str, name: &str, amount: &str) -> Result<LineBody> {
    // The amount has the form `QUANTITY[=PRICE][@LIMIT_PRICE]`. Split it at `@` first, and then at `=`.
    let mut limited = amount.splitn(2, '@');
    let mut priced = limited.next().unwrap_or_default().splitn(2, '=');
    let quantity = numbers::trade_quantity(priced.next().unwrap_or_default());
    let price = |text: Option<&str>, what: &str| {
        text.map(numbers::price).transpose().map_err(|invalid| anyhow!("{what}: {invalid}"))
    };
    Ok(LineBody {
        side: side.to_lowercase().parse().context(LINE_FORM)?,
        name: name.trim().parse()?,
        quantity: quantity.map_err(|invalid| anyhow!("quantity: {invalid}; {LINE_FORM}"))?,
        price: price(priced.next(), "price")?,
        limit_price: price(limited.next(), "limit price")?,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lines_keep_their_numbers_and_names_may_contain_any_separator() {
        let (numbers, lines) = parse_lines("Buy BANK  CHARGES 2 3\r\n\n sell\ta@b:1   4@1.5 \n").unwrap();
        assert_eq!(numbers, [1, 3]);
        let expected = json!([
            {"type": "buy", "name": "BANK  CHARGES 2", "quantity": 3},
            {"type": "sell", "name": "a@b:1", "quantity": 4, "limit_price": 1.5},
        ]);
        assert_eq!(lines, serde_json::from_str::<Vec<LineBody>>(&expected.to_string()).unwrap());
    }

    #[test]
    fn a_price_with_a_space_is_explained() {
        for (line, has_price) in [("buy A 1@16,50 €", true), ("buy A 1=1 234,50", true), ("buy A x", false)] {
            let error = parse_line(line).unwrap_err().to_string();
            assert_eq!(error.ends_with("; a price cannot contain spaces here"), has_price, "{error}");
        }
    }

    #[test]
    fn an_invalid_line_is_named() {
        let malformed = ["buy A", "buy  3", "A 3 buy", "buy 3 A", "buy Ä 1"];
        let bad_amounts = ["buy A 0", "buy A -1", "buy A 1@", "buy A 1@0.001", "buy A 1@2@3", "buy A 1=2=3"];
        for line in malformed.into_iter().chain(bad_amounts) {
            let error = parse_lines(&format!("buy A 1\n{line}")).unwrap_err().to_string();
            assert!(error.starts_with(&format!("invalid line 2 {line:?}: ")), "{error}");
        }
    }

    #[test]
    fn an_invalid_amount_says_which_of_its_parts_is_wrong_and_why() {
        let quantity = numbers::trade_quantity("x").unwrap_err();
        let price = numbers::price("x").unwrap_err();
        for (amount, reason) in [
            ("x=2@3", format!("quantity: {quantity}; {LINE_FORM}")),
            ("1=x@3", format!("price: {price}")),
            ("1=2@x", format!("limit price: {price}")),
        ] {
            assert_eq!(parse_line(&format!("buy A {amount}")).unwrap_err().to_string(), reason);
        }
    }
}
