//! Malformed requests get a 4xx error and execute no trade.

use bazaar_protocol::limits::{BASKET_BODY_BYTES_MAX, BATCH_BODY_BYTES_MAX, TRADE_BODY_BYTES_MAX};
use bazaar_runtime::security::auth::tokens::hash;
use bazaar_test_support::wait::WAIT_MAX;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::fakes::{BAD_KEY, BAD_NAME, BAD_QUANTITY, Bazaar, NO_PATH, NOT_A_NUMBER, bazaar, bazaar_with, send};

fn with_quantity(quantity: &str) -> Vec<u8> {
    format!(r#"{{"name":"GameStart","type":"buy","quantity":{quantity}}}"#).into_bytes()
}

fn with_name(name: &str) -> Vec<u8> {
    format!(r#"{{"name":{name},"type":"buy","quantity":1}}"#).into_bytes()
}

/// Bodies that `POST /orders` rejects with 400, each with the reason.
fn bad_bodies() -> Vec<(Vec<u8>, &'static str)> {
    const NO_OBJECT: &str = "request body is not a JSON object";
    let long = format!("\"{}\"", "x".repeat(10_000));
    let mut bodies = Vec::new();
    bodies.extend(["0", "9223372036854775808"].map(|quantity| (with_quantity(quantity), BAD_QUANTITY)));
    let not_numbers = ["-1", "1.5", "\"5\"", "1e3", "null", "18446744073709551616", "[1]"];
    bodies.extend(not_numbers.map(|quantity| (with_quantity(quantity), NOT_A_NUMBER)));
    bodies.extend(
        ["\"\"", &long, "\"\\u0000\"", "\"a\\r\\nb\"", "\"\u{202e}x\""].map(|name| (with_name(name), BAD_NAME)),
    );
    bodies.extend(["null", "7"].map(|name| (with_name(name), "expected a string")));
    bodies.push((with_name("\"../x\""), "stock name must not contain '../'"));
    let others: [(&[u8], &str); 14] = [
        (b"", NO_OBJECT),
        (b"{", "EOF while parsing"),
        (b"null", NO_OBJECT),
        (b"[]", NO_OBJECT),
        (br#"["GameStart","buy",1]"#, NO_OBJECT),
        (br#"{"name":"GameStart","type":"buy"}"#, "missing field `quantity`"),
        (br#"{"name":"GameStart","type":"take","quantity":1}"#, "expected `buy` or `sell`"),
        (br#"{"name":"GameStart","type":"buy","quantity":1,"quantity":1}"#, "duplicate field `quantity`"),
        (br#"{"name":"GameStart","type":"buy","quantity":1,"more":1}"#, "unknown field `more`"),
        (br#"{"name":"GameStart","type":"buy","quantity":1} x"#, "trailing characters"),
        (br#"{"name":"GameStart","type":"buy","quantity":1"#, "EOF while parsing"),
        (b"\xef\xbb\xbf{\"name\":\"GameStart\",\"type\":\"buy\",\"quantity\":1}", NO_OBJECT),
        (b"{\"name\":\"Game\xff\",\"type\":\"buy\",\"quantity\":1}", "invalid unicode"),
        (br#"{"stock_name":"GameStart","stock_name":"GameStart","trade_type":"buy","quantity":1}"#, "`stock_name`"),
    ];
    bodies.extend(others.map(|(body, reason)| (body.to_vec(), reason)));
    // The deepest nesting that fits into a body.
    bodies.push(("[".repeat(16_000).into_bytes(), NO_OBJECT));
    bodies.push(("{\"a\":".repeat(3_000).into_bytes(), "unknown field `a`"));
    bodies
}

#[tokio::test]
async fn a_malformed_trade_is_400_and_carries_its_key() {
    let bazaar = bazaar().await;
    for (body, reason) in bad_bodies() {
        let shown = String::from_utf8_lossy(&body).into_owned();
        let response = bazaar.post("/orders", body).await;
        response.assert_invalid(reason);
        assert_eq!(response.json()["error"]["outcome"], "not_applied", "{shown:.80}");
        assert!(!response.header("idempotency-key").is_empty(), "{shown:.80}");
    }
    assert!(bazaar.shared.world().requests.is_empty());
}

#[tokio::test]
async fn an_error_quotes_only_a_little_of_a_long_value() {
    let bazaar = bazaar().await;
    let body = format!(r#"{{"quantity":"{}"}}"#, "\u{7f}".repeat(16_000));
    let head = format!("POST /orders HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}", body.len());
    let response = raw(&bazaar, format!("{head}\r\nContent-Type: application/json\r\n\r\n{body}").as_bytes()).await;
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains(NOT_A_NUMBER) && response.contains("at line 1"),
        "{response}"
    );
    assert!(response.len() < 2_000, "{} bytes", response.len());
}

#[tokio::test]
async fn a_malformed_key_is_400() {
    let bazaar = bazaar().await;
    let body = r#"{"name":"GameStart","type":"buy","quantity":1}"#;
    for key in [&b""[..], &[b'x'; 256], b"t\xc3\xa4st", b"a\tb"] {
        let response = send(bazaar.post_to("/orders").header("idempotency-key", key).body(body)).await;
        response.assert_invalid(BAD_KEY);
        assert_eq!(response.header("idempotency-key"), "");
    }
    let request = bazaar.post_to("/orders").header("idempotency-key", "a").header("idempotency-key", "b");
    send(request.body(body)).await.assert_invalid("more than one Idempotency-Key header");
    assert_eq!(bazaar.post_keyed(&"x".repeat(255), body).await.status, 200);
}

#[tokio::test]
async fn an_ambiguous_stock_change_or_return_is_400_and_is_not_sent() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("tokens.toml");
    let token = format!("[[token]]\nname = 'all'\nhash = '{}'\nscopes = ['trade', 'manage']", hash("all"));
    std::fs::write(&file, token).unwrap();
    let bazaar = bazaar_with(&format!("[auth]\ntokens = '{}'", file.display())).await;
    let post = |path, body: &'static str| {
        bazaar.post_to(path).bearer_auth("all").header("content-type", "application/json").body(body)
    };
    for (path, body, reason) in [
        ("/admin/stocks", r#"{"action":"restock","name":"A","quantity":1,"on_hand":1}"#, "only the action 'set' takes"),
        ("/admin/stocks", r#"{"action":"remove","name":"A","open":false}"#, "only the action 'set' takes"),
        ("/admin/stocks", r#"{"action":"set","name":"A","quantity":1,"on_hand":2}"#, "on_hand or quantity, not both"),
        ("/admin/stocks", r#"{"action":"list","name":"A","price":1}"#, "'list' needs price and quantity"),
        ("/admin/stocks", r#"{"action":"list","name":"A","price":1,"quantity":1,"version":1}"#, "accepts no version"),
        ("/baskets/1/returns", r#"{"lines":[{"index":3,"quantity":1},{"index":3,"quantity":1}]}"#, "3 appears twice"),
    ] {
        send(post(path, body)).await.assert_invalid(reason);
    }
    let batch = || post("/admin/stocks/batch", r#"{"changes":[{"action":"restock","name":"BoarCo","quantity":1}]}"#);
    send(batch().header("idempotency-key", "k")).await.assert_invalid("a batch cannot have Idempotency-Key");
    for request in [
        batch().header("x-cluster-id", "two words"),
        batch().header("x-cluster-id", "bazaar-1").header("x-cluster-id", "other"),
    ] {
        send(request).await.assert_invalid("X-Cluster-Id: expected a single value");
    }
    assert_eq!(bazaar.shared.world().operations, []);
}

#[tokio::test]
async fn other_media_types_and_encodings_are_415() {
    let bazaar = bazaar().await;
    let body = r#"{"name":"GameStart","type":"buy","quantity":1}"#;
    for path in ["/orders", "/orders/batch"] {
        for (first, second, reason) in [
            (("content-type", "text/plain"), ("accept", "*/*"), "as application/json"),
            (("content-type", "application/json"), ("content-type", "text/plain"), "as application/json"),
            (("content-type", "application/json"), ("content-encoding", "gzip"), "uncompressed"),
            (("content-encoding", "identity"), ("content-encoding", "gzip"), "uncompressed"),
        ] {
            let request = bazaar.post_to(path).header(first.0, first.1).header(second.0, second.1);
            send(request.body(body)).await.assert_error(415, "unsupported_media_type", reason);
        }
    }
    let charset = bazaar.post_to("/orders").header("content-type", "application/json; charset=utf-8");
    assert_eq!(send(charset.body(body)).await.status, 200);
}

#[tokio::test]
async fn a_body_over_its_limit_is_413() {
    let bazaar = bazaar().await;
    for (path, limit) in [
        ("/orders", TRADE_BODY_BYTES_MAX),
        ("/order", TRADE_BODY_BYTES_MAX),
        ("/orders/1/returns", TRADE_BODY_BYTES_MAX),
        ("/orders/batch", BATCH_BODY_BYTES_MAX),
        ("/baskets", BASKET_BODY_BYTES_MAX),
        ("/baskets/1/change", BASKET_BODY_BYTES_MAX),
        ("/baskets/1/returns", BASKET_BODY_BYTES_MAX),
        ("/baskets/1/confirm", TRADE_BODY_BYTES_MAX),
        ("/baskets/1/cancel", TRADE_BODY_BYTES_MAX),
    ] {
        let media = if path == "/order" { "application/x-www-form-urlencoded" } else { "application/json" };
        let response = send(bazaar.post_to(path).header("content-type", media).body(vec![b' '; limit + 1])).await;
        response.assert_error(413, "payload_too_large", &format!("larger than {limit} bytes"));
    }
}

#[tokio::test]
async fn unknown_paths_and_methods_are_4xx() {
    let bazaar = bazaar().await;
    let long = "x".repeat(10_000);
    for (path, reason) in [
        ("/stocks/..%2Fx", "stock name must not contain '../'"),
        ("/stocks/%00", BAD_NAME),
        ("/stocks/a%0D%0Ab", BAD_NAME),
        ("/stocks/%E2%80%AEx", BAD_NAME),
        ("/stocks/%FF", "invalid path"),
        (&format!("/stocks/{long}"), BAD_NAME),
        ("/lookup?stock=%FF", BAD_NAME),
        (&format!("/stocks?prefix={}", &long[..65]), "prefix: expected at most 64 characters"),
        ("/orders?order_no=", "invalid order number ''"),
        ("/orders?after=1&after=2", "duplicate field `after`"),
    ] {
        bazaar.get(path).await.assert_invalid(reason);
    }
    bazaar.get("/stocks/a/b").await.assert_error(404, "stock_not_found", "stock not found");
    for path in ["/nowhere", "/orders/1/2"] {
        bazaar.get(path).await.assert_error(404, "not_found", NO_PATH);
    }
    let delete = send(bazaar.client.delete(format!("http://{}/orders", bazaar.public))).await;
    for wrong in [bazaar.get("/orders/batch").await, delete] {
        wrong.assert_error(405, "method_not_allowed", "method not allowed");
    }
}

/// Sends raw bytes, then reads until one response is complete or the connection closes.
async fn raw(bazaar: &Bazaar, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(bazaar.public).await.unwrap();
    // The frontend may close before it has read everything.
    let _ = stream.write_all(bytes).await;
    let mut response = Vec::new();
    let has_no_body = |head: &[u8]| String::from_utf8_lossy(head).contains("content-length: 0\r\n");
    let read = async {
        let mut part = [0; 4_096];
        // A response without a body ends after its headers; a JSON error ends with a newline.
        while !(response.ends_with(b"}\n") || (response.ends_with(b"\r\n\r\n") && has_no_body(&response))) {
            match stream.read(&mut part).await {
                Ok(0) | Err(_) => break,
                Ok(length) => response.extend_from_slice(&part[..length]),
            }
        }
    };
    tokio::time::timeout(WAIT_MAX, read).await.expect("no response in time");
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test]
async fn invalid_http_requests_are_rejected_and_execute_no_trade() {
    let bazaar = bazaar().await;
    let body = r#"{"name":"GameStart","type":"buy","quantity":1}"#;
    let length = body.len();
    let head = "POST /orders HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n";
    let long_header = format!("GET /stocks/GameStart HTTP/1.1\r\nhost: x\r\nx-long: {}\r\n\r\n", "x".repeat(17_000));
    // The HTTP library responds to some of these itself, without a body.
    let cases = [
        (format!("{head}content-length: {length}\r\ncontent-length: 3\r\n\r\n{body}"), 400, "content-length: 0"),
        (format!("{head}content-length: -1\r\n\r\n{body}"), 400, "content-length: 0"),
        (format!("{head}transfer-encoding: chunked\r\n\r\nzz\r\n{body}\r\n0\r\n\r\n"), 400, "cannot read the request"),
        (format!("POST /orders HTTP/1.1\r\ncontent-length: {length}\r\n\r\n{body}"), 400, "missing Host header"),
        (format!("{head}host: y\r\ncontent-length: {length}\r\n\r\n{body}"), 400, "duplicate Host header"),
        (
            format!("{head}transfer-encoding: gzip, chunked\r\n\r\n{length:x}\r\n{body}\r\n0\r\n\r\n"),
            400,
            "unsupported Transfer-Encoding",
        ),
        ("NONSENSE\r\n\r\n".to_owned(), 400, "content-length: 0"),
        (long_header, 431, "content-length: 0"),
    ];
    for (case, status, reason) in cases {
        let response = raw(&bazaar, case.as_bytes()).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")) && response.contains(reason),
            "{case:.120}: {response}"
        );
    }
    assert!(bazaar.shared.world().requests.is_empty());
    assert_eq!(bazaar.post("/orders", body).await.status, 200);
}

#[tokio::test]
async fn the_public_name_is_accepted_as_a_host_and_other_names_are_not() {
    let bazaar = bazaar_with("public_name = 'shop.example'").await;
    let get = |host| send(bazaar.client.get(format!("http://{}/stocks", bazaar.public)).header("host", host));
    assert_eq!(get("shop.example").await.status, 200);
    get("other.example").await.assert_error(403, "forbidden", "unknown host name");
}
