//! A fake frontend, catalog and replica in one, with faults that tests can switch on.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use axum::{
    Json, Router,
    body::to_bytes,
    extract::{Path, Query, State},
    http::{HeaderMap, Method, StatusCode},
    middleware,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use bazaar_protocol::{
    ErrorKind,
    api::{OrderView, StockView, TradeBody},
    limits::{PAGE_ORDERS_MAX, PAGE_STOCKS_MAX},
};
use bazaar_shop::{Cents, IdempotencyKey, Quantity, Side, StockName, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::net::TcpListener;

/// The initial quantity of each stock.
const LISTED: u64 = 1_000;
/// The maximum number of entries that a replica returns per request.
pub(crate) const LOG_ENTRIES_MAX: usize = 1_000;

/// The fake's data and injected faults.
#[derive(Debug, Default)]
pub(crate) struct FakeState {
    pub(crate) stocks: BTreeMap<StockName, StockView>,
    /// The stocks that only the inventory and `removed=true` show.
    pub(crate) removed: Vec<StockView>,
    pub(crate) orders: Vec<OrderView>,
    /// The ids of the open holds.
    pub(crate) holds: BTreeSet<u64>,
    /// The number of no-op events after the last order.
    pub(crate) late_events: u64,
    /// Caps the page size regardless of the requested limit. A real frontend also returns short pages.
    pub(crate) page_items_max: Option<usize>,
    /// Items with these numbers or ids are omitted from their pages, as if filtered, so a page can be empty.
    pub(crate) filtered: std::ops::Range<u64>,
    /// The order with this number is reported as not found.
    pub(crate) lost: Option<u64>,
    /// This many requests for a list of orders get 502 from a proxy.
    pub(crate) failed_lists: u32,
    /// So do the requests for the orders after this number.
    pub(crate) lists_fail_after: Option<u64>,
    /// This many trades get 503 and are not applied.
    pub(crate) refused_trades: u32,
    /// This many trades are applied but get 504.
    pub(crate) unknown_trades: u32,
    /// A retry of an applied trade gets 401, as if its token had been revoked meanwhile.
    pub(crate) denies_retries: bool,
    /// This many trades are applied but get 502 from a proxy.
    pub(crate) foreign_trades: u32,
    /// Trades and stock changes are applied but never get a response.
    pub(crate) is_silent: bool,
    /// The `Authorization` header of each trade.
    pub(crate) authorizations: Vec<String>,
    /// Lookups return this version instead of the real one.
    pub(crate) shown_version: Option<u64>,
    /// Lookups fail unless they accept a stale value.
    pub(crate) is_stale: bool,
    /// This many readiness probes get 503.
    pub(crate) unready_probes: u32,
    /// The number of trades in each batch.
    pub(crate) batches: Vec<usize>,
    pub(crate) lookup_pause_ms: u64,
    /// Lookups wait while the test holds this lock.
    pub(crate) lookup_gate: Arc<tokio::sync::Mutex<()>>,
    /// Streams disconnect after this many orders.
    pub(crate) stream_breaks_after: Option<usize>,
    /// Streams skip the order with this number.
    pub(crate) stream_skips: Option<u64>,
    pub(crate) cluster_id: Option<String>,
    /// The cursor at which each stream started.
    pub(crate) streams: Vec<u64>,
    /// The idempotency keys of all requests, in order.
    pub(crate) keys: Vec<String>,
    receipts: HashMap<String, OrderView>,
    /// The keys that added a stock.
    added: HashSet<String>,
}

/// A running fake. It stops with the test's runtime.
#[derive(Debug, Clone)]
pub(crate) struct Fake {
    pub(crate) state: Arc<Mutex<FakeState>>,
    pub(crate) address: SocketAddr,
}

impl Fake {
    pub(crate) async fn start() -> Self {
        let listed = ["BoarCo", "GameStart", "MenhirCo"].map(|name| StockName::new(name).unwrap());
        let stock = |name| StockView {
            name,
            price: Cents::new(1_599).unwrap(),
            quantity: LISTED,
            on_hand: LISTED,
            open: true,
            trade_volume: 0,
            version: 1,
            held: 0,
            sellers: bazaar_shop::Sellers::Anyone,
            max_per_account: None,
            max_quantity: None,
        };
        let stocks = listed.into_iter().map(|name| (name, stock(name))).collect();
        let state = Arc::new(Mutex::new(FakeState { stocks, ..FakeState::default() }));
        let address = serve(routes(&state)).await;
        Self { state, address }
    }

    /// Another listener with the same state.
    pub(crate) async fn another(&self) -> SocketAddr {
        serve(routes(&self.state)).await
    }

    /// Another fake with the same state, on which `own` replaces the usual routes of its paths.
    pub(crate) async fn overriding(&self, own: Router) -> Self {
        Self { state: Arc::clone(&self.state), address: serve(own.fallback_service(routes(&self.state))).await }
    }

    /// Adds orders that alternately buy and sell one unit of BoarCo, without a request.
    pub(crate) fn make_orders(&self, count: usize) {
        let FakeState { stocks, orders, .. } = &mut *self.state();
        let stock = stocks.get_mut(&StockName::new("BoarCo").unwrap()).unwrap();
        for _ in 0..count {
            let number = orders.len() as u64 + 1;
            let (side, left) = if number % 2 == 1 { (Side::Buy, LISTED - 1) } else { (Side::Sell, LISTED) };
            *stock = StockView { quantity: left, on_hand: left, trade_volume: number, version: number + 1, ..*stock };
            let key = IdempotencyKey::new(&format!("k{number}")).unwrap();
            orders.push(new_order(number, stock, side, Quantity::new(1).unwrap(), key));
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, FakeState> {
        self.state.lock()
    }
}

/// The order that produced the current state of `stock`.
fn new_order(number: u64, stock: &StockView, side: Side, quantity: Quantity, key: IdempotencyKey) -> OrderView {
    OrderView {
        transaction_number: None,
        number,
        name: stock.name,
        side,
        quantity,
        price: stock.price,
        stock_version: stock.version,
        time: Timestamp::default(),
        reference: None,
        key,
        account: None,
        basket: None,
        returns: None,
        restock: None,
        returned: None,
    }
}

fn routes(state: &Arc<Mutex<FakeState>>) -> Router {
    Router::new()
        .route("/readyz", get(readiness))
        .route("/token", get(|| async { Json(json!({"data": {"name": null, "scopes": ["read", "trade"]}})) }))
        .route("/stocks", get(stocks))
        .route("/stocks/{name}", get(stock))
        .route("/orders", post(trade).get(orders))
        .route("/orders/batch", post(batch))
        .route("/orders/stream", get(stream))
        .route("/orders/{number}", get(order))
        .route("/orders/by-key/{key}", get(order_by_key))
        .route("/events", get(events))
        .route("/baskets", get(holds))
        .route("/baskets/{id}/cancel", post(cancel))
        .route("/accounts/{id}", get(account))
        .route("/health", get(health))
        .route("/admin/audit", get(async || Json(json!({"data": []}))))
        .route("/admin/digest", get(digest))
        .route("/admin/inventory", get(inventory))
        .route("/admin/stocks", post(change_stock))
        .route("/admin/stocks/batch", post(change_stocks))
        .route("/admin/log", get(log))
        .layer(middleware::map_response_with_state(Arc::clone(state), withhold))
        .with_state(Arc::clone(state))
}

async fn serve(routes: Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, routes).await.unwrap() });
    address
}

type Shared = State<Arc<Mutex<FakeState>>>;
type Parameters = Query<HashMap<String, String>>;

async fn withhold(State(state): Shared, method: Method, response: Response) -> Response {
    if method == Method::POST && state.lock().is_silent {
        std::future::pending::<()>().await;
    }
    response
}

pub(crate) fn error(kind: ErrorKind) -> Response {
    let status = StatusCode::from_u16(kind.status()).unwrap();
    // Commands show the message, so a test can tell which error ended a command.
    let mut body = json!({"error": {"code": kind.status(), "message": kind.as_str(), "kind": kind}});
    // Only changes get errors of these kinds here.
    match kind {
        ErrorKind::InsufficientQuantity | ErrorKind::AlreadyListed => body["error"]["outcome"] = "not_applied".into(),
        ErrorKind::NoLeader | ErrorKind::OutcomeUnknown => body["error"]["outcome"] = "unknown".into(),
        _ => {}
    }
    (status, Json(body)).into_response()
}

impl FakeState {
    /// Splits the first page off `items`. Returns it with the cursor of the next page, which is the `field` of its last
    /// item, or null if no item follows.
    fn page(&self, query: &Parameters, field: &str, mut items: impl Iterator<Item = Value>) -> (Vec<Value>, Value) {
        let mut page: Vec<_> = items.by_ref().take(self.page_size(query)).collect();
        let next = items.next().and(page.last()).map_or(Value::Null, |last| last[field].clone());
        page.retain(|item| item[field].as_u64().is_none_or(|number| !self.filtered.contains(&number)));
        (page, next)
    }

    fn page_size(&self, query: &Parameters) -> usize {
        let limit: usize = query["limit"].parse().unwrap();
        assert!((1..=PAGE_ORDERS_MAX.min(PAGE_STOCKS_MAX)).contains(&limit), "a frontend rejects the limit {limit}");
        limit.min(self.page_items_max.unwrap_or(limit))
    }

    /// The stocks that match the `after` and `prefix` parameters.
    fn stocks_of(&self, query: &Parameters) -> impl Iterator<Item = &StockView> {
        let [after, prefix] = ["after", "prefix"].map(|name| query.get(name).cloned().unwrap_or_default());
        self.stocks
            .values()
            .filter(move |stock| *stock.name.as_str() > *after && stock.name.as_str().starts_with(&prefix))
    }
}

fn number(query: &Parameters, name: &str) -> Option<u64> {
    query.get(name).map(|text| text.parse().unwrap())
}

async fn stocks(State(state): Shared, query: Parameters) -> Response {
    let state = state.lock();
    if query.contains_key("removed") {
        // One test fills the cluster with removed stocks, and JSON values for those would take seconds to build.
        let rest = &state.removed[state.removed.partition_point(|stock| *stock.name.as_str() <= *query["after"])..];
        let (page, rest) = rest.split_at(state.page_size(&query).min(rest.len()));
        let next = json!(rest.first().and(page.last()).map(|stock| stock.name));
        return format!(r#"{{"data":{},"next_after":{next}}}"#, serde_json::to_string(page).unwrap()).into_response();
    }
    let stocks = state.stocks_of(&query).map(|stock| json!(stock));
    if !query.contains_key("limit") {
        return Json(json!({"data": stocks.collect::<Vec<_>>()})).into_response();
    }
    let (page, next) = state.page(&query, "name", stocks);
    Json(json!({"data": page, "next_after": next})).into_response()
}

/// Every account owns one unit of each stock.
async fn account(State(state): Shared, Path(id): Path<String>, query: Parameters) -> Json<Value> {
    let state = state.lock();
    let positions = state.stocks_of(&query).map(|stock| json!({"name": stock.name, "quantity": 1, "held": 0}));
    let (page, next) = state.page(&query, "name", positions);
    Json(json!({"data": {"id": id, "positions": page}, "next_after": next}))
}

fn basket(id: u64, state: &str) -> Value {
    let time = Timestamp::default();
    json!({"id": id, "state": state, "version": 1, "lines": [], "total": 0, "orders": [], "time": time, "key": "k"})
}

async fn holds(State(state): Shared, query: Parameters) -> Json<Value> {
    let state = state.lock();
    let rest = state.holds.range(number(&query, "after").unwrap_or(0) + 1..);
    let (page, next) = state.page(&query, "id", rest.map(|id| basket(*id, "held")));
    Json(json!({"data": page, "next_after": next}))
}

async fn cancel(State(state): Shared, Path(id): Path<u64>) -> Json<Value> {
    state.lock().holds.remove(&id);
    Json(json!({"data": basket(id, "cancelled")}))
}

async fn readiness(State(state): Shared) -> Response {
    let mut state = state.lock();
    if state.unready_probes > 0 {
        state.unready_probes -= 1;
        return error(ErrorKind::NoQuorum);
    }
    "ready".into_response()
}

/// Acknowledges every trade, and applies none.
async fn batch(State(state): Shared, Json(body): Json<Value>) -> Json<Value> {
    let size = body["orders"].as_array().unwrap().len();
    state.lock().batches.push(size);
    Json(json!({"data": vec![json!({"transaction_number": 1}); size]}))
}

async fn stock(State(state): Shared, Path(name): Path<String>, query: Parameters) -> Response {
    let gate = Arc::clone(&state.lock().lookup_gate);
    drop(gate.lock().await);
    let pause_ms = state.lock().lookup_pause_ms;
    tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    let state = state.lock();
    let Some(stock) = StockName::new(&name).ok().and_then(|name| state.stocks.get(&name)) else {
        return error(ErrorKind::StockNotFound);
    };
    let shown = StockView { version: state.shown_version.unwrap_or(stock.version), ..stock.clone() };
    if !state.is_stale {
        return ([("x-cache", "hit")], Json(json!({"data": shown}))).into_response();
    }
    if query.get("consistency").is_some_and(|wanted| wanted == "stale") {
        return ([("x-consistency", "stale")], Json(json!({"data": shown}))).into_response();
    }
    let refusal = json!({"code": 503, "message": "no leader", "kind": ErrorKind::NoLeader, "stale_available": true});
    (StatusCode::SERVICE_UNAVAILABLE, Json(json!({"error": refusal}))).into_response()
}

async fn trade(State(state): Shared, headers: HeaderMap, Json(body): Json<TradeBody>) -> Response {
    let mut state = state.lock();
    let key = headers["idempotency-key"].to_str().unwrap().to_owned();
    state.keys.push(key.clone());
    state.authorizations.extend(headers.get("authorization").map(|value| value.to_str().unwrap().to_owned()));
    if state.refused_trades > 0 {
        state.refused_trades -= 1;
        return error(ErrorKind::NoLeader);
    }
    if let Some(receipt) = state.receipts.get(&key) {
        if state.denies_retries {
            return error(ErrorKind::Unauthenticated);
        }
        return ([("idempotency-replayed", "true")], Json(json!({"data": receipt}))).into_response();
    }
    let number = state.orders.len() as u64 + 1;
    let Some(stock) = state.stocks.get_mut(&body.name) else { return error(ErrorKind::StockNotFound) };
    let quantity = body.quantity.get();
    match body.side {
        Side::Buy if stock.quantity < quantity => return error(ErrorKind::InsufficientQuantity),
        Side::Buy => stock.quantity -= quantity,
        Side::Sell => stock.quantity += quantity,
    }
    stock.on_hand = stock.quantity;
    stock.trade_volume += quantity;
    stock.version += 1;
    let order = new_order(number, stock, body.side, body.quantity, IdempotencyKey::new(&key).unwrap());
    let order = OrderView { reference: body.reference, ..order };
    let receipt = OrderView { transaction_number: Some(number), ..order.clone() };
    state.orders.push(order);
    state.receipts.insert(key, receipt.clone());
    if state.unknown_trades > 0 {
        state.unknown_trades -= 1;
        return error(ErrorKind::OutcomeUnknown);
    }
    if state.foreign_trades > 0 {
        state.foreign_trades -= 1;
        return (StatusCode::BAD_GATEWAY, "<h1>Bad Gateway</h1>").into_response();
    }
    Json(json!({"data": receipt})).into_response()
}

/// A fault that is not a rejection fails the whole batch.
async fn change_stocks(state: Shared, Json(body): Json<Value>) -> Response {
    let mut results = Vec::new();
    for change in body["changes"].as_array().unwrap() {
        let key = ("idempotency-key".parse().unwrap(), change["key"].as_str().unwrap().parse().unwrap());
        let response = change_stock(state.clone(), HeaderMap::from_iter([key]), Json(change.clone())).await;
        if response.status().is_server_error() {
            return response;
        }
        let result: Value = serde_json::from_slice(&to_bytes(response.into_body(), usize::MAX).await.unwrap()).unwrap();
        results.push(result.get("data").unwrap_or(&result).clone());
    }
    Json(json!({"data": results})).into_response()
}

/// Adds and removes stocks, with the same faults as trades.
async fn change_stock(State(state): Shared, headers: HeaderMap, Json(body): Json<Value>) -> Response {
    let mut state = state.lock();
    let key = headers["idempotency-key"].to_str().unwrap().to_owned();
    let is_replay = state.added.contains(&key);
    state.keys.push(key.clone());
    if state.refused_trades > 0 {
        state.refused_trades -= 1;
        return error(ErrorKind::NoLeader);
    }
    let name: StockName = serde_json::from_value(body["name"].clone()).unwrap();
    if body["action"] == "remove" {
        return Json(json!({"data": {"name": name, "shortfall": 0, "stock_version": state.stocks.remove(&name).unwrap().version + 1}}))
            .into_response();
    }
    if body["action"] == "set" {
        // Another client recounts every stock between a read and this request.
        let updated = Json(json!({"data": {"name": name, "stock_version": 3, "shortfall": 0}})).into_response();
        return if body["since"].is_null() { updated } else { error(ErrorKind::StockChanged) };
    }
    assert_eq!(body["action"], "list");
    if !is_replay && state.stocks.contains_key(&name) {
        return error(ErrorKind::AlreadyListed);
    }
    let price = serde_json::from_value(body["price"].clone()).unwrap();
    let quantity = body["quantity"].as_u64().unwrap();
    state.stocks.insert(
        name,
        StockView {
            name,
            price,
            quantity,
            on_hand: quantity,
            open: true,
            trade_volume: 0,
            version: 1,
            held: 0,
            sellers: bazaar_shop::Sellers::Anyone,
            max_per_account: None,
            max_quantity: None,
        },
    );
    state.added.insert(key);
    if state.unknown_trades > 0 {
        state.unknown_trades -= 1;
        return error(ErrorKind::OutcomeUnknown);
    }
    let response = Json(json!({"data": {"name": name, "stock_version": 1, "shortfall": 0}}));
    if is_replay { ([("idempotency-replayed", "true")], response).into_response() } else { response.into_response() }
}

async fn order(State(state): Shared, Path(number): Path<u64>) -> Response {
    let state = state.lock();
    match state.orders.iter().find(|order| order.number == number && state.lost != Some(number)) {
        Some(order) => Json(json!({"data": order})).into_response(),
        None => error(ErrorKind::OrderNotFound),
    }
}

async fn order_by_key(State(state): Shared, Path(key): Path<String>) -> Response {
    let state = state.lock();
    match state.orders.iter().find(|order| order.key.as_str() == key) {
        Some(order) => Json(json!({"data": order})).into_response(),
        None => error(ErrorKind::KeyNotFound),
    }
}

async fn orders(State(state): Shared, query: Parameters) -> Result<Json<Value>, StatusCode> {
    let mut state = state.lock();
    if state.failed_lists > 0 {
        state.failed_lists -= 1;
        return Err(StatusCode::BAD_GATEWAY);
    }
    if state.lists_fail_after.is_some() && state.lists_fail_after == number(&query, "after") {
        return Err(StatusCode::BAD_GATEWAY);
    }
    let numbers = number(&query, "after").unwrap_or(0) + 1..number(&query, "before").unwrap_or(u64::MAX);
    let is_wanted = |order: &&OrderView| {
        numbers.contains(&order.number) && query.get("name").is_none_or(|name| order.name.as_str() == name.as_str())
    };
    let mut rest: Vec<_> = state.orders.iter().filter(is_wanted).collect();
    let is_descending = query.contains_key("order");
    if is_descending {
        rest.reverse();
    }
    let (page, next) = state.page(&query, "number", rest.into_iter().map(|order| json!(order)));
    let field = if is_descending { "next_before" } else { "next_after" };
    Ok(Json(json!({"data": page, field: next})))
}

async fn health(State(state): Shared) -> Json<Value> {
    let state = state.lock();
    let orders = state.orders.len();
    let cluster_id = &state.cluster_id;
    Json(json!({"data": {
        "cluster_id": cluster_id, "id": 1, "role": "leader", "leader": 1, "term": 5, "ready": true, "quorum_ack_age_ms": 3,
        "last_log_index": orders, "committed": orders, "applied": orders, "orders": orders,
        "cluster_version": 1, "binary_version": 1, "corrupt_copies": 0, "uptime_ms": 9000,
    }}))
}

async fn digest(State(state): Shared, Query(query): Query<HashMap<String, u64>>) -> Json<Value> {
    let orders = state.lock().orders.len();
    Json(json!({"data": {"number": query["number"], "digest": "ab".repeat(32), "orders": orders}}))
}

async fn inventory(State(state): Shared) -> Json<Value> {
    let state = state.lock();
    let record = |stock: &StockView| {
        let mut value = serde_json::to_value(stock).unwrap();
        value["removed"] = (!state.stocks.contains_key(&stock.name)).into();
        value
    };
    let stocks: Vec<_> = state.stocks.values().chain(&state.removed).map(record).collect();
    let events = state.orders.len() as u64 + 1 + state.late_events;
    Json(json!({"data": {"log_index": state.orders.len(), "events": events, "stocks": stocks}}))
}

/// One event lists all stocks, and the orders follow.
async fn events(State(state): Shared, query: Parameters) -> Json<Value> {
    let state = state.lock();
    let time = Timestamp::default();
    let listed: Vec<_> = state.stocks.keys().map(|name| json!({"name": name, "on_hand": LISTED, "held": 0})).collect();
    let mut events = vec![json!({"number": 1, "time": time, "type": "stock_changed", "changes": listed})];
    for order in &state.orders {
        let on_hand = order.quantity.get().cast_signed() * if order.side == Side::Buy { -1 } else { 1 };
        let changes = [json!({"name": order.name, "on_hand": on_hand, "held": 0})];
        events.push(json!({
            "number": order.number + 1, "time": time, "type": "order", "changes": changes, "order": order,
            "account": order.account, "reference": order.reference,
        }));
    }
    for _ in 0..state.late_events {
        events.push(json!({"number": events.len() + 1, "time": time, "type": "stock_changed", "changes": []}));
    }
    // All events have the same time.
    if query.get("since").is_some_and(|since| since.parse::<Timestamp>().unwrap().millis() > time.millis()) {
        events.clear();
    }
    let rest = events.into_iter().skip(number(&query, "after").unwrap_or(0) as usize);
    let (page, next) = state.page(&query, "number", rest);
    Json(json!({"data": page, "next_after": next}))
}

async fn log(State(state): Shared, Query(query): Query<HashMap<String, u64>>) -> Json<Value> {
    let state = state.lock();
    let after = query["after"];
    let limit = query["limit"] as usize;
    assert!(limit <= LOG_ENTRIES_MAX, "a replica rejects the limit {limit}");
    let entry = |order: &OrderView| {
        let item = json!({"text": format!("{} {} {}", order.side, order.quantity, order.name), "key": order.key});
        json!({"index": order.number, "term": 5, "committed": true, "kind": "trades", "items": [item]})
    };
    let wanted =
        state.orders.iter().filter(|order| order.number > after).take(limit.min(state.page_items_max.unwrap_or(limit)));
    Json(json!({"data": wanted.map(entry).collect::<Vec<_>>()}))
}

/// Sends the existing orders after `Last-Event-ID` and closes the connection, so that clients have to reconnect.
async fn stream(State(state): Shared, Query(query): Query<HashMap<String, u64>>) -> Response {
    let mut state = state.lock();
    let mut after = query.get("after").copied().unwrap_or(state.orders.len() as u64);
    state.streams.push(after);
    let mut beginning = ": keep-alive\n\n".to_owned();
    if after > state.orders.len() as u64 {
        beginning += "event: reset\nid: 0\ndata: {\"message\": \"this is another cluster\"}\n\n";
        after = 0;
    }
    beginning += &format!("event: start\nid: {after}\ndata: {{}}\n\n");
    let rest = state.orders.iter().filter(|order| order.number > after && state.stream_skips != Some(order.number));
    let events = rest.take(state.stream_breaks_after.unwrap_or(usize::MAX)).map(|order| {
        let data = serde_json::to_string(order).unwrap();
        format!("event: order\nid: {}\ndata: {data}\n\n", order.number)
    });
    let mut body = events.fold(beginning, |body, event| body + &event);
    if state.stream_breaks_after.is_some() {
        // Disconnects in the middle of an event.
        body += "event: order\ndata: {\"numb";
    }
    ([("content-type", "text/event-stream")], body).into_response()
}
