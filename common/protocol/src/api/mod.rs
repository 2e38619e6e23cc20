//! The JSON bodies of the HTTP interfaces, which the servers and the CLI share.
//!
//! The shop's own types are stored on disk, so their layout is hard to change, and they hold things that not every
//! client may see. The API therefore has its own types. A type whose name ends in `Body` is usually a request, and
//! converts to an operation. One that ends in `View` is a response, and is built from a record.
//!
//! For example, `POST /orders` is parsed as a [`TradeBody`], which [`TradeBody::with_key`] turns into a [`Trade`]. The
//! resulting [`Order`] goes back as an [`OrderView`] inside [`Data`]. A failure goes back as an [`ErrorBody`].
//!
//! This file has stocks, trades and orders; start with [`TradeBody`]. The submodules have one topic each.
//!
//! The doc comments on types that derive `ToSchema` or `IntoParams` appear in the OpenAPI descriptions, so write them
//! for users of the API.

pub mod admin;
pub mod baskets;
#[cfg(feature = "internal")]
mod cluster;
pub mod cluster_number;
pub mod events;
#[cfg(feature = "internal")]
pub mod frontends;
pub mod headers;
#[cfg(feature = "internal")]
pub mod leases;
#[cfg(feature = "internal")]
pub mod listings;
#[cfg(feature = "internal")]
pub mod restore;
#[cfg(feature = "internal")]
pub mod schemas;
#[cfg(feature = "internal")]
pub mod stock_list;

use std::collections::BTreeMap;

#[cfg(feature = "internal")]
use bazaar_shop::values::RequestedPrice;
use serde::{Deserialize, Serialize};

#[cfg(feature = "internal")]
pub use self::cluster::*;
use bazaar_shop::{
    inventory::Stock,
    operation::{Sellers, Trade},
    order::{Decision, Order, Outcome},
    values::{AccountId, Cents, IdempotencyKey, KeyScope, Quantity, Reference, Side, StockName, Timestamp},
};

#[cfg(feature = "internal")]
use crate::query::ReadOrder;
use crate::{
    Attempt, ClusterId, ErrorKind, ReplicaId,
    error::{ApiError, LineError},
};

/// The response to a successful request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
pub struct Data<T> {
    pub data: T,
}

/// The response to a failed request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = ErrorResponse))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct ErrorBody {
    pub error: ApiError,
}

/// A stock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = Stock))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct StockView {
    pub name: StockName,
    /// The price per unit.
    pub price: Cents,
    /// The quantity available to buy: `on_hand` minus `held`, and never below 0.
    #[cfg_attr(feature = "internal", schema(maximum = 1_000_000_000_000_000_u64, example = 100))]
    pub quantity: u64,
    /// The units that exist and are not sold. Held units count; sold ones do not, even before they are shipped.
    #[cfg_attr(feature = "internal", schema(maximum = 1_000_000_000_000_000_u64, example = 100))]
    pub on_hand: u64,
    /// A closed stock accepts no buys, sells or new holds.
    pub open: bool,
    /// The total quantity bought and sold. It saturates at its maximum; trading continues.
    #[cfg_attr(feature = "internal", schema(maximum = 1_000_000_000_000_000_u64, example = 0))]
    pub trade_volume: u64,
    /// Increases by one with each order, each listing change, and each line of a hold that starts or ends.
    #[cfg_attr(feature = "internal", schema(minimum = 1, example = 1))]
    pub version: u64,
    /// The quantity that open holds have reserved. After a count, it can exceed `on_hand`.
    pub held: u64,
    pub sellers: Sellers,
    /// Sells and stock changes cannot raise `on_hand` above this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_quantity: Option<u64>,
    /// The most that one account may own and hold together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_per_account: Option<u64>,
}

#[doc(hidden)]
impl From<&Stock> for StockView {
    fn from(stock: &Stock) -> Self {
        admin::InventoryStock::from(stock).view()
    }
}

/// Stocks sorted by name.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = StockPage))]
pub struct StockList {
    pub data: Vec<StockView>,
    /// Only in a page: the `after` of the next page, or null if this is the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "internal", schema(value_type = Option<StockName>))]
    pub next_after: Option<Option<StockName>>,
}

/// The current leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = Leader))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct LeaderView {
    /// The id of the leader.
    #[cfg_attr(feature = "internal", schema(value_type = u64, minimum = 1))]
    pub leader: ReplicaId,
    /// The address of its service listener, as `host:port`.
    pub address: String,
    /// The current Raft term.
    pub term: u64,
    /// Whether the leader accepts trades.
    pub ready: bool,
    /// The age of the newest message that a quorum has acknowledged, in milliseconds.
    #[cfg_attr(feature = "internal", schema(required))]
    pub quorum_ack_age_ms: Option<u64>,
    /// The cluster id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "internal", schema(value_type = Option<String>))]
    pub cluster_id: Option<ClusterId>,
}

/// The query of a lookup.
#[cfg(feature = "internal")]
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct LookupQuery {
    /// `stale` accepts a possibly stale value, marked by the `X-Consistency` header, if no current one is available.
    #[param(inline)]
    pub consistency: Option<Consistency>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    Stale,
}

/// A trade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct TradeBody {
    pub name: StockName,
    #[serde(rename = "type")]
    pub side: Side,
    pub quantity: Quantity,
    /// A buy at a higher price, or a sell at a lower one, is rejected.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(feature = "internal", schema(value_type = Option<RequestedPrice>, nullable = false))]
    pub limit_price: Option<Cents>,
    /// The price per unit, overriding the stock's price. Needs a token with the `manage` scope.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(feature = "internal", schema(value_type = Option<RequestedPrice>, nullable = false))]
    pub price: Option<Cents>,
    /// Free-form text for the order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<Reference>,
    /// The account that buys or sells.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountId>,
}

impl TradeBody {
    /// Creates a trade without a price limit, an account or a reference.
    pub fn new(name: StockName, side: Side, quantity: Quantity) -> Self {
        Self { name, side, quantity, limit_price: None, price: None, reference: None, account: None }
    }

    /// Converts this body to a log operation. If `stock_version` is given, the trade is rejected unless the stock has
    /// that version.
    #[doc(hidden)]
    pub fn with_key(self, key: IdempotencyKey, stock_version: Option<u64>) -> Trade {
        let Self { name, side, quantity, limit_price, price, reference, account } = self;
        Trade {
            key,
            name,
            side,
            quantity,
            limit_price,
            price,
            stock_version,
            reference,
            account,
            is_account_implied: false,
            legacy_side: None,
        }
    }
}

/// A trade with its idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct KeyedTradeBody {
    /// Ensures that the trade happens at most once, even if the client retries.
    pub key: IdempotencyKey,
    pub name: StockName,
    #[serde(rename = "type")]
    pub side: Side,
    pub quantity: Quantity,
    /// A buy at a higher price, or a sell at a lower one, is rejected.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(feature = "internal", schema(value_type = Option<RequestedPrice>, nullable = false))]
    pub limit_price: Option<Cents>,
    /// The price per unit, overriding the stock's price. Needs a token with the `manage` scope.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(feature = "internal", schema(value_type = Option<RequestedPrice>, nullable = false))]
    pub price: Option<Cents>,
    /// The trade is rejected unless the stock has this version. The `X-Cluster-Id` header identifies its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(
        feature = "internal",
        schema(format = "uint64", maximum = 18_446_744_073_709_551_615_u64, nullable = false)
    )]
    pub stock_version: Option<u64>,
    /// Free-form text for the order.
    pub reference: Option<Reference>,
    /// The account that buys or sells.
    pub account: Option<AccountId>,
}

impl KeyedTradeBody {
    /// Attaches an idempotency key to a trade.
    pub fn new(key: IdempotencyKey, trade: TradeBody) -> Self {
        let TradeBody { name, side, quantity, limit_price, price, reference, account } = trade;
        Self { key, name, side, quantity, limit_price, price, stock_version: None, reference, account }
    }
}

#[doc(hidden)]
impl From<KeyedTradeBody> for Trade {
    fn from(body: KeyedTradeBody) -> Self {
        let KeyedTradeBody { key, name, side, quantity, limit_price, price, stock_version, reference, account } = body;
        TradeBody { name, side, quantity, limit_price, price, reference, account }.with_key(key, stock_version)
    }
}

/// Deserializes an optional field that may be omitted but must not be null. JavaScript writes `NaN` as null, so a
/// client bug would otherwise silently remove a limit.
pub fn not_null<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    let value = Option::deserialize(deserializer)?;
    value
        .map(Some)
        .ok_or_else(|| serde::de::Error::custom("null is not allowed here; send a value, or leave the field out"))
}

/// A batch of trades.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct TradeBatchBody {
    #[cfg_attr(feature = "internal", schema(min_items = 1, max_items = 8192))]
    pub orders: Vec<KeyedTradeBody>,
}

impl TradeBatchBody {
    /// A batch of 1 to 8,192 trades.
    pub fn new(orders: Vec<KeyedTradeBody>) -> Self {
        Self { orders }
    }
}

/// An accepted trade in a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct TradeReceipt {
    /// The order number.
    #[cfg_attr(feature = "internal", schema(minimum = 1, example = 7))]
    pub transaction_number: u64,
    /// The stock's version after the trade.
    #[cfg_attr(feature = "internal", schema(minimum = 1, example = 12))]
    pub stock_version: u64,
}

/// The result of one trade in a batch. It has either `transaction_number` or `error`, never both.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(untagged)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub enum BatchResult {
    Accepted(TradeReceipt),
    /// A rejected trade, or one with an unknown outcome.
    Failed(ErrorBody),
}

impl From<Result<TradeReceipt, ApiError>> for BatchResult {
    fn from(result: Result<TradeReceipt, ApiError>) -> Self {
        match result {
            Ok(receipt) => Self::Accepted(receipt),
            Err(error) => Self::Failed(ErrorBody { error }),
        }
    }
}

/// Converts the leader's decision about a trade to the result for the client.
pub fn trade_result(decision: &Decision) -> Result<TradeReceipt, ApiError> {
    match decision.outcome() {
        // An earlier attempt may still take effect.
        None if *decision == Decision::NoSpace => Err(ApiError::no_space().undecided(Attempt::MaybeRetry)),
        Some(Outcome::Accepted { number, stock_version }) => {
            Ok(TradeReceipt { transaction_number: number, stock_version })
        }
        Some(Outcome::Rejected(rejection)) => Err(rejection.into()),
        // The key belongs to another operation.
        _ => Err(ApiError::key_reused()),
    }
}

/// An order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = Order))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct OrderView {
    /// Equal to `number`; only in the response to a trade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "internal", schema(minimum = 1, example = 7))]
    pub transaction_number: Option<u64>,
    #[cfg_attr(feature = "internal", schema(minimum = 1, example = 7))]
    pub number: u64,
    pub name: StockName,
    #[serde(rename = "type")]
    pub side: Side,
    pub quantity: Quantity,
    /// The price per unit at the time of the trade.
    pub price: Cents,
    /// The stock's version after this order.
    #[cfg_attr(feature = "internal", schema(minimum = 1, example = 12))]
    pub stock_version: u64,
    /// When the leader received the trade.
    pub time: Timestamp,
    /// The reference that the client sent with the trade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<Reference>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountId>,
    /// The id of the basket that this order belongs to. All its orders share one key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub basket: Option<u64>,
    /// The number of the buy that this sell returns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returns: Option<u64>,
    /// For a return: whether its units were restocked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restock: Option<bool>,
    /// For a buy: how much of it has been returned so far. Omitted in events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returned: Option<u64>,
    /// The idempotency key, or a placeholder if the trade was sent with another token.
    pub key: IdempotencyKey,
}

#[doc(hidden)]
impl OrderView {
    /// Builds the JSON form of an order for a client whose token is called `scope`. If another token created the order,
    /// its key is replaced by a placeholder.
    #[cfg(feature = "internal")]
    pub fn seen_by(order: &ReadOrder, scope: Option<&KeyScope>) -> Self {
        Self { returned: (order.side == Side::Buy).then_some(order.returned), ..Self::in_event(order, scope) }
    }

    /// Builds the JSON form of an order for the feed. Unlike [`Self::seen_by`], it omits the returned quantity, because
    /// events are immutable.
    pub fn in_event(order: &Order, scope: Option<&KeyScope>) -> Self {
        Self {
            transaction_number: None,
            number: order.number,
            name: order.name,
            side: order.side,
            quantity: order.quantity,
            price: order.price,
            stock_version: order.stock_version,
            time: order.time,
            reference: order.reference.clone(),
            account: order.account.clone(),
            basket: order.basket,
            returns: order.returns,
            restock: order.returns.map(|_| order.restock),
            returned: None,
            key: order.key.seen_by(scope, order.number),
        }
    }
}

/// A page of orders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
pub struct OrderPage {
    /// The orders, sorted by number.
    #[cfg_attr(feature = "internal", schema(max_items = 1000))]
    pub data: Vec<OrderView>,
    /// The value of `after` for the next page, or null on the last page.
    #[cfg_attr(feature = "internal", schema(required, minimum = 1))]
    pub next_after: Option<u64>,
    /// With `order=desc`: the value of `before` for the next page, or null on the last page.
    #[cfg_attr(feature = "internal", schema(minimum = 1))]
    pub next_before: Option<u64>,
}

/// The outcome stored for an idempotency key, as in `GET /orders/by-key/{key}`. In JSON, `type` identifies the variant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "type")]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub enum KeyOutcome {
    /// The current state of the basket that the request created, confirmed or cancelled.
    #[serde(rename = "basket")]
    Basket { basket: baskets::BasketView },
    #[serde(rename = "basket_return")]
    Returned(baskets::BasketReturn),
    #[serde(rename = "rejection")]
    Rejected { rejection: RejectionView },
    /// A listing change, with the stock's version after it.
    #[serde(rename = "stock_change")]
    Listed { stock_version: u64 },
    /// An order has its own `type`: `buy` or `sell`.
    #[serde(untagged)]
    Order(OrderView),
}

// Written by hand, because serde's derived code for a tagged enum would lose the exact digits of a basket's total.
impl<'de> Deserialize<'de> for KeyOutcome {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = bazaar_shop::values::json_text(deserializer)?;
        Self::from_json(&text).map_err(serde::de::Error::custom)
    }
}

impl KeyOutcome {
    /// Reads only the fields of the variant that `type` selects, because a newer server may add any others.
    fn from_json(text: &str) -> serde_json::Result<Self> {
        use serde::de::Error;
        use serde_json::{from_str, value::RawValue};

        let fields: BTreeMap<String, &RawValue> = from_str(text)?;
        let field = |name: &'static str| {
            fields.get(name).map(|value| value.get()).ok_or_else(|| serde_json::Error::missing_field(name))
        };
        Ok(match from_str::<String>(field("type")?)?.as_str() {
            "buy" | "sell" => Self::Order(from_str(text)?),
            "basket" => Self::Basket { basket: from_str(field("basket")?)? },
            "basket_return" => Self::Returned(from_str(text)?),
            "rejection" => Self::Rejected { rejection: from_str(field("rejection")?)? },
            "stock_change" => Self::Listed { stock_version: from_str(field("stock_version")?)? },
            other => return Err(Error::custom(format!("unknown result type '{other}'; upgrade this client"))),
        })
    }
}

/// The reason why a trade was rejected. A retry with the same key gets the same rejection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = Rejection))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct RejectionView {
    /// The error kind.
    pub kind: ErrorKind,
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub available: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub price: Option<Cents>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lines: Vec<LineError>,
}

impl<E: Into<ApiError>> From<E> for RejectionView {
    fn from(rejection: E) -> Self {
        let ApiError { kind, message, available, price, lines, .. } = rejection.into();
        Self { kind, message, available, price, lines }
    }
}
