//! Checks that a description is safe for generated clients.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::Document;

/// The request fields that may be null. Generated clients send null for each of them that the caller omits. So add a
/// field only if null means the same as leaving it out, and if leaving it out lifts no limit.
const NULLABLE: [&str; 7] = ["key", "reference", "account", "price", "on_hand", "quantity", "open"];
/// Batch results are untagged. Instead, the API guarantees that none has both `error` and another of these fields.
const EXCLUSIVE: [&str; 3] = ["transaction_number", "shortfall", "error"];

impl Document {
    /// Checks that no value matches two members of a union, and that only harmless request fields are nullable.
    pub fn check_for_generators(&self) -> Result<()> {
        self.operations().try_for_each(|(_, path, operation)| self.check_nulls(path, &operation["requestBody"]))?;
        self.check_unions(self.value())
    }

    fn check_nulls(&self, path: &str, schema: &Value) -> Result<()> {
        let schema = self.resolved(schema)?;
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let is_nullable = members(field).chain([field]).any(|member| types(member).contains(&"null"));
            ensure!(!is_nullable || NULLABLE.contains(&name.as_str()), "{path}: {name} must not be nullable");
        }
        children(schema).try_for_each(|child| self.check_nulls(path, child))
    }

    fn check_unions(&self, value: &Value) -> Result<()> {
        for (index, first) in members(value).enumerate() {
            for second in members(value).skip(index + 1) {
                ensure!(self.are_disjoint(first, second)?, "a value can match both {first} and {second}; add a tag");
            }
        }
        children(value).try_for_each(|child| self.check_unions(child))
    }

    /// Whether no value matches both schemas, whatever fields a later server adds to a response.
    fn are_disjoint(&self, first: &Value, second: &Value) -> Result<bool> {
        let first = self.resolved(first)?;
        let second = self.resolved(second)?;
        let differ = |a: Vec<&str>, b: Vec<&str>| !a.is_empty() && !b.is_empty() && !a.iter().any(|x| b.contains(x));
        if differ(types(first), types(second)) || differ(texts(&first["enum"]), texts(&second["enum"])) {
            return Ok(true);
        }
        for name in texts(&first["required"]) {
            if texts(&second["required"]).contains(&name)
                && self.are_disjoint(&first["properties"][name], &second["properties"][name])?
            {
                return Ok(true);
            }
        }
        // Generators ignore `additionalProperties`, so one direction is not enough.
        Ok(requires_what_is_forbidden(first, second) && requires_what_is_forbidden(second, first))
    }
}

/// Whether `schema` requires a field that `other` can never have.
fn requires_what_is_forbidden(schema: &Value, other: &Value) -> bool {
    texts(&schema["required"]).into_iter().any(|name| {
        other["properties"][name].is_null() && (other["additionalProperties"] == false || EXCLUSIVE.contains(&name))
    })
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten().chain(value.as_object().into_iter().flat_map(|object| object.values()))
}

fn members(schema: &Value) -> impl Iterator<Item = &Value> {
    children(&schema["oneOf"]).chain(children(&schema["anyOf"]))
}

/// The JSON types of a schema. An integer is also a number.
fn types(schema: &Value) -> Vec<&str> {
    texts(&schema["type"]).into_iter().map(|name| if name == "integer" { "number" } else { name }).collect()
}

/// Reads a string or an array of strings.
fn texts(value: &Value) -> Vec<&str> {
    children(value).chain([value]).filter_map(Value::as_str).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn untagged_unions_and_nullable_limits_are_rejected() {
        let is_safe = |schema: Value| {
            Document::new(json!({"paths": {"/": {"post": {"requestBody": schema}}}})).check_for_generators().is_ok()
        };
        let with = |name: &str, value: &str| json!({"required": [name], "properties": {name: {"enum": [value]}}});
        assert!(is_safe(json!({"oneOf": [with("type", "a"), with("type", "b")]})));
        assert!(!is_safe(json!({"oneOf": [with("type", "a"), with("type", "a")]})));
        assert!(!is_safe(json!({"anyOf": [with("one", "a"), with("other", "b")]})));
        assert!(!is_safe(json!({"properties": {"max_quantity": {"type": ["integer", "null"]}}})));
    }
}
