//! Escapes names, accounts and keys for URLs and shells, and shortens lists for messages.

use std::fmt::Display;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The characters that must be escaped in a URL: all but the unreserved ones of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Percent-encodes the text for use as a path segment or query value.
pub fn url_encoded(text: &str) -> impl Display {
    utf8_percent_encode(text, RESERVED)
}

/// The text as one shell word, quoted if necessary.
pub fn shell_word(text: &str) -> String {
    let quoted = shlex::Quoter::new().allow_nul(true).quote(text);
    quoted.expect("only NUL cannot be quoted").into_owned()
}

/// Joins the first `shown_max` items, and counts the others: `lamp, mug, and 3 more`.
#[cfg(feature = "internal")]
pub fn abridged(mut items: impl ExactSizeIterator<Item: Display>, shown_max: usize, separator: &str) -> String {
    let mut shown: Vec<String> = items.by_ref().take(shown_max).map(|item| item.to_string()).collect();
    if items.len() > 0 {
        shown.push(format!("and {} more", items.len()));
    }
    shown.join(separator)
}
