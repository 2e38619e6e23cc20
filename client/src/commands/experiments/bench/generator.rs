//! Makes the requests of a benchmark, and tells from each response how many operations succeeded.

use std::{fmt::Write as _, sync::Arc};

use bazaar_protocol::{api::ErrorBody, internal::headers::IDEMPOTENCY_KEY, text::url_encoded};
use bazaar_shop::{Side, StockName};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, header::CONTENT_TYPE};

use super::Kind;

/// In a mixed load, every fifth request is a trade.
const MIXED_PERIOD: u64 = 5;
/// The response to a batch contains this text once for each accepted trade. Counting the text is cheaper than parsing
/// the JSON.
const RECEIPT_MARK: &str = "\"transaction_number\"";

/// What the generators of all connections need to know to make their requests.
#[derive(Debug)]
pub struct LoadSpec {
    pub kind: Kind,
    /// The headers that every request carries.
    pub headers: HeaderMap,
    /// The stocks to look up or trade. There must be at least one.
    pub stocks: Vec<StockName>,
    /// The number of the newest order. Order reads choose a random number from 1 to this one. For other kinds of
    /// request, this is 0.
    pub orders: u64,
    /// Trades per batch.
    pub batch_size: usize,
    /// A random number that is part of every idempotency key, so that the keys differ from those of other runs.
    pub run: u64,
}

/// The result of an answered request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The number of trades that were accepted, or of stocks or orders that were read.
    pub operations: u64,
    /// If something failed, a description of the error and the number of failures. That number is above 1 only for a
    /// batch.
    pub error: Option<(String, u64)>,
}

/// Makes the requests of one connection.
#[derive(Debug)]
pub struct Generator {
    spec: Arc<LoadSpec>,
    /// What all keys of this connection begin with.
    key_prefix: String,
    /// The index of the next request. It starts at the number of the connection, so that the connections begin with
    /// different stocks.
    next: u64,
}

impl Generator {
    /// Creates the generator for the connection with the number `connection`, which must be unique within the run.
    pub fn new(spec: Arc<LoadSpec>, connection: u64) -> Self {
        Self { key_prefix: format!("bench-{:016x}-{connection:x}", spec.run), spec, next: connection }
    }

    /// Builds the next request of this connection, of the kind that the user chose with `--kind`.
    pub fn next_request(&mut self) -> Request<Bytes> {
        let index = self.next;
        self.next += 1;
        match self.spec.kind {
            Kind::Trade => self.trade(index),
            Kind::Mixed if index.is_multiple_of(MIXED_PERIOD) => self.trade(index / MIXED_PERIOD),
            Kind::Lookup | Kind::Mixed => self.get(format!("/stocks/{}", url_encoded(self.stock(index).as_str()))),
            Kind::Order => self.get(format!("/orders/{}", rand::random_range(1..=self.spec.orders))),
            Kind::Batch => self.batch(index),
        }
    }

    /// The stock with this index. Indexes beyond the last stock start again at the first.
    fn stock(&self, index: u64) -> StockName {
        self.spec.stocks[index as usize % self.spec.stocks.len()]
    }

    /// A request to trade one unit. Consecutive indexes buy each stock once and then sell each stock once, so the
    /// quantities stay about the same.
    fn trade(&self, index: u64) -> Request<Bytes> {
        let name = self.stock(index);
        let side = alternating(index / self.spec.stocks.len() as u64);
        let mut request = self.post("/orders", format!(r#"{{"name":"{name}","type":"{side}","quantity":1}}"#));
        let key = format!("{}-{index:x}", self.key_prefix);
        request.headers_mut().insert(IDEMPOTENCY_KEY, key.try_into().expect("it is visible ASCII"));
        request
    }

    /// A request for a batch of trades of one unit each. Its lines go through the stocks in turn, and alternate between
    /// buying and selling. The next batch swaps the buys and the sells.
    fn batch(&self, index: u64) -> Request<Bytes> {
        let prefix = format!("{}-{index:x}", self.key_prefix);
        let mut body = String::from(r#"{"orders":["#);
        for line in 0..self.spec.batch_size as u64 {
            let comma = if line == 0 { "" } else { "," };
            let name = self.stock(line);
            let side = alternating(index + line);
            write!(body, r#"{comma}{{"key":"{prefix}-{line:x}","name":"{name}","type":"{side}","quantity":1}}"#)
                .expect("writing to a string cannot fail");
        }
        self.post("/orders/batch", body + "]}")
    }

    /// Builds a `GET` request for `path`, with the headers that every request of the benchmark carries.
    fn get(&self, path: String) -> Request<Bytes> {
        let mut request = Request::get(path).body(Bytes::new()).expect("the path is encoded");
        request.headers_mut().clone_from(&self.spec.headers);
        request
    }

    /// Builds a `POST` request for `path` with a JSON body. It starts from a `GET`, which has the common headers.
    fn post(&self, path: &str, json: String) -> Request<Bytes> {
        let mut request = self.get(path.to_owned());
        *request.body_mut() = json.into();
        *request.method_mut() = Method::POST;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        request
    }

    /// Tells from the HTTP status and the body of a response how many operations succeeded, and what failed.
    pub fn outcome(&self, status: u16, body: &[u8]) -> Outcome {
        if status != 200 {
            let error = match serde_json::from_slice::<ErrorBody>(body) {
                Ok(body) => format!("status {status} {}", body.error.kind.as_str()),
                Err(_) => format!("status {status}"),
            };
            return Outcome { operations: 0, error: Some((error, 1)) };
        }
        if self.spec.kind != Kind::Batch {
            return Outcome { operations: 1, error: None };
        }
        let accepted = std::str::from_utf8(body).map_or(0, |text| text.matches(RECEIPT_MARK).count()) as u64;
        let rejected = (self.spec.batch_size as u64).saturating_sub(accepted);
        let error = if rejected > 0 { Some(("rejected in a batch".to_owned(), rejected)) } else { None };
        Outcome { operations: accepted, error }
    }
}

/// A buy for an even index, and a sell for an odd one.
fn alternating(index: u64) -> Side {
    if index.is_multiple_of(2) { Side::Buy } else { Side::Sell }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashSet};

    use bazaar_protocol::api::{TradeBatchBody, TradeBody};

    use super::*;

    fn spec(kind: Kind) -> Arc<LoadSpec> {
        let stocks = ["A", "B", "C"].map(|name| StockName::new(name).unwrap()).into();
        Arc::new(LoadSpec { kind, headers: HeaderMap::new(), stocks, orders: 9, batch_size: 6, run: 7 })
    }

    #[test]
    fn trades_have_unique_keys_and_use_all_stocks_and_sides_equally() {
        let mut generator = Generator::new(spec(Kind::Trade), 1);
        let mut keys = HashSet::new();
        let mut counts: BTreeMap<(StockName, Side), u64> = BTreeMap::new();
        for _ in 0..60 {
            let request = generator.next_request();
            let key = request.headers()[IDEMPOTENCY_KEY].to_str().unwrap();
            assert!(keys.insert(key.to_owned()), "{key}");
            let trade: TradeBody = serde_json::from_slice(request.body()).unwrap();
            *counts.entry((trade.name, trade.side)).or_default() += 1;
        }
        assert_eq!(counts.into_values().collect::<Vec<_>>(), [10; 6]);
    }

    #[test]
    fn batches_are_valid_and_their_keys_are_unique_across_connections() {
        let spec = spec(Kind::Batch);
        let mut keys = HashSet::new();
        for connection in 0..2 {
            let mut generator = Generator::new(Arc::clone(&spec), connection);
            for _ in 0..4 {
                let request = generator.next_request();
                let batch: TradeBatchBody = serde_json::from_slice(request.body()).unwrap();
                assert_eq!(batch.orders.len(), 6);
                assert_eq!(batch.orders.iter().filter(|trade| trade.side == Side::Buy).count(), 3);
                assert!(batch.orders.into_iter().all(|trade| keys.insert(trade.key)));
            }
        }
    }

    #[test]
    fn every_fifth_request_of_a_mixed_load_is_a_trade_and_only_existing_orders_are_read() {
        let mut generator = Generator::new(spec(Kind::Mixed), 0);
        let posts = (0..50).filter(|_| generator.next_request().method() == Method::POST).count();
        assert_eq!(posts, 10);
        let mut generator = Generator::new(spec(Kind::Order), 0);
        for _ in 0..100 {
            let request = generator.next_request();
            let number: u64 = request.uri().path().strip_prefix("/orders/").unwrap().parse().unwrap();
            assert!((1..=9).contains(&number));
        }
    }

    #[test]
    fn outcomes_count_operations_and_errors() {
        let one = Generator::new(spec(Kind::Trade), 0);
        assert_eq!(one.outcome(200, b"{}"), Outcome { operations: 1, error: None });
        let body = br#"{"error":{"code":503,"message":"m","kind":"no_leader"}}"#;
        assert_eq!(one.outcome(503, body).error, Some(("status 503 no_leader".into(), 1)));
        assert_eq!(one.outcome(502, b"<html>").error, Some(("status 502".into(), 1)));
        let batch = Generator::new(spec(Kind::Batch), 0);
        let receipt = r#"{"transaction_number":8,"stock_version":13}"#;
        let body = format!(r#"{{"data":[{receipt},{receipt},{receipt},{receipt},{receipt},{{"error":{{}}}}]}}"#);
        let outcome = batch.outcome(200, body.as_bytes());
        assert_eq!(outcome, Outcome { operations: 5, error: Some(("rejected in a batch".into(), 1)) });
    }
}
