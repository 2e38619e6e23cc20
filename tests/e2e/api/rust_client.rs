//! The Rust client library, against real processes.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bazaar_harness::{Cluster, Name, wait::WAIT_MAX, wait_until};
use futures::{StreamExt, future::try_join_all};
use parking_lot::Mutex;
use stock_bazaar::{Bazaar, Error, Start, new_key, types::*};
use tokio::time::timeout;

/// Each process stays down for this many trades.
const TRADES: usize = 60;

/// A cluster with TLS, tokens and two frontends, and a client for both of them.
async fn start() -> Result<(Cluster, Bazaar)> {
    let mut cluster = Cluster::prepare("")?.with_frontends(2);
    cluster.enable_tls_and_tokens()?;
    cluster.launch_all().await?;
    let urls = [1, 2].map(|number| cluster.url_of(Name::Frontend(number)));
    let bazaar = Bazaar::builder(urls).ca(cluster.certificate("ca.pem")).token("test").build()?;
    Ok((cluster, bazaar))
}

/// The frontend that the client currently uses.
fn in_use(cluster: &Cluster, bazaar: &Bazaar) -> Name {
    if bazaar.url() == cluster.url_of(Name::Frontend(1)) { Name::Frontend(1) } else { Name::Frontend(2) }
}

fn buy(quantity: u64) -> Result<TradeBody> {
    Ok(TradeBody::new("S1".parse()?, Side::Buy, Quantity::new(quantity)?))
}

/// The error from a change that is expected to be rejected.
fn rejection<T: std::fmt::Debug>(result: Result<T, Error>) -> Result<ApiError> {
    match result {
        Err(Error::Rejected(error)) => Ok(error),
        other => bail!("expected a rejection, got {other:?}"),
    }
}

#[tokio::test]
async fn the_rust_client_survives_the_death_of_the_leader_and_of_frontends() -> Result<()> {
    let (mut cluster, bazaar) = start().await?;
    let traded = Mutex::new(Vec::new());
    let followed = Mutex::new(Vec::new());
    let is_over = AtomicBool::new(false);
    let mut feed = bazaar.stream_orders(Start::Now, None).await?;
    let trade = async |side| {
        while !is_over.load(Ordering::Relaxed) {
            let order = bazaar.create_order(&new_key(), &TradeBody { side, ..buy(1)? }).await?;
            traded.lock().push(order.number);
        }
        anyhow::Ok(())
    };
    let follow = async {
        loop {
            // Most of these calls are dropped before they yield an order, so they must be cancellation safe.
            if let Ok(order) = timeout(Duration::from_millis(1), feed.next()).await {
                followed.lock().push(order?.number);
            }
        }
    };
    let kill = async {
        let progress = || [traded.lock().len(), followed.lock().len()];
        for round in 0..4 {
            let victim = if round == 1 { Name::Replica(cluster.leader().await?) } else { in_use(&cluster, &bazaar) };
            cluster.kill(victim);
            let before = progress();
            wait_until(format!("the client trades and follows without {victim:?}"), || async {
                progress().iter().zip(before).all(|(now, before)| *now >= before + TRADES).then_some(())
            })
            .await?;
            cluster.restart(victim).await?;
        }
        is_over.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    let run = async {
        tokio::try_join!(try_join_all([Side::Buy, Side::Sell, Side::Buy, Side::Sell].map(trade)), kill)?;
        wait_until("the feed has all orders", || async { (followed.lock().len() >= traded.lock().len()).then_some(()) })
            .await
    };
    tokio::select! { result = run => result?, result = follow => return result }

    let orders = bazaar.list_orders(&OrderFilter::default()).all().await?;
    let expected: Vec<u64> = orders.iter().map(|order| order.number).collect();
    traded.lock().sort_unstable();
    ensure!(*traded.lock() == expected, "a trade happened twice or got a wrong response");
    ensure!(*followed.lock() == expected, "the feed repeated or skipped an order");
    Ok(())
}

#[tokio::test]
async fn a_rust_feed_from_now_misses_nothing_if_it_breaks_before_its_first_item() -> Result<()> {
    let (mut cluster, bazaar) = start().await?;
    bazaar.create_order(&new_key(), &buy(1)?).await?;
    let mut feed = bazaar.stream_orders(Start::Now, None).await?.into_stream();
    cluster.kill(in_use(&cluster, &bazaar));
    let order = bazaar.create_order(&new_key(), &buy(1)?).await?;
    let (cursor, first) = timeout(WAIT_MAX, feed.next()).await?.context("the feed has ended")??;
    ensure!(first.number == order.number && cursor.number == order.number, "{cursor} {first:?}");
    Ok(())
}

#[tokio::test]
async fn a_rust_call_that_is_cut_short_can_be_repeated_with_its_key() -> Result<()> {
    let (mut cluster, bazaar) = start().await?;
    let key = new_key();
    let trade = buy(1)?;
    bazaar.get_readiness().await?;
    // No call lasts long enough to detect the unresponsive frontend, but the client must still fail over.
    let silent = in_use(&cluster, &bazaar);
    cluster.signal(silent, "STOP")?;
    let order = wait_until("a short call reaches the other frontend", || async {
        timeout(Duration::from_secs(1), bazaar.create_order(&key, &trade)).await.ok()
    })
    .await??;
    // Concurrent calls all wait for frontend selection. Without retries, a bad choice fails them.
    let fresh = Bazaar::builder([cluster.url_of(silent).as_str(), bazaar.url()]).token("test");
    let fresh = fresh.ca(cluster.certificate("ca.pem")).build()?.retry_for(Duration::ZERO);
    try_join_all([(); 4].map(|()| fresh.get_order(order.number))).await?;
    cluster.signal(silent, "CONT")?;

    cluster.kill(Name::Frontend(1));
    cluster.kill(Name::Frontend(2));
    let result = bazaar.retry_for(Duration::from_millis(100)).create_order(&key, &trade).await;
    ensure!(matches!(&result, Err(Error::UnknownOutcome { key: named, .. }) if *named == key), "{result:?}");
    cluster.restart(Name::Frontend(1)).await?;
    let again = bazaar.create_order(&key, &trade).await?;
    ensure!(again.replayed && again.number == order.number, "{again:?}");
    ensure!(bazaar.list_orders(&OrderFilter::default()).all().await?.len() == 1, "the trade happened twice");
    Ok(())
}

#[tokio::test]
async fn each_operation_of_the_rust_client_works_and_has_typed_errors() -> Result<()> {
    let (cluster, bazaar) = start().await?;
    let mut events = bazaar.stream_events(Start::Now, None).await?;
    // This name and this account need escaping in a path and in a query.
    let (name, account): (StockName, AccountId) = ("A/B &+".parse()?, "a&b+c/d".parse()?);
    let list = StockChangeBody::new(name, StockAction::List);
    bazaar
        .change_stock(&new_key(), &StockChangeBody { price: Some("2.50".parse()?), quantity: Some(10), ..list })
        .await?;
    ensure!(timeout(WAIT_MAX, events.next()).await??.kind == EventType::StockChanged);
    let stock = bazaar.get_stock(name).await?;
    let etag = stock.etag.as_deref().context("no ETag")?;
    ensure!(bazaar.get_stock_if_changed(name, etag).await?.is_none());
    ensure!(bazaar.list_stocks("A/B &", None).all().await?.iter().eq([&stock.data]));
    let mut stocks = bazaar.list_stocks("", None);
    ensure!([stocks.take(1).await?, stocks.all().await?].concat() == bazaar.accept_stale().get_stocks().await?.data);

    let trade = TradeBody { name, account: Some(account.clone()), ..buy(2)? };
    let order = bazaar.create_order_if_unchanged(&"..".parse()?, &trade, etag).await?;
    ensure!(
        rejection(bazaar.create_order_if_unchanged(&new_key(), &trade, etag).await)?.kind == ErrorKind::StockChanged
    );
    ensure!(bazaar.get_stock_if_changed(name, etag).await?.is_some_and(|stock| stock.quantity == 8));
    ensure!(
        matches!(bazaar.get_order_by_key(&order.key).await?.data, KeyResult::Order(it) if it.number == order.number)
    );
    let reused = bazaar.create_order(&order.key, &buy(1)?).await.unwrap_err();
    ensure!(matches!(reused, Error::Failed(_)) && reused.kind() == Some(ErrorKind::KeyReused), "{reused:?}");
    let restored = bazaar.of_cluster(Some(&"another".parse()?)).get_order(order.number).await.unwrap_err();
    ensure!(restored.kind() == Some(ErrorKind::WrongCluster), "{restored:?}");
    let own = bazaar.of_cluster(order.cluster_id.as_ref());
    own.return_order(&new_key(), order.number, &ReturnBody::default()).await?;
    ensure!(own.get_order(order.number).await?.returned == Some(2));

    let lines = |quantity| anyhow::Ok(vec![LineBody::new(name, Side::Buy, Quantity::new(quantity)?)]);
    let body =
        BasketBody { lines: lines(1)?, account: Some(account.clone()), hold_seconds: Some(600), reference: None };
    let [kept, dropped] =
        [bazaar.create_basket(&new_key(), &body).await?, bazaar.create_basket(&new_key(), &body).await?];
    let mut holds = bazaar.list_baskets(&BasketFilter { account: Some(account.clone()), ..BasketFilter::default() });
    ensure!(holds.take(1).await?.iter().eq([&kept.data]) && holds.all().await?.iter().eq([&dropped.data]));
    ensure!(bazaar.cancel_basket(&new_key(), dropped.id).await?.state == BasketState::Cancelled);
    let change = |lines| BasketChangeBody { lines: Some(lines), hold_seconds: None };
    let error = rejection(bazaar.change_basket(&new_key(), kept.id, &change(lines(11)?)).await)?;
    ensure!(error.lines.len() == 1 && error.lines[0].kind == ErrorKind::InsufficientQuantity, "{error:?}");
    let changed = bazaar.change_basket(&new_key(), kept.id, &change(lines(3)?)).await?;
    bazaar.confirm_basket(&new_key(), kept.id, &ConfirmBody::new(changed.version)).await?;
    ensure!(bazaar.get_basket(kept.id).await?.state == BasketState::Confirmed);
    ensure!(bazaar.list_positions(&account, None).all().await? == [Position { name, quantity: 3, held: 0 }]);
    ensure!(bazaar.return_basket(&new_key(), kept.id, &BasketReturnBody::default()).await?.total == Total(-750));

    let filter = OrderFilter { name: Some(name), after: Some(1), before: Some(4), newest_first: true, account: None };
    let mut orders = bazaar.list_orders(&filter);
    let orders = [orders.take(1).await?, orders.all().await?].concat();
    ensure!(orders.iter().map(|order| order.number).eq([3, 2]), "{orders:?}");
    let of_account = EventFilter { account: Some(account.clone()), ..EventFilter::default() };
    let mut feed = bazaar.stream_events(Start::After("0@another".parse()?), Some(&account)).await?;
    ensure!(matches!(timeout(WAIT_MAX, feed.next()).await?, Err(Error::FeedReset(_))));
    ensure!(timeout(WAIT_MAX, feed.next()).await?? == bazaar.list_events(&of_account).take(1).await?[0]);

    let trades = r#"{"orders": [{"key": "a", "name": "S1", "type": "buy", "quantity": 1},
        {"key": "b", "name": "A/B &+", "type": "buy", "quantity": 1, "limit_price": 0.01}]}"#;
    let results = bazaar.create_orders(&serde_json::from_str(trades)?).await?;
    let [BatchResult::Accepted(_), BatchResult::Failed(failed)] = &results[..] else { bail!("{results:?}") };
    ensure!(failed.error.price == Some(stock.price), "{failed:?}");

    ensure!(bazaar.get_token().await?.name.as_deref() == Some("test") && bazaar.get_leader().await?.ready);
    bazaar.get_liveness().await?;
    ensure!(bazaar.get_description().await?["openapi"].is_string());
    let stranger = Bazaar::builder([cluster.url()]).ca(cluster.certificate("ca.pem")).token("wrong");
    let error = stranger.build()?.create_order(&new_key(), &trade).await.unwrap_err();
    ensure!(matches!(error, Error::Failed(_)) && error.kind() == Some(ErrorKind::Unauthenticated), "{error:?}");
    Ok(())
}
