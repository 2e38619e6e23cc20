//! Checks that client histories are linearizable. The simulation and the tests on real processes both use it.
//!
//! A history is *linearizable* (Herlihy and Wing 1990) if its operations can be put into one order that explains every
//! response, and in which none comes before another that completed before it was sent. In general that takes a
//! search. Here the committed log is the order of all writes, so it takes one pass:
//!
//! 1. The log is replayed through the reference model, which gives the outcome of each key and the state at each index.
//! 2. The responses are visited in arrival order. Each gets the lowest log index that explains it, and
//!    that is not below any index that a client had seen when the request was sent. The lowest index is always the best
//!    choice, because it restricts later responses least.
//!
//! All clients must use the same token or none, and all their requests must be recorded.

mod bodies;
mod log;
mod replay;
#[cfg(test)]
mod tests;

use std::{
    collections::{HashMap, HashSet},
    fmt,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
pub use bazaar_reference::Model;
use bazaar_shop::{Command, Operation};
use bytes::Bytes;
use reqwest::{Request, Url};
use serde_json::{Value, json};

pub use self::log::CommittedLog;
use self::replay::{Decided, Replay, Subject};

/// A trade or a basket without an idempotency key needs a unique `reference` that starts with this. The oracle uses it
/// in place of the key, which the frontend generates and the client may never learn.
pub const KEYLESS: &str = "without-";

fn keyless(reference: &Value) -> Option<String> {
    reference.as_str().filter(|text| text.starts_with(KEYLESS)).map(str::to_owned)
}

/// One request and its response. A retry is another exchange. Times come from one clock.
#[derive(Debug, Clone)]
pub struct Exchange {
    /// Taken before the request is sent.
    pub began: Duration,
    /// Taken after the response has arrived.
    pub ended: Duration,
    pub url: Url,
    /// The idempotency keys of a write, each with the JSON of what it asks for. Empty for a read.
    pub writes: Vec<(String, Value)>,
    /// The status and the body, if they arrived.
    pub response: Option<(u16, Bytes)>,
    /// The `X-Log-Index` response header, if the client recorded it.
    pub log_index: Option<u64>,
}

impl Exchange {
    /// An exchange without a response yet.
    pub fn of(request: &Request, began: Duration) -> Self {
        let body = request.body().and_then(|body| serde_json::from_slice(body.as_bytes()?).ok()).unwrap_or(json!({}));
        let keyed = |trade: &Value| Some((trade["key"].as_str()?.to_owned(), trade.clone()));
        let key = request.headers().get("idempotency-key").and_then(|key| key.to_str().ok());
        let writes = match key.map(str::to_owned).or_else(|| keyless(&body["reference"])) {
            Some(key) => vec![(key, body)],
            None => items(&body["orders"]).iter().filter_map(keyed).collect(),
        };
        Self { began, ended: began, url: request.url().clone(), writes, response: None, log_index: None }
    }
}

impl fmt::Display for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.6?} to {:.6?}: {}", self.began, self.ended, self.url)?;
        self.writes.iter().try_for_each(|(key, request)| write!(f, " {key} {request}"))?;
        match &self.response {
            Some((status, body)) => write!(f, " -> {status} {}", String::from_utf8_lossy(body).trim_end()),
            None => f.write_str(" -> no response"),
        }
    }
}

/// Returns the state at the end of the log. `log` has the committed commands with their indexes, in order, and must
/// reach past everything that a client saw.
///
/// # Errors
/// Describes the first response that is wrong or stale, or the first entry that no request explains.
pub fn check(log: &[(u64, Command)], exchanges: &[Exchange]) -> Result<Model> {
    let mut first_sent = HashMap::<&str, &Exchange>::new();
    let mut retried = HashSet::new();
    for exchange in exchanges {
        for (key, _) in &exchange.writes {
            if first_sent.contains_key(key.as_str()) {
                retried.insert(key);
            }
            let first = first_sent.entry(key).or_insert(exchange);
            *first = if exchange.began < first.began { exchange } else { first };
        }
    }
    let replay = Replay::of(log)?;
    let mut by_arrival: Vec<&Exchange> = exchanges.iter().collect();
    by_arrival.sort_by_key(|exchange| exchange.ended);
    check_indexes_of_lists(&by_arrival)?;
    let mut seen = Seen::default();
    for exchange in by_arrival {
        let (floor, seen_at) = seen.at(exchange.began);
        let is_retried = exchange.writes.iter().any(|(key, _)| retried.contains(key));
        let index =
            explain(&replay, exchange, is_retried, floor).with_context(|| format!("wrong response at {exchange}"))?;
        let stale = || format!("stale or wrong response at {exchange}\n  log index {floor} was seen at {}", seen_at());
        seen.add(index.with_context(stale)?, exchange);
    }
    // The order of the log must respect real time too. This also catches a response that shows a write before any
    // client has sent it.
    for (key, decided) in replay.outcomes() {
        let index = decided.index;
        let Some(first) = first_sent.get(key) else {
            // The catalog lists the initial stocks without a client request.
            ensure!(
                matches!(decided.operation, Operation::Listing(_)),
                "no client sent the key {key} of entry {index}"
            );
            continue;
        };
        let (floor, seen_at) = seen.at(first.began);
        ensure!(index > floor, "entry {index} is from {first}\n  but log index {floor} was seen at {}", seen_at());
        // A batch becomes one entry, so no read can show half of it.
        let index_of_batch = replay.outcome(&first.writes[0].0).map(|decided| decided.index);
        ensure!(index_of_batch == Some(index), "entry {index} has only a part of the batch at {first}");
    }
    Ok(replay.model)
}

/// A list of all stocks reports the log index at which it was current. That index must never decrease.
fn check_indexes_of_lists(by_arrival: &[&Exchange]) -> Result<()> {
    let mut seen = Seen::default();
    for list in by_arrival.iter().filter(|exchange| exchange.url.path() == "/stocks") {
        let Some(index) = list.log_index else { continue };
        let (floor, seen_at) = seen.at(list.began);
        ensure!(index >= floor, "stale X-Log-Index {index} at {list}\n  it was {floor} at {}", seen_at());
        seen.add(index, list);
    }
    Ok(())
}

/// The responses that raised the log index high-water mark, in arrival order.
#[derive(Default)]
struct Seen<'a>(Vec<(u64, &'a Exchange)>);

impl<'a> Seen<'a> {
    fn add(&mut self, index: u64, exchange: &'a Exchange) {
        if self.0.last().is_none_or(|(highest, _)| index > *highest) {
            self.0.push((index, exchange));
        }
    }

    /// The highest index that a client had seen at this time, and a description of that response.
    fn at(&self, time: Duration) -> (u64, impl Fn() -> String + use<'a>) {
        let newest = self.0[..self.0.partition_point(|(_, exchange)| exchange.ended <= time)].last().copied();
        (newest.map_or(0, |(index, _)| index), move || newest.map_or("the start".into(), |(_, it)| it.to_string()))
    }
}

/// The log index that the response shows, or `None` if a read fits no index from `floor` on. `is_retried` says whether
/// another exchange has the same key.
fn explain(replay: &Replay, exchange: &Exchange, is_retried: bool, floor: u64) -> Result<Option<u64>> {
    let Some((status, body)) = &exchange.response else { return Ok(Some(0)) };
    let mut body: Value = serde_json::from_slice(body)?;
    remove_returned(&mut body);
    if exchange.writes.is_empty() {
        return match status {
            200 | 404 => explain_read(replay, &exchange.url, &body, floor),
            503 | 504 => Ok(Some(0)),
            _ => bail!("no fault explains this status"),
        };
    }
    // A hold that already ended this way needs no entry, and gets none while disks are full. Such a response is a read.
    // A confirmation with a version never is: it succeeds only if its own entry has ended the hold.
    if let ["", "baskets", id, action @ ("confirm" | "cancel")] = exchange.url.path().split('/').collect::<Vec<_>>()[..]
        && body["data"]["state"].as_str().is_some_and(|state| state.starts_with(action))
        && let [(key, request)] = &exchange.writes[..]
        && request["version"].is_null()
    {
        let read_at = replay.first_index_with(floor, &[(Subject::Basket(id.parse()?), &body["data"])]);
        // A retry of the request may get an entry much later, when there is space again.
        let is_read = replay.outcome(key).is_none_or(|entry| {
            is_retried && entry.result["error"].is_null() && read_at.is_some_and(|at| at < entry.index)
        });
        if is_read {
            replay.outcome(key).map_or(Ok(()), |entry| check_request(entry, request, exchange.url.path()))?;
            return Ok(read_at);
        }
    }
    let mut index = 0;
    for (place, (key, request)) in exchange.writes.iter().enumerate() {
        let of_batch = body["data"].get(place);
        let result = of_batch.unwrap_or(if *status == 200 { &body["data"] } else { &body });
        index = index.max(explain_write(replay, (key, request), result, exchange.url.path(), floor)?);
    }
    Ok(Some(index))
}

/// See `bodies::order`.
fn remove_returned(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.remove("returned");
            fields.values_mut().for_each(remove_returned);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_returned),
        _ => {}
    }
}

/// Checks that the log has the `request` that a client sent to `path`.
fn check_request(decided: &Decided, request: &Value, path: &str) -> Result<()> {
    let (logged_path, logged) = bodies::request(&decided.operation);
    let is_as_sent = (path == "/orders/batch" || path == logged_path) && contains(&logged, request);
    ensure!(is_as_sent, "entry {} has a different request: {logged_path} {logged}", decided.index);
    Ok(())
}

fn explain_write(
    replay: &Replay,
    (key, request): (&str, &Value),
    result: &Value,
    path: &str,
    floor: u64,
) -> Result<u64> {
    let decided = replay.outcome(key);
    let error = &result["error"];
    if matches!(error["code"].as_u64(), Some(503 | 504 | 507)) {
        let has_effect = decided.is_some_and(|decided| decided.result["error"].is_null());
        ensure!(!has_effect || error["outcome"] == "unknown", "the key {key} was applied");
        return Ok(0);
    }
    let decided = decided.with_context(|| format!("the log does not have the key {key}"))?;
    check_request(decided, request, path)?;
    let is_in_batch = path == "/orders/batch";
    let mut expected = decided.result.clone();
    if is_in_batch && expected["error"].is_null() {
        expected = json!({ "transaction_number": expected["number"], "stock_version": expected["stock_version"] });
    }
    if !is_in_batch && result["transaction_number"].is_u64() {
        expected["transaction_number"] = expected["number"].clone();
    }
    // A retry shows the basket's current state. A request is certainly a retry if its outcome was already known.
    if let Some(id) = expected["id"].as_u64()
        && (floor >= decided.index || *result != expected)
    {
        let found = replay.first_index_with(floor.max(decided.index), &[(Subject::Basket(id), result)]);
        return found.with_context(|| {
            format!("entry {} gives {expected}, and no later entry gives this response", decided.index)
        });
    }
    ensure!(contains(result, &expected), "entry {} gives {expected}", decided.index);
    Ok(decided.index)
}

fn explain_read(replay: &Replay, url: &Url, body: &Value, floor: u64) -> Result<Option<u64>> {
    let data = &body["data"];
    // Null for what was not found.
    let only = |subject| replay.first_index_with(floor, &[(subject, data)]);
    Ok(match url.path().split('/').skip(1).collect::<Vec<_>>()[..] {
        ["stocks", name] => only(Subject::Stock(name.parse()?)),
        ["baskets", id] => only(Subject::Basket(id.parse()?)),
        ["orders", "by-key", key] => {
            let order = replay.outcome(key).map(|decided| &decided.result).filter(|result| result["number"].is_u64());
            ensure!(data.is_null() || order.is_none_or(|order| data == order), "expected {order:?}");
            let decided = replay.outcome(key).map(|decided| decided.index);
            if data.is_null() { between(floor, 0, decided) } else { decided.map(|index| index.max(floor)) }
        }
        ["orders", number] => only(Subject::Order(number.parse()?)),
        ["accounts", id] => {
            let positions = Some(&data["positions"]).filter(|positions| !items(positions).is_empty());
            replay.first_index_with(floor, &[(Subject::Account(id.parse()?), positions.unwrap_or(&Value::Null))])
        }
        ["stocks"] => {
            let shown = |name: &str| items(data).iter().find(|stock| stock["name"] == name).unwrap_or(&Value::Null);
            let claims: Vec<_> = replay.stocks().map(|name| (Subject::Stock(name), shown(name.as_str()))).collect();
            let listed = claims.iter().filter(|(_, stock)| !stock.is_null()).count();
            ensure!(listed == items(data).len(), "a stock appears twice, or was never listed");
            replay.first_index_with(floor, &claims)
        }
        [list @ ("orders" | "events")] => {
            let subject = if list == "orders" { Subject::Order } else { Subject::Event };
            let after =
                url.query_pairs().find(|(name, _)| name == "after").context("expected a page without filters")?;
            let mut next = after.1.parse::<u64>()? + 1;
            let mut index = 0;
            for item in items(data) {
                let found = replay.first_index_with(0, &[(subject(next), item)]);
                index = found.with_context(|| format!("expected number {next}, got {item}"))?;
                next += 1;
            }
            // The last page also says that the next one does not exist yet.
            between(floor, index, replay.first_index_of(&subject(next)).filter(|_| body["next_after"].is_null()))
        }
        _ => bail!("the oracle does not know this request"),
    })
}

/// The first index from `floor` on that is at least `first`, and below `end`.
fn between(floor: u64, first: u64, end: Option<u64>) -> Option<u64> {
    Some(floor.max(first)).filter(|index| end.is_none_or(|end| *index < end))
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Equality, except that objects in `whole` may have more fields.
fn contains(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(_), Value::Object(part)) => part.iter().all(|(name, value)| contains(&whole[name], value)),
        (Value::Array(whole), Value::Array(part)) => {
            whole.len() == part.len() && whole.iter().zip(part).all(|(whole, part)| contains(whole, part))
        }
        _ => whole == part,
    }
}
