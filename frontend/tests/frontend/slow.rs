//! Slow request bodies and idle connections

use std::time::{Duration, Instant};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::fakes::{bazaar, bazaar_with};

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_trade_with_a_slow_body_is_408_and_not_executed() {
    let bazaar = bazaar().await;
    let stream = TcpStream::connect(bazaar.public).await.unwrap();
    let (mut responses, mut requests) = stream.into_split();
    requests.write_all(b"POST /orders HTTP/1.1\r\nhost: x\r\ncontent-length: 10000\r\n\r\n{").await.unwrap();
    tokio::spawn(async move {
        // The timeout applies to the complete body, not to each byte.
        while requests.write_all(b" ").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let responded = async {
        let mut response = Vec::new();
        let mut part = [0; 1_024];
        while !response.contains(&b'}') {
            let count = responses.read(&mut part).await.unwrap();
            assert_ne!(count, 0, "closed without a response");
            response.extend_from_slice(&part[..count]);
        }
        String::from_utf8_lossy(&response).into_owned()
    };
    let response = tokio::time::timeout(TIMEOUT, responded).await.expect("a response");
    assert!(
        response.starts_with("HTTP/1.1 408 ") && response.contains("request body is arriving too slowly"),
        "{response}"
    );
    assert!(bazaar.shared.world().requests.is_empty());
}

#[tokio::test]
async fn idle_connections_are_closed_after_the_configured_time() {
    let bazaar = bazaar_with("idle_timeout_ms = 1000").await;
    let opened = Instant::now();
    let mut stream = TcpStream::connect(bazaar.public).await.unwrap();
    let request = "GET /stocks/GameStart HTTP/1.1\r\nhost: x\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    let closed = tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut response)).await;
    closed.expect("the connection is not closed in time").unwrap();
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    assert!(opened.elapsed() >= Duration::from_secs(1), "the connection was closed early");
    let default = Duration::from_millis(bazaar_protocol::config::FrontendConfig::default().idle_timeout_ms);
    assert!(default > Duration::from_secs(60), "the default must be longer than the 60 s of most load balancers");
}
