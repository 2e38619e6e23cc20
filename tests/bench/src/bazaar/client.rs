//! A load generator for any request, with TLS and a token. It shares the machine with the servers, so it
//! leaves responses unparsed.

use std::{
    cell::{Cell, RefCell},
    io::Write as _,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bazaar_client::api::connection::Connection;
use bazaar_service::security::tls::Connector;
use futures::{TryStreamExt, future::try_join_all, stream::FuturesUnordered};
use hdrhistogram::Histogram;
use serde_json::Value;
use tokio::{net::TcpStream, time::timeout};
use uuid::Uuid;

use super::{Bazaar, TOKEN};
use crate::measure::load_result::LoadResult;

/// Well above the time for which the frontend retries.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// What a browser's `fetch` and a proxy add to a request.
const BROWSER_HEADERS: &str = "\
User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0\r\n\
Accept: application/json, text/plain, */*\r\n\
Accept-Language: en-US,en;q=0.5\r\n\
Accept-Encoding: gzip, deflate, br, zstd\r\n\
X-Forwarded-For: 203.0.113.7\r\n\
X-Forwarded-Proto: https\r\n";

/// One connection to the frontend. Any status but 200 is an error.
#[derive(Debug)]
pub struct Client {
    connection: Connection,
    /// The headers of every request.
    headers: String,
    request: Vec<u8>,
}

impl Client {
    pub async fn connect(bazaar: &Bazaar) -> Result<Self> {
        let address = bazaar.cluster.url().replace("https://", "");
        let stream = TcpStream::connect(&address).await?;
        stream.set_nodelay(true)?;
        let host = stream.peer_addr()?.ip().to_string();
        let stream = Connector::load(bazaar.cluster.certificate("authority.pem"), None)?.to_host(stream, &host).await?;
        let headers = format!("Host: {address}\r\nAuthorization: Bearer {TOKEN}\r\n{BROWSER_HEADERS}");
        Ok(Self { connection: Connection::over(stream), headers, request: Vec::new() })
    }

    /// Returns the body of the response.
    pub async fn get(&mut self, path: &str) -> Result<&[u8]> {
        write!(self.request, "GET {path} HTTP/1.1\r\n{}\r\n", self.headers)?;
        self.send(200, path).await
    }

    /// Returns the list in the field `data`.
    pub async fn list(&mut self, path: &str) -> Result<Vec<Value>> {
        let mut body: Value = serde_json::from_slice(self.get(path).await?)?;
        Ok(serde_json::from_value(body["data"].take())?)
    }

    /// Sends a JSON body with a random key.
    pub async fn post(&mut self, path: &str, body: &str) -> Result<&[u8]> {
        self.post_expecting(200, path, body).await
    }

    pub async fn post_expecting(&mut self, status: u16, path: &str, body: &str) -> Result<&[u8]> {
        write!(self.request, "POST {path} HTTP/1.1\r\n{}", self.headers)?;
        // The keys of a batch are in its body.
        if path != "/orders/batch" {
            write!(self.request, "Idempotency-Key: {}\r\n", Uuid::new_v4())?;
        }
        write!(self.request, "Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
        self.send(status, path).await
    }

    async fn send(&mut self, status: u16, path: &str) -> Result<&[u8]> {
        let response = timeout(RESPONSE_TIMEOUT, self.connection.exchange(&self.request[..])).await;
        self.request.clear();
        let response = response.with_context(|| format!("no response from {path}"))??;
        ensure!(response.status == status, "{path} failed: {}", String::from_utf8_lossy(response.body).trim());
        Ok(response.body)
    }
}

/// When a load ends.
#[derive(Debug, Clone, Copy)]
pub enum Limit {
    Seconds(u64),
    Requests(u64),
}

/// Lets each client repeat `step`, which counts as one request. Fails with the first step that does.
pub async fn drive(
    bazaar: &Bazaar,
    clients: u64,
    limit: Limit,
    step: impl AsyncFn(&mut Client) -> Result<()>,
) -> Result<LoadResult> {
    let clients = try_join_all((0..clients).map(|_| Client::connect(bazaar))).await?;
    let latencies_us = RefCell::new(Histogram::<u64>::new(3)?);
    let start = Instant::now();
    let requests = Cell::new(0);
    let has_ended = || match limit {
        Limit::Seconds(seconds) => start.elapsed().as_secs() >= seconds,
        Limit::Requests(wanted) => requests.get() >= wanted,
    };
    let run = async |mut client: Client| {
        while !has_ended() {
            requests.set(requests.get() + 1);
            let sent = Instant::now();
            step(&mut client).await?;
            latencies_us.borrow_mut().record(u64::try_from(sent.elapsed().as_micros())?)?;
        }
        anyhow::Ok(())
    };
    clients.into_iter().map(&run).collect::<FuturesUnordered<_>>().try_collect::<()>().await?;
    Ok(LoadResult::new(&latencies_us.borrow(), start.elapsed()))
}
