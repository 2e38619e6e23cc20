//! The description of errors. All operations refer to the same response.

use std::collections::{BTreeMap, BTreeSet};

use bazaar_domain::{ApiError, CommitStatus, ErrorKind, api::ErrorBody};
use serde_json::json;
use utoipa::openapi::{Ref, Response};

use super::{
    Body,
    operation::response,
    schemas::{Named, object, text, text_like, whole_to, yes_or_no},
};
use crate::server::error::problem;

/// The name of the shared response.
pub(super) const ERROR: &str = "Error";
/// Each error has some of these headers.
const HEADERS: [&str; 10] = [
    "X-Request-Id",
    "Cache-Control",
    "Retry-After",
    "Allow",
    "WWW-Authenticate",
    "Idempotency-Key",
    "Idempotency-Replayed",
    "X-Cacheable",
    "X-Consistency",
    "X-Log-Index",
];

/// Refers to the shared response for each status. The descriptions name the kinds of errors.
pub(super) fn by_status(kinds: &[ErrorKind]) -> impl Iterator<Item = (u16, Ref)> + use<> {
    let mut names: BTreeMap<u16, BTreeSet<String>> = BTreeMap::new();
    for kind in kinds {
        names.entry(kind.status()).or_default().insert(format!("`{}`", kind.as_str()));
    }
    names.into_iter().map(|(status, names)| {
        let mut error = Ref::from_response_name(ERROR);
        error.description = names.into_iter().collect::<Vec<_>>().join(", ");
        (status, error)
    })
}

/// The shared response. Adds the schemas that it refers to.
pub(super) fn shared_response(named: &mut Named) -> Response {
    let example = ApiError::new(ErrorKind::InsufficientQuantity, "insufficient quantity: 2 available")
        .with_outcome(CommitStatus::NotApplied);
    let details = object([
        ("type", text_like("^urn:bazaar:error:[a-z_]+$").into()),
        ("title", text().into()),
        ("status", whole_to(400, 599).into()),
        ("detail", text().into()),
        ("kind", named.reference::<ErrorKind>()),
    ]);
    let details =
        details.property("outcome", named.reference::<CommitStatus>()).property("stale_available", yes_or_no());
    let bodies = [
        Body::json::<ErrorBody>().example("a rejected trade", json!(ErrorBody { error: example.clone() })),
        Body::new("application/problem+json", details.description(Some("An error as in RFC 9457.")))
            .named("Problem")
            .example("a rejected trade", problem(&example)),
    ];
    response("An error.", bodies, &HEADERS, named).build()
}
