//! What the trading commands report when a request fails halfway, or gets a response that they cannot use.

use std::{fs, process::Output};

use axum::{
    Json, Router,
    extract::Path,
    http::StatusCode,
    routing::{get, post},
};
use bazaar_protocol::ErrorKind;
use serde_json::{Value, json};
use tokio::{io::AsyncReadExt, net::TcpListener};

use crate::{
    canned::{Canned, TIME, order, refusal, stock},
    fake::{Fake, error},
    support::{bazaar, closed_port, command, ended, in_time, text, write_config},
};

/// Runs a command whose arguments contain no spaces.
async fn run(fake: &Fake, line: &str) -> Output {
    bazaar(fake, &Vec::from_iter(line.split(' '))).await
}

/// Imports a file with this content. The catalog is at the address of `fake`.
async fn import(fake: &Fake, content: &str, flags: &[&str]) -> Output {
    let directory = tempfile::tempdir().unwrap();
    let addresses = [fake.address, fake.another().await, fake.another().await, fake.another().await];
    let config = write_config(directory.path(), addresses);
    let path = directory.path().join("stocks.csv");
    fs::write(&path, content).unwrap();
    bazaar(fake, &[&["stocks", "import", path.to_str().unwrap(), "--config", &config], flags].concat()).await
}

#[tokio::test]
async fn repeated_trades_stop_at_the_first_rejection_and_say_how_many_happened() {
    let fake = Fake::start().await;
    ended(&run(&fake, "buy BoarCo 400 --repeat 5").await, 5, "after 2 accepted trades: insufficient_quantity");
    assert_eq!(fake.state().keys.len(), 3);
}

#[tokio::test]
async fn repeated_trades_stop_at_an_unknown_outcome_and_name_the_key_of_that_trade() {
    let server = Canned::start().await;
    let mut unknown = refusal(ErrorKind::OutcomeUnknown);
    unknown["error"]["outcome"] = "unknown".into();
    server.bodies("POST /orders", [json!({"data": order(7, json!({}))}), unknown]);
    let output = server.run("buy lamp 3 --repeat 3 --output json").await;
    ended(&output, 4, "after 1 accepted trade");
    let [_, second] = server.requests("POST").try_into().unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&output.stderr).unwrap()["error"]["key"], second.key.unwrap());
}

#[tokio::test]
async fn the_report_of_repeated_trades_has_the_first_and_the_last_order_and_their_cluster() {
    let server = Canned::start().await;
    let receipts = [7, 8, 9].map(|number| json!({"data": order(number, json!({"transaction_number": number}))}));
    server.bodies("POST /orders", receipts);
    let report: Value = serde_json::from_str(&server.printed("buy lamp 3 --repeat 3 --output json").await).unwrap();
    assert_eq!([&report["first"]["number"], &report["last"]["number"], &report["number"]], [7, 9, 9]);
    assert_eq!([&report["accepted"], &report["replayed"], &report["repeated"]["count"]], [3, 0, 3]);
    assert_eq!(report["cluster_id"], "c1");
}

#[tokio::test]
async fn repeated_lookups_show_the_last_response() {
    let server = Canned::start().await;
    server.bodies(
        "GET /stocks/lamp",
        [7, 8, 9].map(|version| json!({"data": stock("lamp", json!({"version": version}))})),
    );
    let report: Value = serde_json::from_str(&server.printed("query lamp --repeat 3 --output json").await).unwrap();
    assert_eq!(report["stock"]["version"], 9);
}

#[tokio::test]
async fn after_a_broken_connection_a_lookup_is_unavailable_and_a_trade_is_unknown() {
    let fake = Fake::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        loop {
            listener.accept().await.unwrap().0.read_u8().await.ok();
        }
    });
    let lookup = run(&fake, &format!("query BoarCo --url {url}")).await;
    ended(&lookup, 3, &format!("the request to {url} failed"));
    let trade = run(&fake, &format!("buy BoarCo 1 --url {url}")).await;
    ended(&trade, 4, "retry safely with --key");
    ended(&trade, 4, "error: outcome unknown: ");
    // Without its key, another attempt could trade twice.
    assert!(!text(&trade.stderr).contains("try again"), "{trade:?}");
}

#[tokio::test]
async fn cancelling_all_holds_skips_those_that_have_ended_but_no_other_failure() {
    for (status, kind, code, printed) in
        [(409, "basket_confirmed", 0, "cancelled 2 holds\n"), (403, "forbidden", 5, "")]
    {
        let fake = Fake::start().await;
        fake.state().holds.extend([1, 2, 3]);
        let refuse = async move || {
            let error = json!({"code": status, "message": "not this one", "kind": kind, "outcome": "not_applied"});
            (StatusCode::from_u16(status).unwrap(), Json(json!({"error": error})))
        };
        let fake = fake.overriding(Router::new().route("/baskets/2/cancel", post(refuse))).await;
        let output = run(&fake, "basket holds --made-by app --cancel").await;
        ended(&output, code, if code == 0 { "" } else { "not this one" });
        assert_eq!((text(&output.stdout).as_str(), &fake.state().holds), (printed, &[2].into()));
    }
}

#[tokio::test]
async fn an_import_goes_on_after_a_concurrent_addition_but_not_after_another_failure() {
    let fake = Fake::start().await;
    let file = "name,price,quantity\nFirst,1,1\nNewCo,1,1\n";
    let failing_with = async |kind: ErrorKind| {
        let failure = json!({"error": {"code": kind.status(), "message": "no", "kind": kind}});
        let batch =
            post(async move || Json(json!({"data": [{"name": "First", "stock_version": 1, "shortfall": 0}, failure]})));
        import(&fake.overriding(Router::new().route("/admin/stocks/batch", batch)).await, file, &[]).await
    };
    let raced = failing_with(ErrorKind::AlreadyListed).await;
    ended(&raced, 0, "");
    assert_eq!(text(&raced.stdout), "added 1 stock (First)\nalready listed and not changed: 1 stock (NewCo)\n");
    let full = failing_with(ErrorKind::TooManyStocks).await;
    ended(&full, 5, "NewCo failed after 1 of 2 changes: no; removed stocks count too");
    assert_eq!(text(&full.stdout), "");

    let denied = Router::new().route("/admin/stocks/batch", post(async || error(ErrorKind::Forbidden)));
    let denied = import(&fake.overriding(denied).await, file, &[]).await;
    ended(&denied, 5, "use a token with the 'manage' scope; run this again to continue");
    ended(&denied, 5, "forbidden; check --token and --certificate; without operator access");
    ended(&denied, 5, "First failed after 0 of 2 changes");
}

#[tokio::test]
async fn an_import_without_update_names_the_rules_that_it_has_not_applied() {
    let fake = Fake::start().await;
    for (column, value) in [("sellers", "nobody"), ("max_per_account", "2"), ("is_open", "false")] {
        let output = import(&fake, &format!("name,price,quantity,{column}\nBoarCo,15.99,1000,{value}\n"), &[]).await;
        ended(&output, 0, "");
        assert!(text(&output.stdout).contains("different rules in the file, not applied: 1 stock"), "{output:?}");
    }
    assert!(fake.state().keys.is_empty(), "a change was sent");
}

#[tokio::test]
async fn an_import_refuses_an_unknown_field_and_a_time_without_a_zone() {
    let fake = Fake::start().await;
    let file = "name,price,quantity\nNewCo,1,1\n";
    for (flags, reason) in [
        (&["--column", "cost=price"][..], "expected FIELD=COLUMN"),
        (&["--column", "price"], "expected FIELD=COLUMN, where FIELD is one of name, price, quantity"),
        (&["--update", "--counted-at", "2026-03-01T18:00:00"], "expected a time with its zone"),
    ] {
        ended(&import(&fake, file, flags).await, 2, reason);
    }
    assert!(fake.state().keys.is_empty(), "a change was sent");
}

#[tokio::test]
async fn a_column_for_on_hand_is_read_as_the_quantity() {
    let fake = Fake::start().await;
    ended(&import(&fake, "name,price,Shelf\nNewCo,1,7\n", &["--column", "on_hand=Shelf"]).await, 0, "");
    let state = fake.state();
    assert_eq!(state.stocks.values().find(|stock| stock.name.as_str() == "NewCo").unwrap().quantity, 7);
}

#[tokio::test]
async fn the_command_that_an_import_suggests_keeps_the_columns() {
    let fake = Fake::start().await;
    fake.make_orders(1);
    let flags = ["--update", "--column", "name=SKU", "--column", "quantity=Left"];
    let output = import(&fake, "SKU,price,Left\nBoarCo,2,1000\n", &flags).await;
    ended(&output, 2, "could put sold units");
    ended(&output, 2, "/stocks.csv, so nothing was changed: ");
    ended(&output, 2, "say when it was taken, as in --counted-at 2");
    let stderr = text(&output.stderr);
    assert!(stderr.contains("quantity= --column 'name=SKU'") && !stderr.contains("quantity=Left"), "{stderr}");
    assert!(!stderr.contains("--dry-run"), "{stderr}");
}

#[tokio::test]
async fn a_stock_change_needs_the_catalog_only_if_the_frontend_cannot_take_it() {
    let fake = Fake::start().await;
    let fake = fake.overriding(Router::new().route("/token", get(async || error(ErrorKind::Unauthenticated)))).await;
    let directory = tempfile::tempdir().unwrap();
    let add = ["stocks", "add", "NewCo", "--price", "1", "--quantity", "1", "--token", "secret"];
    // Without a configuration, the frontend's refusal is final.
    let alone = in_time(command(&fake, &add).current_dir(directory.path()).output()).await.unwrap();
    ended(&alone, 5, "unauthenticated");

    let (_reserved, closed) = closed_port().await;
    let addresses = [closed, fake.another().await, fake.another().await, fake.another().await];
    let config = write_config(directory.path(), addresses);
    let output = bazaar(&fake, &[&add[..], &["--config", &config]].concat()).await;
    ended(&output, 3, &format!("cannot connect to the catalog at http://{closed}"));
    assert!(fake.state().keys.is_empty(), "a change was sent");
}

#[tokio::test]
async fn a_list_whose_cursor_stands_still_fails_instead_of_looping() {
    let stuck = get(async || Json(json!({"data": [], "next_after": 7})));
    let fake = Fake::start().await.overriding(Router::new().route("/orders", stuck)).await;
    let output = run(&fake, "orders --after 0 --all").await;
    ended(&output, 1, "the pagination cursor did not advance");
    ended(&output, 1, &format!("error: {} is not a bazaar frontend (", fake.url()));
}

/// A server whose feeds always send this.
async fn streaming(content_type: &'static str, body: String) -> Fake {
    let stream = get(async move |_: Path<String>| ([("content-type", content_type)], body));
    Fake::start().await.overriding(Router::new().route("/{feed}/stream", stream)).await
}

const START: &str = "event: start\nid: 0\ndata: {}\n\n";

#[tokio::test]
async fn following_fails_for_a_response_that_is_not_a_feed_of_orders() {
    for (content_type, body, reason) in [
        ("text/html", START.to_owned(), "its content type is not text/event-stream"),
        ("text/event-stream", format!("{START}event: order\nid: 1\ndata: {{}}\n\n"), "missing field"),
    ] {
        let output = run(&streaming(content_type, body).await, "orders --follow").await;
        ended(&output, 1, reason);
        assert!(!text(&output.stderr).contains("continue with"), "{output:?}");
    }
}

#[tokio::test]
async fn following_the_events_of_one_stock_leaves_out_the_others() {
    let event = |(number, names): (u64, &[&str])| {
        let changes = Vec::from_iter(names.iter().map(|name| json!({"name": name, "on_hand": 1, "held": 0})));
        let data = json!({"number": number, "time": TIME, "type": "stock_changed", "changes": changes, "basket": 7});
        format!("event: event\nid: {number}\ndata: {data}\n\n")
    };
    let events = [(1, &["GameStart"][..]), (2, &["GameStart", "BoarCo"])].map(event).concat();
    let fake = streaming("text/event-stream", format!("{START}{events}")).await;
    let output = run(&fake, "orders --events --follow --stock BoarCo --limit 1 --output json").await;
    ended(&output, 0, "");
    assert_eq!(serde_json::from_slice::<Value>(&output.stdout).unwrap()["number"], 2);
    assert_eq!(
        text(&run(&fake, "orders --events --follow --stock BoarCo --limit 1").await.stdout),
        format!("        2  {TIME}  stock_changed   GameStart on hand +1, BoarCo on hand +1  basket 7\n")
    );
}
