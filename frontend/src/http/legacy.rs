//! Legacy request forms. Existing clients compare these responses literally, so they never change.

use std::sync::Arc;

use axum::{
    body::Body,
    extract::{Form, FromRequest, Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::Response,
};
use bazaar_protocol::{
    ApiError, ErrorKind,
    api::{Data, OrderView, TradeBody},
    limits::TRADE_BODY_BYTES_MAX,
};
use bazaar_runtime::{
    ApiFailure, Payload, Query,
    http::extract::{accept_media_type, parse_json},
    security::auth::Sender,
};
use bazaar_shop::{AccountId, Quantity, Side, StockName};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{self, IgnoredAny},
};
use serde_json::{Value, json as json_value};

use super::{
    App, Timer, json_bytes, mark_if_stale,
    orders::{Reader, serve_order},
    stocks::{ConsistencyQuery, look_up, serve_stock, stock_response},
    trades::{self, trade_response},
    writes::{self, IfMatch, WriteHead},
};
use crate::lookup::catalog_client::Consistency;

#[derive(Serialize)]
struct FlatStock<'a> {
    stock_name: &'a StockName,
    price: bazaar_shop::Cents,
    trade_volume: u64,
    quantity: u64,
}

/// `GET /stocks?stock_name=X`: the stock without the enclosing `data`.
pub(crate) async fn flat_stock(
    app: &App,
    name: &str,
    consistency: Consistency,
    headers: &HeaderMap,
) -> Result<Response, ApiFailure> {
    // Legacy clients expect 404 for an invalid name, too.
    let Ok(name) = StockName::new(name) else { return Ok(not_found("Stock not found")) };
    match look_up(app, name, consistency).await {
        Ok(found) => {
            let stock = &found.response.stock;
            let flat = FlatStock {
                stock_name: &stock.name,
                price: stock.price,
                trade_volume: stock.trade_volume,
                quantity: stock.quantity,
            };
            let body = serde_json::to_vec(&flat).expect("a stock can be serialized");
            Ok(stock_response(&found, headers, body))
        }
        Err(error) if error.kind == ErrorKind::StockNotFound => {
            let mut response = not_found("Stock not found");
            mark_if_stale(&mut response, consistency == Consistency::Stale);
            Ok(response)
        }
        Err(error) => Err(error.into()),
    }
}

/// Builds a JSON response without a trailing newline, because legacy clients compare the bytes of the body.
fn exact<T: Serialize>(status: StatusCode, body: &T) -> Response {
    json_bytes(status, serde_json::to_vec(body).expect("every response can be serialized"))
}

/// Builds the legacy response with status 404, whose error has only a code and a message.
fn not_found(message: &str) -> Response {
    exact(StatusCode::NOT_FOUND, &json_value!({"error": {"code": 404, "message": message}}))
}

#[derive(Debug, Deserialize)]
pub(crate) struct LookupQuery {
    stock: String,
    #[serde(flatten)]
    consistency: ConsistencyQuery,
}

/// Handles `GET /lookup?stock=X`, the legacy path of a lookup. It responds like `GET /stocks/{name}`.
pub(crate) async fn lookup(
    State(app): State<Arc<App>>,
    Query(query): Query<LookupQuery>,
    request: Request,
) -> Result<Response, ApiFailure> {
    let name = StockName::new(&query.stock)?;
    serve_stock(&app, name, query.consistency.read()?, request.headers()).await
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct LegacyTradeBody {
    stock_name: String,
    trade_type: SpelledSide,
    #[serde(deserialize_with = "quantity_with_or_without_quotes")]
    quantity: Quantity,
    account: Option<AccountId>,
}

/// Reads a quantity that is a JSON number or a string of digits. Some existing clients send what their user has typed,
/// as a string.
fn quantity_with_or_without_quotes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Quantity, D::Error> {
    let sent = match Value::deserialize(deserializer)? {
        Value::String(text) => text.parse::<u64>().map_or(Value::String(text), Value::from),
        other => other,
    };
    Quantity::deserialize(sent).map_err(de::Error::custom)
}

/// The side of a trade, with the client's spelling of it. Existing clients write `Buy` and `Sell`, and expect the same
/// spelling when they read the order back.
#[derive(Debug)]
struct SpelledSide {
    side: Side,
    /// The text that the client sent, or `None` if it was all lower case.
    spelling: Option<Box<str>>,
}

/// A trade, and the spelling of its side.
type LegacyTrade = (TradeBody, Option<Box<str>>);

impl SpelledSide {
    /// Builds a trade with this side, and returns it together with the client's spelling of the side.
    fn into_trade(self, name: StockName, quantity: Quantity, account: Option<AccountId>) -> LegacyTrade {
        (TradeBody { account, ..TradeBody::new(name, self.side, quantity) }, self.spelling)
    }
}

impl<'de> Deserialize<'de> for SpelledSide {
    /// Parses `buy` or `sell` case-insensitively and keeps the client's spelling unless that is all lower case.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let ours = text.to_ascii_lowercase();
        let side = ours.parse().map_err(|error| de::Error::custom(format_args!("{error}, got {text:?}")))?;
        Ok(Self { side, spelling: if text == ours { None } else { Some(text.into()) } })
    }
}

/// A body with one of these fields has the legacy form.
#[derive(Deserialize)]
struct LegacyFields {
    stock_name: Option<IgnoredAny>,
    trade_type: Option<IgnoredAny>,
}

/// Parses the legacy body of `POST /orders`. Returns `None` if the body has another form.
pub(crate) fn parse_trade(bytes: &[u8]) -> Option<Result<LegacyTrade, ApiFailure>> {
    let fields: LegacyFields = serde_json::from_slice(bytes).ok()?;
    // Return `None` unless the body has at least one of the two legacy fields.
    fields.stock_name.or(fields.trade_type)?;
    let body = parse_json::<LegacyTradeBody>(bytes);
    Some(body.and_then(|body| {
        // Legacy clients expect this error for an invalid name, too.
        let name = StockName::new(&body.stock_name)
            .map_err(|_| ApiFailure::new(ErrorKind::StockNotFound, "stock not found"))?;
        Ok(body.trade_type.into_trade(name, body.quantity, body.account))
    }))
}

/// Executes a trade and responds in the legacy form.
pub(super) async fn trade_json(app: &App, head: &WriteHead, body: Result<LegacyTrade, ApiFailure>) -> Response {
    let render = |order: Result<OrderView, ApiError>| match order {
        Ok(order) => exact(StatusCode::OK, &json_value!({"order_no": order.number})),
        Err(error) => trade_failure(&error),
    };
    match body {
        Ok((body, spelling)) => match trades::execute(app, head, body, spelling, render).await {
            Ok(response) => response,
            Err(failure) => trade_failure(&head.undecided(failure.0)),
        },
        Err(failure) => trade_failure(&failure.0),
    }
}

/// Builds the legacy response to a failed trade, which has the order number -1 and a message.
fn trade_failure(error: &ApiError) -> Response {
    let status = StatusCode::from_u16(error.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let message = match error.kind {
        ErrorKind::StockNotFound => "Stock not found!",
        ErrorKind::InsufficientQuantity => "Trade failed!",
        _ => &error.message,
    };
    let mut response = exact(status, &json_value!({"order_no": -1, "message": message}));
    if let Some(seconds) = error.kind.retry_after_secs() {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TradeForm {
    name: StockName,
    quantity: Quantity,
    order_type: SpelledSide,
    account: Option<AccountId>,
}

/// Handles `POST /order`, the legacy trade whose body is an HTML form.
pub(crate) async fn trade_form(State(app): State<Arc<App>>, request: Request) -> Response {
    let _timer = Timer::start(&app.timings.trade);
    writes::handle(request, IfMatch::Allowed, async |head, request| {
        let (body, spelling) = read_form(request).await?;
        trades::execute(&app, &head, body, spelling, trade_response).await
    })
    .await
}

/// Reads a trade from a URL-encoded form, with the usual body size limit and timeout.
async fn read_form(request: Request) -> Result<LegacyTrade, ApiFailure> {
    const FORM: &str = "application/x-www-form-urlencoded";
    accept_media_type(request.headers(), FORM)?;
    let Payload(bytes) = Payload::<TRADE_BODY_BYTES_MAX>::from_request(request, &()).await?;
    // axum's form parser takes a whole request, so wrap the bytes that we have read in a new one.
    let mut form = Request::new(Body::from(bytes));
    *form.method_mut() = axum::http::Method::POST;
    form.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(FORM));
    let Form(body) = Form::<TradeForm>::from_request(form, &())
        .await
        .map_err(|error| ApiFailure::invalid(format!("invalid form: {}", error.body_text())))?;
    Ok(body.order_type.into_trade(body.name, body.quantity, body.account))
}

#[derive(Serialize)]
struct LegacyOrder {
    order_no: u64,
    stock_name: StockName,
    trade_type: String,
    quantity: Quantity,
}

/// Responds to `GET /orders?order_no=7` with that order, using the legacy field names.
pub(crate) async fn flat_order(reader: Reader<'_>, number: &str) -> Result<Response, ApiFailure> {
    let order = match reader.order(number).await {
        Err(ApiFailure(error)) if error.kind == ErrorKind::OrderNotFound => return Ok(not_found("order not found")),
        order => order?,
    };
    let order = LegacyOrder {
        order_no: order.number,
        stock_name: order.name,
        trade_type: order.legacy_side.clone().map_or_else(|| order.side.to_string(), String::from),
        quantity: order.quantity,
    };
    Ok(reader.add_cluster_header(exact(StatusCode::OK, &Data { data: order })))
}

#[derive(Debug, Deserialize)]
pub(crate) struct OrderQuery {
    order_number: String,
}

/// Handles `GET /order?order_number=7`, the legacy path of an order read. It responds like `GET /orders/{number}`.
pub(crate) async fn order(
    State(app): State<Arc<App>>,
    sender: Sender,
    Query(query): Query<OrderQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiFailure> {
    serve_order(&app, &query.order_number, &sender, &headers).await
}

#[derive(Debug, Deserialize)]
pub(crate) struct RemoveQuery {
    stock_name: String,
}

/// Handles `GET /rm?stock_name=X` on the internal listener, the legacy way to remove a stock from the cache.
pub(crate) async fn remove(State(app): State<Arc<App>>, Query(query): Query<RemoveQuery>) -> Response {
    let removed = StockName::new(&query.stock_name).is_ok_and(|name| app.lookups.drop_stock(&name));
    if removed {
        exact(StatusCode::OK, &json_value!({"stock_name": query.stock_name, "message": "removed successfully"}))
    } else {
        exact(StatusCode::OK, &json_value!({"message": "this stock isn't exist in cache"}))
    }
}
