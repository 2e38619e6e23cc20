//! Reads a value as its JSON text, so that large sums lose no precision to floating point.

use std::fmt;

use serde::{Deserialize, Deserializer, de};
use serde_json::{Value, value::RawValue};

/// A float keeps 15 digits, two of which are the cents.
const EXACT_BELOW: f64 = 1e13;

/// Returns the next value as JSON text. Unlike a [`RawValue`], this also works inside a tagged enum or a flattened struct.
///
/// # Errors
/// In those places, serde has already converted all numbers to floats. One that may have been rounded is an error.
pub fn json_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    // With this name, serde_json passes the text, as it does for a `RawValue`. The name is private to serde_json; if it
    // changes, a test of `Total` fails. A `Value` has floats only, so its text may be rounded already.
    deserializer.deserialize_newtype_struct("$serde_json::private::RawValue", TextVisitor)
}

struct TextVisitor;

impl<'de> de::Visitor<'de> for TextVisitor {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    /// serde_json calls this with the original text.
    fn visit_map<A: de::MapAccess<'de>>(self, text: A) -> Result<String, A::Error> {
        Ok(Box::<RawValue>::deserialize(de::value::MapAccessDeserializer::new(text))?.get().to_owned())
    }

    /// All other deserializers call this.
    fn visit_newtype_struct<D: Deserializer<'de>>(self, deserializer: D) -> Result<String, D::Error> {
        let value = Value::deserialize(deserializer)?;
        if is_exact(&value) { Ok(value.to_string()) } else { Err(de::Error::custom("an amount may have been rounded")) }
    }
}

fn is_exact(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().all(is_exact),
        Value::Object(fields) => fields.values().all(is_exact),
        _ => !value.is_f64() || value.as_f64().is_some_and(|amount| amount.abs() < EXACT_BELOW),
    }
}
