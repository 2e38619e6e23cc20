//! One method per HTTP API operation, named as in the OpenAPI description.

use bazaar_protocol::{
    api::{
        OrderPage, StockList,
        admin::ListingBatchBody,
        baskets::{AccountPage, BasketPage},
        events::EventPage,
        headers,
    },
    text::url_encoded,
};
use reqwest::{Method, RequestBuilder, header::IF_NONE_MATCH};
use serde_json::{Value, json};

use crate::{
    client::{Bazaar, Reply, new_request_id},
    error::{Error, Failure, LastAttempt},
    feed::{Feed, Start},
    http::{BufferedResponse, parameter, send, with_query},
    pages::Pages,
    types::*,
};

/// Stocks.
impl Bazaar {
    /// Looks up a stock. The values include every trade that was acknowledged before the call.
    pub async fn get_stock(&self, name: StockName) -> Result<Reply<Stock>, Error> {
        self.get(&self.stock_path(name)?).await
    }

    /// Looks up a stock, and returns `None` if it still has the [ETag](Reply::etag) of an earlier lookup.
    pub async fn get_stock_if_changed(&self, name: StockName, etag: &str) -> Result<Option<Reply<Stock>>, Error> {
        let attempt = |request: RequestBuilder| async move {
            match send(request.header(IF_NONE_MATCH, etag)).await {
                Err(Failure::Foreign { status: 304, .. }) => Ok(None),
                response => Reply::of(&response?).map(Some),
            }
        };
        Ok(self.call(Method::GET, &self.stock_path(name)?, &new_request_id(), attempt).await?)
    }

    /// Reads all stocks in one response, as a consistent snapshot.
    pub async fn get_stocks(&self) -> Result<Reply<Vec<Stock>>, Error> {
        /// Not generic, so it is optimized with this crate, even for a program that is not.
        fn parse(response: BufferedResponse) -> Result<Reply<Vec<Stock>>, Failure> {
            Reply::of(&response)
        }
        self.read(&with_query("/stocks", [self.consistency()]), parse).await
    }

    /// Lists the stocks whose names start with `prefix` and follow `after`, by name. Each page is its own snapshot.
    pub fn list_stocks(&self, prefix: &str, after: Option<StockName>) -> Pages<Stock, StockName> {
        let path = with_query("/stocks", [parameter("prefix", Some(prefix)), self.consistency()]);
        Pages::new(self, path, "after", after, |response| {
            response.json().map(|StockList { data, next_after }| (data, next_after.flatten()))
        })
    }

    /// Lists, counts, reprices or closes a stock. Needs a token with the `manage` scope. If the cluster has no tokens,
    /// use a client with the catalog's URL.
    pub async fn change_stock(
        &self,
        key: &IdempotencyKey,
        body: &StockChangeBody,
    ) -> Result<Reply<StockChange>, Error> {
        self.change("/admin/stocks", key, body).await
    }

    /// Sends up to 1,000 stock changes, each with its own key, and returns their results in the same order. Each one
    /// fails independently. If the call's outcome is unknown, the error carries the first key; retry the whole batch.
    pub async fn change_stocks(
        &self,
        changes: &[(IdempotencyKey, StockChangeBody)],
    ) -> Result<Vec<StockBatchResult>, Error> {
        let Some((first_key, _)) = changes.first() else { return Ok(Vec::new()) };
        let keyed = |(key, body): &(IdempotencyKey, StockChangeBody)| {
            let mut body = body.clone();
            body.key = Some(key.clone());
            body
        };
        let batch = ListingBatchBody { changes: changes.iter().map(keyed).collect() };
        Ok(self.post("/admin/stocks/batch", first_key, &[], &batch).await?.data)
    }

    /// The path of a lookup. Fails for `.` and `..`: no stock has these names, and a URL cannot carry them.
    fn stock_path(&self, name: StockName) -> Result<String, Error> {
        let path = with_query(&format!("/stocks/{}", url_encoded(name.as_str())), [self.consistency()]);
        if !matches!(name.as_str(), "." | "..") {
            return Ok(path);
        }
        let failure = Failure::Api(ApiError::new(ErrorKind::StockNotFound, "stock not found"));
        Err(Error::Failed(Box::new(LastAttempt { url: path, request_id: new_request_id(), failure })))
    }

    /// The query parameter that accepts stale values, if this client does.
    fn consistency(&self) -> Option<String> {
        parameter("consistency", self.accepts_stale.then_some("stale"))
    }
}

/// Orders.
impl Bazaar {
    /// Buys or sells.
    pub async fn create_order(&self, key: &IdempotencyKey, trade: &TradeBody) -> Result<Reply<Order>, Error> {
        self.change("/orders", key, trade).await
    }

    /// Buys or sells only if the stock still has the [ETag](Reply::etag) of a lookup.
    pub async fn create_order_if_unchanged(
        &self,
        key: &IdempotencyKey,
        trade: &TradeBody,
        etag: &str,
    ) -> Result<Reply<Order>, Error> {
        self.post("/orders", key, &[(headers::IDEMPOTENCY_KEY, key.as_str()), ("if-match", etag)], trade).await
    }

    /// Sends up to 8,192 trades and returns their results in the same order. Each trade has its own key and fails
    /// independently. If the call's outcome is unknown, the error carries the first key; retry the whole batch.
    pub async fn create_orders(&self, batch: &TradeBatchBody) -> Result<Vec<BatchResult>, Error> {
        let Some(first) = batch.orders.first() else { return Ok(Vec::new()) };
        Ok(self.post("/orders/batch", &first.key, &[], batch).await?.data)
    }

    /// Reads an order.
    pub async fn get_order(&self, number: u64) -> Result<Reply<Order>, Error> {
        self.get(&format!("/orders/{number}")).await
    }

    /// Reads the outcome of the change with this key. An in-flight request can still take effect after `key_not_found`.
    pub async fn get_order_by_key(&self, key: &IdempotencyKey) -> Result<Reply<KeyResult>, Error> {
        // URL parsers remove the path segments `.` and `..`, so these two keys are sent in quotes. The frontend accepts
        // that form too.
        let key = if matches!(key.as_str(), "." | "..") { format!("\"{key}\"") } else { key.to_string() };
        self.get(&format!("/orders/by-key/{}", url_encoded(&key))).await
    }

    /// Lists orders by number.
    pub fn list_orders(&self, filter: &OrderFilter) -> Pages<Order, u64> {
        let OrderFilter { name, ref account, after, before, newest_first } = *filter;
        // The starting bound is the cursor. The other bound is the same for all pages.
        let (cursor, start, end) = if newest_first {
            ("before", before, parameter("after", after))
        } else {
            ("after", after, parameter("before", before))
        };
        let order = parameter("order", newest_first.then_some("desc"));
        let path = with_query("/orders", [parameter("name", name), parameter("account", account.as_ref()), order, end]);
        Pages::new(self, path, cursor, start, |response| {
            response.json().map(|OrderPage { data, next_after, next_before }| (data, next_after.or(next_before)))
        })
    }

    /// Returns all or part of an earlier buy. Call it on a client [`of_cluster`](Self::of_cluster), because a restored
    /// cluster rejects a bare order number.
    pub async fn return_order(
        &self,
        key: &IdempotencyKey,
        number: u64,
        body: &ReturnBody,
    ) -> Result<Reply<Order>, Error> {
        self.change(&format!("/orders/{number}/returns"), key, body).await
    }

    /// Follows the orders, like [`Self::stream_events`]. Orders have their own cursors.
    pub async fn stream_orders(&self, start: Start, account: Option<&AccountId>) -> Result<Feed<Order>, Error> {
        Feed::open(self, with_query("/orders/stream", [parameter("account", account)]), start).await
    }
}

/// Baskets and accounts.
impl Bazaar {
    /// Trades all lines or none, or holds them. A retry returns the current basket, so check its `state`.
    ///
    /// ```
    /// use stock_bazaar::types::{BasketBody, BasketState, ConfirmBody, LineBody, Quantity, Side};
    ///
    /// # #[tokio::main] async fn main() -> anyhow::Result<()> {
    /// # let cluster = bazaar_harness::Cluster::start().await?;
    /// # let (bazaar, name) = (stock_bazaar::Bazaar::new(&cluster.url())?, "S1".parse()?);
    /// let mut body = BasketBody::new(vec![LineBody::new(name, Side::Buy, Quantity::new(2)?)]);
    /// body.hold_seconds = Some(600);
    /// let hold = bazaar.create_basket(&"cart-17".parse()?, &body).await?;
    /// assert_eq!(bazaar.get_stock(name).await?.held, 2);
    ///
    /// let paid = ConfirmBody::new(hold.version);
    /// let same_cluster = bazaar.of_cluster(hold.cluster_id.as_ref());
    /// let basket = same_cluster.confirm_basket(&"confirm/payment-4".parse()?, hold.id, &paid).await?;
    /// assert_eq!(basket.state, BasketState::Confirmed);
    /// # Ok(()) }
    /// ```
    pub async fn create_basket(&self, key: &IdempotencyKey, basket: &BasketBody) -> Result<Reply<Basket>, Error> {
        self.change("/baskets", key, basket).await
    }

    /// Reads a basket.
    pub async fn get_basket(&self, id: u64) -> Result<Reply<Basket>, Error> {
        self.get(&format!("/baskets/{id}")).await
    }

    /// Lists the open holds by id.
    pub fn list_baskets(&self, filter: &BasketFilter) -> Pages<Basket, u64> {
        let BasketFilter { account, made_by, after } = filter;
        let path =
            with_query("/baskets", [parameter("account", account.as_ref()), parameter("token", made_by.as_ref())]);
        Pages::new(self, path, "after", *after, |response| {
            response.json().map(|BasketPage { data, next_after }| (data, next_after))
        })
    }

    /// Buys what a hold has reserved. Pass the version that the hold had when the payment began, and one key per
    /// payment: at most one of them succeeds. Call it on a client [`of_cluster`](Self::of_cluster), because a restored
    /// cluster reuses versions.
    pub async fn confirm_basket(
        &self,
        key: &IdempotencyKey,
        id: u64,
        body: &ConfirmBody,
    ) -> Result<Reply<Basket>, Error> {
        self.change(&format!("/baskets/{id}/confirm"), key, body).await
    }

    /// Releases what a hold has reserved. A hold ends only once, so a retry is safe even with a new key.
    pub async fn cancel_basket(&self, key: &IdempotencyKey, id: u64) -> Result<Reply<Basket>, Error> {
        self.change(&format!("/baskets/{id}/cancel"), key, &json!({})).await
    }

    /// Changes a hold's lines, deadline, or both.
    pub async fn change_basket(
        &self,
        key: &IdempotencyKey,
        id: u64,
        body: &BasketChangeBody,
    ) -> Result<Reply<Basket>, Error> {
        self.change(&format!("/baskets/{id}/change"), key, body).await
    }

    /// Returns lines of a confirmed basket. The result's `total` is negative. A retry returns the same total, so give
    /// the refund a key too.
    pub async fn return_basket(
        &self,
        key: &IdempotencyKey,
        id: u64,
        body: &BasketReturnBody,
    ) -> Result<Reply<BasketReturn>, Error> {
        self.change(&format!("/baskets/{id}/returns"), key, body).await
    }

    /// Lists what an account owns and has on hold, by stock name.
    pub fn list_positions(&self, account: &AccountId, after: Option<StockName>) -> Pages<Position, StockName> {
        Pages::new(self, format!("/accounts/{}", url_encoded(account.as_str())), "after", after, |response| {
            response.json().map(|AccountPage { data, next_after }| (data.positions, next_after))
        })
    }
}

/// Events.
impl Bazaar {
    /// Lists the shop's events by number.
    pub fn list_events(&self, filter: &EventFilter) -> Pages<Event, u64> {
        let EventFilter { name, ref account, after, since } = *filter;
        let query = [parameter("name", name), parameter("account", account.as_ref()), parameter("since", since)];
        Pages::new(self, with_query("/events", query), "after", after, |response| {
            response.json().map(|EventPage { data, next_after }| (data, next_after))
        })
    }

    /// Follows the events, optionally filtered by account.
    pub async fn stream_events(&self, start: Start, account: Option<&AccountId>) -> Result<Feed<Event>, Error> {
        Feed::open(self, with_query("/events/stream", [parameter("account", account)]), start).await
    }
}

/// The service.
impl Bazaar {
    /// Reads the permissions of this client's token.
    pub async fn get_token(&self) -> Result<Reply<Token>, Error> {
        self.get("/token").await
    }

    /// Reads which replica accepts trades.
    pub async fn get_leader(&self) -> Result<Reply<Leader>, Error> {
        self.get("/leader").await
    }

    /// Returns as soon as a frontend accepts trades.
    pub async fn get_readiness(&self) -> Result<(), Error> {
        self.read("/readyz?trading=true", |_| Ok(())).await
    }

    /// Returns as soon as a frontend is up.
    pub async fn get_liveness(&self) -> Result<(), Error> {
        self.read("/livez", |_| Ok(())).await
    }

    /// Reads the OpenAPI description.
    pub async fn get_description(&self) -> Result<Value, Error> {
        self.read("/openapi.json", |response| response.json()).await
    }
}
