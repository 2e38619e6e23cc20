//! The HTTP side of `POST /admin/stocks`, which lists, changes or removes a stock, and of its batch. The catalog and the
//! frontends both offer these routes. The body and its execution are in [`bazaar_protocol::api::listings`].

use axum::{
    extract::{FromRequest, Request},
    http::{HeaderMap, HeaderName, HeaderValue, header},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{
    ApiError, Attempt,
    api::headers as names,
    api::{
        Data, ErrorBody,
        admin::{ListingBatchBody, ListingBody, ListingResult},
        listings::{Leader, execute},
    },
    limits::{BATCH_LISTINGS_MAX, LISTINGS_BODY_BYTES_MAX, TRADE_BODY_BYTES_MAX},
};
use bazaar_shop::{IdempotencyKey, Listing};
use uuid::Uuid;

use super::extract::{has_key_header, idempotency_key, named_cluster};
use crate::{ApiFailure, Json, JsonResponse, security::auth::Sender};

/// The body of a request, or why it cannot be read.
pub type Body = Result<Json<ListingBody, TRADE_BODY_BYTES_MAX>, ApiFailure>;

/// Handles a request to list, change or remove a stock: checks its headers and body, sends the change to the leader,
/// and responds with the result and the idempotency key. The caller must have checked the sender's permission.
pub async fn change(
    leader: &impl Leader,
    sender: &Sender,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiFailure> {
    // A body that cannot be read may contain an idempotency key, so the request may be a retry.
    let Json(body) = body.map_err(|failure| failure.undecided(Attempt::MaybeRetry))?;
    let attempt = Attempt::retry_if(body.key.is_some() || has_key_header(&headers));
    reject_if_match(&headers).map_err(|failure| failure.undecided(attempt))?;
    let named = named_cluster(&headers).map_err(|failure| failure.undecided(attempt))?;
    let change = body.change().map_err(|failure| failure.undecided(attempt))?;
    let key = request_key(&headers, body.key).map_err(|failure| failure.undecided(attempt))?;
    let returned_key = HeaderValue::from_str(key.as_str().trim()).expect("a key is printable ASCII");
    // The catalog and the frontends both store the key under the name of the sender's token. So a client may send its
    // retry to either of them.
    let listing = Listing { key: key.scoped(sender.scope()), name: body.name, change, reference: body.reference };
    let decided = execute(leader, &[listing], named.as_ref()).await.map(|mut results| results.remove(0));
    let is_replay = decided.as_ref().is_ok_and(|decided| decided.is_replay);
    let mut response = match decided.map_err(|error| error.undecided(attempt)).and_then(|decided| decided.result) {
        Ok(receipt) => JsonResponse(Data { data: receipt }).into_response(),
        Err(error) => ApiFailure(error).into_response(),
    };
    response.headers_mut().insert(HeaderName::from_static(names::IDEMPOTENCY_KEY), returned_key);
    if is_replay {
        let yes = HeaderValue::from_static("true");
        response.headers_mut().insert(HeaderName::from_static(names::IDEMPOTENCY_REPLAYED), yes);
    }
    Ok(response)
}

/// Handles a batch of stock changes, and responds with one result for each. The caller must have checked the sender's
/// permission.
pub async fn change_all(leader: &impl Leader, sender: &Sender, request: Request) -> Result<Response, ApiFailure> {
    let respond = async {
        reject_if_match(request.headers())?;
        if has_key_header(request.headers()) {
            return Err(ApiFailure::invalid("a batch cannot have Idempotency-Key; give each change its own key"));
        }
        let named = named_cluster(request.headers())?;
        let Json(ListingBatchBody { changes }) = Json::<_, LISTINGS_BODY_BYTES_MAX>::from_request(request, &()).await?;
        if !(1..=BATCH_LISTINGS_MAX).contains(&changes.len()) {
            let count = changes.len();
            return Err(ApiFailure::invalid(format!("changes: expected 1 to {BATCH_LISTINGS_MAX}, got {count}")));
        }
        let listing = |(index, body): (usize, ListingBody)| {
            let change =
                body.change().map_err(|error| ApiError::invalid(format!("changes[{index}]: {}", error.message)))?;
            let key = body.key.unwrap_or_else(new_key).scoped(sender.scope());
            Ok(Listing { key, name: body.name, change, reference: body.reference })
        };
        let listings = changes.into_iter().enumerate().map(listing).collect::<Result<Vec<_>, ApiError>>()?;
        let results =
            execute(leader, &listings, named.as_ref()).await?.into_iter().map(|decided| match decided.result {
                Ok(receipt) => ListingResult::Applied(receipt),
                Err(error) => ListingResult::Failed(ErrorBody { error }),
            });
        Ok(JsonResponse(Data { data: results.collect::<Vec<_>>() }).into_response())
    };
    // The keys are in the body, so any batch may be a retry.
    respond.await.map_err(|failure| failure.undecided(Attempt::MaybeRetry))
}

/// Ignoring the header could execute a change that the client wanted rejected.
fn reject_if_match(headers: &HeaderMap) -> Result<(), ApiFailure> {
    let message = "a stock change cannot have If-Match; send version with the action 'set' or 'lower'";
    if headers.contains_key(header::IF_MATCH) { Err(ApiFailure::invalid(message)) } else { Ok(()) }
}

/// Generates a unique idempotency key for a change that arrived without one.
pub fn new_key() -> IdempotencyKey {
    let mut buffer = Uuid::encode_buffer();
    IdempotencyKey::new(Uuid::now_v7().hyphenated().encode_lower(&mut buffer)).expect("a UUID is a short ASCII text")
}

/// Returns the key from the header or the body, or a new one. If both have a key, they must be equal.
fn request_key(headers: &HeaderMap, in_body: Option<IdempotencyKey>) -> Result<IdempotencyKey, ApiFailure> {
    match (idempotency_key(headers)?, in_body) {
        (Some(header), Some(body)) if header.normalized() != body.normalized() => {
            Err(ApiFailure::invalid("the idempotency keys in the header and in the body differ"))
        }
        (Some(key), _) | (None, Some(key)) => Ok(key),
        (None, None) => Ok(new_key()),
    }
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::{ClusterId, CommitStatus, ErrorKind};
    use bazaar_shop::{
        Rejection,
        order::{Decision, Outcome},
    };
    use serde_json::{Value, json};

    use super::*;

    /// Decides every change in this way. With `None`, no change may reach it.
    struct Deciding(Option<Decision>);

    impl Leader for Deciding {
        async fn cluster(&self) -> Result<ClusterId, ApiError> {
            Ok("a".parse().unwrap())
        }

        async fn submit(&self, _: &[Listing]) -> Result<Vec<Decision>, ApiError> {
            Ok(vec![self.0.clone().expect("the change is rejected earlier")])
        }
    }

    fn removal() -> Value {
        json!({"action": "remove", "name": "A"})
    }

    #[tokio::test]
    async fn a_change_with_if_match_is_rejected_and_with_a_key_may_have_been_applied_before() {
        for (key, outcome) in [(None, CommitStatus::NotApplied), (Some("a"), CommitStatus::Unknown)] {
            let mut headers = HeaderMap::from_iter([(header::IF_MATCH, HeaderValue::from_static("\"1\""))]);
            headers.extend(key.map(|key| (HeaderName::from_static(names::IDEMPOTENCY_KEY), key.parse().unwrap())));
            let body = Ok(Json(serde_json::from_value(removal()).unwrap()));
            let ApiFailure(error) = change(&Deciding(None), &Sender::Unrestricted, headers, body).await.unwrap_err();
            assert_eq!((error.kind, error.outcome), (ErrorKind::InvalidRequest, Some(outcome)));
            assert!(error.message.starts_with("a stock change cannot have If-Match"), "{error}");
        }
    }

    #[tokio::test]
    async fn a_batch_with_if_match_or_of_the_wrong_size_is_rejected() {
        let got = |count: usize| format!("changes: expected 1 to {BATCH_LISTINGS_MAX}, got {count}");
        for (header, count, reason) in [
            ("if-match", 1, "a stock change cannot have If-Match"),
            ("x-other", 0, &got(0)),
            ("x-other", BATCH_LISTINGS_MAX + 1, &got(BATCH_LISTINGS_MAX + 1)),
        ] {
            let body = json!({"changes": vec![removal(); count]}).to_string();
            let request = Request::post("/").header(header, "\"1\"").body(body.into()).unwrap();
            let ApiFailure(error) = change_all(&Deciding(None), &Sender::Unrestricted, request).await.unwrap_err();
            assert!(error.kind == ErrorKind::InvalidRequest && error.message.starts_with(reason), "{error}");
            assert_eq!(error.outcome, Some(CommitStatus::Unknown), "any batch may be a retry");
        }
    }

    #[tokio::test]
    async fn a_response_has_the_key_of_its_change_and_says_whether_it_is_a_replay() {
        let outcome = || Outcome::Rejected(Rejection::StockNotFound);
        for (decision, replayed) in [(Decision::Fresh(outcome()), None), (Decision::Replayed(outcome()), Some("true"))]
        {
            let headers =
                HeaderMap::from_iter([(HeaderName::from_static(names::IDEMPOTENCY_KEY), "a".parse().unwrap())]);
            let body = Ok(Json(serde_json::from_value(removal()).unwrap()));
            let response = change(&Deciding(Some(decision)), &Sender::Unrestricted, headers, body).await.unwrap();
            let header = |name| response.headers().get(name).map(|value| value.to_str().unwrap());
            assert_eq!(response.status(), 404);
            assert_eq!([names::IDEMPOTENCY_KEY, names::IDEMPOTENCY_REPLAYED].map(header), [Some("a"), replayed]);
        }
    }

    #[tokio::test]
    async fn a_rejected_change_is_a_result_of_its_batch() {
        let leader = Deciding(Some(Decision::Fresh(Outcome::Rejected(Rejection::StockNotFound))));
        let request = Request::post("/").body(json!({"changes": [removal()]}).to_string().into()).unwrap();
        let response = change_all(&leader, &Sender::Unrestricted, request).await.unwrap();
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        let Data::<[ErrorBody; 1]> { data: [result] } = serde_json::from_slice(&body).unwrap();
        assert_eq!(result.error.kind, ErrorKind::StockNotFound);
    }

    #[tokio::test]
    async fn an_invalid_change_rejects_its_batch_with_its_index_and_reason() {
        let invalid = json!({"action": "remove", "name": "B", "quantity": 1});
        let reason = serde_json::from_value::<ListingBody>(invalid.clone()).unwrap().change().unwrap_err().message;
        let request = Request::post("/").body(json!({"changes": [removal(), invalid]}).to_string().into()).unwrap();
        let ApiFailure(error) = change_all(&Deciding(None), &Sender::Unrestricted, request).await.unwrap_err();
        assert_eq!((error.kind, error.message), (ErrorKind::InvalidRequest, format!("changes[1]: {reason}")));
    }
}
