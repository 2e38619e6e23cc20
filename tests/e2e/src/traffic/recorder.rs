//! Sends requests of clients, and records what the responses show in a [`History`].

use std::{collections::HashMap, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow};
use bazaar_oracle::Exchange;
use parking_lot::{Mutex, MutexGuard};
use reqwest::{RequestBuilder, StatusCode, header::HeaderMap};
use serde_json::{Value, json};

use crate::{
    cluster::STOCKS,
    openapi,
    traffic::history::{Claim, History, LISTING, ORDERS, Observation, Violation},
};

/// Longer than the service holds any request, even after the longest freeze.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const PAGE_ORDERS: u64 = 500;
/// A large prime, whose multiples are spread over all accepted orders.
const STEP: u64 = 2_147_483_647;

/// A request without a usable answer.
#[derive(Debug)]
pub struct RequestError {
    pub kind: Failure,
    pub source: anyhow::Error,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// Answered with 503 or 504.
    Refused(StatusCode),
    /// The connection ended before the complete answer had arrived.
    Lost,
    /// Not enough stock. Every retry gets the same answer.
    Rejected,
    /// Any other answer, or none within [`REQUEST_TIMEOUT`].
    Unexpected,
}

impl From<anyhow::Error> for RequestError {
    fn from(error: anyhow::Error) -> Self {
        Self { kind: Failure::Unexpected, source: error }
    }
}

fn violation(text: String) -> RequestError {
    anyhow::Error::from(Violation(text)).into()
}

#[derive(Debug, Clone)]
pub struct Order {
    pub key: String,
    pub stock: &'static str,
    pub side: &'static str,
    pub quantity: u64,
}

impl Order {
    /// The order of a record that was accepted.
    fn of(record: &Value) -> Option<Self> {
        let key = record["key"].as_str()?.to_owned();
        let stock = STOCKS.into_iter().find(|stock| record["name"] == *stock)?;
        let side = ["buy", "sell"].into_iter().find(|side| record["type"] == *side)?;
        Some(Self { key, stock, side, quantity: record["quantity"].as_u64()? })
    }

    /// The order as an item of a batch.
    fn item(&self) -> Value {
        json!({ "key": self.key, "name": self.stock, "type": self.side, "quantity": self.quantity })
    }
}

/// A request of a client, including its retries.
#[derive(Debug)]
pub struct Operation {
    /// When the first request was sent.
    pub began: Duration,
    /// What was requested and where, for messages.
    label: Arc<str>,
}

#[derive(Debug, Default)]
struct Accepted {
    /// The order number and the stock's version in the first answer for each key.
    receipts: HashMap<String, (u64, u64)>,
    /// Orders in the form of `GET /orders`, which `bazaar check` reads too.
    orders: Vec<Value>,
}

/// Sends requests to one frontend or the catalog and records the responses.
#[derive(Debug, Clone)]
pub struct Recorder {
    client: reqwest::Client,
    history: Arc<History>,
    /// The input of the oracle.
    exchanges: Arc<Mutex<Vec<Exchange>>>,
    accepted: Arc<Mutex<Accepted>>,
    name: String,
    url: String,
}

impl Recorder {
    /// Creates a recorder with an empty history and no endpoint.
    pub fn new() -> Result<Self> {
        Ok(Self::with_client(bazaar_service::security::tls::http_client().timeout(REQUEST_TIMEOUT).build()?))
    }

    /// Like [`Self::new`], with a client that has certificates or a token.
    pub fn with_client(client: reqwest::Client) -> Self {
        let (history, exchanges, accepted) = Default::default();
        Self { client, history, exchanges, accepted, name: String::new(), url: String::new() }
    }

    /// A recorder for an endpoint, with the same history.
    pub fn for_endpoint(&self, name: String, url: String) -> Self {
        Self { name, url, ..self.clone() }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    fn accepted(&self) -> MutexGuard<'_, Accepted> {
        self.accepted.lock()
    }

    /// Every request that has ended, with or without a response.
    pub fn exchanges(&self) -> MutexGuard<'_, Vec<Exchange>> {
        self.exchanges.lock()
    }

    pub fn newest_order(&self) -> Option<Value> {
        self.accepted().orders.last().cloned()
    }

    /// Picks an accepted order; consecutive numbers give orders of different age.
    pub fn accepted_order(&self, number: u64) -> Option<Order> {
        let accepted = self.accepted();
        let count = u64::try_from(accepted.orders.len()).ok()?;
        let place = number.wrapping_mul(STEP).checked_rem(count)?;
        Order::of(accepted.orders.get(usize::try_from(place).ok()?)?)
    }

    /// All accepted orders, one per line, as `bazaar check --records` reads them.
    pub fn records(&self) -> String {
        self.accepted().orders.iter().map(|order| format!("{order}\n")).collect()
    }

    pub fn begin(&self, what: &str) -> Operation {
        Operation { label: format!("{what} at {}", self.name).into(), began: self.history.now() }
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("{}{path}", self.url)
    }

    /// Sends a GET, or a POST with a key and a body, which may be null. Returns the body of a success or a rejection.
    pub(super) async fn exchange(
        &self,
        operation: &Operation,
        url: &str,
        post: Option<(&str, &Value)>,
    ) -> Result<Value, RequestError> {
        let request = match post {
            None => self.client.get(url),
            Some((key, Value::Null)) => self.client.post(url).header("Idempotency-Key", key),
            Some((key, body)) => self.client.post(url).header("Idempotency-Key", key).json(body),
        };
        Ok(self.send_expecting(operation, request, &[StatusCode::OK, StatusCode::CONFLICT]).await?.1)
    }

    async fn send(&self, operation: &Operation, request: RequestBuilder) -> Result<(HeaderMap, Value), RequestError> {
        self.send_expecting(operation, request, &[StatusCode::OK]).await
    }

    async fn send_expecting(
        &self,
        operation: &Operation,
        request: RequestBuilder,
        expected: &[StatusCode],
    ) -> Result<(HeaderMap, Value), RequestError> {
        let lost = |error: reqwest::Error| {
            let kind = if error.is_timeout() { Failure::Unexpected } else { Failure::Lost };
            RequestError { kind, source: anyhow!("{}: no answer: {error:?}", operation.label) }
        };
        let copy = request.try_clone().context("the body is a stream")?.build().context("invalid request")?;
        let mut exchange = Exchange::of(&copy, self.history.now());
        let answer = async {
            let answer = openapi::send(request).await.map_err(|error| match error.downcast() {
                Ok(error) => lost(error),
                Err(undescribed) => undescribed.into(),
            })?;
            Ok::<_, RequestError>((answer.status(), answer.headers().clone(), answer.bytes().await.map_err(lost)?))
        };
        let answer = answer.await;
        exchange.ended = self.history.now();
        exchange.response = answer.as_ref().ok().map(|(status, _, bytes)| (status.as_u16(), bytes.clone()));
        self.exchanges().push(exchange);
        let (status, headers, bytes) = answer?;
        let text = || format!("{}: {status} {}", operation.label, String::from_utf8_lossy(&bytes));
        let kind = match status {
            _ if expected.contains(&status) => {
                return Ok((headers, serde_json::from_slice(&bytes).with_context(text)?));
            }
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => Failure::Refused(status),
            StatusCode::CONFLICT => Failure::Rejected,
            _ => Failure::Unexpected,
        };
        Err(RequestError { kind, source: anyhow!(text()) })
    }

    async fn get(&self, operation: &Operation, path: &str) -> Result<(HeaderMap, Value), RequestError> {
        self.send(operation, self.client.get(format!("{}{path}", self.url))).await
    }

    fn observation(&self, operation: &Operation, claim: Claim, subject: &str, version: u64) -> Observation {
        let began = operation.began;
        let operation = Arc::clone(&operation.label);
        let ended = self.history.now();
        Observation { subject: subject.into(), version, quantity: None, claim, began, ended, operation }
    }

    /// Sends one order, or several as a batch, which becomes one log entry.
    pub async fn trade(&self, operation: &Operation, orders: &[Order]) -> Result<(), RequestError> {
        let receipts = match orders {
            [order] => {
                let post = self.client.post(format!("{}/orders", self.url)).header("Idempotency-Key", &order.key);
                let body = json!({ "name": order.stock, "type": order.side, "quantity": order.quantity });
                vec![self.send(operation, post.json(&body)).await?.1["data"].take()]
            }
            orders => {
                let post = self.client.post(format!("{}/orders/batch", self.url));
                let body = json!({ "orders": orders.iter().map(Order::item).collect::<Vec<_>>() });
                let mut answer = self.send(operation, post.json(&body)).await?.1;
                (0..orders.len()).map(|n| answer["data"][n].take()).collect()
            }
        };
        for (order, receipt) in orders.iter().zip(receipts) {
            self.record_receipt(operation, order, receipt)?;
        }
        Ok(())
    }

    fn record_receipt(&self, operation: &Operation, order: &Order, receipt: Value) -> Result<(), RequestError> {
        let field =
            |field| receipt[field].as_u64().with_context(|| format!("{}: no {field}: {receipt}", operation.label));
        let number = field("transaction_number")?;
        let version = field("stock_version")?;
        let mut accepted = self.accepted();
        if let Some(first) = accepted.receipts.get(&order.key) {
            let changed = || violation(format!("{}: first answered {first:?}, then {receipt}", operation.label));
            return (*first == (number, version)).then_some(()).ok_or_else(changed);
        }
        let observations = [(order.stock, version), (ORDERS, number)];
        self.history
            .add(observations.map(|(subject, version)| self.observation(operation, Claim::Created, subject, version)));
        let mut record = order.item();
        (record["number"], record["stock_version"]) = (number.into(), version.into());
        accepted.orders.push(record);
        accepted.receipts.insert(order.key.clone(), (number, version));
        Ok(())
    }

    /// Looks up a stock; returns whether the frontend's cache had it.
    pub async fn look_up(&self, stock: &str) -> Result<bool, RequestError> {
        let mut operation = self.begin("lookup");
        let (headers, body) = self.get(&operation, &format!("/stocks/{stock}")).await?;
        let hit = headers.get("x-cache").is_some_and(|by| by == "hit");
        if hit {
            operation.label = format!("{} (cache hit)", operation.label).into();
        }
        self.history.add([self.observe_stock(&operation, &body["data"])?]);
        Ok(hit)
    }

    fn observe_stock(&self, operation: &Operation, stock: &Value) -> Result<Observation> {
        let number = |field| stock[field].as_u64().with_context(|| format!("{}: no {field}: {stock}", operation.label));
        let name = stock["name"].as_str().context("the stock has no name")?;
        let quantity = number("quantity")?;
        let version = number("version")?;
        Ok(Observation { quantity: Some(quantity), ..self.observation(operation, Claim::Current, name, version) })
    }

    /// Lists all stocks. The two stocks of `pair` only change together, so they must have the same version.
    pub async fn list(&self, pair: [&str; 2]) -> Result<(), RequestError> {
        let operation = self.begin("list");
        let (headers, body) = self.get(&operation, "/stocks").await?;
        let index = headers.get("x-log-index").and_then(|value| value.to_str().ok()?.parse().ok());
        let index = index.context("the header X-Log-Index is missing or wrong")?;
        let stocks = body["data"].as_array().context("no list of stocks")?;
        // Only the oracle checks the stocks of the shop.
        let stocks = stocks.iter().filter(|stock| STOCKS.iter().any(|name| stock["name"] == *name));
        let mut observations = stocks.map(|stock| self.observe_stock(&operation, stock)).collect::<Result<Vec<_>>>()?;
        let [a, b] =
            pair.map(|name| observations.iter().find(|stock| stock.subject == name).map(|stock| stock.version));
        if a.is_none() || a != b {
            return Err(violation(format!(
                "{}: the list at log index {index} shows half of a batch: {} has version {a:?}, {} has version {b:?}",
                operation.label, pair[0], pair[1]
            )));
        }
        observations.push(self.observation(&operation, Claim::Current, LISTING, index));
        self.history.add(observations);
        Ok(())
    }

    /// Reads the page of orders after `after`; returns the number of its last order, or `after` if it is empty.
    pub async fn page(&self, after: u64) -> Result<u64, RequestError> {
        let operation = self.begin(&format!("page after {after}"));
        let (_, page) = self.get(&operation, &format!("/orders?after={after}&limit={PAGE_ORDERS}")).await?;
        let orders = page["data"].as_array().context("no list of orders")?;
        if let Some((order, expected)) = orders.iter().zip(after + 1..).find(|(order, it)| order["number"] != *it) {
            return Err(violation(format!("{}: expected order {expected}, got {order}", operation.label)));
        }
        let last = after + orders.len() as u64;
        // Only the last page ends with the newest order.
        if page["next_after"].is_null() {
            self.history.add([self.observation(&operation, Claim::Current, ORDERS, last)]);
        }
        self.history.add(orders.iter().map(|order| self.observe_order(&operation, order)).collect::<Result<Vec<_>>>()?);
        Ok(last)
    }

    /// Reads an accepted order.
    pub async fn order(&self, accepted: &Value) -> Result<(), RequestError> {
        let operation = self.begin(&format!("order {}", accepted["number"]));
        let (_, body) = self.get(&operation, &format!("/orders/{}", accepted["number"])).await?;
        let order = &body["data"];
        let fields = accepted.as_object().context("an order is an object")?;
        if fields.iter().any(|(field, value)| order[field] != *value) {
            return Err(violation(format!("{}: got {order}, but {accepted} was accepted", operation.label)));
        }
        self.history.add([self.observe_order(&operation, order)?]);
        Ok(())
    }

    fn observe_order(&self, operation: &Operation, order: &Value) -> Result<Observation> {
        let stock = order["name"].as_str().context("the order has no name")?;
        let version = order["stock_version"].as_u64().context("the order has no stock_version")?;
        Ok(self.observation(operation, Claim::Exists, stock, version))
    }
}
