//! Terminal-friendly JSON: one line per field of the outer objects and per item of their lists.

use std::io::{self, Write};

use axum::{
    http::header,
    response::{IntoResponse, Response},
};
use serde::Serialize;
use serde_json::{Serializer, ser::Formatter};

/// Object fields get their own line down to this nesting depth, and list items one level deeper.
const DEPTH_MAX: usize = 3;

/// A JSON response in which only the outer levels are broken into lines. Full pretty-printing would take ten lines for
/// each event.
pub(super) struct Outline<T>(pub(super) T);

impl<T: Serialize> Outline<T> {
    /// Serializes the value as JSON, with line breaks in the outer levels and a newline at the end.
    fn text(&self) -> Vec<u8> {
        let mut text = Vec::new();
        let mut serializer = Serializer::with_formatter(&mut text, Lines::default());
        self.0.serialize(&mut serializer).expect("a response can be serialized");
        text.push(b'\n');
        text
    }
}

impl<T: Serialize> IntoResponse for Outline<T> {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/json")], self.text()).into_response()
    }
}

/// A JSON formatter that starts a new, indented line for each field or item of the outer levels.
#[derive(Default)]
struct Lines {
    /// The current nesting depth.
    depth: usize,
}

impl Lines {
    /// Writes the comma before a field or item, and starts a new line unless the nesting is deeper than `depth_max`.
    fn begin_item<W: Write + ?Sized>(&self, writer: &mut W, is_first: bool, depth_max: usize) -> io::Result<()> {
        writer.write_all(if is_first { b"" } else { b"," })?;
        if self.depth <= depth_max { write!(writer, "\n{}", "  ".repeat(self.depth)) } else { Ok(()) }
    }
}

impl Formatter for Lines {
    fn begin_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.depth += 1;
        writer.write_all(b"{")
    }

    fn end_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.depth -= 1;
        writer.write_all(b"}")
    }

    fn begin_array<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.depth += 1;
        writer.write_all(b"[")
    }

    fn end_array<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.depth -= 1;
        writer.write_all(b"]")
    }

    fn begin_object_key<W: Write + ?Sized>(&mut self, writer: &mut W, is_first: bool) -> io::Result<()> {
        self.begin_item(writer, is_first, DEPTH_MAX)
    }

    fn begin_array_value<W: Write + ?Sized>(&mut self, writer: &mut W, is_first: bool) -> io::Result<()> {
        self.begin_item(writer, is_first, DEPTH_MAX + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_item_of_a_list_takes_one_line() {
        let value = serde_json::json!({"data": {"events": [{"a": 1, "b": [2, 3]}, {"a": 4}], "id": 5}});
        let expected = r#"{
  "data":{
    "events":[
      {"a":1,"b":[2,3]},
      {"a":4}],
    "id":5}}
"#;
        assert_eq!(String::from_utf8(Outline(value).text()).unwrap(), expected);
    }
}
