//! What the commands for baskets and returns send, and how they explain a rejection.

use bazaar_protocol::ErrorKind;
use serde_json::{Value, json};

use crate::{
    canned::{Canned, TIME, order, refusal, with},
    support::{ended, in_time, text},
};

fn hold() -> Value {
    json!({
        "id": 5, "state": "held", "version": 2, "lines": [{"name": "lamp", "type": "buy", "quantity": 3, "price": 2.5}],
        "total": 7.5, "orders": [], "time": TIME, "expires": TIME, "account": "ann", "reference": "r", "key": "first",
    })
}

#[tokio::test]
async fn a_basket_command_sends_only_what_the_user_has_given() {
    let server = Canned::start().await;
    let shown = format!(
        " ORDER  NAME  TYPE  QUANTITY  PRICE\n -      lamp  buy   3         2.50\n\
         basket 5: held until {TIME}, version 2, total 7.50, account ann, reference r"
    );
    server.data("GET /baskets/5", hold());
    assert_eq!(server.printed("basket show 5").await, format!("{shown}\n"));
    let lines = json!([{"name": "lamp", "type": "buy", "quantity": 3}]);
    let priced = json!([{"name": "lamp", "type": "buy", "quantity": 3, "price": 2.25, "limit_price": 4.5}]);
    let two = json!([lines[0], {"name": "mug", "type": "sell", "quantity": 2}]);
    for (line, path, body) in [
        (
            "new buy lamp 3=2.25@4.50 --hold-seconds 60 --account ann --reference r",
            "",
            json!({"lines": priced, "hold_seconds": 60, "account": "ann", "reference": "r"}),
        ),
        ("new buy lamp 3 sell mug 2", "", json!({"lines": two})),
        ("change 5 --hold-seconds 60", "/5/change", json!({"hold_seconds": 60})),
        ("change 5 buy lamp 3", "/5/change", json!({"lines": lines})),
        ("change 5 buy lamp 3 --hold-seconds 60", "/5/change", json!({"lines": lines, "hold_seconds": 60})),
        ("change 5 --file -", "/5/change", json!({"lines": lines})),
        ("confirm 5 --version 2", "/5/confirm", json!({"version": 2})),
    ] {
        server.data(&format!("POST /baskets{path}"), hold());
        let output = server.run_with(&format!("basket {line} --key k"), "buy lamp 3").await;
        assert_eq!(text(&output.stdout), format!("{shown}, key k\n"), "{output:?}");
        let change = server.change();
        assert_eq!((change.body, change.key.as_deref()), (body, Some("k")));
    }
    server.data("POST /baskets/5/cancel", with(hold(), json!({"state": "cancelled"})));
    let again = server.printed("basket cancel 5 --key again").await;
    assert!(again.contains("5: cancelled, ") && again.ends_with("(duplicate key; current state shown)\n"), "{again}");
}

#[tokio::test]
async fn a_return_restocks_everything_unless_the_user_says_otherwise() {
    let server = Canned::start().await;
    server.data("POST /baskets/5/returns", json!({"orders": [8, 9], "total": -7.5}));
    let returned = json!({"type": "sell", "returns": 7, "restock": false, "account": "ann"});
    server.data("POST /orders/7/returns", order(8, returned));
    let of_basket = "returned 2 lines (orders 8, 9), total -7.50";
    let of_order = "order 8: returned 3 lamp from order 7 at 2.50, not restocked, account ann, key k";
    for (line, body, printed) in [
        ("basket return 5", json!({}), of_basket.to_owned()),
        ("basket return 5 --no-restock", json!({"restock": false}), of_basket.to_owned()),
        (
            "basket return 5 0:2 --no-restock --key again",
            json!({"lines": [{"index": 0, "quantity": 2}], "restock": false}),
            format!("{of_basket} (duplicate key; nothing changed)"),
        ),
        ("return 7", json!({}), of_order.to_owned()),
        ("return 7 --no-restock", json!({"restock": false}), of_order.to_owned()),
        ("return 7 3 --no-restock", json!({"quantity": 3, "restock": false}), of_order.to_owned()),
    ] {
        assert_eq!(server.printed(line).await, printed + "\n");
        assert_eq!(server.change().body, body);
    }
}

#[tokio::test]
async fn a_return_is_sent_with_the_key_of_the_user() {
    let server = Canned::start().await;
    server.data("POST /baskets/5/returns", json!({"orders": [8], "total": -7.5}));
    server.data("POST /orders/7/returns", order(8, json!({"type": "sell", "returns": 7})));
    for line in ["return 7", "basket return 5"] {
        server.printed(&format!("{line} --key refund-1")).await;
        assert_eq!(server.change().key.as_deref(), Some("refund-1"), "{line}");
    }
}

#[tokio::test]
async fn a_rejected_return_says_if_the_basket_was_never_bought_or_lacks_the_line() {
    let server = Canned::start().await;
    server.refuse("POST /baskets/5/returns", ErrorKind::ReturnLimit);
    server.data("GET /baskets/5", hold());
    let output = server.run("basket return 5").await;
    ended(&output, 5, "nothing was returned: basket 5 is a hold; to release its units, run: ");
    ended(&output, 5, &format!(" basket cancel 5 --url {}\n", server.fake.url()));
    server.data("GET /baskets/5", with(hold(), json!({"state": "expired"})));
    ended(
        &server.run("basket return 5").await,
        5,
        "nothing was returned: basket 5 is expired, so nothing was bought\n",
    );
    server.data("GET /baskets/5", with(hold(), json!({"state": "confirmed"})));
    ended(&server.run("basket return 5").await, 5, "error: return_limit\n");

    let mut rejection = refusal(ErrorKind::BasketRejected);
    rejection["error"]["lines"] = json!([{"index": 1, "kind": "order_not_found", "message": "order not found"}]);
    server.bodies("POST /baskets/5/returns", [rejection]);
    let missing = "the line with index 1: the basket has no such line; its first line has index 0\n";
    ended(&server.run("basket return 5 1:1").await, 5, missing);
}

#[tokio::test]
async fn a_hold_that_sells_is_not_sent() {
    let server = Canned::start().await;
    for line in ["basket new sell lamp 1 --hold-seconds 60", "basket change 5 sell lamp 1"] {
        ended(&server.run(line).await, 2, "only buys can be held");
    }
    assert!(server.requests("").is_empty());
}

#[tokio::test]
async fn a_return_that_names_a_line_twice_is_not_sent() {
    let server = Canned::start().await;
    ended(&server.run("basket return 5 0:1 0:1").await, 2, "the index 0 appears twice");
    assert!(server.requests("").is_empty());
}

#[tokio::test]
async fn a_quoted_amount_never_becomes_part_of_the_name() {
    let server = Canned::start().await;
    server.data("POST /baskets", hold());
    let line = json!({"name": "lamp", "type": "buy", "quantity": 1_200, "limit_price": 16.5});
    for words in [&["buy", "lamp", "1 200@16.50"][..], &["buy", "lamp", "1200@16,50 €"], &["buy lamp 1200@16.50"]] {
        ended(&in_time(server.command("basket new").args(words).output()).await.unwrap(), 0, "");
        assert_eq!(server.change().body, json!({"lines": [line]}), "{words:?}");
    }
    ended(&server.run("basket new buy lamp 1 buy mug").await, 2, "invalid line 2 \"buy mug\": expected 'buy|sell");
}

#[tokio::test]
async fn a_rejected_line_is_named_as_in_the_input() {
    let server = Canned::start().await;
    let mut rejection = refusal(ErrorKind::BasketRejected);
    rejection["error"]["lines"] = json!([{"index": 1, "kind": "insufficient_quantity", "message": "1 is left"}]);
    server.bodies("POST /baskets", [rejection.clone()]);
    server.bodies("POST /baskets/7/confirm", [rejection]);
    let input = "buy lamp 1\n\nbuy mug 2\n";
    assert_eq!(
        text(&server.run_with("basket new --file -", input).await.stderr),
        "line 3 (buy mug 2): 1 is left\nerror: basket rejected: 1 line failed, so nothing was changed\n"
    );
    let output = server.run_with("basket new --file - --output json", input).await;
    assert_eq!(serde_json::from_slice::<Value>(&output.stderr).unwrap()["error"]["lines"][0]["name"], "mug");
    // A confirmation sends no lines, so it has only the index.
    ended(&server.run("basket confirm 7").await, 5, "the line with index 1: 1 is left\n");
}

#[tokio::test]
async fn only_a_hold_that_has_changed_and_is_confirmed_without_a_version_shows_its_new_total() {
    let server = Canned::start().await;
    server.data("GET /baskets/5", hold());
    server.refuse("POST /baskets/5/confirm", ErrorKind::BasketChanged);
    let output = server.run("basket confirm 5").await;
    ended(&output, 5, "nothing was bought: hold 5 has changed, and its total is now 7.50");
    ended(&output, 5, &format!(" basket confirm 5 --version 2 --url {}\n", server.fake.url()));
    // A new key would not help in either case.
    ended(&server.run("basket confirm 5 --version 1 --key k").await, 5, "error: basket_changed\n");
    server.refuse("POST /baskets/5/confirm", ErrorKind::HoldExpired);
    ended(&server.run("basket confirm 5 --key k").await, 5, "error: hold_expired\n");
}

#[tokio::test]
async fn a_restored_cluster_shows_the_order_that_a_bare_number_now_means() {
    let server = Canned::start().await;
    server.data("GET /orders/7", order(7, json!({})));
    server.refuse("POST /orders/7/returns", ErrorKind::WrongCluster);
    ended(&server.run("return 7@old").await, 5, "error: wrong_cluster");
    assert_eq!(server.change().cluster.as_deref(), Some("old"));
    for arguments in ["", " 2 --no-restock --key=r"] {
        let output = server.run(&format!("return 7{arguments}")).await;
        ended(&output, 5, "this is now order 7: bought 3 lamp at 2.50, key k; if you mean that order, run: ");
        ended(&output, 5, &format!(" return 7@c1{arguments} --url "));
    }
    server.refuse("GET /orders/7", ErrorKind::OrderNotFound);
    let output = server.run("return 7").await;
    ended(&output, 5, "nothing was returned: the cluster was restored, and reuses order numbers; find the order with ");
    ended(&output, 5, ", and return it as NUMBER@CLUSTER\n");
    server.refuse("POST /orders/7/returns", ErrorKind::ReturnLimit);
    ended(&server.run("return 7").await, 5, "error: return_limit\n");
}

#[tokio::test]
async fn an_unknown_outcome_has_its_kind_and_key_in_json() {
    let server = Canned::start().await;
    for (kind, reason) in
        [(ErrorKind::OutcomeUnknown, "outcome_unknown"), (ErrorKind::NoLeader, "outcome unknown: no_leader")]
    {
        let mut failure = refusal(kind);
        failure["error"]["outcome"] = "unknown".into();
        server.bodies("POST /orders", [failure]);
        let output = server.run("buy lamp 3 --key k --output json --price 1.5 --limit-price 2.5 --account ann").await;
        let message = format!("{reason}; retry safely with --key k");
        assert_eq!(
            serde_json::from_slice::<Value>(&output.stderr).unwrap(),
            json!({"error": {"exit_code": 4, "kind": kind, "key": "k", "message": message}})
        );
        let body =
            json!({"name": "lamp", "type": "buy", "quantity": 3, "price": 1.5, "limit_price": 2.5, "account": "ann"});
        assert_eq!(server.change().body, body);
    }
}

#[tokio::test]
async fn the_filters_and_the_limit_of_holds_reach_the_frontend() {
    let server = Canned::start().await;
    server.data("GET /baskets", json!([]));
    for (flags, query) in [
        ("--all", "limit=1000&after=0"),
        ("--account ann --made-by web --after 4", "account=ann&token=web&limit=100&after=4"),
    ] {
        assert_eq!(server.printed(&format!("basket holds {flags}")).await, "no open holds\n");
        assert_eq!(server.requests("")[0].line, format!("GET /baskets?{query}"));
    }
}

#[tokio::test]
async fn cancelling_holds_keeps_all_filters() {
    let server = Canned::start().await;
    server.data("GET /baskets", json!([]));
    server.printed("basket holds --account ann --made-by web --after 4 --cancel").await;
    let list = server.requests("").remove(0).line;
    assert!(list.starts_with("GET /baskets?account=ann&token=web&") && list.ends_with("&after=4"), "{list}");
}
