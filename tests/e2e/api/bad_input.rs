//! Malformed requests are rejected, change nothing, and do not disturb other clients.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, ensure};
use bazaar_harness::{
    Cluster, Name,
    openapi::Document,
    refusal::{check_error, check_reason, read_error},
    wait_until,
};
use bazaar_protocol::{ErrorKind, limits::INTERNAL_BODY_BYTES_MAX};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

const IDLE_CONNECTIONS: usize = 2_000;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Mutated requests per listener.
const MUTATED_REQUESTS: u64 = 200;

fn address(cluster: &Cluster, name: Name) -> String {
    cluster.url_of(name).trim_start_matches("http://").to_owned()
}

fn post(headers: &str, body: &[u8]) -> Vec<u8> {
    let key = if headers.contains("idempotency-key") { "" } else { "idempotency-key: k\r\n" };
    let head = format!("POST /orders HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n{key}{headers}\r\n");
    [head.as_bytes(), body].concat()
}

/// Each request's name and bytes, and the expected status and reason. The reason is empty if the HTTP library rejects
/// the request, because it sends no body.
fn malformed_requests() -> Vec<(&'static str, Vec<u8>, u16, &'static str)> {
    let trade = br#"{"name":"S1","type":"buy","quantity":1}"#;
    let with = |header: &str| post(&format!("{header}\r\ncontent-length: {}\r\n", trade.len()), trade);
    let framed = |body: &[u8]| post(&format!("content-length: {}\r\n", body.len()), body);
    let chunked = |headers: &str, chunks: &[u8]| post(&format!("{headers}transfer-encoding: chunked\r\n"), chunks);
    let long = "x".repeat(70_000);
    // Below the body size limit, so it reaches the parser.
    let deep = format!("{{\"name\":{}", "[".repeat(10_000));
    // These also exceed a replica's higher limit.
    let chunks =
        format!("{:x}\r\n{long}\r\n", long.len()).repeat(INTERNAL_BODY_BYTES_MAX / long.len() + 1) + "0\r\n\r\n";
    let no_object = "request body is not a JSON object";
    vec![
        ("two lengths", with("content-length: 40"), 400, ""),
        ("a length and chunks", chunked("content-length: 5\r\n", b"0\r\n\r\nGET /"), 400, no_object),
        ("a long header", with(&format!("x-long: {long}")), 431, ""),
        ("a long path", format!("GET /stocks/{long} HTTP/1.1\r\nhost: x\r\n\r\n").into_bytes(), 431, ""),
        ("a deep body", framed(deep.as_bytes()), 400, "a list at line 1"),
        ("a large chunked body", chunked("", chunks.as_bytes()), 413, "request body is larger than"),
        ("a compressed body", with("content-encoding: gzip"), 415, "unsupported content encoding"),
        ("bytes that are not HTTP", b"\x16\x03\x01 hello\r\n\r\n".to_vec(), 400, ""),
        ("a body that is not UTF-8", framed(b"{\"name\":\"\xff\xfe\"}"), 400, "invalid unicode"),
        ("a byte order mark", framed(&[b"\xef\xbb\xbf", &trade[..]].concat()), 400, no_object),
        ("a key that is not printable", with("idempotency-key: a\u{b}b"), 400, ""),
        ("two keys", with("idempotency-key: a\r\nidempotency-key: b"), 400, "more than one Idempotency-Key"),
        ("two hosts", with("host: y"), 400, "duplicate Host header"),
        ("two media types", with("content-type: application/vnd.bazaar.record.v4"), 415, "unsupported media type"),
    ]
}

#[tokio::test]
async fn malformed_requests_are_rejected_and_change_nothing() -> Result<()> {
    let cluster = Cluster::start().await?;
    let before = cluster.stock("S1").await?;
    for name in [Name::Frontend(1), Name::Replica(cluster.leader().await?)] {
        for (what, bytes, status, reason) in malformed_requests() {
            let response = responses(&address(&cluster, name), &bytes).await?;
            let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
            let is_rejected = head.starts_with(&format!("HTTP/1.1 {status} ")) && body.is_empty() == reason.is_empty();
            ensure!(is_rejected && !body.contains("HTTP/1.1"), "{what} at {name} got: {response}");
            check_reason(body, reason).with_context(|| format!("{what} at {name}"))?;
        }
    }
    ensure!(cluster.stock("S1").await? == before, "a malformed request changed a stock");
    ensure!(cluster.trade("after", "S1", "buy", 1).await?.0 == 200, "a normal trade failed afterwards");
    Ok(())
}

/// Two trades, one of them with a chunked body, in which some bytes are replaced, removed, inserted or repeated.
fn mutated(rng: &mut StdRng, number: u64) -> Vec<u8> {
    let body = br#"{"name":"S1","type":"buy","quantity":1}"#;
    let head = |key: &str, end: &str| {
        format!("POST /orders HTTP/1.1\r\nhost: x\r\nidempotency-key: {number}-{key}\r\n{end}\r\n").into_bytes()
    };
    let chunks = [b"27\r\n", &body[..], b"\r\n0\r\n\r\n"].concat();
    let chunked = [head("chunked", "transfer-encoding: chunked\r\n"), chunks].concat();
    let plain = [head("plain", "content-length: 39\r\n"), body.to_vec()].concat();
    let mut bytes = if rng.random_bool(0.5) { [plain, chunked].concat() } else { [chunked, plain].concat() };
    for _ in 0..=rng.random_range(0..3) {
        let place = rng.random_range(0..bytes.len());
        let byte = *b"\r\n :;,0129afxPH/\0\x80\xff\t{}\"".choose(rng).expect("not empty");
        match rng.random_range(0..4) {
            0 => bytes[place] = byte,
            1 => drop(bytes.remove(place)),
            2 => bytes.insert(place, byte),
            _ => {
                let end = (place + 1 + rng.random_range(0..60)).min(bytes.len());
                bytes.splice(place..place, bytes[place..end].to_vec());
            }
        }
    }
    bytes
}

/// Sends bytes, half-closes the connection and reads all responses.
async fn responses(address: &str, bytes: &[u8]) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    // The service may close the connection before it has read everything.
    let _ = stream.write_all(bytes).await;
    let _ = stream.shutdown().await;
    let mut all = Vec::new();
    let mut part = [0; 4_096];
    while let Ok(count @ 1..) =
        timeout(RESPONSE_TIMEOUT, stream.read(&mut part)).await.context("the connection was not closed")?
    {
        all.extend_from_slice(&part[..count]);
    }
    Ok(String::from_utf8_lossy(&all).into_owned())
}

#[tokio::test]
async fn randomly_mutated_requests_trade_only_what_was_acknowledged() -> Result<()> {
    let cluster = Cluster::start().await?;
    let leader = cluster.leader().await?;
    let mut rng = StdRng::seed_from_u64(11);
    let mut acknowledged = BTreeSet::new();
    for (turn, name) in (0..).zip([Name::Frontend(1), Name::Replica(leader)]) {
        for number in turn * MUTATED_REQUESTS..(turn + 1) * MUTATED_REQUESTS {
            let bytes = mutated(&mut rng, number);
            let responses = responses(&address(&cluster, name), &bytes).await?;
            let shown = || format!("{name} {:?} got {responses}", String::from_utf8_lossy(&bytes));
            // On a busy machine the leader may briefly lose its quorum and return 503.
            let is_fault = |response: &str| response.starts_with('5') && !response.starts_with("503 ");
            ensure!(!responses.split("HTTP/1.1 ").skip(1).any(is_fault), shown());
            for receipt in responses.split("\"transaction_number\":").skip(1) {
                let digits: String = receipt.chars().take_while(char::is_ascii_digit).collect();
                acknowledged.insert(digits.parse::<u64>().with_context(shown)?);
            }
        }
    }
    let health = cluster.get(&format!("{}/health", cluster.url_of(Name::Replica(leader)))).await?.1;
    let orders = health["data"]["orders"].as_u64().context("the health has no orders")?;
    ensure!(orders > MUTATED_REQUESTS / 2, "only {orders} orders: too few mutated requests were valid");
    ensure!(
        acknowledged.iter().copied().eq(1..=orders),
        "there are {orders} orders, but these were acknowledged: {acknowledged:?}"
    );
    Ok(())
}

#[tokio::test]
async fn unknown_query_parameters_are_rejected_by_all_routes() -> Result<()> {
    let cluster = Cluster::start().await?;
    let mut count = 0;
    for listener in cluster.names().flat_map(|name| cluster.http_urls(name)) {
        let description = cluster.client().get(format!("{listener}/openapi.json")).send().await?;
        let document = Document::new(description.json().await?);
        for (method, path, _) in document.operations() {
            let url = format!("{listener}{path}?colour=red");
            let response = cluster.client().request(method.to_uppercase().parse()?, &url).send().await?;
            let status = response.status();
            let body = response.text().await?;
            ensure!(
                status == 400 && body.contains("unknown query parameter 'colour'"),
                "{method} {url}: {status} {body}"
            );
            ensure!(body.ends_with("}\n"), "the prompt of a shell would follow {body}");
            count += 1;
        }
    }
    ensure!(count > 90, "only {count} routes");
    Ok(())
}

#[tokio::test]
async fn all_descriptions_have_valid_examples_and_references() -> Result<()> {
    let cluster = Cluster::start().await?;
    let mut examples = 0;
    for listener in
        [Name::Frontend(1), Name::Catalog, Name::Replica(1)].into_iter().flat_map(|name| cluster.http_urls(name))
    {
        let document = Document::new(cluster.get(&format!("{listener}/openapi.json")).await?.1);
        document.check_for_generators()?;
        let mut parts = vec![document.value()];
        while let Some(part) = parts.pop() {
            parts.extend(part.as_array().into_iter().flatten());
            parts.extend(part.as_object().into_iter().flat_map(|fields| fields.values()));
            document.resolved(part)?;
            let Some(schema) = part.get("schema") else { continue };
            let named = part["examples"].as_object().into_iter().flatten().map(|(_, example)| &example["value"]);
            for example in named.chain(part.get("example")) {
                document.validate(schema, example).with_context(|| format!("{listener}: {example}"))?;
                examples += 1;
            }
        }
    }
    ensure!(examples > 40, "only {examples} examples");
    Ok(())
}

#[tokio::test]
async fn an_empty_page_of_the_log_matches_the_api_description() -> Result<()> {
    let cluster = Cluster::start().await?;
    let url = format!("{}/admin/log?after={}", cluster.admin_url(1), u64::MAX);
    // `get` validates the response against the OpenAPI description.
    let (status, page) = cluster.get(&url).await?;
    ensure!(status == 200 && page["data"].as_array().is_some_and(Vec::is_empty), "{status} {page}");
    Ok(())
}

#[tokio::test]
async fn replicas_and_frontends_parse_order_numbers_alike() -> Result<()> {
    let cluster = Cluster::start().await?;
    cluster.trade("first", "S1", "buy", 1).await?;
    for name in [Name::Frontend(1), Name::Replica(cluster.leader().await?)] {
        let order = async |number| cluster.get(&format!("{}/orders/{number}", cluster.url_of(name))).await;
        for number in ["1", "01"] {
            let (status, body) = order(number).await?;
            ensure!(status == 200 && body["data"]["key"] == "first", "{number} at {name}: {status} {body}");
        }
        for number in ["+1", "-1", "%2B1", "1.0"] {
            check_error(&order(number).await?, ErrorKind::InvalidRequest, "a whole number")?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn errors_of_a_batch_name_the_wrong_value() -> Result<()> {
    let cluster = Cluster::start().await?;
    let url = format!("{}/orders", cluster.url_of(Name::Replica(cluster.leader().await?)));
    let order = json!({"key": "k", "name": "S1", "type": "buy", "quantity": 1.5});
    let response = cluster.client().post(&url).json(&json!({ "orders": [order] })).send().await?;
    read_error(response, ErrorKind::InvalidRequest, "expected a whole number, got 1.5").await?;
    let order = json!({"key": "k", "name": "S1", "type": "buy", "quantity": 1});
    for (header, value, reason) in
        [("idempotency-key", "", "idempotency key must be"), ("if-match", "\"1\"", "a batch cannot have If-Match")]
    {
        let batch = cluster.client().post(&url).header(header, value).json(&json!({ "orders": [order] }));
        read_error(batch.send().await?, ErrorKind::InvalidRequest, reason).await?;
    }
    Ok(())
}

#[tokio::test]
async fn internal_paths_are_not_on_the_public_listener() -> Result<()> {
    let cluster = Cluster::start().await?;
    let internal =
        ["/invalidation", "/invalidation/S1", "/rm?stock_name=S1", "/metrics", "/admin/raft", "/link", "/frontends"];
    for path in internal {
        check_error(&cluster.get(&format!("{}{path}", cluster.url())).await?, ErrorKind::NotFound, "path not found")?;
    }
    Ok(())
}

#[tokio::test]
async fn idle_connections_do_not_block_trades() -> Result<()> {
    let cluster = Cluster::start().await?;
    let address = address(&cluster, Name::Frontend(1));
    let mut idle = Vec::with_capacity(IDLE_CONNECTIONS);
    for number in 0..IDLE_CONNECTIONS {
        let mut stream = TcpStream::connect(&address).await?;
        if number % 2 == 0 {
            stream.write_all(b"POST /orders HT").await?;
        }
        idle.push(stream);
    }
    for number in 0..20 {
        let (status, body) = cluster.trade(&format!("key-{number}"), "S1", "buy", 1).await?;
        ensure!(status == 200, "{status} {body}");
    }
    Ok(())
}

#[tokio::test]
async fn the_raft_listener_serves_no_ordinary_http_request() -> Result<()> {
    let cluster = Cluster::start().await?;
    let service = address(&cluster, Name::Replica(1));
    let port: u16 = service.rsplit(':').next().context("the address has no port")?.parse()?;
    // The Raft listener uses the next port.
    let response = responses(&format!("127.0.0.1:{}", port + 1), b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await?;
    ensure!(response.starts_with("HTTP/1.1 404 ") && response.contains("path not found"), "{response}");
    wait_until("a trade is accepted", || async {
        cluster.trade("k", "S1", "buy", 1).await.ok().filter(|(status, _)| *status == 200)
    })
    .await?;
    Ok(())
}
