//! Counts, closed stocks, changed holds, returns, prices and the feed, as a shop uses them.

use std::fs;

use anyhow::{Result, ensure};
use bazaar_harness::{Cluster, Name, cluster::wait_success, refusal::expect_error, tokens::tokens_file, wait_until};
use bazaar_protocol::ErrorKind;
use futures::future::try_join_all;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::baskets::{buy, column, data, get, keyed, post};

/// Sells 10 lamps at 20.00. The client's token has the scope `manage`, and no catalog runs.
async fn shop() -> Result<Cluster> {
    let mut cluster = Cluster::prepare("")?;
    cluster.write_stocks([("lamp", 20.0, 10), ("mug", 5.0, 10)])?;
    cluster.enable_tls_and_tokens()?;
    cluster.launch_all().await?;
    cluster.kill(Name::Catalog);
    Ok(cluster)
}

async fn bazaar(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.run_bazaar("command.log", &line.split(' ').collect::<Vec<_>>()).await
}

async fn hold(cluster: &Cluster, lamps: u64, seconds: u32) -> Result<Value> {
    data(post(cluster, "/baskets").json(&json!({"lines": [buy("lamp", lamps)], "hold_seconds": seconds}))).await
}

/// Available, on hand and held.
async fn lamps(cluster: &Cluster) -> Result<Value> {
    let stock = cluster.stock("lamp").await?;
    Ok(json!(["quantity", "on_hand", "held"].map(|field| &stock[field])))
}

#[tokio::test]
async fn a_count_includes_held_units_and_the_first_to_confirm_gets_what_exists() -> Result<()> {
    let cluster = &mut shop().await?;
    for _ in 0..2 {
        hold(cluster, 4, 600).await?;
    }
    let file = cluster.directory().join("count.csv");
    fs::write(&file, "name,quantity\nlamp,9\n")?;
    bazaar(cluster, &format!("stocks import {} --update --reference count-1", file.display())).await?;
    assert_eq!(lamps(cluster).await?, json!([1, 9, 8]));
    let output = bazaar(cluster, "stocks set lamp --on-hand 5").await?;
    ensure!(output.contains("shortfall of 3"), "{output}");
    bazaar(cluster, "stocks set lamp --quantity 0").await?;
    assert_eq!(lamps(cluster).await?, json!([0, 5, 8]));

    data(post(cluster, "/baskets/2/confirm")).await?;
    let late =
        expect_error(post(cluster, "/baskets/1/confirm"), ErrorKind::BasketRejected, "insufficient quantity").await?;
    assert_eq!(late["lines"][0]["available"], 1);
    bazaar(cluster, "basket change 1 buy lamp 1").await?;
    bazaar(cluster, "basket confirm 1 --version 2").await?;
    assert_eq!(lamps(cluster).await?, json!([0, 0, 0]));

    let events = data(get(cluster, "/events?name=lamp&after=2")).await?;
    let types = "hold_made hold_made stock_changed stock_changed stock_changed order hold_confirmed hold_changed order hold_confirmed";
    assert_eq!(column(&events, "type"), Value::from_iter(types.split(' ')));
    assert_eq!((&events[2]["token"], &events[2]["reference"]), (&json!("test"), &json!("count-1")));
    let followed = bazaar(cluster, "orders --events --follow --after 4 --limit 1").await?;
    ensure!(followed.contains("stock_changed   lamp on hand -1"), "{followed}");
    cluster.restart(Name::Catalog).await?;
    cluster.check(None).await.map(drop)
}

#[tokio::test]
async fn a_count_keeps_what_was_sold_since_its_reading_and_applies_once() -> Result<()> {
    let cluster = &shop().await?;
    let count = json!({"action": "set", "name": "lamp", "on_hand": 15, "since": {"version": 1, "on_hand": 10}});
    cluster.trade("meanwhile", "lamp", "buy", 2).await?;
    data(post(cluster, "/admin/stocks").json(&count)).await?;
    expect_error(post(cluster, "/admin/stocks").json(&count), ErrorKind::StockChanged, "its version is 3").await?;
    assert_eq!(lamps(cluster).await?, json!([13, 13, 0]));
    Ok(())
}

#[tokio::test]
async fn no_expiry_or_refund_reopens_a_sale_and_refunds_always_work() -> Result<()> {
    let cluster = &shop().await?;
    bazaar(cluster, "basket new buy lamp 3=12.50 buy mug 2").await?;
    hold(cluster, 2, 600).await?;
    bazaar(cluster, "stocks close lamp").await?;
    // The hold is shortened only now, so that it cannot expire before the stock is closed.
    data(post(cluster, "/baskets/2/change").json(&json!({"hold_seconds": 1}))).await?;
    wait_until("the hold expires", || async { lamps(cluster).await.ok().filter(|lamps| lamps[2] == 0) }).await?;
    bazaar(cluster, "return 1 1").await?;
    bazaar(cluster, "return 1 1 --no-restock").await?;
    assert_eq!(lamps(cluster).await?, json!([8, 8, 0]));
    expect_error(post(cluster, "/orders").json(&buy("lamp", 1)), ErrorKind::StockClosed, "is closed").await?;
    assert_eq!(data(get(cluster, "/orders/1")).await?["returned"], 2);

    bazaar(cluster, "stocks remove mug").await?;
    let lines = [json!({"index": 1, "quantity": 1}), json!({"index": 0, "quantity": 2})];
    let too_many = post(cluster, "/baskets/1/returns").json(&json!({"lines": lines}));
    let too_many = expect_error(too_many, ErrorKind::BasketRejected, "return limit exceeded: 1 of").await?;
    assert_eq!(column(&too_many["lines"], "index"), json!([0]));
    for _ in 0..2 {
        let rest = data(keyed(cluster, "/baskets/1/returns", "refund")).await?;
        assert_eq!(rest, json!({"orders": [5, 6], "total": -22.5}));
    }
    assert_eq!(data(get(cluster, "/orders/6")).await?["restock"], false);
    bazaar(cluster, "stocks open lamp").await?;
    bazaar(cluster, "buy lamp 9").await.map(drop)
}

#[tokio::test]
async fn a_changed_hold_keeps_its_units_and_their_price() -> Result<()> {
    let cluster = &shop().await?;
    let held = hold(cluster, 4, 300).await?;
    bazaar(cluster, "buy lamp 5").await?;
    bazaar(cluster, "stocks reprice lamp 30").await?;
    let change = |body: Value| post(cluster, "/baskets/1/change").json(&body);
    let too_many = change(json!({"lines": [buy("lamp", 6)], "hold_seconds": 600}));
    let too_many = expect_error(too_many, ErrorKind::BasketRejected, "insufficient quantity").await?;
    assert_eq!(too_many["lines"][0]["available"], 5);
    assert_eq!(data(get(cluster, "/baskets/1")).await?, held);

    let changed = data(change(json!({"lines": [buy("lamp", 5)], "hold_seconds": 600}))).await?;
    assert_eq!(column(&changed["lines"], "price"), json!([20.0, 30.0]));
    ensure!(changed["expires"].as_str() > held["expires"].as_str(), "{changed}");
    assert_eq!(data(change(json!({"lines": [buy("lamp", 2)]}))).await?["total"], 40.0);
    assert_eq!(lamps(cluster).await?, json!([3, 5, 2]));
    let gift = json!({"name": "lamp", "type": "buy", "quantity": 1, "price": 0});
    for lines in [[&gift, &buy("lamp", 2)], [&buy("lamp", 2), &gift], [&gift, &buy("lamp", 2)]] {
        assert_eq!(data(change(json!({"lines": lines}))).await?["total"], 40.0);
    }
    for (nothing, reason) in [
        (json!({}), "send lines, hold_seconds or both"),
        (json!({"lines": []}), "lines, got 0"),
        (json!({"hold_seconds": null}), "null is not allowed"),
    ] {
        expect_error(change(nothing), ErrorKind::InvalidRequest, reason).await?;
    }
    Ok(())
}

#[tokio::test]
async fn of_all_payments_for_a_hold_only_one_confirms_it() -> Result<()> {
    let cluster = &shop().await?;
    assert_eq!(hold(cluster, 4, 300).await?["version"], 1);
    let changed = post(cluster, "/baskets/1/change").json(&json!({"lines": [buy("lamp", 3)]}));
    assert_eq!(data(changed).await?["version"], 2);
    let confirm = |key: &str, version| keyed(cluster, "/baskets/1/confirm", key).json(&json!({"version": version}));
    expect_error(confirm("old", json!(1)), ErrorKind::BasketChanged, "different version").await?;
    expect_error(confirm("null", Value::Null), ErrorKind::InvalidRequest, "null is not allowed").await?;
    let foreign = confirm("foreign", json!(2)).header("x-cluster-id", "another");
    expect_error(foreign, ErrorKind::WrongCluster, "basket belongs to another cluster").await?;

    let race = || try_join_all((0..20).map(|payment| confirm(&format!("payment-{payment}"), json!(2)).send()));
    let statuses: Vec<u16> = race().await?.iter().map(|response| response.status().as_u16()).collect();
    assert_eq!([200, 409].map(|wanted| statuses.iter().filter(|status| **status == wanted).count()), [1, 19]);
    ensure!(race().await?.iter().map(|response| response.status().as_u16()).eq(statuses), "a retry has another result");
    assert_eq!(cluster.all_orders().await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn only_managers_set_prices_and_a_bound_token_sees_only_its_own_events() -> Result<()> {
    let directory = TempDir::new()?;
    let cluster = &Cluster::start_with_tls(1, &tokens_file(&directory)?).await?;
    let line = json!({"name": "S1", "type": "buy", "quantity": 1, "price": 0.01});
    let keyed_line = json!({"key": "k", "name": "S1", "type": "buy", "quantity": 1, "price": 0.01});
    let held = json!({"lines": [buy("S1", 1)], "hold_seconds": 600});
    data(post(cluster, "/baskets").bearer_auth("alice").json(&held)).await?;
    for (path, body) in [
        ("/orders", line.clone()),
        ("/orders/batch", json!({"orders": [keyed_line]})),
        ("/baskets", json!({"lines": [line]})),
        ("/baskets/1/change", json!({"lines": [line]})),
    ] {
        let request = post(cluster, path).bearer_auth("alice").json(&body);
        expect_error(request, ErrorKind::Forbidden, "price needs a token with the scope 'manage'").await?;
    }
    let cheap = ["buy", "S1", "1", "--price", "0.01", "--account", "bob", "--token", "keeper"];
    let output = wait_success(cluster.start_bazaar("buy.log", &cheap)?).await?;
    ensure!(output.contains("at 0.01"), "{output}");
    let dear = ["sell", "S1", "1", "--price", "99.50", "--account", "bob", "--token", "keeper"];
    let output = wait_success(cluster.start_bazaar("sell.log", &dear)?).await?;
    ensure!(output.contains("at 99.50"), "{output}");
    let seen = data(get(cluster, "/events").bearer_auth("alice")).await?;
    assert_eq!(column(&seen, "type"), json!(["hold_made"]));
    Ok(())
}
