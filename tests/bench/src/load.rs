//! Sends a row's workload over HTTP, using the `bazaar bench` load generator.

use std::time::Duration;

use anyhow::{Result, ensure};
use bazaar_load::{Client, Sides, Target, Traffic, Turn, measure, successful};
use bazaar_protocol::api::Data;
use bazaar_runtime::security::tls::Connector;
use bazaar_shop::StockName;
use serde::Deserialize;
use uuid::Uuid;

use crate::{
    measure::load_result::LoadResult,
    plan::{Load, STOCKS, Tickets},
};

const BATCH_TRADES: usize = 8_000;
/// What a browser's `fetch` and a proxy add to a request.
const BROWSER_HEADERS: [(&str, &str); 6] = [
    ("user-agent", "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0"),
    ("accept", "application/json, text/plain, */*"),
    ("accept-language", "en-US,en;q=0.5"),
    ("accept-encoding", "gzip, deflate, br, zstd"),
    ("x-forwarded-for", "203.0.113.7"),
    ("x-forwarded-proto", "https"),
];

/// The server at `url`, which gets the headers of a browser.
pub fn target(url: &str) -> Result<Target> {
    let mut target = Target::new(url, &Connector::default())?;
    for (name, value) in BROWSER_HEADERS {
        target.headers.insert(name, value.parse()?);
    }
    Ok(target)
}

/// Runs a load, and fails if any request does.
pub async fn run(target: &Target, load: Load, clients: u64, duration_s: u64) -> Result<LoadResult> {
    let names = (0..STOCKS).map(|number| StockName::new(&format!("S{number}")));
    let names = names.collect::<Result<Vec<_>, _>>()?;
    let take_turn = async |client: &mut Client<'_>| match load {
        Load::Market { stocks, trades_percent } => {
            Traffic::Market { trades_percent }.take_turn(client, &names[..stocks], Sides::OnlyBuys).await
        }
        Load::Batches => Traffic::Batches { size: BATCH_TRADES }.take_turn(client, &names, Sides::OnlyBuys).await,
        Load::Sale(tickets) => buy_a_ticket(client, tickets).await,
    };
    let results = measure(target, clients, Duration::from_secs(duration_s), take_turn).await;
    ensure!(results.errors.is_empty(), "requests failed: {:?}", results.errors);
    Ok(LoadResult::new(&results))
}

/// Holds one ticket for a new account, and confirms the hold.
async fn buy_a_ticket(client: &mut Client<'_>, tickets: Tickets) -> Result<Turn> {
    #[derive(Deserialize)]
    struct Hold {
        id: u64,
    }
    let name = if tickets == Tickets::SoldOut { "SoldOut" } else { "Ticket" };
    let line = format!(r#"{{"name":"{name}","type":"buy","quantity":1}}"#);
    let hold = format!(r#"{{"account":"{}","hold_seconds":600,"lines":[{line}]}}"#, Uuid::new_v4());
    let response = client.post("/baskets", hold).await?;
    if tickets == Tickets::SoldOut {
        let text = String::from_utf8_lossy(response.body());
        ensure!(text.contains("insufficient_quantity"), "not rejected as sold out: {text}");
    } else {
        let Data { data: Hold { id } } = serde_json::from_slice(&successful(response)?)?;
        successful(client.post(&format!("/baskets/{id}/confirm"), "{}".into()).await?)?;
    }
    Ok(Turn::WRITE)
}
