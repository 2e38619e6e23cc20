//! Extractors for request bodies, query strings and idempotency keys, with size limits and timeouts.

use std::{error::Error as _, time::Duration};

use axum::{
    body::{Body, HttpBody},
    extract::{FromRequest, FromRequestParts, Request},
    http::{HeaderMap, HeaderName, HeaderValue, header, request::Parts},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{
    ClusterId, ClusterNumber, ErrorKind, api::headers as names, error::explain_serde, limits::BODY_BYTES_PER_SECOND_MIN,
};
use bazaar_shop::IdempotencyKey;
use bytes::Bytes;
use http_body_util::BodyExt;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, timeout_at};

use crate::{
    http::{error::ApiFailure, json_line},
    security::{audit::Requester, auth::Sender},
};

/// How often a request body's transfer rate is checked. The request fails if the body arrives more slowly than
/// [`BODY_BYTES_PER_SECOND_MIN`] during one interval.
const BODY_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A request body of at most `MAX` bytes.
#[derive(Debug)]
pub struct Payload<const MAX: usize>(pub Bytes);

impl<S: Sync, const MAX: usize> FromRequest<S> for Payload<MAX> {
    type Rejection = ApiFailure;

    async fn from_request(request: Request, _state: &S) -> Result<Self, ApiFailure> {
        read_body(request.into_body(), MAX).await.map(Self)
    }
}

impl<S: Sync> FromRequestParts<S> for Sender {
    type Rejection = ApiFailure;

    /// Extracts the sender stored by the token check. Fails if that check did not run.
    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiFailure> {
        Ok(Self::of(&parts.extensions)?)
    }
}

impl<S: Sync> FromRequestParts<S> for Requester {
    type Rejection = ApiFailure;

    /// Extracts the requester. Fails on a public listener, which does not record the requester.
    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiFailure> {
        let unknown = || ApiFailure::new(ErrorKind::Internal, "the origin of this request is unknown");
        Self::of(&parts.extensions).ok_or_else(unknown)
    }
}

/// Reads a whole request body. Fails if it is larger than `bytes_max` or arrives too slowly.
async fn read_body(mut body: Body, bytes_max: usize) -> Result<Bytes, ApiFailure> {
    let too_large =
        || ApiFailure::new(ErrorKind::PayloadTooLarge, format!("request body is larger than {bytes_max} bytes"));
    if body.size_hint().lower() > bytes_max as u64 {
        // Reject the declared size before reading, so that a client that sent 'Expect: 100-continue' does not send the
        // body at all.
        return Err(too_large());
    }
    let bytes_min = BODY_BYTES_PER_SECOND_MIN * BODY_READ_TIMEOUT.as_secs() as usize;
    let mut collected = Vec::new();
    let mut deadline = Instant::now() + BODY_READ_TIMEOUT;
    let mut bytes_at_last_deadline = 0;
    loop {
        let Ok(frame) = timeout_at(deadline, body.frame()).await else {
            // The interval elapsed. If enough bytes arrived, the client gets another one.
            if collected.len() - bytes_at_last_deadline < bytes_min {
                let seconds = BODY_READ_TIMEOUT.as_secs();
                let message =
                    format!("request body is arriving too slowly: less than {bytes_min} bytes in {seconds} seconds");
                return Err(ApiFailure::new(ErrorKind::RequestTimeout, message));
            }
            bytes_at_last_deadline = collected.len();
            deadline += BODY_READ_TIMEOUT;
            continue;
        };
        let Some(frame) = frame else { return Ok(collected.into()) };
        let frame = frame.map_err(|error| ApiFailure::invalid(format!("cannot read the request body: {error}")))?;
        let Some(piece) = frame.data_ref() else { continue };
        if collected.len() + piece.len() > bytes_max {
            return Err(too_large());
        }
        // Copy the bytes instead of keeping the chunk. Even a one-byte chunk would keep its whole read buffer alive.
        collected.extend_from_slice(piece);
    }
}

/// A request body with a JSON object of at most `MAX` bytes.
#[derive(Debug)]
pub struct Json<T, const MAX: usize>(pub T);

impl<S: Sync, T: DeserializeOwned, const MAX: usize> FromRequest<S> for Json<T, MAX> {
    type Rejection = ApiFailure;

    async fn from_request(request: Request, _state: &S) -> Result<Self, ApiFailure> {
        accept_media_type(request.headers(), "application/json")?;
        let body = read_body(request.into_body(), MAX).await?;
        parse_object(&body).map(Self)
    }
}

/// Parses a request body. An error tells the client what is wrong, and at which line and column.
pub fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiFailure> {
    serde_json::from_slice(body).map_err(|error| {
        let text = error.to_string();
        let position = format!(" at line {} column {}", error.line(), error.column());
        let message = explain_serde(text.strip_suffix(&position).unwrap_or(&text), "an object");
        ApiFailure::invalid(format!("invalid request body: {message}{position}"))
    })
}

/// Like [`parse_json`], but rejects arrays: serde would also read a struct from an array with its values in order.
pub fn parse_object<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiFailure> {
    if body.trim_ascii_start().first() == Some(&b'{') {
        parse_json(body)
    } else {
        Err(ApiFailure::invalid("request body is not a JSON object"))
    }
}

/// Rejects requests with another media type, several `Content-Type` headers, or a content encoding. `Content-Type` is
/// optional.
pub fn accept_media_type(headers: &HeaderMap, wanted: &str) -> Result<(), ApiFailure> {
    if headers.get_all(header::CONTENT_ENCODING).iter().any(|encoding| encoding != "identity") {
        let message = "unsupported content encoding; send the request body uncompressed";
        return Err(ApiFailure::new(ErrorKind::UnsupportedMediaType, message));
    }
    let mut found = headers.get_all(header::CONTENT_TYPE).iter();
    let is_wanted = found.next().is_none_or(|found| is_media_type(found.as_bytes(), wanted));
    if is_wanted && found.next().is_none() {
        return Ok(());
    }
    let message = format!("unsupported media type; send the request body as {wanted}");
    Err(ApiFailure::new(ErrorKind::UnsupportedMediaType, message))
}

/// Whether a `Content-Type` header specifies the media type `wanted`. Case and parameters such as `charset` are
/// ignored.
pub fn is_media_type(content_type: &[u8], wanted: &str) -> bool {
    let essence = content_type.split(|byte| *byte == b';').next().unwrap_or_default();
    essence.trim_ascii().eq_ignore_ascii_case(wanted.as_bytes())
}

/// Returns the key in the `Idempotency-Key` header, or in `X-Idempotency-Key`, as some libraries call it.
///
/// # Errors
/// If the key is invalid, the header is repeated, the two headers differ, or a header name looks misspelt. Guessing
/// could pick the wrong key, and the client's retry would then buy twice.
pub fn idempotency_key(headers: &HeaderMap) -> Result<Option<IdempotencyKey>, ApiFailure> {
    let mut found = None;
    // Check every header whose name resembles the right one, so that a misspelt name is rejected rather than ignored.
    for (name, value) in headers.iter().filter(|(name, _)| name.as_str().contains("idempoten")) {
        if name.as_str().trim_start_matches("x-") != names::IDEMPOTENCY_KEY {
            return Err(ApiFailure::invalid(format!("unknown header {name}; send the key as Idempotency-Key")));
        }
        let key = IdempotencyKey::from_header(value.to_str().unwrap_or_default())?;
        // A second header is allowed only if it has the alternative name and the same key.
        match found.replace((name, key.clone())) {
            Some((other_name, other)) if other_name == name || other.normalized() != key.normalized() => {
                return Err(ApiFailure::invalid("the request has more than one Idempotency-Key header"));
            }
            _ => {}
        }
    }
    Ok(found.map(|(_, key)| key))
}

/// Whether the client tried to send an idempotency key in a header. Such a request may be a retry, so only the leader
/// can say that it was not applied. An invalid key counts too, because an earlier attempt may have had a valid one.
pub fn has_key_header(headers: &HeaderMap) -> bool {
    !matches!(idempotency_key(headers), Ok(None))
}

/// Reads the `X-Cluster-Id` header, which identifies the cluster that issued the order numbers and versions in a
/// message. Fails if the header is invalid or repeated.
pub fn named_cluster(headers: &HeaderMap) -> Result<Option<ClusterId>, ApiFailure> {
    let mut values = headers.get_all(const { HeaderName::from_static(names::CLUSTER_ID) }).iter();
    match (values.next().map(HeaderValue::to_str), values.next()) {
        (None, _) => Ok(None),
        (Some(Ok(cluster)), None) if let Ok(cluster) = cluster.parse() => Ok(Some(cluster)),
        _ => Err(ApiFailure::invalid("X-Cluster-Id: expected a single value, copied from an earlier response")),
    }
}

/// Adds the `X-Cluster-Id` header, if the cluster is known.
pub fn add_cluster_header(mut response: Response, cluster: Option<&ClusterId>) -> Response {
    if let Some(cluster) = cluster.and_then(|cluster| HeaderValue::from_str(cluster).ok()) {
        response.headers_mut().insert(const { HeaderName::from_static(names::CLUSTER_ID) }, cluster);
    }
    response
}

/// Reads the stock version that a trade requires from the `If-Match` header, which holds the `ETag` of the stock. If
/// the tag specifies no cluster, the cluster is taken from the `X-Cluster-Id` header.
pub fn required_version(headers: &HeaderMap) -> Result<Option<ClusterNumber>, ApiFailure> {
    let named = named_cluster(headers)?;
    let mut tags = headers.get_all(header::IF_MATCH).iter();
    let Some(tag) = tags.next() else { return Ok(None) };
    let text = tag.to_str().unwrap_or_default().trim();
    // Accept a weak tag (`W/`) too, because a proxy that compresses responses marks their tags as weak. The version in
    // the tag still identifies exactly one state of the stock.
    let quoted = text.strip_prefix("W/").unwrap_or(text);
    let version = quoted.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).and_then(|text| text.parse().ok());
    match (version, tags.next()) {
        (Some(ClusterNumber { number, cluster }), None) => {
            Ok(Some(ClusterNumber { number, cluster: cluster.or(named) }))
        }
        _ => Err(ApiFailure::invalid(format!("If-Match: expected the ETag of a stock with its quotes, got {text}"))),
    }
}

/// Fails if a batch of trades has the `If-Match` header. The header cannot say which stock it means, and ignoring it
/// could execute trades that the client wanted rejected.
pub fn reject_if_match(headers: &HeaderMap) -> Result<(), ApiFailure> {
    if headers.contains_key(header::IF_MATCH) {
        return Err(ApiFailure::invalid("a batch cannot have If-Match; send stock_version in each trade"));
    }
    Ok(())
}

/// A JSON response.
#[derive(Debug)]
pub struct JsonResponse<T>(pub T);

impl<T: Serialize> IntoResponse for JsonResponse<T> {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "application/json")], json_line(&self.0)).into_response()
    }
}

/// The parsed query string of a request. Unlike axum's extractor of this name, it fails with one of our JSON errors.
#[derive(Debug)]
pub struct Query<T>(pub T);

impl<S: Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = ApiFailure;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiFailure> {
        axum::extract::Query::try_from_uri(&parts.uri).map(|query| Self(query.0)).map_err(|error| {
            // The error itself only says that the query string is invalid; its source says why.
            let reason = error.source().map_or_else(|| error.body_text(), ToString::to_string);
            let reason = reason.replace("invalid digit found in string", "expected a whole number");
            ApiFailure::invalid(format!("invalid query string: {reason}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn a_key_is_taken_from_either_header_and_never_guessed() {
        let [usual, other] = ["idempotency-key", "x-idempotency-key"];
        let twice = Err("the request has more than one Idempotency-Key header");
        for (pairs, expected) in [
            (&[][..], Ok(None)),
            (&[(other, "a")], Ok(Some("a"))),
            (&[(usual, "a"), (other, "a")], Ok(Some("a"))),
            (&[(usual, "a"), (other, "b")], twice),
            (&[(usual, "a"), (usual, "a")], twice),
            (&[("idempotence-key", "a")], Err("unknown header idempotence-key; send the key as Idempotency-Key")),
        ] {
            let found = idempotency_key(&headers(pairs));
            let found = found.as_ref().map(|key| key.as_ref().map(|key| key.as_str()));
            assert_eq!(found.map_err(|failure| failure.0.message.as_str()), expected, "{pairs:?}");
            assert_eq!(has_key_header(&headers(pairs)), !pairs.is_empty());
        }
    }

    #[tokio::test]
    async fn a_json_body_must_be_declared_as_nothing_else_and_be_uncompressed() {
        for (header, is_accepted) in [
            (("content-type", "Application/JSON; charset=utf-8"), true),
            (("content-encoding", "identity"), true),
            (("content-type", "text/plain"), false),
            (("content-encoding", "gzip"), false),
        ] {
            let request = Request::post("/").header(header.0, header.1).body("{}".into()).unwrap();
            let failure = Json::<serde_json::Value, 2>::from_request(request, &()).await.err();
            let expected = (!is_accepted).then_some(ErrorKind::UnsupportedMediaType);
            assert_eq!(failure.map(|failure| failure.0.kind), expected, "{header:?}");
        }
    }

    #[tokio::test]
    async fn the_limit_applies_to_the_sum_of_the_chunks() {
        let chunks = || Body::from_stream(futures::stream::iter(["ab", "cd"].map(Ok::<_, std::io::Error>)));
        assert_eq!(read_body(chunks(), 4).await.unwrap(), "abcd");
        assert_eq!(read_body(chunks(), 3).await.unwrap_err().0.kind, ErrorKind::PayloadTooLarge);
    }

    #[test]
    fn a_response_names_its_cluster_in_the_form_that_a_request_can_return() {
        for cluster in [None, Some("a".parse().unwrap())] {
            assert_eq!(named_cluster(add_cluster_header(Response::default(), cluster.as_ref()).headers()), Ok(cluster));
        }
    }
}
