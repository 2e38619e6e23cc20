//! Reads of the replicated state. Each kind of query has its own type of output.
//!
//! Queries of different kinds travel to the leader in one request, so that one quorum round confirms them all. On the way
//! they are a [`Query`], and their outputs a [`QueryResult`]; [`TypedQuery`] converts at both ends.

use std::ops::Bound;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    codec,
    error::{ApiError, ErrorKind},
    inventory::Stock,
    order::{Order, StoredOutcome},
    values::{IdempotencyKey, StockName},
    version::ClusterVersion,
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderByNumber(pub u64);

/// The outcome stored for a key, with its order if it is that of an accepted trade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeByKey(pub IdempotencyKey);

/// Up to `limit` orders with numbers above `after`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrdersAfter {
    pub after: u64,
    pub limit: usize,
}

/// The order with the highest number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewestOrder;

/// Up to `limit` listed stocks in name order. For lookups while the catalog is unavailable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StocksFrom {
    pub from: Bound<StockName>,
    pub limit: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// Whether more items follow.
    pub more: bool,
    /// The log index at which the page was read.
    pub log_index: u64,
}

impl<T> Page<T> {
    /// The first `limit` items. Takes one more from `items`, to learn whether more follow.
    pub fn new(items: impl IntoIterator<Item = T>, limit: usize, log_index: u64) -> Self {
        let mut rest = items.into_iter();
        Self { items: rest.by_ref().take(limit).collect(), more: rest.next().is_some(), log_index }
    }
}

/// The encoded output of a query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryResult(bytes::Bytes);

pub trait TypedQuery: Clone + Into<Query> {
    type Output: Serialize + DeserializeOwned;

    fn encode_output(&self, output: &Self::Output) -> QueryResult {
        QueryResult(codec::encode(output).into())
    }

    /// # Errors
    /// `internal` if the bytes are corrupt.
    fn decode_output(&self, result: &QueryResult) -> Result<Self::Output, ApiError> {
        codec::decode(&result.0)
            .map_err(|error| ApiError::new(ErrorKind::Internal, format!("cannot read the leader's response: {error}")))
    }
}

macro_rules! queries {
    ($($variant:ident($query:ty) -> $output:ty,)*) => {
        /// Any query. Add new variants at the end, because their position is their code in requests.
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
    Order(OrderByNumber) -> Option<Order>,
    Outcome(OutcomeByKey) -> Option<(StoredOutcome, Option<Order>)>,
    Orders(OrdersAfter) -> Page<Order>,
    Newest(NewestOrder) -> Option<Order>,
    Stocks(StocksFrom) -> Page<Stock>,
}

impl Query {
    /// The largest number of orders or stocks in the output, but at least 1.
    pub fn items_max(&self) -> usize {
        match self {
            Self::Order(_) | Self::Outcome(_) | Self::Newest(_) => 1,
            Self::Orders(OrdersAfter { limit, .. }) | Self::Stocks(StocksFrom { limit, .. }) => (*limit).max(1),
        }
    }

    /// The cluster version from which every leader can decode this query.
    pub fn min_version(&self) -> ClusterVersion {
        match self {
            Self::Order(_) | Self::Outcome(_) | Self::Orders(_) | Self::Newest(_) | Self::Stocks(_) => 4,
        }
    }
}
