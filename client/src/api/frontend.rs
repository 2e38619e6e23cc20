//! A typed client for the frontend's HTTP API, and the functions that send a request to any of our processes.
//!
//! Each request is sent once. Callers that want retries use [`crate::api::retry`].

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Result, bail};
use bazaar_protocol::{
    api::{
        Data, ErrorBody, KeyOutcome, LeaderView, OrderPage, OrderView, StockView, TradeBody,
        baskets::{AccountPage, AccountView, BasketBody, BasketPage, BasketView, ReturnBody},
        events::EventPage,
        stock_list::{StockList, StockPage},
    },
    internal::headers,
    limits::PAGE_ORDERS_MAX,
    query::FindEvents,
    text::url_encoded,
};
use bazaar_server::{Caller, dns};
use bazaar_shop::{AccountId, IdempotencyKey, KeyScope, StockName};
use futures::{StreamExt, stream::FuturesUnordered};
use reqwest::{RequestBuilder, Response, Url, header};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::time::timeout;

pub use super::explain::explained;
pub(crate) use super::explain::{sentence, untrusted};
use crate::{
    api::{access::Access, retry::is_retryable},
    output::exit::{CliError, Exit, Failure},
};

/// The timeout of a read. It is longer than the frontend's own, so that the client gets the frontend's error.
const READ_TIMEOUT: Duration = Duration::from_secs(12);
/// The longest wait for the response to a trade.
///
/// The frontend's deadline for trades is a setting that the client does not know. So the client waits for as long as
/// the frontend answers liveness probes. This timeout matters only if the frontend runs but the connection has died.
const TRADE_TIMEOUT: Duration = Duration::from_secs(600);
/// The timeout of a probe that asks whether a frontend is ready or alive. It must allow for three round trips, which a
/// new TLS connection and one request take.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(2);
/// An error message quotes at most this many characters of an unexpected response.
const QUOTED_CHARS_MAX: usize = 120;

/// Whether a lookup was answered from the frontend's cache, according to the response header `X-Cache`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CacheUse {
    /// Answered from the frontend's cache.
    Hit,
    /// Fetched from the catalog, and cached.
    Miss,
    /// Fetched from the catalog, and not cached.
    Bypass,
}

/// Counts how many lookups were cache hits, misses and bypasses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct CacheCounts {
    pub hit: u64,
    pub miss: u64,
    pub bypass: u64,
}

impl CacheCounts {
    /// Counts one lookup. `None` stands for a response without `X-Cache`, which is not counted.
    pub fn count(&mut self, cache: Option<CacheUse>) {
        match cache {
            Some(CacheUse::Hit) => self.hit += 1,
            Some(CacheUse::Miss) => self.miss += 1,
            Some(CacheUse::Bypass) => self.bypass += 1,
            None => {}
        }
    }
}

/// The response to a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    pub stock: StockView,
    pub cache: Option<CacheUse>,
    /// Whether the header `X-Consistency` says that the value may be outdated.
    pub stale: bool,
}

/// The response to an accepted trade, basket or return.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Receipt<T> {
    #[serde(flatten)]
    pub data: T,
    /// Whether the request was a repetition: an earlier request with the same key has already made this change.
    pub replayed: bool,
    /// The id of the cluster that answered, if the response names it. Order numbers are unique only within one cluster.
    pub cluster_id: Option<String>,
}

type Submitted<T> = Result<Receipt<T>, Failure>;

/// The frontends that a client knows, and which of them it uses now.
#[derive(Debug)]
struct Choice {
    /// The base URLs of the frontends, without trailing slashes. There is at least one.
    urls: Vec<String>,
    /// The index in `urls` of the frontend that gets the requests.
    current: AtomicUsize,
    /// Whether to probe the frontends before the next request. This is true at the start, and after a request has
    /// failed.
    is_due: AtomicBool,
}

/// A client for a frontend. If it knows several, it moves to another after a failure. Clones share their connections.
#[derive(Debug, Clone)]
pub struct Frontend {
    access: Access,
    choice: Arc<Choice>,
    /// If set, requests carry this cluster id in a header. See [`Self::of_cluster`].
    cluster: Option<Arc<str>>,
}

impl Frontend {
    /// Creates a client for the frontend at `url`, without a certificate or a token.
    pub fn new(url: &str) -> Result<Self> {
        Self::reached_by(Access::default(), url)
    }

    /// Creates a client for the frontend at `url`, with the credentials in `access`.
    pub fn reached_by(access: Access, url: &str) -> Result<Self> {
        Self::any_of(access, &[url.to_owned()])
    }

    /// Creates a client that can use any of these frontends. `urls` must not be empty, and all must belong to one
    /// cluster. Fails if a URL is invalid, or if the token would travel to it unprotected.
    pub(crate) fn any_of(access: Access, urls: &[String]) -> Result<Self> {
        for url in urls {
            if !is_http(url) {
                let form = "set --url in the form http://host:port or https://host:port";
                bail!(CliError::new(Exit::Usage, format!("invalid frontend URL '{url}'; {form}")));
            }
            if access.authorization().is_some() {
                access.must_protect_token(url)?;
            }
        }
        let urls = urls.iter().map(|url| url.trim_end_matches('/').to_owned()).collect();
        let choice = Choice { urls, current: AtomicUsize::new(0), is_due: AtomicBool::new(true) };
        Ok(Self { access, choice: Arc::new(choice), cluster: None })
    }

    /// Returns a copy of this client that names `cluster` in its requests. If another cluster answers, for example
    /// after a restore, order reads and returns fail, because the same number may mean another order there.
    #[must_use]
    pub fn of_cluster(&self, cluster: Option<Arc<str>>) -> Self {
        Self { cluster, ..self.clone() }
    }

    /// The URL of the current frontend, without a trailing slash.
    pub fn url(&self) -> &str {
        &self.choice.urls[self.choice.current.load(Ordering::Relaxed)]
    }

    /// The URLs of all frontends that this client knows.
    pub fn urls(&self) -> &[String] {
        &self.choice.urls
    }

    /// Returns the URL of the frontend that should get the next request.
    ///
    /// If the client knows several frontends, it probes all of them at the start and after a failure, and takes the
    /// first that reports ready. If none is ready, it takes one that at least responds, so that the user gets an
    /// explanation.
    pub async fn choose(&self) -> &str {
        let Choice { urls, current, is_due } = &*self.choice;
        let was_due = is_due.swap(false, Ordering::Relaxed);
        if urls.len() > 1 && was_due {
            let mut probes = FuturesUnordered::new();
            for (index, url) in urls.iter().enumerate() {
                let request = self.caller().get(format!("{url}/readyz")).timeout(CHOICE_TIMEOUT);
                probes.push(async move { (index, send(request).await) });
            }
            while let Some((index, response)) = probes.next().await {
                // A frontend that answers with an API error runs, but is not ready. Use it unless a ready one answers.
                if matches!(response, Ok(_) | Err(Failure::Api(_))) {
                    current.store(index, Ordering::Relaxed);
                }
                if response.is_ok() {
                    break;
                }
            }
        }
        self.url()
    }

    /// Records that a request has failed. If the failure may be temporary, such as a timeout, the client probes all its
    /// frontends again before the next request.
    pub fn note_failure(&self, failure: &Failure) {
        if is_retryable(failure) {
            self.choice.is_due.store(true, Ordering::Relaxed);
        }
    }

    /// Sends a request to a frontend, adding the expected cluster id if there is one, and records a failure.
    async fn send(&self, mut request: RequestBuilder) -> Result<BufferedResponse, Failure> {
        if let Some(cluster) = &self.cluster {
            request = request.header(headers::CLUSTER_ID, &**cluster);
        }
        send(request).await.inspect_err(|failure| self.note_failure(failure))
    }

    /// The HTTP client, for requests to other processes.
    pub fn caller(&self) -> &Caller {
        self.access.caller()
    }

    /// The credentials of this client.
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// Reads one page of stocks, with `GET /stocks?after=&limit=&prefix=`.
    pub async fn stock_page(&self, page: &StockPage) -> Result<StockList, Failure> {
        self.get(&page.path()).await
    }

    /// Reads all stocks, with `GET /stocks`.
    pub async fn stocks(&self) -> Result<Vec<StockView>, Failure> {
        self.get::<Data<Vec<StockView>>>("/stocks").await.map(|body| body.data)
    }

    /// Looks up the current values of a stock, with `GET /stocks/{name}`.
    pub async fn lookup(&self, name: StockName) -> Result<Lookup, Failure> {
        self.lookup_at(format!("{}/stocks/{}", self.choose().await, url_encoded(name.as_str()))).await
    }

    /// Looks up a stock and accepts outdated values, with `GET /stocks/{name}?consistency=stale`.
    pub async fn lookup_stale(&self, name: StockName) -> Result<Lookup, Failure> {
        self.lookup_at(format!("{}/stocks/{}?consistency=stale", self.choose().await, url_encoded(name.as_str()))).await
    }

    /// Sends a lookup to `url`. Returns the stock, and what the response headers say about the cache and staleness.
    async fn lookup_at(&self, url: String) -> Result<Lookup, Failure> {
        let response = self.send(self.caller().get(url).timeout(READ_TIMEOUT)).await?;
        let cache = match response.header(headers::CACHE) {
            Some("hit") => Some(CacheUse::Hit),
            Some("miss") => Some(CacheUse::Miss),
            Some("bypass") => Some(CacheUse::Bypass),
            _ => None,
        };
        let stale = response.header(headers::CONSISTENCY) == Some("stale");
        Ok(Lookup { stock: response.json::<Data<StockView>>()?.data, cache, stale })
    }

    /// Buys or sells, with `POST /orders`.
    pub async fn trade(&self, key: &IdempotencyKey, trade: &TradeBody) -> Submitted<OrderView> {
        self.submit("/orders", key, trade).await
    }

    /// Returns all or part of an earlier buy, with `POST /orders/{number}/returns`.
    pub async fn return_order(&self, key: &IdempotencyKey, number: u64, body: &ReturnBody) -> Submitted<OrderView> {
        self.submit(&format!("/orders/{number}/returns"), key, body).await
    }

    /// Trades or holds several stocks at once, with `POST /baskets`.
    pub async fn new_basket(&self, key: &IdempotencyKey, basket: &BasketBody) -> Submitted<BasketView> {
        self.submit("/baskets", key, basket).await
    }

    /// Acts on an existing basket, with `POST /baskets/{id}/{action}`. The action is `confirm`, `cancel`, `change` or
    /// `returns`.
    pub async fn on_basket<T: DeserializeOwned>(
        &self,
        key: &IdempotencyKey,
        id: u64,
        action: &str,
        body: &impl Serialize,
    ) -> Submitted<T> {
        self.submit(&format!("/baskets/{id}/{action}"), key, body).await
    }

    /// Posts a write with its idempotency key. Waits for the response for as long as the frontend shows signs of life.
    async fn submit<T: DeserializeOwned>(
        &self,
        path: &str,
        key: &IdempotencyKey,
        body: &impl Serialize,
    ) -> Submitted<T> {
        let url = self.choose().await;
        let request = self.caller().post(format!("{url}{path}")).timeout(TRADE_TIMEOUT);
        let response = tokio::select! {
            response = self.send(request.header(headers::IDEMPOTENCY_KEY, key.as_str()).json(body)) => response?,
            () = self.until_silent(url) => return Err(Failure::Timeout).inspect_err(|failure| self.note_failure(failure)),
        };
        let replayed = response.header(headers::IDEMPOTENCY_REPLAYED) == Some("true");
        let data = response.json::<Data<T>>()?.data;
        Ok(Receipt { data, replayed, cluster_id: response.header(headers::CLUSTER_ID).map(str::to_owned) })
    }

    /// Probes the frontend at `url` about every ten seconds, and returns shortly after a probe has failed.
    async fn until_silent(&self, url: &str) {
        loop {
            tokio::time::sleep(READ_TIMEOUT - CHOICE_TIMEOUT).await;
            let probe = send(self.caller().get(format!("{url}/livez")).timeout(CHOICE_TIMEOUT)).await;
            if probe.is_err() {
                // A frontend that shuts down refuses the probe, but still answers its open requests. So give the
                // response a little more time to arrive.
                return tokio::time::sleep(CHOICE_TIMEOUT).await;
            }
        }
    }

    /// Reads a basket, with `GET /baskets/{id}`.
    pub async fn basket(&self, id: u64) -> Result<BasketView, Failure> {
        self.get::<Data<BasketView>>(&format!("/baskets/{id}")).await.map(|body| body.data)
    }

    /// Reads one page of the open holds, with `GET /baskets`. A page can have fewer than `limit` holds although more
    /// follow, so callers must look at its `next_after`.
    pub async fn holds(
        &self,
        account: Option<&AccountId>,
        token: Option<&KeyScope>,
        after: u64,
        limit: usize,
    ) -> Result<BasketPage, Failure> {
        let filter = parameter("&account", account) + &parameter("&token", token);
        self.get(&format!("/baskets?after={after}&limit={limit}{filter}")).await
    }

    /// Reads all positions of an account, by fetching every page of `GET /accounts/{id}`.
    pub async fn account(&self, id: &AccountId) -> Result<AccountView, Failure> {
        let path = format!("/accounts/{}?limit={PAGE_ORDERS_MAX}", url_encoded(id.as_str()));
        let AccountPage { mut data, mut next_after } = self.get(&path).await?;
        while next_after.is_some() {
            let page: AccountPage = self.get(&format!("{path}{}", parameter("&after", next_after))).await?;
            data.positions.extend(page.data.positions);
            next_after = page.next_after;
        }
        Ok(data)
    }

    /// Whether this client may read the orders of all accounts. A reader without a token may not, and neither may a
    /// token that is bound to one account.
    pub async fn sees_all_orders(&self) -> Result<bool, Failure> {
        let token = self.get::<Data<Value>>("/token").await?.data;
        // The frontend describes a caller without a token as a nameless token that may only read.
        let is_anonymous = token["name"].is_null() && token["scopes"] == json!(["read"]);
        Ok(!is_anonymous && token["account"].is_null())
    }

    /// Whether the token has the scope `manage`.
    pub async fn may_manage(&self) -> Result<bool, Failure> {
        let token = self.get::<Data<Value>>("/token").await?.data;
        Ok(token["scopes"].as_array().is_some_and(|scopes| scopes.contains(&json!("manage"))))
    }

    /// Fails if the token does not permit trades. To find that out without trading, this posts an empty order: the
    /// frontend checks the permission before it looks at the body.
    pub async fn must_permit_trades(&self) -> Result<()> {
        // A cluster without TLS has no tokens, so everybody may trade and there is nothing to check.
        if !self.access.connector().is_on() {
            return Ok(());
        }
        let request = self.caller().post(format!("{}/orders", self.choose().await)).timeout(READ_TIMEOUT);
        match self.send(request).await {
            Err(failure) if failure.is_denied() => Err(explained(self, &failure)),
            _ => Ok(()),
        }
    }

    /// Reads an order, with `GET /orders/{number}`.
    pub async fn order(&self, number: u64) -> Result<OrderView, Failure> {
        self.get::<Data<OrderView>>(&format!("/orders/{number}")).await.map(|body| body.data)
    }

    /// Reads one page of the orders that follow the number `after`, with `GET /orders`.
    pub async fn orders(&self, after: u64, limit: usize) -> Result<OrderPage, Failure> {
        self.get(&format!("/orders?after={after}&limit={limit}")).await
    }

    /// Finds up to `limit` orders, optionally only those of one stock or account, and returns them sorted by number.
    /// With `after`, these are the first orders after that number. Without it, they are the newest.
    pub async fn find_orders(
        &self,
        stock: Option<StockName>,
        account: Option<&AccountId>,
        after: Option<u64>,
        limit: usize,
    ) -> Result<Vec<OrderView>, Failure> {
        let filter = parameter("&name", stock) + &parameter("&account", account);
        // With `after`, the pages go forwards from that number. Without it, they go backwards from the newest order.
        let (order, bound) = if after.is_some() { ("", "&after") } else { ("&order=desc", "&before") };
        let mut found = Vec::new();
        let mut next = after;
        let mut size = limit.min(PAGE_ORDERS_MAX);
        loop {
            let page: OrderPage =
                self.get(&format!("/orders?limit={size}{filter}{order}{}", parameter(bound, next))).await?;
            found.extend(page.data);
            next = page.next_after.or(page.next_before);
            if next.is_none() || found.len() >= limit {
                found.truncate(limit);
                found.sort_by_key(|order| order.number);
                return Ok(found);
            }
            // The page had too few orders, because the frontend left some out. More small pages could take many
            // requests, so ask for the largest size from now on.
            size = PAGE_ORDERS_MAX;
        }
    }

    /// The number of the newest order that this client sees, or 0 if there is none.
    pub async fn newest_order(&self) -> Result<u64, Failure> {
        // Ask for one order of any stock and any account. Without a lower bound, that is the newest order.
        Ok(self.find_orders(None, None, None, 1).await?.first().map_or(0, |order| order.number))
    }

    /// Reads the outcome of the request that had this idempotency key, with `GET /orders/by-key/{key}`.
    pub async fn by_key(&self, key: &IdempotencyKey) -> Result<KeyOutcome, Failure> {
        // URL parsers remove the path segments `.` and `..`, so these two keys are sent in quotes. The frontend accepts
        // that form too.
        let key = if matches!(key.as_str(), "." | "..") { format!("\"{key}\"") } else { key.to_string() };
        self.get::<Data<KeyOutcome>>(&format!("/orders/by-key/{}", url_encoded(&key))).await.map(|body| body.data)
    }

    /// Asks the frontend for the id of its cluster. Returns `None` if the request fails or the cluster has no leader.
    pub async fn cluster_id(&self) -> Option<String> {
        self.get::<Data<LeaderView>>("/leader").await.ok()?.data.cluster_id
    }

    /// Reads one page of events, with `GET /events`. A page can have fewer events than were requested although more
    /// follow, so callers must look at its `next_after`.
    pub async fn events(&self, wanted: &FindEvents) -> Result<EventPage, Failure> {
        let FindEvents { name, account, after, since, limit } = wanted;
        let filter = parameter("&name", *name) + &parameter("&account", account.named()) + &parameter("&since", *since);
        self.get(&format!("/events?after={after}&limit={limit}{filter}")).await
    }

    /// Opens a stream of server-sent events, with `GET /{items}/stream`, where `items` is `orders` or `events`. The
    /// stream begins after `cursor`. Without a cursor, it has only new items. The caller reads the endless body.
    pub async fn stream(
        &self,
        items: &str,
        cursor: Option<&str>,
        account: Option<&AccountId>,
    ) -> Result<Response, Failure> {
        let filter = parameter("?account", account);
        let request = self.caller().get(format!("{}/{items}/stream{filter}", self.choose().await));
        let mut request = request.header(header::ACCEPT, "text/event-stream");
        if let Some(cursor) = cursor {
            request = request.header("Last-Event-ID", cursor);
        }
        let response = timeout(READ_TIMEOUT, async { successful(dns::send(request).await?).await }).await;
        response.unwrap_or(Err(Failure::Timeout)).inspect_err(|failure| self.note_failure(failure))
    }

    /// Sends a `GET` for `path` to the chosen frontend, and parses the JSON body of the response.
    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        let request = self.caller().get(format!("{}{path}", self.choose().await)).timeout(READ_TIMEOUT);
        self.send(request).await?.json()
    }
}

/// Formats an optional query parameter: `parameter("&limit", Some(5))` is `&limit=5`, and `None` gives an empty string.
fn parameter(start: &str, value: Option<impl ToString>) -> String {
    value.map_or_else(String::new, |value| format!("{start}={}", url_encoded(&value.to_string())))
}

/// A new random idempotency key.
pub fn fresh_key() -> IdempotencyKey {
    IdempotencyKey::new(&format!("bazaar-{:032x}", rand::random::<u128>())).expect("a short ASCII text")
}

/// Whether a text is a valid `http://` or `https://` URL.
pub fn is_http(url: &str) -> bool {
    Url::parse(url).is_ok_and(|parsed| matches!(parsed.scheme(), "http" | "https") && parsed.has_host())
}

/// Gets JSON from any bazaar process.
pub async fn get_json<T: DeserializeOwned>(caller: &Caller, url: &str, timeout: Duration) -> Result<T, Failure> {
    send(caller.get(url).timeout(timeout)).await?.json()
}

/// Posts JSON to any bazaar process, and returns its JSON response.
pub async fn post_json<Q: Serialize, T: DeserializeOwned>(
    caller: &Caller,
    url: &str,
    body: &Q,
    timeout: Duration,
) -> Result<T, Failure> {
    send(caller.post(url).json(body).timeout(timeout)).await?.json()
}

/// A successful response with its whole body.
pub(super) struct BufferedResponse {
    headers: header::HeaderMap,
    body: Vec<u8>,
}

impl BufferedResponse {
    /// The value of the response header `name`, or `None` if the header is missing or is not ASCII text.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// Parses the body as JSON. A body that does not fit `T` counts as a broken response.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        serde_json::from_slice(&self.body).map_err(|error| Failure::Broken(format!("invalid response: {error}")))
    }
}

/// Sends a request and reads the whole response. A status other than 2xx is an error.
///
/// The request's timeout starts again for each chunk of the body. So a long response can cross a slow network, as long
/// as bytes keep arriving.
pub(super) async fn send(request: RequestBuilder) -> Result<BufferedResponse, Failure> {
    let (client, request) = request.build_split();
    let mut request = request?;
    let limit = request.timeout_mut().take().unwrap_or(READ_TIMEOUT);
    dns::prefetch(request.url()).await;
    let head = async { successful(client.execute(request).await?).await };
    let mut response = timeout(limit, head).await.map_err(|_| Failure::Timeout)??;
    let mut body = Vec::new();
    while let Some(chunk) = timeout(limit, response.chunk()).await.map_err(|_| Failure::Timeout)?? {
        body.extend_from_slice(&chunk);
    }
    Ok(BufferedResponse { headers: response.headers().clone(), body })
}

/// Returns a successful response as it is, and any other one as an error.
pub async fn successful(response: Response) -> Result<Response, Failure> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let body = response.bytes().await?;
    match serde_json::from_slice::<ErrorBody>(&body) {
        Ok(body) => Err(Failure::Api(body.error)),
        Err(_) => Err(Failure::Foreign { status: status.as_u16(), text: quoted(&body) }),
    }
}

/// The beginning of a response body, as text for an error message.
fn quoted(body: &[u8]) -> String {
    String::from_utf8_lossy(body).trim().chars().take(QUOTED_CHARS_MAX).collect()
}
