//! Baskets and holds: the routes under `/baskets`.

use std::sync::Arc;

use axum::{
    extract::{Path, Request, State, rejection::PathRejection},
    response::{IntoResponse, Response},
};
use bazaar_domain::{
    AccountId, ApiError, ErrorKind, KeyScope, Operation, Outcome,
    api::{
        Data, ErrorBody,
        baskets::{BasketBody, BasketPage, BasketView},
    },
    basket::Basket,
    limits::BASKET_BODY_BYTES_MAX,
    operation::{Settle, Settlement},
    order::Decision,
    query::{BasketById, OpenHolds},
};
use bazaar_service::{
    ApiFailure, Query,
    openapi::{KeyHeader, SUBMIT_ERRORS},
    security::auth::Sender,
    security::auth::tokens::Permission,
    server::{extract::json_line, fair::Share},
};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::{
    App, LEADER_ERRORS, Timer, large_json,
    orders::{BASKET_BYTES_MAX, LINE_BYTES, ORDER_BYTES, Reader, page_limit, parse_number},
    path_text,
    trades::{TradeHead, announced_bytes, read_large, read_optional, unreadable, with_head},
};

/// A line in a response can be this many times as long as in the request.
const RESPONSE_GROWTH: usize = 4;
/// The rejections that confirming and cancelling have in common.
const SETTLE_ERRORS: [ErrorKind; 3] = [ErrorKind::BasketNotFound, ErrorKind::HoldExpired, ErrorKind::KeyReused];

type IdPath = Result<Path<String>, PathRejection>;

/// Trade or hold a basket
///
/// Executes all lines or none. With `hold_seconds`, reserves their quantities and prices until the basket is confirmed,
/// is cancelled or expires. A retry with the same key returns the first response, even if the hold has ended since.
#[utoipa::path(
    post, path = "/baskets", operation_id = "create_basket", tag = "baskets",
    params(KeyHeader),
    request_body(
        content = BasketBody,
        example = json!({"lines": [{"name": "GameStart", "type": "buy", "quantity": 3}], "hold_seconds": 600}),
    ),
    responses((
        status = 200, description = "The basket is confirmed or held.", body = Data<BasketView>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed"), ("X-Cluster-Id")),
    )),
    extensions(("x-errors" = json!([
        SUBMIT_ERRORS, ErrorKind::BasketRejected, ErrorKind::TooManyHolds, ErrorKind::KeyReused,
    ]))),
)]
pub(super) async fn create(State(app): State<Arc<App>>, request: Request) -> Response {
    let _timer = Timer::start(&app.timings.basket);
    with_head(request, async |head, request| {
        let memory = app.batches.reserve(RESPONSE_GROWTH * announced_bytes(&request, BASKET_BODY_BYTES_MAX)).await?;
        let mut basket = read_large::<BasketBody, BASKET_BODY_BYTES_MAX>(request).await?.with_key(head.scoped_key());
        basket.is_account_implied = head.sender.imply_account(&mut basket.account)?;
        basket.validate()?;
        execute(&app, &head, Operation::Basket(basket), memory).await
    })
    .await
}

/// A hold ends as a whole, so the body has no fields. It can be left out.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct EmptyBody {}

/// Confirm a hold
///
/// Turns the lines into orders at the reserved prices. Confirming again, with any key, returns the same orders.
#[utoipa::path(
    post, path = "/baskets/{id}/confirm", operation_id = "confirm_basket", tag = "baskets",
    params(KeyHeader, ("id" = u64, Path, minimum = 1, description = "The id of the basket.")),
    request_body = Option<EmptyBody>,
    responses((
        status = 200, description = "The basket is confirmed.", body = Data<BasketView>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed"), ("X-Cluster-Id")),
    )),
    extensions(("x-errors" = json!([SUBMIT_ERRORS, SETTLE_ERRORS, ErrorKind::BasketCancelled]))),
)]
pub(super) async fn confirm(State(app): State<Arc<App>>, path: IdPath, request: Request) -> Response {
    settle(&app, path, request, Settle::Confirm).await
}

/// Cancel a hold
///
/// Makes the reserved quantities available again. Cancelling again, with any key, succeeds.
#[utoipa::path(
    post, path = "/baskets/{id}/cancel", operation_id = "cancel_basket", tag = "baskets",
    params(KeyHeader, ("id" = u64, Path, minimum = 1, description = "The id of the basket.")),
    request_body = Option<EmptyBody>,
    responses((
        status = 200, description = "The basket is cancelled.", body = Data<BasketView>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed"), ("X-Cluster-Id")),
    )),
    extensions(("x-errors" = json!([SUBMIT_ERRORS, SETTLE_ERRORS, ErrorKind::BasketConfirmed]))),
)]
pub(super) async fn cancel(State(app): State<Arc<App>>, path: IdPath, request: Request) -> Response {
    settle(&app, path, request, Settle::Cancel).await
}

async fn settle(app: &App, path: IdPath, request: Request, action: Settle) -> Response {
    let _timer = Timer::start(&app.timings.settle);
    with_head(request, async |head, request| {
        let id = parse_number("basket id", &path_text(path)?)?;
        let EmptyBody {} = read_optional(request).await?;
        // This read only weighs the request. Even an unknown basket goes to the leader, which stores the rejection
        // under the key. Otherwise `not_applied` would become false as soon as a basket gets this id.
        let found = app.gateway.query(BasketById(id)).await?;
        let lines =
            found.filter(|basket| head.sender.sees(basket.account.as_ref())).map_or(0, |basket| basket.lines.len());
        let memory = app.batches.reserve(lines.max(1) * LINE_BYTES).await?;
        let lines = u16::try_from(lines).unwrap_or(u16::MAX);
        let settlement = Settlement { key: head.scoped_key(), id, action, actor: head.actor(), lines };
        execute(app, &head, Operation::Settle(settlement), memory).await
    })
    .await
}

/// Responds with the basket or its rejection, and holds `memory` until that is sent. Fails if the result is unknown.
async fn execute(app: &App, head: &TradeHead, operation: Operation, memory: Share) -> Result<Response, ApiFailure> {
    let is_new = matches!(operation, Operation::Basket(_));
    let decision = app.gateway.execute(vec![operation]).await?.pop().expect("there is one decision for each operation");
    let is_replay = decision.is_replay();
    app.streams.wake();
    let result: Result<Basket, ApiError> = match (decision.outcome(), decision) {
        (_, Decision::Basket(basket)) => Ok(*basket),
        // Only the id is stored under a key.
        (Some(Outcome::Basket { id }), _) => {
            let basket = Reader::of_any_cluster(app, &head.sender).basket(id).await;
            let basket = basket.map_err(|failure| unreadable(&format!("basket {id}"), failure.0))?;
            Ok(if is_new { basket.as_made() } else { basket })
        }
        (_, Decision::BasketRejected(lines)) => Err(lines.into()),
        (Some(Outcome::BasketRejected), _) => {
            Err(Reader::of_any_cluster(app, &head.sender).rejected_lines(head.scoped_key()).await?.into())
        }
        (Some(Outcome::Rejected(rejection)), _) => Err(rejection.into()),
        _ => Err(ApiError::key_reused()),
    };
    let response = match result {
        Ok(basket) => large_json(memory, &Data { data: BasketView::seen_by(basket, head.sender.scope()) }),
        Err(error) => {
            let body = memory.until_sent(json_line(&ErrorBody { error: error.clone() }));
            ApiFailure(error).into_response().map(|_| body.into())
        }
    };
    Ok(head.add_result_headers(response, is_replay, app.gateway.cluster().as_deref()))
}

/// Read a basket
#[utoipa::path(
    get, path = "/baskets/{id}", operation_id = "basket", tag = "baskets",
    params(("id" = u64, Path, minimum = 1, description = "The id of the basket.")),
    responses((status = 200, description = "The basket.", body = Data<BasketView>, headers(("X-Cluster-Id")))),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::BasketNotFound]))),
)]
pub(super) async fn one(State(app): State<Arc<App>>, sender: Sender, path: IdPath) -> Result<Response, ApiFailure> {
    let _timer = Timer::start(&app.timings.basket_read);
    let id = parse_number("basket id", &path_text(path)?)?;
    let memory = app.pages.reserve(BASKET_BYTES_MAX).await?;
    let reader = Reader::of_any_cluster(&app, &sender);
    let data = BasketView::seen_by(reader.basket(id).await?, sender.scope());
    Ok(reader.add_cluster_header(large_json(memory, &Data { data })))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct HoldsQuery {
    /// Return baskets with a higher id than this. Default: 0.
    #[param(format = "uint64", maximum = 18_446_744_073_709_551_615_u64)]
    after: Option<u64>,
    /// Maximum number of baskets. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
    /// Return only baskets of this account.
    #[param(inline)]
    account: Option<AccountId>,
    /// Return only baskets that were made with the token of this name. Needs the scope `admin`.
    #[param(pattern = "^[A-Za-z0-9._-]{1,32}$")]
    token: Option<String>,
}

/// List open holds
///
/// Returns the held baskets, sorted by id. A page can be short; set `after` to `next_after` until that is null.
#[utoipa::path(
    get, path = "/baskets", tag = "baskets",
    params(HoldsQuery),
    responses((status = 200, description = "The held baskets.", body = BasketPage)),
    extensions(("x-errors" = json!([LEADER_ERRORS]))),
)]
pub(super) async fn holds(
    State(app): State<Arc<App>>,
    sender: Sender,
    Query(query): Query<HoldsQuery>,
) -> Result<Response, ApiFailure> {
    let _timer = Timer::start(&app.timings.basket_read);
    let account = sender.choose_account(query.account)?;
    let token = query.token;
    if let Some(name) = &token {
        KeyScope::new(name)?;
        if !sender.permits(Permission::Admin) {
            return Err(ApiFailure::new(ErrorKind::Forbidden, "the parameter token needs the scope 'admin'"));
        }
    }
    let limit = page_limit(query.limit)?;
    let memory = app.pages.reserve(limit * ORDER_BYTES + 2 * BASKET_BYTES_MAX).await?;
    let page = app
        .gateway
        .query(OpenHolds { token, account: account.clone(), after: query.after.unwrap_or(0), limit })
        .await?;
    let next_after = if page.more { page.items.last().map(|basket| basket.id) } else { None };
    let visible = page.items.into_iter().filter(|basket| sender.sees(basket.account.as_ref()));
    let visible = visible.filter(|basket| account.is_none() || basket.account == account);
    let data = visible.map(|basket| BasketView::seen_by(basket, sender.scope())).collect();
    Ok(large_json(memory, &BasketPage { data, next_after }))
}
