//! Clients that compete for two scarce stocks with baskets, holds and returns. They share accounts, and race against
//! themselves and against deadlines. The linearizability check judges their responses.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use bazaar_linear::shop::{Line, Record, Request, Response, Rules, Status, Units};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::sleep, try_join};

use super::{
    clients::{PAUSE, repeat},
    endpoint::{Counter, Endpoint},
    history::Violation,
    recorder::micros,
};

/// Anyone can sell this stock.
const MUG: &str = "mug";
/// Only owners can sell this stock, and each account can have few units.
const TICKET: &str = "ticket";
const STOCKS: [(&str, i64, Rules); 2] = [
    (MUG, 13, Rules { only_owners_sell: false, max_per_account: None }),
    (TICKET, 5, Rules { only_owners_sell: true, max_per_account: Some(2) }),
];
const ACCOUNTS: [&str; 3] = ["ann", "bob", "eve"];
const PURCHASE: [(&str, i64); 3] = [(MUG, 2), (TICKET, 1), (MUG, 1)];
const SHORT_HOLD: Duration = Duration::from_secs(1);
/// Longer than any run.
const LONG_HOLD: Duration = Duration::from_secs(1_800);

#[derive(Debug, Default)]
pub(super) struct ShopLog {
    pub(super) records: Mutex<Vec<Record>>,
    /// The known fields of each acknowledged order, by number.
    orders: Mutex<BTreeMap<u64, Value>>,
}

impl ShopLog {
    fn acknowledge(&self, number: u64, order: Value) -> Result<()> {
        match self.orders.lock().insert(number, order.clone()) {
            Some(first) if first != order => bail!(Violation(format!("order {number} is both {first} and {order}"))),
            _ => Ok(()),
        }
    }

    /// Checks that the two stocks have the acknowledged orders, and no others.
    pub(super) fn check_orders(&self, stored: &[Value]) -> Result<()> {
        let mut missing = self.orders.lock().clone();
        for order in stored.iter().filter(|order| order["name"] == MUG || order["name"] == TICKET) {
            let known = missing.remove(&u64::deserialize(&order["number"])?);
            let Some(Value::Object(known)) = known else { bail!("no response named the order {order}") };
            ensure!(known.iter().all(|(field, value)| order[field] == *value), "{order} was acknowledged as {known:?}");
        }
        ensure!(missing.is_empty(), "acknowledged orders are missing: {missing:?}");
        Ok(())
    }
}

/// A basket that was accepted.
#[derive(Debug, Clone)]
pub(super) struct Basket {
    key: String,
    account: &'static str,
    lines: Vec<Line>,
    id: u64,
    status: Status,
    orders: Vec<u64>,
}

/// Lists the stocks, and makes a hold that must outlast all faults, even a clock that jumps past its deadline.
pub(super) async fn open(endpoint: &Endpoint, catalog_url: &str) -> Result<Basket> {
    for (name, quantity, rules) in STOCKS {
        let sellers = if rules.only_owners_sell { "owners" } else { "anyone" };
        let mut body =
            json!({ "action": "list", "name": name, "price": 2.5, "quantity": quantity, "sellers": sellers });
        if let Some(max) = rules.max_per_account {
            body["max_per_account"] = max.into();
        }
        let request = Request::List { stock: name.into(), quantity, rules };
        send(endpoint, request, &format!("{catalog_url}/admin/stocks"), Some((name, &body))).await?;
    }
    let hold = make(endpoint, "lasting hold".into(), ACCOUNTS[0], &PURCHASE, Some(LONG_HOLD)).await?;
    hold.context("the first hold was rejected")
}

/// Confirms the hold of [`open`], and reads everything, so that the history contains the final state.
pub(super) async fn close(endpoint: &Arc<Endpoint>, hold: &Basket) -> Result<()> {
    let status = hold.confirm(endpoint, 1).await?.status;
    ensure!(status == Status::Confirmed, Violation(format!("a hold of {LONG_HOLD:?} is already {status:?}")));
    for number in 0..ACCOUNTS.len() as u64 {
        browse(Arc::clone(endpoint), number).await?;
    }
    Ok(())
}

pub(super) fn spawn(endpoint: &Arc<Endpoint>, clients: &mut JoinSet<()>) {
    clients.spawn(repeat(Arc::clone(endpoint), 0, 2 * PAUSE, buy_quickly));
    clients.spawn(repeat(Arc::clone(endpoint), 0, PAUSE, buy_slowly));
    clients.spawn(repeat(Arc::clone(endpoint), 0, PAUSE, browse));
}

fn account(number: u64) -> &'static str {
    ACCOUNTS[number as usize % ACCOUNTS.len()]
}

/// Buys at once, or makes a hold and ends it twice at the same time.
async fn buy_quickly(endpoint: Arc<Endpoint>, number: u64) -> Result<()> {
    let endpoint = &*endpoint;
    let key = format!("{}/quick/{number}", endpoint.recorder.name());
    let hold = (!number.is_multiple_of(4)).then_some(LONG_HOLD);
    let Some(basket) = make(endpoint, key, account(number), &PURCHASE, hold).await? else { return Ok(()) };
    let basket = match number % 4 {
        0 => basket,
        1 => try_join!(basket.confirm(endpoint, 1), basket.cancel(endpoint))?.0,
        2 => try_join!(basket.cancel(endpoint), basket.confirm(endpoint, 1))?.1,
        _ => {
            let (first, second) = try_join!(basket.confirm(endpoint, 1), basket.confirm(endpoint, 2))?;
            ensure!(first.orders == second.orders, Violation(format!("confirmed as {first:?} and as {second:?}")));
            first
        }
    };
    ensure!(basket.status != Status::Expired, Violation(format!("a hold of {LONG_HOLD:?} has expired: {basket:?}")));
    basket.give_back(endpoint).await
}

/// Confirms a hold close to its deadline, or after it has expired.
async fn buy_slowly(endpoint: Arc<Endpoint>, number: u64) -> Result<()> {
    let key = format!("{}/slow/{number}", endpoint.recorder.name());
    let Some(basket) = make(&endpoint, key, account(number), &PURCHASE, Some(SHORT_HOLD)).await? else { return Ok(()) };
    sleep(SHORT_HOLD - Duration::from_millis(number % 7 * 5)).await;
    while number.is_multiple_of(2) && basket.read(&endpoint).await?.status == Status::Held {
        sleep(PAUSE).await;
    }
    let basket = basket.confirm(&endpoint, 1).await?;
    if basket.status == Status::Expired {
        endpoint.add(Counter::Expiries);
    }
    basket.give_back(&endpoint).await
}

/// Reads an account, each stock through the cache, and both stocks together.
async fn browse(endpoint: Arc<Endpoint>, number: u64) -> Result<()> {
    let reads = [
        (Request::ReadAccount(account(number).into()), format!("/accounts/{}", account(number))),
        (Request::ReadStocks(vec![MUG.into()]), format!("/stocks/{MUG}")),
        (Request::ReadStocks(vec![TICKET.into()]), format!("/stocks/{TICKET}")),
        (Request::ReadStocks(vec![MUG.into(), TICKET.into()]), "/stocks".into()),
    ];
    for (request, path) in reads {
        send(&endpoint, request, &endpoint.recorder.url(&path), None).await?;
    }
    Ok(())
}

fn line((name, units): &Line) -> Value {
    json!({ "name": name, "type": if *units > 0 { "buy" } else { "sell" }, "quantity": units.abs() })
}

/// Returns `None` if the basket is rejected.
async fn make(
    endpoint: &Endpoint,
    key: String,
    account: &'static str,
    lines: &[(&str, i64)],
    hold: Option<Duration>,
) -> Result<Option<Basket>> {
    let lines: Vec<Line> = lines.iter().map(|(name, units)| ((*name).to_owned(), *units)).collect();
    let mut body = json!({ "account": account, "lines": lines.iter().map(line).collect::<Vec<_>>() });
    if let Some(hold) = hold {
        body["hold_seconds"] = hold.as_secs().into();
    }
    let request =
        Request::Basket { key: key.clone(), account: account.into(), lines: lines.clone(), hold: hold.is_some() };
    let (response, data) = send(endpoint, request, &endpoint.recorder.url("/baskets"), Some((&key, &body))).await?;
    let Response::Basket(status) = response else { return Ok(None) };
    let basket = Basket { key, account, lines, id: u64::deserialize(&data["id"])?, status, orders: Vec::new() };
    basket.with_orders(endpoint, &data).map(Some)
}

impl Basket {
    /// Each attempt has a key of its own.
    async fn confirm(&self, endpoint: &Endpoint, attempt: u64) -> Result<Self> {
        self.send(endpoint, Request::Confirm, "/confirm", Some(format!("{}/confirm/{attempt}", self.key))).await
    }

    async fn cancel(&self, endpoint: &Endpoint) -> Result<Self> {
        self.send(endpoint, Request::Cancel, "/cancel", Some(format!("{}/cancel", self.key))).await
    }

    async fn read(&self, endpoint: &Endpoint) -> Result<Self> {
        self.send(endpoint, Request::ReadBasket, "", None).await
    }

    async fn send(
        &self,
        endpoint: &Endpoint,
        request: fn(String) -> Request,
        path: &str,
        key: Option<String>,
    ) -> Result<Self> {
        let url = endpoint.recorder.url(&format!("/baskets/{}{path}", self.id));
        match send(endpoint, request(self.key.clone()), &url, key.as_deref().map(|key| (key, &Value::Null))).await? {
            (Response::Basket(status), data) => Self { status, ..self.clone() }.with_orders(endpoint, &data),
            (response, _) => bail!("{url}: unexpected response {response:?}"),
        }
    }

    /// Records the orders that a response names.
    fn with_orders(self, endpoint: &Endpoint, data: &Value) -> Result<Self> {
        if data["state"] != "confirmed" {
            return Ok(self);
        }
        let orders = Vec::<u64>::deserialize(&data["orders"])?;
        let is_whole = orders.len() == self.lines.len() && orders.is_sorted_by(|first, next| first + 1 == *next);
        ensure!(is_whole, Violation(format!("expected consecutive orders, one for each line: {data}")));
        for (number, mut order) in orders.iter().zip(self.lines.iter().map(line)) {
            (order["key"], order["account"], order["basket"]) = (json!(self.key), json!(self.account), json!(self.id));
            endpoint.shared.shop.acknowledge(*number, order)?;
        }
        Ok(Self { orders, ..self })
    }

    /// Gives a [`PURCHASE`] back, and tries to give more: three returns compete for the two mugs of the first line, and a
    /// return competes with a sale for the ticket.
    async fn give_back(&self, endpoint: &Endpoint) -> Result<()> {
        if self.status != Status::Confirmed {
            return Ok(());
        }
        let sell = |stock: &str, lines| make(endpoint, format!("{}/{stock}", self.key), self.account, lines, None);
        self.return_one(endpoint, 0, 1).await?;
        try_join!(self.return_one(endpoint, 0, 2), self.return_one(endpoint, 0, 3))?;
        try_join!(sell(TICKET, &[(TICKET, -1)]), self.return_one(endpoint, 1, 1))?;
        sell(MUG, &[(MUG, -1)]).await.map(drop)
    }

    async fn return_one(&self, endpoint: &Endpoint, index: usize, attempt: u64) -> Result<()> {
        let bought = self.orders[index];
        let key = format!("{}/return/{index}/{attempt}", self.key);
        let request = Request::Return { basket: self.key.clone(), line: index, quantity: 1 };
        let url = endpoint.recorder.url(&format!("/orders/{bought}/returns"));
        if let (Response::Done, data) = send(endpoint, request, &url, Some((&key, &json!({ "quantity": 1 })))).await? {
            let mut order = line(&(self.lines[index].0.clone(), -1));
            (order["key"], order["account"], order["returns"]) = (json!(key), json!(self.account), json!(bought));
            endpoint.shared.shop.acknowledge(u64::deserialize(&data["number"])?, order)?;
            endpoint.add(Counter::Returns);
        }
        Ok(())
    }
}

/// Sends a request until it gets a final response, and records both. `post` has the key and the body. Also returns the
/// `data` of the response.
async fn send(
    endpoint: &Endpoint,
    request: Request,
    url: &str,
    post: Option<(&str, &Value)>,
) -> Result<(Response, Value)> {
    let recorder = &endpoint.recorder;
    let records = &endpoint.shared.shop.records;
    let mut operation = recorder.begin(url);
    let index = {
        let mut records = records.lock();
        records.push(Record { call_us: micros(operation.began), request: request.clone(), response: None });
        records.len() - 1
    };
    loop {
        let result = recorder.exchange(&operation, url, post).await;
        if let Some(mut body) = endpoint.record_result(Counter::ShopRequests, result)? {
            let response = interpret(&request, &body).with_context(|| format!("{url}: unexpected response {body}"))?;
            let call_us = micros(operation.began);
            let return_us = micros(recorder.history().now());
            records.lock()[index] = Record { call_us, request, response: Some((return_us, response.clone())) };
            return Ok((response, body["data"].take()));
        }
        sleep(PAUSE).await;
        // A failed read has no effect, and must not excuse an old value in the next response.
        if post.is_none() {
            operation = recorder.begin(url);
        }
    }
}

fn interpret(request: &Request, body: &Value) -> Option<Response> {
    let data = &body["data"];
    let error = &body["error"];
    Some(match (request, error["kind"].as_str()) {
        (_, Some("hold_expired")) => Response::Basket(Status::Expired),
        (Request::Confirm(_), Some("basket_cancelled")) => Response::Basket(Status::Cancelled),
        (Request::Cancel(_), Some("basket_confirmed")) => Response::Basket(Status::Confirmed),
        (Request::Return { .. }, Some("return_limit" | "insufficient_position")) => Response::Rejected(vec![0]),
        (Request::Basket { .. }, Some("basket_rejected")) => {
            let indexes = error["lines"].as_array()?.iter().map(|line| usize::deserialize(&line["index"]).ok());
            Response::Rejected(indexes.collect::<Option<_>>()?)
        }
        (_, Some(_)) => return None,
        (Request::List { .. } | Request::Return { .. }, None) => Response::Done,
        (Request::ReadStocks(names), None) => {
            let stocks = data.as_array().map_or(std::slice::from_ref(data), Vec::as_slice);
            let read = |name: &String| {
                let stock = stocks.iter().find(|stock| stock["name"] == *name)?;
                Some((Units::deserialize(stock).ok()?, stock["version"].as_u64()?))
            };
            Response::Stocks(names.iter().map(read).collect::<Option<_>>()?)
        }
        (Request::ReadAccount(_), None) => {
            let read =
                |position: &Value| Some((position["name"].as_str()?.to_owned(), Units::deserialize(position).ok()?));
            Response::Positions(data["positions"].as_array()?.iter().map(read).collect::<Option<_>>()?)
        }
        (_, None) => Response::Basket(Status::deserialize(&data["state"]).ok()?),
    })
}
