//! The dashboard's Market view in a real browser: search, baskets, holds, returns and accounts.

use anyhow::{Result, ensure};
use bazaar_harness::{Cluster, Name, tokens::tokens_file};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::page::{CLUSTER_VIEW, Fixture, NARROW, WIDE};
use crate::browser::Browser;

/// From now on, the page gets no new stocks.
const FREEZE_STOCKS: &str = "((real) => { window.fetch = (path, options) =>
    path.startsWith('/stocks') ? new Promise(() => window.isFrozen = true) : real(path, options) })(window.fetch)";

/// A cluster without tokens ignores `token`.
async fn post(cluster: &Cluster, token: &str, path: &str, body: Value) -> Result<()> {
    let server = if path.starts_with("/admin") { cluster.url_of(Name::Catalog) } else { cluster.url() };
    let response = cluster.client().post(format!("{server}{path}")).bearer_auth(token).json(&body).send().await?;
    ensure!(response.status() == 200, "{path}: {}", response.text().await?);
    Ok(())
}

/// Waits until an element has exactly these buttons.
async fn wait_for_buttons(page: &Browser, css: &str, actions: &str) -> Result<()> {
    let buttons = format!("[...document.querySelector('{css}').querySelectorAll('button')]");
    let are_equal = format!("{buttons}.map((button) => button.dataset.action).join(' ') === '{actions}'");
    page.wait_for(&format!("{css} has the buttons '{actions}'"), &are_equal).await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn nobody_pays_more_than_the_page_showed() -> Result<()> {
    let fixture = Fixture::start("").await?;
    let page = &fixture.browser;
    let cluster = &fixture.cluster;
    page.wait_for_text("#stocks", "S9").await?;
    page.eval(FREEZE_STOCKS).await?;
    page.wait_for("no request for stocks is on its way", "window.isFrozen").await?;
    page.click("[data-key=S0] [data-action=buy]").await?;
    page.wait_for_text("#stocks [data-key=S0]", "999,999").await?;
    post(cluster, "boss", "/admin/stocks", json!({ "action": "reprice", "name": "S1", "price": 20 })).await?;
    page.click("[data-key=S1] [data-action=buy]").await?;
    page.wait_for_text("#result.bad", "20.00").await?;
    let repeat = "new KeyboardEvent('keydown', {key: 'Enter', repeat: true, bubbles: true, cancelable: true})";
    let is_pressed = page.eval(&format!("document.querySelector('[data-action=buy]').dispatchEvent({repeat})")).await?;
    ensure!(is_pressed == false, "a key that is held down buys again");

    for name in ["S0", "S1", "S2"] {
        page.click(&format!("[data-key={name}] [data-action=add]")).await?;
    }
    page.replace_text("#basket [data-key=S2] input", "2000000").await?;
    page.click("[data-action=order]").await?;
    page.wait_for_text("#basket [data-key=S1] .bad", "20.00").await?;
    page.wait_for_text("#basket [data-key=S2] .bad", "insufficient quantity").await?;
    ensure!(page.eval("document.querySelector('#basket [data-key=S0] .bad').innerText").await? == "");

    page.replace_text("#basket [data-key=S2] input", "3").await?;
    cluster.trade("other", "S5", "buy", 7).await?;
    page.wait_for_text("#orders", "bought 7 S5").await?;
    ensure!(page.eval("document.activeElement.value").await? == "3", "an update took the focus or the input");
    page.send_keys("#basket [data-key=S2] select", "s").await?;
    wait_for_buttons(page, "#basket .buttons", "order").await?;
    page.click("[data-action=order]").await?;
    page.wait_for_text("#result", "confirmed: total −11.98").await?;
    page.wait_for_text("#orders", "sold 3 S2").await?;
    wait_for_buttons(page, "#basket", "").await?;
    fixture.check_console().await
}

/// If the rows moved, a click that is meant for one stock could buy another.
#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn the_notice_of_a_lost_connection_moves_no_button() -> Result<()> {
    const PLACE: &str = "document.querySelector('[data-action=buy]').getBoundingClientRect().y";
    let mut fixture = Fixture::start("").await?;
    let page = &fixture.browser;
    page.wait_for_text("#stocks", "S9").await?;
    fixture.cluster.kill(Name::Frontend(1));
    page.wait_for("the notice is visible", "document.querySelector('#disconnected').checkVisibility()").await?;
    for width in [NARROW, WIDE] {
        page.set_appearance(width, "light").await?;
        // In one script, so that nothing else changes between the two measurements.
        let places = format!(
            "[true, false].map((hidden) => (document.querySelector('#disconnected').hidden = hidden, {PLACE}))"
        );
        let places = page.eval(&places).await?;
        ensure!(places[0] == places[1], "at a width of {width}, the notice moves a button: {places}");
    }
    Ok(())
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn an_account_finds_holds_confirms_and_returns_a_ticket() -> Result<()> {
    let fixture = Fixture::start("").await?;
    let page = &fixture.browser;
    let cluster = &fixture.cluster;
    let name = format!("{:W<64}", "T&lt+/");
    let account = "<i>a/b?\"&#";
    let listing =
        json!({ "action": "list", "name": name, "price": 5, "quantity": 9, "sellers": "owners", "max_per_account": 2 });
    post(cluster, "boss", "/admin/stocks", listing).await?;
    page.click("#stocks [data-action=next]").await?;
    page.wait_for_text("#stocks", &name).await?;
    page.send_keys("#search", "t&lt+").await?;
    wait_for_buttons(page, "#stocks", "").await?;
    page.wait_for_text("#stocks", "needs an account").await?;
    page.send_keys("#account", account).await?;
    wait_for_buttons(page, "#stocks", "buy add").await?;

    page.eval("[Date, performance].forEach((clock) => { const real = clock.now.bind(clock); clock.now = () => real() + 864e5 })").await?;
    page.replace_text("#quantity", "2").await?;
    for (action, result) in [("cancel", "has no positions"), ("confirm", "WW 2 0")] {
        page.wait_for_text("#stocks", "5.00 9").await?;
        page.send_keys("[data-action=add]", "\u{e007}").await?;
        page.click("[data-action=hold]").await?;
        let counts = "/^[89]:[0-5][0-9]$/.test(document.querySelector('[role=timer]').innerText)";
        page.wait_for("the hold counts down, although the browser is a day ahead", counts).await?;
        page.wait_for_text("#stocks", "7 2 held").await?;
        page.wait_for_text("#positions", "WW 0 2").await?;
        for width in [NARROW, WIDE] {
            page.set_appearance(width, "dark").await?;
            fixture.check_width().await?;
        }
        page.click(&format!("[data-action={action}]")).await?;
        page.wait_for_text("#positions", result).await?;
        page.wait_for_text("#holds", &format!("No open holds of {account}.")).await?;
    }
    wait_for_buttons(page, "#stocks", "sell add").await?;
    // Omitting the quantity means the remainder.
    for (left, quantity, result) in [("2", "1", "WW 1 0"), ("1", "", "has no positions")] {
        if left == "1" {
            page.wait_for_text("#orders", "1 returned").await?;
        }
        page.click("[data-action=return]").await?;
        page.wait_for_text("#return-title", &format!(": {left} T")).await?;
        ensure!(page.eval("document.querySelector('#return-quantity').max").await? == left);
        page.send_keys("#return-quantity", &format!("{quantity}\u{e007}")).await?;
        page.wait_for_text("#positions", result).await?;
    }
    wait_for_buttons(page, "#orders", "").await?;

    page.go("about:blank").await?;
    page.go(&format!("{}/ui#/market", cluster.url())).await?;
    page.click("[data-key=S0] [data-action=buy]").await?;
    page.wait_for_text("#result", &format!("bought 1 S0 at 15.99, for {account}")).await?;
    page.replace_text("#account", "a b").await?;
    page.click("[data-key=S1] [data-action=buy]").await?;
    let is_plain = r#"/^account must be .*, got "a b"$/.test(document.querySelector('#trade-result').innerText)"#;
    page.wait_for("the error does not describe the request's syntax", is_plain).await?;
    fixture.check_console().await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn a_manager_counts_and_closes_a_stock_and_a_hold_is_changed() -> Result<()> {
    let directory = TempDir::new()?;
    let cluster = Cluster::start_with_tls(1, &tokens_file(&directory)?).await?;
    let lines = [json!({ "name": "S1", "type": "buy", "quantity": 8 })];
    post(&cluster, "keeper", "/baskets", json!({ "lines": lines, "hold_seconds": 600 })).await?;
    let fixture = Fixture::open(cluster).await?;
    let page = &fixture.browser;
    page.send_keys("#token", "keeper\u{e007}").await?;
    page.wait_for_text("#stocks [data-key=S1]", "8 held").await?;
    page.click("[data-key=S1] [data-action=manage]").await?;
    page.click("#manage-open").await?;
    page.click("#manage-counted").await?;
    page.send_keys("#manage-count", "3\u{e007}").await?;
    page.wait_for_text("#result.bad", "5 more are held than exist").await?;
    wait_for_buttons(page, "#stocks [data-key=S1]", "manage").await?;
    page.wait_for_text("#stocks [data-key=S1]", "closed").await?;

    page.click("[data-action=change]").await?;
    page.replace_text("#change-lines input", "3").await?;
    page.send_keys("#change-minutes", "120\u{e007}").await?;
    page.wait_for_text("#holds", "1:59:").await?;
    page.click("[data-action=confirm]").await?;
    page.wait_for_text("#orders", "bought 3 S1").await?;
    page.send_keys("[data-action=return]", "\u{e007}").await?;
    page.click("#return-broken").await?;
    page.click("#return [value=return]").await?;
    page.wait_for_text("#orders", "not restocked").await?;
    page.send_keys("#stocks [data-key=S1] a", "\u{e007}").await?;
    page.wait_for_text("#events", "S1: hold changed").await?;
    ensure!(
        fixture
            .cluster
            .client()
            .get(format!("{}/stocks/S1", fixture.cluster.url()))
            .bearer_auth("guest")
            .send()
            .await?
            .json::<Value>()
            .await?["data"]["on_hand"]
            == 0
    );
    fixture.check_console().await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn a_bound_token_sees_nothing_of_other_accounts_and_a_visitor_nothing() -> Result<()> {
    let directory = TempDir::new()?;
    let cluster = Cluster::start_with_tls(1, &(tokens_file(&directory)? + "anonymous_reads = true\n")).await?;
    for (token, account, quantity) in [("till", "bob", 7_777), ("till", "alice", 2), ("alice", "alice", 3)] {
        let mut line = json!({ "name": "S1", "type": "buy", "quantity": quantity });
        post(&cluster, token, "/baskets", json!({ "lines": [line], "account": account, "hold_seconds": 600 })).await?;
        line["account"] = account.into();
        post(&cluster, token, "/orders", line).await?;
    }
    post(&cluster, "till", "/orders/1/returns", json!({ "quantity": 7_777 })).await?;
    post(
        &cluster,
        "till",
        "/baskets",
        json!({ "lines": [{ "name": "S2", "type": "buy", "quantity": 1 }], "account": "bob" }),
    )
    .await?;
    post(&cluster, "till", "/baskets/4/confirm", json!({})).await?;

    let leader = cluster.leader().await?;
    let last = cluster.health(leader).await?.last_log_index.unwrap_or(0);
    for (token, expected) in [("guest", [3, 3, 1, 4]), ("alice", [0, 0, 0, 4])] {
        let mut text = String::new();
        for index in 0..=last {
            let request = cluster.client().get(format!("{}/ui/log/{leader}/{index}", cluster.url())).bearer_auth(token);
            text += &request.send().await?.error_for_status()?.text().await?;
        }
        let found = ["7777", "bob", "confirm", "alice"].map(|secret| text.matches(secret).count());
        ensure!(found == expected, "{token:?} sees {found:?}: {text}");
    }

    let fixture = Fixture::open(cluster).await?;
    let page = &fixture.browser;
    page.wait_for("the page asks for a token", "!document.querySelector('#sign-in').hidden").await?;
    page.send_keys("#token", "alice\u{e007}").await?;
    page.wait_for_text("#positions", "S1 5 5").await?;
    // Another token created one of the account's two holds and one of its two orders.
    wait_for_buttons(page, "#holds", "confirm change cancel").await?;
    wait_for_buttons(page, "#orders", "return").await?;
    page.click(CLUSTER_VIEW).await?;
    // The return is the newest entry.
    page.click("#log a.cell[tabindex='0']").await?;
    page.wait_for_text("#entry", "hidden").await?;
    ensure!(page.eval("document.body.innerHTML.includes('bob')").await? == false, "the page names another account");
    fixture.check_console().await
}

#[tokio::test]
#[cfg_attr(not(feature = "browser"), ignore = "needs a browser")]
async fn a_name_is_shown_with_all_its_spaces() -> Result<()> {
    let fixture = Fixture::start("").await?;
    let page = &fixture.browser;
    let listing = json!({ "action": "list", "name": "A  b", "price": 1, "quantity": 1 });
    post(&fixture.cluster, "boss", "/admin/stocks", listing).await?;
    page.click("[data-key='A  b'] [data-action=buy]").await?;
    for css in ["#stocks", "#orders", "#result"] {
        page.wait_for_text(css, "A b").await?;
        let text = page.eval(&format!("document.querySelector('{css}').innerText")).await?;
        ensure!(text.as_str().is_some_and(|text| text.contains("A  b")), "{css} shows {text}");
    }
    fixture.check_console().await
}
