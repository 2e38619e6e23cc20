//! A greedy client cannot starve the others.

use std::{net::Ipv4Addr, time::Duration};

use bazaar_frontend::Options;
use reqwest::{Client, RequestBuilder};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    task::JoinSet,
};

use crate::{
    fakes::{Bazaar, QUEUE_IS_FULL, bazaar, bazaar_of, bazaar_with},
    permissions::with_tokens,
    tokens::guarded_of,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A client with a different address from [`Bazaar::client`].
fn other_client() -> Client {
    bazaar_runtime::security::tls::http_client()
        .local_address(Some(Ipv4Addr::new(127, 0, 0, 2).into()))
        .build()
        .unwrap()
}

fn batch(name: &str, trades: usize) -> Value {
    let trade = |number| json!({"key": format!("{name}.{number}"), "name": "BoarCo", "type": "sell", "quantity": 1});
    json!({ "orders": (0..trades).map(trade).collect::<Vec<_>>() })
}

async fn status(request: RequestBuilder) -> u16 {
    request.timeout(TIMEOUT).send().await.unwrap().status().as_u16()
}

async fn text(request: RequestBuilder) -> String {
    request.timeout(TIMEOUT).send().await.unwrap().text().await.unwrap()
}

/// Overfills the 64-slot queue while the leader accepts nothing. `other` must still get a slot, and the frontend must
/// stay ready.
async fn floods_the_queue(greedy: impl Fn(&Bazaar) -> RequestBuilder, other: Client) {
    let bazaar = bazaar_with("queued_trades_max = 64\ntrade_deadline_ms = 60000").await;
    bazaar.shared.world().is_overloaded = true;
    let mut flood: JoinSet<String> = (0..70).map(|_| text(greedy(&bazaar))).collect();
    let refusal = flood.join_next().await.unwrap().unwrap();
    assert!(refusal.contains(QUEUE_IS_FULL), "{refusal}");
    for path in ["/readyz", "/leader"] {
        assert_eq!(bazaar.get(path).await.status, 200, "{path}");
    }
    let request = other.post(format!("http://{}/orders/batch", bazaar.public)).json(&batch("other", 1));
    let trade = tokio::spawn(status(request));
    bazaar.until("the trade", |world| world.refused_keys.contains("other.0")).await;
    bazaar.shared.world().is_overloaded = false;
    assert_eq!(trade.await.unwrap(), 200);
}

#[tokio::test]
async fn batches_and_pages_leave_room_for_single_trades_even_from_the_same_address() {
    let same = || bazaar_runtime::security::tls::http_client().build().unwrap();
    let batches = |trades| move |bazaar: &Bazaar| bazaar.post_to("/orders/batch").json(&batch("greedy", trades));
    tokio::join!(
        floods_the_queue(batches(64), same()),
        floods_the_queue(batches(8), same()),
        floods_the_queue(batches(2), same()),
        floods_the_queue(|bazaar| bazaar.client.get(format!("http://{}/orders", bazaar.public)), same()),
    );
}

#[tokio::test]
async fn single_trades_and_reads_leave_room_for_other_clients() {
    let trade = json!({"name": "BoarCo", "type": "sell", "quantity": 1});
    tokio::join!(
        floods_the_queue(|bazaar| bazaar.post_to("/orders").json(&trade), other_client()),
        floods_the_queue(|bazaar| bazaar.client.get(format!("http://{}/orders/1", bazaar.public)), other_client()),
    );
}

/// Announces bodies of `mib` MiB without sending them, and checks that one client gets memory for `count` of them.
/// `start` is the request line, with any further headers.
async fn take_all_memory(bazaar: &Bazaar, start: &str, mib: usize, count: usize) -> Vec<TcpStream> {
    let head = format!("{start}\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: {}\r\n\r\n", mib << 20);
    let mut open = Vec::new();
    for expected in std::iter::repeat_n("100", count).chain(["503"]) {
        let mut stream = TcpStream::connect(bazaar.public).await.unwrap();
        let mut response = [0; 12];
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.read_exact(&mut response).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&response), format!("HTTP/1.1 {expected}"));
        open.push(stream);
    }
    let mut refusal = Vec::new();
    BufReader::new(open.last_mut().unwrap()).read_until(b'}', &mut refusal).await.unwrap();
    let refusal = String::from_utf8_lossy(&refusal);
    assert!(refusal.contains("too many large requests are in progress"), "{refusal}");
    open
}

#[tokio::test]
async fn unfinished_stock_batches_take_only_their_share_of_the_memory() {
    let (bazaar, _dir) = with_tokens("").await;
    take_all_memory(&bazaar, "POST /admin/stocks/batch HTTP/1.1\r\nauthorization: Bearer manager", 2, 16).await;
}

/// A basket also reserves memory for its response, and a change for the lines that the basket already has.
#[tokio::test]
async fn unfinished_baskets_take_only_their_share_of_the_memory() {
    let take = async |start, count| take_all_memory(&bazaar().await, start, 1, count).await;
    tokio::join!(take("POST /baskets HTTP/1.1", 8), take("POST /baskets/1/change HTTP/1.1", 7));
}

#[tokio::test]
async fn unfinished_batches_take_only_their_share_of_the_memory() {
    let bazaar = bazaar().await;
    let _open = take_all_memory(&bazaar, "POST /orders/batch HTTP/1.1", 4, 8).await;
    assert_eq!(status(bazaar.post_to("/orders/batch").json(&batch("small", 10))).await, 200);
    let large = other_client().post(format!("http://{}/orders/batch", bazaar.public)).json(&batch("large", 8_192));
    assert_eq!(status(large).await, 200);
}

/// Opens streams until one is rejected for `reason`. Then `other` must get one.
async fn takes_all_streams(greedy: impl Fn() -> RequestBuilder, other: RequestBuilder, reason: &str) {
    let mut open = Vec::new();
    for _ in 0..9 {
        open.push(greedy().send().await.unwrap());
    }
    assert_eq!((open[0].status().as_u16(), open[8].status().as_u16()), (200, 503));
    let refusal = open.pop().unwrap().text().await.unwrap();
    assert!(refusal.contains(reason), "{refusal}");
    assert_eq!(status(other).await, 200);
}

#[tokio::test]
async fn streams_are_shared_between_addresses_and_between_tokens() {
    let options = || Options { streams_max: 8, pages_max: 8, ..Options::default() };
    let open = bazaar_of(options(), "").await;
    let (guarded, _dir) = guarded_of(options(), "").await;
    for (path, reason) in
        [("/orders/stream", "too many open order streams"), ("/ui/events", "too many open dashboards")]
    {
        let url = format!("http://{}{path}", open.public);
        takes_all_streams(|| open.client.get(&url), other_client().get(&url), reason).await;
        let with = |token| guarded.client.get(format!("http://{}{path}", guarded.public)).bearer_auth(token);
        takes_all_streams(|| with("till"), with("shop"), reason).await;
    }
}
