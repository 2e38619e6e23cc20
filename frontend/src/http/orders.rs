//! Order reads: `GET /orders/{number}`, `GET /orders?after=` and `GET /orders/by-key/{key}`

use std::sync::Arc;

use axum::{
    extract::{Path, State, rejection::PathRejection},
    http::{HeaderMap, HeaderValue, StatusCode},
    response::Response,
};
use bazaar_protocol::{
    ClusterId, ErrorKind,
    api::{
        Data, KeyOutcome, OrderPage, OrderView, RejectionView,
        baskets::{BasketReturn, BasketView},
        headers,
        schemas::order_example,
    },
    limits::{PAGE_ORDERS_DEFAULT, PAGE_ORDERS_MAX},
    query::{
        BasketById, FindOrders, FoundOrders, NewestOrder, OrderByNumber, OrdersAfter, OutcomeByKey, Page, ReadOrder,
        RejectedLinesOf, TypedQuery,
    },
};
use bazaar_runtime::{
    ApiFailure,
    http::extract::{add_cluster_header, named_cluster},
    openapi::ClusterHeader,
    security::auth::Sender,
};
use bazaar_shop::{
    AccountId, IdempotencyKey, StockName,
    basket::{Basket, RejectedLines},
    filter::AccountFilter,
    limits::BASKET_LINES_MAX,
    order::Outcome,
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{App, LEADER_ERRORS, Timer, json, large_json, path_text};

/// Read an order
#[utoipa::path(
    get, path = "/orders/{number}", operation_id = "get_order", tag = "orders",
    params(ClusterHeader, ("number" = u64, Path, minimum = 1, example = 1, description = "The order number.")),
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
    serve_order(&app, &path_text(path)?, &sender, &headers).await
}

/// Reads the order with this `number` from the leader, and responds with it as `sender` may see it.
pub(super) async fn serve_order(
    app: &App,
    number: &str,
    sender: &Sender,
    headers: &HeaderMap,
) -> Result<Response, ApiFailure> {
    let reader = Reader::new(app, sender, headers)?;
    let order = reader.order(number).await?;
    Ok(reader.add_cluster_header(json(StatusCode::OK, &Data { data: OrderView::seen_by(&order, sender.scope()) })))
}

/// Reads from the leader on behalf of one client. An order or a basket that the sender may not see is reported as not
/// found.
pub(super) struct Reader<'a> {
    app: &'a App,
    sender: &'a Sender,
    /// The cluster that the client expects.
    named: Option<ClusterId>,
}

impl<'a> Reader<'a> {
    /// Creates a reader for a request. If the request has the `X-Cluster-Id` header, reads fail in any other cluster.
    pub(super) fn new(app: &'a App, sender: &'a Sender, headers: &HeaderMap) -> Result<Self, ApiFailure> {
        Ok(Self { app, sender, named: named_cluster(headers)? })
    }

    /// Creates a reader that does not check the cluster. Use it for idempotency keys and basket ids, which keep their
    /// meaning after a restore.
    pub(super) fn of_any_cluster(app: &'a App, sender: &'a Sender) -> Self {
        Self { app, sender, named: None }
    }

    /// Reads one order. `number` is the text that the client sent.
    ///
    /// # Errors
    /// `invalid_request`, `order_not_found`, `wrong_cluster`, or the error of the request to the leader.
    pub(super) async fn order(&self, number: &str) -> Result<ReadOrder, ApiFailure> {
        let _timer = Timer::start(&self.app.timings.order);
        let order = self.read(OrderByNumber(parse_number("order number", number)?)).await?;
        let visible = order.filter(|order| self.sender.sees(order.account.as_ref()));
        visible.ok_or_else(|| ApiFailure::new(ErrorKind::OrderNotFound, "order not found"))
    }

    /// Reads one basket as it is now.
    ///
    /// # Errors
    /// `basket_not_found`, or the error of the request to the leader.
    pub(super) async fn basket(&self, id: u64) -> Result<Basket, ApiFailure> {
        let visible = self.read(BasketById(id)).await?.filter(|basket| self.sender.sees(basket.account.as_ref()));
        visible.ok_or_else(|| ApiFailure::new(ErrorKind::BasketNotFound, "basket not found"))
    }

    /// Reads which lines of a basket were rejected, and why. The stored outcome of `key` must be
    /// [`Outcome::BasketRejected`].
    pub(super) async fn rejected_lines(&self, key: IdempotencyKey) -> Result<RejectedLines, ApiFailure> {
        let lines = self.read(RejectedLinesOf(key)).await?;
        lines
            .ok_or_else(|| ApiFailure::new(ErrorKind::Internal, "the leader is missing the lines of a rejected basket"))
    }

    /// Sends a query to the leader. Fails with `wrong_cluster` if the client expects another cluster, where the same
    /// numbers mean other orders.
    pub(super) async fn read<Q: TypedQuery>(&self, query: Q) -> Result<Q::Output, ApiFailure> {
        let result = self.app.gateway.query(query).await?;
        if let Some(named) = &self.named
            && let Some(current) = self.app.gateway.cluster()
            && *named != current
        {
            let message = format!(
                "the number belongs to cluster {named}, but this is cluster {current}; read its orders and events from the start"
            );
            return Err(ApiFailure::new(ErrorKind::WrongCluster, message));
        }
        Ok(result)
    }

    /// Adds the `X-Cluster-Id` header with the cluster of this frontend.
    pub(super) fn add_cluster_header(&self, response: Response) -> Response {
        add_cluster_header(response, self.app.gateway.cluster().as_ref())
    }
}

/// Parses an order number or a basket id. One that is too large becomes 0, which is never found.
pub(super) fn parse_number(what: &str, text: &str) -> Result<u64, ApiFailure> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(ApiFailure::invalid(format!("invalid {what} '{text}': expected a whole number from 1")));
    }
    Ok(text.parse().unwrap_or(0))
}

/// Checks the `limit` parameter and fills in its default.
pub(super) fn page_limit(limit: Option<usize>) -> Result<usize, ApiFailure> {
    match limit.unwrap_or(PAGE_ORDERS_DEFAULT) {
        limit @ 1..=PAGE_ORDERS_MAX => Ok(limit),
        limit => Err(ApiFailure::invalid(format!("limit: expected 1 to {PAGE_ORDERS_MAX}, got {limit}"))),
    }
}

/// The approximate size of an order with a long key in JSON.
pub(super) const ORDER_BYTES: usize = 512;
/// The approximate size of a basket's line, or of a position, with a long name in JSON.
pub(super) const LINE_BYTES: usize = 144;
pub(super) const BASKET_BYTES_MAX: usize = BASKET_LINES_MAX * LINE_BYTES;

#[derive(Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Direction {
    Asc,
    Desc,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct PageQuery {
    /// Return orders with a higher number than this. Default: 0.
    #[param(format = "uint64", maximum = 18_446_744_073_709_551_615_u64)]
    after: Option<u64>,
    /// Return orders with a lower number than this.
    #[param(format = "uint64", maximum = 18_446_744_073_709_551_615_u64)]
    before: Option<u64>,
    /// `desc` returns the newest orders first. Default: `asc`.
    #[param(inline)]
    order: Option<Direction>,
    /// Maximum number of orders. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
    /// Return only orders of this stock.
    #[param(inline)]
    name: Option<StockName>,
    /// Return only orders of this account.
    #[param(inline)]
    account: Option<AccountId>,
}

/// Responds to `GET /orders` with one page of the orders that the sender may see.
pub(super) async fn page(reader: Reader<'_>, query: PageQuery) -> Result<Response, ApiFailure> {
    let Reader { app, sender, .. } = reader;
    let _timer = Timer::start(&app.timings.order_page);
    let wanted = FindOrders {
        name: query.name,
        account: sender.account_filter(query.account)?,
        after: query.after.unwrap_or(0),
        before: query.before.unwrap_or(u64::MAX),
        newest_first: query.order == Some(Direction::Desc),
        limit: page_limit(query.limit)?,
    };
    let memory = app.pages.reserve(wanted.limit * ORDER_BYTES).await?;
    let FoundOrders { orders, next, log_index } = find(&reader, &wanted).await?;
    let data = orders.iter().map(|order| OrderView::seen_by(order, sender.scope())).collect();
    let (next_after, next_before) = if wanted.newest_first { (None, next) } else { (next, None) };
    let mut response = large_json(memory, &OrderPage { data, next_after, next_before });
    response.headers_mut().insert(headers::LOG_INDEX, HeaderValue::from(log_index));
    Ok(reader.add_cluster_header(response))
}

/// Finds one page of orders. A page that is filtered or starts with the newest order comes from the leader's order
/// index, if that is usable. Any other page is scanned.
async fn find(reader: &Reader<'_>, wanted: &FindOrders) -> Result<FoundOrders, ApiFailure> {
    let is_filtered = wanted.name.is_some() || wanted.account != AccountFilter::Any;
    // The leader returns no result if its order index is far behind. We then scan instead.
    if (is_filtered || wanted.newest_first)
        && let Some(found) = reader.read(wanted.clone()).await?
    {
        return Ok(found);
    }
    scan(reader, wanted, if is_filtered { PAGE_ORDERS_MAX } else { wanted.limit }).await
}

/// Builds a page without the leader's index: reads the next `count` orders and filters them here. The page can
/// therefore be short or empty although more orders match.
async fn scan(reader: &Reader<'_>, wanted: &FindOrders, count: usize) -> Result<FoundOrders, ApiFailure> {
    // The scan reads the orders that follow `after`. `last` is the highest number that the page may contain.
    let mut after = wanted.after;
    let last = wanted.before.saturating_sub(1);
    if wanted.newest_first {
        // The leader reads only forwards. So start `count` orders before the end of the range, and reverse them below.
        let newest = reader.read(NewestOrder).await?.map_or(0, |order| order.number);
        after = after.max(last.min(newest).saturating_sub(count as u64));
    }
    let Page { items: mut orders, more, log_index } = reader.read(OrdersAfter { after, limit: count }).await?;
    // `next` is the cursor for the following page, or `None` if the scan has reached the end of the range.
    let mut next = if wanted.newest_first {
        orders.reverse();
        if after > wanted.after { Some(after + 1) } else { None }
    } else {
        orders.last().map(|order| order.number).filter(|number| more && *number < last)
    };
    orders.retain(|order| {
        order.number <= last
            && wanted.name.is_none_or(|name| order.name == name)
            && wanted.account.matches(order.account.as_ref())
    });
    if orders.len() > wanted.limit {
        orders.truncate(wanted.limit);
        next = orders.last().map(|order| order.number);
    }
    Ok(FoundOrders { orders, next, log_index })
}

// Generated clients have a type for each form of the whole response, so this describes `Data<KeyOutcome>`.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "only a schema")]
enum KeyResponse {
    Order(Data<OrderView>),
    Rejected(Data<KeyRejection>),
    Listed(Data<KeyStockChange>),
    Basket(Data<KeyBasket>),
    Returned(Data<KeyBasketReturn>),
}

/// Defines the schema of a `type` field that has only one value.
macro_rules! tag {
    ($name:ident::$value:ident) => {
        #[derive(Serialize, ToSchema)]
        #[serde(rename_all = "snake_case")]
        #[expect(dead_code, reason = "only a schema")]
        enum $name {
            $value,
        }
    };
}

tag!(BasketType::Basket);
tag!(BasketReturnType::BasketReturn);
tag!(RejectionType::Rejection);
tag!(StockChangeType::StockChange);

#[derive(Serialize, ToSchema)]
struct KeyBasket {
    #[schema(inline)]
    r#type: BasketType,
    basket: BasketView,
}

#[derive(Serialize, ToSchema)]
struct KeyBasketReturn {
    #[schema(inline)]
    r#type: BasketReturnType,
    /// The new orders, one sell for each returned line.
    orders: Vec<u64>,
    /// The returned units at their original prices, negated.
    total: bazaar_shop::values::Total,
}

#[derive(Serialize, ToSchema)]
struct KeyRejection {
    #[schema(inline)]
    r#type: RejectionType,
    rejection: RejectionView,
}

#[derive(Serialize, ToSchema)]
struct KeyStockChange {
    #[schema(inline)]
    r#type: StockChangeType,
    #[schema(minimum = 1)]
    stock_version: u64,
}

/// Read the result of a request by its key
#[utoipa::path(
    get, path = "/orders/by-key/{*key}", operation_id = "get_order_by_key", tag = "orders",
    params(("key" = inline(IdempotencyKey), Path, description = "The idempotency key, percent-encoded.")),
    responses((
        status = 200, description = "The result. Its `type` says which form it has; that of an order is `buy` or `sell`.",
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
    let reader = Reader::of_any_cluster(&app, &sender);
    let not_found = || ApiFailure::new(ErrorKind::KeyNotFound, "key not found");
    let (stored, order) = reader.read(OutcomeByKey(key.clone())).await?.ok_or_else(not_found)?;
    let is_basket =
        matches!(stored.outcome, Outcome::Basket { .. } | Outcome::BasketRejected | Outcome::Returned { .. });
    let memory = app.pages.reserve(if is_basket { BASKET_BYTES_MAX } else { ORDER_BYTES }).await?;
    let data = match (stored.outcome, order) {
        // A token keeps its keys when it is bound to another account. It must not see the orders and baskets of its
        // former account through those keys, so they are reported as not found.
        (_, Some(order)) if !sender.sees(order.account.as_ref()) => return Err(not_found()),
        (Outcome::Basket { id }, _) => match reader.basket(id).await {
            Err(failure) if failure.0.kind == ErrorKind::BasketNotFound => return Err(not_found()),
            basket => KeyOutcome::Basket { basket: BasketView::seen_by(basket?, sender.scope()) },
        },
        (Outcome::Accepted { .. }, Some(order)) => KeyOutcome::Order(OrderView::seen_by(&order, sender.scope())),
        (Outcome::Accepted { number, .. }, None) => {
            let message = format!("the leader is missing order {number}; run: bazaar check");
            return Err(ApiFailure::new(ErrorKind::Internal, message));
        }
        (Outcome::Rejected(rejection), _) => KeyOutcome::Rejected { rejection: rejection.into() },
        (Outcome::BasketRejected, _) => KeyOutcome::Rejected { rejection: reader.rejected_lines(key).await?.into() },
        (Outcome::Returned { first, count, total_cents }, _) => {
            KeyOutcome::Returned(BasketReturn::new(first, count, total_cents))
        }
        (Outcome::Listed { stock_version, .. }, _) => KeyOutcome::Listed { stock_version },
    };
    Ok(reader.add_cluster_header(large_json(memory, &Data { data })))
}
