//! JSON for a terminal: a value takes one line if it fits, and otherwise one line for each field or item.

use axum::{
    http::header,
    response::{IntoResponse, Response},
};
use serde::Serialize;

/// A value that would be wider than this is broken into lines. The rest of 120 columns is for closing brackets.
const COLUMNS_MAX: usize = 116;

/// A JSON response that is laid out for reading. Full pretty-printing would fill several screens.
pub(super) struct Outline<T>(pub(super) T);

impl<T: Serialize> Outline<T> {
    fn text(&self) -> String {
        lay_out(&serde_json::to_string(&self.0).expect("a response can be serialized"), "") + "\n"
    }
}

impl<T: Serialize> IntoResponse for Outline<T> {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/json")], self.text()).into_response()
    }
}

/// Lays out compact JSON, which is a value or a `"name":value` pair and starts at this `indent`. The items of a list
/// are never broken, so that `grep` finds whole ones.
fn lay_out(json: &str, indent: &str) -> String {
    let is_list = json.ends_with(']');
    if indent.len() + json.len() <= COLUMNS_MAX || !(is_list || json.ends_with('}')) {
        return json.to_owned();
    }
    let indent = format!("{indent}  ");
    let mut text = String::new();
    let mut start = 0;
    let mut depth = 0;
    let mut is_in_string = false;
    let mut bytes = json.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => drop(bytes.next()),
            _ if is_in_string => {}
            b'{' | b'[' => {
                depth += 1;
                if depth == 1 {
                    text += &json[..=at];
                    start = at + 1;
                }
            }
            b',' | b'}' | b']' if depth == 1 => {
                let part = if is_list { &json[start..at] } else { &lay_out(&json[start..at], &indent) };
                text += &format!("\n{indent}{part}{}", char::from(byte));
                start = at + 1;
            }
            b'}' | b']' => depth -= 1,
            _ => {}
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_wide_values_are_broken_and_each_item_of_a_list_takes_one_line() {
        let wide = serde_json::Value::from("\"},[é\\".repeat(20));
        let value =
            serde_json::json!({"data": {"a": [{"a": wide, "b": [2, 3]}, 4], "b": {"c": 5, "d": []}, "e": wide}});
        let expected = r#"{
  "data":{
    "a":[
      {"a":WIDE,"b":[2,3]},
      4],
    "b":{"c":5,"d":[]},
    "e":WIDE}}
"#;
        assert_eq!(Outline(value).text(), expected.replace("WIDE", &wide.to_string()));
    }

    #[test]
    fn a_value_that_just_fits_with_its_indent_is_not_broken() {
        let json = format!("[{}]", "1".repeat(COLUMNS_MAX - 4));
        assert_eq!(["  ", "   "].map(|indent| lay_out(&json, indent) == json), [true, false]);
    }
}
