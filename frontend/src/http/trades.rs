//! Trades, batches and returns. The single-trade route starts in [`super::forms`].

use std::{collections::BTreeSet, slice, sync::Arc};

use axum::{
    extract::{Path, Request, State, rejection::PathRejection},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use bazaar_protocol::{
    ApiError, Attempt, CommitStatus, ErrorKind,
    api::{BatchResult, Data, OrderView, TradeBatchBody, TradeBody, baskets::ReturnBody, trade_result},
    limits::{BATCH_BODY_BYTES_MAX, BATCH_TRADES_MAX, TRADE_BODY_BYTES_MAX},
    query::OutcomeByKey,
    query::ReadOrder,
};
use bazaar_runtime::{
    ApiFailure,
    http::extract::{add_cluster_header, named_cluster, reject_if_match},
    openapi::{ClusterHeader, KeyHeader, SUBMIT_ERRORS},
    security::auth::Sender,
};
use bazaar_shop::{IdempotencyKey, Operation, Order, Outcome, Rejection, Trade, operation::Return, order::Decision};
use futures::{StreamExt as _, TryStreamExt as _, future, stream};

use super::{
    App, Timer, json, large_json,
    orders::parse_number,
    path_text, versions,
    writes::{self, IfMatch, WriteHead, announced_bytes, check_prices, read_large, read_optional, unreadable},
};
use crate::metrics::FAILURES;

/// Executes one trade, and responds with its order or rejection, formatted by `render`. `legacy_side` is a legacy
/// client's own spelling of the side, such as `Buy`, which is stored with the order.
///
/// # Errors
/// If the leader has not decided the trade.
pub(super) async fn execute(
    app: &App,
    head: &WriteHead,
    body: TradeBody,
    legacy_side: Option<Box<str>>,
    render: fn(Result<OrderView, ApiError>) -> Response,
) -> Result<Response, ApiFailure> {
    let required = head.required_version.as_ref();
    let mut trade = body.with_key(head.scoped_key(), required.map(|version| version.number));
    trade.legacy_side = legacy_side;
    check_prices(&head.sender, [trade.price])?;
    trade.is_account_implied = head.sender.imply_account(&mut trade.account)?;
    let cluster = required.and_then(|version| version.cluster.as_ref());
    // If the required version comes from another cluster, this replaces it with one that the leader will reject.
    versions::void_foreign_versions(&app.gateway, slice::from_mut(&mut trade), cluster).await?;

    let decision = writes::decide(app, Operation::Trade(trade.clone())).await?;

    let order = match (&decision, versions::receipt(&decision, trade.stock_version)) {
        (_, Err(rejection)) => Err(rejection),
        (&Decision::Ordered { number, stock_version, price, time }, Ok(_)) => {
            let record = Order::of_trade(&trade, trade.key.normalized(), number, stock_version, price, time);
            Ok(new_order_view(head, &ReadOrder { record, returned: 0 }))
        }
        // The request is a retry of an accepted trade. Its stored outcome omits the price and the time, so we read the
        // order from the leader.
        (_, Ok(receipt)) => read_order(app, head, receipt.transaction_number).await,
    };
    Ok(head.add_result_headers(app, render(order), decision.is_replay()))
}

/// Returns an order in the form for the response to the write that created it, which also has the field
/// `transaction_number`.
fn new_order_view(head: &WriteHead, order: &ReadOrder) -> OrderView {
    OrderView { transaction_number: Some(order.number), ..OrderView::seen_by(order, head.sender.scope()) }
}

/// Reads the order that an accepted write created. It is found by the write's key, because after a restore its
/// number could belong to another order. If the read fails, the error has an unknown outcome, so that the client
/// retries.
async fn read_order(app: &App, head: &WriteHead, number: u64) -> Result<OrderView, ApiError> {
    let error = match app.gateway.query(OutcomeByKey(head.scoped_key())).await {
        // The token was bound to another account after the first attempt, so the sender may no longer see the order.
        Ok(Some((_, Some(order)))) if !head.sender.sees(order.account.as_ref()) => Rejection::OrderNotFound.into(),
        Ok(Some((_, Some(order)))) if order.number == number => {
            return Ok(new_order_view(head, &order));
        }
        Ok(_) => ApiError::new(ErrorKind::Internal, "the leader did not return an accepted order"),
        Err(error) => error,
    };
    Err(head.undecided(unreadable(&format!("order {number}"), error)))
}

/// Builds the response to a trade that is not in a legacy form: the order, or the error.
pub(crate) fn trade_response(order: Result<OrderView, ApiError>) -> Response {
    match order {
        Ok(order) => json(StatusCode::OK, &Data { data: order }),
        Err(error) => ApiFailure(error).into_response(),
    }
}

/// Trade in a batch
///
/// Executes the trades in order and returns their results in the same order. A batch is not a transaction: each trade
/// can succeed or fail.
#[utoipa::path(
    post, path = "/orders/batch", operation_id = "create_orders", tag = "orders",
    params(ClusterHeader),
    request_body(
        content = TradeBatchBody,
        example = json!({"orders": [{"key": "k1", "name": "GameStart", "type": "buy", "quantity": 3}]}),
    ),
    responses((
        status = 200, description = "The result of each trade.", body = Data<Vec<BatchResult>>,
        headers(("X-Cluster-Id")),
        example = json!({"data": [{"transaction_number": 7, "stock_version": 12}]}),
    )),
    extensions(("x-errors" = json!([SUBMIT_ERRORS]))),
)]
pub(super) async fn batch(State(app): State<Arc<App>>, request: Request) -> Response {
    let _timer = Timer::start(&app.timings.batch);
    // Each trade of a batch has the client's own key and may be a retry, so a failure has an unknown outcome.
    trade_batch(&app, request).await.map_err(|failure| failure.undecided(Attempt::MaybeRetry)).into_response()
}

/// Reads and checks a batch of trades, sends it to the leader, and responds with one result for each trade.
async fn trade_batch(app: &App, request: Request) -> Result<Response, ApiFailure> {
    let sender = Sender::of(request.extensions())?;
    reject_if_match(request.headers())?;
    let named = named_cluster(request.headers())?;
    let memory = app.batches.reserve(announced_bytes(&request, BATCH_BODY_BYTES_MAX)).await?;
    let body = read_large::<TradeBatchBody, BATCH_BODY_BYTES_MAX>(request).await?;
    if !(1..=BATCH_TRADES_MAX).contains(&body.orders.len()) {
        return Err(ApiFailure::invalid(format!(
            "orders: expected 1 to {BATCH_TRADES_MAX} trades, got {}",
            body.orders.len()
        )));
    }
    let mut trades: Vec<Trade> = body.orders.into_iter().map(Trade::from).collect();
    check_prices(&sender, trades.iter().map(|trade| trade.price))?;
    for trade in &mut trades {
        trade.key = trade.key.scoped(sender.scope());
        trade.is_account_implied = sender.imply_account(&mut trade.account)?;
    }
    versions::void_foreign_versions(&app.gateway, &mut trades, named.as_ref()).await?;
    let required: Vec<Option<u64>> = trades.iter().map(|trade| trade.stock_version).collect();
    // A retry that names its account matches only a trade of that account. The others are checked below.
    let implied = trades.iter().enumerate().filter(|(_, trade)| trade.is_account_implied);
    let mut unchecked: Vec<_> = implied.map(|(index, trade)| (index, trade.key.clone())).collect();
    let decisions = writes::decide_all(app, trades.into_iter().map(Operation::Trade).collect()).await?;
    unchecked.retain(|(index, _)| matches!(decisions[*index], Decision::Replayed(Outcome::Accepted { .. })));
    let hidden = hidden_orders(app, &sender, unchecked).await?;
    let results = decisions.iter().zip(required).enumerate().map(|(index, (decision, version))| {
        if hidden.contains(&index) {
            return Err(ApiError::from(Rejection::OrderNotFound).with_outcome(CommitStatus::Unknown));
        }
        versions::receipt(decision, version)
    });
    let counted =
        results.map(|result| result.inspect_err(|error| FAILURES.counter_of(&[error.kind.as_str()]).increment(1)));
    let results: Vec<BatchResult> = counted.map(BatchResult::from).collect();
    Ok(add_cluster_header(large_json(memory, &Data { data: results }), app.gateway.cluster().as_ref()))
}

/// Finds the retried trades whose orders the sender may not see, because its token has been bound to another account.
/// `retries` has the index of each in its batch, and its key.
async fn hidden_orders(
    app: &App,
    sender: &Sender,
    retries: Vec<(usize, IdempotencyKey)>,
) -> Result<BTreeSet<usize>, ApiError> {
    let reads = stream::iter(retries).map(|(index, key)| async move {
        let found = app.gateway.query(OutcomeByKey(key)).await.map_err(|error| unreadable("a trade", error))?;
        let order = found.and_then(|(_, order)| order);
        Ok(order.is_none_or(|order| !sender.sees(order.account.as_ref())).then_some(index))
    });
    reads.buffer_unordered(versions::KEY_READS_MAX).try_filter_map(future::ok).try_collect().await
}

/// Return an order
///
/// Sells units of a buy back at its price. All returns of an order together never exceed its quantity. It works also
/// if the stock is closed or removed. A restored cluster requires `X-Cluster-Id`.
#[utoipa::path(
    post, path = "/orders/{number}/returns", operation_id = "return_order", tag = "orders",
    params(ClusterHeader, KeyHeader, ("number" = u64, Path, minimum = 1, example = 1, description = "The number of the buy.")),
    request_body(content = Option<ReturnBody>, example = json!({"quantity": 1})),
    responses((
        status = 200, description = "The new order, a sell.", body = Data<OrderView>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed"), ("X-Cluster-Id")),
    )),
    extensions(("x-errors" = json!([
        SUBMIT_ERRORS, ErrorKind::OrderNotFound, ErrorKind::ReturnLimit,
        ErrorKind::InsufficientPosition, ErrorKind::KeyReused, ErrorKind::WrongCluster,
    ]))),
)]
pub(super) async fn return_order(
    State(app): State<Arc<App>>,
    path: Result<Path<String>, PathRejection>,
    request: Request,
) -> Response {
    let _timer = Timer::start(&app.timings.order_return);
    writes::handle(request, IfMatch::Rejected, async |head, request| {
        let number = parse_number("order number", &path_text(path)?)?;
        let named = named_cluster(request.headers())?;
        let ReturnBody { quantity, restock } = read_optional::<_, TRADE_BODY_BYTES_MAX>(request).await?;
        let request =
            Return { key: head.scoped_key(), number, quantity, restock: restock.unwrap_or(true), actor: head.actor() };
        let foreign = if named.is_some() {
            "the order number belongs to another cluster; find the order in this one by its key"
        } else {
            "the cluster was restored, so this number may now belong to another order; read the order, check that it \
             is the right one, and send the X-Cluster-Id of that response with the return"
        };
        versions::check_cluster(&app.gateway, &request.key, named.as_ref(), foreign).await?;
        let decision = writes::decide(&app, Operation::Return(request)).await?;
        let order = match trade_result(&decision) {
            Ok(receipt) => read_order(&app, &head, receipt.transaction_number).await,
            Err(error) => Err(error),
        };
        Ok(head.add_result_headers(&app, trade_response(order), decision.is_replay()))
    })
    .await
}
