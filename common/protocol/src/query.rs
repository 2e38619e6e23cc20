//! Reads of the replicated state. Each kind of query has its own output type.
//!
//! Queries of different kinds travel to the leader in one request, so that the leader has to confirm its leadership
//! only once for all of them. On the wire they are a [`Query`], and their outputs a [`QueryResult`]; [`TypedQuery`]
//! converts at both ends.

use std::ops::{Bound, Deref};

use bazaar_shop::{
    basket::{Basket, RejectedLines},
    codec,
    feed::{Event, Progress},
    filter::{AccountFilter, OpenHolds},
    inventory::{AccountPosition, Stock},
    order::{Order, StoredOutcome},
    values::{AccountId, IdempotencyKey, StockName, Timestamp},
    version::ClusterVersion,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    error::{ApiError, ErrorKind},
    limits::READS_ORDERS_MAX,
};

/// An order as returned by a read: its immutable record, and what has happened to it since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadOrder {
    pub record: Order,
    /// How many units have been returned so far; 0 for a sell.
    pub returned: u64,
}

impl Deref for ReadOrder {
    type Target = Order;

    fn deref(&self) -> &Order {
        &self.record
    }
}

/// A query for the order with this number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderByNumber(pub u64);

/// A query for the outcome of an idempotency key. For an accepted trade, the output also has the order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeByKey(pub IdempotencyKey);

/// A query for up to `limit` orders with numbers above `after`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrdersAfter {
    pub after: u64,
    pub limit: usize,
}

/// A query for the order with the highest number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewestOrder;

/// A query for up to `limit` listed stocks in name order. Frontends use it for lookups while the catalog is
/// unavailable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StocksFrom {
    pub from: Bound<StockName>,
    pub limit: usize,
}

/// A query for up to `limit` orders of a stock or an account, with numbers between `after` and `before` (both
/// exclusive). The output is `None` while the leader's search index is far behind its orders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindOrders {
    pub name: Option<StockName>,
    pub account: AccountFilter,
    pub after: u64,
    pub before: u64,
    pub newest_first: bool,
    pub limit: usize,
}

/// The output of [`FindOrders`]: one page of orders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundOrders {
    /// The matching orders. If the query specifies both a stock and an account, a page can have fewer than the limit
    /// even if more follow.
    pub orders: Vec<ReadOrder>,
    /// The `after` of the next page, or its `before` if sorted newest first. `None` on the last page.
    pub next: Option<u64>,
    pub log_index: u64,
}

/// A query for the basket with this id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BasketById(pub u64);

/// A query for up to `limit` events with numbers above `after`. A page ends early when its events affect many stocks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindEvents {
    pub name: Option<StockName>,
    pub account: AccountFilter,
    pub after: u64,
    /// Starts at the first event at or after this time.
    pub since: Option<Timestamp>,
    pub limit: usize,
}

/// The output of [`FindEvents`]: one page of events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundEvents {
    pub events: Vec<Event>,
    /// The time of the event after which the search started. A frontend compares it with its own copy of that event, to
    /// detect whether its copy of the feed comes from another log.
    pub previous_time: Option<Timestamp>,
    /// The `after` of the next page; `None` on the last page.
    pub next: Option<u64>,
    /// The end of the feed.
    pub end: Progress,
}

/// A query for the lines that made the basket with this idempotency key fail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedLinesOf(pub IdempotencyKey);

/// A query for up to `limit` positions of an account, sorted by stock name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PositionsOf {
    pub account: AccountId,
    pub after: Option<StockName>,
    pub limit: usize,
}

/// A query for the stocks changed after this log index, including removed ones. The output is `None` if the
/// leader no longer has these changes in memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StocksChangedAfter(pub u64);

/// One page of a query's results.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// Whether more items follow.
    pub more: bool,
    /// The log index at which the page was read.
    pub log_index: u64,
}

impl<T> Page<T> {
    /// Builds a page from the first `limit` items. It consumes one extra item to detect whether more follow.
    pub fn new(items: impl IntoIterator<Item = T>, limit: usize, log_index: u64) -> Self {
        let mut rest = items.into_iter();
        Self { items: rest.by_ref().take(limit).collect(), more: rest.next().is_some(), log_index }
    }
}

/// The encoded output of a query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryResult(bytes::Bytes);

/// A query together with the type of its output. The leader encodes the output, and the sender of the query decodes it.
pub trait TypedQuery: Clone + Into<Query> {
    type Output: Serialize + DeserializeOwned;

    /// Encodes the output of this query for the leader's reply.
    fn encode_output(&self, output: &Self::Output) -> QueryResult {
        QueryResult(codec::encode(output).into())
    }

    /// Decodes the leader's result for this query.
    ///
    /// # Errors
    /// `internal` if the bytes are corrupt.
    fn decode_output(&self, result: &QueryResult) -> Result<Self::Output, ApiError> {
        codec::decode(&result.0)
            .map_err(|error| ApiError::new(ErrorKind::Internal, format!("cannot read the leader's response: {error}")))
    }
}

/// Defines the enum [`Query`] from a list of query types, and implements [`TypedQuery`] for each of them.
macro_rules! queries {
    ($($variant:ident($query:ty) -> $output:ty,)*) => {
        /// Any query. Add new variants at the end, because their position is their wire tag.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Query {
            $($variant($query),)*
        }
        $(
            impl TypedQuery for $query {
                type Output = $output;
            }
            impl From<$query> for Query {
                fn from(query: $query) -> Self {
                    Self::$variant(query)
                }
            }
        )*
    };
}

queries! {
    Order(OrderByNumber) -> Option<ReadOrder>,
    Outcome(OutcomeByKey) -> Option<(StoredOutcome, Option<ReadOrder>)>,
    Orders(OrdersAfter) -> Page<ReadOrder>,
    Newest(NewestOrder) -> Option<ReadOrder>,
    Stocks(StocksFrom) -> Page<Stock>,
    Find(FindOrders) -> Option<FoundOrders>,
    Basket(BasketById) -> Option<Basket>,
    Holds(OpenHolds) -> Page<Basket>,
    Positions(PositionsOf) -> Page<(StockName, AccountPosition)>,
    Changed(StocksChangedAfter) -> Option<Page<Stock>>,
    Rejected(RejectedLinesOf) -> Option<RejectedLines>,
    Events(FindEvents) -> FoundEvents,
}

/// The number of items that a basket counts as in [`Query::items_max`], since its real size is not known in advance.
/// This limits a response to 64 baskets, or 10 MB.
const BASKET_ITEMS: usize = 16;

impl Query {
    /// The cost of this query, in orders or stocks that it may return; at least 1. The queries of one request may add
    /// up to [`READS_ORDERS_MAX`].
    pub fn items_max(&self) -> usize {
        match self {
            Self::Order(_) | Self::Outcome(_) | Self::Newest(_) => 1,
            Self::Orders(OrdersAfter { limit, .. }) | Self::Stocks(StocksFrom { limit, .. }) => (*limit).max(1),
            // A search by both stock and account may skip many orders, so it gets a request to itself.
            Self::Find(FindOrders { name: Some(_), account, .. }) if *account != AccountFilter::Any => READS_ORDERS_MAX,
            Self::Find(FindOrders { limit, .. }) | Self::Positions(PositionsOf { limit, .. }) => (*limit).max(1),
            // Any number of stocks may have changed, so this query gets a request to itself.
            Self::Changed(_) => READS_ORDERS_MAX,
            Self::Basket(_) | Self::Rejected(_) => BASKET_ITEMS,
            Self::Events(FindEvents { name: None, account: AccountFilter::Any, since: None, limit, .. }) => {
                (*limit).max(8 * BASKET_ITEMS)
            }
            // A query with a filter may have to search many events, so it gets a request to itself.
            Self::Events(_) => READS_ORDERS_MAX,
            Self::Holds(query) => query.limit.max(2 * BASKET_ITEMS),
        }
    }

    /// The minimum cluster version at which every leader can decode this query.
    pub fn min_version(&self) -> ClusterVersion {
        // No wildcards: whoever adds a variant must choose its version.
        match self {
            Self::Order(_) | Self::Outcome(_) | Self::Orders(_) | Self::Newest(_) | Self::Stocks(_) => 1,
            Self::Find(_) | Self::Basket(_) | Self::Holds(_) | Self::Positions(_) | Self::Changed(_) => 1,
            Self::Rejected(_) | Self::Events(_) => 1,
        }
    }
}
