//! Baskets and holds: the routes under `/baskets`.

use std::sync::Arc;

use axum::{
    extract::{Path, Request, State, rejection::PathRejection},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{
    ApiError, ErrorKind,
    api::{
        Data, ErrorBody,
        baskets::{BasketBody, BasketChangeBody, BasketPage, BasketReturn, BasketReturnBody, BasketView, ConfirmBody},
    },
    limits::{BASKET_BODY_BYTES_MAX, TRADE_BODY_BYTES_MAX},
};
use bazaar_runtime::{
    ApiFailure, Query,
    http::{extract::named_cluster, fair::Share, json_line},
    openapi::{ClusterHeader, KeyHeader, SUBMIT_ERRORS},
    security::auth::{Sender, tokens::Permission},
};
use bazaar_shop::{
    AccountId, KeyScope, Operation, Outcome,
    basket::Basket,
    filter::OpenHolds,
    limits::BASKET_LINES_USUAL,
    operation::{BasketAction, BasketRequest},
    order::Decision,
};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::{
    App, LEADER_ERRORS, Timer, large_json,
    orders::{BASKET_BYTES_MAX, LINE_BYTES, ORDER_BYTES, Reader, page_limit, parse_number},
    path_text, versions,
    writes::{self, IfMatch, WriteHead, announced_bytes, check_prices, read_large, read_optional, unreadable},
};

/// A line in a response can be this many times as long as in the request.
const RESPONSE_GROWTH: usize = 4;
/// The maximum number of attempts for a basket request. It is retried if the basket has more lines than it reserved
/// memory for. After this many attempts, the client gets `overloaded`.
const ATTEMPTS_MAX: usize = 4;
/// The rejections that all requests about a basket have in common.
const SETTLE_ERRORS: [ErrorKind; 3] = [ErrorKind::BasketNotFound, ErrorKind::HoldExpired, ErrorKind::KeyReused];

type IdPath = Result<Path<String>, PathRejection>;

/// Trade or hold a basket
///
/// Executes all lines or none. With `hold_seconds`, reserves their quantities and prices until the basket is confirmed,
/// is cancelled or expires. A retry with the same key returns the basket as it is now.
#[utoipa::path(
    post, path = "/baskets", operation_id = "create_basket", tag = "baskets",
    params(KeyHeader),
    request_body(
        content = BasketBody,
        example = json!({"lines": [{"name": "GameStart", "type": "buy", "quantity": 3}], "hold_seconds": 600}),
    ),
    responses((
        status = 200, description = "The new basket, confirmed or held. For a repeated request, the basket as it is now.", body = Data<BasketView>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed"), ("X-Cluster-Id")),
    )),
    extensions(("x-errors" = json!([
        SUBMIT_ERRORS, ErrorKind::BasketRejected, ErrorKind::TooManyHolds, ErrorKind::KeyReused, ErrorKind::BasketNotFound,
    ]))),
)]
pub(super) async fn create(State(app): State<Arc<App>>, request: Request) -> Response {
    let _timer = Timer::start(&app.timings.basket);
    writes::handle(request, IfMatch::Rejected, async |head, request| {
        let memory = app.batches.reserve(RESPONSE_GROWTH * announced_bytes(&request, BASKET_BODY_BYTES_MAX)).await?;
        let mut basket = read_large::<BasketBody, BASKET_BODY_BYTES_MAX>(request).await?.with_key(head.scoped_key());
        basket.is_account_implied = head.sender.imply_account(&mut basket.account)?;
        check_prices(&head.sender, basket.lines.iter().map(|line| line.price))?;
        let decision = writes::decide(&app, Operation::Basket(basket)).await?;
        respond(&app, &head, decision, memory).await
    })
    .await
}

/// A hold ends as a whole, so the body has no fields. It can be left out.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct EmptyBody {}

/// Confirm a hold
///
/// Turns the lines into orders at the reserved prices. With a `version`, at most one key succeeds. Without one, only an
/// unchanged hold is confirmed, and confirming again with any key returns the same orders. If a count has left too few
/// units, the hold stays open, and the error is `basket_rejected`.
#[utoipa::path(
    post, path = "/baskets/{id}/confirm", operation_id = "confirm_basket", tag = "baskets",
    params(ClusterHeader, KeyHeader, ("id" = u64, Path, minimum = 1, example = 1, description = "The id of the basket.")),
    request_body(content = Option<ConfirmBody>, example = json!({"version": 1})),
    responses((
        status = 200, description = "The basket is confirmed.", body = Data<BasketView>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed"), ("X-Cluster-Id")),
    )),
    extensions(("x-errors" = json!([
        SUBMIT_ERRORS, SETTLE_ERRORS, ErrorKind::BasketCancelled, ErrorKind::BasketChanged, ErrorKind::BasketConfirmed,
        ErrorKind::BasketRejected, ErrorKind::WrongCluster,
    ]))),
)]
pub(super) async fn confirm(State(app): State<Arc<App>>, path: IdPath, request: Request) -> Response {
    act(&app, path, request, async |request| {
        let ConfirmBody { version } = read_optional::<_, TRADE_BODY_BYTES_MAX>(request).await?;
        Ok(BasketAction::Confirm { version })
    })
    .await
}

/// Cancel a hold
///
/// Makes the reserved quantities available again. Cancelling again, with any key, succeeds.
#[utoipa::path(
    post, path = "/baskets/{id}/cancel", operation_id = "cancel_basket", tag = "baskets",
    params(KeyHeader, ("id" = u64, Path, minimum = 1, example = 1, description = "The id of the basket.")),
    request_body = Option<EmptyBody>,
    responses((
        status = 200, description = "The basket is cancelled.", body = Data<BasketView>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed"), ("X-Cluster-Id")),
    )),
    extensions(("x-errors" = json!([SUBMIT_ERRORS, SETTLE_ERRORS, ErrorKind::BasketConfirmed]))),
)]
pub(super) async fn cancel(State(app): State<Arc<App>>, path: IdPath, request: Request) -> Response {
    act(&app, path, request, async |request| {
        let EmptyBody {} = read_optional::<_, TRADE_BODY_BYTES_MAX>(request).await?;
        Ok(BasketAction::Cancel)
    })
    .await
}

/// Change a hold
///
/// Gives it other lines, a new deadline, or both, in one step. The units that it keeps are never free in between. If a
/// line is rejected, or the result could not be confirmed, the hold stays as it was.
#[utoipa::path(
    post, path = "/baskets/{id}/change", operation_id = "change_basket", tag = "baskets",
    params(KeyHeader, ("id" = u64, Path, minimum = 1, example = 1, description = "The id of the basket.")),
    request_body(content = BasketChangeBody, example = json!({"hold_seconds": 600})),
    responses((
        status = 200, description = "The basket.", body = Data<BasketView>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed"), ("X-Cluster-Id")),
    )),
    extensions(("x-errors" = json!([
        SUBMIT_ERRORS, SETTLE_ERRORS, ErrorKind::BasketCancelled, ErrorKind::BasketConfirmed, ErrorKind::BasketRejected,
    ]))),
)]
pub(super) async fn change(State(app): State<Arc<App>>, path: IdPath, request: Request) -> Response {
    act(&app, path, request, async |request| {
        Ok(read_large::<BasketChangeBody, BASKET_BODY_BYTES_MAX>(request).await?.into())
    })
    .await
}

/// Return a basket
///
/// Sells units of its buys back at their prices, all lines or none. An error names lines by their index in the basket.
#[utoipa::path(
    post, path = "/baskets/{id}/returns", operation_id = "return_basket", tag = "baskets",
    params(ClusterHeader, KeyHeader, ("id" = u64, Path, minimum = 1, example = 1, description = "The id of the basket.")),
    request_body(content = Option<BasketReturnBody>, example = json!({"lines": [{"index": 0, "quantity": 1}]})),
    responses((
        status = 200, description = "The new orders.", body = Data<BasketReturn>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed"), ("X-Cluster-Id")),
    )),
    extensions(("x-errors" = json!([
        SUBMIT_ERRORS, SETTLE_ERRORS, ErrorKind::BasketCancelled, ErrorKind::ReturnLimit, ErrorKind::BasketRejected,
        ErrorKind::OrderNotFound, ErrorKind::WrongCluster,
    ]))),
)]
pub(super) async fn give_back(State(app): State<Arc<App>>, path: IdPath, request: Request) -> Response {
    act(&app, path, request, async |request| {
        let BasketReturnBody { lines, restock } = read_optional::<_, BASKET_BODY_BYTES_MAX>(request).await?;
        Ok(BasketAction::Return { lines, restock: restock.unwrap_or(true) })
    })
    .await
}

/// Handles a request about an existing basket. `read` gets the action from the body.
async fn act<F: Future<Output = Result<BasketAction, ApiFailure>>>(
    app: &App,
    path: IdPath,
    request: Request,
    read: impl FnOnce(Request) -> F,
) -> Response {
    let _timer = Timer::start(&app.timings.settle);
    writes::handle(request, IfMatch::Rejected, async |head, request| {
        let id = parse_number("basket id", &path_text(path)?)?;
        let body_bytes = announced_bytes(&request, BASKET_BODY_BYTES_MAX);
        let reserve = |lines| app.batches.reserve(usize::from(lines) * LINE_BYTES + RESPONSE_GROWTH * body_bytes);
        // The response needs memory for each line of the basket, but we do not know their number yet. Reading the
        // basket first would make payments wait behind all readers, so we reserve for the usual size. If the basket is
        // larger, the leader changes nothing and replies with its size, and we try again with more memory.
        let mut memory = reserve(BASKET_LINES_USUAL).await?;
        let named = named_cluster(request.headers());
        let action = read(request).await?;
        action.validate()?;
        if let BasketAction::Change { lines: Some(lines), .. } = &action {
            check_prices(&head.sender, lines.iter().map(|line| line.price))?;
        }
        // No cluster reuses a basket's id, so a request that names no cluster is accepted.
        if let BasketAction::Confirm { version: Some(_) } | BasketAction::Return { .. } = action
            && let Some(named) = named?
        {
            let foreign =
                "this state of the basket belongs to another cluster; this one was restored or replaced since";
            versions::check_cluster(&app.gateway, &head.scoped_key(), Some(&named), foreign).await?;
        }
        let mut request = BasketRequest { key: head.scoped_key(), id, action, actor: head.actor(), lines: None };
        for _ in 0..ATTEMPTS_MAX {
            match writes::decide(app, Operation::OnBasket(request.clone())).await? {
                Decision::RetryWithLineCount { lines } => {
                    request.lines = Some(lines);
                    // Release the old reservation first. Requests that held memory while waiting for more could
                    // deadlock.
                    drop(memory);
                    memory = reserve(lines).await?;
                }
                decision => return respond(app, &head, decision, memory).await,
            }
        }
        Err(ApiFailure::new(ErrorKind::Overloaded, "other requests keep changing this basket; try again"))
    })
    .await
}

/// Turns the leader's decision about a basket into a response, which holds `memory` until it is sent. For a retry,
/// reads the basket or its rejected lines from the leader, and fails if that read fails.
async fn respond(app: &App, head: &WriteHead, decision: Decision, mut memory: Share) -> Result<Response, ApiFailure> {
    let is_replay = decision.is_replay();
    let finish = |response| Ok(head.add_result_headers(app, response, is_replay));
    let reader = Reader::of_any_cluster(app, &head.sender);
    let result: Result<Basket, ApiError> = match (decision.outcome(), decision) {
        (_, Decision::Basket(basket)) => Ok(*basket),
        // A retry gets the basket as it is now. Otherwise a shop could take a payment for a hold that has ended since
        // the first attempt.
        (Some(Outcome::Basket { id }), _) => {
            // Reserve memory again, for the largest possible basket. A later change may have made the basket larger
            // than this request has reserved for.
            drop(memory);
            memory = app.batches.reserve(BASKET_BYTES_MAX).await?;
            Ok(reader.basket(id).await.map_err(|failure| unreadable(&format!("basket {id}"), failure.0))?)
        }
        (Some(Outcome::Returned { first, count, total_cents }), _) => {
            // The token may have been bound to another account since the first attempt. Reading the first order fails
            // if the sender may no longer see it.
            if is_replay && !head.sender.sees_all() {
                reader
                    .order(&first.to_string())
                    .await
                    .map_err(|failure| unreadable(&format!("order {first}"), failure.0))?;
            }
            return finish(large_json(memory, &Data { data: BasketReturn::new(first, count, total_cents) }));
        }
        (_, Decision::BasketRejected(lines)) => Err(lines.into()),
        (Some(Outcome::BasketRejected), _) => Err(reader.rejected_lines(head.scoped_key()).await?.into()),
        (Some(Outcome::Rejected(rejection)), _) => Err(rejection.into()),
        // Any other outcome means that the key was used for a different request.
        _ => Err(ApiError::key_reused()),
    };
    let response = match result {
        Ok(basket) => large_json(memory, &Data { data: BasketView::seen_by(basket, head.sender.scope()) }),
        Err(error) => {
            // An error can list many lines, so its body also holds the reserved memory until it is sent.
            let body = memory.until_sent(json_line(&ErrorBody { error: error.clone() }));
            ApiFailure(error).into_response().map(|_| body.into())
        }
    };
    finish(response)
}

/// Read a basket
#[utoipa::path(
    get, path = "/baskets/{id}", operation_id = "get_basket", tag = "baskets",
    params(("id" = u64, Path, minimum = 1, example = 1, description = "The id of the basket.")),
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
    get, path = "/baskets", operation_id = "list_baskets", tag = "baskets",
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
    let account = sender.account_filter(query.account)?;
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
    // When the query names a token, the leader ignores the account. So we filter by account here.
    let visible = page.items.into_iter().filter(|basket| account.matches(basket.account.as_ref()));
    let data = visible.map(|basket| BasketView::seen_by(basket, sender.scope())).collect();
    Ok(large_json(memory, &BasketPage { data, next_after }))
}
