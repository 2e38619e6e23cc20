//! The JSON bodies of baskets, returns and accounts.

#[cfg(feature = "internal")]
use bazaar_shop::values::RequestedPrice;
use bazaar_shop::{
    basket::{Basket, BasketState, PricedLine},
    operation::{BasketAction, Line, NewBasket, ReturnedLine},
    values::{AccountId, Cents, IdempotencyKey, KeyScope, Quantity, Reference, Side, StockName, Timestamp, Total},
};
use serde::{Deserialize, Serialize};

use super::not_null;

/// Trades that execute atomically: all or none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct BasketBody {
    /// Decided in order, so lines with the same stock add up.
    #[cfg_attr(feature = "internal", schema(min_items = 1, max_items = 2048))]
    pub lines: Vec<LineBody>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountId>,
    /// Free-form text for the basket and its orders.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<Reference>,
    /// Reserves the quantities and prices for this long, instead of buying immediately. Only for buys.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(feature = "internal", schema(minimum = 1, maximum = 604_800, nullable = false))]
    pub hold_seconds: Option<u32>,
}

impl BasketBody {
    /// A basket that trades immediately, without an account or a reference.
    pub fn new(lines: Vec<LineBody>) -> Self {
        Self { lines, ..Self::default() }
    }

    /// Converts this body to a log operation, with the request's idempotency key.
    #[doc(hidden)]
    pub fn with_key(self, key: IdempotencyKey) -> NewBasket {
        let Self { lines, account, reference, hold_seconds } = self;
        let lines = lines.into_iter().map(Line::from).collect();
        NewBasket { key, lines, account, is_account_implied: false, reference, hold_seconds }
    }
}

/// A buy or a sell in a basket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = Line))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct LineBody {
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
}

impl LineBody {
    /// A line at the stock's current price, without a limit.
    pub fn new(name: StockName, side: Side, quantity: Quantity) -> Self {
        Self { name, side, quantity, limit_price: None, price: None }
    }
}

#[doc(hidden)]
impl From<LineBody> for Line {
    fn from(LineBody { name, side, quantity, limit_price, price }: LineBody) -> Self {
        Self { name, side, quantity, limit_price, price }
    }
}

/// A basket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = Basket))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct BasketView {
    #[cfg_attr(feature = "internal", schema(minimum = 1))]
    pub id: u64,
    pub state: BasketState,
    /// Starts at 1, and grows when the lines or prices of a hold change. A new deadline keeps it.
    #[cfg_attr(feature = "internal", schema(minimum = 1))]
    pub version: u64,
    pub lines: Vec<PricedLineView>,
    /// Buys minus sells.
    pub total: Total,
    /// One order number for each line; empty unless the basket is confirmed.
    pub orders: Vec<u64>,
    /// When the basket was created.
    pub time: Timestamp,
    /// The confirmation deadline, if the basket was created as a hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<Reference>,
    /// The idempotency key that created the basket, or a placeholder if it was sent with another token.
    pub key: IdempotencyKey,
}

#[doc(hidden)]
impl BasketView {
    /// Builds the JSON form of a basket for a client whose token is called `scope`. If another token created the
    /// basket, its key is replaced by a placeholder.
    pub fn seen_by(basket: Basket, scope: Option<&KeyScope>) -> Self {
        let total = basket.total();
        let Basket { id, state, version, lines, account, reference, time, expires, first_order, key } = basket;
        let orders = first_order.map_or_else(Vec::new, |first| (first..).take(lines.len()).collect());
        let lines = lines.into_iter().map(PricedLineView::from).collect();
        Self {
            id,
            state,
            version,
            lines,
            total,
            orders,
            time,
            expires,
            account,
            reference,
            key: key.seen_by(scope, id),
        }
    }
}

/// A page of open holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
pub struct BasketPage {
    /// The baskets, sorted by id.
    pub data: Vec<BasketView>,
    /// The value of `after` for the next page, or null on the last page.
    #[cfg_attr(feature = "internal", schema(required))]
    pub next_after: Option<u64>,
}

/// A return.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct ReturnBody {
    /// Default: everything not yet returned.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(feature = "internal", schema(nullable = false))]
    pub quantity: Option<Quantity>,
    /// If false, the units are not restocked, for example because they are broken. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(feature = "internal", schema(nullable = false))]
    pub restock: Option<bool>,
}

/// A line of an accepted basket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = PricedLine))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct PricedLineView {
    pub name: StockName,
    #[serde(rename = "type")]
    pub side: Side,
    pub quantity: Quantity,
    /// The price per unit when these units were bought or first held.
    pub price: Cents,
}

#[doc(hidden)]
impl From<PricedLine> for PricedLineView {
    fn from(PricedLine { name, side, quantity, price, has_own_price: _ }: PricedLine) -> Self {
        Self { name, side, quantity, price }
    }
}

/// The confirmation of a hold.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct ConfirmBody {
    /// The version that the hold had when the payment began. The hold must be open and still have it, so at most one
    /// key succeeds. Otherwise the error is `basket_changed`, or says how the hold has ended.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(
        feature = "internal",
        schema(format = "uint64", maximum = 18_446_744_073_709_551_615_u64, nullable = false)
    )]
    pub version: Option<u64>,
}

impl ConfirmBody {
    /// Confirms a hold only if it is open and has this version.
    pub fn new(version: u64) -> Self {
        Self { version: Some(version) }
    }
}

/// A change to a hold. At least one field is required.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct BasketChangeBody {
    /// Replaces the hold's lines. Units already held keep their price, so a line becomes two if the price has changed.
    /// A price set by a manager is not kept: send it again.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(feature = "internal", schema(min_items = 1, max_items = 2048, nullable = false))]
    pub lines: Option<Vec<LineBody>>,
    /// The new deadline, relative to now.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(feature = "internal", schema(minimum = 1, maximum = 604_800, nullable = false))]
    pub hold_seconds: Option<u32>,
}

#[doc(hidden)]
impl From<BasketChangeBody> for BasketAction {
    fn from(BasketChangeBody { lines, hold_seconds }: BasketChangeBody) -> Self {
        Self::Change { lines: lines.map(|lines| lines.into_iter().map(Line::from).collect()), hold_seconds }
    }
}

/// A return of basket lines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct BasketReturnBody {
    /// Default: everything not yet returned.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(feature = "internal", schema(min_items = 1, max_items = 2048, nullable = false))]
    pub lines: Option<Vec<ReturnedLine>>,
    /// If false, the units are not restocked, for example because they are broken. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    #[cfg_attr(feature = "internal", schema(nullable = false))]
    pub restock: Option<bool>,
}

/// The result of a basket return.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct BasketReturn {
    /// The new orders, one sell for each returned line.
    pub orders: Vec<u64>,
    /// The returned units at their original prices, negated.
    pub total: Total,
}

#[doc(hidden)]
impl BasketReturn {
    /// Builds the result of a return that created `count` orders, numbered from `first`. The arguments are the fields
    /// of [`bazaar_shop::Outcome::Returned`].
    pub fn new(first: u64, count: u64, total_cents: i128) -> Self {
        Self { orders: (first..first + count).collect(), total: Total(total_cents) }
    }
}

/// An account, with a page of its positions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
pub struct AccountPage {
    pub data: AccountView,
    /// The value of `after` for the next page, or null on the last page.
    #[cfg_attr(feature = "internal", schema(required))]
    pub next_after: Option<StockName>,
}

/// An account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = Account))]
pub struct AccountView {
    pub id: AccountId,
    /// Sorted by name, omitting empty positions.
    pub positions: Vec<PositionView>,
}

/// An account's position in one stock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = Position))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct PositionView {
    pub name: StockName,
    /// Bought minus sold and returned. It can be negative if anyone may sell the stock.
    pub quantity: i64,
    /// The units reserved by the account's open holds.
    pub held: u64,
}
