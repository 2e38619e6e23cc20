//! Sends client requests and records them with their responses for the oracle.

use std::{
    collections::HashSet,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use bazaar_oracle::Exchange;
use parking_lot::{Mutex, MutexGuard};
use reqwest::{RequestBuilder, StatusCode, header::HeaderMap};
use serde_json::{Value, json};

use crate::{openapi, wait::POLL_INTERVAL};

/// Longer than the service holds any request, even after the longest freeze.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const PAGE_ORDERS: u64 = 500;
/// A large prime, whose multiples are spread over all accepted orders.
const STEP: u64 = 2_147_483_647;

/// A request without a usable response.
#[derive(Debug)]
pub(super) struct RequestError {
    pub(super) kind: Failure,
    pub(super) source: anyhow::Error,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// Got a 503 or 504.
    Refused(StatusCode),
    /// The connection ended before the complete response arrived.
    Lost,
    /// Not enough stock. Every retry gets the same response.
    Rejected,
    /// Any other response, or none within [`REQUEST_TIMEOUT`].
    Unexpected,
}

impl From<anyhow::Error> for RequestError {
    fn from(error: anyhow::Error) -> Self {
        Self { kind: Failure::Unexpected, source: error }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Order {
    pub(super) key: String,
    pub(super) stock: &'static str,
    pub(super) side: &'static str,
    pub(super) quantity: u64,
}

impl Order {
    /// The order as an item of a batch.
    fn item(&self) -> Value {
        json!({ "key": self.key, "name": self.stock, "type": self.side, "quantity": self.quantity })
    }
}

/// An order with the first receipt that a client got for it.
#[derive(Debug)]
struct Accepted {
    order: Order,
    number: u64,
    stock_version: u64,
}

/// What the clients of all endpoints have sent and received.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The oracle's input, including in-flight requests.
    pub(super) exchanges: Vec<Exchange>,
    /// Write requests that were accepted or rejected. Each may have added an entry to the log.
    pub(super) decided_writes: u64,
    /// New writes wait while `decided_writes` is above this limit.
    pub(super) decided_writes_max: Option<u64>,
    accepted: Vec<Accepted>,
    accepted_keys: HashSet<String>,
}

impl History {
    /// The number of the order that was accepted last.
    pub(super) fn newest_order(&self) -> Option<u64> {
        self.accepted.last().map(|accepted| accepted.number)
    }

    /// Picks an accepted order; consecutive numbers give orders of different age.
    pub(super) fn accepted_order(&self, number: u64) -> Option<Order> {
        let place = number.wrapping_mul(STEP).checked_rem(self.accepted.len() as u64)?;
        Some(self.accepted[place as usize].order.clone())
    }

    /// All accepted orders, one per line, as `bazaar check --records` reads them.
    pub(super) fn records(&self) -> String {
        let line = |accepted: &Accepted| {
            let mut record = accepted.order.item();
            record["number"] = accepted.number.into();
            record["stock_version"] = accepted.stock_version.into();
            format!("{record}\n")
        };
        self.accepted.iter().map(line).collect()
    }

    fn must_writes_wait(&self) -> bool {
        self.decided_writes_max.is_some_and(|max| self.decided_writes > max)
    }
}

/// Sends requests to one frontend or the catalog and records the responses.
#[derive(Debug, Clone)]
pub(super) struct Recorder {
    client: reqwest::Client,
    /// The epoch for times in the history.
    started: Instant,
    history: Arc<Mutex<History>>,
    name: String,
    url: String,
}

impl Recorder {
    /// Creates a recorder with an empty history and no endpoint.
    pub(super) fn new() -> Result<Self> {
        let client = bazaar_runtime::security::tls::http_client().timeout(REQUEST_TIMEOUT).build()?;
        Ok(Self { client, started: Instant::now(), history: Arc::default(), name: String::new(), url: String::new() })
    }

    /// A recorder for an endpoint, with the same history.
    pub(super) fn for_endpoint(&self, name: String, url: String) -> Self {
        Self { name, url, ..self.clone() }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("{}{path}", self.url)
    }

    /// The exchange of a request that is about to be sent.
    pub(super) fn begin(&self, request: &RequestBuilder) -> Result<Exchange> {
        let copy = request.try_clone().context("the body is a stream")?.build().context("invalid request")?;
        Ok(Exchange::of(&copy, self.started.elapsed()))
    }

    /// Sends a GET, or a POST with a key and a body, which may be null. Returns the body of a success or a rejection.
    pub(super) async fn exchange(&self, url: &str, post: Option<(&str, &Value)>) -> Result<Value, RequestError> {
        let request = match post {
            None => self.client.get(url),
            Some((key, Value::Null)) => self.client.post(url).header("Idempotency-Key", key),
            Some((key, body)) => self.client.post(url).header("Idempotency-Key", key).json(body),
        };
        Ok(self.send(request, &[StatusCode::OK, StatusCode::CONFLICT]).await?.1)
    }

    async fn send(&self, request: RequestBuilder, expected: &[StatusCode]) -> Result<(HeaderMap, Value), RequestError> {
        let mut exchange = self.begin(&request)?;
        let is_write = !exchange.writes.is_empty();
        while is_write && self.history().must_writes_wait() {
            tokio::time::sleep(POLL_INTERVAL).await;
            exchange = self.begin(&request)?;
        }
        // Record the request first. It can reach the log even if this client is cancelled before the response arrives.
        let place = {
            let mut history = self.history();
            history.exchanges.push(exchange);
            history.exchanges.len() - 1
        };
        let describe = || format!("{}: {}", self.name, self.history().exchanges[place]);
        let lost = |error: reqwest::Error| {
            let kind = if error.is_timeout() { Failure::Unexpected } else { Failure::Lost };
            RequestError { kind, source: anyhow!("{}: {error:?}", describe()) }
        };
        let response = openapi::send(request).await.map_err(|error| match error.downcast() {
            Ok(error) => lost(error),
            Err(undescribed) => undescribed.into(),
        })?;
        let status = response.status();
        let headers = response.headers().clone();
        let bytes = response.bytes().await.map_err(lost)?;
        {
            let mut history = self.history();
            let recorded = &mut history.exchanges[place];
            recorded.ended = self.started.elapsed();
            recorded.response = Some((status.as_u16(), bytes.clone()));
            recorded.log_index = log_index(&headers);
            if is_write && !status.is_server_error() {
                history.decided_writes += 1;
            }
        }
        if expected.contains(&status) {
            return Ok((headers, serde_json::from_slice(&bytes).with_context(describe)?));
        }
        let kind = match status {
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => Failure::Refused(status),
            StatusCode::CONFLICT => Failure::Rejected,
            _ => Failure::Unexpected,
        };
        Err(RequestError { kind, source: anyhow!(describe()) })
    }

    pub(super) async fn get(&self, path: &str) -> Result<(HeaderMap, Value), RequestError> {
        self.send(self.client.get(self.url(path)), &[StatusCode::OK]).await
    }

    /// Sends one order, or several as a batch, which becomes one log entry.
    pub(super) async fn trade(&self, orders: &[Order]) -> Result<(), RequestError> {
        let request = if let [order] = orders {
            let body = json!({ "name": order.stock, "type": order.side, "quantity": order.quantity });
            self.client.post(self.url("/orders")).header("Idempotency-Key", &order.key).json(&body)
        } else {
            let body = json!({ "orders": orders.iter().map(Order::item).collect::<Vec<_>>() });
            self.client.post(self.url("/orders/batch")).json(&body)
        };
        let (_, body) = self.send(request, &[StatusCode::OK]).await?;
        let mut history = self.history();
        for (place, order) in orders.iter().enumerate() {
            let receipt = if orders.len() == 1 { &body["data"] } else { &body["data"][place] };
            let field = |name| receipt[name].as_u64().with_context(|| format!("{}: no {name}: {receipt}", order.key));
            let number = field("transaction_number")?;
            let stock_version = field("stock_version")?;
            if history.accepted_keys.insert(order.key.clone()) {
                history.accepted.push(Accepted { order: order.clone(), number, stock_version });
            }
        }
        Ok(())
    }

    /// Looks up a stock; returns whether the frontend's cache had it.
    pub(super) async fn look_up(&self, stock: &str) -> Result<bool, RequestError> {
        let (headers, _) = self.get(&format!("/stocks/{stock}")).await?;
        Ok(headers.get("x-cache").is_some_and(|by| by == "hit"))
    }

    /// Lists all stocks.
    pub(super) async fn list(&self) -> Result<(), RequestError> {
        let (headers, _) = self.get("/stocks").await?;
        log_index(&headers).context("the X-Log-Index header is missing or invalid")?;
        Ok(())
    }

    /// Reads the page of orders after `after`; returns the number of its last order, or `after` if it is empty.
    pub(super) async fn page(&self, after: u64) -> Result<u64, RequestError> {
        let (_, page) = self.get(&format!("/orders?after={after}&limit={PAGE_ORDERS}")).await?;
        Ok(after + page["data"].as_array().context("no list of orders")?.len() as u64)
    }
}

fn log_index(headers: &HeaderMap) -> Option<u64> {
    headers.get("x-log-index")?.to_str().ok()?.parse().ok()
}
