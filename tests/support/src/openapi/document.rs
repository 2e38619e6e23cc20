//! An OpenAPI document, and response validation against it.

use std::collections::HashMap;

use anyhow::{Context, Result, anyhow, bail, ensure};
use jsonschema::Validator;
use parking_lot::Mutex;
use reqwest::{Url, header::HeaderMap};
use serde_json::{Value, json};

/// Standard headers. All others must be documented.
const STANDARD_HEADERS: [&str; 6] =
    ["content-type", "content-length", "date", "connection", "transfer-encoding", "x-content-type-options"];
/// HTML pages are not documented.
const PAGES: [&str; 2] = ["/docs", "/ui"];
/// Legacy forms are not documented. Their own tests compare the responses literally.
const LEGACY_PATHS: [&str; 4] = ["/lookup", "/order", "/query", "/ping"];
const LEGACY_PARAMETERS: [&str; 2] = ["stock_name", "order_no"];
const LEGACY_FIELD: &str = r#""order_no":"#;

#[derive(Debug)]
pub struct Reply<'a> {
    pub status: u16,
    pub headers: &'a HeaderMap,
    pub body: &'a [u8],
}

#[derive(Debug)]
pub struct Document {
    value: Value,
    /// Keyed by schema and compiled lazily.
    validators: Mutex<HashMap<Value, Validator>>,
}

impl Document {
    pub fn new(value: Value) -> Self {
        Self { value, validators: Mutex::default() }
    }

    /// Checks a value against a schema of this document. Fields that the schema does not list are errors.
    pub fn validate(&self, schema: &Value, value: &Value) -> Result<()> {
        let mut validators = self.validators.lock();
        if !validators.contains_key(schema) {
            let mut root =
                json!({ "allOf": [schema], "components": { "schemas": self.value["components"]["schemas"] } });
            forbid_other_fields(&mut root);
            validators.insert(schema.clone(), jsonschema::validator_for(&root)?);
        }
        validators[schema]
            .validate(value)
            .map_err(|error| anyhow!("at '{}': {:.600}", error.instance_path(), error.to_string()))
    }

    /// Follows `$ref`, if there is one.
    pub fn resolved<'a>(&'a self, value: &'a Value) -> Result<&'a Value> {
        let Some(reference) = value["$ref"].as_str() else { return Ok(value) };
        self.value.pointer(reference.trim_start_matches('#')).with_context(|| format!("{reference} does not exist"))
    }

    pub fn value(&self) -> &Value {
        &self.value
    }

    /// Each operation's lower-case method, path and description.
    pub fn operations(&self) -> impl Iterator<Item = (&str, &str, &Value)> {
        self.paths().flat_map(|(path, item)| {
            let operations = item.as_object().into_iter().flatten();
            operations.map(move |(method, operation)| (method.as_str(), path, operation))
        })
    }

    fn paths(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.value["paths"].as_object().into_iter().flatten().map(|(path, item)| (path.as_str(), item))
    }

    pub fn check(&self, method: &str, url: &Url, reply: &Reply<'_>) -> Result<()> {
        let path = url.path();
        let is_legacy = LEGACY_PATHS.contains(&path)
            || url.query_pairs().any(|(name, _)| LEGACY_PARAMETERS.contains(&&*name))
            || String::from_utf8_lossy(reply.body).contains(LEGACY_FIELD);
        if path == "/" || PAGES.iter().any(|page| path.starts_with(page)) || is_legacy {
            return Ok(());
        }
        // The public listener ignores a trailing slash.
        let without_slash = || self.item(path.strip_suffix('/').filter(|_| reply.status != 404)?);
        let Some(item) = self.item(path).or_else(without_slash) else {
            return check_rejection(reply, 404, "not_found");
        };
        let is_head = method.eq_ignore_ascii_case("head");
        let described = if is_head { &item["get"] } else { &item[method.to_ascii_lowercase()] };
        if described.is_null() {
            return check_rejection(reply, 405, "method_not_allowed");
        }
        let response = &described["responses"][reply.status.to_string()];
        ensure!(response.is_object(), "the status is not documented");
        if reply.status >= 400 {
            check_error(method, response, reply)?;
        }
        let response = self.resolved(response)?;
        self.check_headers(response, reply.headers)?;
        if is_head { Ok(()) } else { self.check_body(&response["content"], reply) }
    }

    /// Finds the description of a path: an exact match first, then templates with parameters.
    fn item(&self, path: &str) -> Option<&Value> {
        let exact = self.paths().find(|(template, _)| *template == path);
        let fitting = || self.paths().find(|(template, item)| self.fits(template, item, path));
        exact.or_else(fitting).map(|(_, item)| item)
    }

    fn fits(&self, template: &str, item: &Value, path: &str) -> bool {
        let [before, parameter, after] = template.split(['{', '}']).collect::<Vec<_>>()[..] else { return false };
        let Some(text) = path.strip_prefix(before).and_then(|rest| rest.strip_suffix(after)) else { return false };
        !text.is_empty() && (!text.contains('/') || self.takes_slashes(item, parameter))
    }

    fn takes_slashes(&self, item: &Value, parameter: &str) -> bool {
        let parameters =
            item.as_object().into_iter().flatten().flat_map(|(_, operation)| operation["parameters"].as_array());
        let named = parameters.flatten().find(|described| described["name"] == parameter);
        named.is_some_and(|described| self.validate(&described["schema"], &json!("a/b")).is_ok())
    }

    fn check_headers(&self, response: &Value, headers: &HeaderMap) -> Result<()> {
        ensure!(headers.contains_key("x-request-id"), "the header X-Request-Id is missing");
        for (name, value) in headers {
            if STANDARD_HEADERS.contains(&name.as_str()) {
                continue;
            }
            let described = response["headers"].as_object().into_iter().flatten();
            let mut described = described.filter(|(described, _)| described.eq_ignore_ascii_case(name.as_str()));
            let (_, header) = described.next().with_context(|| format!("the header {name} is not documented"))?;
            let header = self.resolved(header)?;
            let text = value.to_str()?;
            let value = match header["schema"]["type"].as_str() {
                Some("integer") => serde_json::from_str(text)?,
                _ => json!(text),
            };
            self.validate(&header["schema"], &value).with_context(|| format!("the header {name}"))?;
        }
        Ok(())
    }

    fn check_body(&self, content: &Value, reply: &Reply<'_>) -> Result<()> {
        let Some(described) = content.as_object() else {
            ensure!(reply.body.is_empty(), "the response has a body, but none is documented");
            return Ok(());
        };
        let found = reply.headers.get("content-type").context("the header Content-Type is missing")?.to_str()?;
        if found == "application/problem+json" && reply.status >= 400 {
            let problem = json!({"$ref": "#/components/schemas/Problem"});
            return self.validate(&problem, &serde_json::from_slice(reply.body)?);
        }
        let content = described.get(found).with_context(|| format!("the media type {found} is not documented"))?;
        let value = match found {
            "application/json" => serde_json::from_slice(reply.body)?,
            _ if found.starts_with("text/") => json!(std::str::from_utf8(reply.body)?),
            _ => return Ok(()),
        };
        self.validate(&content["schema"], &value)
    }
}

/// The published schemas allow other fields, so that clients keep working when a later version adds one. An object
/// without any described field stays free-form.
fn forbid_other_fields(schema: &mut Value) {
    match schema {
        Value::Array(schemas) => schemas.iter_mut().for_each(forbid_other_fields),
        Value::Object(keywords) => {
            if keywords.contains_key("properties") {
                keywords.entry("additionalProperties").or_insert(false.into());
            }
            keywords.values_mut().for_each(forbid_other_fields);
        }
        _ => {}
    }
}

/// All operations share one error schema. This checks the operation-specific part: the error kinds listed in the
/// response description.
fn check_error(method: &str, response: &Value, reply: &Reply<'_>) -> Result<()> {
    for (header, status) in [("retry-after", 503), ("allow", 405), ("www-authenticate", 401)] {
        let is_expected = reply.status == status;
        ensure!(reply.headers.contains_key(header) == is_expected, "{header} belongs to the status {status}");
    }
    if reply.body.is_empty() {
        return Ok(());
    }
    let body: Value = serde_json::from_slice(reply.body)?;
    let (error, status) = if body["error"].is_object() { (&body["error"], "code") } else { (&body, "status") };
    ensure!(error[status] == reply.status, "the body has another status");
    let kinds = response["description"].as_str().context("no description")?;
    let names = |kind: &str| kinds.contains(&format!("`{kind}`"));
    let kind = error["kind"].as_str().context("the error has no kind")?;
    ensure!(names(kind), "the kind {kind} is not documented, only {kinds}");
    ensure!(error["outcome"].is_null() || method.eq_ignore_ascii_case("post"), "only trades have an outcome");
    ensure!(error["stale_available"].is_null() || names("catalog_unavailable"), "only lookups have stale values");
    let knows_leader = ["not_leader", "no_leader", "no_quorum"].into_iter().any(names);
    ensure!(error["leader"].is_null() || knows_leader, "{kind} with a leader");
    Ok(())
}

/// Checks the response to a request for an undocumented path or method.
fn check_rejection(reply: &Reply<'_>, status: u16, kind: &str) -> Result<()> {
    if reply.status != status {
        bail!("the path or method is not documented, so {status} {kind} was expected");
    }
    if reply.body.is_empty() {
        return Ok(());
    }
    let body: Value = serde_json::from_slice(reply.body)?;
    ensure!(body["error"]["kind"] == kind || body["kind"] == kind, "expected an error of the kind {kind}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undocumented_fields_are_rejected_at_every_depth() {
        let item = json!({"properties": {"a": {"type": "integer"}}});
        let document = Document::new(json!({"components": {"schemas": {"Item": item}}}));
        let schema = json!({"properties": {"data": {"items": {"oneOf": [{"$ref": "#/components/schemas/Item"}]}}}});
        document.validate(&schema, &json!({"data": [{"a": 1}]})).unwrap();
        for invalid in [json!({"b": 1}), json!({"data": [{"b": 1}]}), json!({"data": [{"a": "1"}]})] {
            assert!(document.validate(&schema, &invalid).is_err(), "{invalid}");
        }
        assert!(document.validate(&json!({"$ref": "#/components/schemas/Missing"}), &json!(1)).is_err());
    }
}
