//! Generates the requests of one connection from templates. Only keys and order numbers change.

use std::{fmt::Write as _, io::Write as _, sync::Arc};

use bazaar_domain::{Side, StockName, api::ErrorBody, values::escape::url_encoded};

use super::Kind;

/// Length of the hexadecimal counter at the end of a key.
const KEY_DIGITS: usize = 16;
/// In a mixed load, every fifth request is a trade.
const MIXED_PERIOD: u64 = 5;
/// Appears once in the response to each accepted trade.
const RECEIPT_MARK: &str = "\"transaction_number\"";

/// Describes the requests of all connections.
#[derive(Debug)]
pub struct LoadSpec {
    pub kind: Kind,
    /// Header lines of every request, each with its line end.
    pub headers: String,
    pub stocks: Vec<StockName>,
    /// Orders 1 to this number exist.
    pub orders: u64,
    /// Trades per batch.
    pub batch_size: usize,
    /// Random, to make the keys of this run unique.
    pub run: u64,
}

#[derive(Debug)]
struct Template {
    bytes: Vec<u8>,
    /// Where the counters of the keys are.
    key_offsets: Vec<usize>,
}

/// The result of an answered request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// Accepted trades, or stocks or orders that were read.
    pub operations: u64,
    /// A kind of error, and how often it occurred.
    pub error: Option<(String, u64)>,
}

#[derive(Debug)]
pub struct Generator {
    spec: Arc<LoadSpec>,
    /// One for each stock and side. For batches, one for each side of the first trade.
    trades: Vec<Template>,
    /// One for each stock.
    lookups: Vec<Template>,
    /// Buffer for reads of orders.
    order: Vec<u8>,
    /// Number of the next request. Starts with the number of the connection, so that connections use different stocks.
    next: u64,
    /// Counter for unique keys.
    keys: u64,
    random: u64,
}

impl Generator {
    pub fn new(spec: Arc<LoadSpec>, connection: u64) -> Self {
        let headers = spec.headers.as_str();
        let prefix = format!("bench-{:016x}-{connection:x}-", spec.run);
        let trades = match spec.kind {
            Kind::Batch => [Side::Buy, Side::Sell].map(|side| batch(headers, &prefix, &spec, side)).into(),
            Kind::Trade | Kind::Mixed => {
                let each = |side| spec.stocks.iter().map(move |name| (*name, side));
                let all = each(Side::Buy).chain(each(Side::Sell));
                all.map(|(name, side)| trade(headers, &prefix, name, side)).collect()
            }
            Kind::Lookup | Kind::Order => Vec::new(),
        };
        let lookup = |name: &StockName| get(headers, &format!("/stocks/{}", url_encoded(name.as_str())));
        let lookups = spec.stocks.iter().map(lookup).collect();
        Self { spec, trades, lookups, order: Vec::new(), next: connection, keys: 0, random: connection + 1 }
    }

    pub fn next_request(&mut self) -> &[u8] {
        let index = self.next;
        self.next += 1;
        match self.spec.kind {
            Kind::Lookup => self.next_lookup(index),
            Kind::Order => self.next_order(),
            Kind::Trade | Kind::Batch => self.next_trade(index),
            Kind::Mixed if index.is_multiple_of(MIXED_PERIOD) => self.next_trade(index / MIXED_PERIOD),
            Kind::Mixed => self.next_lookup(index),
        }
    }

    fn next_lookup(&self, index: u64) -> &[u8] {
        &self.lookups[cyclic(index, self.lookups.len())].bytes
    }

    fn next_trade(&mut self, index: u64) -> &[u8] {
        let template = cyclic(index, self.trades.len());
        let template = &mut self.trades[template];
        for offset in &template.key_offsets {
            write_hex(&mut template.bytes[*offset..*offset + KEY_DIGITS], self.keys);
            self.keys += 1;
        }
        &template.bytes
    }

    fn next_order(&mut self) -> &[u8] {
        // A linear congruential generator with Knuth's constants. Its high bits are random enough to choose an order.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let number = 1 + (self.random >> 16) % self.spec.orders;
        self.order.clear();
        let headers = &self.spec.headers;
        write!(self.order, "GET /orders/{number} HTTP/1.1\r\n{headers}\r\n").expect("writing to a vector cannot fail");
        &self.order
    }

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

fn cyclic(index: u64, len: usize) -> usize {
    usize::try_from(index % len as u64).expect("less than a length")
}

fn write_hex(buffer: &mut [u8], mut number: u64) {
    for digit in buffer.iter_mut().rev() {
        *digit = b"0123456789abcdef"[usize::try_from(number & 15).expect("below 16")];
        number >>= 4;
    }
}

fn get(headers: &str, path: &str) -> Template {
    let text = format!("GET {path} HTTP/1.1\r\n{headers}\r\n");
    Template { bytes: text.into_bytes(), key_offsets: Vec::new() }
}

fn trade(headers: &str, prefix: &str, name: StockName, side: Side) -> Template {
    let body = format!(r#"{{"name":"{name}","type":"{side}","quantity":1}}"#);
    let mut text = format!("POST /orders HTTP/1.1\r\n{headers}idempotency-key: {prefix}");
    let key_offsets = vec![text.len()];
    let length = body.len();
    let zeros = "0".repeat(KEY_DIGITS);
    write!(text, "{zeros}\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}")
        .expect("writing to a string cannot fail");
    Template { bytes: text.into_bytes(), key_offsets }
}

/// A batch that cycles through the stocks, and alternates between buying and selling.
fn batch(headers: &str, prefix: &str, spec: &LoadSpec, first: Side) -> Template {
    let other = if first == Side::Buy { Side::Sell } else { Side::Buy };
    let mut body = String::from("{\"orders\":[");
    let mut key_offsets = Vec::with_capacity(spec.batch_size);
    for index in 0..spec.batch_size {
        let name = spec.stocks[index % spec.stocks.len()];
        let side = if index.is_multiple_of(2) { first } else { other };
        body += if index == 0 { "{\"key\":\"" } else { ",{\"key\":\"" };
        body += prefix;
        key_offsets.push(body.len());
        let zeros = "0".repeat(KEY_DIGITS);
        write!(body, r#"{zeros}","name":"{name}","type":"{side}","quantity":1}}"#)
            .expect("writing to a string cannot fail");
    }
    body += "]}";
    let length = body.len();
    let head = format!(
        "POST /orders/batch HTTP/1.1\r\n{headers}content-type: application/json\r\ncontent-length: {length}\r\n\r\n"
    );
    key_offsets.iter_mut().for_each(|offset| *offset += head.len());
    Template { bytes: (head + &body).into_bytes(), key_offsets }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashSet};

    use bazaar_domain::api::{TradeBatchBody, TradeBody};

    use super::*;

    fn spec(kind: Kind) -> Arc<LoadSpec> {
        let stocks = ["A", "B", "C"].map(|name| StockName::new(name).unwrap()).into();
        Arc::new(LoadSpec {
            kind,
            headers: "host: 127.0.0.1:8080\r\n".into(),
            stocks,
            orders: 9,
            batch_size: 6,
            run: 7,
        })
    }

    fn split(request: &[u8]) -> (String, String) {
        let text = String::from_utf8(request.to_vec()).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        (head.to_owned(), body.to_owned())
    }

    #[test]
    fn trades_have_unique_keys_and_use_all_stocks_and_sides_equally() {
        let mut generator = Generator::new(spec(Kind::Trade), 1);
        let mut keys = HashSet::new();
        let mut counts: BTreeMap<(StockName, Side), u64> = BTreeMap::new();
        for _ in 0..60 {
            let (head, body) = split(generator.next_request());
            assert!(head.ends_with(&format!("content-length: {}", body.len())), "{head}");
            let key = head.lines().find(|line| line.starts_with("idempotency-key")).unwrap();
            assert!(keys.insert(key.to_owned()), "{key}");
            let trade: TradeBody = serde_json::from_str(&body).unwrap();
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
                let (head, body) = split(generator.next_request());
                assert!(head.ends_with(&format!("content-length: {}", body.len())), "{head}");
                let batch: TradeBatchBody = serde_json::from_str(&body).unwrap();
                assert_eq!(batch.orders.len(), 6);
                assert_eq!(batch.orders.iter().filter(|trade| trade.side == Side::Buy).count(), 3);
                assert!(batch.orders.into_iter().all(|trade| keys.insert(trade.key)));
            }
        }
    }

    #[test]
    fn every_fifth_request_of_a_mixed_load_is_a_trade_and_only_existing_orders_are_read() {
        let mut generator = Generator::new(spec(Kind::Mixed), 0);
        let posts = (0..50).filter(|_| generator.next_request().starts_with(b"POST")).count();
        assert_eq!(posts, 10);
        let mut generator = Generator::new(spec(Kind::Order), 0);
        for _ in 0..100 {
            let (head, _) = split(generator.next_request());
            let number: u64 = head.split(['/', ' ']).nth(3).unwrap().parse().unwrap();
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
