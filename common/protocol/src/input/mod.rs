//! Text that people type or save: how to read its [`numbers`], and how to show it in a message.
//!
//! A file can come from anybody, so no part of it may reach a terminal unescaped.

pub mod numbers;

/// The maximum number of characters of a value that a message quotes.
const QUOTED_CHARS_MAX: usize = 60;

/// Quotes and escapes a value for a message, truncated to `QUOTED_CHARS_MAX` characters.
pub fn quoted(value: &str) -> String {
    match value.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((end, _)) => format!("{:?}...", &value[..end]),
        None => format!("{value:?}"),
    }
}

/// Escapes the characters of a message that are invisible or that a terminal would act on.
pub fn escaped(message: &str) -> String {
    let mut shown = String::with_capacity(message.len());
    for character in message.chars() {
        match character {
            ' '..='~' => shown.push(character),
            _ => shown.extend(character.escape_debug()),
        }
    }
    shown
}

/// The lines of a text, whether they end with LF, CRLF or CR.
pub fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().flat_map(|line| line.split('\r'))
}

/// Describes a syntax error in the TOML `text`, which starts at line `first_line` of its file. The message does not
/// quote the line, which may contain a token.
pub fn toml_syntax_error(text: &str, first_line: usize, error: &toml::de::Error) -> String {
    let before = &text[..text.floor_char_boundary(error.span().unwrap_or_default().start)];
    let start = before.rfind('\n').map_or(0, |end| end + 1);
    let line = first_line + before.matches('\n').count();
    let column = before[start..].chars().count() + 1;
    // Text from a web page or a word processor has no-break spaces and curly quotes, which look like the right ones.
    let code = text[start..].lines().next().and_then(|line| line.split('#').next()).unwrap_or_default();
    let stray = code.chars().find(|character| !matches!(character, '\t' | ' '..='_' | 'a'..='~'));
    let hint = stray.map(|stray| format!(" (the line has the character {stray:?})")).unwrap_or_default();
    format!("line {line}, column {column}: {}{hint}", error.message())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_value_is_quoted_in_part() {
        let longest = "ü".repeat(QUOTED_CHARS_MAX);
        assert_eq!(quoted(&longest), format!("\"{longest}\""));
        assert_eq!(quoted(&format!("{longest}x")), format!("\"{longest}\"..."));
    }

    #[test]
    fn only_invisible_characters_are_escaped() {
        assert_eq!(escaped("'Größe' \"a\\b\"\x1b[2J\r\u{9b}\u{202e}"), r#"'Größe' "a\b"\u{1b}[2J\r\u{9b}\u{202e}"#);
    }
}
