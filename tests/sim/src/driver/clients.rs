//! Clients that send random requests, and record them for the oracle. They judge nothing themselves.

use std::{
    cell::{Cell, Ref, RefCell},
    time::Duration,
};

use anyhow::Result;
use bazaar_oracle::Exchange;
use futures::future::join_all;
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    Context,
    cluster::{Cluster, FRONTENDS, Node, STOCKS},
};

pub(super) const CLIENTS: usize = 4;
const MANAGE: &str = "/admin/stocks";
const ACCOUNTS: [&str; 3] = ["ann", "bob", "eve"];
/// Most clients give up early, so that they go on to find stale reads while a request hangs.
const TIMEOUTS_MS: [u64; 5] = [200, 200, 500, 1_500, 12_000];
/// A trade that takes longer does not count as one that can commit.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, Clone)]
struct Write {
    path: String,
    key: String,
    body: Value,
}

pub(super) struct Clients<'a> {
    cluster: &'a Cluster<'a>,
    context: &'a Context,
    history: RefCell<Vec<Exchange>>,
    writes: RefCell<Vec<Write>>,
    keys: Cell<u64>,
    /// The highest order number and basket id that a response has shown.
    pub(super) last_order: Cell<u64>,
    last_basket: Cell<u64>,
    /// A reader of the feed has got this far.
    last_event: Cell<u64>,
    is_stopped: Cell<bool>,
}

impl<'a> Clients<'a> {
    pub(super) fn new(cluster: &'a Cluster<'a>) -> Self {
        Self {
            cluster,
            context: cluster.context,
            history: RefCell::default(),
            writes: RefCell::default(),
            keys: Cell::new(0),
            last_order: Cell::new(0),
            last_basket: Cell::new(0),
            last_event: Cell::new(0),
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

    /// Whether any frontend accepts a new trade.
    pub(super) async fn can_trade(&self) -> Result<bool> {
        let probes = FRONTENDS.map(async |frontend| {
            let write = self.new_write("/orders", json!({ "name": STOCKS[0].0, "type": "buy", "quantity": 1 }));
            anyhow::Ok(self.send(self.post(frontend, &write).timeout(PROBE_TIMEOUT)).await?.is_some())
        });
        join_all(probes).await.into_iter().try_fold(false, |any, accepted| Ok(any | accepted?))
    }

    /// Runs one client until [`Self::stop`].
    pub(super) async fn run_one(&self) -> Result<()> {
        while !self.is_stopped.get() {
            if self.context.one_in(2) {
                let write = self.choose_write();
                let node = if write.path == MANAGE && self.context.one_in(2) {
                    Node::Catalog
                } else {
                    self.context.pick(&FRONTENDS)
                };
                let data = self.send(self.post(node, &write).timeout(self.timeout())).await?;
                // A stale read is most likely right after a write.
                if let Some(name) = data.as_ref().and_then(|data| data["name"].as_str()) {
                    let path = if self.context.one_in(3) { self.order_read() } else { format!("/stocks/{name}") };
                    self.read(&path).await?;
                }
            } else {
                self.read(&self.choose_read()).await?;
            }
            sleep(self.context.millis(0..120)).await;
        }
        Ok(())
    }

    fn timeout(&self) -> Duration {
        // The long one is rare, because it takes a client away for most of a round.
        let choices = if self.context.one_in(10) { &TIMEOUTS_MS[..] } else { &TIMEOUTS_MS[..3] };
        Duration::from_millis(self.context.pick(choices))
    }

    fn new_key(&self) -> String {
        self.keys.update(|keys| keys + 1);
        format!("key-{}", self.keys.get())
    }

    fn new_write(&self, path: impl Into<String>, body: Value) -> Write {
        let write = Write { path: path.into(), key: self.new_key(), body };
        self.writes.borrow_mut().push(write.clone());
        write
    }

    /// One of the newest numbers up to `last`, or the next one.
    fn recent(&self, last: u64, count: u64) -> u64 {
        (last + 1).saturating_sub(self.context.random(0..count)).max(1)
    }

    fn line(&self, side: &str) -> Value {
        json!({ "name": self.context.pick(&STOCKS).0, "type": side, "quantity": self.context.random(1..=2) })
    }

    fn lines(&self) -> Vec<Value> {
        let mut lines: Vec<Value> = (0..self.context.random(1..=3)).map(|_| self.line("buy")).collect();
        if self.context.one_in(4) {
            lines[0]["price"] = json!(1.25);
        }
        lines
    }

    /// Leaves out the first stock, which [`Self::can_trade`] needs.
    fn stock_change(&self) -> Value {
        let context = self.context;
        let (name, listed) = context.pick(&STOCKS[1..]);
        match context.random(0..4) {
            0 => json!({ "action": "restock", "name": name, "quantity": 1 }),
            1 => json!({ "action": "set", "name": name, "open": !context.one_in(3) }),
            _ => json!({ "action": "set", "name": name, "on_hand": context.random(0..=listed), "open": true }),
        }
    }

    fn trade(&self) -> Value {
        let mut trade = self.line(self.context.pick(&["buy", "sell"]));
        trade["account"] = json!(self.context.pick(&ACCOUNTS));
        trade
    }

    fn choose_write(&self) -> Write {
        let context = self.context;
        match context.random(0..24) {
            0..7 => self.new_write("/orders", self.trade()),
            7 => {
                let mut orders: Vec<Value> = (0..context.random(2..40)).map(|_| self.trade()).collect();
                orders.iter_mut().for_each(|trade| trade["key"] = json!(self.new_key()));
                self.new_write("/orders/batch", json!({ "orders": orders }))
            }
            8..11 => {
                let mut basket = json!({ "lines": self.lines(), "account": context.pick(&ACCOUNTS) });
                if !context.one_in(4) {
                    basket["hold_seconds"] = json!(context.pick(&[1, 1, 3]));
                }
                self.new_write("/baskets", basket)
            }
            11..14 => {
                let id = self.recent(self.last_basket.get(), 5);
                self.new_write(format!("/baskets/{id}/{}", context.pick(&["confirm", "confirm", "cancel"])), json!({}))
            }
            14..16 => {
                let number = self.recent(self.last_order.get(), 4);
                self.new_write(
                    format!("/orders/{number}/returns"),
                    json!({ "quantity": 1, "restock": !context.one_in(3) }),
                )
            }
            16..18 => self.new_write(MANAGE, self.stock_change()),
            18..20 => {
                let mut change = json!({ "hold_seconds": context.pick(&[1, 3]) });
                if !context.one_in(3) {
                    change["lines"] = json!(self.lines());
                }
                self.new_write(format!("/baskets/{}/change", self.recent(self.last_basket.get(), 3)), change)
            }
            20 => self.new_write(format!("/baskets/{}/returns", self.recent(self.last_basket.get(), 5)), json!({})),
            // A retry, of a recent write or of any. There is one, from the check that the cluster has started.
            _ => {
                let writes = self.writes.borrow();
                let oldest = if context.one_in(2) { writes.len().saturating_sub(5) } else { 0 };
                context.pick(&writes[oldest..])
            }
        }
    }

    fn order_read(&self) -> String {
        let number = self.recent(self.last_order.get(), 3);
        match self.context.random(0..4) {
            0 => format!("/orders?after={}&limit=10", number - 1),
            // Old orders are in files, which may be damaged.
            1 => format!("/orders/{}", self.context.random(1..=number)),
            2 => format!("/orders/by-key/key-{}", self.recent(self.keys.get(), 5)),
            _ => format!("/orders/{number}"),
        }
    }

    fn choose_read(&self) -> String {
        match self.context.random(0..12) {
            0 => "/stocks".into(),
            1 => format!("/accounts/{}", self.context.pick(&ACCOUNTS)),
            2 => format!("/baskets/{}", self.recent(self.last_basket.get(), 3)),
            3..6 => self.order_read(),
            6 => format!("/events?after={}", self.last_event.get()),
            _ => format!("/stocks/{}", self.context.pick(&STOCKS).0),
        }
    }

    async fn read(&self, path: &str) -> Result<()> {
        let asks_catalog = path.starts_with("/stocks") && self.context.one_in(6);
        let node = if asks_catalog { Node::Catalog } else { self.context.pick(&FRONTENDS) };
        self.send(self.cluster.client.get(node.url() + path).timeout(self.timeout())).await.map(drop)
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
            data = Some(shown);
        }
        self.history.borrow_mut().push(exchange);
        Ok(data)
    }
}
