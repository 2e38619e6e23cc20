//! Completes the OpenAPI description of a listener, and serves it at `GET /openapi.json`.
//!
//! Each handler has a `#[utoipa::path]` attribute, and its doc comment is the summary and the description. It leaves out
//! what [`finish`] adds to all operations:
//!
//! - Errors: `extensions(("x-errors" = json!([…])))` lists the [`ErrorKind`]s, singly or in arrays, except those that
//!   every request can get. They become one response for each status.
//! - Response headers: `headers(("ETag"))` only names them. `headers` below describes each one.
//!   utoipa accepts `example` only as the last item of a response, so it follows the headers.
//!
//! Legacy forms, pages and the binary routes between our processes have no description: add them with `route`.

use std::collections::{BTreeMap, BTreeSet};

use axum::{extract::State, http::header, response::IntoResponse};
use bazaar_protocol::{ApiError, ErrorKind, api::ErrorBody};
use bazaar_shop::Rejection;
use bytes::Bytes;
use serde_json::{Value, json};
use utoipa::{IntoParams, OpenApi, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use crate::http::{
    error::Problem,
    routes::{QueryParameters, Routes},
};

/// The media type of a handler that returns a string.
pub const TEXT: &str = "text/plain; charset=utf-8";

/// `/docs` shows the operations in this order. Those that need a token come after those that a newcomer can try.
const TAGS: [&str; 10] =
    ["stocks", "orders", "baskets", "events", "accounts", "management", "cache", "raft", "operations", "probes"];
/// The paths that need no token on any listener.
const OPEN_PATHS: [&str; 3] = ["/livez", "/readyz", "/openapi.json"];

/// The errors of an operation that goes through the log.
pub const SUBMIT_ERRORS: [ErrorKind; 6] = [
    ErrorKind::NoLeader,
    ErrorKind::NoQuorum,
    ErrorKind::Overloaded,
    ErrorKind::OutcomeUnknown,
    ErrorKind::Upgrading,
    ErrorKind::NoSpace,
];
/// The reasons why the leader rejects a trade.
pub const TRADE_ERRORS: [ErrorKind; 11] = [
    ErrorKind::StockClosed,
    ErrorKind::StockNotFound,
    ErrorKind::InsufficientQuantity,
    ErrorKind::QuantityLimit,
    ErrorKind::PriceLimit,
    ErrorKind::StockChanged,
    ErrorKind::AccountRequired,
    ErrorKind::AccountLimit,
    ErrorKind::InsufficientPosition,
    ErrorKind::SellingDisabled,
    ErrorKind::KeyReused,
];

/// Describes the request header `Idempotency-Key`.
#[derive(IntoParams)]
#[into_params(names("Idempotency-Key"), parameter_in = Header)]
pub struct KeyHeader(
    /// Identifies the request. A request retried with the same key is executed at most once.
    #[param(required = false, pattern = "^[!-~]([ -~]*[!-~])?$", min_length = 1, max_length = 255)]
    pub String,
);

/// Describes the request header `X-Cluster-Id`.
#[derive(IntoParams)]
#[into_params(names("X-Cluster-Id"), parameter_in = Header)]
pub struct ClusterHeader(
    /// The cluster that issued the order numbers or versions in this request, as named in its response.
    #[param(required = false, pattern = "^[!-~]+$")]
    pub String,
);

/// The query of a readiness probe. All servers accept it, so that a client need not know which kind it asks.
#[derive(serde::Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ReadyQuery {
    /// Makes a frontend fail also while the whole cluster accepts no trades. For scripts that wait for the cluster, never
    /// for a load balancer.
    #[serde(default)]
    pub trading: bool,
}

/// The response to a readiness probe.
#[derive(ToSchema)]
#[schema(pattern = "^ready\n$")]
pub struct Ready(pub String);

/// The part of the description that all listeners share. utoipa takes its version and license from Cargo.
#[derive(OpenApi)]
#[openapi(components(schemas(ErrorBody, Problem)))]
struct Base;

/// The finished description as JSON. It has a dedicated type, because utoipa would treat a `Bytes` handler argument as
/// the request body.
#[derive(Clone)]
struct Document(Bytes);

/// Get this description
///
/// The format is OpenAPI 3.1.
#[utoipa::path(
    get, path = "/openapi.json", operation_id = "get_description", tag = "probes",
    responses((status = 200, description = "The API description.", body = Object)),
)]
async fn openapi(State(Document(document)): State<Document>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], document)
}

/// Completes the description of `routes`, and adds the route `GET /openapi.json`, which serves it. The returned routes
/// reject query parameters that the description does not list.
///
/// # Panics
/// If `x-errors` contains anything but error kinds.
pub fn finish(routes: OpenApiRouter, title: &str, description: &str) -> Routes {
    let (own_route, base) = OpenApiRouter::with_openapi(Base::openapi()).routes(routes!(openapi)).split_for_parts();
    let (router, described) = routes.split_for_parts();
    let mut document = json!(base.merge_from(described));
    document["info"]["title"] = json!(title);
    document["info"]["description"] = json!(description);
    document["components"]["headers"] = headers();
    document["components"]["responses"]["Error"] = error_response();
    document["components"]["securitySchemes"]["token"] = json!({
        "type": "http", "scheme": "bearer", "description": "From `bazaar tokens new`. Only if the cluster uses tokens.",
    });
    document["security"] = json!([{"token": []}, {}]);
    omit_nulls(&mut document["components"]["schemas"]);
    let bodies = fields(&mut document["components"]["schemas"]).filter(|(name, _)| name.ends_with("Body"));
    bodies.for_each(|(_, schema)| close_variants(schema));

    let mut tags = Vec::new();
    let mut parameters = QueryParameters::default();
    for (path, item) in fields(&mut document["paths"].take()) {
        for (method, operation) in fields(item) {
            let in_query = operation["parameters"].as_array().into_iter().flatten().filter(|one| one["in"] == "query");
            parameters.insert(path, method, in_query.filter_map(|one| one["name"].as_str()));
            complete(operation);
            tags.push(operation["tags"][0].clone());
            if OPEN_PATHS.contains(&path.as_str()) {
                operation["security"] = json!([]);
            }
        }
        // OpenAPI has no syntax for "the rest of the path", so `{*name}` becomes the normal parameter `{name}`.
        document["paths"][path.replace("{*", "{")] = item.take();
    }
    let used = TAGS.into_iter().filter(|tag| tags.contains(&json!(tag)));
    document["tags"] = used.map(|tag| json!({ "name": tag })).collect();
    let document = Bytes::from(name_envelopes(document));
    Routes { router: router.merge(own_route.with_state(Document(document))), parameters }
}

/// Iterates over the fields of a JSON object. Any other value has none.
fn fields(object: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    object.as_object_mut().into_iter().flatten()
}

/// Builds an OpenAPI reference to the component `name` in `section`, such as `#/components/headers/ETag`.
fn reference(section: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{section}/{name}") })
}

/// Removes `null` from the types of optional response fields. utoipa allows `null` for every `Option`, but our
/// responses omit such a field when it has no value. Required fields, page cursors (`next_…`) and request bodies
/// (`…Body`) can really be `null`, and are left unchanged.
fn omit_nulls(schemas: &mut Value) {
    for (_, schema) in fields(schemas).filter(|(name, _)| !name.ends_with("Body")) {
        let required = schema["required"].as_array().cloned().unwrap_or_default();
        let Some(properties) = schema.get_mut("properties") else { continue };
        for (name, field) in fields(properties) {
            if required.contains(&json!(name)) || name.starts_with("next_") {
                continue;
            }
            // utoipa writes an optional type as a pair, such as `["string", "null"]`. Keep only the first part.
            if field["type"][1] == "null" {
                field["type"] = field["type"][0].take();
            }
            remove_null_variant(field);
        }
    }
}

/// Replaces a schema of the form "one of `null` and X" with X.
fn remove_null_variant(schema: &mut Value) {
    if let Some([first, second]) = schema["oneOf"].as_array().map(Vec::as_slice)
        && (first["type"] == "null" || second["type"] == "null")
    {
        *schema = if first["type"] == "null" { second.clone() } else { first.clone() };
    }
}

/// utoipa ignores `deny_unknown_fields` on enums, but all request bodies reject unknown fields.
fn close_variants(body: &mut Value) {
    let variants = body.get_mut("oneOf").and_then(Value::as_array_mut).into_iter().flatten();
    for variant in variants.filter(|variant| variant["properties"].is_object()) {
        variant["additionalProperties"] = json!(false);
    }
}

/// Completes the description of one operation. Replaces its response headers with references, corrects the schema of
/// its request body, and adds one response for each error status. The errors are those that every request can get, and
/// those that the handler lists in `x-errors`.
fn complete(operation: &mut Value) {
    use ErrorKind::*;

    for (_, response) in fields(&mut operation["responses"]) {
        response["headers"] = header_references(fields(&mut response["headers"]).map(|(name, _)| name.as_str()));
    }
    let mut kinds = vec![InvalidRequest, Unauthenticated, Forbidden, MethodNotAllowed, HeaderTooLarge, Internal];
    if operation["requestBody"].is_object() {
        kinds.extend([RequestTimeout, PayloadTooLarge, UnsupportedMediaType]);
    }
    // utoipa describes an optional body as nullable, and generated clients then cannot omit it. So we remove the
    // `null`.
    if let Some(schema) = operation.pointer_mut("/requestBody/content/application~1json/schema") {
        remove_null_variant(schema);
        close_variants(schema);
    }
    // `x-errors` can contain nested arrays, so flatten it.
    let mut listed = Vec::from_iter(operation.as_object_mut().and_then(|operation| operation.remove("x-errors")));
    while let Some(next) = listed.pop() {
        match next {
            Value::Array(group) => listed.extend(group),
            kind => kinds.push(serde_json::from_value(kind).expect("x-errors lists error kinds")),
        }
    }
    let mut by_status: BTreeMap<u16, BTreeSet<String>> = BTreeMap::new();
    for kind in kinds {
        by_status.entry(kind.status()).or_default().insert(format!("`{}`", kind.as_str()));
    }
    for (status, names) in by_status {
        let description = Vec::from_iter(names).join(", ");
        operation["responses"][status.to_string()] =
            json!({"$ref": "#/components/responses/Error", "description": description});
    }
}

/// Serializes the document with the names that generated clients use: `StockResponse` for `Data<Stock>`, and
/// `StockList` for `Data<Vec<Stock>>`. utoipa calls them `Data_Stock` and `Data_Vec_Stock`, and copies `Stock` into
/// both, from which a generator would produce three unrelated types.
fn name_envelopes(mut document: Value) -> String {
    let schemas = &mut document["components"]["schemas"];
    let mut renamed = Vec::new();
    for name in Vec::from_iter(fields(schemas).map(|(name, _)| name.clone())) {
        let (inner, suffix, data) = match (name.strip_prefix("Data_Vec_"), name.strip_prefix("Data_")) {
            (Some(inner), _) => (inner, "List", json!({"type": "array", "items": reference("schemas", inner)})),
            (None, Some(inner)) => (inner, "Response", reference("schemas", inner)),
            (None, None) => continue,
        };
        if schemas.get(inner).is_some() {
            schemas[&name]["properties"]["data"] = data;
        }
        // Include the closing quote in the text to replace, so that `Data_Order` does not match a longer name.
        renamed.push((format!("{name}\""), format!("{inner}{suffix}\"")));
    }
    renamed.iter().fold(format!("{document}\n"), |text, (old, new)| text.replace(old, new))
}

/// The response that all errors refer to. Each error has some of its headers.
///
/// It omits the `Problem` form, which is only sent on request. Generated types would be a union of both forms, and
/// `error.kind` would not compile.
fn error_response() -> Value {
    let error = ApiError::from(Rejection::InsufficientQuantity { available: 2 });
    let headers = "Retry-After Allow WWW-Authenticate Idempotency-Key Idempotency-Replayed X-Consistency X-Log-Index";
    json!({
        "description": "An error.",
        "headers": header_references(headers.split(' ')),
        "content": {"application/json": {"schema": reference("schemas", "ErrorResponse"), "example": {"error": error}}},
    })
}

/// Returns references to the descriptions of the headers `names`, and of the headers that every response has.
fn header_references<'a>(names: impl Iterator<Item = &'a str>) -> Value {
    names.chain(["X-Request-Id", "Cache-Control"]).map(|name| (name, reference("headers", name))).collect()
}

/// Returns the descriptions of all response headers, by name.
fn headers() -> Value {
    let text = |pattern, about| json!({"description": about, "schema": {"type": "string", "pattern": pattern}});
    let integer = |minimum, about| json!({"description": about, "schema": {"type": "integer", "minimum": minimum}});
    json!({
        "Allow": text("^[A-Z,]+$", "The methods that the path supports."),
        "Cache-Control": text("^no-(store|cache)$", "`no-store`: do not cache. `no-cache`: revalidate with the `ETag`."),
        "ETag": text("^\"[0-9]+(@[!-~]+)?\"$", "Names the stock's version and its cluster."),
        "Idempotency-Key": text("^[!-~]([ -~]{0,253}[!-~])?$", "The idempotency key of the trade."),
        "Idempotency-Replayed": text("^true$", "This is the result of an earlier request with the same key."),
        "Retry-After": integer(1, "The number of seconds to wait before a retry."),
        "WWW-Authenticate": text("^Bearer$", "The request needs a token."),
        "X-Accel-Buffering": text("^no$", "Tells nginx not to buffer the response."),
        "X-Cache": text(
            "^(hit|miss|bypass)$",
            "`hit`: from the cache. `miss`: from the catalog, now cached. `bypass`: the cache was not used.",
        ),
        "X-Cluster-Id": text("^.+$", "The cluster of the order numbers and versions. A restore changes it."),
        "X-Consistency": text("^stale$", "The value may be outdated."),
        "X-Log-Index": integer(0, "The log index at which the response was current."),
        "X-Request-Id": text("^.+$", "The id that the client sent, or a new one. The logs of all processes contain it."),
    })
}
