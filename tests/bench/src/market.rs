//! Lookups and trades, and the long run that adds baskets and holds to them.

use std::{cell::RefCell, fmt::Write as _, time::Instant};

use anyhow::{Result, ensure};
use hdrhistogram::Histogram;
use rand::{distr::weighted::WeightedIndex, prelude::Distribution, random_range};
use serde_json::Value;
use uuid::Uuid;

use crate::{
    bazaar::{
        Bazaar,
        client::{Client, Limit, Server, drive},
    },
    measure::{load_result::LoadResult, machine, repeat::repeat},
    plan::{BASKET_LINES, MARKET_STOCKS, Market, ZIPF_EXPONENT},
    report::{
        document::{Document, Figure},
        point::Point,
    },
    shop::{finish_basket, start_basket},
};

const BATCH_TRADES: u64 = 8_000;
const SOAK_CLIENTS: u64 = 64;
const SOAK_MARKET: Market = Market { stocks: MARKET_STOCKS, trades_percent: 33, is_skewed: false };
/// Long enough that no confirmation comes too late.
const SOAK_HOLD_S: u64 = 30;
/// With less free space, a soak ends early.
const FREE_BYTES_MIN: u64 = 2 << 30;

/// Chooses stocks and sends requests.
struct Customer {
    market: Market,
    /// `None` if all stocks are equally popular.
    popularity: Option<WeightedIndex<f64>>,
    /// The latencies of all lookups so far. Among the trades, a slower lookup would go unnoticed.
    lookups_us: RefCell<Histogram<u64>>,
}

impl Customer {
    fn new(market: Market) -> Result<Self> {
        let weights = (1..=market.stocks).map(|rank| (rank as f64).powf(-ZIPF_EXPONENT));
        let popularity = if market.is_skewed { Some(WeightedIndex::new(weights)?) } else { None };
        Ok(Self { market, popularity, lookups_us: RefCell::new(Histogram::new(3)?) })
    }

    fn stock(&self) -> usize {
        match &self.popularity {
            Some(popularity) => popularity.sample(&mut rand::rng()),
            None => random_range(0..self.market.stocks),
        }
    }

    async fn look_up_or_trade(&self, client: &mut Client) -> Result<()> {
        let stock = self.stock();
        if random_range(0..100) < self.market.trades_percent {
            client.post("/orders", &format!(r#"{{"name":"S{stock}","type":"buy","quantity":1}}"#)).await?;
        } else {
            let sent = Instant::now();
            client.get(&format!("/stocks/S{stock}")).await?;
            self.lookups_us.borrow_mut().record(u64::try_from(sent.elapsed().as_micros())?)?;
        }
        Ok(())
    }
}

pub async fn load(server: &impl Server, clients: u64, market: Market, duration_s: u64) -> Result<LoadResult> {
    let customer = Customer::new(market)?;
    let step = async |client: &mut Client| customer.look_up_or_trade(client).await;
    let result = drive(server, clients, Limit::Seconds(duration_s), step).await?;
    let lookups = customer.lookups_us.into_inner();
    let lookups_us = (!lookups.is_empty()).then(|| (lookups.value_at_quantile(0.5), lookups.value_at_quantile(0.99)));
    Ok(LoadResult { lookups_us, ..result })
}

/// Sends large batches of trades. Each trade counts as an operation.
pub async fn batches(bazaar: &Bazaar, clients: u64, duration_s: u64) -> Result<LoadResult> {
    let step = async |client: &mut Client| {
        let trade = |_| {
            let (key, stock) = (Uuid::new_v4(), random_range(0..MARKET_STOCKS));
            format!(r#"{{"key":"{key}","name":"S{stock}","type":"buy","quantity":1}}"#)
        };
        let trades: Vec<String> = (0..BATCH_TRADES).map(trade).collect();
        client.post("/orders/batch", &format!(r#"{{"orders":[{}]}}"#, trades.join(","))).await.map(drop)
    };
    let before = bazaar.status().await?.orders;
    let result = drive(bazaar, clients, Limit::Seconds(duration_s), step).await?;
    let operations = result.operations * BATCH_TRADES;
    ensure!(bazaar.status().await?.orders - before == operations, "the cluster has rejected trades");
    Ok(LoadResult { operations, rate_per_s: result.rate_per_s * BATCH_TRADES as f64, ..result })
}

/// A row for each minute shows whether the service becomes slower or larger.
pub async fn soak(minutes: u64, document: &mut Document) -> Result<()> {
    let bazaar = Bazaar::start(MARKET_STOCKS).await?;
    let customer = Customer::new(SOAK_MARKET)?;
    let step = async |client: &mut Client| match random_range(0..100) {
        0 => basket(client, false).await,
        1 => basket(client, true).await,
        _ => customer.look_up_or_trade(client).await,
    };
    let first = bazaar.status().await?;
    for minute in 1..=minutes {
        let groups = bazaar.groups().await?;
        let limit = Limit::Seconds(document.timing.duration_s);
        let run = repeat(&groups, drive(&bazaar, SOAK_CLIENTS, limit, step)).await?;
        document.add(Point::new(format!("minute-{minute}"), SOAK_CLIENTS, vec![run]).with_memory(&groups)?);
        let free = machine::free_bytes()?;
        ensure!(free > FREE_BYTES_MIN, "stopped after {minute} minutes: the disk has only {} MiB left", free >> 20);
    }
    let last = bazaar.status().await?;
    let elections = Figure::new("elections", (last.term - first.term) as f64).at_most(0.0);
    document.figures.insert("soak".into(), vec![Figure::new("orders", last.orders as f64), elections]);
    bazaar.check_consistency().await
}

/// Buys a basket, or holds one. Half of the holds are confirmed, a quarter cancelled, and a quarter left to expire.
async fn basket(client: &mut Client, is_hold: bool) -> Result<()> {
    let mut body = start_basket(true);
    if is_hold {
        write!(body, r#""hold_seconds":{SOAK_HOLD_S},"#)?;
    }
    finish_basket(&mut body, BASKET_LINES)?;
    let response = client.post("/baskets", &body).await?;
    if is_hold && let Some(end) = ["confirm", "confirm", "cancel"].get(random_range(0..4)) {
        let id = serde_json::from_slice::<Value>(response)?["data"]["id"].take();
        client.post(&format!("/baskets/{id}/{end}"), "").await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_skew_a_hundredth_of_the_stocks_gets_half_of_the_requests() {
        let percent = |is_skewed| {
            let customer = Customer::new(Market { is_skewed, ..SOAK_MARKET }).unwrap();
            (0..100_000).filter(|_| customer.stock() < MARKET_STOCKS / 100).count() / 1_000
        };
        assert!((50..56).contains(&percent(true)) && percent(false) < 2);
    }
}
