//! JSON bodies of the admin API: stock reads, stock changes and leadership transfer.

use bazaar_shop::{
    Reference, Stock,
    operation::{Sellers, Since},
    values::{Cents, IdempotencyKey, StockName},
};
use serde::{Deserialize, Serialize};

use super::{StockView, not_null};
use crate::ReplicaId;

/// A stock that may have been removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct InventoryStock {
    pub name: StockName,
    pub price: Cents,
    pub quantity: u64,
    pub trade_volume: u64,
    #[cfg_attr(feature = "internal", schema(minimum = 1))]
    pub version: u64,
    pub on_hand: u64,
    pub open: bool,
    /// Whether the stock was removed. Its record is kept for audits.
    pub removed: bool,
    pub held: u64,
    pub sellers: Sellers,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_quantity: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_per_account: Option<u64>,
}

#[doc(hidden)]
impl From<&Stock> for InventoryStock {
    fn from(stock: &Stock) -> Self {
        let Stock { name, price, on_hand, trade_volume, version, held, sellers, max_quantity, max_per_account, .. } =
            *stock;
        Self {
            name,
            price,
            quantity: stock.quantity(),
            trade_volume,
            version,
            on_hand,
            open: stock.is_open,
            removed: stock.is_removed,
            held,
            sellers,
            max_quantity,
            max_per_account,
        }
    }
}

impl InventoryStock {
    /// The stock as `GET /stocks` shows it.
    pub fn view(&self) -> StockView {
        StockView {
            name: self.name,
            price: self.price,
            quantity: self.quantity,
            on_hand: self.on_hand,
            open: self.open,
            trade_volume: self.trade_volume,
            version: self.version,
            held: self.held,
            sellers: self.sellers,
            max_quantity: self.max_quantity,
            max_per_account: self.max_per_account,
        }
    }
}

/// A replica's `GET /admin/inventory`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
pub struct Inventory {
    /// The stocks are as of this log index.
    pub log_index: u64,
    /// The number of events up to that index.
    pub events: u64,
    pub stocks: Vec<InventoryStock>,
}

/// The action of a stock change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub enum ListingAction {
    /// Puts a new or removed stock on the market. Requires `price` and `quantity`, and accepts the rules.
    List,
    /// Requires `price`.
    Reprice,
    /// Adds `quantity` to the units on hand.
    Restock,
    /// Takes the stock off the market.
    Remove,
    /// Subtracts `quantity` from the units on hand, even below the held quantity. Accepts `version`.
    Lower,
    /// Updates all given fields atomically.
    Set,
}

/// A stock change. It has the fields of all actions, so that an error can say which ones the chosen action needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct ListingBody {
    /// For clients that cannot set the `Idempotency-Key` header.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<IdempotencyKey>,
    pub name: StockName,
    pub action: ListingAction,
    pub price: Option<Cents>,
    /// For `Set`: the available quantity, excluding held units.
    pub quantity: Option<u64>,
    /// A rule. `Some(None)` removes it.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maximum")]
    pub max_quantity: Option<Option<u64>>,
    /// A rule.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    pub sellers: Option<Sellers>,
    /// A rule. `Some(None)` removes it.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maximum")]
    pub max_per_account: Option<Option<u64>>,
    /// The change is rejected unless the stock has this version.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    pub version: Option<u64>,
    /// The result of a count: the units that exist and are not sold, including held ones.
    pub on_hand: Option<u64>,
    /// With `on_hand`: the stock as it was when it was counted.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "not_null")]
    pub since: Option<Since>,
    /// False closes the stock.
    pub open: Option<bool>,
    /// Free-form text for the event.
    pub reference: Option<Reference>,
}

/// The JSON form of a maximum: a number, or `"none"` to remove it, as in the CLI and in imported files.
///
/// Null is an error, because clients send it by accident: generated ones for an omitted field, and JavaScript for `NaN`.
mod maximum {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};
    use serde_json::Value;

    const NONE: &str = "none";

    pub(super) fn serialize<S: Serializer>(field: &Option<Option<u64>>, serializer: S) -> Result<S::Ok, S::Error> {
        match field {
            Some(None) => NONE.serialize(serializer),
            number => number.serialize(serializer),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<u64>>, D::Error> {
        let value = Value::deserialize(deserializer)?;
        if value.is_u64() || value == NONE {
            return Ok(Some(value.as_u64()));
        }
        Err(Error::custom("invalid maximum; send a whole number, or \"none\" for no maximum, or leave the field out"))
    }
}

impl ListingBody {
    /// Starts a change. Then set the fields that the action needs.
    pub fn new(name: StockName, action: ListingAction) -> Self {
        Self {
            key: None,
            name,
            action,
            price: None,
            quantity: None,
            max_quantity: None,
            sellers: None,
            max_per_account: None,
            version: None,
            on_hand: None,
            since: None,
            open: None,
            reference: None,
        }
    }
}

/// An applied stock change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = StockChange))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct ListingReceipt {
    pub name: StockName,
    /// The stock's version after the change.
    #[cfg_attr(feature = "internal", schema(minimum = 1))]
    pub stock_version: u64,
    /// The units held in excess of those on hand. The holds confirmed first get the remaining units.
    pub shortfall: u64,
}

/// The body of `POST /admin/stocks/batch`.
#[doc(hidden)]
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListingBatchBody {
    pub changes: Vec<ListingBody>,
}

/// The result of one stock change in a batch. It has either `stock_version` or `error`, never both.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = StockBatchResult))]
#[serde(untagged)]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub enum ListingResult {
    Applied(ListingReceipt),
    /// A rejected change, or one with an unknown outcome.
    Failed(super::ErrorBody),
}

/// A replica's audit result for one invariant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
pub struct Finding {
    pub invariant: String,
    /// The number of baskets, open holds, returned orders or positions.
    pub checked: u64,
    /// Some of the violations; empty only if there are none.
    pub problems: Vec<String>,
}

/// A leadership transfer.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    /// The id of the new leader.
    #[cfg_attr(feature = "internal", schema(value_type = u64))]
    pub to: ReplicaId,
}
