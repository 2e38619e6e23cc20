//! The load generator of `bazaar bench`, and of the benchmarks behind our published figures (`tests/bench`).
//!
//! It often runs on the same machine as the servers, so it competes with them for CPU. Each client therefore keeps one
//! connection, formats JSON as plain text, does not parse successful responses, and never retries. To check that the
//! responses are correct, use `bazaar workload`.
//!
//! A client sends its next request when it has the response to the last one (a closed loop). That measures peak
//! throughput. If the server stalls, each client records only one slow request.
//!
//! This is a crate of its own so that `scripts/cluster` can optimize it, and skip that work for the rest of the CLI.
//! Start with [`Traffic::run`].

mod latency;

use std::{
    cell::RefCell,
    collections::{BTreeMap, HashSet},
    fmt::Write as _,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, bail};
use bazaar_protocol::{
    api::{ErrorBody, headers::IDEMPOTENCY_KEY},
    text::url_encoded,
};
use bazaar_runtime::{connection::Connection, security::tls::Connector};
use bazaar_shop::{Side, StockName};
use bytes::Bytes;
use futures::{StreamExt, future::LocalBoxFuture, stream::FuturesUnordered};
use http::{
    HeaderMap, Request, Response, StatusCode,
    header::{CONNECTION, CONTENT_TYPE, HOST},
};
use rand::seq::IndexedRandom;
use reqwest::Url;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

pub use self::latency::{Latencies, LatencySummary};

/// Backoff after a failed turn, to avoid flooding a server that rejects requests immediately.
pub const FAILURE_PAUSE: Duration = Duration::from_millis(20);
/// Well above a frontend's retry deadline.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The response to a batch contains this text once for each accepted trade. Counting it is cheaper than parsing the JSON.
const RECEIPT_MARK: &str = "\"transaction_number\"";

/// The server under test.
#[derive(Debug)]
pub struct Target {
    /// The name or IP address that the server's certificate must contain.
    host: String,
    /// Where to connect, in the form `host:port`.
    address: String,
    connector: Connector,
    /// The headers of every request.
    pub headers: HeaderMap,
}

impl Target {
    /// Describes the server at `url`. `connector` is used only if the URL starts with `https`.
    ///
    /// # Errors
    /// If the URL has no host, or needs TLS and `connector` has no CA.
    pub fn new(url: &str, connector: &Connector) -> Result<Self> {
        let parsed = Url::parse(url)?;
        let host = parsed.host_str().with_context(|| format!("invalid URL '{url}': it has no host; check --url"))?;
        let address = format!("{host}:{}", parsed.port_or_known_default().unwrap_or(80));
        let connector = match parsed.scheme() {
            "https" if connector.is_on() => connector.clone(),
            "https" => bail!("{url} uses TLS; set its CA with --ca"),
            _ => Connector::default(),
        };
        let headers = HeaderMap::from_iter([(HOST, address.parse()?)]);
        // Certificates have IPv6 addresses without brackets.
        Ok(Self { host: host.trim_matches(['[', ']']).to_owned(), address, connector, headers })
    }

    /// Opens a connection to the server.
    pub async fn connect(&self) -> Result<Connection> {
        Ok(Connection::open(&self.connector, &self.address, &self.host).await?)
    }
}

/// One client, which has at most one request in flight.
#[derive(Debug)]
pub struct Client<'a> {
    target: &'a Target,
    /// `None` if the connection broke or the server closed it.
    connection: Option<Connection>,
    /// The stocks for which this client's last trade was a buy.
    bought: HashSet<StockName>,
}

impl Client<'_> {
    /// Sends a JSON body with a random idempotency key.
    pub async fn post(&mut self, path: &str, json: String) -> Result<Response<Bytes>> {
        let request = Request::post(path).header(CONTENT_TYPE, "application/json");
        self.send(request.header(IDEMPOTENCY_KEY, Uuid::new_v4().to_string()).body(json.into())?).await
    }

    async fn send(&mut self, mut request: Request<Bytes>) -> Result<Response<Bytes>> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.target.connect().await?,
        };
        request.headers_mut().extend(self.target.headers.clone());
        let response = timeout(RESPONSE_TIMEOUT, connection.exchange(request)).await.context("timeout")??;
        if response.headers().get(CONNECTION).is_none_or(|value| value != "close") {
            self.connection = Some(connection);
        }
        Ok(response)
    }
}

/// Returns the body of a 200 response. Any other response becomes an error with its status and kind.
pub fn successful(response: Response<Bytes>) -> Result<Bytes> {
    if response.status() == StatusCode::OK {
        return Ok(response.into_body());
    }
    let kind = serde_json::from_slice::<ErrorBody>(response.body()).map_or("", |body| body.error.kind.as_str());
    Err(anyhow!("status {} {kind}", response.status().as_u16()))
}

/// What the clients send. Each request chooses its stocks at random, and trades one unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    /// This percentage of single trades; the rest are lookups.
    Market { trades_percent: u32 },
    /// Batches with this many trades.
    Batches { size: usize },
}

/// Whether the clients also sell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sides {
    OnlyBuys,
    /// Each client sells what it bought on its next trade of that stock, so the quantities stay level.
    Alternating,
}

/// The outcome of one client turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    Lookup,
    /// This many trades or other writes were accepted, and this many rejected.
    Wrote {
        accepted: u64,
        rejected: u64,
    },
}

impl Turn {
    /// A turn that made one write.
    pub const WRITE: Self = Self::Wrote { accepted: 1, rejected: 0 };
}

impl Traffic {
    /// Sends this traffic as [`measure`] does, with [`Sides::Alternating`], and reports each turn to `on_turn`.
    // The code of an `async fn` is compiled with the crate that awaits it. Behind a box, it is compiled with this one.
    pub fn run<'a>(
        self,
        target: &'a Target,
        clients: u64,
        duration: Duration,
        stocks: &'a [StockName],
        on_turn: &'a dyn Fn(&Result<Turn>),
    ) -> LocalBoxFuture<'a, Measurement> {
        Box::pin(measure(target, clients, duration, async move |client: &mut Client<'_>| {
            let turn = self.take_turn(client, stocks, Sides::Alternating).await;
            on_turn(&turn);
            turn
        }))
    }

    /// Sends one request for some of the `stocks`, of which there must be at least one.
    pub async fn take_turn(self, client: &mut Client<'_>, stocks: &[StockName], sides: Sides) -> Result<Turn> {
        let stock = || stocks.choose(&mut rand::rng()).expect("a load has stocks");
        let mut trade = || {
            let name = stock();
            let sells = sides == Sides::Alternating && !client.bought.insert(*name) && client.bought.remove(name);
            format!(r#""name":"{name}","type":"{}","quantity":1"#, if sells { Side::Sell } else { Side::Buy })
        };
        match self {
            Self::Market { trades_percent } if rand::random_ratio(trades_percent, 100) => {
                let json = format!("{{{}}}", trade());
                successful(client.post("/orders", json).await?)?;
                Ok(Turn::WRITE)
            }
            Self::Market { .. } => {
                let request = Request::get(format!("/stocks/{}", url_encoded(stock().as_str())));
                successful(client.send(request.body(Bytes::new())?).await?)?;
                Ok(Turn::Lookup)
            }
            Self::Batches { size } => {
                let mut json = String::from(r#"{"orders":["#);
                for line in 0..size {
                    let comma = if line == 0 { "" } else { "," };
                    write!(json, r#"{comma}{{"key":"{}",{}}}"#, Uuid::new_v4(), trade())?;
                }
                let request = Request::post("/orders/batch").header(CONTENT_TYPE, "application/json");
                let body = successful(client.send(request.body((json + "]}").into())?).await?)?;
                let accepted = str::from_utf8(&body)?.matches(RECEIPT_MARK).count() as u64;
                Ok(Turn::Wrote { accepted, rejected: (size as u64).saturating_sub(accepted) })
            }
        }
    }
}

/// The number of errors of each kind. The key describes the kind, for example `status 503 no_leader`.
pub type Errors = BTreeMap<String, u64>;

/// The results of all clients.
#[derive(Debug, Default)]
pub struct Measurement {
    /// The number of lookups and of accepted writes. Each trade of a batch counts.
    pub operations: u64,
    /// Latencies of all successful turns.
    pub latencies: Latencies,
    /// Lookup latencies only. Mixed with trades, a lookup regression would go unnoticed.
    pub lookup_latencies: Latencies,
    pub errors: Errors,
    /// From the first request until the last response.
    pub elapsed: Duration,
}

impl Measurement {
    /// Operations per second.
    pub fn rate_per_s(&self) -> f64 {
        per_second(self.operations, self.elapsed.as_secs_f64())
    }

    fn add(&mut self, turn: &Result<Turn>, latency: Duration) {
        let mut fail = |error: String, count| *self.errors.entry(error).or_default() += count;
        match *turn {
            Err(ref error) => return fail(error.to_string().trim_end().to_owned(), 1),
            Ok(Turn::Lookup) => {
                self.operations += 1;
                self.lookup_latencies.record(latency);
            }
            Ok(Turn::Wrote { accepted, rejected }) => {
                self.operations += accepted;
                if rejected > 0 {
                    fail("rejected in a batch".into(), rejected);
                }
            }
        }
        self.latencies.record(latency);
    }
}

/// The rate of `count` events in `elapsed_s` seconds. The time is clamped to at least 1 ms so that the result is always
/// finite.
pub fn per_second(count: u64, elapsed_s: f64) -> f64 {
    count as f64 / elapsed_s.max(0.001)
}

/// Runs `clients` clients for `duration`, then waits for the turns in flight. All clients run on the caller's thread
/// and connect before the timer starts.
pub async fn measure(
    target: &Target,
    clients: u64,
    duration: Duration,
    take_turn: impl AsyncFn(&mut Client<'_>) -> Result<Turn>,
) -> Measurement {
    // A client that cannot connect retries in its first turn, where the error is counted.
    let connect = async |_| Client { target, connection: target.connect().await.ok(), bought: HashSet::new() };
    let clients: Vec<Client<'_>> = (0..clients).map(connect).collect::<FuturesUnordered<_>>().collect().await;
    let results = RefCell::new(Measurement::default());
    let start = Instant::now();
    let run = async |mut client: Client<'_>| {
        while start.elapsed() < duration {
            let sent = Instant::now();
            let turn = take_turn(&mut client).await;
            results.borrow_mut().add(&turn, sent.elapsed());
            if turn.is_err() {
                sleep(FAILURE_PAUSE).await;
            }
        }
    };
    clients.into_iter().map(&run).collect::<FuturesUnordered<_>>().collect::<()>().await;
    Measurement { elapsed: start.elapsed(), ..results.into_inner() }
}

#[cfg(test)]
mod tests;
