//! `POST /admin/stocks`: lists, reprices, restocks or removes a stock. The change goes through the order log.

use std::time::Duration;

use axum::{
    extract::State,
    http::{HeaderMap, HeaderName, HeaderValue},
    response::{IntoResponse, Response},
};
use bazaar_domain::{
    ApiError, Cents, ErrorKind, IdempotencyKey, Listing, ListingChange, StockName,
    api::{
        Data,
        admin::{ListingReceipt, ListingRequest},
    },
    internal::headers as names,
    limits::TRADE_BODY_BYTES_MAX,
    order::{Decision, Outcome},
};
use bazaar_service::{
    ApiFailure, Json, JsonResponse,
    openapi::{KeyHeader, SUBMIT_ERRORS},
    server::extract::idempotency_key,
};
use serde::Deserialize;

use super::AppState;
use crate::leader::new_key;

/// How long a change is retried, for example during an election.
const SUBMIT_DEADLINE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    List,
    Reprice,
    Restock,
    Remove,
}

/// A [`ListingRequest`] with the fields of all actions, so that an error can say which ones its action needs.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ListingBody {
    key: Option<IdempotencyKey>,
    name: StockName,
    action: Action,
    price: Option<Cents>,
    quantity: Option<u64>,
    max_quantity: Option<u64>,
}

impl ListingBody {
    fn change(&self) -> Result<ListingChange, ApiFailure> {
        match (self.action, self.price, self.quantity, self.max_quantity) {
            (Action::List, Some(price), Some(quantity), max_quantity) if max_quantity != Some(0) => {
                Ok(ListingChange::List { price, quantity, max_quantity })
            }
            (Action::Reprice, Some(price), None, None) => Ok(ListingChange::Reprice { price }),
            (Action::Restock, None, Some(quantity), None) if quantity > 0 => Ok(ListingChange::Restock { quantity }),
            (Action::Remove, None, None, None) => Ok(ListingChange::Remove),
            (Action::List, ..) => Err(ApiFailure::invalid(
                "the action 'list' needs price and quantity, and accepts a max_quantity of at least 1",
            )),
            (Action::Reprice, ..) => Err(ApiFailure::invalid("the action 'reprice' needs price and no other value")),
            (Action::Restock, ..) => {
                Err(ApiFailure::invalid("the action 'restock' needs a quantity of at least 1 and no other value"))
            }
            (Action::Remove, ..) => Err(ApiFailure::invalid("the action 'remove' needs no other value")),
        }
    }
}

/// List, reprice, restock or remove a stock
///
/// The change goes through the order log, like a trade. Its key can be in the header or in the body, and must differ
/// from the keys of all trades.
#[utoipa::path(
    post, path = "/admin/stocks", tag = "stocks",
    params(KeyHeader),
    request_body(
        content = inline(ListingRequest),
        examples(
            ("list" = (value = json!({
                "action": "list", "name": "NewCo", "price": 9.99, "quantity": 500, "max_quantity": 1000, "key": "list-newco",
            }))),
            ("reprice" = (value = json!({"action": "reprice", "name": "NewCo", "price": 10.49}))),
            ("restock" = (value = json!({"action": "restock", "name": "NewCo", "quantity": 100}))),
            ("remove" = (value = json!({"action": "remove", "name": "NewCo"}))),
        ),
    ),
    responses((
        status = 200, description = "The change was applied.", body = Data<ListingReceipt>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed")),
        example = json!({"data": {"name": "NewCo", "stock_version": 1}}),
    )),
    extensions(("x-errors" = json!([
        SUBMIT_ERRORS, ErrorKind::StockNotFound, ErrorKind::QuantityLimit, ErrorKind::AlreadyListed,
        ErrorKind::TooManyStocks, ErrorKind::KeyReused,
    ]))),
)]
pub(super) async fn change_listing(
    State(app): State<AppState>,
    headers: HeaderMap,
    body: Result<Json<ListingBody, TRADE_BODY_BYTES_MAX>, ApiFailure>,
) -> Result<Response, ApiFailure> {
    // A body that cannot be read may contain a key.
    let Json(body) = body.map_err(|failure| failure.undecided(true))?;
    let has_key = body.key.is_some() || headers.contains_key(names::IDEMPOTENCY_KEY);
    let change = body.change().map_err(|failure| failure.undecided(has_key))?;
    let key = request_key(&headers, body.key).map_err(|failure| failure.undecided(has_key))?;
    let returned_key = HeaderValue::from_str(key.as_str().trim()).expect("a key is printable ASCII");
    let listing = Listing { key, name: body.name, change };
    let submitted = app.leader.submit_within(&[listing], SUBMIT_DEADLINE, &app.shutdown).await;
    let decision =
        submitted.map_err(|error| error.undecided(has_key)).and_then(|submitted| {
            submitted.decisions.first().cloned().ok_or_else(|| {
                ApiError::new(ErrorKind::Internal, "the leader's answer contains no result").undecided(true)
            })
        });
    let (is_replay, answer) = match decision {
        Ok(decision) => listing_answer(body.name, decision),
        Err(error) => (false, Err(error)),
    };
    let mut response = match answer {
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

/// Returns the key from the header or the body, or a new one. If both have a key, they must be equal.
fn request_key(headers: &HeaderMap, in_body: Option<IdempotencyKey>) -> Result<IdempotencyKey, ApiFailure> {
    let normal = |key: &IdempotencyKey| key.normalized().unwrap_or_else(|| key.clone());
    match (idempotency_key(headers)?, in_body) {
        (Some(header), Some(body)) if normal(&header) != normal(&body) => {
            Err(ApiFailure::invalid("the idempotency keys in the header and in the body differ"))
        }
        (Some(key), _) | (None, Some(key)) => Ok(key),
        (None, None) => Ok(new_key()),
    }
}

fn listing_answer(name: StockName, decision: Decision) -> (bool, Result<ListingReceipt, ApiError>) {
    let result = match decision.outcome() {
        Some(Outcome::Listed { stock_version }) => Ok(ListingReceipt { name, stock_version }),
        Some(Outcome::Rejected(rejection)) => Err(rejection.into()),
        // The key belongs to another operation.
        _ => Err(listing_key_reused()),
    };
    (decision.is_replay(), result)
}

fn listing_key_reused() -> ApiError {
    let mut error = ApiError::key_reused();
    error.message = "the idempotency key belongs to another request; use a new key for this change".into();
    error
}
