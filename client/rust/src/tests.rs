//! Runs the client against scripted frontends.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures::StreamExt;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

use crate::{types::*, *};

const PROBE: &str = "GET /readyz?trading=true";

#[derive(Debug, Clone)]
struct Request {
    /// The method and the target.
    line: String,
    headers: HashMap<String, String>,
    /// `Null` if it is empty.
    body: Value,
}

#[derive(Default)]
struct Script {
    responses: VecDeque<String>,
    requests: Vec<Request>,
}

/// Answers each request with the next response of its script. After the last one, it closes each connection.
struct Frontend {
    url: String,
    script: Arc<Mutex<Script>>,
}

impl Frontend {
    async fn start(responses: impl IntoIterator<Item = String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let frontend = Self { url: format!("http://{}", listener.local_addr().unwrap()), script: Arc::default() };
        frontend.then(responses);
        let script = Arc::clone(&frontend.script);
        tokio::spawn(async move {
            loop {
                respond(listener.accept().await.unwrap().0, &script).await;
            }
        });
        frontend
    }

    fn then(&self, responses: impl IntoIterator<Item = String>) {
        self.script.lock().unwrap().responses.extend(responses);
    }

    fn client(&self) -> Bazaar {
        Bazaar::new(&self.url).unwrap()
    }

    /// The requests since the last call.
    fn requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.script.lock().unwrap().requests)
    }

    fn lines(&self) -> Vec<String> {
        self.requests().into_iter().map(|request| request.line).collect()
    }
}

async fn respond(socket: TcpStream, script: &Mutex<Script>) -> Option<()> {
    let mut lines = BufReader::new(socket).lines();
    let line = lines.next_line().await.ok()??.replace(" HTTP/1.1", "");
    let mut headers = HashMap::new();
    while let Some((name, value)) = lines.next_line().await.ok()??.split_once(": ") {
        headers.insert(name.to_owned(), value.to_owned());
    }
    let mut socket = lines.into_inner();
    let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
    socket.read_exact(&mut body).await.ok()?;
    let body = serde_json::from_slice(&body).unwrap_or_default();
    script.lock().unwrap().requests.push(Request { line, headers, body });
    let response = script.lock().unwrap().responses.pop_front()?;
    socket.write_all(response.as_bytes()).await.ok()
}

/// Each of the `headers` ends with a line break.
fn response(status: u16, headers: &str, body: impl std::fmt::Display) -> String {
    format!("HTTP/1.1 {status} X\r\nconnection: close\r\n{headers}\r\n{body}")
}

fn ok() -> String {
    response(200, "", "")
}

fn error(kind: ErrorKind) -> String {
    response(kind.status(), "", json!({"error": ApiError::new(kind, "for a test")}))
}

fn order(number: u64) -> Value {
    json!({
        "number": number, "time": "2026-03-01T09:30:00.000Z", "name": "lamp", "type": "buy", "quantity": 1, "price": 1,
        "stock_version": 2, "key": "k",
    })
}

fn buy() -> TradeBody {
    TradeBody::new("lamp".parse().unwrap(), Side::Buy, Quantity::new(1).unwrap())
}

fn stream(messages: &str) -> String {
    response(200, "content-type: text/event-stream\r\n", messages)
}

/// A client without retries.
fn client_of(frontends: &[&Frontend]) -> Bazaar {
    Bazaar::builder(frontends.iter().map(|frontend| &frontend.url)).build().unwrap().retry_for(Duration::ZERO)
}

#[tokio::test]
async fn a_ready_frontend_is_preferred_to_one_that_only_responds_and_that_to_a_broken_one() {
    for (best, other) in
        [(ok(), error(ErrorKind::NoQuorum)), (error(ErrorKind::NoQuorum), response(502, "", "Bad Gateway"))]
    {
        for place in 0..3 {
            let best = Frontend::start([best.clone()]).await;
            let other = Frontend::start([other.clone(), other.clone()]).await;
            let mut frontends = [&other; 3];
            frontends[place] = &best;
            assert_eq!(client_of(&frontends).choose().await, best.url);
            assert_eq!(best.lines(), [PROBE]);
        }
    }
}

#[tokio::test]
async fn frontends_are_probed_again_only_after_a_failure_that_another_one_may_not_have() {
    for (result, is_probed) in [
        (ok(), false),
        (error(ErrorKind::Forbidden), false),
        (error(ErrorKind::NoLeader), true),
        (response(500, "", "from a proxy"), true),
    ] {
        let broken = Frontend::start([]).await;
        let frontend = Frontend::start([ok(), result.clone(), ok()]).await;
        let bazaar = client_of(&[&broken, &frontend]);
        if let Err(error) = bazaar.get_liveness().await {
            assert!(error.to_string().starts_with(&format!("{}/livez: ", frontend.url)), "{error}");
        }
        assert_eq!(frontend.lines(), [PROBE, "GET /livez"]);
        bazaar.choose().await;
        assert_eq!(frontend.lines().len(), usize::from(is_probed), "{result}");
    }
}

#[tokio::test]
async fn a_denied_retry_has_an_unknown_outcome_only_if_an_earlier_attempt_may_have_happened() {
    let lost = String::new();
    for (earlier, is_unknown) in [
        (vec![error(ErrorKind::OutcomeUnknown)], true),
        (vec![error(ErrorKind::RequestTimeout)], false),
        (vec![error(ErrorKind::OutcomeUnknown), error(ErrorKind::RequestTimeout)], true),
        (vec![response(502, "", "from a proxy")], true),
        (vec![lost], true),
    ] {
        let frontend = Frontend::start(earlier.clone()).await;
        frontend.then([error(ErrorKind::Unauthenticated)]);
        let key = new_key();
        let error = frontend.client().create_order(&key, &buy()).await.unwrap_err();
        assert_eq!(error.kind(), Some(ErrorKind::Unauthenticated));
        assert_eq!(matches!(error, Error::UnknownOutcome { .. }), is_unknown, "{earlier:?}: {error}");
        let [first, retries @ ..] = &frontend.requests()[..] else { panic!("nothing was sent") };
        assert_eq!(Vec::from_iter(retries.iter().map(|retry| &retry.headers)), vec![&first.headers; earlier.len()]);
        assert_eq!(first.headers["idempotency-key"], key.as_str());
        assert!(error.to_string().contains(&first.headers["x-request-id"]), "{error}");
    }
}

#[tokio::test]
async fn a_conditional_trade_is_sent_with_its_key_and_its_etag() {
    let frontend = Frontend::start([response(200, "", json!({"data": order(1)}))]).await;
    let key = new_key();
    frontend.client().create_order_if_unchanged(&key, &buy(), "\"7\"").await.unwrap();
    let headers = &frontend.requests()[0].headers;
    assert_eq!([&headers["idempotency-key"], &headers["if-match"]], [key.as_str(), "\"7\""]);
}

#[tokio::test]
async fn a_clone_with_one_changed_setting_keeps_the_others() {
    let frontend = Frontend::start([]).await;
    let cluster = "c1".parse().unwrap();
    for bazaar in [
        frontend.client().of_cluster(Some(&cluster)).accept_stale().retry_for(Duration::ZERO),
        frontend.client().retry_for(Duration::ZERO).accept_stale().of_cluster(Some(&cluster)),
    ] {
        bazaar.get_stocks().await.unwrap_err();
        let [request] = &frontend.requests()[..] else { panic!("expected one attempt") };
        assert_eq!([&request.line, &request.headers["x-cluster-id"]], ["GET /stocks?consistency=stale", "c1"]);
    }
}

#[tokio::test]
async fn a_call_retries_more_than_once_by_default_and_within_its_own_budget() {
    let frontend = Frontend::start([]).await;
    for bazaar in [frontend.client(), frontend.client().retry_for(Duration::from_secs(60))] {
        frontend.then([response(502, "", ""), response(502, "", ""), ok()]);
        bazaar.get_liveness().await.unwrap();
        assert_eq!(frontend.lines(), ["GET /livez"; 3]);
    }
}

#[tokio::test]
async fn an_error_page_of_a_proxy_is_quoted_up_to_120_characters() {
    let frontend = Frontend::start([response(500, "", format!("\n {}", "ä".repeat(121)))]).await;
    let failure = Failure::from(frontend.client().get_liveness().await.unwrap_err());
    assert_eq!(failure, Failure::Foreign { status: 500, text: "ä".repeat(120) });
}

#[tokio::test]
async fn a_stock_name_that_no_url_can_carry_is_not_found_without_a_request() {
    let frontend = Frontend::start([]).await;
    let error = client_of(&[&frontend]).get_stock("..".parse().unwrap()).await.unwrap_err();
    assert!(error.kind() == Some(ErrorKind::StockNotFound) && error.to_string().starts_with("/stocks/..: "), "{error}");
    assert!(frontend.requests().is_empty());
}

#[tokio::test]
async fn the_token_does_not_follow_a_redirect() {
    let elsewhere = Frontend::start([ok()]).await;
    let frontend = Frontend::start([response(307, &format!("location: {}/\r\n", elsewhere.url), "")]).await;
    let bazaar = Bazaar::builder([format!("{}/shop/", frontend.url)]).token(" secret\n").build().unwrap();
    assert_eq!(Failure::from(bazaar.get_liveness().await.unwrap_err()).status(), Some(307));
    let request = &frontend.requests()[0];
    assert_eq!([&request.line, &request.headers["authorization"]], ["GET /shop/livez", "Bearer secret"]);
    assert!(elsewhere.requests().is_empty());
}

#[tokio::test]
async fn an_etag_that_no_header_can_carry_is_an_invalid_request() {
    let frontend = Frontend::start([]).await;
    let error = client_of(&[&frontend]).create_order_if_unchanged(&new_key(), &buy(), "a\nb").await.unwrap_err();
    assert!(matches!(error, Error::Failed(_)) && error.kind() == Some(ErrorKind::InvalidRequest), "{error}");
    assert!(frontend.requests().is_empty());
}

#[tokio::test]
async fn a_reply_has_what_the_headers_say() {
    let frontend = Frontend::start([]).await;
    let reply = async |headers| {
        frontend.then([response(200, headers, json!({"data": order(1)}))]);
        let Reply { replayed, cluster_id, etag, cache, stale, .. } = frontend.client().get_order(1).await.unwrap();
        json!([replayed, cluster_id, etag, cache, stale])
    };
    for (headers, expected) in [
        ("", json!([false, null, null, null, false])),
        ("idempotency-replayed: true\r\nx-cluster-id: c1\r\n", json!([true, "c1", null, null, false])),
        ("etag: \"7\"\r\nx-cache: hit\r\nx-consistency: stale\r\n", json!([false, null, "\"7\"", "hit", true])),
        ("x-cache: miss\r\n", json!([false, null, null, "miss", false])),
        ("x-cache: bypass\r\n", json!([false, null, null, "bypass", false])),
    ] {
        assert_eq!(reply(headers).await, expected);
    }
}

#[tokio::test]
async fn every_argument_of_a_read_reaches_the_frontend() {
    let frontend = Frontend::start([]).await;
    let bazaar = client_of(&[&frontend]);
    let (name, account) = (Some("a/b".parse().unwrap()), Some("c&d".parse().unwrap()));
    let orders = OrderFilter { name, account: account.clone(), after: Some(2), before: Some(9), newest_first: false };
    let holds = BasketFilter { account: account.clone(), made_by: Some("web".parse().unwrap()), after: Some(3) };
    let events = EventFilter { name, account: account.clone(), after: Some(4), since: Some(Timestamp::default()) };
    // The frontend closes each connection, so all of them fail.
    bazaar.get_stock(name.unwrap()).await.unwrap_err();
    bazaar.accept_stale().get_stock(name.unwrap()).await.unwrap_err();
    bazaar.accept_stale().get_stocks().await.unwrap_err();
    bazaar.accept_stale().list_stocks("a/", name).next_page(0).await.unwrap_err();
    for key in [".", "..", "a/b"] {
        bazaar.get_order_by_key(&key.parse().unwrap()).await.unwrap_err();
    }
    bazaar.list_orders(&orders).take(1_001).await.unwrap_err();
    bazaar.list_orders(&OrderFilter { newest_first: true, ..orders }).take(5).await.unwrap_err();
    bazaar.list_baskets(&holds).take(5).await.unwrap_err();
    bazaar.list_events(&events).take(5).await.unwrap_err();
    bazaar.list_positions(account.as_ref().unwrap(), name).take(5).await.unwrap_err();
    bazaar.stream_orders(Start::Beginning, account.as_ref()).await.unwrap_err();
    bazaar.stream_events(Start::Now, account.as_ref()).await.unwrap_err();
    bazaar.get_readiness().await.unwrap_err();
    let expected = [
        "GET /stocks/a%2Fb",
        "GET /stocks/a%2Fb?consistency=stale",
        "GET /stocks?consistency=stale",
        "GET /stocks?prefix=a%2F&consistency=stale&limit=1&after=a%2Fb",
        "GET /orders/by-key/%22.%22",
        "GET /orders/by-key/%22..%22",
        "GET /orders/by-key/a%2Fb",
        "GET /orders?name=a%2Fb&account=c%26d&before=9&limit=1000&after=2",
        "GET /orders?name=a%2Fb&account=c%26d&order=desc&after=2&limit=5&before=9",
        "GET /baskets?account=c%26d&token=web&limit=5&after=3",
        "GET /events?name=a%2Fb&account=c%26d&since=1970-01-01T00%3A00%3A00.000Z&limit=5&after=4",
        "GET /accounts/c%26d?limit=5&after=a%2Fb",
        "GET /orders/stream?account=c%26d&after=0",
        "GET /events/stream?account=c%26d",
        PROBE,
    ];
    assert_eq!(frontend.lines(), expected);
}

#[tokio::test]
async fn a_conditional_lookup_returns_nothing_only_if_the_stock_is_unchanged() {
    let stock = json!({
        "name": "lamp", "price": 1.5, "quantity": 4, "on_hand": 4, "open": true, "trade_volume": 1, "version": 8,
        "held": 0, "sellers": "anyone",
    });
    let changed = response(200, "etag: \"8\"\r\n", json!({"data": stock}));
    let frontend =
        Frontend::start([response(304, "", ""), changed, error(ErrorKind::StockNotFound), response(502, "", "")]).await;
    let bazaar = client_of(&[&frontend]).accept_stale();
    let look_up = || bazaar.get_stock_if_changed("lamp".parse().unwrap(), "\"7\"");
    assert!(look_up().await.unwrap().is_none());
    let reply = look_up().await.unwrap().unwrap();
    assert_eq!((json!(reply.data), reply.etag.as_deref()), (stock, Some("\"8\"")));
    assert_eq!(look_up().await.unwrap_err().kind(), Some(ErrorKind::StockNotFound));
    assert_eq!(Failure::from(look_up().await.unwrap_err()).status(), Some(502));
    let requests = frontend.requests();
    let sent = Vec::from_iter(requests.iter().map(|request| [&request.line, &request.headers["if-none-match"]]));
    assert_eq!(sent, [["GET /stocks/lamp?consistency=stale", "\"7\""]; 4]);
}

#[tokio::test]
async fn the_description_is_returned_whole() {
    let description = json!({"openapi": "3.1.0", "paths": {}});
    let frontend = Frontend::start([response(200, "", &description)]).await;
    assert_eq!(frontend.client().get_description().await.unwrap(), description);
    assert_eq!(frontend.lines(), ["GET /openapi.json"]);
}

#[tokio::test]
async fn a_batch_has_a_result_for_each_trade_or_an_unknown_outcome_under_its_first_key() {
    let receipt = json!({"transaction_number": 7, "stock_version": 2});
    let results = json!([receipt, {"error": ApiError::new(ErrorKind::StockClosed, "for a test")}]);
    let frontend =
        Frontend::start([response(200, "", json!({"data": results})), error(ErrorKind::OutcomeUnknown)]).await;
    let bazaar = client_of(&[&frontend]);
    assert_eq!(bazaar.create_orders(&TradeBatchBody::new(Vec::new())).await.unwrap(), []);
    assert!(frontend.requests().is_empty());

    let batch = TradeBatchBody::new(["a", "b"].map(|key| KeyedTradeBody::new(key.parse().unwrap(), buy())).into());
    assert_eq!(json!(bazaar.create_orders(&batch).await.unwrap()), results);
    let [request] = &frontend.requests()[..] else { panic!("expected one request") };
    let trade =
        |key| json!({"key": key, "name": "lamp", "type": "buy", "quantity": 1, "reference": null, "account": null});
    let trades = [trade("a"), trade("b")];
    assert_eq!((request.line.as_str(), &request.body), ("POST /orders/batch", &json!({"orders": trades})));
    assert!(!request.headers.contains_key("idempotency-key"));

    let error = bazaar.create_orders(&batch).await.unwrap_err();
    assert!(matches!(&error, Error::UnknownOutcome { key, .. } if key.as_str() == "a"), "{error}");
}

#[tokio::test]
async fn a_change_of_a_basket_sends_its_key_and_only_what_the_caller_has_set_and_returns_its_rejection() {
    let rejection = ApiError::new(ErrorKind::HoldExpired, "for a test").with_outcome(CommitStatus::NotApplied);
    let frontend = Frontend::start(vec![response(rejection.code, "", json!({"error": rejection})); 3]).await;
    let bazaar = client_of(&[&frontend]);
    let key = new_key();
    let line = LineBody::new("lamp".parse().unwrap(), Side::Sell, Quantity::new(2).unwrap());
    for result in [
        bazaar.create_basket(&key, &BasketBody::new(vec![line])).await,
        bazaar.confirm_basket(&key, 5, &ConfirmBody::new(3)).await,
        bazaar.cancel_basket(&key, 5).await,
    ] {
        let error = result.unwrap_err();
        assert!(matches!(error, Error::Rejected(_)) && error.kind() == Some(ErrorKind::HoldExpired), "{error}");
    }
    let requests = frontend.requests();
    assert!(requests.iter().all(|request| request.headers["idempotency-key"] == key.as_str()));
    let expected = [
        ("POST /baskets", &json!({"lines": [{"name": "lamp", "type": "sell", "quantity": 2}]})),
        ("POST /baskets/5/confirm", &json!({"version": 3})),
        ("POST /baskets/5/cancel", &json!({})),
    ];
    assert_eq!(Vec::from_iter(requests.iter().map(|request| (request.line.as_str(), &request.body))), expected);
}

#[tokio::test]
async fn a_list_stays_with_its_cluster_and_advances_only_past_the_items_that_it_returns() {
    let page = |number, headers| response(200, headers, json!({"data": [order(number)], "next_after": number}));
    let pages = [page(1, "x-cluster-id: c1\r\n"), page(2, ""), error(ErrorKind::WrongCluster)];
    let frontend = Frontend::start(pages).await;
    let mut orders = frontend.client().list_orders(&OrderFilter::default());
    assert_eq!(orders.cluster_id(), None);
    assert_eq!(orders.take(1).await.unwrap()[0].number, 1);
    assert_eq!(json!(orders.cluster_id()), "c1");
    assert_eq!(orders.take(2).await.unwrap_err().kind(), Some(ErrorKind::WrongCluster));
    assert_eq!(orders.cursor(), Some(1));
    let clusters = frontend.requests().into_iter().map(|mut request| request.headers.remove("x-cluster-id"));
    assert_eq!(json!(Vec::from_iter(clusters)), json!([null, "c1", "c1"]));
}

#[tokio::test]
async fn a_list_whose_cursor_does_not_advance_fails() {
    let page = || response(200, "", json!({"data": [order(1)], "next_after": 1}));
    let frontend = Frontend::start([page(), page()]).await;
    let error = frontend.client().list_orders(&OrderFilter::default()).all().await.unwrap_err();
    assert_eq!(Failure::from(error).to_string(), "status 200: the pagination cursor did not advance");
}

#[tokio::test]
async fn an_invalid_item_of_a_feed_is_an_error_that_names_its_request_and_is_not_skipped() {
    let items = |first| stream(&format!("id: 1\ndata: {first}\n\nid: 2\ndata: {}\n\n", order(2)));
    let frontend = Frontend::start([items(json!({})), items(order(1))]).await;
    let mut feed = frontend.client().stream_orders(Start::Beginning, None).await.unwrap();
    let Err(Error::Failed(last)) = feed.next().await else { panic!("the item was accepted") };
    assert_eq!(last.url, format!("{}/orders/stream?after=0", frontend.url));
    assert_eq!(last.request_id, frontend.requests()[0].headers["x-request-id"]);
    assert!(last.failure.to_string().starts_with("status 200: invalid stream: missing field"), "{last}");
    assert_eq!(feed.next().await.unwrap().number, 1);
    assert_eq!(frontend.lines(), ["GET /orders/stream?after=0"]);
}

#[tokio::test]
async fn a_feed_resumes_at_its_cursor_with_a_short_wait_after_each_item() {
    let item = |number| stream(&format!("event: later\ndata: x\n\nid: {number}@c1\ndata: {}\n\n", order(number)));
    let broken = Frontend::start([]).await;
    let frontend = Frontend::start([ok(), item(1), ok(), item(2), ok(), item(3)]).await;
    let mut feed = client_of(&[&broken, &frontend]).stream_orders(Start::Beginning, None).await.unwrap();
    let (report, reports) = std::sync::mpsc::channel();
    feed.on_disconnect(move |cursor, _, wait| report.send((cursor.number, wait.as_millis())).unwrap());
    let start = Instant::now();
    for number in 1..=3 {
        assert_eq!(feed.next().await.unwrap().number, number);
    }
    assert_eq!(Vec::from_iter(reports.try_iter()), [(1, 100), (2, 100)]);
    assert!(start.elapsed() >= Duration::from_millis(200), "it waits as long as it reports");
    let expected = ["0", "1%40c1", "2%40c1"].map(|after| [PROBE.into(), format!("GET /orders/stream?after={after}")]);
    assert_eq!(frontend.lines(), expected.concat());
}

#[tokio::test]
async fn a_feed_as_a_stream_pairs_each_item_with_its_own_cursor_and_continues_after_a_reset() {
    let reset = "event: reset\nid: 0@new\ndata: {\"message\":\"restored\"}\n\n";
    let messages = format!("id: 7@old\ndata: {}\n\n{reset}id: 1@new\ndata: {}\n\n", order(7), order(1));
    let frontend = Frontend::start([stream(&messages)]).await;
    let saved = serde_json::from_value(json!({"after": "6@old"})).unwrap();
    let feed = frontend.client().stream_orders(saved, None).await.unwrap();
    assert_eq!(frontend.lines(), ["GET /orders/stream?after=6%40old"]);
    let mut items = feed.into_stream().map(|item| item.map(|(cursor, order)| (cursor.to_string(), order.number)));
    assert_eq!(items.next().await.unwrap().unwrap(), ("7@old".into(), 7));
    let error = items.next().await.unwrap().unwrap_err();
    assert!(matches!(error, Error::FeedReset(_)) && error.kind().is_none(), "{error}");
    assert_eq!(Failure::from(error), Failure::Broken("restored".into()));
    assert_eq!(items.next().await.unwrap().unwrap(), ("1@new".into(), 1));
}

#[tokio::test]
async fn each_call_has_a_request_id_of_its_own() {
    let frontend = Frontend::start([ok(), ok()]).await;
    let bazaar = frontend.client();
    for _ in 0..2 {
        bazaar.get_liveness().await.unwrap();
    }
    let [first, second] = &frontend.requests()[..] else { panic!("expected two requests") };
    assert_ne!(first.headers["x-request-id"], second.headers["x-request-id"]);
}

#[tokio::test]
async fn a_frontend_with_a_bad_certificate_is_not_retried_but_the_next_call_looks_for_another() {
    let broken = Frontend::start([]).await;
    let frontend = Frontend::start([ok(), ok()]).await;
    let bazaar = client_of(&[&broken, &frontend]).retry_for(Duration::from_secs(60));
    let expired = rustls::Error::InvalidCertificate(rustls::CertificateError::Expired);
    let attempt = |_| std::future::ready(Err::<(), _>(Failure::Untrusted(expired.clone())));
    let last = bazaar.call(reqwest::Method::GET, "/livez", "id", attempt).await.unwrap_err();
    assert_eq!(last.failure.to_string(), format!("TLS handshake failed: {expired}"));
    assert_eq!(frontend.lines(), [PROBE]);
    bazaar.choose().await;
    assert_eq!(frontend.lines(), [PROBE]);
}

#[tokio::test]
async fn a_request_is_given_up_after_its_own_timeout() {
    // It accepts no connection, so it never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let bazaar = Bazaar::new(&format!("http://{}", silent.local_addr().unwrap())).unwrap().retry_for(Duration::ZERO);
    let limit = Duration::from_millis(20);
    let start = Instant::now();
    let attempt = |request: reqwest::RequestBuilder| crate::http::send(request.timeout(limit));
    let last = bazaar.call(reqwest::Method::GET, "/livez", "id", attempt).await.err().unwrap();
    assert!(last.failure == Failure::Timeout && start.elapsed() >= limit, "{last}");
}
