//! The routes of the service listener: links, trades, order reads and health.

use std::sync::Arc;

use axum::{
    extract::{FromRequest, Path, Request, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
    routing::get,
};
use bazaar_protocol::{
    ApiError, Attempt, ClusterId, CommitStatus, ErrorKind,
    api::{
        BatchResult, Data, Health, OrderPage, OrderView, Role, TradeBatchBody, TradeBody, TradeReceipt,
        cluster_number::is_own, headers, schemas::order_example, trade_result,
    },
    limits::{INTERNAL_BODY_BYTES_MAX, PAGE_ORDERS_DEFAULT, PAGE_ORDERS_MAX},
    query::{OrderByNumber, OrdersAfter},
};
use bazaar_runtime::{
    ApiFailure, JsonResponse, Payload, Query, Routes, Tls,
    http::{
        access::may_have_client_key,
        extract::{accept_media_type, idempotency_key, named_cluster, parse_object, reject_if_match, required_version},
        probes::liveness,
    },
    openapi::{self, KeyHeader, Ready, ReadyQuery, SUBMIT_ERRORS, TEXT, TRADE_ERRORS},
    security::tls::Identity,
};
use bazaar_shop::Operation;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use tokio_util::sync::CancellationToken;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use crate::{
    http::{LEADER_ERRORS, submit::submit},
    replica::Replica,
};

type Shared = State<Arc<Replica>>;

/// Builds the routes of the service listener. The caller cancels `closing` when the listener shuts down, which closes
/// the frontends' links.
pub fn routes(replica: Arc<Replica>, tls: &Tls, closing: CancellationToken) -> Routes {
    let trades = OpenApiRouter::default().routes(routes!(submit_trades));
    let trades = tls.only(|who| who == Identity::Frontend, trades);
    let routes = OpenApiRouter::default().routes(routes!(order_page)).routes(routes!(order));
    let routes = tls.only(|who| matches!(who, Identity::Frontend | Identity::Operator), routes);
    let routes = routes.merge(trades).with_state(Arc::clone(&replica));
    let routes = routes.merge(super::links::routes(Arc::clone(&replica), tls, closing));
    let about = "Trades, order reads and health. Only the leader accepts trades and reads. The other replicas return \
                 421 `not_leader` and name the leader. A replica that has not joined a cluster returns 503 \
                 `no_leader` for most requests.";
    openapi::finish(
        routes.merge(health_routes(replica)).merge(liveness()),
        "Stock bazaar: order replica, service",
        about,
    )
}

/// The `/ping`, `/health` and `/readyz` routes, shared by the service and admin listeners.
pub fn health_routes(replica: Arc<Replica>) -> OpenApiRouter {
    OpenApiRouter::default()
        .route("/ping", get(ping))
        .routes(routes!(health))
        .routes(routes!(ready))
        .with_state(replica)
}

/// Rejects requests for another cluster. After a restore, the new cluster reuses the old addresses.
fn check_cluster(replica: &Replica, request_headers: &HeaderMap) -> Result<(), ApiError> {
    match request_headers.get(headers::CLUSTER_ID) {
        Some(expected) if expected.as_bytes() != replica.view.cluster_id().as_bytes() => {
            let own = replica.view.cluster_id();
            let expected = String::from_utf8_lossy(expected.as_bytes());
            let message = format!("this replica belongs to cluster {own}, but the request is for cluster {expected}");
            Err(ApiError::new(ErrorKind::WrongCluster, message))
        }
        _ => Ok(()),
    }
}

#[derive(Serialize)]
struct Ping {
    #[serde(rename = "alive order server")]
    id: u64,
    port: u16,
}

/// Handles `GET /ping`: shows that the process is alive, and returns the replica's number and service port.
async fn ping(State(replica): Shared) -> impl IntoResponse {
    let port = replica.view.config.replica(replica.view.id()).map_or(0, |own| own.service.port());
    axum::Json(Ping { id: replica.view.id(), port })
}

/// Role and progress of this replica
#[utoipa::path(
    get, path = "/health", operation_id = "get_health", tag = "probes",
    responses((
        status = 200, description = "The replica's health.", body = Data<Health>,
        example = json!({"data": {
            "id": 3, "role": "leader", "leader": 3, "term": 5, "ready": true, "quorum_ack_age_ms": 12,
            "last_log_index": 40, "committed": 40, "applied": 40, "orders": 25, "cluster_id": "bazaar-1",
            "cluster_version": 1, "binary_version": 1, "corrupt_copies": 0, "uptime_ms": 9000,
            "voters": [{"id": 3, "service": "127.0.0.1:16008"}],
        }}),
    )),
)]
async fn health(State(replica): Shared) -> JsonResponse<Data<Health>> {
    JsonResponse(Data { data: replica.health() })
}

/// Whether this replica leads and can commit, or keeps up with the leader
#[utoipa::path(
    get, path = "/readyz", operation_id = "get_readiness", tag = "probes",
    params(ReadyQuery),
    responses((
        status = 200, description = "It is ready.", body = inline(Ready), content_type = TEXT, example = "ready\n",
    )),
    extensions(("x-errors" = json!([ErrorKind::NoLeader, ErrorKind::NoQuorum]))),
)]
async fn ready(State(replica): Shared, _validated: Query<ReadyQuery>) -> Response {
    if replica.health().ready {
        return (StatusCode::OK, "ready\n").into_response();
    }
    // A leader reports why it is not ready. Other replicas report why they do not follow one.
    let stalled = || replica.view.why_no_commit().map(|why| ApiError::new(ErrorKind::NoQuorum, why));
    let reason =
        if replica.node.status().role == Role::Leader { replica.node.admit().err().or_else(stalled) } else { None };
    let reason = reason.map(|error| ApiError { outcome: None, ..error });
    let why = || replica.reporter.why_not_following().unwrap_or_else(|| replica.view.why_no_leader());
    ApiFailure(reason.unwrap_or_else(|| ApiError::new(ErrorKind::NoLeader, why()))).into_response()
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "only a schema")]
enum TradesRequest {
    One(TradeBody),
    Batch(TradeBatchBody),
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "only a schema")]
enum TradesResponse {
    One(Data<TradeReceipt>),
    Batch(BatchResultList),
}

#[derive(Serialize, ToSchema)]
struct BatchResultList {
    data: Vec<BatchResult>,
}

/// Submit a trade or a batch of trades
///
/// The key of a single trade is in the header. In a batch, each trade has its own key.
#[utoipa::path(
    post, path = "/orders", operation_id = "create_order", tag = "orders",
    params(KeyHeader),
    request_body(
        content = inline(TradesRequest),
        examples(
            ("trade" = (value = json!({"name": "GameStart", "type": "buy", "quantity": 3}))),
            ("batch" = (value = json!({"orders": [{"key": "k1", "name": "GameStart", "type": "buy", "quantity": 3}]}))),
        ),
    ),
    responses((
        status = 200, description = "The results.", body = inline(TradesResponse),
        headers(("Idempotency-Key"), ("Idempotency-Replayed")),
        examples(
            ("trade" = (value = json!({"data": {"transaction_number": 7, "stock_version": 12}}))),
            ("batch" = (value = json!({"data": [{"transaction_number": 7, "stock_version": 12}]}))),
        ),
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS, SUBMIT_ERRORS, TRADE_ERRORS, ErrorKind::WrongCluster]))),
)]
async fn submit_trades(State(replica): Shared, request: Request) -> Response {
    let may_be_retry = may_have_client_key(&request);
    match serve_trades(&replica, request).await {
        Ok(response) => response,
        // If the client chose the key, an earlier request with that key may have succeeded. So the error must not claim
        // that the trade did not happen.
        Err(failure) if may_be_retry => failure.undecided(Attempt::MaybeRetry).into_response(),
        Err(failure) => failure.into_response(),
    }
}

/// Reads a request with one trade or a batch, and submits it. An error means that no decision is known. A trade that
/// the shop rejects is not an error here, but part of the response.
async fn serve_trades(replica: &Arc<Replica>, request: Request) -> Result<Response, ApiFailure> {
    let request_headers = request.headers().clone();
    check_cluster(replica, &request_headers).map_err(|error| error.with_outcome(CommitStatus::NotApplied))?;
    let Payload(body) = <Payload<INTERNAL_BODY_BYTES_MAX> as FromRequest<()>>::from_request(request, &()).await?;
    accept_media_type(&request_headers, "application/json")?;
    submit_json(replica, &request_headers, &body).await
}

/// Checks a trade that requires a stock version. `named` is the cluster that the client sent with the version. After a
/// restore, a version from the old cluster can refer to a different price, so the trade is rejected unless the version
/// is known to be from this cluster.
fn check_versions(replica: &Replica, named: Option<&ClusterId>) -> Result<(), ApiError> {
    let own = replica.view.cluster_id();
    if is_own(named, Some(own)) {
        return Ok(());
    }
    let message = format!("the required version does not specify cluster {own}; send the same trade to a frontend");
    Err(ApiError::new(ErrorKind::WrongCluster, message))
}

/// Parses `body` as one trade or a batch, submits it, and builds the response. Frontends use their links instead.
async fn submit_json(replica: &Arc<Replica>, request_headers: &HeaderMap, body: &[u8]) -> Result<Response, ApiFailure> {
    // A batch needs no key in the header, but an invalid one is still an error.
    let key = idempotency_key(request_headers)?;
    if is_batch(body)? {
        reject_if_match(request_headers)?;
        let TradeBatchBody { orders } = parse_object(body)?;
        if orders.iter().any(|trade| trade.stock_version.is_some()) {
            check_versions(replica, named_cluster(request_headers)?.as_ref())?;
        }
        let submitted =
            submit(&replica.node, orders.into_iter().map(|body| Operation::Trade(body.into())).collect()).await?;
        let batch_results: Vec<BatchResult> =
            submitted.decisions.iter().map(|decision| trade_result(decision).into()).collect();
        return Ok(JsonResponse(Data { data: batch_results }).into_response());
    }
    let trade: TradeBody = parse_object(body)?;
    let version = required_version(request_headers)?;
    if let Some(version) = &version {
        check_versions(replica, version.cluster.as_ref())?;
    }
    let version = version.map(|version| version.number);
    let key = key.ok_or_else(|| ApiFailure::invalid("send an Idempotency-Key header with the trade"))?;
    let submitted = submit(&replica.node, vec![trade.with_key(key.clone(), version).into()]).await?;
    let decision = submitted.decisions.first().expect("there is one decision for each trade");
    let mut response = match trade_result(decision) {
        Ok(receipt) => JsonResponse(Data { data: receipt }).into_response(),
        Err(error) => ApiFailure(error).into_response(),
    };
    if let Ok(value) = key.as_str().parse() {
        response.headers_mut().insert(headers::IDEMPOTENCY_KEY, value);
    }
    if decision.is_replay() {
        response.headers_mut().insert(headers::IDEMPOTENCY_REPLAYED, "true".parse().expect("a valid header value"));
    }
    Ok(response)
}

/// Whether a request body is a batch, that is, has an `orders` field. This is decided before the body is parsed, so
/// that errors describe the right form.
fn is_batch(body: &[u8]) -> Result<bool, ApiFailure> {
    #[derive(Deserialize)]
    struct Fields {
        orders: Option<IgnoredAny>,
    }
    let Fields { orders } = parse_object(body)?;
    Ok(orders.is_some())
}

/// Read an order
#[utoipa::path(
    get, path = "/orders/{number}", operation_id = "get_order", tag = "orders",
    params(("number" = u64, Path, minimum = 1, description = "The order number.")),
    responses((
        status = 200, description = "The order.", body = Data<OrderView>, example = json!({"data": order_example()}),
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::OrderNotFound, ErrorKind::WrongCluster]))),
)]
async fn order(
    State(replica): Shared,
    Path(number): Path<String>,
    request_headers: HeaderMap,
) -> Result<JsonResponse<Data<OrderView>>, ApiFailure> {
    check_cluster(&replica, &request_headers)?;
    // Reject a leading plus sign, as in '+7', which `parse` alone would accept.
    let Some(number) = number.parse().ok().filter(|_| !number.starts_with('+')) else {
        return Err(ApiFailure::invalid("an order number must be a whole number"));
    };
    match replica.node.query(OrderByNumber(number)).await? {
        Some(order) => Ok(JsonResponse(Data { data: OrderView::seen_by(&order, None) })),
        None => Err(ApiFailure::new(ErrorKind::OrderNotFound, "order not found")),
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PageQuery {
    /// Return orders with a higher number than this. Default: 0.
    #[param(format = "uint64", maximum = 18_446_744_073_709_551_615_u64)]
    #[serde(default)]
    after: u64,
    /// Maximum number of orders. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

/// List orders
///
/// Returns orders sorted by number. For the next page, set `after` to `next_after`.
#[utoipa::path(
    get, path = "/orders", operation_id = "list_orders", tag = "orders",
    params(PageQuery),
    responses((
        status = 200, description = "The orders.", body = OrderPage,
        example = json!({"data": [order_example()], "next_after": null}),
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::WrongCluster]))),
)]
async fn order_page(
    State(replica): Shared,
    Query(query): Query<PageQuery>,
    request_headers: HeaderMap,
) -> Result<JsonResponse<OrderPage>, ApiFailure> {
    check_cluster(&replica, &request_headers)?;
    let limit = query.limit.unwrap_or(PAGE_ORDERS_DEFAULT);
    if !(1..=PAGE_ORDERS_MAX).contains(&limit) {
        return Err(ApiFailure::invalid(format!("limit must be 1 to {PAGE_ORDERS_MAX}")));
    }
    let page = replica.node.query(OrdersAfter { after: query.after, limit }).await?;
    let next_after = if page.more { page.items.last().map(|order| order.number) } else { None };
    Ok(JsonResponse(OrderPage {
        data: page.items.iter().map(|order| OrderView::seen_by(order, None)).collect(),
        next_after,
        next_before: None,
    }))
}

#[cfg(test)]
mod tests {
    use super::is_batch;

    #[test]
    fn a_body_with_orders_is_a_batch() {
        assert!(is_batch(br#"{"orders": [{"key": "k-1"}]}"#).unwrap());
        assert!(!is_batch(br#"{"name": "GameStart", "type": "buy", "quantity": 1}"#).unwrap());
    }

    #[test]
    fn errors_in_json_name_their_position() {
        for (body, expected) in [
            (&br#"{"orders": [{"key": }]}"#[..], "expected value at line 1 column 21"),
            (br#"{"orders": [{"key": "k-1"}]"#, "EOF while parsing"),
            (br#"{"orders": []} x"#, "trailing characters"),
            (br#"[{"orders": []}]"#, "not a JSON object"),
        ] {
            let message = is_batch(body).unwrap_err().0.message;
            assert!(message.contains(expected), "{message}");
        }
    }
}
