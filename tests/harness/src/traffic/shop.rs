//! Clients that compete for two scarce stocks with baskets, holds and returns. They share accounts, and race against
//! themselves and against deadlines. The oracle checks their responses. It trusts the times in the log, so the clients
//! themselves check that a long hold does not expire.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use bazaar_shop::basket::BasketState;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::sleep, try_join};

use super::{
    clients::{PAUSE, repeat},
    endpoint::{Counter, Endpoint},
};
use crate::chaos::Check;

/// Anyone can sell this stock.
const MUG: &str = "mug";
/// Only owners can sell this stock, and each account can have few units.
const TICKET: &str = "ticket";
const ACCOUNTS: [&str; 3] = ["ann", "bob", "eve"];
const PURCHASE: [(&str, i64); 3] = [(MUG, 2), (TICKET, 1), (MUG, 1)];
const SHORT_HOLD: Duration = Duration::from_secs(1);
/// Longer than any run.
const LONG_HOLD: Duration = Duration::from_secs(1_800);

/// A basket that was accepted.
#[derive(Debug, Clone)]
pub(super) struct Basket {
    key: String,
    account: &'static str,
    id: u64,
    status: BasketState,
    orders: Vec<u64>,
}

/// Lists the stocks, and creates a hold that must outlast all faults, even a clock that jumps past its deadline.
pub(super) async fn open(endpoint: &Endpoint, catalog_url: &str) -> Result<Basket> {
    let mug = json!({ "action": "list", "name": MUG, "price": 2.5, "quantity": 13, "sellers": "anyone" });
    let ticket = json!({ "action": "list", "name": TICKET, "price": 2.5, "quantity": 5, "sellers": "owners", "max_per_account": 2 });
    for (key, body) in [(MUG, mug), (TICKET, ticket)] {
        send(endpoint, &format!("{catalog_url}/admin/stocks"), Some((key, &body))).await?;
    }
    let hold = make(endpoint, "lasting hold".into(), ACCOUNTS[0], &PURCHASE, Some(LONG_HOLD)).await?;
    hold.context("the first hold was rejected")
}

/// Confirms the hold of [`open`], and reads everything, so that the history contains the final state.
pub(super) async fn close(endpoint: &Arc<Endpoint>, hold: &Basket) -> Result<()> {
    let status = hold.confirm(endpoint, 1).await?.status;
    ensure!(
        status == BasketState::Confirmed,
        Check::Responses.failed(format!("a hold of {LONG_HOLD:?} is already {status:?}"))
    );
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

/// Buys immediately, or creates a hold and ends it twice concurrently.
async fn buy_quickly(endpoint: Arc<Endpoint>, number: u64) -> Result<()> {
    let endpoint = &*endpoint;
    let key = format!("{}/quick/{number}", endpoint.recorder.name());
    let hold = (!number.is_multiple_of(4)).then_some(LONG_HOLD);
    let Some(basket) = make(endpoint, key, account(number), &PURCHASE, hold).await? else { return Ok(()) };
    let basket = match number % 4 {
        0 => basket,
        1 => try_join!(basket.confirm(endpoint, 1), basket.cancel(endpoint))?.0,
        2 => try_join!(basket.cancel(endpoint), basket.confirm(endpoint, 1))?.1,
        _ => try_join!(basket.confirm(endpoint, 1), basket.confirm(endpoint, 2))?.0,
    };
    ensure!(
        basket.status != BasketState::Expired,
        Check::Responses.failed(format!("a hold of {LONG_HOLD:?} has expired: {basket:?}"))
    );
    basket.give_back(endpoint).await
}

/// Confirms a hold close to its deadline, or after it has expired.
async fn buy_slowly(endpoint: Arc<Endpoint>, number: u64) -> Result<()> {
    let key = format!("{}/slow/{number}", endpoint.recorder.name());
    let Some(basket) = make(&endpoint, key, account(number), &PURCHASE, Some(SHORT_HOLD)).await? else { return Ok(()) };
    sleep(SHORT_HOLD - Duration::from_millis(number % 7 * 5)).await;
    while number.is_multiple_of(2) && basket.read(&endpoint).await?.status == BasketState::Held {
        sleep(PAUSE).await;
    }
    let basket = basket.confirm(&endpoint, 1).await?;
    if basket.status == BasketState::Expired {
        endpoint.add(Counter::Expiries);
    }
    basket.give_back(&endpoint).await
}

/// Reads an account, each stock through the cache, and both stocks together.
async fn browse(endpoint: Arc<Endpoint>, number: u64) -> Result<()> {
    let account = format!("/accounts/{}", account(number));
    for path in [account, format!("/stocks/{MUG}"), format!("/stocks/{TICKET}"), "/stocks".into()] {
        send(&endpoint, &endpoint.recorder.url(&path), None).await?;
    }
    Ok(())
}

fn line((name, units): &(&str, i64)) -> Value {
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
    let mut body = json!({ "account": account, "lines": lines.iter().map(line).collect::<Vec<_>>() });
    if let Some(hold) = hold {
        body["hold_seconds"] = hold.as_secs().into();
    }
    let response = send(endpoint, &endpoint.recorder.url("/baskets"), Some((&key, &body))).await?;
    let Some(id) = response["data"]["id"].as_u64() else { return Ok(None) };
    Basket { key, account, id, status: BasketState::Held, orders: Vec::new() }.updated_by(&response).map(Some)
}

impl Basket {
    /// Each attempt has its own key.
    async fn confirm(&self, endpoint: &Endpoint, attempt: u64) -> Result<Self> {
        self.send(endpoint, "/confirm", Some(format!("{}/confirm/{attempt}", self.key))).await
    }

    async fn cancel(&self, endpoint: &Endpoint) -> Result<Self> {
        self.send(endpoint, "/cancel", Some(format!("{}/cancel", self.key))).await
    }

    async fn read(&self, endpoint: &Endpoint) -> Result<Self> {
        self.send(endpoint, "", None).await
    }

    async fn send(&self, endpoint: &Endpoint, path: &str, key: Option<String>) -> Result<Self> {
        let url = endpoint.recorder.url(&format!("/baskets/{}{path}", self.id));
        let mut response = send(endpoint, &url, key.as_deref().map(|key| (key, &Value::Null))).await?;
        // Another request ended the hold.
        if response["data"].is_null() {
            response = send(endpoint, &endpoint.recorder.url(&format!("/baskets/{}", self.id)), None).await?;
        }
        self.clone().updated_by(&response)
    }

    fn updated_by(self, response: &Value) -> Result<Self> {
        let data = &response["data"];
        Ok(Self {
            status: Deserialize::deserialize(&data["state"])?,
            orders: Vec::deserialize(&data["orders"])?,
            ..self
        })
    }

    /// Returns a [`PURCHASE`], and tries to return more: three returns compete for the two mugs of the first line, and
    /// a return competes with a sale for the ticket.
    async fn give_back(&self, endpoint: &Endpoint) -> Result<()> {
        if self.status != BasketState::Confirmed {
            return Ok(());
        }
        let sell = |stock: &str, lines| make(endpoint, format!("{}/{stock}", self.key), self.account, lines, None);
        self.return_one(endpoint, 0, 1).await?;
        try_join!(self.return_one(endpoint, 0, 2), self.return_one(endpoint, 0, 3))?;
        try_join!(sell(TICKET, &[(TICKET, -1)]), self.return_one(endpoint, 1, 1))?;
        sell(MUG, &[(MUG, -1)]).await.map(drop)
    }

    async fn return_one(&self, endpoint: &Endpoint, index: usize, attempt: u64) -> Result<()> {
        let key = format!("{}/return/{index}/{attempt}", self.key);
        let url = endpoint.recorder.url(&format!("/orders/{}/returns", self.orders[index]));
        let response = send(endpoint, &url, Some((&key, &json!({ "quantity": 1 })))).await?;
        if response["error"].is_null() {
            endpoint.add(Counter::Returns);
        }
        Ok(())
    }
}

/// Sends a request until it gets a success or a rejection, and returns its body. `post` has the key and the body.
async fn send(endpoint: &Endpoint, url: &str, post: Option<(&str, &Value)>) -> Result<Value> {
    loop {
        let result = endpoint.recorder.exchange(url, post).await;
        if let Some(body) = endpoint.record_result(Counter::ShopRequests, result)? {
            return Ok(body);
        }
        sleep(PAUSE).await;
    }
}
