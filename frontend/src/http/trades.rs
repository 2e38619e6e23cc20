//! Trades, batches and returns, and what all requests with an idempotency key have in common.

use std::sync::Arc;

use axum::{
    body::HttpBody,
    extract::{FromRequest, Path, Request, State, rejection::PathRejection},
    http::{HeaderName, HeaderValue, StatusCode},
    response::{IntoResponse, Response},
};
use bazaar_domain::{
    ApiError, Cents, CommitStatus, ErrorKind, IdempotencyKey, Position, Rejection, Side, Trade,
    api::{BatchResult, Data, OrderView, TradeBatchBody, TradeBody, baskets::ReturnBody},
    internal::headers,
    limits::{BATCH_BODY_BYTES_MAX, BATCH_TRADES_MAX, TRADE_BODY_BYTES_MAX},
    operation::{Actor, Return},
    order::Decision,
    query::OutcomeByKey,
};
use bazaar_service::{
    ApiFailure, Payload, offload,
    openapi::{ClusterHeader, KeyHeader, SUBMIT_ERRORS, TRADE_ERRORS},
    security::auth::{Sender, tokens::Permission},
    server::extract::{
        accept_media_type, add_cluster_header, idempotency_key, named_cluster, parse_object, reject_if_match,
        required_version,
    },
};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::{App, Timer, json, large_json, legacy, orders::parse_number, path_text, versions};
use crate::metrics::FAILURES;

/// Larger bodies are parsed on another thread, so that other requests do not wait for them.
const INLINE_BODY_BYTES_MAX: usize = 128 * 1024;

/// What the headers of a request say about its trade.
#[derive(Clone)]
pub(crate) struct TradeHead {
    /// As the client knows it.
    key: IdempotencyKey,
    pub(super) sender: Sender,
    is_generated: bool,
    required_version: Option<Position>,
}

impl TradeHead {
    /// Generates a key if the request has none. Returns the response if a header is invalid.
    pub(crate) fn of(request: &Request) -> Result<Self, Box<Response>> {
        let given =
            idempotency_key(request.headers()).map_err(|failure| Box::new(failure.undecided(true).into_response()))?;
        let head = given.map_or_else(Self::fresh, Self::given);
        let required_version = required_version(request.headers())
            .map_err(|failure| Box::new(head.add_key_header(head.reject(failure))))?;
        Ok(Self { sender: Sender::of(request.extensions()), required_version, ..head })
    }

    fn given(key: IdempotencyKey) -> Self {
        Self { key, sender: Sender::Anonymous, is_generated: false, required_version: None }
    }

    fn fresh() -> Self {
        let mut buffer = Uuid::encode_buffer();
        let text = Uuid::now_v7().hyphenated().encode_lower(&mut buffer);
        let key = IdempotencyKey::new(text).expect("a UUID is a valid key");
        Self { is_generated: true, ..Self::given(key) }
    }

    /// The response to a request that is not sent to the leader.
    pub(super) fn reject(&self, failure: ApiFailure) -> Response {
        ApiFailure(self.undecided(failure.0)).into_response()
    }

    /// The error for a trade whose result the client does not get.
    fn undecided(&self, error: ApiError) -> ApiError {
        let mut error = error.undecided(!self.is_generated);
        if self.is_generated && error.outcome == Some(CommitStatus::Unknown) {
            // A client that sends no key is unlikely to look for one in the headers.
            error.message += &format!(" (Idempotency-Key: {})", self.key);
        }
        error
    }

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

    /// Marks the response to a repeated request, and names the cluster of its order numbers.
    pub(super) fn add_result_headers(
        &self,
        mut response: Response,
        is_replay: bool,
        cluster: Option<&str>,
    ) -> Response {
        // With a generated key, only this frontend can have sent the request before.
        if is_replay && !self.is_generated {
            response.headers_mut().insert(headers::IDEMPOTENCY_REPLAYED, HeaderValue::from_static("true"));
        }
        if response.status().is_success() { add_cluster_header(response, cluster) } else { response }
    }

    /// Adds the key to a response.
    pub(crate) fn add_key_header(&self, mut response: Response) -> Response {
        let key = HeaderValue::from_str(self.key.as_str()).expect("a key is printable ASCII");
        response.headers_mut().insert(const { HeaderName::from_static(headers::IDEMPOTENCY_KEY) }, key);
        response
    }
}

/// Handles a request with a key that is not a trade. `respond` fails if it has no result for the client; the leader's
/// rejections are responses.
pub(super) async fn with_head<F: Future<Output = Result<Response, ApiFailure>>>(
    request: Request,
    respond: impl FnOnce(TradeHead, Request) -> F,
) -> Response {
    let head = match TradeHead::of(&request) {
        Ok(head) => head,
        Err(rejection) => return *rejection,
    };
    let result = match head.required_version {
        // Ignoring the header could execute a request that the client wanted rejected.
        Some(_) => Err(ApiFailure::invalid("only a single trade can have If-Match; in a basket, send limit_price")),
        None => respond(head.clone(), request).await,
    };
    head.add_key_header(result.unwrap_or_else(|failure| head.reject(failure)))
}

/// Executes one trade, and responds in the form that `render` makes. Sending it again with the same key returns the same
/// order or rejection.
pub(crate) async fn trade_once(
    app: &App,
    head: &TradeHead,
    mut body: TradeBody,
    legacy_side: Option<Box<str>>,
    render: fn(Result<OrderView, ApiError>) -> Response,
) -> Response {
    let permitted =
        check_prices(&head.sender, [body.price]).and_then(|()| head.sender.imply_account(&mut body.account));
    let is_account_implied = match permitted {
        Ok(is_implied) => is_implied,
        Err(error) => return render(Err(head.undecided(error))),
    };
    let required = head.required_version.as_ref();
    let trade = body.clone().with_key(head.scoped_key(), required.map(|version| version.number));
    let named = required.and_then(|version| version.cluster.clone());
    let decided =
        match versions::execute(&app.gateway, vec![Trade { is_account_implied, legacy_side, ..trade }], named).await {
            Ok(decided) => decided,
            Err(error) => return render(Err(head.undecided(error))),
        };
    app.streams.wake();
    let (is_replay, receipt) = decided.receipt(0);
    let order = match (receipt, &decided.decisions[0]) {
        (Err(error), _) => Err(error),
        (Ok(_), &Decision::Ordered { number, stock_version, price, time }) => Ok(OrderView {
            transaction_number: Some(number),
            number,
            name: body.name,
            side: body.side,
            quantity: body.quantity,
            price,
            stock_version,
            time,
            reference: body.reference,
            account: body.account,
            basket: None,
            returns: None,
            restock: None,
            returned: (body.side == Side::Buy).then_some(0),
            key: head.key.normalized(),
        }),
        // Outcomes are stored without the price and the time.
        (Ok(receipt), _) => read_order(app, head, receipt.transaction_number).await,
    };
    head.add_result_headers(render(order), is_replay, decided.cluster.as_deref())
}

/// Fails if a request sets a price without the permission.
pub(super) fn check_prices(sender: &Sender, prices: impl IntoIterator<Item = Option<Cents>>) -> Result<(), ApiError> {
    prices.into_iter().flatten().try_for_each(|_| sender.require_manager("the field price"))
}

/// The order of an accepted request. Reads it by its key, because a restore can give its number to another order.
async fn read_order(app: &App, head: &TradeHead, number: u64) -> Result<OrderView, ApiError> {
    let error = match app.gateway.query(OutcomeByKey(head.scoped_key())).await {
        // The token was bound to another account after the first attempt.
        Ok(Some((_, Some(order)))) if !head.sender.sees(order.account.as_ref()) => Rejection::OrderNotFound.into(),
        Ok(Some((_, Some(order)))) if order.number == number => {
            let view = OrderView::seen_by(&order, head.sender.scope());
            return Ok(OrderView { transaction_number: Some(number), ..view });
        }
        Ok(_) => ApiError::new(ErrorKind::Internal, "the leader does not return an accepted order"),
        Err(error) => error,
    };
    Err(head.undecided(unreadable(&format!("order {number}"), error)))
}

/// The error for an accepted request whose `result` cannot be read. The client gets it if it sends the request again.
pub(super) fn unreadable(result: &str, mut error: ApiError) -> ApiError {
    if error.code == StatusCode::SERVICE_UNAVAILABLE {
        // Not the kind of the read's error: for a trade, `no_leader` would mean that this attempt had no effect.
        error = ApiError::new(ErrorKind::OutcomeUnknown, format!("{result} was accepted, but cannot be read: {error}"));
    }
    error.with_outcome(CommitStatus::Unknown)
}

/// Response in the current form, as opposed to the legacy forms.
pub(crate) fn trade_response(order: Result<OrderView, ApiError>) -> Response {
    match order {
        Ok(order) => json(StatusCode::OK, &Data { data: order }),
        Err(error) => ApiFailure(error).into_response(),
    }
}

/// Buy or sell
///
/// A successful trade is durable. During a failover the service retries the trade until its deadline. If the header
/// `Idempotency-Key` is missing, the frontend generates a key and returns it.
#[utoipa::path(
    post, path = "/orders", operation_id = "create_order", tag = "orders",
    params(
        ClusterHeader, KeyHeader,
        (
            "If-Match" = Option<String>, Header, nullable = false, pattern = "^(W/)?\"[0-9]{1,19}(@[!-~]+)?\"$",
            description = "The `ETag` of the stock. The trade is rejected if the stock has changed since.",
        ),
    ),
    request_body(content = TradeBody, example = json!({"name": "GameStart", "type": "buy", "quantity": 3})),
    responses((
        status = 200, description = "The trade was executed.", body = Data<OrderView>,
        headers(("Idempotency-Key"), ("Idempotency-Replayed"), ("X-Cluster-Id")),
        example = json!({"data": {
            "transaction_number": 7, "number": 7, "name": "GameStart", "type": "buy", "quantity": 3, "price": 15.99,
            "stock_version": 12, "time": "2026-03-01T09:30:00.123Z", "returned": 0, "key": "k1",
        }}),
    )),
    extensions(("x-errors" = json!([SUBMIT_ERRORS, TRADE_ERRORS]))),
)]
pub(super) async fn trade(State(app): State<Arc<App>>, request: Request) -> Response {
    let _timer = Timer::start(&app.timings.trade);
    let head = match TradeHead::of(&request) {
        Ok(head) => head,
        Err(rejection) => return *rejection,
    };
    let response = match read_json_bytes::<TRADE_BODY_BYTES_MAX>(request).await {
        Err(failure) => head.reject(failure),
        Ok(bytes) => match parse_object::<TradeBody>(&bytes) {
            Ok(body) => trade_once(&app, &head, body, None, trade_response).await,
            // The legacy form comes second, so that a current body is parsed only once.
            Err(failure) => match legacy::parse_trade(&bytes) {
                Some(body) => legacy::trade_json(&app, &head, body).await,
                None => head.reject(failure),
            },
        },
    };
    head.add_key_header(response)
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
    trade_batch(&app, request).await.map_err(|failure| failure.undecided(true)).into_response()
}

async fn trade_batch(app: &App, request: Request) -> Result<Response, ApiFailure> {
    let sender = Sender::of(request.extensions());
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
    let decided = versions::execute(&app.gateway, trades, named).await?;
    app.streams.wake();
    let results = (0..decided.decisions.len()).map(|position| decided.receipt(position).1);
    let counted =
        results.map(|result| result.inspect_err(|error| FAILURES.counter_of(&[error.kind.as_str()]).increment(1)));
    let results: Vec<BatchResult> = counted.map(BatchResult::from).collect();
    Ok(add_cluster_header(large_json(memory, &Data { data: results }), decided.cluster.as_deref()))
}

/// Return an order
///
/// Sells units of a buy back at its price. All returns of an order together never exceed its quantity. It works also
/// if the stock is closed or removed.
#[utoipa::path(
    post, path = "/orders/{number}/returns", operation_id = "return_order", tag = "orders",
    params(ClusterHeader, KeyHeader, ("number" = u64, Path, minimum = 1, description = "The number of the buy.")),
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
    with_head(request, async |head, request| {
        let number = parse_number("order number", &path_text(path)?)?;
        let named = named_cluster(request.headers())?;
        let ReturnBody { quantity, restock } = read_optional::<_, TRADE_BODY_BYTES_MAX>(request).await?;
        let request =
            Return { key: head.scoped_key(), number, quantity, restock: restock.unwrap_or(true), actor: head.actor() };
        let decided = versions::execute_return(&app.gateway, request, named).await?;
        app.streams.wake();
        let (is_replay, receipt) = decided.receipt(0);
        let order = match receipt {
            Ok(receipt) => read_order(&app, &head, receipt.transaction_number).await,
            Err(error) => Err(error),
        };
        Ok(head.add_result_headers(trade_response(order), is_replay, decided.cluster.as_deref()))
    })
    .await
}

/// The size that a body can have. Reserve it before the body is read, so that a request costs nothing while it waits.
pub(super) fn announced_bytes(request: &Request, bytes_max: usize) -> usize {
    let announced = request.body().size_hint().upper().and_then(|bytes| usize::try_from(bytes).ok());
    announced.unwrap_or(usize::MAX).min(bytes_max)
}

pub(super) async fn read_large<T: DeserializeOwned + Send + 'static, const MAX: usize>(
    request: Request,
) -> Result<T, ApiFailure> {
    let bytes = read_json_bytes::<MAX>(request).await?;
    if bytes.len() > INLINE_BODY_BYTES_MAX { offload(move || parse_object(&bytes)).await } else { parse_object(&bytes) }
}

/// Reads a body that can be left out. An empty one can have any media type, because `curl -d ''` and some
/// libraries call it a form.
pub(super) async fn read_optional<T: DeserializeOwned + Default, const MAX: usize>(
    request: Request,
) -> Result<T, ApiFailure> {
    let media_type = accept_media_type(request.headers(), "application/json");
    let Payload(bytes) = Payload::<MAX>::from_request(request, &()).await?;
    if bytes.trim_ascii().is_empty() { Ok(T::default()) } else { media_type.and_then(|()| parse_object(&bytes)) }
}

async fn read_json_bytes<const MAX: usize>(request: Request) -> Result<bytes::Bytes, ApiFailure> {
    accept_media_type(request.headers(), "application/json")?;
    Ok(Payload::<MAX>::from_request(request, &()).await?.0)
}
