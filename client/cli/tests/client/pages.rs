//! Commands that paginate or batch their requests never drop, duplicate or reorder items.

use std::fs;

use bazaar_protocol::{
    api::StockView,
    limits::{PAGE_ORDERS_MAX, PAGE_STOCKS_MAX},
};
use bazaar_shop::StockName;
use serde_json::{Value, json};

use crate::{
    fake::Fake,
    support::{bazaar, cluster_of_one, text},
};

/// Two full pages and one more item.
const MANY: usize = 2 * PAGE_ORDERS_MAX + 1;
/// How many stocks are imported, or holds cancelled, at a time.
const AT_ONCE: usize = 64;
/// Full pages and short pages.
const PAGE_SIZES: [Option<usize>; 2] = [None, Some(PAGE_ORDERS_MAX / 3)];

/// The JSON output of a command, which must succeed.
async fn report(fake: &Fake, line: &str) -> Value {
    let output = bazaar(fake, &line.split(' ').chain(["--output", "json"]).collect::<Vec<_>>()).await;
    assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// One field of each item in a list.
fn column(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

/// Adds stocks and returns their names in order.
fn add_stocks(fake: &Fake, prefix: &str, count: usize) -> Vec<StockName> {
    let stocks = &mut fake.state().stocks;
    let model = stocks.values().next().unwrap().clone();
    let names: Vec<StockName> = (0..count).map(|number| format!("{prefix}{number:05}").parse().unwrap()).collect();
    stocks.extend(names.iter().map(|&name| (name, StockView { name, ..model })));
    names
}

#[tokio::test]
async fn orders_are_listed_across_pages_from_both_ends() {
    let fake = Fake::start().await;
    fake.make_orders(MANY + 2);
    for size in PAGE_SIZES {
        fake.state().page_items_max = size;
        for (flags, expected) in [
            (format!("--limit {MANY}"), 3..=MANY + 2),
            (format!("--limit {MANY} --stock BoarCo"), 3..=MANY + 2),
            (format!("--limit {MANY} --after 1"), 2..=MANY + 1),
            (format!("--limit {MANY} --after 5"), 6..=MANY + 2),
        ] {
            let listed = report(&fake, &format!("orders {flags}")).await;
            assert_eq!(column(&listed["orders"], "number"), Value::from_iter(expected), "{flags}, {size:?}");
        }
    }
}

#[tokio::test]
async fn events_and_holds_are_listed_across_pages_and_name_the_place_to_continue() {
    let fake = Fake::start().await;
    // The first event lists the stocks.
    fake.make_orders(MANY + 1);
    fake.state().holds = (1..=MANY as u64 + 2).collect();
    for size in PAGE_SIZES {
        fake.state().page_items_max = size;
        for (command, list, field) in [("orders --events", "events", "number"), ("basket holds", "holds", "id")] {
            for (after, next) in [(1, Some(MANY + 1)), (2, None)] {
                let listed = report(&fake, &format!("{command} --after {after} --limit {MANY}")).await;
                assert_eq!(column(&listed[list], field), Value::from_iter(after + 1..=after + MANY), "{command}");
                assert_eq!(listed["next_after"], json!(next), "{command} after {after}, {size:?}");
            }
        }
    }
    let table = bazaar(&fake, &["basket", "holds", "--after", "1", "--limit", "2"]).await;
    let advice = "continue with --after 3, or list everything with --all and no --limit";
    assert_eq!(text(&table.stderr).lines().last(), Some(advice));
}

#[tokio::test]
async fn lists_continue_after_an_empty_page() {
    let fake = Fake::start().await;
    fake.make_orders(9);
    fake.state().holds = (1..=9).collect();
    fake.state().page_items_max = Some(2);
    fake.state().filtered = 2..9;
    for (command, list, field) in [
        ("orders", "orders", "number"),
        ("orders --after 0", "orders", "number"),
        ("orders --events --after 0", "events", "number"),
        ("basket holds", "holds", "id"),
    ] {
        let listed = report(&fake, &format!("{command} --limit 2")).await;
        assert_eq!(column(&listed[list], field), json!([1, 9]), "{command}");
    }
    assert_eq!(report(&fake, "basket holds --made-by till --cancel").await, json!({"cancelled": 2}));
}

/// A replica returns a short log page if the entries are large.
#[tokio::test]
async fn the_log_is_listed_across_short_pages() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    fake.make_orders(9);
    fake.state().page_items_max = Some(2);
    for (flags, expected) in [("--limit 5", 5..=9), ("--limit 5 --after 1", 2..=6), ("--limit 5 --after 6", 7..=9)] {
        let listed = report(&fake, &format!("log {flags} --config {config}")).await;
        assert_eq!(column(&listed["entries"], "index"), Value::from_iter(expected), "{flags}");
    }
}

#[tokio::test]
async fn all_holds_of_a_token_are_cancelled_once() {
    let fake = Fake::start().await;
    let count = 2 * AT_ONCE + 1;
    for size in [None, Some(AT_ONCE - 1)] {
        fake.state().page_items_max = size;
        fake.state().holds = (1..=count as u64).collect();
        assert_eq!(report(&fake, "basket holds --made-by till --cancel").await, json!({"cancelled": count}));
        assert_eq!(fake.state().holds.first(), None);
    }
}

#[tokio::test]
async fn an_account_shows_its_positions_from_all_pages() {
    let fake = Fake::start().await;
    add_stocks(&fake, "S", MANY);
    let names = json!(fake.state().stocks.keys().collect::<Vec<_>>());
    for size in PAGE_SIZES {
        fake.state().page_items_max = size;
        assert_eq!(column(&report(&fake, "account ann").await["positions"], "name"), names, "{size:?}");
    }
}

#[tokio::test]
async fn all_stocks_with_a_prefix_are_listed_even_if_they_exceed_a_page() {
    let fake = Fake::start().await;
    for (prefix, count) in [("S", PAGE_STOCKS_MAX), ("T", PAGE_STOCKS_MAX + 1)] {
        let names = add_stocks(&fake, prefix, count);
        let listed = report(&fake, &format!("stocks list --prefix {prefix}")).await;
        assert_eq!(column(&listed["stocks"], "name"), json!(names));
    }
}

#[tokio::test]
async fn check_reads_the_orders_and_events_of_all_pages() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let check = async |code, expected: &str| {
        let output = bazaar(&fake, &["check", "--config", &config]).await;
        let shown = text(&output.stdout).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(output.status.code() == Some(code) && shown.contains(expected), "'{expected}' is missing: {shown}");
    };
    fake.make_orders(MANY);
    // The stocks can be compared only after these, and the last of them is on a page without orders.
    fake.state().late_events = PAGE_ORDERS_MAX as u64;
    for size in PAGE_SIZES {
        fake.state().page_items_max = size;
        check(0, &format!("PASS order numbers have no gaps 1..{MANY} ")).await;
    }
    fake.state().orders[MANY - 1].key = "k1".parse().unwrap();
    check(1, &format!("order {MANY} reuses the key of order 1")).await;
    fake.state().stocks.values_mut().for_each(|stock| stock.trade_volume += 1);
    check(1, "replica 1: BoarCo").await;
}

#[tokio::test]
async fn an_import_adds_every_stock_once_and_counts_those_that_it_does_not_name() {
    let fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = cluster_of_one(&fake, directory.path()).await;
    let count = 2 * AT_ONCE + 1;
    let stocks: Vec<_> = (0..count as u64).map(|number| (format!("S{number:03}"), number)).collect();
    let rows = stocks.iter().map(|(name, quantity)| format!("{name},1,{quantity}")).collect::<Vec<_>>();
    let file = directory.path().join("new.csv");
    fs::write(&file, format!("name,price,quantity\n{}", rows.join("\n"))).unwrap();
    fake.state().stocks.clear();

    let output = bazaar(&fake, &["stocks", "import", file.to_str().unwrap(), "--config", &config]).await;
    let named = stocks[..10].iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
    let expected = format!("added {count} stocks ({named}, and {} more)\n", count - 10);
    assert_eq!(text(&output.stdout), expected, "{}", text(&output.stderr));
    let state = fake.state();
    let added: Vec<_> = state.stocks.values().map(|stock| (stock.name.to_string(), stock.quantity)).collect();
    assert_eq!((added, state.keys.len()), (stocks, count));
}
