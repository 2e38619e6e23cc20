//! Observes the behaviours of `table.txt` for the Rust client library.

use std::{fmt::Debug, time::Duration};

use anyhow::{Context, Result, bail};
use bazaar_harness::wait_until;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use stock_bazaar::{Bazaar, Error, Start, new_key, types::*};
use tokio::time::timeout;

const WRONG_PORT: &str = "http://127.0.0.1:1";
const SECOND: Duration = Duration::from_secs(1);

/// Returns the lines of the table. The cluster must have no orders yet.
pub(super) async fn observe(frontend: &str, stand_in: &str) -> Result<Vec<String>> {
    let bazaar = Bazaar::new(frontend)?;
    let later = Bazaar::new(stand_in)?;
    for _ in 0..3 {
        bazaar.create_order(&new_key(), &buy()?).await?;
    }
    let early = [feeds(&bazaar).await?, storage(&bazaar).await?, wrong_port().await?].concat();
    // An attempt times out after 15 seconds, so these run concurrently.
    let (silence, limits) = tokio::try_join!(silence(&later), limits(&later))?;
    Ok([early, silence, limits, later_server(&later).await?, restored_list(&later).await?].concat())
}

fn buy() -> Result<TradeBody> {
    Ok(TradeBody::new("S1".parse()?, Side::Buy, Quantity::new(1)?))
}

async fn hold(bazaar: &Bazaar) -> Result<Basket> {
    let mut body = BasketBody::new(vec![LineBody::new("S1".parse()?, Side::Buy, Quantity::new(1)?)]);
    (body.hold_seconds, body.account) = (Some(600), Some("ada".parse()?));
    Ok(bazaar.create_basket(&new_key(), &body).await?.data)
}

fn outcome<T>(result: Result<T, Error>) -> String {
    match result {
        Ok(_) => "succeeds".into(),
        Err(Error::Rejected(error)) => format!("rejected as {}", error.kind),
        Err(Error::UnknownOutcome { .. }) => "unknown outcome".into(),
        Err(other) => other.to_string(),
    }
}

async fn start_of(bazaar: &Bazaar, start: Start) -> Result<u64> {
    Ok(bazaar.stream_orders(start, None).await?.next().await?.number)
}

/// Round-trips the value through JSON inside a tagged enum, as an application might store its state.
fn stored<T: Serialize + DeserializeOwned>(value: &T) -> Result<T> {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "step")]
    enum Saved<T> {
        Done { value: T },
    }
    let Saved::Done { value } = serde_json::from_str(&serde_json::to_string(&Saved::Done { value })?)?;
    Ok(value)
}

/// Performs each kind of read. Returns the names of those that fail or whose result does not round-trip.
async fn failing_reads(bazaar: &Bazaar, basket: &Basket) -> Result<String> {
    fn survives<T: Serialize + DeserializeOwned + PartialEq + Debug>(result: Result<T, Error>) -> bool {
        result.is_ok_and(|value| stored(&value).is_ok_and(|copy| copy == value))
    }
    let reads = [
        ("stock", survives(bazaar.get_stock("S1".parse()?).await)),
        ("all stocks", survives(bazaar.get_stocks().await)),
        ("stocks", survives(bazaar.list_stocks("", None).take(1).await)),
        ("order", survives(bazaar.get_order(1).await)),
        ("orders", survives(bazaar.list_orders(&OrderFilter::default()).take(3).await)),
        ("key", survives(bazaar.get_order_by_key(&basket.key).await)),
        ("basket", survives(bazaar.get_basket(basket.id).await)),
        ("positions", survives(bazaar.list_positions(&"ada".parse()?, None).take(1).await)),
        ("events", survives(bazaar.list_events(&EventFilter::default()).take(5).await)),
        ("leader", survives(bazaar.get_leader().await)),
        ("token", survives(bazaar.get_token().await)),
    ];
    let failing: Vec<&str> = reads.into_iter().filter(|(_, is_fine)| !is_fine).map(|(name, _)| name).collect();
    Ok(if failing.is_empty() { "none".into() } else { failing.join(", ") })
}

async fn feeds(bazaar: &Bazaar) -> Result<Vec<String>> {
    let mut from_now = bazaar.stream_orders(Start::Now, None).await?;
    let new = bazaar.create_order(&new_key(), &buy()?).await?;
    let first = if from_now.next().await?.number == new.number { "a new order" } else { "an old order" };
    let mut feed = bazaar.stream_orders(Start::Beginning, None).await?;
    let (one, _) = (feed.next().await?, feed.next().await?);
    let after_two = start_of(bazaar, Start::After(stored(feed.cursor())?)).await?;
    Ok(vec![
        format!("a feed without a cursor starts at: order {}", start_of(bazaar, Start::default()).await?),
        format!("a feed from the beginning starts at: order {}", one.number),
        format!("a feed from now starts at: {first}"),
        format!("a feed from the stored cursor of order 2 starts at: order {after_two}"),
    ])
}

async fn storage(bazaar: &Bazaar) -> Result<Vec<String>> {
    let hold = hold(bazaar).await?;
    let different = failing_reads(bazaar, &hold).await?;
    let mut limited = buy()?;
    limited.limit_price = Some(stored(&bazaar.get_stock(limited.name).await?)?.price);
    let bought = bazaar.create_order(&new_key(), &stored(&limited)?).await;
    let confirmed = bazaar.confirm_basket(&new_key(), hold.id, &ConfirmBody::new(stored(&hold)?.version)).await;
    Ok(vec![
        format!("results that differ after they were stored as JSON: {different}"),
        format!("a buy with the stored price as its limit: {}", outcome(bought)),
        format!("a confirmation with the stored version: {}", outcome(confirmed)),
    ])
}

async fn wrong_port() -> Result<Vec<String>> {
    let error = Bazaar::new(WRONG_PORT)?.retry_for(Duration::ZERO).get_leader().await.unwrap_err();
    let Error::Failed(request) = &error else { bail!("{error:?}") };
    let parts = [("URL", WRONG_PORT), ("cause", "Connection refused"), ("request id", &request.request_id)];
    let named: Vec<_> =
        parts.iter().filter(|(_, part)| error.to_string().contains(part)).map(|(name, _)| *name).collect();
    Ok(vec![format!("an error for a wrong port names: {}", named.join(", "))])
}

async fn silence(later: &Bazaar) -> Result<Vec<String>> {
    let send = async |bazaar: Bazaar, key: &str| anyhow::Ok(outcome(bazaar.create_order(&key.parse()?, &buy()?).await));
    let (patient, impatient) =
        tokio::try_join!(send(later.clone(), "silent-once-1"), send(later.retry_for(SECOND), "silent-once-2"))?;
    Ok(vec![
        format!("a trade whose first attempt gets no response: {patient}"),
        format!("the same trade with a retry time of 1 second: {impatient}"),
    ])
}

async fn limits(later: &Bazaar) -> Result<Vec<String>> {
    let overloaded = later.retry_for(SECOND).create_order(&"overloaded-1".parse()?, &buy()?).await;
    let count = async |name: &str| anyhow::Ok(later.get_stock(name.parse()?).await?.quantity);

    let busy = Bazaar::new(later.url())?;
    let slow = "Slow-1".parse()?;
    let silent = "Silent-1".parse()?;
    try_join_all((0..200).map(|_| busy.get_stock(slow))).await?;
    let behind = async {
        wait_until("64 calls wait", || async { (count("Calls-Silent-1").await.ok()? >= 64).then_some(()) }).await?;
        let waiting = timeout(SECOND, busy.create_order(&new_key(), &buy()?)).await;
        anyhow::Ok((waiting.map_or("unknown outcome".into(), outcome), start_of(&busy, Start::Beginning).await?))
    };
    let patient = busy.retry_for(Duration::MAX);
    let (waiting, first) = tokio::select! {
        result = behind => result?,
        result = try_join_all((0..64).map(|_| patient.get_stock(silent))) => bail!("a silent call ended: {result:?}"),
    };
    Ok(vec![
        format!("a trade that gets only 503 until its time limit: {}", outcome(overloaded)),
        format!("calls in flight, of 200 at once: {}", count("Calls-Slow-1").await?),
        // A connection returns to hyper's pool just after its call ends, so the next call may open another one.
        format!("these calls reuse their connections: {}", count("Connections-Slow-1").await? <= 128),
        format!("a trade with a time limit behind 64 calls that get no response: {waiting}"),
        format!("a feed behind 64 calls that get no response starts at: order {first}"),
    ])
}

async fn later_server(later: &Bazaar) -> Result<Vec<String>> {
    let hold = hold(later).await?;
    let listed = later.list_events(&EventFilter::default()).take(3).await?;
    let mut feed = later.stream_events(Start::Beginning, None).await?;
    let followed = [feed.next().await?, feed.next().await?, feed.next().await?];
    let mut cheap = buy()?;
    cheap.limit_price = Some("0.01".parse()?);
    Ok(vec![
        format!("reads that fail because of a later field: {}", failing_reads(later, &hold).await?),
        format!("the type of event 2 in a list that goes on to event 3: {}", listed[1].kind),
        format!("the type of event 2 in a feed that goes on to event 3: {}", followed[1].kind),
        format!("a trade with a later kind of rejection: {}", outcome(later.create_order(&new_key(), &cheap).await)),
        format!("a later state of a basket: {}", later.cancel_basket(&new_key(), hold.id).await?.state),
    ])
}

async fn restored_list(later: &Bazaar) -> Result<Vec<String>> {
    let filter = OrderFilter { name: Some("Restored".parse()?), ..OrderFilter::default() };
    let result = match later.list_orders(&filter).take(2).await {
        Ok(_) => "succeeds".into(),
        Err(error) => error.kind().context(error)?.to_string(),
    };
    Ok(vec![format!("the second page of a list after a restore: {result}")])
}
