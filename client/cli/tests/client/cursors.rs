//! Where `bazaar orders` starts to read, which gaps it accepts, and where it says to continue.

use std::{
    net::Shutdown,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::Stdio,
};

use bazaar_protocol::ErrorKind;
use serde_json::{Value, json};

use crate::{
    canned::{Canned, TIME, order, refusal},
    support::{ended, in_time, text},
};

/// A stream of this cluster that starts after the order `start`.
fn stream(cluster: &str, start: u64, orders: &[Value]) -> Value {
    let events = orders.iter().map(|order| format!("id: {}@{cluster}\ndata: {order}\n\n", order["number"]));
    format!("event: start\nid: {start}@{cluster}\ndata: {{}}\n\n{}", String::from_iter(events)).into()
}

fn plain(number: u64) -> Value {
    order(number, json!({}))
}

#[tokio::test]
async fn following_prints_the_matching_orders_and_then_the_cursor_with_its_cluster() {
    let server = Canned::start().await;
    let mug = order(5, json!({"name": "mug", "account": "ann", "basket": 2, "returns": 1}));
    server.bodies("GET /orders/stream", [stream("c1", 0, &[plain(3), mug])]);
    let output = server.run("orders --follow --after 0 --account ann --stock mug --limit 1").await;
    let line =
        "        5  buy            3  mug                     2.50  version 4  k  account ann  basket 2  returns 1\n";
    assert_eq!([text(&output.stdout), text(&output.stderr)], [line, "continue with --after 5@c1\n"]);
    assert_eq!(server.requests("GET /orders")[1].line, "GET /orders/stream?account=ann&after=0");
}

#[tokio::test]
async fn a_token_of_one_account_may_skip_an_order_but_not_get_one_twice() {
    let server = Canned::start().await;
    server.data("GET /token", json!({"scopes": ["read"], "account": "ann"}));
    server.bodies("GET /orders/stream", [stream("c1", 0, &[plain(3), plain(3)])]);
    ended(&server.run("orders --follow --limit 2").await, 1, "skipped from order 3 to order 3");
    assert_eq!(server.requests("GET /orders").len(), 1);
}

#[tokio::test]
async fn a_backlog_comes_from_pages_only_if_it_exceeds_one_and_the_cursor_is_of_this_cluster() {
    let server = Canned::start().await;
    let paged = 7;
    let streamed = 8;
    server.data("GET /orders", json!([plain(paged)]));
    for (after, end, cluster, first) in [
        ("0", 1_001, "restored-1", paged),
        ("0", 1_000, "restored-1", streamed),
        ("5", 2_000, "c1", paged),
        ("5", 2_000, "restored-1", streamed),
        ("0@old", 2_000, "c1", streamed),
    ] {
        server.bodies("GET /orders/stream", [stream(cluster, end, &[]), stream(cluster, 0, &[plain(streamed)])]);
        let output =
            server.run(&format!("orders --follow --after {after} --account ann --limit 1 --output json")).await;
        assert_eq!(text(&output.stderr), "");
        let printed: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(printed["cursor"], format!("{first}@{cluster}"), "{after} of {end}@{cluster}");
        let requests = server.requests("GET /orders");
        assert_eq!(requests.len(), 2);
        if first == paged {
            assert_eq!(requests[1].line, format!("GET /orders?account=ann&limit=1&after={after}"));
        }
    }
    server.bodies("GET /orders/stream", [stream("c1", 2_000, &[])]);
    ended(&server.run("orders --follow --after 5 --limit 1").await, 1, "skipped from order 5 to order 7");
}

#[tokio::test]
async fn a_backlog_of_events_comes_from_pages_too() {
    let server = Canned::start().await;
    let event = |number: u64| json!({"number": number, "time": TIME, "type": "stock_changed", "changes": []});
    server.data("GET /events", json!([event(6), event(7)]));
    server.bodies("GET /events/stream", [stream("c1", 2_000, &[])]);
    let printed = server.printed("orders --events --follow --after 5 --limit 2 --output json").await;
    let cursors = printed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["cursor"].take());
    assert_eq!(Vec::from_iter(cursors), ["6@c1", "7@c1"]);
}

#[tokio::test]
async fn an_account_that_fails_midway_has_no_cursor_to_continue_with() {
    let server = Canned::start().await;
    let positions = [json!({"name": "lamp", "quantity": 1, "held": 0})];
    let page = json!({"data": {"id": "ann", "positions": positions}, "next_after": "lamp"});
    server.bodies("GET /accounts/ann", [page, refusal(ErrorKind::Forbidden)]);
    ended(&server.run("account ann").await, 5, "; the list is incomplete, so run the command again\n");
}

#[tokio::test]
async fn a_closed_stdout_ends_the_reading_without_a_cursor() {
    let server = Canned::start().await;
    for flags in ["--all", "--follow --all"] {
        let pages = (1..=20).map(|number| json!({"data": [plain(number)], "next_after": number}));
        server.bodies("GET /orders", pages);
        server.bodies("GET /orders/stream", [stream("c1", 2_000, &[])]);
        // Unlike a pipe, this stays closed while another thread's child has a copy of the other end.
        let (stdout, _reader) = UnixStream::pair().unwrap();
        stdout.shutdown(Shutdown::Write).unwrap();
        let mut command = server.command(&format!("orders {flags} --output csv"));
        let child = command.stdout(OwnedFd::from(stdout)).stderr(Stdio::piped()).spawn().unwrap();
        let output = in_time(child.wait_with_output()).await.unwrap();
        assert_eq!((output.status.code(), text(&output.stderr).as_str()), (Some(0), ""));
        assert!(server.requests("GET /orders?").len() < 10);
    }
}

#[tokio::test]
async fn the_newest_orders_are_counted_if_their_numbers_can_have_gaps() {
    let server = Canned::start().await;
    for (filter, account) in [(" --stock lamp", None), (" --account ann", None), ("", Some("ann"))] {
        server.data("GET /token", json!({"scopes": ["read"], "account": account}));
        server.data("GET /orders", json!([plain(5_000), plain(3)]));
        server.printed(&format!("orders --limit 1001{filter}")).await;
        let list = server.requests("GET /orders").pop().unwrap().line;
        assert!(list.ends_with("before=5001&limit=1000&after=2"), "{list}");
    }
}

#[tokio::test]
async fn orders_that_arrive_during_a_list_of_the_newest_do_not_extend_it() {
    let server = Canned::start().await;
    server.data("GET /token", json!({"scopes": ["read"]}));
    for (newest, query) in
        [(json!([plain(5_000)]), "before=5001&limit=1000&after=3999"), (json!([]), "before=1&limit=1000&after=0")]
    {
        server.data("GET /orders", newest);
        server.printed("orders --limit 1001").await;
        assert_eq!(server.requests("GET /orders").pop().unwrap().line, format!("GET /orders?{query}"));
    }
}

#[tokio::test]
async fn a_short_table_has_the_same_columns_on_all_pages_and_only_those_that_it_needs() {
    let server = Canned::start().await;
    let pages =
        [json!({"data": [plain(1)], "next_after": 1}), json!({"data": [order(2, json!({"name": "lampshade"}))]})];
    server.bodies("GET /orders", pages);
    let expected = format!(
        " ORDER  TIME                      NAME       TYPE  QUANTITY  PRICE  STOCK VERSION  KEY  REFERENCE\n \
         1      {TIME}  lamp       buy   3         2.50   4              k\n \
         2      {TIME}  lampshade  buy   3         2.50   4              k\n"
    );
    assert_eq!(server.printed("orders --all").await, expected);
    server.data("GET /orders/1", plain(1));
    assert!(server.printed("order 1@old").await.contains("  KEY  REFERENCE\n"));
    assert_eq!(server.requests("GET /orders/1")[0].cluster.as_deref(), Some("old"));
}

#[tokio::test]
async fn a_list_that_fails_prints_all_that_it_has_read_and_nothing_else() {
    let server = Canned::start().await;
    server.bodies("GET /orders", [json!({"data": [plain(1)], "next_after": 1}), refusal(ErrorKind::WrongCluster)]);
    let output = server.run("orders --all --after 0@old --output json").await;
    ended(&output, 5, "continue with --after 1@old");
    assert!(text(&output.stdout).ends_with("\n    }\n"), "{output:?}");
    assert_eq!(text(&server.run("orders --all --output csv").await.stdout), "");
}

#[tokio::test]
async fn a_list_is_read_only_from_the_cluster_of_its_cursor() {
    let server = Canned::start().await;
    for (line, route) in [("orders", "GET /orders"), ("orders --events", "GET /events")] {
        server.refuse(route, ErrorKind::WrongCluster);
        ended(&server.run(&format!("{line} --after 5@old")).await, 5, "wrong_cluster");
        assert_eq!(server.requests(route)[0].cluster.as_deref(), Some("old"), "{line}");
    }
}

#[tokio::test]
async fn a_variable_gives_way_only_to_a_typed_flag_that_conflicts_with_it() {
    let server = Canned::start().await;
    server.data("GET /events", json!([]));
    let run = async |line, variables: &[(&str, &str)]| {
        let mut command = server.command(line);
        command.env("BAZAAR_ORDERS_LIMIT", "7").env("BAZAAR_ORDERS_FOLLOW", "yes").envs(variables.iter().copied());
        in_time(command.output()).await.unwrap()
    };
    ended(&run("orders --events --since 2026-03-01T09:30:00Z", &[("BAZAAR_ORDERS_ALL", "off")]).await, 0, "");
    assert!(server.requests("GET /events")[0].line.ends_with("&limit=7&after=0"));
    ended(&run("orders --events", &[("BAZAAR_ORDERS_SINCE", TIME)]).await, 2, "cannot be used with");
}
