//! Descriptions of the response headers.

use utoipa::openapi::{Header, Schema, header::HeaderBuilder};

use super::schemas::{text, text_like, whole};

/// In a header, an idempotency key cannot begin or end with a space.
const KEY_IN_HEADER: &str = "^[!-~]([ -~]*[!-~])?$";

pub(super) fn all() -> Vec<(&'static str, Header)> {
    let header = |schema: utoipa::openapi::schema::ObjectBuilder, about: &str| {
        HeaderBuilder::new().schema(Some(Schema::from(schema))).description(Some(about)).build()
    };
    vec![
        (
            "X-Request-Id",
            header(
                text(),
                "The id of the request: the one that the client sent, or a new one. The logs of all processes contain it.",
            ),
        ),
        ("Retry-After", header(whole(1), "The number of seconds to wait before a retry.")),
        ("Idempotency-Key", header(key(), "The idempotency key of the trade.")),
        (
            "Idempotency-Replayed",
            header(text_like("^true$"), "The response repeats the result of an earlier request with the same key."),
        ),
        ("ETag", header(text_like("^\"[0-9]+(@[!-~]+)?\"$"), "Names the stock's version and its cluster.")),
        (
            "X-Cache",
            header(
                text_like("^(hit|miss|bypass)$"),
                "`hit`: from the cache. `miss`: from the catalog, now cached. `bypass`: the cache was not used.",
            ),
        ),
        ("X-Consistency", header(text_like("^stale$"), "The value may be outdated.")),
        ("X-Log-Index", header(whole(0), "The log index at which the response was current.")),
        ("X-Cacheable", header(text_like("^(yes|no)$"), "Whether a frontend may cache the response.")),
        (
            "Cache-Control",
            header(
                text_like("^no-(store|cache)$"),
                "`no-store`: do not cache the response. `no-cache`: revalidate it with its `ETag` before each use.",
            ),
        ),
        ("X-Accel-Buffering", header(text_like("^no$"), "Tells nginx not to buffer the response.")),
        ("X-Cluster-Id", header(text(), "The cluster of the order numbers and versions. A restore changes it.")),
        ("WWW-Authenticate", header(text_like("^Bearer$"), "The request needs a token.")),
        ("Allow", header(text(), "The methods that the path supports.")),
    ]
}

/// An idempotency key in a header.
pub(super) fn key() -> utoipa::openapi::schema::ObjectBuilder {
    text_like(KEY_IN_HEADER).min_length(Some(1)).max_length(Some(bazaar_domain::limits::KEY_BYTES_MAX))
}
