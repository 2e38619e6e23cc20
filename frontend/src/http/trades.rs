//! `POST /orders` and `POST /orders/batch`

use std::sync::Arc;

use axum::{
    body::HttpBody,
    extract::{FromRequest, Request, State},
    http::{HeaderName, HeaderValue, StatusCode},
    response::{IntoResponse, Response},
};
use bazaar_domain::{
    ApiError, CommitStatus, ErrorKind, IdempotencyKey, KeyScope, Position,
    api::{BatchResult, Data, OrderView, TradeBatchBody, TradeBody},
    internal::headers,
    limits::{BATCH_BODY_BYTES_MAX, BATCH_TRADES_MAX, TRADE_BODY_BYTES_MAX},
    order::Decision,
    query::OutcomeByKey,
};
use bazaar_service::{
    ApiFailure, Payload, offload,
    openapi::{ClusterHeader, KeyHeader, SUBMIT_ERRORS, TRADE_ERRORS},
    security::auth::Sender,
    server::extract::{
        accept_media_type, add_cluster_header, idempotency_key, json_line, named_cluster, parse_object,
        reject_if_match, required_version,
    },
};
use uuid::Uuid;

use super::{App, Timer, json, json_bytes, legacy, versions};
use crate::metrics::FAILURES;

/// Larger batches are parsed on another thread, so that other requests do not wait for them.
const INLINE_BATCH_BYTES_MAX: usize = 128 * 1024;

/// What the headers of a request say about its trade.
pub(crate) struct TradeHead {
    /// As the client knows it.
    key: IdempotencyKey,
    /// The name of the client's token, if tokens are on.
    scope: Option<KeyScope>,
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
        Ok(Self { scope: Sender::of(request.extensions()).scope().cloned(), required_version, ..head })
    }

    fn given(key: IdempotencyKey) -> Self {
        Self { key, scope: None, is_generated: false, required_version: None }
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

    fn scoped_key(&self) -> IdempotencyKey {
        self.key.scoped(self.scope.as_ref())
    }

    /// Adds the key to a response.
    pub(crate) fn add_key_header(&self, mut response: Response) -> Response {
        let key = HeaderValue::from_str(self.key.as_str()).expect("a key is printable ASCII");
        response.headers_mut().insert(const { HeaderName::from_static(headers::IDEMPOTENCY_KEY) }, key);
        response
    }
}

/// The result of a trade.
pub(crate) struct TradeResult {
    pub(crate) order: Result<OrderView, ApiError>,
    /// Whether the client has sent this trade before.
    is_replay: bool,
    /// The cluster of the order, if there is one.
    cluster: Option<Arc<str>>,
}

impl TradeResult {
    /// Marks a response to a repeated trade, and names the cluster.
    pub(crate) fn add_headers(&self, mut response: Response) -> Response {
        if self.is_replay {
            response.headers_mut().insert(headers::IDEMPOTENCY_REPLAYED, HeaderValue::from_static("true"));
        }
        add_cluster_header(response, self.cluster.as_deref())
    }
}

/// Executes one trade. Sending it again with the same key returns the same order or rejection.
pub(crate) async fn trade_once(app: &App, head: &TradeHead, body: TradeBody) -> TradeResult {
    let required = head.required_version.as_ref();
    let trade = body.clone().with_key(head.scoped_key(), required.map(|version| version.number));
    let named = required.and_then(|version| version.cluster.clone());
    let decided = match versions::execute(&app.gateway, vec![trade], named).await {
        Ok(decided) => decided,
        Err(error) => return TradeResult { order: Err(head.undecided(error)), is_replay: false, cluster: None },
    };
    app.streams.wake();
    let decision = decided.decisions.first().expect("there is one decision for each trade");
    let (replayed, receipt) = decided.receipt(0);
    let order = match (receipt, decision) {
        (Err(error), _) => Err(error),
        (Ok(receipt), &Decision::Ordered { price, time, .. }) => {
            let (number, TradeBody { name, side, quantity, reference, account, .. }) =
                (receipt.transaction_number, body);
            let (transaction_number, stock_version) = (Some(number), receipt.stock_version);
            Ok(OrderView {
                transaction_number,
                number,
                name,
                side,
                quantity,
                price,
                stock_version,
                time,
                reference,
                account,
                basket: None,
                returns: None,
                key: head.key.normalized().unwrap_or_else(|| head.key.clone()),
            })
        }
        // Outcomes are stored without the price and the time.
        (Ok(receipt), _) => {
            read_order(app, head, receipt.transaction_number).await.map_err(|error| head.undecided(error))
        }
    };
    let cluster = if order.is_ok() { decided.cluster } else { None };
    // With a generated key, only this frontend can have sent the trade before.
    TradeResult { order, is_replay: replayed && !head.is_generated, cluster }
}

/// The order of an accepted trade. Reads it by its key, because a restore can give its number to another order.
async fn read_order(app: &App, head: &TradeHead, number: u64) -> Result<OrderView, ApiError> {
    let error = match app.gateway.query(OutcomeByKey(head.scoped_key())).await {
        Ok(Some((_, Some(order)))) if order.number == number => {
            return Ok(OrderView {
                transaction_number: Some(number),
                ..OrderView::seen_by(&order, head.scope.as_ref())
            });
        }
        Ok(_) => ApiError::new(ErrorKind::Internal, "the leader does not return an accepted order"),
        // Not the kind of the read's error: for a trade, `no_leader` would mean that this attempt had no effect.
        Err(error) => {
            let message = format!("order {number} was accepted, but cannot be read: {error}");
            ApiError::new(ErrorKind::OutcomeUnknown, message)
        }
    };
    // The client gets the order if it sends the trade again.
    Err(error.with_outcome(CommitStatus::Unknown))
}

/// Response in the current form, as opposed to the legacy forms.
pub(crate) fn trade_response(result: &TradeResult) -> Response {
    let response = match &result.order {
        Ok(order) => json(StatusCode::OK, &Data { data: order }),
        Err(error) => ApiFailure(error.clone()).into_response(),
    };
    result.add_headers(response)
}

/// Buy or sell
///
/// A successful trade is durable. During a failover the service retries the trade until its deadline. If the header
/// `Idempotency-Key` is missing, the frontend generates a key and returns it.
#[utoipa::path(
    post, path = "/orders", tag = "trades",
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
            "stock_version": 12, "time": "2026-03-01T09:30:00.123Z", "key": "k1",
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
            Ok(body) => trade_response(&trade_once(&app, &head, body).await),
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
    post, path = "/orders/batch", operation_id = "trade_batch", tag = "trades",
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
    // Before the body is read, so that a batch costs nothing while it waits for its turn.
    let announced = request.body().size_hint().upper().and_then(|bytes| usize::try_from(bytes).ok());
    let memory = app.batches.reserve(announced.unwrap_or(usize::MAX).min(BATCH_BODY_BYTES_MAX)).await?;
    let bytes = read_json_bytes::<BATCH_BODY_BYTES_MAX>(request).await?;
    let mut body: TradeBatchBody = if bytes.len() > INLINE_BATCH_BYTES_MAX {
        offload(move || parse_object(&bytes)).await?
    } else {
        parse_object(&bytes)?
    };
    if !(1..=BATCH_TRADES_MAX).contains(&body.orders.len()) {
        return Err(ApiFailure::invalid(format!(
            "orders: expected 1 to {BATCH_TRADES_MAX} trades, got {}",
            body.orders.len()
        )));
    }
    for trade in &mut body.orders {
        trade.key = trade.key.scoped(sender.scope());
    }
    let decided = versions::execute(&app.gateway, body.orders, named).await?;
    app.streams.wake();
    let results = (0..decided.decisions.len()).map(|position| decided.receipt(position).1);
    let counted =
        results.map(|result| result.inspect_err(|error| FAILURES.counter_of(&[error.kind.as_str()]).increment(1)));
    let results: Vec<BatchResult> = counted.map(BatchResult::from).collect();
    let body = memory.until_sent(json_line(&Data { data: results }));
    Ok(add_cluster_header(json_bytes(StatusCode::OK, body), decided.cluster.as_deref()))
}

async fn read_json_bytes<const MAX: usize>(request: Request) -> Result<bytes::Bytes, ApiFailure> {
    accept_media_type(request.headers(), "application/json")?;
    Ok(Payload::<MAX>::from_request(request, &()).await?.0)
}
