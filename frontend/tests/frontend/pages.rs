//! Pagination. A client that follows the cursors gets every item exactly once, in order.

use bazaar_protocol::{
    api::StockList,
    limits::{PAGE_ORDERS_DEFAULT, PAGE_ORDERS_MAX, PAGE_STOCKS_DEFAULT, PAGE_STOCKS_MAX},
    query::{FindEvents, Query},
};
use bazaar_shop::{AccountId, Order, Stock, Timestamp, inventory::AccountPosition, limits::BASKET_LINES_MAX};
use serde_json::{Value, json};

use crate::fakes::{Bazaar, World, bazaar, filling::numbered_name};

/// Enough items for a first, middle and last page.
const MANY: usize = 2 * PAGE_ORDERS_MAX + 1;
/// The `limit` parameter and the resulting page size.
const LIMITS: [(Option<usize>, usize); 2] = [(None, PAGE_ORDERS_DEFAULT), (Some(PAGE_ORDERS_MAX), PAGE_ORDERS_MAX)];

/// Reads a list, skipping the slow validation against the API description.
async fn read(request: reqwest::RequestBuilder) -> Value {
    let response = request.send().await.unwrap();
    assert_eq!(response.status(), 200, "{}", response.url());
    response.json().await.unwrap()
}

/// Follows a list's cursors to the end and returns each item's `id` field, page by page.
async fn walk(bazaar: &Bazaar, path: &str, limit: Option<usize>, id: &str) -> Vec<Vec<Value>> {
    let cursor = if path.contains("order=desc") { "before" } else { "after" };
    let mut url: reqwest::Url = format!("http://{}{path}", bazaar.public).parse().unwrap();
    let mut pages = Vec::new();
    for _ in 0..MANY {
        let page = read(bazaar.client.get(url.clone()).query(&[("limit", limit)])).await;
        let items = page["data"].get("positions").unwrap_or(&page["data"]).as_array().unwrap();
        pages.push(items.iter().map(|item| item[id].clone()).collect());
        let next = &page[format!("next_{cursor}")];
        if next.is_null() {
            return pages;
        }
        let others: Vec<_> = url.query_pairs().into_owned().filter(|(name, _)| name != cursor).collect();
        url.query_pairs_mut().clear().extend_pairs(others).append_pair(cursor, next.to_string().trim_matches('"'));
    }
    panic!("{path} has no last page");
}

/// Splits `items` into full pages and a remainder.
fn full_pages(items: &[Value], size: usize) -> Vec<Vec<Value>> {
    items.chunks(size).map(<[Value]>::to_vec).collect()
}

fn is_alice(account: Option<&AccountId>) -> bool {
    account == Some(&AccountId::new("alice").unwrap())
}

#[tokio::test]
async fn pages_of_orders_have_every_match_with_and_without_the_leaders_index() {
    type Matches = fn(&Order) -> bool;
    let bazaar = bazaar().await;
    bazaar.shared.world().add_history(MANY);
    bazaar.shared.world().add_order("BoarCo", "carol");
    let filters: [(&str, Matches); 6] = [
        ("name=BoarCo&account=carol", |order| order.account == AccountId::new("carol").ok()),
        ("", |_| true),
        ("name=BoarCo", |order| order.name.as_str() == "BoarCo"),
        ("account=alice", |order| is_alice(order.account.as_ref())),
        ("name=BoarCo&account=alice", |order| order.name.as_str() == "BoarCo" && is_alice(order.account.as_ref())),
        ("account=alice&after=7&before=1503", |order| {
            is_alice(order.account.as_ref()) && (8..1_503).contains(&order.number)
        }),
    ];
    for (filter, matches) in filters {
        let mut expected: Vec<Value> = bazaar
            .shared
            .world()
            .orders
            .iter()
            .filter(|order| matches(order))
            .map(|order| order.number.into())
            .collect();
        for direction in ["asc", "desc"] {
            let path = format!("/orders?order={direction}&{filter}");
            for (limit, size) in LIMITS {
                bazaar.shared.world().has_index = true;
                let pages = walk(&bazaar, &path, limit, "number").await;
                assert_eq!(pages.concat(), expected, "{path}");
                let has_both_filters = filter.contains("name=") && filter.contains("account=");
                assert!(has_both_filters || pages == full_pages(&expected, size), "{path} has short pages");
                // The frontend now filters the orders itself, so pages can be short.
                bazaar.shared.world().has_index = false;
                let pages = walk(&bazaar, &path, limit, "number").await;
                assert_eq!(pages.concat(), expected, "{path} without the index");
                assert!(pages.iter().all(|page| page.len() <= size), "{path} without the index");
            }
            expected.reverse();
        }
    }
}

#[tokio::test]
async fn pages_of_events_have_every_match_even_after_an_empty_page() {
    let bazaar = bazaar().await;
    {
        let mut world = bazaar.shared.world();
        world.add_history(MANY);
        world.add_order("MenhirCo", "carol");
    }
    let end = bazaar.shared.world().end().events;
    let all: Vec<Value> = (1..=end).map(Value::from).collect();
    let of_alice = (1..=end).filter(|number| is_alice(bazaar.shared.world().event(*number).account()));
    let of_alice: Vec<Value> = of_alice.map(Value::from).collect();
    for (limit, size) in LIMITS {
        assert_eq!(walk(&bazaar, "/events", limit, "number").await, full_pages(&all, size));
        assert_eq!(walk(&bazaar, "/events?account=alice", limit, "number").await.concat(), of_alice);
        for path in ["/events?account=carol", "/events?name=MenhirCo"] {
            assert_eq!(walk(&bazaar, path, limit, "number").await, [vec![], vec![], vec![json!(end)]], "{path}");
        }
    }
}

#[tokio::test]
async fn pages_of_holds_have_every_match_even_after_a_short_or_an_empty_page() {
    let bazaar = bazaar().await;
    // The first hold fills a whole page. Only the last two belong to alice.
    for id in 1..=MANY {
        let owner = if id < MANY - 1 { "bob" } else { "alice" };
        let lines = if id == 1 { BASKET_LINES_MAX } else { 1 };
        bazaar.shared.world().add_hold(if id < MANY { "till" } else { "shop" }, owner, lines);
    }
    let all: Vec<Value> = (1..=MANY).map(Value::from).collect();
    for (limit, size) in LIMITS {
        let pages = walk(&bazaar, "/baskets", limit, "id").await;
        assert_eq!((&pages[0][..], &pages[1..]), (&all[..1], &full_pages(&all[1..], size)[..]));
        for (path, expected) in [
            ("/baskets?account=alice", &all[MANY - 2..]),
            ("/baskets?token=till", &all[..MANY - 1]),
            // The leader ignores the account here, so the frontend empties all pages but the last.
            ("/baskets?token=till&account=alice", &all[MANY - 2..MANY - 1]),
        ] {
            assert_eq!(walk(&bazaar, path, limit, "id").await.concat(), expected, "{path}");
        }
    }
}

#[tokio::test]
async fn pages_of_an_account_have_every_position() {
    let bazaar = bazaar().await;
    let position = |number| (numbered_name(number), AccountPosition { quantity: 5, held: 2 });
    bazaar.shared.world().positions = (0..MANY).map(position).collect();
    let names: Vec<Value> = (0..MANY).map(|number| json!(numbered_name(number))).collect();
    for (limit, size) in LIMITS {
        assert_eq!(walk(&bazaar, "/accounts/alice", limit, "name").await, full_pages(&names, size));
    }
    let account = json!({"id": "alice", "positions": [{"name": "S000000", "quantity": 5, "held": 2}]});
    assert_eq!(bazaar.get("/accounts/alice?limit=1").await.json(), json!({"data": account, "next_after": "S000000"}));
}

#[tokio::test]
async fn every_filter_for_events_reaches_the_leader() {
    let bazaar = bazaar().await;
    bazaar.get("/events?name=BoarCo&account=alice&after=3&limit=4&since=1970-01-01T00:00:05Z").await;
    let name = Some("BoarCo".parse().unwrap());
    let account = Some(AccountId::new("alice").unwrap()).into();
    let expected = FindEvents { name, account, after: 3, since: Some(Timestamp::from_millis(5_000)), limit: 4 };
    assert_eq!(bazaar.shared.world().queries.last(), Some(&expected.into()));
}

#[tokio::test]
async fn a_limit_above_the_largest_page_is_refused_and_not_lowered() {
    let bazaar = bazaar().await;
    let lists = ["/orders", "/events", "/baskets", "/accounts/alice"].map(|path| (path, PAGE_ORDERS_MAX));
    for (path, max) in lists.into_iter().chain([("/stocks", PAGE_STOCKS_MAX)]) {
        for limit in [0, max + 1] {
            let response = bazaar.get(&format!("{path}?limit={limit}")).await;
            response.assert_invalid(&format!("limit: expected 1 to {max}, got {limit}"));
        }
    }
}

fn all_stocks(world: &World) -> Value {
    json!(StockList::all(world.stocks.values()))
}

#[tokio::test]
async fn the_catalog_and_the_leader_both_give_every_stock_in_pages_and_as_one_list() {
    for catalog_is_current in [true, false] {
        let bazaar = bazaar().await;
        bazaar.shared.world().catalog_is_current = catalog_is_current;
        // With the fakes' three stocks, the last page has one stock at the maximum page size.
        bazaar.shared.world().add_stocks(2 * PAGE_STOCKS_MAX - 2);
        let names: Vec<Value> = bazaar.shared.world().stocks.keys().map(|name| json!(name)).collect();
        for (limit, size) in [(None, PAGE_STOCKS_DEFAULT), (Some(PAGE_STOCKS_MAX), PAGE_STOCKS_MAX)] {
            for prefix in ["", "S", "S000"] {
                let mut expected = names.clone();
                expected.retain(|name| name.as_str().unwrap().starts_with(prefix));
                let pages = walk(&bazaar, &format!("/stocks?prefix={prefix}"), limit, "name").await;
                assert_eq!(pages, full_pages(&expected, size), "prefix '{prefix}'");
            }
        }
        let list = read(bazaar.client.get(format!("http://{}/stocks", bazaar.public))).await;
        assert_eq!(list, all_stocks(&bazaar.shared.world()));
    }
}

/// Before each page except the first, changes, removes and lists a stock that belongs on an earlier page.
fn change_earlier_pages(world: &mut World, query: &Query) {
    let pages = world.queries.iter().filter(|query| matches!(query, Query::Stocks(_))).count();
    if matches!(query, Query::Stocks(_)) && pages > 0 {
        let [sold, removed] = [2 * pages, 2 * pages + 1].map(|number| world.stocks[&numbered_name(number)]);
        world.change_stock(Stock { on_hand: 0, version: 2, ..sold });
        world.change_stock(Stock { is_removed: true, version: 2, ..removed });
        world.change_stock(Stock { name: format!("New{pages}").parse().unwrap(), ..sold });
    }
}

/// A frontend that must read three pages of stocks from the leader.
async fn without_a_catalog(before_read: fn(&mut World, &Query)) -> Bazaar {
    let bazaar = bazaar().await;
    {
        let mut world = bazaar.shared.world();
        world.catalog_is_current = false;
        world.add_stocks(2 * PAGE_STOCKS_MAX);
        world.before_read = before_read;
    }
    bazaar
}

#[tokio::test]
async fn a_list_from_the_leader_has_all_changes_that_happened_between_its_pages() {
    let bazaar = without_a_catalog(change_earlier_pages).await;
    let response = bazaar.client.get(format!("http://{}/stocks", bazaar.public)).send().await.unwrap();
    let log_index = response.headers()["x-log-index"].clone();
    let list: Value = response.json().await.unwrap();
    let world = bazaar.shared.world();
    assert_eq!(world.changes.len(), 6, "three stocks have changed before each of two pages");
    assert_eq!((list, log_index), (all_stocks(&world), world.log_index.into()));
}

#[tokio::test]
async fn a_page_from_the_leader_does_not_undo_the_changes_that_are_newer_than_it() {
    let bazaar = without_a_catalog(|world, query| {
        // The last stock changes again after the last page was read.
        let number = if matches!(query, Query::Changed(_)) { 2 * PAGE_STOCKS_MAX - 1 } else { 0 };
        let stock = world.stocks[&numbered_name(number)];
        world.change_stock(Stock { on_hand: stock.on_hand + 1, version: stock.version + 1, ..stock });
    })
    .await;
    let list = read(bazaar.client.get(format!("http://{}/stocks", bazaar.public))).await;
    assert_eq!(list, all_stocks(&bazaar.shared.world()));
}

#[tokio::test]
async fn there_is_no_list_if_the_leader_has_forgotten_the_changes_between_its_pages() {
    let bazaar = without_a_catalog(|world, query| {
        change_earlier_pages(world, query);
        world.changes.clear();
    })
    .await;
    // If neither source can respond, the client gets the catalog's error.
    bazaar.get("/stocks").await.assert_error(503, "no_leader", "the catalog has no lease from an order leader");
    assert!(matches!(bazaar.shared.world().queries.last(), Some(Query::Changed(_))));
}
