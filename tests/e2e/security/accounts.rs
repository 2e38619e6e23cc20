//! Isolation between tokens and between accounts. The token `alice` is bound to the account of that name.

use std::fs;

use anyhow::Result;
use bazaar_harness::{
    Cluster,
    refusal::{check_reason, expect_error},
    tokens::tokens_file,
    wait::WAIT_MAX,
    wait_until,
};
use bazaar_protocol::ErrorKind;
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::api::{
    baskets::{buy, column, data, get, keyed, post},
    stream::Followed,
};

async fn start() -> Result<(Cluster, TempDir)> {
    let directory = TempDir::new()?;
    let config = tokens_file(&directory)? + "anonymous_reads = true\n";
    Ok((Cluster::start_with_tls(1, &config).await?, directory))
}

fn hold(account: Option<&str>) -> Value {
    json!({"lines": [buy("S1", 1)], "account": account, "hold_seconds": 600})
}

fn trade(account: Option<&str>) -> Value {
    json!({"name": "S1", "type": "buy", "quantity": 1, "account": account})
}

/// A one-unit buy in each request form.
fn buys(cluster: &Cluster, account: Option<&str>) -> [RequestBuilder; 5] {
    let legacy = json!({"stock_name": "S1", "trade_type": "buy", "quantity": 1, "account": account});
    let field = account.map(|account| format!("&account={account}")).unwrap_or_default();
    let mut in_batch = trade(account);
    in_batch["key"] = json!(format!("batch{field}"));
    [
        post(cluster, "/orders").json(&trade(account)),
        post(cluster, "/orders").json(&legacy),
        post(cluster, "/order").body(format!("name=S1&order_type=buy&quantity=1{field}")),
        post(cluster, "/orders/batch").json(&json!({"orders": [in_batch]})),
        post(cluster, "/baskets").json(&json!({"lines": [buy("S1", 1)], "account": account})),
    ]
}

/// Checks a rejection's status and reason. Legacy errors have no kind.
async fn is_refused(request: RequestBuilder, status: u16, reason: &str) -> Result<()> {
    let response = request.send().await?;
    assert_eq!(response.status(), status, "{}", response.url());
    check_reason(&response.text().await?, reason)
}

#[tokio::test]
async fn tokens_change_only_their_own_accounts_baskets_and_orders() -> Result<()> {
    let (cluster, _directory) = &start().await?;
    for account in ["alice", "bob"] {
        data(post(cluster, "/baskets").bearer_auth("till").json(&hold(Some(account)))).await?;
    }
    let other_token = (ErrorKind::Forbidden, "only the token that created this");
    for (path, for_alice, permitted) in [
        ("/baskets/1/confirm", other_token, "till"),
        ("/orders/1/returns", other_token, "boss"),
        ("/baskets/2/cancel", (ErrorKind::BasketNotFound, "basket not found"), "boss"),
    ] {
        for (token, (kind, reason)) in [("shop", other_token), ("alice", for_alice)] {
            let error = expect_error(keyed(cluster, path, path).bearer_auth(token), kind, reason).await?;
            assert_eq!(error["outcome"], "not_applied");
        }
        data(post(cluster, path).bearer_auth(permitted)).await?;
    }
    for (token, account) in [("till", Some("bob")), ("alice", None), ("alice", Some("alice"))] {
        for request in buys(cluster, account) {
            assert_eq!(request.bearer_auth(token).send().await?.status(), 200, "{token} for {account:?}");
        }
    }
    for request in buys(cluster, Some("bob")) {
        is_refused(request.bearer_auth("alice"), 403, "the token is bound to account 'alice'").await?;
    }
    expect_error(post(cluster, "/orders/3/returns").bearer_auth("alice"), ErrorKind::OrderNotFound, "order not found")
        .await?;
    data(post(cluster, "/orders/8/returns").bearer_auth("alice")).await?;
    for (token, account, quantity) in [("alice", "alice", 9), ("guest", "bob", 5)] {
        let account = data(get(cluster, &format!("/accounts/{account}")).bearer_auth(token)).await?;
        assert_eq!(account["positions"], json!([{"name": "S1", "quantity": quantity, "held": 0}]));
    }
    Ok(())
}

#[tokio::test]
async fn a_bound_token_sees_no_other_account() -> Result<()> {
    let (cluster, _directory) = &start().await?;
    let accounts = [Some("bob"), Some("alice"), None];
    for account in accounts {
        data(post(cluster, "/orders").bearer_auth("till").json(&trade(account))).await?;
        data(post(cluster, "/baskets").bearer_auth("till").json(&hold(account))).await?;
    }
    let read = |path: &str| get(cluster, path).bearer_auth("alice");
    for path in ["/orders/", "/orders?order_no=", "/order?order_number=", "/baskets/"] {
        assert_eq!(read(&format!("{path}2")).send().await?.status(), 200, "{path}");
        for other in [1, 3] {
            let reason = if path == "/baskets/" { "basket not found" } else { "order not found" };
            is_refused(read(&format!("{path}{other}")), 404, reason).await?;
        }
    }
    for path in ["/orders", "/orders?name=S1", "/orders?order=desc", "/baskets"] {
        assert_eq!(column(&data(read(path)).await?, "account"), json!(["alice"]), "{path}");
    }
    // The first order and the first hold are hidden, so no cursor may reveal them.
    for path in ["/orders?name=S1&limit=1", "/baskets?limit=1"] {
        let page: Value = read(path).send().await?.json().await?;
        assert_eq!((column(&page["data"], "account"), &page["next_after"]), (json!(["alice"]), &Value::Null), "{path}");
    }
    let mut bound = Followed::of(read("/orders/stream?after=0").timeout(WAIT_MAX)).await?;
    assert_eq!(bound.until("hidden:2").await?.len(), 1);
    let chosen = get(cluster, "/orders/stream?account=alice").bearer_auth("guest").timeout(WAIT_MAX);
    let streams = [bound, Followed::of(chosen).await?];
    // The earlier orders came from the leader. These come from the frontend's buffer.
    for account in accounts {
        data(post(cluster, "/orders").bearer_auth("till").json(&trade(account))).await?;
    }
    for mut stream in streams {
        assert_eq!(stream.until("hidden:5").await?.len(), 1);
    }
    is_refused(get(cluster, "/orders/3"), 401, "missing token").await?;
    Ok(())
}

#[tokio::test]
async fn a_token_that_is_bound_anew_loses_its_earlier_account() -> Result<()> {
    let (cluster, directory) = &start().await?;
    let change = |path, key| keyed(cluster, path, key).bearer_auth("alice");
    let read = |path: &str| get(cluster, path).bearer_auth("alice");
    data(change("/baskets", "hold").json(&hold(None))).await?;
    let changes = [("/baskets/1/confirm", "pay"), ("/orders/1/returns", "refund")];
    for (path, key) in changes {
        data(change(path, key)).await?;
    }
    let stream = read("/orders/stream").timeout(WAIT_MAX).send().await?.error_for_status()?;

    let file = directory.path().join("tokens.toml");
    fs::write(&file, fs::read_to_string(&file)?.replace("account = \"alice\"", "account = \"bob\""))?;
    let rebound = json!({"name": "alice", "scopes": ["read", "trade"], "account": "bob"});
    wait_until("the token is bound anew", || async {
        data(read("/token")).await.ok().filter(|token| *token == rebound)
    })
    .await?;

    data(post(cluster, "/orders").bearer_auth("till").json(&trade(Some("alice")))).await?;
    assert!(!stream.text().await?.contains("event: order"));
    for ((path, key), kind) in changes.into_iter().zip([ErrorKind::BasketNotFound, ErrorKind::OrderNotFound]) {
        assert_eq!(expect_error(change(path, key), kind, "not found").await?["outcome"], "unknown");
        expect_error(read(&format!("/orders/by-key/{key}")), ErrorKind::KeyNotFound, "key not found").await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_admin_cancels_what_one_token_holds() -> Result<()> {
    let (cluster, _directory) = &start().await?;
    for token in ["alice", "till", "alice"] {
        data(post(cluster, "/baskets").bearer_auth(token).json(&hold(None))).await?;
    }
    expect_error(
        get(cluster, "/baskets?token=alice").bearer_auth("till"),
        ErrorKind::Forbidden,
        "needs the scope 'admin'",
    )
    .await?;
    let said =
        cluster.run_bazaar("cancel", &["basket", "holds", "--made-by", "alice", "--cancel", "--token", "boss"]).await?;
    // A slow command first prints what it is waiting for.
    assert_eq!(said.lines().last(), Some("cancelled 2 holds"));
    assert_eq!(column(&data(get(cluster, "/baskets").bearer_auth("boss")).await?, "id"), json!([2]));
    Ok(())
}

#[tokio::test]
async fn a_stream_shows_a_token_only_its_own_keys() -> Result<()> {
    let (cluster, _directory) = &start().await?;
    let mut stream = Followed::of(get(cluster, "/orders/stream?after=0").bearer_auth("till").timeout(WAIT_MAX)).await?;
    for (token, shown) in [("till", "cart-7"), ("shop", "hidden:2")] {
        data(keyed(cluster, "/orders", "cart-7").bearer_auth(token).json(&trade(None))).await?;
        stream.until(shown).await?;
    }
    Ok(())
}
