//! A load generator for any request, with TLS and a token. It shares the machine with the servers, so it
//! leaves responses unparsed.

use std::{
    cell::{Cell, RefCell},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bazaar_server::{connection::Connection, security::tls::Connector};
use bytes::Bytes;
use futures::{TryStreamExt, future::try_join_all, stream::FuturesUnordered};
use hdrhistogram::Histogram;
use http::{HeaderMap, Request};
use serde_json::Value;
use tokio::time::timeout;
use uuid::Uuid;

use super::{Bazaar, TOKEN};
use crate::measure::load_result::LoadResult;

/// Well above the time for which the frontend retries.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// What a browser's `fetch` and a proxy add to a request.
const BROWSER_HEADERS: [(&str, &str); 6] = [
    ("user-agent", "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0"),
    ("accept", "application/json, text/plain, */*"),
    ("accept-language", "en-US,en;q=0.5"),
    ("accept-encoding", "gzip, deflate, br, zstd"),
    ("x-forwarded-for", "203.0.113.7"),
    ("x-forwarded-proto", "https"),
];

/// One connection to the frontend. Any status but 200 is an error.
#[derive(Debug)]
pub struct Client {
    connection: Connection,
    /// The headers of every request.
    headers: HeaderMap,
    /// The body of the last response.
    body: Bytes,
}

/// Something that takes our HTTP requests.
pub trait Server {
    /// Its `host:port`, and how to connect there.
    fn endpoint(&self) -> Result<(String, Connector)>;
}

impl Server for Bazaar {
    fn endpoint(&self) -> Result<(String, Connector)> {
        let connector = Connector::load(self.cluster.certificate("authority.pem"), None)?;
        Ok((self.cluster.url().replace("https://", ""), connector))
    }
}

impl Client {
    pub async fn connect(server: &impl Server) -> Result<Self> {
        let (address, connector) = server.endpoint()?;
        let (host, _) = address.rsplit_once(':').context("the frontend has no port")?;
        let mut headers = HeaderMap::new();
        headers.insert("host", address.parse()?);
        headers.insert("authorization", format!("Bearer {TOKEN}").parse()?);
        for (name, value) in BROWSER_HEADERS {
            headers.insert(name, value.parse()?);
        }
        Ok(Self { connection: Connection::open(&connector, &address, host).await?, headers, body: Bytes::new() })
    }

    /// Returns the body of the response.
    pub async fn get(&mut self, path: &str) -> Result<&[u8]> {
        self.send(200, path, Request::get(path).body(Bytes::new())?).await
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
        let mut request = Request::post(path).header("content-type", "application/json");
        // The keys of a batch are in its body.
        if path != "/orders/batch" {
            request = request.header("idempotency-key", Uuid::new_v4().to_string());
        }
        self.send(status, path, request.body(body.to_owned().into())?).await
    }

    async fn send(&mut self, status: u16, path: &str, mut request: Request<Bytes>) -> Result<&[u8]> {
        request.headers_mut().extend(self.headers.clone());
        let response = timeout(RESPONSE_TIMEOUT, self.connection.exchange(request)).await;
        let response = response.with_context(|| format!("no response from {path}"))??;
        ensure!(response.status() == status, "{path} failed: {}", String::from_utf8_lossy(response.body()).trim());
        self.body = response.into_body();
        Ok(&self.body)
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
    server: &impl Server,
    clients: u64,
    limit: Limit,
    step: impl AsyncFn(&mut Client) -> Result<()>,
) -> Result<LoadResult> {
    let clients = try_join_all((0..clients).map(|_| Client::connect(server))).await?;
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
