//! Clients that put keys or trade. Each waits for its response before it sends again.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use futures::future::try_join_all;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    grpc::Connection,
    kv::{self, Swap},
};
use crate::measure::load_result::LoadResult;

/// More clients share these connections.
const CONNECTIONS_MAX: u64 = 8;
/// As many stocks as the measured service has.
const STOCKS: usize = 10;
/// About the size of an order as JSON, with its key and the state of its stock.
const VALUE_BYTES: usize = 150;
/// The quantity that a stock starts with: enough for any measurement.
const LISTED: u64 = 1_000_000_000_000;
/// Longer latencies count as this one.
const LATENCY_MICROS_MAX: u64 = 600_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Put a new key.
    Put,
    /// Buy one piece: write the stock and the order in one transaction, unless another client has changed the stock.
    Trade,
}

/// The latest known state of a stock. All clients share it, which avoids conflicts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stock {
    revision: i64,
    quantity: u64,
}

#[derive(Debug)]
struct Shared {
    kind: Kind,
    /// Makes the keys of this run unique.
    run: u32,
    stocks: Vec<Mutex<Stock>>,
    tally: Mutex<Tally>,
}

#[derive(Debug)]
struct Tally {
    latencies: Histogram<u64>,
    /// Successful trades, including those that ended after the deadline.
    traded: u64,
    conflicts: u64,
}

/// Runs the load, then checks that the stocks lost as many pieces as were sold.
pub async fn run(authority: &str, kind: Kind, clients: u64, duration: Duration) -> Result<LoadResult> {
    let open = (0..clients.min(CONNECTIONS_MAX)).map(|_| Connection::open(authority));
    let connections: Vec<Arc<Connection>> = try_join_all(open).await?.into_iter().map(Arc::new).collect();
    let first = Arc::clone(connections.first().context("expected at least one client")?);
    let listed = read_stocks(&first).await?;
    let latencies = Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, 3)?;
    let tally = Mutex::new(Tally { latencies, traded: 0, conflicts: 0 });
    let stocks = listed.iter().copied().map(Mutex::new).collect();
    let shared = Arc::new(Shared { kind, run: std::process::id(), stocks, tally });
    let end = Instant::now() + duration;
    let loops = connections.into_iter().cycle().zip(0..clients).map(|(connection, client)| {
        let one = run_client(connection, Arc::clone(&shared), client, end);
        async { tokio::spawn(one).await? }
    });
    try_join_all(loops).await?;
    let left = read_stocks(&first).await?;
    let tally = shared.tally.lock();
    let lost = total(&listed).checked_sub(total(&left)).context("the stocks have more pieces than before")?;
    ensure!(lost == tally.traded, "the stocks lost {lost} pieces, but {} were sold", tally.traded);
    Ok(load_result(kind, &tally, duration))
}

fn load_result(kind: Kind, tally: &Tally, duration: Duration) -> LoadResult {
    LoadResult {
        conflicts_per_operation: match kind {
            Kind::Trade => Some(tally.conflicts as f64 / tally.traded.max(1) as f64),
            Kind::Put => None,
        },
        ..LoadResult::new(&tally.latencies, duration)
    }
}

/// Runs one client. It waits for its last operation, so that stocks and trades can be compared afterwards.
async fn run_client(connection: Arc<Connection>, shared: Arc<Shared>, client: u64, end: Instant) -> Result<()> {
    let mut made = 0;
    loop {
        let sent = Instant::now();
        if sent >= end {
            return Ok(());
        }
        let key = format!("orders/{:08x}-{client:04x}-{made:012x}", shared.run);
        let stock = usize::try_from(client + made)? % STOCKS;
        made += 1;
        let conflicts = match shared.kind {
            Kind::Put => kv::put(&connection, &key, &padded(made)).await.map(|()| 0)?,
            Kind::Trade => trade(&connection, &shared, stock, &key).await?,
        };
        let now = Instant::now();
        let mut tally = shared.tally.lock();
        tally.traded += u64::from(shared.kind == Kind::Trade);
        tally.conflicts += conflicts;
        if now < end {
            tally.latencies.saturating_record(u64::try_from((now - sent).as_micros()).unwrap_or(u64::MAX));
        }
    }
}

/// Buys one piece and retries after conflicts; returns the number of conflicts.
async fn trade(connection: &Connection, shared: &Shared, number: usize, key: &str) -> Result<u64> {
    let mut conflicts = 0;
    let stock_key = stock_key(number);
    loop {
        let stock = *shared.stocks[number].lock();
        let quantity = stock.quantity.checked_sub(1).context("a stock is sold out")?;
        let order = padded(quantity);
        match kv::swap(connection, stock.revision, (&stock_key, &padded(quantity)), (key, &order)).await? {
            Swap::Done { revision } => {
                update(&shared.stocks[number], Stock { revision, quantity });
                return Ok(conflicts);
            }
            Swap::Lost(now) => {
                update(&shared.stocks[number], Stock { revision: now.mod_revision, quantity: unpadded(&now.value)? });
                conflicts += 1;
            }
        }
    }
}

/// Responses can arrive out of order, so keep only newer states.
fn update(known: &Mutex<Stock>, seen: Stock) {
    let mut known = known.lock();
    if seen.revision > known.revision {
        *known = seen;
    }
}

/// Reads all stocks, and creates those that do not exist.
async fn read_stocks(connection: &Connection) -> Result<Vec<Stock>> {
    let mut stocks = Vec::new();
    for number in 0..STOCKS {
        let key = stock_key(number);
        if kv::get(connection, &key).await?.is_none() {
            kv::put(connection, &key, &padded(LISTED)).await?;
        }
        let entry = kv::get(connection, &key).await?.context("a stock that was just created does not exist")?;
        stocks.push(Stock { revision: entry.mod_revision, quantity: unpadded(&entry.value)? });
    }
    Ok(stocks)
}

fn total(stocks: &[Stock]) -> u64 {
    stocks.iter().map(|stock| stock.quantity).sum()
}

fn stock_key(number: usize) -> String {
    format!("stocks/S{number}")
}

fn padded(number: u64) -> Vec<u8> {
    format!("{number:0VALUE_BYTES$}").into_bytes()
}

fn unpadded(value: &[u8]) -> Result<u64> {
    let text = std::str::from_utf8(value)?.trim_start_matches('0');
    Ok(if text.is_empty() { 0 } else { text.parse()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padded_quantities_have_one_length_and_keep_their_value() {
        for number in [0, 1, 100, LISTED, u64::MAX] {
            let value = padded(number);
            assert_eq!((value.len(), unpadded(&value).unwrap()), (VALUE_BYTES, number));
        }
        assert!(unpadded(b"00x").is_err());
    }

    #[test]
    fn an_older_state_does_not_replace_a_newer_one() {
        let known = Mutex::new(Stock { revision: 5, quantity: 50 });
        update(&known, Stock { revision: 4, quantity: 51 });
        assert_eq!(known.lock().quantity, 50);
        update(&known, Stock { revision: 6, quantity: 49 });
        assert_eq!(known.lock().quantity, 49);
    }
}
