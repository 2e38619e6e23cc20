//! The frontend's HTTP interface, typed. Nothing is retried here; see [`crate::api::retry`].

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
/// A trade may take as long as the frontend's deadline, which is a setting. So the client waits while the frontend runs,
/// and asks that after each [`READ_TIMEOUT`]. This limit is only for a connection that has died unnoticed.
const TRADE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long to wait for a ready frontend, if there are several. A new TLS connection and a request take three round trips.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(2);
const QUOTED_CHARS_MAX: usize = 120;

/// `X-Cache`: how a lookup was answered.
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

/// The number of lookups by [`CacheUse`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct CacheCounts {
    pub hit: u64,
    pub miss: u64,
    pub bypass: u64,
}

impl CacheCounts {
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
    /// `X-Consistency`: whether the value may be outdated.
    pub stale: bool,
}

/// The response to an accepted trade, basket or return.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Receipt<T> {
    #[serde(flatten)]
    pub data: T,
    /// Whether an earlier request with the same key made this change.
    pub replayed: bool,
    /// The cluster of the order numbers. `None` if the response does not name it.
    pub cluster_id: Option<String>,
}

type Submitted<T> = Result<Receipt<T>, Failure>;

/// The frontends that a client can use.
#[derive(Debug)]
struct Choice {
    /// At least one, without trailing slashes.
    urls: Vec<String>,
    /// The index of the one that gets the requests.
    current: AtomicUsize,
    /// Whether the next request must choose first: at the start, and after a failure.
    is_due: AtomicBool,
}

/// A client for a frontend. If it knows several, it moves to another after a failure. Clones share their connections.
#[derive(Debug, Clone)]
pub struct Frontend {
    access: Access,
    choice: Arc<Choice>,
    /// See [`Self::of_cluster`].
    cluster: Option<Arc<str>>,
}

impl Frontend {
    /// A client without a certificate or a token.
    pub fn new(url: &str) -> Result<Self> {
        Self::reached_by(Access::default(), url)
    }

    pub fn reached_by(access: Access, url: &str) -> Result<Self> {
        Self::any_of(access, &[url.to_owned()])
    }

    /// A client for at least one frontend, all of the same cluster. Fails if a URL is invalid, or would expose the token.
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

    /// A client whose order reads and returns fail if another cluster than this one answers.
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

    /// Returns the URL for the next request. At the start and after a failure, this is the first frontend that says it is
    /// ready. If none is, one that responds can at least explain why.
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

    /// Makes the next request choose again, if another frontend might not fail in this way.
    pub fn note_failure(&self, failure: &Failure) {
        if is_retryable(failure) {
            self.choice.is_due.store(true, Ordering::Relaxed);
        }
    }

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

    pub fn access(&self) -> &Access {
        &self.access
    }

    /// `GET /stocks?after=&limit=&prefix=`.
    pub async fn stock_page(&self, page: &StockPage) -> Result<StockList, Failure> {
        self.get(&page.path()).await
    }

    /// `GET /stocks`.
    pub async fn stocks(&self) -> Result<Vec<StockView>, Failure> {
        self.get::<Data<Vec<StockView>>>("/stocks").await.map(|body| body.data)
    }

    /// `GET /stocks/{name}`.
    pub async fn lookup(&self, name: StockName) -> Result<Lookup, Failure> {
        self.lookup_at(format!("{}/stocks/{}", self.choose().await, url_encoded(name.as_str()))).await
    }

    /// `GET /stocks/{name}?consistency=stale`.
    pub async fn lookup_stale(&self, name: StockName) -> Result<Lookup, Failure> {
        self.lookup_at(format!("{}/stocks/{}?consistency=stale", self.choose().await, url_encoded(name.as_str()))).await
    }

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

    /// `POST /orders`.
    pub async fn trade(&self, key: &IdempotencyKey, trade: &TradeBody) -> Submitted<OrderView> {
        self.submit("/orders", key, trade).await
    }

    /// `POST /orders/{number}/returns`.
    pub async fn return_order(&self, key: &IdempotencyKey, number: u64, body: &ReturnBody) -> Submitted<OrderView> {
        self.submit(&format!("/orders/{number}/returns"), key, body).await
    }

    /// `POST /baskets`.
    pub async fn new_basket(&self, key: &IdempotencyKey, basket: &BasketBody) -> Submitted<BasketView> {
        self.submit("/baskets", key, basket).await
    }

    /// `POST /baskets/{id}/{action}`, where the action is `confirm`, `cancel`, `change` or `returns`.
    pub async fn on_basket<T: DeserializeOwned>(
        &self,
        key: &IdempotencyKey,
        id: u64,
        action: &str,
        body: &impl Serialize,
    ) -> Submitted<T> {
        self.submit(&format!("/baskets/{id}/{action}"), key, body).await
    }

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

    async fn until_silent(&self, url: &str) {
        loop {
            tokio::time::sleep(READ_TIMEOUT - CHOICE_TIMEOUT).await;
            let probe = send(self.caller().get(format!("{url}/livez")).timeout(CHOICE_TIMEOUT)).await;
            if probe.is_err() {
                // A frontend that shuts down takes no connections, but still answers its open requests.
                return tokio::time::sleep(CHOICE_TIMEOUT).await;
            }
        }
    }

    /// `GET /baskets/{id}`.
    pub async fn basket(&self, id: u64) -> Result<BasketView, Failure> {
        self.get::<Data<BasketView>>(&format!("/baskets/{id}")).await.map(|body| body.data)
    }

    /// `GET /baskets`: the open holds. The page can be short although more follow.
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

    /// All pages of `GET /accounts/{id}`.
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

    /// Whether this client sees the orders of all accounts. An anonymous reader and a bound token do not.
    pub async fn sees_all_orders(&self) -> Result<bool, Failure> {
        let token = self.get::<Data<Value>>("/token").await?.data;
        let is_anonymous = token["name"].is_null() && token["scopes"] == json!(["read"]);
        Ok(!is_anonymous && token["account"].is_null())
    }

    /// Whether the token has the scope `manage`.
    pub async fn may_manage(&self) -> Result<bool, Failure> {
        let token = self.get::<Data<Value>>("/token").await?.data;
        Ok(token["scopes"].as_array().is_some_and(|scopes| scopes.contains(&json!("manage"))))
    }

    /// Fails if the token does not permit trades. The frontend checks that before it rejects the empty request.
    pub async fn must_permit_trades(&self) -> Result<()> {
        // Tokens need TLS.
        if !self.access.connector().is_on() {
            return Ok(());
        }
        let request = self.caller().post(format!("{}/orders", self.choose().await)).timeout(READ_TIMEOUT);
        match self.send(request).await {
            Err(failure) if failure.is_denied() => Err(explained(self, &failure)),
            _ => Ok(()),
        }
    }

    /// `GET /orders/{number}`.
    pub async fn order(&self, number: u64) -> Result<OrderView, Failure> {
        self.get::<Data<OrderView>>(&format!("/orders/{number}")).await.map(|body| body.data)
    }

    /// `GET /orders?after=&limit=`.
    pub async fn orders(&self, after: u64, limit: usize) -> Result<OrderPage, Failure> {
        self.get(&format!("/orders?after={after}&limit={limit}")).await
    }

    /// The first `limit` matching orders after a number, or without a number the newest ones. Sorted by number.
    pub async fn find_orders(
        &self,
        stock: Option<StockName>,
        account: Option<&AccountId>,
        after: Option<u64>,
        limit: usize,
    ) -> Result<Vec<OrderView>, Failure> {
        let filter = parameter("&name", stock) + &parameter("&account", account);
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
            // A page is short if the frontend has left orders out. Small pages would then take many requests.
            size = PAGE_ORDERS_MAX;
        }
    }

    /// The number of the newest order that this client sees, or 0 if there is none.
    pub async fn newest_order(&self) -> Result<u64, Failure> {
        Ok(self.find_orders(None, None, None, 1).await?.first().map_or(0, |order| order.number))
    }

    /// `GET /orders/by-key/{key}`.
    pub async fn by_key(&self, key: &IdempotencyKey) -> Result<KeyOutcome, Failure> {
        // URLs drop these segments. In quotes, they are the same keys.
        let key = if matches!(key.as_str(), "." | "..") { format!("\"{key}\"") } else { key.to_string() };
        self.get::<Data<KeyOutcome>>(&format!("/orders/by-key/{}", url_encoded(&key))).await.map(|body| body.data)
    }

    /// The id of the cluster, if it has a leader. Order numbers and versions are only comparable within one cluster.
    pub async fn cluster_id(&self) -> Option<String> {
        self.get::<Data<LeaderView>>("/leader").await.ok()?.data.cluster_id
    }

    /// `GET /events`. The page can be short although more follow.
    pub async fn events(&self, wanted: &FindEvents) -> Result<EventPage, Failure> {
        let FindEvents { name, account, after, since, limit } = wanted;
        let filter = parameter("&name", *name) + &parameter("&account", account.named()) + &parameter("&since", *since);
        self.get(&format!("/events?after={after}&limit={limit}{filter}")).await
    }

    /// `GET /{items}/stream`: the `orders` or `events` after `cursor`, or without one only new ones. The body does not end.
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

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        let request = self.caller().get(format!("{}{path}", self.choose().await)).timeout(READ_TIMEOUT);
        self.send(request).await?.json()
    }
}

/// `start=value` for the query of a URL, or nothing without a value.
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
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        serde_json::from_slice(&self.body).map_err(|error| Failure::Broken(format!("invalid response: {error}")))
    }
}

/// The request's timeout applies to the head of the response and to each part of its body, so that a long list can cross
/// a narrow link.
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

fn quoted(body: &[u8]) -> String {
    String::from_utf8_lossy(body).trim().chars().take(QUOTED_CHARS_MAX).collect()
}
