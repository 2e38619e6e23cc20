//! The values in requests and responses. They are the servers' own types, so both sides agree on every field.
//!
//! Values are validated on construction. Parse names, keys and prices from text, as in `"GameStart".parse()?` and
//! `"15.99".parse::<Cents>()?`. Amounts of money are whole cents, and print with two decimals.
//!
//! A later version may add fields, so build a request with `new` or `default`, then set its fields. A newer server may
//! send new error kinds, event types and basket states; they arrive as the `Other` variant.

pub use bazaar_protocol::{
    ApiError, ClusterId, ClusterNumber as Cursor, CommitStatus, ErrorKind,
    api::{
        BatchResult, ErrorBody, KeyOutcome as KeyResult, KeyedTradeBody, LeaderView as Leader, OrderView as Order,
        RejectionView as Rejection, StockView as Stock, TradeBatchBody, TradeBody, TradeReceipt,
        admin::{
            InventoryStock, ListingAction as StockAction, ListingBody as StockChangeBody,
            ListingReceipt as StockChange, ListingResult as StockBatchResult,
        },
        baskets::{
            BasketBody, BasketChangeBody, BasketReturn, BasketReturnBody, BasketView as Basket, ConfirmBody, LineBody,
            PositionView as Position, PricedLineView as PricedLine, ReturnBody,
        },
        events::EventView as Event,
    },
    error::LineError,
};
pub use bazaar_shop::{
    AccountId, Cents, IdempotencyKey, KeyScope, Quantity, Reference, Sellers, Side, StockName, Timestamp,
    basket::BasketState,
    feed::{EventType, UnitChange},
    operation::{ReturnedLine, Since},
    values::{InvalidValue, OtherName, Total},
};
use serde::{Deserialize, Serialize};

/// A token's permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Token {
    /// `None` if the request needed no token.
    pub name: Option<String>,
    /// Such as `read` and `trade`. If the cluster has no tokens, every scope is listed.
    pub scopes: Vec<String>,
    /// The only account that the token sees and trades as.
    pub account: Option<AccountId>,
}

/// A filter for listing orders. The default selects all, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct OrderFilter {
    pub name: Option<StockName>,
    pub account: Option<AccountId>,
    /// Only orders with a higher number.
    pub after: Option<u64>,
    /// Only orders with a lower number.
    pub before: Option<u64>,
    pub newest_first: bool,
}

/// A filter for listing open holds. The default selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct BasketFilter {
    pub account: Option<AccountId>,
    /// The name of the token that created the hold. Requires the `admin` scope.
    pub made_by: Option<KeyScope>,
    /// Only baskets with a higher id.
    pub after: Option<u64>,
}

/// A filter for listing events. The default selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct EventFilter {
    pub name: Option<StockName>,
    pub account: Option<AccountId>,
    /// Only events with a higher number.
    pub after: Option<u64>,
    /// Starts at the first event at or after this time.
    pub since: Option<Timestamp>,
}
