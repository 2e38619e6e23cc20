//! Measures baskets, holds, accounts and pages of orders.

use std::{
    cell::Cell,
    fmt::Write as _,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use bazaar_protocol::api::Data;
use rand::random_range;
use serde::Deserialize;
use tokio::time::{sleep, sleep_until};
use uuid::Uuid;

use crate::{
    bazaar::{
        Bazaar,
        client::{Client, Limit, drive},
    },
    measure::{
        load_result::LoadResult,
        usage::{peak_resident_mib, settle},
    },
    plan::{BASKET_LINES, SHOP_STOCKS},
    report::document::Figure,
};

/// `sql/shop-positions.sql` has the same number.
const CUSTOMERS: usize = 4_000;
const BATCH_TRADES: u64 = 1_000;
/// Fewer orders leave no background work that is worth waiting for.
const SETTLE_ORDERS_MIN: u64 = 10_000;
const PAGE_ORDERS: usize = 20;
const PAGE_READS: usize = 201;
/// Expired holds must be released within this time.
const RELEASE_MAX: Duration = Duration::from_secs(300);
const RELEASE_POLL: Duration = Duration::from_millis(50);

pub async fn baskets(bazaar: &Bazaar, clients: u64, has_accounts: bool, duration_s: u64) -> Result<LoadResult> {
    let write_body = |body: &mut String| {
        *body = start_basket(has_accounts);
        finish_basket(body, BASKET_LINES)
    };
    post_all(bazaar, clients, Limit::Seconds(duration_s), "/baskets", write_body).await
}

pub async fn sale(bazaar: &Bazaar, clients: u64, is_sold_out: bool, duration_s: u64) -> Result<LoadResult> {
    #[derive(Deserialize)]
    struct Hold {
        id: u64,
    }
    let (name, status) = if is_sold_out { ("SoldOut", 409) } else { ("Ticket", 200) };
    let step = async |client: &mut Client| {
        let line = format!(r#"{{"name":"{name}","type":"buy","quantity":1}}"#);
        let body = format!(r#"{{"account":"{}","hold_seconds":600,"lines":[{line}]}}"#, Uuid::new_v4());
        let response = client.post_expecting(status, "/baskets", &body).await?;
        if is_sold_out {
            let text = String::from_utf8_lossy(response);
            anyhow::ensure!(text.contains("insufficient_quantity"), "rejected for another reason: {text}");
        } else {
            let Data { data: Hold { id } } = serde_json::from_slice(response)?;
            client.post(&format!("/baskets/{id}/confirm"), "{}").await?;
        }
        Ok(())
    };
    drive(bazaar, clients, Limit::Seconds(duration_s), step).await
}

/// Posts the bodies that `write_body` appends to an empty string.
async fn post_all(
    bazaar: &Bazaar,
    clients: u64,
    limit: Limit,
    path: &str,
    write_body: impl Fn(&mut String) -> Result<()>,
) -> Result<LoadResult> {
    let step = async |client: &mut Client| {
        let mut body = String::new();
        write_body(&mut body)?;
        client.post(path, &body).await.map(drop)
    };
    drive(bazaar, clients, limit, step).await
}

/// Makes holds that all expire in the second after `prepare_s`, and trades until they are released.
pub async fn expiry(bazaar: &Bazaar, clients: u64, holds: u64, lines: usize, prepare_s: u64) -> Result<Vec<Figure>> {
    let deadline = Instant::now() + Duration::from_secs(prepare_s);
    let write_body = |body: &mut String| {
        let left = deadline.checked_duration_since(Instant::now());
        let left = left.with_context(|| format!("cannot make {holds} holds in {prepare_s} s; use an idle machine"))?;
        write!(body, r#"{{"account":"{}","hold_seconds":{},"#, Uuid::new_v4(), left.as_secs() + 1)?;
        finish_basket(body, lines)
    };
    let made = post_all(bazaar, clients, Limit::Requests(holds), "/baskets", write_body).await?;
    sleep_until(deadline.into()).await;

    let is_released = Cell::new(false);
    let release = async {
        wait_released(bazaar).await?;
        is_released.set(true);
        anyhow::Ok(deadline.elapsed())
    };
    let trades = async {
        let mut client = Client::connect(bazaar).await?;
        let mut slowest = Duration::ZERO;
        while !is_released.get() {
            let sent = Instant::now();
            client.post("/orders", r#"{"name":"S0","type":"buy","quantity":1}"#).await?;
            slowest = slowest.max(sent.elapsed());
        }
        Ok(slowest)
    };
    let (release, slowest) = tokio::try_join!(release, trades)?;
    Ok(vec![
        Figure::new("holds", made.operations as f64),
        Figure::new("holds made per second", made.rate_per_s.round()),
        Figure::new("first deadline to last release, s", release.as_secs_f64()),
        Figure::new("slowest trade meanwhile, ms", slowest.as_secs_f64() * 1e3),
    ])
}

async fn wait_released(bazaar: &Bazaar) -> Result<()> {
    let mut client = Client::connect(bazaar).await?;
    let start = Instant::now();
    while start.elapsed() < RELEASE_MAX {
        // The list of all stocks is the proof, but reading it often would slow the cluster down.
        if client.list("/baskets?limit=1").await?.is_empty()
            && client.list("/stocks").await?.iter().all(|stock| stock["held"] == 0)
        {
            return Ok(());
        }
        sleep(RELEASE_POLL).await;
    }
    bail!("units are still held {RELEASE_MAX:?} after the deadline")
}

pub async fn accounts(bazaar: &Bazaar, clients: u64, accounts: u64) -> Result<Vec<Figure>> {
    add_orders(bazaar, clients, accounts).await?;
    let mut replicas = bazaar.groups().await?;
    replicas.retain(|group| !["catalog", "frontend"].contains(&group.name));
    let mut figures = vec![Figure::new("accounts", accounts as f64)];
    for replica in replicas {
        let name = format!("peak resident memory of {}, MiB", replica.name);
        figures.push(Figure::new(name, peak_resident_mib(&replica)?).at_most(600.0));
    }
    Ok(figures)
}

/// Reads the newest orders of a stock and of an account. They are the oldest of all, which is the worst case for a scan.
pub async fn pages(bazaar: &Bazaar, clients: u64, orders: u64) -> Result<Vec<Figure>> {
    let rare = |body: &mut String| {
        Ok(write!(body, r#"{{"name":"S{SHOP_STOCKS}","type":"buy","quantity":1,"account":"rare"}}"#)?)
    };
    post_all(bazaar, 1, Limit::Requests(PAGE_ORDERS as u64), "/orders", rare).await?;
    let mut figures = Vec::new();
    let mut added = 0;
    for total in [BATCH_TRADES, orders] {
        add_orders(bazaar, clients, total - added).await?;
        added = total;
        let mut client = Client::connect(bazaar).await?;
        for (owner, filter) in [("a stock", format!("name=S{SHOP_STOCKS}")), ("an account", "account=rare".into())] {
            let path = format!("/orders?{filter}&order=desc&limit={PAGE_ORDERS}");
            let mut times = Vec::new();
            for _ in 0..PAGE_READS {
                let sent = Instant::now();
                let found = client.list(&path).await?.len();
                times.push(sent.elapsed());
                ensure!(found == PAGE_ORDERS, "{path} returned {found} orders");
            }
            times.sort();
            let name = format!("page of {owner} behind {total} orders, p50 ms");
            figures.push(Figure::new(name, times[PAGE_READS / 2].as_secs_f64() * 1e3));
        }
    }
    Ok(figures)
}

/// Adds a multiple of [`BATCH_TRADES`] orders, each for a new account, and waits until the replicas are idle.
async fn add_orders(bazaar: &Bazaar, clients: u64, orders: u64) -> Result<()> {
    let write_body = |body: &mut String| {
        body.push_str(r#"{"orders":["#);
        for _ in 0..BATCH_TRADES {
            let key = Uuid::new_v4();
            let account = Uuid::new_v4();
            let stock = random_range(0..SHOP_STOCKS);
            write!(body, r#"{{"key":"{key}","account":"{account}","name":"S{stock}","type":"buy","quantity":1}},"#)?;
        }
        finish_list(body);
        Ok(())
    };
    let before = bazaar.status().await?.orders;
    post_all(bazaar, clients, Limit::Requests(orders / BATCH_TRADES), "/orders/batch", write_body).await?;
    if orders >= SETTLE_ORDERS_MIN {
        settle(&bazaar.groups().await?).await?;
    }
    // A batch has the status 200 even if its trades are rejected.
    let added = bazaar.status().await?.orders - before;
    ensure!(added == orders, "the cluster accepted {added} of {orders} trades");
    Ok(())
}

/// The start of a basket's body, up to where another field can follow.
pub fn start_basket(has_account: bool) -> String {
    if has_account { format!(r#"{{"account":"customer-{}","#, random_range(0..CUSTOMERS)) } else { "{".into() }
}

/// Appends random lines as the last field of a basket.
pub fn finish_basket(body: &mut String, lines: usize) -> Result<()> {
    body.push_str(r#""lines":["#);
    for _ in 0..lines {
        write!(body, r#"{{"name":"S{}","type":"buy","quantity":1}},"#, random_range(0..SHOP_STOCKS))?;
    }
    finish_list(body);
    Ok(())
}

/// Replaces the comma after the last item with the end of the list and of the body.
fn finish_list(body: &mut String) {
    body.pop();
    body.push_str("]}");
}
