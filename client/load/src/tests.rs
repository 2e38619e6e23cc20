use std::{
    cell::{Cell, OnceCell},
    sync::mpsc,
};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use super::*;

/// A request as the server saw it.
struct Seen {
    /// Connections count from 0.
    connection: usize,
    /// In lower case.
    head: String,
    body: Value,
}

/// A server that gives every request the same response. `status` may be followed by headers.
async fn serve(status: &str, body: &str) -> (Target, mpsc::Receiver<Seen>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = Target::new(&format!("http://{}", listener.local_addr().unwrap()), &Connector::default()).unwrap();
    let response = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let (sender, seen) = mpsc::channel();
    tokio::spawn(async move {
        for connection in 0..usize::MAX {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while stream.read_line(&mut head).await.is_ok_and(|count| count > 0) {
                if head.ends_with("\r\n\r\n") {
                    let head = std::mem::take(&mut head).to_lowercase();
                    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
                    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
                    stream.read_exact(&mut body).await.unwrap();
                    let body = serde_json::from_slice(&body).unwrap_or_default();
                    sender.send(Seen { connection, head, body }).unwrap();
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            }
        }
    });
    (target, seen)
}

fn client(target: &Target) -> Client<'_> {
    Client { target, connection: None, bought: HashSet::new() }
}

fn stocks() -> [StockName; 1] {
    [StockName::new("A/B").unwrap()]
}

#[test]
fn the_host_header_has_no_user_name() {
    for (url, expected) in [("http://user:p%40ss@h", "h:80"), ("http://user:pw@[::1]:8080", "[::1]:8080")] {
        assert_eq!(Target::new(url, &Connector::default()).unwrap().headers[HOST], expected, "{url}");
    }
}

#[test]
fn the_name_for_the_certificate_has_no_port_and_no_brackets() {
    for (url, expected) in [("http://h:8080", "h"), ("http://[::1]:8080", "::1")] {
        assert_eq!(Target::new(url, &Connector::default()).unwrap().host, expected);
    }
}

#[test]
fn only_what_was_accepted_counts_as_an_operation() {
    let mut results = Measurement::default();
    let refusal = br#"{"error":{"code":503,"message":"m","kind":"no_leader"}}"#;
    let refused = successful(Response::builder().status(503).body(refusal[..].into()).unwrap());
    for turn in [Ok(Turn::Lookup), Ok(Turn::Wrote { accepted: 5, rejected: 2 }), refused.map(|_| Turn::WRITE)] {
        results.add(&turn, Duration::from_millis(1));
    }
    assert_eq!((results.operations, results.latencies.count(), results.lookup_latencies.count()), (6, 2, 1));
    assert_eq!(results.errors, [("rejected in a batch".into(), 2), ("status 503 no_leader".into(), 1)].into());
    assert_eq!(Measurement { elapsed: Duration::from_secs(4), ..results }.rate_per_s(), 1.5);
}

#[test]
fn https_needs_a_ca() {
    let error = Target::new("https://h", &Connector::default()).unwrap_err();
    assert_eq!(error.to_string(), "https://h uses TLS; set its CA with --ca");
}

#[test]
fn a_rate_is_finite_even_if_no_time_has_passed() {
    assert_eq!([per_second(6, 2.0), per_second(6, 0.0)], [3.0, 6_000.0]);
}

#[tokio::test]
async fn a_client_keeps_its_connection_unless_the_server_closes_it() {
    for (status, connections) in
        [("200 OK", [0, 0]), ("200 OK\r\nconnection: keep-alive", [0, 0]), ("200 OK\r\nconnection: close", [0, 1])]
    {
        let (mut target, seen) = serve(status, "").await;
        target.headers.insert("authorization", "secret".parse().unwrap());
        let mut client = client(&target);
        for connection in connections {
            let turn = Traffic::Market { trades_percent: 0 }.take_turn(&mut client, &stocks(), Sides::OnlyBuys).await;
            let request = seen.try_recv().unwrap();
            assert_eq!((turn.unwrap(), request.connection), (Turn::Lookup, connection), "{status}");
            assert!(request.head.starts_with("get /stocks/a%2fb "), "{}", request.head);
            assert!(request.head.contains("\nauthorization: secret\r"), "{}", request.head);
        }
    }
}

#[tokio::test]
async fn an_alternating_client_sells_what_it_has_bought() {
    for (sides, expected) in [(Sides::Alternating, ["buy", "sell", "buy"]), (Sides::OnlyBuys, ["buy"; 3])] {
        let (target, seen) = serve("200 OK", "").await;
        let mut client = client(&target);
        for side in expected {
            let turn = Traffic::Market { trades_percent: 100 }.take_turn(&mut client, &stocks(), sides).await;
            assert_eq!(turn.unwrap(), Turn::WRITE);
            assert_eq!(seen.try_recv().unwrap().body, json!({"name": "A/B", "type": side, "quantity": 1}));
        }
    }
}

#[tokio::test]
async fn a_trade_of_a_batch_without_a_receipt_is_rejected() {
    let (target, seen) = serve("200 OK", r#"{"data":[{"transaction_number":1},{"error":{}},{"error":{}}]}"#).await;
    let turn = Traffic::Batches { size: 3 }.take_turn(&mut client(&target), &stocks(), Sides::OnlyBuys).await;
    assert_eq!(turn.unwrap(), Turn::Wrote { accepted: 1, rejected: 2 });
    let batch = seen.try_recv().unwrap().body;
    let keys: HashSet<_> = batch["orders"].as_array().unwrap().iter().map(|order| order["key"].as_str()).collect();
    assert_eq!(keys.len(), 3, "{batch}");
}

#[tokio::test]
async fn a_run_reports_every_turn_and_backs_off_after_a_failure() {
    let (target, seen) = serve("503 Service Unavailable", "").await;
    let failures = Cell::new(0);
    let on_turn = |turn: &Result<Turn>| failures.update(|count| count + u64::from(turn.is_err()));
    let results = Traffic::Market { trades_percent: 0 }.run(&target, 1, 3 * FAILURE_PAUSE, &stocks(), &on_turn).await;
    let sent = seen.try_iter().count() as u64;
    // A slow machine only sends fewer.
    assert!(sent <= 3, "{sent} requests");
    assert_eq!([failures.get(), results.errors.values().sum(), results.operations], [sent, sent, 0]);
    assert!(results.elapsed >= 3 * FAILURE_PAUSE, "{:?}", results.elapsed);
}

#[tokio::test]
async fn a_run_of_trades_keeps_the_quantity_level() {
    let (target, seen) = serve("200 OK", "").await;
    let results = Traffic::Market { trades_percent: 100 }.run(&target, 1, 2 * FAILURE_PAUSE, &stocks(), &|_| ()).await;
    let sides = Vec::from_iter(seen.try_iter().map(|request| request.body["type"].clone()));
    assert_eq!(sides, Vec::from_iter(["buy", "sell"].into_iter().cycle().take(results.operations as usize)));
}

#[tokio::test]
async fn a_client_does_not_pause_after_a_success() {
    let (target, _seen) = serve("200 OK", "").await;
    // The runtime has one thread, so a task can run only if the client waits for something.
    let task = OnceCell::new();
    let has_waited = Cell::new(false);
    let take_turn = async |client: &mut Client<'_>| {
        assert!(client.connection.is_some(), "connecting must not count as latency");
        has_waited.set(task.get_or_init(|| tokio::spawn(async {})).is_finished());
        Ok(Turn::Lookup)
    };
    measure(&target, 1, 2 * FAILURE_PAUSE, take_turn).await;
    assert!(!has_waited.get());
}

#[tokio::test]
async fn the_latency_of_a_turn_is_the_time_that_it_takes() {
    let (target, _seen) = serve("200 OK", "").await;
    let take_turn = async |_: &mut Client<'_>| {
        sleep(Duration::from_millis(2)).await;
        Ok(Turn::Lookup)
    };
    let latencies = measure(&target, 1, Duration::from_millis(5), take_turn).await.latencies;
    // A stalled machine may take no turn.
    assert!(latencies.count() == 0 || latencies.summary().p50_ms >= 2.0, "{:?}", latencies.summary());
}
