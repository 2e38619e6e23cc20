//! Order reads: `GET /orders/{number}`, `GET /orders?after=` and `GET /orders/by-key/{key}`

use std::sync::Arc;

use axum::{
    extract::{Path, State, rejection::PathRejection},
    http::{HeaderMap, HeaderValue, StatusCode},
    response::Response,
};
use bazaar_domain::{
    ErrorKind, IdempotencyKey, KeyScope, Order, StockName,
    api::{Data, KeyOutcome, OrderPage, OrderView, RejectionView, schemas::order_example},
    internal::headers,
    limits::{PAGE_ORDERS_DEFAULT, PAGE_ORDERS_MAX},
    order::{Outcome, StoredOutcome},
    query::{OrderByNumber, OrdersAfter, OutcomeByKey, Page, TypedQuery},
};
use bazaar_service::{
    ApiFailure, Query,
    openapi::ClusterHeader,
    security::auth::Sender,
    server::extract::{add_cluster_header, json_line, named_cluster},
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{App, LEADER_ERRORS, Timer, json, json_bytes, legacy, path_text};

/// Read an order
#[utoipa::path(
    get, path = "/orders/{number}", operation_id = "order", tag = "orders",
    params(ClusterHeader, ("number" = u64, Path, minimum = 1, description = "The order number.")),
    responses((
        status = 200, description = "The order.", body = Data<OrderView>, headers(("X-Cluster-Id")),
        example = json!({"data": order_example()}),
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::OrderNotFound, ErrorKind::WrongCluster]))),
)]
pub(super) async fn one(
    State(app): State<Arc<App>>,
    sender: Sender,
    path: Result<Path<String>, PathRejection>,
    headers: HeaderMap,
) -> Result<Response, ApiFailure> {
    serve_order(&app, &path_text(path)?, sender.scope(), &headers).await
}

pub(super) async fn serve_order(
    app: &App,
    number: &str,
    scope: Option<&KeyScope>,
    headers: &HeaderMap,
) -> Result<Response, ApiFailure> {
    let mut reader = Reader::new(app, headers)?;
    let order = reader.order(number).await?;
    Ok(reader.add_cluster_header(json(StatusCode::OK, &Data { data: OrderView::seen_by(&order, scope) })))
}

/// Reads the orders of one cluster: the one that the client has named, or else the first one that responds.
pub(super) struct Reader<'a> {
    app: &'a App,
    cluster: Option<Arc<str>>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(app: &'a App, headers: &HeaderMap) -> Result<Self, ApiFailure> {
        Ok(Self { app, cluster: named_cluster(headers)? })
    }

    /// # Errors
    /// `invalid_request`, `order_not_found`, `wrong_cluster`, or the error of the request to the leader.
    pub(super) async fn order(&mut self, number: &str) -> Result<Order, ApiFailure> {
        let _timer = Timer::start(&self.app.timings.order);
        let not_found = || ApiFailure::new(ErrorKind::OrderNotFound, "order not found");
        let number = order_number(number)?.ok_or_else(not_found)?;
        self.read(OrderByNumber(number)).await?.ok_or_else(not_found)
    }

    async fn read<Q: TypedQuery>(&mut self, query: Q) -> Result<Q::Output, ApiFailure> {
        let (cluster, result) = self.app.gateway.query_with_cluster(query).await?;
        if let (Some(named), Some(current)) = (&self.cluster, &cluster)
            && named != current
        {
            let message = format!(
                "the order number belongs to cluster {named}, but this is cluster {current}; read its orders from the start"
            );
            return Err(ApiFailure::new(ErrorKind::WrongCluster, message));
        }
        self.cluster = cluster;
        Ok(result)
    }

    /// Names the cluster in a response.
    pub(super) fn add_cluster_header(&self, response: Response) -> Response {
        add_cluster_header(response, self.cluster.as_deref())
    }
}

/// Parses an order number. Returns `None` if it is 0 or too large for any order.
fn order_number(text: &str) -> Result<Option<u64>, ApiFailure> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(ApiFailure::invalid(format!("invalid order number '{text}': expected a whole number from 1")));
    }
    Ok(text.parse().ok().filter(|number| *number > 0))
}

/// Most orders that one request for the orders of a stock searches. There is no index by stock.
const SEARCHED_ORDERS_MAX: usize = 20_000;
/// About the size of an order with a long key in JSON.
const ORDER_BYTES: usize = 512;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct PageQuery {
    /// Return orders with a higher number than this. Default: 0.
    #[param(format = "uint64", maximum = 18_446_744_073_709_551_615_u64)]
    after: Option<u64>,
    /// Maximum number of orders. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
    /// Return only orders of this stock. A page can then be short or empty although `next_after` is set.
    #[param(inline)]
    name: Option<StockName>,
    /// Legacy form for one order.
    #[param(ignore)]
    order_no: Option<String>,
}

/// List orders
///
/// Returns orders sorted by number. For the next page, set `after` to `next_after`.
#[utoipa::path(
    get, path = "/orders", operation_id = "orders", tag = "orders",
    params(ClusterHeader, PageQuery),
    responses((
        status = 200, description = "The orders.", body = OrderPage, headers(("X-Log-Index"), ("X-Cluster-Id")),
        example = json!({"data": [order_example()], "next_after": null}),
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::WrongCluster]))),
)]
pub(super) async fn page(
    State(app): State<Arc<App>>,
    sender: Sender,
    Query(query): Query<PageQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiFailure> {
    let mut reader = Reader::new(&app, &headers)?;
    if let Some(number) = query.order_no {
        return legacy::flat_order(reader, &number).await;
    }
    let _timer = Timer::start(&app.timings.order_page);
    let limit = query.limit.unwrap_or(PAGE_ORDERS_DEFAULT);
    if !(1..=PAGE_ORDERS_MAX).contains(&limit) {
        return Err(ApiFailure::invalid(format!("limit: expected 1 to {PAGE_ORDERS_MAX}, got {limit}")));
    }
    let memory = app.pages.reserve(limit * ORDER_BYTES).await?;
    let (orders, next_after, log_index) = read_page(&mut reader, query.after.unwrap_or(0), limit, query.name).await?;
    let page =
        OrderPage { data: orders.iter().map(|order| OrderView::seen_by(order, sender.scope())).collect(), next_after };
    let mut response = json_bytes(StatusCode::OK, memory.until_sent(json_line(&page)));
    response.headers_mut().insert(headers::LOG_INDEX, HeaderValue::from(log_index));
    Ok(reader.add_cluster_header(response))
}

/// At most `limit` orders after a number, where the next page starts, and the log index of the response. With a name, the
/// page can be short or empty although more orders follow.
async fn read_page(
    reader: &mut Reader<'_>,
    mut after: u64,
    limit: usize,
    name: Option<StockName>,
) -> Result<(Vec<Order>, Option<u64>, u64), ApiFailure> {
    let read_limit = if name.is_some() { PAGE_ORDERS_MAX } else { limit };
    let (mut found, mut searched) = (Vec::new(), 0);
    loop {
        let Page { items: orders, more, log_index } = reader.read(OrdersAfter { after, limit: read_limit }).await?;
        searched += orders.len();
        let last = orders.last().map_or(after, |order| order.number);
        found.extend(orders.into_iter().filter(|order| name.is_none_or(|name| order.name == name)));
        if found.len() > limit {
            found.truncate(limit);
            let next_after = found.last().map(|order| order.number);
            return Ok((found, next_after, log_index));
        }
        if !more || found.len() == limit || searched >= SEARCHED_ORDERS_MAX {
            return Ok((found, if more { Some(last) } else { None }, log_index));
        }
        after = last;
    }
}

// Generated clients have a type for each form of the whole response, so this describes `Data<KeyOutcome>`.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "only a schema")]
enum KeyResponse {
    Order(Data<OrderView>),
    Rejected(Data<Rejection>),
    Listed(Data<Listing>),
}

#[derive(Serialize, ToSchema)]
struct Rejection {
    #[schema(inline)]
    rejection: RejectionView,
}

#[derive(Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Listing {
    #[schema(minimum = 1)]
    stock_version: u64,
}

/// Read the result of a trade by its key
#[utoipa::path(
    get, path = "/orders/by-key/{*key}", operation_id = "order_by_key", tag = "orders",
    params(("key" = inline(IdempotencyKey), Path, description = "The idempotency key, percent-encoded.")),
    responses((
        status = 200, description = "The order, the reason for the rejection, or the result of a listing change.",
        body = inline(KeyResponse), headers(("X-Cluster-Id")),
        example = json!({"data": order_example()}),
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::KeyNotFound]))),
)]
pub(super) async fn by_key(
    State(app): State<Arc<App>>,
    sender: Sender,
    path: Result<Path<String>, PathRejection>,
) -> Result<Response, ApiFailure> {
    let _timer = Timer::start(&app.timings.order_by_key);
    let key = IdempotencyKey::new(&path_text(path)?)?.scoped(sender.scope());
    // A key means the same trade in every cluster, so this is how a client finds its orders after a restore.
    let mut reader = Reader { app: &app, cluster: None };
    let found = reader.read(OutcomeByKey(key)).await?;
    let found = found.ok_or_else(|| ApiFailure::new(ErrorKind::KeyNotFound, "key not found"))?;
    Ok(reader.add_cluster_header(json(StatusCode::OK, &Data { data: key_result(found, &sender)? })))
}

fn key_result((stored, order): (StoredOutcome, Option<Order>), sender: &Sender) -> Result<KeyOutcome, ApiFailure> {
    match (stored.outcome, order) {
        (Outcome::Accepted { .. }, Some(order)) => Ok(KeyOutcome::Order(OrderView::seen_by(&order, sender.scope()))),
        (Outcome::Accepted { number, .. }, None) => {
            Err(ApiFailure::new(ErrorKind::Internal, format!("the leader lacks order {number}; run: bazaar check")))
        }
        (Outcome::Rejected(rejection), _) => Ok(KeyOutcome::Rejected { rejection: rejection.into() }),
        (Outcome::BasketRejected(lines), _) => Ok(KeyOutcome::Rejected { rejection: lines.into() }),
        (Outcome::Basket { .. }, _) => Err(bazaar_domain::ApiError::key_reused().into()),
        (Outcome::Listed { stock_version }, _) => Ok(KeyOutcome::Listed { stock_version }),
    }
}
