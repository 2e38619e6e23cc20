//! Tests every public route, and every field that needs a separate permission, against every kind of sender.

use std::fs;

use bazaar_protocol::limits::BATCH_TRADES_MAX;
use bazaar_runtime::security::auth::tokens::hash;
use bazaar_shop::{
    AccountId, IdempotencyKey, KeyScope, Operation, Outcome, limits::BASKET_LINES_MAX, operation::Actor,
    order::StoredOutcome,
};
use bazaar_test_support::openapi::Document;
use serde_json::{Value, json};
use tempfile::TempDir;

use self::Need::*;
use crate::{
    description::filled,
    fakes::{Bazaar, bazaar, bazaar_with, send},
};

/// A token whose value is also its name.
#[derive(Debug, Clone, Copy)]
struct Token {
    name: &'static str,
    scopes: &'static [&'static str],
    account: Option<&'static str>,
}

const TOKENS: [Token; 10] = [
    Token { name: "reader", scopes: &["read"], account: None },
    Token { name: "trader", scopes: &["trade"], account: None },
    Token { name: "admin", scopes: &["admin"], account: None },
    Token { name: "manager", scopes: &["manage"], account: None },
    Token { name: "trading-admin", scopes: &["trade", "admin"], account: None },
    Token { name: "trading-manager", scopes: &["trade", "manage"], account: None },
    Token { name: "managing-admin", scopes: &["admin", "manage"], account: None },
    Token { name: "alice-reads", scopes: &["read"], account: Some("alice") },
    Token { name: "alice-trades", scopes: &["trade"], account: Some("alice") },
    Token { name: "bob-trades", scopes: &["trade"], account: Some("bob") },
];

#[derive(Debug, Clone, Copy)]
enum Sender {
    /// The cluster has no tokens.
    TokensAreOff,
    /// The request has no token, and lookups need one.
    Nobody,
    /// The request has no token, and lookups need none.
    Anonymous,
    /// The request has a token that is not in the file.
    Stranger,
    With(Token),
}

/// A permission that a request requires. The frontend checks them in the order listed in the test case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Lookup,
    Read,
    Trade,
    /// The request changes an existing basket or order.
    TradeOrAdmin,
    Manage,
    /// The body has a `price` field.
    Price,
    /// The request specifies the account `bob`.
    Bob,
    /// The request has a `token` parameter.
    TokenParameter,
}

/// The status, kind and message of a rejection.
type Refusal = (u16, &'static str, String);

impl Sender {
    fn has(self, scope: &str) -> bool {
        match self {
            Self::TokensAreOff => scope != "manage",
            Self::With(token) => token.scopes.contains(&scope),
            Self::Nobody | Self::Anonymous | Self::Stranger => false,
        }
    }

    fn account(self) -> Option<&'static str> {
        if let Self::With(token) = self { token.account } else { None }
    }

    /// The expected rejection for this sender and requirement, or `None` if the request is allowed.
    fn refusal(self, need: Need) -> Option<Refusal> {
        let unauthenticated = |message: &str| Some((401, "unauthenticated", message.to_owned()));
        let forbidden = |message: &str| Some((403, "forbidden", message.to_owned()));
        let needs_manager = |what: &str| {
            let hint = "; this cluster has no tokens, so change the stock with 'bazaar stocks'";
            let hint = if matches!(self, Self::TokensAreOff) { hint } else { "" };
            forbidden(&format!("{what} needs a token with the scope 'manage'{hint}"))
        };
        let scope = |scope: &str| match self {
            _ if self.has(scope) => None,
            Self::With(token) => forbidden(&format!("the token '{}' lacks the scope '{scope}'", token.name)),
            _ => needs_manager("changing a stock through a frontend"),
        };
        match (self, need) {
            (Self::Stranger, _) => unauthenticated("the token is invalid or has expired"),
            (Self::Nobody, _) | (Self::Anonymous, Read | Trade | TradeOrAdmin | Manage) => {
                unauthenticated("missing token (expected one header 'Authorization: Bearer TOKEN')")
            }
            (_, TradeOrAdmin) if self.has("admin") => None,
            (_, Trade | TradeOrAdmin) => scope("trade"),
            (_, Manage) => scope("manage"),
            (_, Price) if !self.has("manage") => needs_manager("the field price"),
            (_, TokenParameter) if !self.has("admin") => forbidden("the parameter token needs the scope 'admin'"),
            (_, Bob) if self.account() == Some("alice") => {
                forbidden("the token is bound to account 'alice'; use another token for account 'bob'")
            }
            (_, Lookup | Read | Price | TokenParameter | Bob) => None,
        }
    }
}

struct Case {
    method: &'static str,
    path: &'static str,
    body: String,
    needs: &'static [Need],
    /// The status for a sender that has all permissions.
    status: u16,
}

fn reads() -> Vec<Case> {
    let cases: [(&[Need], u16, &[&str]); 9] = [
        (&[], 200, &["/livez", "/readyz", "/openapi.json", "/docs", "/docs/", "/", "/ui", "/ui/page.js"]),
        (&[], 200, &["/ui/page.css", "/ui/api.js", "/ui/dom.js", "/ui/market.js"]),
        (&[], 200, &["/ui/entry.js", "/ui/playground.js", "/ui/replay.js"]),
        (&[Lookup], 200, &["/stocks", "/stocks/GameStart", "/stocks?stock_name=GameStart", "/lookup?stock=GameStart"]),
        (&[Read], 200, &["/orders", "/events", "/baskets", "/leader", "/token"]),
        (&[Read], 200, &["/orders/stream", "/events/stream", "/ui/events"]),
        (&[Read], 404, &["/orders/1", "/orders?order_no=1", "/order?order_number=1", "/orders/by-key/a%2Fb"]),
        (&[Read], 404, &["/baskets/1", "/ui/log/9/5"]),
        (&[Read, TokenParameter], 200, &["/baskets?token=trader"]),
    ];
    let of_bob: &[&str] = &[
        "/accounts/bob",
        "/orders?account=bob",
        "/events?account=bob",
        "/baskets?account=bob",
        "/orders/stream?account=bob",
        "/events/stream?account=bob",
    ];
    let cases = cases.into_iter().chain([(&[Read, Bob][..], 200, of_bob)]);
    let each = |(needs, status, paths): (&'static [Need], u16, &[&'static str])| {
        Vec::from_iter(paths.iter().map(|&path| Case { method: "GET", path, body: String::new(), needs, status }))
    };
    cases.flat_map(each).collect()
}

/// A line or a trade, with the extra fields in `more`.
fn line(more: &str) -> String {
    format!(r#"{{"name":"GameStart","type":"buy","quantity":1{more}}}"#)
}

fn writes() -> Vec<Case> {
    let price = r#","price":0.01"#;
    let bob = r#","account":"bob""#;
    let legacy = |more| format!(r#"{{"stock_name":"GameStart","trade_type":"buy","quantity":1{more}}}"#);
    let form = |more| format!("name=GameStart&order_type=buy&quantity=1{more}");
    let batch = |first, last| {
        format!(
            r#"{{"orders":[{},{}]}}"#,
            line(&format!(r#","key":"a"{first}"#)),
            line(&format!(r#","key":"b"{last}"#))
        )
    };
    let lines = |first, last, more| format!(r#"{{"lines":[{},{}]{more}}}"#, line(first), line(last));
    let seconds = r#","hold_seconds":60"#;
    let reprice = || r#"{"action":"reprice","name":"GameStart","price":0.01}"#.to_owned();
    // The fake leader responds to everything but trades with 422.
    let cases: [(&str, String, &[Need], u16); 30] = [
        ("/orders", line(""), &[Trade], 200),
        ("/orders", line(r#","limit_price":99"#), &[Trade], 200),
        ("/orders", line(price), &[Trade, Price], 200),
        ("/orders", line(bob), &[Trade, Bob], 200),
        ("/orders", legacy(""), &[Trade], 200),
        ("/orders", legacy(bob), &[Trade, Bob], 200),
        ("/order", form(""), &[Trade], 200),
        ("/order", form("&account=bob"), &[Trade, Bob], 200),
        ("/orders/batch", batch("", ""), &[Trade], 200),
        ("/orders/batch", batch(price, ""), &[Trade, Price], 200),
        ("/orders/batch", batch("", price), &[Trade, Price], 200),
        ("/orders/batch", batch(bob, bob), &[Trade, Bob], 200),
        ("/orders/1/returns", "{}".into(), &[TradeOrAdmin], 422),
        ("/baskets", lines("", "", ""), &[Trade], 422),
        ("/baskets", lines(price, "", ""), &[Trade, Price], 422),
        ("/baskets", lines("", price, ""), &[Trade, Price], 422),
        ("/baskets", lines("", price, seconds), &[Trade, Price], 422),
        ("/baskets", lines("", "", bob), &[Trade, Bob], 422),
        ("/baskets/1/confirm", "{}".into(), &[TradeOrAdmin], 422),
        ("/baskets/1/cancel", "{}".into(), &[TradeOrAdmin], 422),
        ("/baskets/1/returns", "{}".into(), &[TradeOrAdmin], 422),
        ("/baskets/1/change", r#"{"hold_seconds":60}"#.into(), &[TradeOrAdmin], 422),
        ("/baskets/1/change", lines("", "", ""), &[TradeOrAdmin], 422),
        ("/baskets/1/change", lines(price, "", ""), &[TradeOrAdmin, Price], 422),
        ("/baskets/1/change", lines("", price, ""), &[TradeOrAdmin, Price], 422),
        ("/baskets/1/change", lines("", price, seconds), &[TradeOrAdmin, Price], 422),
        ("/admin/stocks", reprice(), &[Manage, Price], 422),
        ("/admin/stocks/batch", format!(r#"{{"changes":[{}]}}"#, reprice()), &[Manage, Price], 200),
        ("/admin/stocks/", reprice(), &[Manage, Price], 422),
        ("/admin/stocks", r#"{"action":"remove","name":"GameStart"}"#.into(), &[Manage], 422),
    ];
    cases.map(|(path, body, needs, status)| Case { method: "POST", path, body, needs, status }).into()
}

pub(crate) async fn with_tokens(more: &str) -> (Bazaar, TempDir) {
    let directory = TempDir::new().unwrap();
    let entry = |Token { name, scopes, account }| {
        let account = account.map_or(String::new(), |account| format!("account = {account:?}\n"));
        format!("[[token]]\nname = {name:?}\nhash = {:?}\nscopes = {scopes:?}\n{account}", hash(name))
    };
    let file = directory.path().join("tokens.toml");
    fs::write(&file, TOKENS.map(entry).concat()).unwrap();
    (bazaar_with(&format!("[auth]\ntokens = \"{}\"\n{more}", file.display())).await, directory)
}

/// Sends the request for `case`, then checks the response and what reached the leader.
async fn check(bazaar: &Bazaar, sender: Sender, case: &Case) {
    let Case { method, path, body, needs, status } = case;
    let what = format!("{method} {path} {body:.200} from {sender:?}");
    let request = bazaar.client.request(method.parse().unwrap(), format!("http://{}{path}", bazaar.public));
    let request = match sender {
        Sender::With(token) => request.bearer_auth(token.name),
        Sender::Stranger => request.bearer_auth("stranger"),
        _ => request,
    };
    let response = request.body(body.clone()).send().await.unwrap();
    let operations = std::mem::take(&mut bazaar.shared.world().operations);
    let Some((status, kind, message)) = needs.iter().find_map(|need| sender.refusal(*need)) else {
        // The body is not read, because a stream never ends.
        assert_eq!((response.status().as_u16(), operations.is_empty()), (*status, *method == "GET"), "{what}");
        return operations.iter().for_each(|operation| check_identity(operation, sender, case));
    };
    assert_eq!((response.status().as_u16(), operations), (status, Vec::new()), "{what}");
    let body: Value = response.json().await.unwrap();
    match body.get("error") {
        Some(error) => assert_eq!((&error["kind"], &error["message"]), (&json!(kind), &json!(message)), "{what}"),
        None => assert_eq!(body, json!({"order_no": -1, "message": message}), "{what}"),
    }
}

/// The leader decides whose baskets and orders a request may change, so it must know exactly who sent it.
fn check_identity(operation: &Operation, sender: Sender, case: &Case) {
    let what = format!("{operation:?} from {sender:?}");
    let name = if let Sender::With(token) = sender { Some(token.name) } else { None };
    assert_eq!(operation.key().scope(), name, "{what}");
    let account = if case.needs.contains(&Bob) { Some("bob") } else { sender.account() };
    let account = account.map(|account| AccountId::new(account).unwrap());
    let actor = account.clone().map_or(if sender.has("admin") { Actor::Admin } else { Actor::Token }, Actor::Bound);
    // A retry is compared with what the client has sent, which excludes an account that came from its token.
    let owner = (&account, account.is_some() && !case.needs.contains(&Bob));
    match operation {
        Operation::Trade(trade) => assert_eq!((&trade.account, trade.is_account_implied), owner, "{what}"),
        Operation::Basket(basket) => assert_eq!((&basket.account, basket.is_account_implied), owner, "{what}"),
        Operation::OnBasket(request) => assert_eq!(request.actor, actor, "{what}"),
        Operation::Return(request) => assert_eq!(request.actor, actor, "{what}"),
        Operation::Listing(_) => {}
    }
}

#[tokio::test]
async fn every_route_and_field_is_open_to_exactly_the_senders_with_its_permission() {
    let open = bazaar().await;
    let (guarded, _directory) = with_tokens("").await;
    let (readable, _other_directory) = with_tokens("anonymous_reads = true").await;
    let mut senders = vec![
        (&open, Sender::TokensAreOff),
        (&guarded, Sender::Nobody),
        (&guarded, Sender::Stranger),
        (&readable, Sender::Anonymous),
        (&readable, Sender::Stranger),
    ];
    senders.extend(TOKENS.map(|token| (&guarded, Sender::With(token))));
    // The reads run first, because they assume that no order exists yet.
    for case in reads().iter().chain(&writes()) {
        for (bazaar, sender) in &senders {
            check(bazaar, *sender, case).await;
        }
    }
}

#[tokio::test]
async fn a_forbidden_field_is_noticed_at_the_end_of_the_largest_request() {
    let (bazaar, _directory) = with_tokens("").await;
    let list = |field: &str, count: usize, each: &str, last: &str| {
        format!(r#"{{"{field}":[{}{}]}}"#, (line(each) + ",").repeat(count - 1), line(&format!("{each}{last}")))
    };
    let batch = |last| list("orders", BATCH_TRADES_MAX, r#","key":"k""#, last);
    let lines = || list("lines", BASKET_LINES_MAX, "", r#","price":0.01"#);
    let cases: [(&str, String, &[Need]); 4] = [
        ("/orders/batch", batch(r#","price":0.01"#), &[Price]),
        ("/orders/batch", batch(r#","account":"bob""#), &[Bob]),
        ("/baskets", lines(), &[Price]),
        ("/baskets/1/change", lines(), &[Price]),
    ];
    let alice = Sender::With(TOKENS.into_iter().find(|token| token.name == "alice-trades").unwrap());
    for (path, body, needs) in cases {
        check(&bazaar, alice, &Case { method: "POST", path, body, needs, status: 200 }).await;
    }
}

/// Whether this part of the API description has a field or a parameter `name`, at any depth.
fn has_field(document: &Document, value: &Value, name: &str) -> bool {
    match document.resolved(value).unwrap() {
        Value::Array(items) => items.iter().any(|item| has_field(document, item, name)),
        Value::Object(fields) => {
            (fields.contains_key("in") && fields["name"] == name)
                || fields.get("properties").is_some_and(|properties| properties.get(name).is_some())
                || fields.values().any(|field| has_field(document, field, name))
        }
        _ => false,
    }
}

#[tokio::test]
async fn the_table_has_every_described_route_with_its_prices_and_accounts() {
    let document = Document::new(bazaar().await.get("/openapi.json").await.json());
    let cases: Vec<Case> = reads().into_iter().chain(writes()).collect();
    let mut fields = 0;
    for (method, template, operation) in document.operations() {
        let path = filled(&template.replace("/accounts/{id}", "/accounts/bob"));
        let is_own =
            |case: &&Case| case.method.eq_ignore_ascii_case(method) && case.path.split('?').next() == Some(&path);
        let own: Vec<&Case> = cases.iter().filter(is_own).collect();
        assert!(!own.is_empty(), "add a case for {method} {path}");
        for (field, need) in [("price", Price), ("account", Bob), ("token", TokenParameter)] {
            if ["requestBody", "parameters"].iter().any(|part| has_field(&document, &operation[part], field)) {
                assert!(own.iter().any(|case| case.needs.contains(&need)), "add a case for {field} in {method} {path}");
                fields += 1;
            }
        }
    }
    assert!(fields >= 14, "the search has found only {fields} fields");
}

#[tokio::test]
async fn a_bound_token_reads_only_its_own_account() {
    let (bazaar, _directory) = with_tokens("").await;
    for owner in ["bob", "alice"] {
        bazaar.shared.world().add_order("BoarCo", owner);
        bazaar.shared.world().add_hold("trader", owner, 1);
    }
    for (token, visible) in [("reader", &[1, 2][..]), ("alice-reads", &[2])] {
        let get = |path: &str| bazaar.client.get(format!("http://{}{path}", bazaar.public)).bearer_auth(token);
        for has_index in [true, false] {
            bazaar.shared.world().has_index = has_index;
            for (path, id) in [("/orders", "number"), ("/events", "number"), ("/baskets", "id")] {
                let page = send(get(path)).await.json();
                let ids = page["data"].as_array().unwrap().iter().map(|item| item[id].as_u64().unwrap());
                assert_eq!(Vec::from_iter(ids), visible, "{path} for {token:?}");
            }
        }
        for (path, noun) in [("/orders/", "order"), ("/order?order_number=", "order"), ("/baskets/", "basket")] {
            for number in [1, 2] {
                let response = send(get(&format!("{path}{number}"))).await;
                if visible.contains(&number) {
                    assert_eq!(response.status, 200, "{path}{number} for {token:?}");
                } else {
                    response.assert_error(404, &format!("{noun}_not_found"), &format!("{noun} not found"));
                }
            }
        }
    }
    for path in ["/orders/stream", "/events/stream"] {
        let request = bazaar.client.get(format!("http://{}{path}?after=0", bazaar.public)).bearer_auth("alice-reads");
        assert_eq!(crate::stream::Follower::sent(request).await.numbers(1).await, [2], "{path}");
    }
}

/// A token keeps its keys when it is bound to another account.
#[tokio::test]
async fn the_keys_of_a_bound_token_show_nothing_of_its_former_account() {
    let (bazaar, _directory) = with_tokens("").await;
    let token = "alice-trades";
    let post = |path, key, body| bazaar.post_to(path).bearer_auth(token).header("idempotency-key", key).json(&body);
    let trade = || post("/orders", "trade", json!({"name": "GameStart", "type": "buy", "quantity": 1}));
    let give_back = || post("/baskets/1/returns", "return", json!({}));
    let by_key =
        |key| send(bazaar.client.get(format!("http://{}/orders/by-key/{key}", bazaar.public)).bearer_auth(token));
    assert_eq!(send(trade()).await.status, 200);
    let key = IdempotencyKey::new("return").unwrap().scoped(Some(&KeyScope::new(token).unwrap()));
    let outcome = Outcome::Returned { first: 1, count: 1, total_cents: 1_599 };
    bazaar.shared.world().outcomes.insert(key, StoredOutcome { fingerprint: 0, log_index: 1, outcome });
    assert_eq!([send(trade()).await.status, send(give_back()).await.status], [200; 2]);
    assert_eq!([by_key("trade").await.status, by_key("return").await.status], [200; 2]);
    // More retries than the frontend checks at a time.
    let keys = std::iter::repeat_n("own", 70).chain(["trade"]);
    let orders = Vec::from_iter(keys.map(|key| json!({"key": key, "name": "GameStart", "type": "buy", "quantity": 1})));
    let batch = || bazaar.post_to("/orders/batch").bearer_auth(token).json(&json!({"orders": orders}));
    let mut receipts = send(batch()).await.json()["data"].take();
    assert_eq!([69, 70].map(|index| receipts[index]["transaction_number"].as_u64()), [Some(2), Some(1)]);

    bazaar.shared.world().orders[0].account = Some(AccountId::new("bob").unwrap());
    let error = json!({"code": 404, "kind": "order_not_found", "message": "order not found", "outcome": "unknown"});
    for retry in [trade(), give_back()] {
        assert_eq!(send(retry).await.json(), json!({"error": error}));
    }
    receipts[70] = json!({"error": error});
    assert_eq!(send(batch()).await.json()["data"], receipts);
    for key in ["trade", "return"] {
        by_key(key).await.assert_error(404, "key_not_found", "key not found");
    }
}

#[tokio::test]
async fn events_name_another_token_only_to_a_sender_that_sees_all_accounts() {
    let (bazaar, _directory) = with_tokens("").await;
    let trade = bazaar.post_to("/orders").bearer_auth("alice-trades").body(line(""));
    assert_eq!(send(trade).await.status, 200);
    for (token, sees_name) in [("reader", true), ("alice-reads", false), ("alice-trades", true)] {
        for path in ["/events", "/events/stream?after=0"] {
            let request = bazaar.client.get(format!("http://{}{path}", bazaar.public)).bearer_auth(token);
            let mut response = request.timeout(bazaar_test_support::wait::WAIT_MAX).send().await.unwrap();
            // Both the page and the event end with a newline.
            let mut text = String::new();
            while !(text.contains("GameStart") && text.ends_with('\n')) {
                text += &String::from_utf8_lossy(&response.chunk().await.unwrap().expect("the event arrives"));
            }
            assert_eq!(text.contains("alice-trades"), sees_name, "{path} for {token}: {text}");
        }
    }
}

#[tokio::test]
async fn the_key_of_a_basket_shows_nothing_once_its_token_is_bound_to_another_account() {
    let (bazaar, _directory) = with_tokens("").await;
    let token = "alice-trades";
    for (id, owner) in [(1, "alice"), (2, "bob")] {
        let mut world = bazaar.shared.world();
        world.add_hold(token, owner, 1);
        let key = IdempotencyKey::new(&format!("hold-{id}")).unwrap().scoped(Some(&KeyScope::new(token).unwrap()));
        world.outcomes.insert(key, StoredOutcome { fingerprint: 0, log_index: 1, outcome: Outcome::Basket { id } });
    }
    let by_key =
        |key| send(bazaar.client.get(format!("http://{}/orders/by-key/{key}", bazaar.public)).bearer_auth(token));
    assert_eq!(by_key("hold-1").await.json()["data"]["basket"]["id"], 1);
    by_key("hold-2").await.assert_error(404, "key_not_found", "key not found");
}

#[tokio::test]
async fn a_token_is_shown_with_its_own_scopes_and_account() {
    let (bazaar, _directory) = with_tokens("").await;
    for (token, expected) in [
        ("reader", json!({"name": "reader", "scopes": ["read"]})),
        ("alice-trades", json!({"name": "alice-trades", "scopes": ["read", "trade"], "account": "alice"})),
    ] {
        let request = bazaar.client.get(format!("http://{}/token", bazaar.public)).bearer_auth(token);
        assert_eq!(send(request).await.json()["data"], expected);
    }
}
