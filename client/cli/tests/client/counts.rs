//! What changes of stocks and imports send, and how they keep a count from putting sold units on sale again.

use bazaar_protocol::{ErrorKind, api::admin::ListingBody};
use serde_json::{Value, json};

use crate::{
    canned::{Canned, TIME, order, refusal, stock, with},
    support::{ended, text},
};

const IMPORT: &str = "stocks import - --token t";
const OUTDATED: &str = "it was added, counted, restocked or lowered after --counted-at; count it again";

/// Parses a change as a server does, to which most fields that are null are missing.
fn parsed(body: &Value) -> ListingBody {
    serde_json::from_str(&body.to_string()).unwrap()
}

fn receipt(name: &str, shortfall: u64) -> Value {
    json!({"name": name, "stock_version": 6, "shortfall": shortfall})
}

fn traded(name: &str) -> Value {
    stock(name, json!({"trade_volume": 9}))
}

fn event(name: &str, on_hand: i64, more: Value) -> Value {
    let changes = [json!({"name": name, "on_hand": on_hand, "held": 0})];
    with(json!({"number": 1, "time": TIME, "changes": changes}), more)
}

/// The event of a buy of 3 units.
fn bought(name: &str, version: u64) -> Value {
    event(name, -3, json!({"type": "order", "order": order(1, json!({"name": name, "stock_version": version}))}))
}

/// The event of a manager's change.
fn managed(name: &str, version: u64, on_hand: i64) -> Value {
    let stock = stock(name, json!({"version": version, "removed": false}));
    event(name, on_hand, json!({"type": "stock_changed", "stock": stock}))
}

/// Prepares the responses to the reads of one import.
fn has_stocks(server: &Canned, listed: &[Value], removed: &[Value]) {
    server.bodies("GET /stocks", [json!({"data": listed}), json!({"data": removed})]);
}

#[tokio::test]
async fn a_change_sends_its_values_and_says_what_it_did() {
    let server = Canned::start().await;
    server.data("POST /admin/stocks", receipt("lamp", 0));
    for (line, body, printed) in [
        (
            "add lamp --price 2.5 --quantity 3 --max-quantity 9 --max-per-account 2 --sellers owners",
            json!({
                "action": "list", "price": 2.5, "quantity": 3, "max_quantity": 9, "max_per_account": 2,
                "sellers": "owners",
            }),
            "added lamp: 3 at 2.50",
        ),
        ("reprice lamp 2.5", json!({"action": "reprice", "price": 2.5}), "repriced lamp to 2.50"),
        ("restock lamp 4", json!({"action": "restock", "quantity": 4}), "restocked lamp with 4"),
        ("set lamp --on-hand 8", json!({"action": "set", "on_hand": 8}), "updated lamp to version 6"),
        ("close lamp --reference r", json!({"action": "set", "open": false, "reference": "r"}), "closed lamp"),
        (
            "open lamp --key again",
            json!({"action": "set", "open": true}),
            "opened lamp (duplicate key; nothing changed)",
        ),
    ] {
        assert_eq!(server.printed(&format!("stocks {line} --token t")).await, format!("{printed}\n"));
        assert_eq!(parsed(&server.change().body), parsed(&with(body, json!({"name": "lamp"}))));
    }
    server.data("POST /admin/stocks", receipt("lamp", 1));
    let printed = server.printed("stocks lower lamp 3 --if-version 5@old --token t").await;
    assert!(printed.starts_with("reduced lamp's units on hand by 3\nlamp has a shortfall of 1: "), "{printed}");
    let change = server.change();
    assert_eq!(parsed(&change.body), parsed(&json!({"name": "lamp", "action": "lower", "quantity": 3, "version": 5})));
    assert_eq!(change.cluster.as_deref(), Some("old"));

    let printed = server.printed("stocks remove lamp --key again --token t --output json").await;
    let expected = json!({
        "done": "removed lamp", "name": "lamp", "stock_version": 6, "shortfall": 1, "key": "again", "replayed": true,
    });
    assert_eq!(serde_json::from_str::<Value>(&printed).unwrap(), expected);
}

#[tokio::test]
async fn a_dated_count_names_the_state_that_the_stock_had_then() {
    let server = Canned::start().await;
    let count = format!("stocks set lamp --on-hand 8 --token t --counted-at {TIME}");
    server.data("GET /stocks/lamp", traded("lamp"));
    server.data("GET /events", json!([managed("lamp", 4, 4), bought("lamp", 5), bought("lamp", 6)]));
    server.refuse("POST /admin/stocks", ErrorKind::StockChanged);
    ended(&server.run(&count).await, 5, &format!("nothing was changed in lamp: {OUTDATED}"));
    let requests = server.requests("");
    let events = requests.iter().find(|request| request.line.starts_with("GET /events?name=lamp&since=2026-03-01T09"));
    let change = requests.last().unwrap();
    assert_eq!(
        parsed(&change.body),
        parsed(&json!({"name": "lamp", "action": "set", "on_hand": 8, "since": {"version": 3, "on_hand": 9}}))
    );
    assert_eq!([events.unwrap(), change].map(|request| request.cluster.as_deref()), [Some("c1"); 2]);

    ended(&server.run(&count.replace("2026", "2999")).await, 2, "that is in the future, because it is 20");
    server.data("GET /token", json!({"scopes": ["manage"], "account": "ann"}));
    ended(&server.run(&count).await, 1, "--counted-at must read the orders of all accounts");
    assert!(server.requests("POST").is_empty());
}

#[tokio::test]
async fn a_dated_count_allows_for_the_orders_of_baskets_and_for_all_pages_of_events() {
    let server = Canned::start().await;
    server.data("GET /stocks/lamp", traded("lamp"));
    server.data("POST /admin/stocks", receipt("lamp", 0));
    let mut in_basket = with(bought("lamp", 5), json!({"basket": 2}));
    in_basket["order"]["basket"] = 2.into();
    let pages = [
        json!({"data": [bought("lamp", 4)], "next_after": 1}),
        json!({"data": [], "next_after": 2}),
        json!({"data": [in_basket]}),
    ];
    server.bodies("GET /events", pages);
    server.printed(&format!("stocks set lamp --on-hand 8 --token t --counted-at {TIME}")).await;
    assert_eq!(server.change().body["since"], json!({"version": 3, "on_hand": 16}));
}

#[tokio::test]
async fn an_undated_count_that_could_undo_a_sale_says_which_flag_it_lacks() {
    let server = Canned::start().await;
    let url = server.fake.url();
    let read = format!("bazaar stocks --url {url}', and run: ");
    let set = format!("bazaar stocks set lamp --url {url} --if-version VERSION --quantity 8\n");
    for (kind, flag, hints) in [
        (ErrorKind::StockChanged, "--on-hand", &[" --counted-at 2", "Z --on-hand 8\n", "units of lamp on sale"][..]),
        (ErrorKind::StockChanged, "--quantity", &[&read, &set]),
        (ErrorKind::QuantityLimit, "--on-hand", &["error: quantity_limit\n"]),
    ] {
        server.refuse("POST /admin/stocks", kind);
        let output = server.run(&format!("stocks set lamp {flag} 8 --token t")).await;
        for hint in hints {
            ended(&output, 5, hint);
        }
    }
}

#[tokio::test]
async fn an_import_sends_only_the_values_that_differ_and_closes_a_new_stock_first() {
    let server = Canned::start().await;
    let same = stock("same", json!({"max_quantity": 50, "max_per_account": 2}));
    let listed = [same, stock("rules", json!({})), stock("held", json!({"held": 8}))];
    let removed = [stock("back", json!({})), traded("empty"), traded("gone")];
    let file = "name,price,quantity,max_quantity,sellers,max_per_account,is_open\n\
        same,1,10,50,anyone,2,true\nrules,2.5,,20,owners,3,false\nheld,,5,,,,\nnew,1.5,4,,,,false\n\
        gone,1,,,,,\nempty,1.5,0,,,,\nback,1.5,7,,,,\n";
    let report = |add, update, short, units| {
        format!(
            "held: on_hand 10 -> 5\n\
             rules: price 1.00 -> 2.50, max_quantity none -> 20, sellers anyone -> owners, max_per_account none -> 3, \
             is_open true -> false\n\
             {add} 3 stocks (back, empty, new)\n{update} 2 stocks (held, rules)\n\
             already listed and not changed: 1 stock (same)\nremoved, and not added again: 1 stock (gone)\n\
             {short} has a shortfall of {units}: more is held than exists, and the first to confirm get the units\n"
        )
    };
    has_stocks(&server, &listed, &removed);
    let output = server.run_with(&format!("{IMPORT} --update --dry-run"), file).await;
    assert_eq!(text(&output.stdout), report("would add", "would update", "held", 3), "{output:?}");

    has_stocks(&server, &listed, &removed);
    let receipts = ["new", "new", "back", "empty", "held", "rules"].map(|it| receipt(it, 2 * u64::from(it == "rules")));
    server.data("POST /admin/stocks/batch", json!(receipts));
    let output = server.run_with(&format!("{IMPORT} --update --reference r"), file).await;
    assert_eq!(text(&output.stdout), report("added", "updated", "rules", 2), "{output:?}");
    let mut batch = server.change();
    for change in batch.body["changes"].as_array_mut().unwrap().iter_mut().flat_map(Value::as_object_mut) {
        assert!(change.remove("key").is_some() && change.remove("reference") == Some("r".into()));
    }
    let listed = json!({"action": "list", "price": 1.5, "sellers": "nobody"});
    let list = |name, quantity| with(listed.clone(), json!({"name": name, "quantity": quantity}));
    let set = |name, values| with(json!({"name": name, "action": "set"}), values);
    let rules = json!({"price": 2.5, "max_quantity": 20, "sellers": "owners", "max_per_account": 3, "open": false});
    let expected = [
        list("new", 4),
        set("new", json!({"open": false})),
        list("back", 7),
        list("empty", 0),
        set("held", json!({"on_hand": 5, "since": {"version": 5, "on_hand": 10}})),
        set("rules", rules),
    ];
    assert_eq!(
        Vec::from_iter(batch.body["changes"].as_array().unwrap().iter().map(parsed)),
        expected.map(|it| parsed(&it))
    );
    assert_eq!(batch.cluster.as_deref(), Some("c1"));
}

#[tokio::test]
async fn an_import_reports_the_old_and_the_new_values() {
    let server = Canned::start().await;
    server.data("GET /stocks", json!([stock("lamp", json!({"max_quantity": 50, "max_per_account": 2}))]));
    let file = "name,price,quantity,max_quantity,max_per_account,colour\nlamp,2.5,10,60,3,red\n";
    let report = async |flags| {
        let output = server.run_with(&format!("{IMPORT} {flags}"), file).await;
        ended(&output, 0, "");
        (serde_json::from_slice::<Value>(&output.stdout).unwrap(), text(&output.stderr))
    };
    let (updated, notes) = report("--update --dry-run --output json").await;
    let differences = ["price 1.00 -> 2.50", "max_quantity 50 -> 60", "max_per_account 2 -> 3"];
    assert_eq!(updated["updated"], json!({"lamp": differences}));
    assert!(notes.starts_with("ignored columns: \"colour\""), "{notes}");
    assert_eq!(updated["notes"], json!([notes.trim_end()]));

    let (kept, _) = report("--output json").await;
    let prices = json!({"name": "lamp", "price": 1.0, "price_in_file": 2.5});
    assert_eq!(kept["other_prices"], json!([prices]));
    let printed = text(&server.run_with(IMPORT, file).await.stdout);
    let (advice, command) = printed.lines().last().unwrap().split_once("run: ").unwrap();
    assert_eq!(advice, "lamp costs 1.00, but 2.50 in the file; to change it, ");
    assert!(command.contains(" stocks reprice lamp 2.50 --url "), "{command}");
}

#[tokio::test]
async fn an_imported_count_is_corrected_by_later_trades_and_outdated_by_a_later_change_of_the_units() {
    let server = Canned::start().await;
    let mut listed = Vec::from(["agreed", "recounted", "repriced", "restocked", "sold"].map(traded));
    listed.push(stock("fresh", json!({"on_hand": 0, "quantity": 0, "version": 1})));
    has_stocks(&server, &listed, &["early", "late"].map(traded));
    let events = [
        bought("agreed", 5),
        managed("recounted", 4, 4),
        bought("recounted", 5),
        managed("repriced", 5, 0),
        managed("restocked", 5, 4),
        bought("sold", 5),
        bought("sold", 6),
        managed("fresh", 1, 0),
        managed("late", 5, -10),
    ];
    server.data("GET /events", json!(events));
    let file = "name,price,quantity\nagreed,,13\nrecounted,,13\nrepriced,,8\nrestocked,,8\nsold,,12\nfresh,,8\n\
        early,1,8\nlate,1,8\n";
    let output = server.run_with(&format!("{IMPORT} --update --dry-run --counted-at {TIME}"), file).await;
    ended(&output, 2, "correct 3 stocks first\n");
    let expected = format!(
        "repriced: on_hand 10 -> 8\nsold: on_hand 10 -> 9\n\
         would add 1 stock (early)\nwould update 2 stocks (repriced, sold)\n\
         already listed and not changed: 2 stocks (agreed, recounted)\n\
         cannot import fresh: {OUTDATED}, or delete its quantity from the file\n\
         cannot import late: it was removed or changed after --counted-at; count it again, or delete its row\n\
         cannot import restocked: {OUTDATED}, or delete its quantity from the file\n"
    );
    assert_eq!(text(&output.stdout), expected);
    assert!(server.requests("GET /events")[0].line.starts_with("GET /events?since="));
}

#[tokio::test]
async fn an_undated_quantity_of_a_traded_stock_is_never_imported() {
    let server = Canned::start().await;
    let file = "name,price,quantity,max_quantity\nlamp,1,13,20\n";
    has_stocks(&server, &[], &[traded("lamp")]);
    let output = server.run_with(IMPORT, file).await;
    ended(&output, 2, "1 stock (lamp) on sale again after their removal");
    ended(&output, 2, "as in --update --counted-at 2");
    let last = server.requests("").pop().unwrap().line;
    assert!(last.starts_with("GET /stocks?") && last.contains("removed=true"), "{last}");

    server.data("GET /stocks", json!([traded("mug"), traded("pot"), traded("lamp")]));
    let output = server.run_with(&format!("{IMPORT} --update --reference r --dry-run"), file).await;
    ended(&output, 2, " stocks import - --update --column quantity= --reference=r --dry-run --url ");
    let expected = "already listed and not changed: 1 stock (lamp)\n\
        different quantity in the file, not applied: 1 stock (lamp)\n\
        max_quantity in the file, not applied: 1 stock (lamp)\n";
    assert_eq!(text(&server.run_with(IMPORT, file).await.stdout), expected);
    // Without new stocks, an import needs no list of the removed ones, which only the catalog has.
    let requests = server.requests("");
    assert!(requests.iter().all(|it| ["GET /token", "GET /stocks"].contains(&it.line.as_str())), "{requests:?}");
}

#[tokio::test]
async fn the_command_that_ignores_the_quantities_works_for_a_file_with_a_new_stock() {
    let server = Canned::start().await;
    let file = "name,price,quantity\nlamp,2,13\nmug,1,4\n";
    has_stocks(&server, &[traded("lamp")], &[]);
    let refused = text(&server.run_with(&format!("{IMPORT} --update"), file).await.stderr);
    let (suggested, _) = refused.split_once("run: ").unwrap().1.split_once(" --url ").unwrap();
    let (_, flags) = suggested.split_once("stocks import - ").unwrap();

    has_stocks(&server, &[traded("lamp")], &[]);
    server.data("POST /admin/stocks/batch", json!([receipt("lamp", 0)]));
    let output = server.run_with(&format!("{IMPORT} {flags}"), file).await;
    ended(&output, 0, "");
    let expected = "lamp: price 1.00 -> 2.00\nupdated 1 stock (lamp)\nnew, and not added: 1 stock (mug)\n\
        to add new stocks, import the file with its quantities and without --update\n";
    assert_eq!(text(&output.stdout), expected);
    assert_eq!(server.change().body["changes"].as_array().unwrap().len(), 1);

    // If nobody has asked to ignore the quantities, the row is a mistake.
    has_stocks(&server, &[traded("lamp")], &[]);
    let output = server.run_with(&format!("{IMPORT} --update"), "name,price\nlamp,2\nmug,1\n").await;
    ended(&output, 2, "mug: a new stock needs a price and a quantity");
}

#[tokio::test]
async fn a_stock_that_somebody_else_has_added_meanwhile_fails_only_an_update() {
    let server = Canned::start().await;
    has_stocks(&server, &[], &[]);
    server.data("POST /admin/stocks/batch", json!([refusal(ErrorKind::AlreadyListed), receipt("mug", 0)]));
    let output = server.run_with(&format!("{IMPORT} --update"), "name,price,quantity\nlamp,1,1\nmug,1,1\n").await;
    ended(&output, 5, "1 stock changed concurrently");
    assert_eq!(text(&output.stdout), "added 1 stock (mug)\ncannot import lamp: already_listed\n");

    has_stocks(&server, &[stock("pot", json!({}))], &[]);
    let output = server.run_with(IMPORT, "name,price,quantity\nlamp,1,1\nmug,1,1\npot,1,10\n").await;
    assert_eq!(text(&output.stdout), "added 1 stock (mug)\nalready listed and not changed: 2 stocks (lamp, pot)\n");
}

#[tokio::test]
async fn the_export_of_a_stock_above_its_maximum_imports_back_but_cannot_add_it() {
    let server = Canned::start().await;
    let listed = [stock("lamp", json!({"trade_volume": 9, "max_quantity": 8}))];
    has_stocks(&server, &listed, &[]);
    let export = server.printed("stocks list --output csv").await;
    for line in [&format!("{IMPORT} --update"), IMPORT] {
        has_stocks(&server, &listed, &[]);
        let output = server.run_with(line, &export).await;
        ended(&output, 0, "");
        assert_eq!(text(&output.stdout), "already listed and not changed: 1 stock (lamp)\n");

        has_stocks(&server, &[], &[]);
        ended(&server.run_with(line, &export).await, 2, "lamp: quantity limit exceeded");
    }
    assert!(server.requests("POST").is_empty());
}
