//! Clients that send random requests and record them for the oracle. They check nothing themselves.

use std::{
    cell::{Cell, Ref, RefCell},
    collections::BTreeMap,
    time::Duration,
};

use anyhow::{Context as _, Result};
use bazaar_oracle::{Exchange, KEYLESS};
use futures::future::{join_all, try_join_all};
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{
    Context,
    cluster::{Cluster, FRONTENDS, Node, STOCKS},
    dice::Dice,
};

/// Excludes the client without keys and the stream readers.
const CLIENTS: usize = 4;
const MANAGE: &str = "/admin/stocks";
const ACCOUNTS: [&str; 3] = ["ann", "bob", "eve"];
/// Most clients time out early, so that they keep looking for stale reads while a request hangs.
const TIMEOUTS_MS: [u64; 5] = [200, 200, 500, 1_500, 12_000];
/// A slower trade counts as unable to commit.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// Longer than the frontend's deadline.
const PATIENT_TIMEOUT: Duration = Duration::from_secs(12);
/// An idle stream sends a comment every two seconds.
const STREAM_SILENCE_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Clone)]
struct Write {
    path: String,
    key: String,
    body: Value,
}

pub(super) struct Clients<'a> {
    cluster: &'a Cluster<'a>,
    context: &'a Context,
    dice: Dice,
    history: RefCell<Vec<Exchange>>,
    writes: RefCell<Vec<Write>>,
    keys: Cell<u64>,
    /// The highest order number and basket id seen in a response.
    pub(super) last_order: Cell<u64>,
    last_basket: Cell<u64>,
    /// The feed reader's position.
    pub(super) last_event: Cell<u64>,
    /// The positions of the two stream readers.
    pub(super) streamed_order: Cell<u64>,
    pub(super) streamed_event: Cell<u64>,
    /// No client touches a basket with a higher id.
    basket_max: Cell<u64>,
    /// The `since` of a count, from the last lookup of each stock.
    readings: RefCell<BTreeMap<String, Value>>,
    /// The clients' pauses are this many times as long as usual.
    slowness: Cell<u32>,
    is_stopped: Cell<bool>,
}

impl<'a> Clients<'a> {
    pub(super) fn new(cluster: &'a Cluster<'a>) -> Self {
        Self {
            cluster,
            context: cluster.context,
            dice: cluster.context.dice("clients"),
            history: RefCell::default(),
            writes: RefCell::default(),
            keys: Cell::new(0),
            last_order: Cell::new(0),
            last_basket: Cell::new(0),
            last_event: Cell::new(0),
            streamed_order: Cell::new(0),
            streamed_event: Cell::new(0),
            basket_max: Cell::new(u64::MAX),
            readings: RefCell::default(),
            slowness: Cell::new(1),
            is_stopped: Cell::new(false),
        }
    }

    pub(super) fn history(&self) -> Ref<'_, Vec<Exchange>> {
        self.history.borrow()
    }

    pub(super) fn history_as_text(&self) -> String {
        self.history().iter().map(|exchange| format!("{exchange}\n")).collect()
    }

    pub(super) fn stop(&self) {
        self.is_stopped.set(true);
    }

    /// Makes the clients send fewer requests, so that a long wait costs little CPU time.
    pub(super) fn slow_down(&self, is_slow: bool) {
        self.slowness.set(if is_slow { 20 } else { 1 });
    }

    /// Whether any frontend accepts a new trade.
    pub(super) async fn can_trade(&self) -> Result<bool> {
        let probes = FRONTENDS.map(async |frontend| {
            let write = self.new_write("/orders", json!({ "name": STOCKS[0].0, "type": "buy", "quantity": 1 }));
            anyhow::Ok(self.send(self.post(frontend, &write).timeout(PROBE_TIMEOUT)).await?.is_some())
        });
        join_all(probes).await.into_iter().try_fold(false, |any, accepted| Ok(any | accepted?))
    }

    /// Sends a batch whose log entry has more than 8 KiB. It may fail.
    pub(super) async fn send_a_large_batch(&self) -> Result<()> {
        let trade = |_| {
            let key = format!("{:-<200}", self.new_key());
            json!({ "key": key, "name": STOCKS[0].0, "type": "buy", "quantity": 1 })
        };
        let write = self.new_write("/orders/batch", json!({ "orders": Vec::from_iter((0..40).map(trade)) }));
        self.send(self.post(FRONTENDS[0], &write).timeout(PATIENT_TIMEOUT)).await.map(drop)
    }

    /// Creates a one-second hold that no client confirms, changes or cancels. Returns its id.
    pub(super) async fn abandon_a_hold(&self) -> Result<u64> {
        // In-flight requests can refer to the basket after the last known one.
        self.basket_max.set(self.last_basket.get() + 1);
        loop {
            let lines = [json!({ "name": STOCKS[0].0, "type": "buy", "quantity": 1 })];
            let write = self.new_write("/baskets", json!({ "lines": lines, "hold_seconds": 1 }));
            let hold = self.send(self.post(FRONTENDS[0], &write).timeout(PATIENT_TIMEOUT)).await?;
            let id = hold.and_then(|hold| hold["id"].as_u64()).context("the healthy cluster rejected a hold")?;
            if id > self.basket_max.get() {
                return Ok(id);
            }
        }
    }

    /// Runs all clients until [`Self::stop`].
    pub(super) async fn run(&self) -> Result<()> {
        let with_keys = try_join_all((0..CLIENTS).map(|_| self.run_one()));
        tokio::select! {
            result = async { tokio::try_join!(with_keys, self.run_without_keys()) } => result.map(drop),
            result = self.follow("orders", &self.streamed_order) => result,
            result = self.follow("events", &self.streamed_event) => result,
        }
    }

    /// Only a write without a key can fail as `not_applied`. This client waits for the frontend's verdict.
    async fn run_without_keys(&self) -> Result<()> {
        while !self.is_stopped.get() {
            let (path, mut body) =
                if self.dice.one_in(4) { ("/baskets", self.basket()) } else { ("/orders", self.trade()) };
            body["reference"] = json!(format!("{KEYLESS}{}", self.new_key()));
            let request = self.cluster.client.post(self.dice.pick(&FRONTENDS).url() + path).json(&body);
            self.send(request.timeout(PATIENT_TIMEOUT)).await?;
            sleep(self.dice.millis(0..300) * self.slowness.get()).await;
        }
        Ok(())
    }

    /// Follows the stream of `orders` or `events`, and reconnects when it ends or goes silent.
    async fn follow(&self, list: &str, last: &Cell<u64>) -> Result<()> {
        loop {
            sleep(self.dice.millis(0..500)).await;
            let url = format!("{}/{list}", self.dice.pick(&FRONTENDS).url());
            let request = self.cluster.client.get(format!("{url}/stream?after={}", last.get()));
            let Ok(Ok(mut response)) = timeout(STREAM_SILENCE_MAX, request.send()).await else { continue };
            let mut unread = Vec::new();
            while let Ok(Ok(Some(chunk))) = timeout(STREAM_SILENCE_MAX, response.chunk()).await {
                unread.extend(chunk);
                while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
                    let line: Vec<u8> = unread.drain(..=end).collect();
                    if let Some(item) = line.strip_prefix(b"data: ") {
                        self.record_streamed(&url, last, &serde_json::from_slice(item)?)?;
                    }
                }
                // A slow reader fills the buffers.
                if self.dice.one_in(100) {
                    sleep(self.dice.millis(0..2_000)).await;
                }
            }
        }
    }

    /// A stream item has the same guarantees as a single-item page, so it is recorded as one.
    fn record_streamed(&self, url: &str, last: &Cell<u64>, item: &Value) -> Result<()> {
        let request = self.cluster.client.get(format!("{url}?after={}&streamed", last.get())).build()?;
        last.update(|last| last + 1);
        let page = json!({ "data": [item], "next_after": last.get() });
        let response = Some((200, page.to_string().into()));
        self.history.borrow_mut().push(Exchange { response, ..Exchange::of(&request, self.context.now()) });
        self.context.count("streamed items", 1);
        Ok(())
    }

    async fn run_one(&self) -> Result<()> {
        while !self.is_stopped.get() {
            if self.dice.one_in(2) {
                let write = self.choose_write();
                let node = if write.path == MANAGE && self.dice.one_in(2) {
                    Node::Catalog
                } else {
                    self.dice.pick(&FRONTENDS)
                };
                let data = self.send(self.post(node, &write).timeout(self.timeout())).await?;
                // A stale read is most likely right after a write.
                if let Some(name) = data.as_ref().and_then(|data| data["name"].as_str()) {
                    let path = if self.dice.one_in(3) { self.order_read() } else { format!("/stocks/{name}") };
                    self.read(&path).await?;
                }
            } else {
                self.read(&self.choose_read()).await?;
            }
            sleep(self.dice.millis(0..120) * self.slowness.get()).await;
        }
        Ok(())
    }

    fn timeout(&self) -> Duration {
        // The long one is rare, because it ties up a client for most of a round.
        let choices = if self.dice.one_in(10) { &TIMEOUTS_MS[..] } else { &TIMEOUTS_MS[..3] };
        Duration::from_millis(self.dice.pick(choices))
    }

    fn new_key(&self) -> String {
        self.keys.update(|keys| keys + 1);
        Self::key(self.keys.get())
    }

    /// Every other key starts like a UUIDv7, because those are stored separately.
    fn key(number: u64) -> String {
        if number.is_multiple_of(2) { format!("key-{number}") } else { format!("{number:08}-0000-7") }
    }

    fn new_write(&self, path: impl Into<String>, body: Value) -> Write {
        let write = Write { path: path.into(), key: self.new_key(), body };
        self.writes.borrow_mut().push(write.clone());
        write
    }

    /// One of the newest numbers up to `last`, or the next one.
    fn recent(&self, last: u64, count: u64) -> u64 {
        (last + 1).saturating_sub(self.dice.random(0..count)).max(1)
    }

    fn recent_basket(&self, count: u64) -> u64 {
        self.recent(self.last_basket.get(), count).min(self.basket_max.get())
    }

    fn line(&self, side: &str) -> Value {
        let mut line = json!({ "name": self.dice.pick(&STOCKS).0, "type": side, "quantity": self.dice.random(1..=2) });
        if self.dice.one_in(8) {
            line["limit_price"] = json!(2.5);
        }
        line
    }

    fn lines(&self) -> Vec<Value> {
        let mut lines: Vec<Value> = (0..self.dice.random(1..=3)).map(|_| self.line("buy")).collect();
        if self.dice.one_in(4) {
            lines[0]["price"] = json!(1.25);
        }
        lines
    }

    /// Leaves out the first stock, which [`Self::can_trade`] needs.
    fn stock_change(&self) -> Value {
        let dice = &self.dice;
        let (name, listed) = dice.pick(&STOCKS[1..]);
        match dice.random(0..6) {
            0 => json!({ "action": "restock", "name": name, "quantity": 1 }),
            1 => json!({ "action": "set", "name": name, "open": !dice.one_in(3) }),
            2 => json!({ "action": "reprice", "name": name, "price": dice.pick(&[1.99, 2.5, 3.05]) }),
            3 | 4 if let Some(since) = self.readings.borrow().get(name) => {
                json!({ "action": "set", "name": name, "on_hand": dice.random(0..=listed), "since": since, "open": true })
            }
            _ => json!({ "action": "set", "name": name, "on_hand": dice.random(0..=listed), "open": true }),
        }
    }

    fn trade(&self) -> Value {
        let mut trade = self.line(self.dice.pick(&["buy", "sell"]));
        trade["account"] = json!(self.dice.pick(&ACCOUNTS));
        trade
    }

    fn basket(&self) -> Value {
        let mut lines = self.lines();
        let account = self.dice.pick(&ACCOUNTS);
        if !self.dice.one_in(4) {
            return json!({ "lines": lines, "account": account, "hold_seconds": self.dice.pick(&[1, 1, 3]) });
        }
        if self.dice.one_in(2) {
            lines.push(self.line("sell"));
        }
        json!({ "lines": lines, "account": account })
    }

    fn choose_write(&self) -> Write {
        let dice = &self.dice;
        match dice.random(0..24) {
            0..7 => self.new_write("/orders", self.trade()),
            7 => {
                let mut orders: Vec<Value> = (0..dice.random(2..40)).map(|_| self.trade()).collect();
                orders.iter_mut().for_each(|trade| trade["key"] = json!(self.new_key()));
                self.new_write("/orders/batch", json!({ "orders": orders }))
            }
            8..11 => self.new_write("/baskets", self.basket()),
            11..14 => {
                let id = self.recent_basket(5);
                let action = dice.pick(&["confirm", "confirm", "cancel"]);
                let has_version = action == "confirm" && !dice.one_in(3);
                let body = if has_version { json!({ "version": dice.pick(&[1, 1, 2]) }) } else { json!({}) };
                self.new_write(format!("/baskets/{id}/{action}"), body)
            }
            14..16 => {
                let number = self.recent(self.last_order.get(), 4);
                self.new_write(
                    format!("/orders/{number}/returns"),
                    json!({ "quantity": 1, "restock": !dice.one_in(3) }),
                )
            }
            16..18 => self.new_write(MANAGE, self.stock_change()),
            18..20 => {
                let mut change = json!({ "hold_seconds": dice.pick(&[1, 3]) });
                if !dice.one_in(3) {
                    change["lines"] = json!(self.lines());
                }
                self.new_write(format!("/baskets/{}/change", self.recent_basket(3)), change)
            }
            20 => {
                let bodies =
                    [json!({}), json!({ "restock": false }), json!({ "lines": [{ "index": 0, "quantity": 1 }] })];
                self.new_write(format!("/baskets/{}/returns", self.recent_basket(5)), dice.pick(&bodies))
            }
            // Retry a recent write or an arbitrary one. The startup check guarantees that there is at least one.
            _ => {
                let writes = self.writes.borrow();
                let oldest = if dice.one_in(2) { writes.len().saturating_sub(5) } else { 0 };
                dice.pick(&writes[oldest..])
            }
        }
    }

    fn order_read(&self) -> String {
        let number = self.recent(self.last_order.get(), 3);
        match self.dice.random(0..4) {
            0 => format!("/orders?after={}&limit=10", number - 1),
            // Old orders are in files, which may be corrupt.
            1 => format!("/orders/{}", self.dice.random(1..=number)),
            2 => format!("/orders/by-key/{}", Self::key(self.recent(self.keys.get(), 5))),
            _ => format!("/orders/{number}"),
        }
    }

    fn choose_read(&self) -> String {
        match self.dice.random(0..12) {
            0 => "/stocks".into(),
            1 => format!("/accounts/{}", self.dice.pick(&ACCOUNTS)),
            2 => format!("/baskets/{}", self.recent_basket(3)),
            3..6 => self.order_read(),
            6 => format!("/events?after={}", self.last_event.get()),
            _ => format!("/stocks/{}", self.dice.pick(&STOCKS).0),
        }
    }

    pub(super) async fn read(&self, path: &str) -> Result<Option<Value>> {
        let asks_catalog = path.starts_with("/stocks") && self.dice.one_in(6);
        let node = if asks_catalog { Node::Catalog } else { self.dice.pick(&FRONTENDS) };
        self.send(self.cluster.client.get(node.url() + path).timeout(self.timeout())).await
    }

    fn post(&self, node: Node, write: &Write) -> RequestBuilder {
        let request = self.cluster.client.post(node.url() + &write.path).json(&write.body);
        if write.path == "/orders/batch" { request } else { request.header("idempotency-key", &write.key) }
    }

    /// Records the exchange, and returns the `data` of a success.
    async fn send(&self, request: RequestBuilder) -> Result<Option<Value>> {
        let request = request.build()?;
        let mut exchange = Exchange::of(&request, self.context.now());
        if let Ok(response) = self.cluster.client.execute(request).await {
            let status = response.status().as_u16();
            let is_hit = response.headers().get("x-cache").is_some_and(|cache| cache == "hit");
            self.context.count("cache hits", is_hit.into());
            exchange.log_index =
                response.headers().get("x-log-index").and_then(|index| index.to_str().ok()?.parse().ok());
            exchange.response = response.bytes().await.ok().map(|body| (status, body));
        }
        exchange.ended = self.context.now();
        let mut data = None;
        if let Some((200, body)) = &exchange.response {
            let shown = serde_json::from_slice::<Value>(body)?["data"].take();
            self.last_order.update(|last| last.max(shown["number"].as_u64().unwrap_or(0)));
            self.last_basket.update(|last| last.max(shown["id"].as_u64().unwrap_or(0)));
            let last = shown.as_array().and_then(|items| items.last());
            self.last_order
                .update(|order| order.max(last.and_then(|item| item["transaction_number"].as_u64()).unwrap_or(0)));
            let last = last.filter(|item| item["changes"].is_array());
            self.last_event.update(|event| last.and_then(|item| item["number"].as_u64()).unwrap_or(event));
            if let Some(name) = shown["name"].as_str()
                && shown["on_hand"].is_u64()
            {
                let since = json!({ "version": shown["version"], "on_hand": shown["on_hand"] });
                self.readings.borrow_mut().insert(name.to_owned(), since);
            }
            data = Some(shown);
        }
        self.history.borrow_mut().push(exchange);
        Ok(data)
    }
}
