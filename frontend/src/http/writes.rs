//! The write path shared by trades, baskets and returns.
//!
//! [`handle`] reads the idempotency key and the sender. The route then turns its body into an [`Operation`], gets the
//! leader's decision from [`decide`], and turns that into a response.

use axum::{
    body::HttpBody,
    extract::{FromRequest, Request},
    http::{HeaderName, HeaderValue, StatusCode},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{ApiError, Attempt, ClusterNumber, CommitStatus, ErrorKind, api::headers};
use bazaar_runtime::{
    ApiFailure, Payload,
    http::extract::{accept_media_type, add_cluster_header, idempotency_key, parse_object, required_version},
    http::listings::new_key,
    offload,
    security::auth::{Sender, tokens::Permission},
};
use bazaar_shop::{Cents, IdempotencyKey, Operation, operation::Actor, order::Decision};
use serde::de::DeserializeOwned;

use super::App;

/// Larger bodies are parsed on another thread, so that other requests do not wait for them.
const INLINE_BODY_BYTES_MAX: usize = 128 * 1024;

/// Whether a route takes the `If-Match` header.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfMatch {
    Allowed,
    Rejected,
}

/// Runs the steps that all writes with one idempotency key share. It reads the headers, calls `respond` with them, and
/// adds the key to the response. `respond` returns a rejection by the leader as an ordinary response. It fails only if
/// it has no result, and that error then gets an outcome.
pub(super) async fn handle<F: Future<Output = Result<Response, ApiFailure>>>(
    request: Request,
    if_match: IfMatch,
    respond: impl FnOnce(WriteHead, Request) -> F,
) -> Response {
    let head = match WriteHead::of(&request) {
        Ok(head) => head,
        Err(rejection) => return *rejection,
    };
    let result = if head.required_version.is_some() && if_match == IfMatch::Rejected {
        // Ignoring the header could execute a request that the client wanted rejected.
        Err(ApiFailure::invalid("only a single trade can have If-Match; in a basket, send limit_price"))
    } else {
        respond(head.clone(), request).await
    };
    head.add_key_header(result.unwrap_or_else(|failure| head.reject(failure)))
}

/// Sends an operation to the leader. A retry with the same key returns the same outcome.
pub(super) async fn decide(app: &App, operation: Operation) -> Result<Decision, ApiError> {
    Ok(decide_all(app, vec![operation]).await?.pop().expect("there is one decision for each operation"))
}

/// Like [`decide`], for the operations of a batch.
pub(super) async fn decide_all(app: &App, operations: Vec<Operation>) -> Result<Vec<Decision>, ApiError> {
    // Validate the operations here. One invalid operation would make the leader reject the whole call, including the
    // operations of other clients in it.
    operations.iter().try_for_each(Operation::validate)?;
    let decisions = app.gateway.execute(operations).await?;
    // There are probably new orders now, so let the order streams read them without waiting for their next poll.
    app.streams.wake();
    Ok(decisions)
}

/// The parsed headers of a write.
#[derive(Clone)]
pub(super) struct WriteHead {
    /// The idempotency key as the client sees it, without the name of its token.
    key: IdempotencyKey,
    pub(super) sender: Sender,
    /// Whether this frontend generated the key, because the client sent none.
    is_generated: bool,
    /// The stock version that the `If-Match` header requires.
    pub(super) required_version: Option<ClusterNumber>,
}

impl WriteHead {
    /// Reads the idempotency key, the sender and the `If-Match` header of a write. Generates a key if the request has
    /// none. If a header is invalid, the error is the complete response for the client.
    fn of(request: &Request) -> Result<Self, Box<Response>> {
        // An earlier attempt may have had a valid key.
        let given = idempotency_key(request.headers())
            .map_err(|failure| Box::new(failure.undecided(Attempt::MaybeRetry).into_response()))?;
        let is_generated = given.is_none();
        let key = given.unwrap_or_else(new_key);
        // The errors below need the key, so the head starts with placeholders for the other headers.
        let head = Self { key, sender: Sender::Anonymous, is_generated, required_version: None };
        let reject = |failure| Box::new(head.add_key_header(head.reject(failure)));
        let required_version = required_version(request.headers()).map_err(reject)?;
        let sender = Sender::of(request.extensions()).map_err(|error| reject(error.into()))?;
        Ok(Self { sender, required_version, ..head })
    }

    /// Builds the error response for a write that has no result from the leader.
    fn reject(&self, failure: ApiFailure) -> Response {
        ApiFailure(self.undecided(failure.0)).into_response()
    }

    /// Adds the outcome to the error of a write that has no result. With the client's own key, the outcome is always
    /// unknown, because an earlier attempt may have succeeded. If the key was generated and the outcome is unknown, the
    /// message includes the key, so that the client can retry.
    pub(super) fn undecided(&self, error: ApiError) -> ApiError {
        let mut error = error.undecided(Attempt::retry_if(!self.is_generated));
        if self.is_generated && error.outcome == Some(CommitStatus::Unknown) {
            // A client that sends no key is unlikely to look for one in the headers.
            error.message += &format!(" (Idempotency-Key: {})", self.key);
        }
        error
    }

    /// The idempotency key as the leader stores it: combined with the name of the sender's token, so that the keys of
    /// two clients never collide.
    pub(super) fn scoped_key(&self) -> IdempotencyKey {
        self.key.scoped(self.sender.scope())
    }

    /// Whose baskets and orders the request may change.
    pub(super) fn actor(&self) -> Actor {
        match self.sender.account() {
            Some(account) => Actor::Bound(account.clone()),
            None if self.sender.permits(Permission::Admin) => Actor::Admin,
            None => Actor::Token,
        }
    }

    /// Marks the response to a retry, and identifies the cluster of its order numbers.
    pub(super) fn add_result_headers(&self, app: &App, mut response: Response, is_replay: bool) -> Response {
        // A replay with a generated key was caused by this frontend's own retry. The client sent the request only once,
        // so no replay is reported.
        if is_replay && !self.is_generated {
            response.headers_mut().insert(headers::IDEMPOTENCY_REPLAYED, HeaderValue::from_static("true"));
        }
        if response.status().is_success() {
            add_cluster_header(response, app.gateway.cluster().as_ref())
        } else {
            response
        }
    }

    /// Adds the key to a response.
    fn add_key_header(&self, mut response: Response) -> Response {
        let key = HeaderValue::from_str(self.key.as_str()).expect("a key is printable ASCII");
        response.headers_mut().insert(const { HeaderName::from_static(headers::IDEMPOTENCY_KEY) }, key);
        response
    }
}

/// Fails if a request sets a price without the permission.
pub(super) fn check_prices(sender: &Sender, prices: impl IntoIterator<Item = Option<Cents>>) -> Result<(), ApiError> {
    // `flatten` skips the trades without a price, so the permission is needed only if some price is set.
    prices.into_iter().flatten().try_for_each(|_| sender.require_manager("the field price"))
}

/// Builds the error for a write that was accepted, but whose result could not be read afterwards. `result` names that
/// result, such as "order 7". The outcome is reported as unknown, so that the client retries and gets the result then.
pub(super) fn unreadable(result: &str, mut error: ApiError) -> ApiError {
    if error.code == StatusCode::SERVICE_UNAVAILABLE {
        // Change the kind to `outcome_unknown`. The read's own kind, such as `no_leader`, would tell the client that
        // its write had no effect.
        error = ApiError::new(ErrorKind::OutcomeUnknown, format!("{result} was accepted, but cannot be read: {error}"));
    }
    error.with_outcome(CommitStatus::Unknown)
}

/// Returns an upper bound on the request body size: its `Content-Length`, or `bytes_max` if that is missing or larger.
/// Reserve this much memory before reading the body, so that a waiting request costs nothing.
pub(super) fn announced_bytes(request: &Request, bytes_max: usize) -> usize {
    let announced = request.body().size_hint().upper().and_then(|bytes| usize::try_from(bytes).ok());
    announced.unwrap_or(usize::MAX).min(bytes_max)
}

/// Reads and parses a JSON object of at most `MAX` bytes. A large one is parsed on another thread.
pub(super) async fn read_large<T: DeserializeOwned + Send + 'static, const MAX: usize>(
    request: Request,
) -> Result<T, ApiFailure> {
    let bytes = read_json_bytes::<MAX>(request).await?;
    if bytes.len() > INLINE_BODY_BYTES_MAX { offload(move || parse_object(&bytes)).await } else { parse_object(&bytes) }
}

/// Reads an optional body. An empty one can have any media type, because `curl -d ''` and some
/// libraries label it as a form.
pub(super) async fn read_optional<T: DeserializeOwned + Default, const MAX: usize>(
    request: Request,
) -> Result<T, ApiFailure> {
    let media_type = accept_media_type(request.headers(), "application/json");
    let Payload(bytes) = Payload::<MAX>::from_request(request, &()).await?;
    if bytes.trim_ascii().is_empty() { Ok(T::default()) } else { media_type.and_then(|()| parse_object(&bytes)) }
}

/// Checks that the media type is JSON, and reads a body of at most `MAX` bytes without parsing it.
pub(super) async fn read_json_bytes<const MAX: usize>(request: Request) -> Result<bytes::Bytes, ApiFailure> {
    accept_media_type(request.headers(), "application/json")?;
    Ok(Payload::<MAX>::from_request(request, &()).await?.0)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    #[test]
    fn a_body_is_announced_with_its_length_but_never_above_the_limit() {
        let chunked = Body::from_stream(futures::stream::empty::<std::io::Result<Vec<u8>>>());
        let bodies = [Body::from("123"), Body::from("123456"), chunked];
        assert_eq!(bodies.map(|body| announced_bytes(&Request::new(body), 5)), [3, 5, 5]);
    }
}
