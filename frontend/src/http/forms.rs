//! The three routes that take both a current and a legacy form. Each detects the form and dispatches the request.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    http::HeaderMap,
    response::Response,
};
use bazaar_protocol::{
    ErrorKind,
    api::{
        Data, LookupQuery, OrderPage, OrderView, StockList, TradeBody,
        schemas::{order_example, stock_example},
        stock_list::StockPageQuery,
    },
    limits::TRADE_BODY_BYTES_MAX,
};
use bazaar_runtime::{
    ApiFailure, Query,
    http::extract::parse_object,
    openapi::{ClusterHeader, KeyHeader, SUBMIT_ERRORS, TRADE_ERRORS},
    security::auth::Sender,
};
use serde::Deserialize;

use super::{
    App, LEADER_ERRORS, Timer, legacy,
    orders::{self, PageQuery, Reader},
    stocks::{self, ConsistencyQuery, LOOKUP_ERRORS},
    trades::{self, trade_response},
    writes::{self, IfMatch, read_json_bytes},
};

/// With one of these parameters, a legacy client asks for a single item instead of a list.
#[derive(Deserialize)]
pub(super) struct LegacyQuery {
    stock_name: Option<String>,
    order_no: Option<String>,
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
    extensions(("x-errors" = json!([SUBMIT_ERRORS, TRADE_ERRORS, ErrorKind::OrderNotFound]))),
)]
pub(super) async fn trade(State(app): State<Arc<App>>, request: Request) -> Response {
    let _timer = Timer::start(&app.timings.trade);
    writes::handle(request, IfMatch::Allowed, async |head, request| {
        let bytes = read_json_bytes::<TRADE_BODY_BYTES_MAX>(request).await?;
        match parse_object::<TradeBody>(&bytes) {
            Ok(body) => trades::execute(&app, &head, body, None, trade_response).await,
            // The legacy form comes second, so that a current body is parsed only once.
            Err(failure) => match legacy::parse_trade(&bytes) {
                Some(body) => Ok(legacy::trade_json(&app, &head, body).await),
                None => Err(failure),
            },
        }
    })
    .await
}

/// List orders
///
/// Returns orders sorted by number. For the next page, set `after` to `next_after`, or with `order=desc`, `before` to
/// `next_before`. Continue until that is null, because a page can be short or empty although more orders follow.
#[utoipa::path(
    get, path = "/orders", operation_id = "list_orders", tag = "orders",
    params(ClusterHeader, PageQuery),
    responses((
        status = 200, description = "The orders.", body = OrderPage, headers(("X-Log-Index"), ("X-Cluster-Id")),
        example = json!({"data": [order_example()], "next_after": null}),
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::WrongCluster]))),
)]
pub(super) async fn list_orders(
    State(app): State<Arc<App>>,
    sender: Sender,
    Query(legacy): Query<LegacyQuery>,
    Query(page): Query<PageQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiFailure> {
    let reader = Reader::new(&app, &sender, &headers)?;
    match legacy.order_no {
        Some(number) => legacy::flat_order(reader, &number).await,
        None => orders::page(reader, page).await,
    }
}

/// List stocks
///
/// Sorted by name, as of one log index. With `after`, `limit` or `prefix` this returns a page, otherwise all stocks.
#[utoipa::path(
    get, path = "/stocks", operation_id = "list_stocks", tag = "stocks",
    params(LookupQuery, StockPageQuery),
    responses((
        status = 200, description = "The stocks.", body = StockList,
        headers(("X-Consistency"), ("X-Log-Index"), ("X-Cluster-Id")),
        example = json!({"data": [stock_example()]}),
    )),
    extensions(("x-errors" = json!([LOOKUP_ERRORS]))),
)]
pub(super) async fn list_stocks(
    State(app): State<Arc<App>>,
    Query(legacy): Query<LegacyQuery>,
    Query(consistency): Query<ConsistencyQuery>,
    page: Result<Query<StockPageQuery>, ApiFailure>,
    request: Request,
) -> Result<Response, ApiFailure> {
    let consistency = consistency.read()?;
    match legacy.stock_name {
        Some(name) => legacy::flat_stock(&app, &name, consistency, request.headers()).await,
        None => stocks::list(&app, page?.0, consistency).await,
    }
}
