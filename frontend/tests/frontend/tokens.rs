//! Token permissions and per-client idempotency keys.

use std::{fs, time::Duration};

use bazaar_frontend::Options;
use bazaar_runtime::security::auth::tokens::hash;
use bazaar_shop::{IdempotencyKey, KeyScope, Outcome, order::StoredOutcome};
use bazaar_test_support::wait_until;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::{
    fakes::{Bazaar, NO_TOKEN, TestResponse, UNKNOWN_TOKEN, bazaar_of, send},
    ui::{TOKEN as PLAYGROUND_TOKEN, playground_options},
};

/// The token file is read every 5 s.
const TIMEOUT: Duration = Duration::from_secs(30);
const TRADE: &str = r#"{"name":"GameStart","type":"buy","quantity":1}"#;
const OTHER_TRADE: &str = r#"{"name":"GameStart","type":"buy","quantity":2}"#;

/// A frontend with tokens. The name of each token is the token itself.
pub(crate) async fn guarded(more: &str) -> (Bazaar, TempDir) {
    guarded_of(Options::default(), more).await
}

pub(crate) async fn guarded_of(options: Options, more: &str) -> (Bazaar, TempDir) {
    let dir = TempDir::new().unwrap();
    let entry = |(name, scope): (&str, &str)| {
        format!("[[token]]\nname = \"{name}\"\nhash = \"{}\"\nscopes = [\"{scope}\"]\n", hash(name))
    };
    let tokens = [("till", "trade"), ("shop", "trade"), ("page", "read"), ("boss", "admin")].map(entry);
    let file = dir.path().join("tokens.toml");
    fs::write(&file, tokens.concat()).unwrap();
    let settings = format!("cache_size = 5\n[auth]\ntokens = \"{}\"\n{more}", file.display());
    (bazaar_of(options, &settings).await, dir)
}

impl Bazaar {
    async fn trade_as(&self, token: &str, key: &str, body: &'static str) -> TestResponse {
        let request = self.post_to("/orders").bearer_auth(token).header("content-type", "application/json");
        send(request.header("idempotency-key", key).body(body)).await
    }

    async fn get_as(&self, token: &str, path: &str) -> TestResponse {
        send(self.client.get(format!("http://{}{path}", self.public)).bearer_auth(token)).await
    }

    async fn data_as(&self, token: &str, path: &str) -> Value {
        self.get_as(token, path).await.json()["data"].clone()
    }
}

#[tokio::test]
async fn a_trade_needs_a_token_with_permission() {
    let (bazaar, _dir) = guarded("").await;
    let nobody = bazaar.post("/orders", TRADE).await;
    nobody.assert_error(401, "unauthenticated", NO_TOKEN);
    assert_eq!(nobody.header("www-authenticate"), "Bearer");
    assert_eq!(nobody.json()["error"]["outcome"], "not_applied");
    for token in ["page", "boss"] {
        let refused = bazaar.trade_as(token, "k", TRADE).await;
        refused.assert_error(403, "forbidden", &format!("the token '{token}' lacks the scope 'trade'"));
        assert_eq!(refused.json()["error"]["outcome"], "unknown");
    }
    assert!(bazaar.shared.world().requests.is_empty(), "nothing reached a replica");
    assert_eq!(bazaar.trade_as("till", "k", TRADE).await.status, 200);
}

#[tokio::test]
async fn the_dashboard_is_empty_without_a_token() {
    let (bazaar, _dir) = guarded("").await;
    let page = bazaar.get("/ui").await;
    assert!(page.status == 200 && page.text.contains("id=\"sign-in\""), "{}", page.text);
    assert!(!page.text.contains("replica 2") && !page.text.contains("GameStart"), "{}", page.text);
    assert!(bazaar.get_as("page", "/ui").await.text.contains("replica 2"));
    for path in ["/ui/events", "/ui/log/1/5"] {
        bazaar.get(path).await.assert_error(401, "unauthenticated", NO_TOKEN);
        bazaar.get_as("stranger", path).await.assert_error(401, "unauthenticated", UNKNOWN_TOKEN);
    }
}

#[tokio::test]
async fn a_playground_command_needs_permission_to_trade() {
    let (_directory, options) = playground_options();
    let (bazaar, _dir) = guarded_of(options, "").await;
    let command = || {
        let own = format!("http://{}", bazaar.public);
        let request =
            bazaar.post_to("/ui/control").header("X-Playground-Token", PLAYGROUND_TOKEN).header("Origin", own);
        request.json(&json!({ "verb": "kill", "name": "1" }))
    };
    send(command()).await.assert_error(401, "unauthenticated", NO_TOKEN);
    for token in ["page", "boss"] {
        send(command().bearer_auth(token)).await.assert_error(403, "forbidden", "lacks the scope 'trade'");
    }
    assert_eq!(send(command().bearer_auth("till")).await.status, 200);
}

#[tokio::test]
async fn streams_end_when_their_token_is_revoked() {
    let options = Options { keep_alive_every: Duration::from_millis(50), ..Options::default() };
    let (bazaar, dir) = guarded_of(options, "").await;
    let mut streams = Vec::new();
    for path in ["/orders/stream", "/events/stream", "/ui/events"] {
        let url = format!("http://{}{path}", bazaar.public);
        let mut stream = bazaar.client.get(&url).bearer_auth("page").send().await.unwrap();
        assert_eq!(stream.status(), 200);
        // A few chunks later, the stream is past its start.
        for _ in 0..5 {
            timeout(TIMEOUT, stream.chunk()).await.expect("a chunk in time").unwrap().expect("the stream continues");
        }
        streams.push(stream);
    }
    fs::write(dir.path().join("tokens.toml"), "").unwrap();
    for mut stream in streams {
        let ending = async { while stream.chunk().await.unwrap().is_some() {} };
        timeout(TIMEOUT, ending).await.expect("the end in time");
    }
}

/// A busy stream sends no comments, so it must also check the token before sending orders.
#[tokio::test]
async fn a_stream_sends_no_order_after_its_token_is_revoked_or_bound_to_another_account() {
    let options = Options { keep_alive_every: Duration::from_secs(3_600), ..Options::default() };
    let (bazaar, dir) = guarded_of(options, "").await;
    let url = format!("http://{}/orders/stream", bazaar.public);
    let open = async |token| bazaar.client.get(&url).bearer_auth(token).send().await.unwrap();
    let streams = [open("page").await, open("shop").await];
    let bound = format!("[[token]]\nname = 'shop'\nhash = '{}'\nscopes = ['trade']\naccount = 'bob'", hash("shop"));
    fs::write(dir.path().join("tokens.toml"), bound).unwrap();
    let is_revoked = async || (bazaar.get_as("page", "/token").await.status == 401).then_some(());
    wait_until("the token is revoked", is_revoked).await.unwrap();
    bazaar.shared.world().add_order("BoarCo", "alice");
    for mut stream in streams {
        assert_eq!(stream.status(), 200);
        while let Some(chunk) = timeout(TIMEOUT, stream.chunk()).await.expect("the end in time").unwrap() {
            let text = String::from_utf8_lossy(&chunk);
            assert!(!text.contains("event: order"), "{text}");
        }
    }
}

#[tokio::test]
async fn a_token_counts_only_for_its_own_request_and_unknown_routes_need_none() {
    let (bazaar, _dir) = guarded("").await;
    let mut stream = TcpStream::connect(bazaar.public).await.unwrap();
    let cases = [
        ("GET /stocks/GameStart", "authorization: Bearer till\r\n", "200"),
        ("GET /stocks/GameStart", "", "401"),
        ("POST /orders", "", "401"),
        ("GET /nowhere", "", "404"),
        ("PUT /orders", "", "405"),
    ];
    for (line, token, _) in cases {
        let request = format!("{line} HTTP/1.1\r\nhost: x\r\n{token}content-length: {}\r\n\r\n{TRADE}", TRADE.len());
        stream.write_all(request.as_bytes()).await.unwrap();
    }
    stream.shutdown().await.unwrap();
    let mut responses = String::new();
    stream.read_to_string(&mut responses).await.unwrap();
    let statuses: Vec<&str> = responses.split("HTTP/1.1 ").skip(1).map(|response| &response[..3]).collect();
    assert_eq!(statuses, cases.map(|(_, _, status)| status), "{responses}");
    assert_eq!(responses.matches(NO_TOKEN).count(), 2, "{responses}");
}

#[tokio::test]
async fn anonymous_reads_allow_only_lookups() {
    let (bazaar, _dir) = guarded("anonymous_reads = true").await;
    assert_eq!(bazaar.get("/stocks/GameStart").await.status, 200);
    assert!(!bazaar.get("/ui").await.text.contains("replica 2"));
    bazaar.get("/orders").await.assert_error(401, "unauthenticated", NO_TOKEN);
    bazaar.get_as("nobody", "/stocks/GameStart").await.assert_error(401, "unauthenticated", UNKNOWN_TOKEN);
    bazaar.post("/orders", TRADE).await.assert_error(401, "unauthenticated", NO_TOKEN);
}

#[tokio::test]
async fn tokens_have_separate_idempotency_keys() {
    let (bazaar, _dir) = guarded("").await;
    let longest = "k".repeat(255);
    for (turn, key) in ["k", longest.as_str(), "till"].into_iter().enumerate() {
        let of_till = bazaar.trade_as("till", key, TRADE).await;
        let of_shop = bazaar.trade_as("shop", key, OTHER_TRADE).await;
        assert_eq!((of_till.status, of_shop.status), (200, 200), "{}", of_shop.text);
        assert_eq!((of_till.header("idempotency-key"), of_shop.header("idempotency-replayed")), (key, ""));
        let first = 2 * turn as u64 + 1;
        let second = 2 * turn as u64 + 2;
        for (token, body, number) in [("till", TRADE, first), ("shop", OTHER_TRADE, second)] {
            let again = bazaar.trade_as(token, key, body).await;
            assert_eq!(again.header("idempotency-replayed"), "true", "{token}");
            assert_eq!(again.json()["data"]["transaction_number"], number, "{token}");
            let found = bazaar.data_as(token, &format!("/orders/by-key/{key}")).await;
            assert_eq!((&found["number"], found["key"].as_str()), (&number.into(), Some(key)), "{token}");
        }
        let of_page = bazaar.get_as("page", &format!("/orders/by-key/{key}")).await;
        of_page.assert_error(404, "key_not_found", "key not found");
    }
}

#[tokio::test]
async fn only_the_sender_of_an_order_sees_its_key() {
    let (bazaar, _dir) = guarded("").await;
    assert_eq!(bazaar.trade_as("till", "secret", TRADE).await.status, 200);
    let batch = r#"{"orders":[{"key":"secret-2","name":"BoarCo","type":"buy","quantity":1}]}"#;
    let request = bazaar.post_to("/orders/batch").bearer_auth("till").header("content-type", "application/json");
    assert_eq!(send(request.body(batch)).await.status, 200);
    let paths = ["/orders/1", "/orders/2", "/orders", "/order?order_number=2"];
    for path in paths {
        assert!(bazaar.get_as("till", path).await.text.contains("\"key\":\"secret"), "{path}");
        let seen = bazaar.get_as("shop", path).await.text;
        assert!(
            !seen.contains("secret") && !seen.contains("till") && seen.contains("\"key\":\"hidden:"),
            "{path} {seen}"
        );
    }
    let page = bazaar.data_as("shop", "/orders").await;
    assert_ne!(page[0]["key"], page[1]["key"], "hidden keys are still different");
    for (token, start) in [("till", "secret"), ("shop", "hidden:")] {
        let events = bazaar.data_as(token, "/events").await;
        assert!(events[0]["order"]["key"].as_str().unwrap().starts_with(start), "{token}: {events}");
    }
}

#[tokio::test]
async fn only_the_creator_of_a_basket_sees_its_key() {
    let (bazaar, _dir) = guarded("").await;
    bazaar.shared.world().add_hold("till", "alice", 1);
    for (token, key) in [("till", "hold-1"), ("boss", "hidden:1")] {
        assert_eq!(bazaar.data_as(token, "/baskets/1").await["key"], key);
        assert_eq!(bazaar.data_as(token, "/baskets").await[0]["key"], key);
        assert_eq!(send(bazaar.post_to("/baskets/1/cancel").bearer_auth(token)).await.json()["data"]["key"], key);
    }
}

#[tokio::test]
async fn the_key_of_a_rejected_basket_returns_its_lines_to_the_token_that_sent_it() {
    let (bazaar, _dir) = guarded("").await;
    let key = IdempotencyKey::new("k").unwrap().scoped(Some(&KeyScope::new("till").unwrap()));
    let stored = StoredOutcome { fingerprint: 0, log_index: 1, outcome: Outcome::BasketRejected };
    bazaar.shared.world().outcomes.insert(key, stored);
    let retry = bazaar.post_to("/baskets").bearer_auth("till").header("idempotency-key", "k");
    let retry = send(retry.body(format!(r#"{{"lines":[{TRADE}]}}"#))).await;
    retry.assert_error(409, "basket_rejected", "lines[0]: stock not found");
    assert_eq!(bazaar.data_as("till", "/orders/by-key/k").await["rejection"]["lines"][0]["kind"], "stock_not_found");
}
