//! The clients, each of which repeats one kind of request.

use std::{
    future::Future,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use anyhow::Result;
use tokio::task::JoinSet;

use super::endpoint::{Counter, Endpoint};
use crate::{
    cluster::LISTED_QUANTITY,
    traffic::recorder::{Failure, Order},
};

/// Clients per frontend that trade single stocks. Of the other kinds there is one, unless noted below.
pub(super) const TRADERS: u64 = 2;
/// Each is looked up by its own client: a client that waits for a missing catalog would not test the cache.
const STOCKS: [&str; 5] = ["S0", "S1", "S2", "S3", "S4"];
/// The order in which a client trades stocks. Some are traded rarely, so that caches can keep them. The length is odd, so
/// that each stock is bought and sold in turn.
const ROUND: [&str; 9] = ["S0", "S1", "S0", "S2", "S0", "S1", "S3", "S0", "S4"];
/// Two stocks that are only traded together, in one batch.
const PAIR: [&str; 2] = ["S8", "S9"];
/// Clients buy most of this stock and sell it again, so that purchases are often rejected.
const SCARCE: &str = "S5";
const SCARCE_QUANTITY: u64 = LISTED_QUANTITY * 3 / 5;
/// Clients per frontend that trade the scarce stock.
const SCARCE_TRADERS: u64 = 2;
/// Pauses between requests. They are needed because all processes share a few CPU cores.
const TRADE_PAUSE: Duration = Duration::from_millis(4);
const LOOKUP_PAUSE: Duration = Duration::from_millis(4);
pub(super) const PAUSE: Duration = Duration::from_millis(25);
/// One in this many trades is resent.
const RESEND_EVERY: u64 = 7;
/// Distance between the first numbers of two clients, so that their keys differ.
const NUMBERS_PER_CLIENT: u64 = 1_000_000;

/// Starts the clients that trade and read orders at a frontend.
pub(super) fn spawn_traders(endpoint: &Arc<Endpoint>, clients: &mut JoinSet<()>) {
    for client in 0..TRADERS {
        clients.spawn(repeat(Arc::clone(endpoint), client * NUMBERS_PER_CLIENT, TRADE_PAUSE, trade));
    }
    for client in 0..SCARCE_TRADERS {
        clients.spawn(repeat(Arc::clone(endpoint), client * NUMBERS_PER_CLIENT, PAUSE, trade_scarce));
    }
    clients.spawn(repeat(Arc::clone(endpoint), 0, PAUSE, trade_pair));
    clients.spawn(repeat(Arc::clone(endpoint), 0, PAUSE, resend));
    clients.spawn(repeat(Arc::clone(endpoint), 0, PAUSE, page));
    clients.spawn(repeat(Arc::clone(endpoint), 0, PAUSE, read_order));
}

/// Starts the clients that look up and list stocks.
pub(super) fn spawn_readers(endpoint: &Arc<Endpoint>, clients: &mut JoinSet<()>) {
    for stock in STOCKS {
        clients.spawn(repeat(Arc::clone(endpoint), 0, LOOKUP_PAUSE, move |endpoint, _| look_up(endpoint, stock)));
    }
    clients.spawn(repeat(Arc::clone(endpoint), 0, PAUSE, list));
}

/// Repeats an action with increasing numbers until the traffic stops or the action fails.
pub(super) async fn repeat<F: Future<Output = Result<()>>>(
    endpoint: Arc<Endpoint>,
    first: u64,
    pause: Duration,
    action: impl Fn(Arc<Endpoint>, u64) -> F,
) {
    for number in first.. {
        if endpoint.shared.stopped.load(Ordering::Relaxed) {
            break;
        }
        if let Err(error) = action(Arc::clone(&endpoint), number).await {
            endpoint.shared.errors.add(error);
            break;
        }
        tokio::time::sleep(pause * endpoint.shared.pause_factor.load(Ordering::Relaxed)).await;
    }
}

/// Sends a trade until it is accepted or rejected; returns whether it was accepted.
async fn send_until_resolved(endpoint: &Endpoint, orders: &[Order]) -> Result<bool> {
    let sent = Instant::now();
    loop {
        match endpoint.recorder.trade(orders).await {
            Err(error) if error.kind == Failure::Rejected && orders[0].stock == SCARCE => {
                endpoint.add(Counter::Rejections);
                return Ok(false);
            }
            response => {
                if endpoint.record_result(Counter::Trades, response)?.is_some() {
                    endpoint.note_trade(sent);
                    return Ok(true);
                }
            }
        }
        tokio::time::sleep(TRADE_PAUSE).await;
    }
}

/// Trades single stocks, and retries some trades with the same key.
async fn trade(endpoint: Arc<Endpoint>, number: u64) -> Result<()> {
    let side = if number.is_multiple_of(2) { "sell" } else { "buy" };
    let stock = ROUND[usize::try_from(number)? % ROUND.len()];
    let order = [Order { key: format!("{}/{number}", endpoint.recorder.name()), stock, side, quantity: 1 }];
    send_until_resolved(&endpoint, &order).await?;
    if number.is_multiple_of(RESEND_EVERY) {
        send_until_resolved(&endpoint, &order).await?;
    }
    Ok(())
}

/// Buys two stocks in one batch.
async fn trade_pair(endpoint: Arc<Endpoint>, number: u64) -> Result<()> {
    let key = |stock| format!("{}/pair/{number}/{stock}", endpoint.recorder.name());
    send_until_resolved(&endpoint, &PAIR.map(|stock| Order { key: key(stock), stock, side: "buy", quantity: 1 }))
        .await
        .map(drop)
}

/// Buys most of the scarce stock and sells it again. Retries some purchases, accepted or not.
async fn trade_scarce(endpoint: Arc<Endpoint>, number: u64) -> Result<()> {
    let key = |side| format!("{}/most/{number}/{side}", endpoint.recorder.name());
    let [purchase, sale] =
        ["buy", "sell"].map(|side| [Order { key: key(side), stock: SCARCE, side, quantity: SCARCE_QUANTITY }]);
    let bought = send_until_resolved(&endpoint, &purchase).await?;
    tokio::time::sleep(LOOKUP_PAUSE).await;
    if bought {
        send_until_resolved(&endpoint, &sale).await?;
    }
    if number.is_multiple_of(RESEND_EVERY) {
        send_until_resolved(&endpoint, &purchase).await?;
    }
    Ok(())
}

/// Resends an order from any client, recent or old.
async fn resend(endpoint: Arc<Endpoint>, number: u64) -> Result<()> {
    let accepted = endpoint.recorder.history().accepted_order(number);
    if let Some(order) = accepted {
        send_until_resolved(&endpoint, &[order]).await?;
    }
    Ok(())
}

async fn look_up(endpoint: Arc<Endpoint>, stock: &str) -> Result<()> {
    if endpoint.record_result(Counter::Lookups, endpoint.recorder.look_up(stock).await)? == Some(true) {
        endpoint.add(Counter::Hits);
    }
    Ok(())
}

async fn list(endpoint: Arc<Endpoint>, _: u64) -> Result<()> {
    endpoint.record_result(Counter::Lists, endpoint.recorder.list().await).map(drop)
}

async fn page(endpoint: Arc<Endpoint>, _: u64) -> Result<()> {
    let after = endpoint.last_paged_order.load(Ordering::Relaxed);
    if let Some(last) = endpoint.record_result(Counter::Pages, endpoint.recorder.page(after).await)? {
        endpoint.last_paged_order.store(last, Ordering::Relaxed);
    }
    Ok(())
}

/// Reads the newest order that any client placed.
async fn read_order(endpoint: Arc<Endpoint>, _: u64) -> Result<()> {
    let Some(number) = endpoint.recorder.history().newest_order() else { return Ok(()) };
    endpoint.record_result(Counter::OrderReads, endpoint.recorder.get(&format!("/orders/{number}")).await).map(drop)
}

/// Rereads all orders, so that the oracle sees whether a fault changed an old one.
pub(super) async fn read_all_orders(endpoint: &Endpoint) -> Result<()> {
    let mut after = 0;
    loop {
        match endpoint.record_result(Counter::Pages, endpoint.recorder.page(after).await)? {
            Some(last) if last == after => return Ok(()),
            Some(last) => after = last,
            None => tokio::time::sleep(PAUSE).await,
        }
    }
}
