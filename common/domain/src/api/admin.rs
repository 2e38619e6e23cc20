//! The JSON bodies with which operators read and change stocks, and move the leadership.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{
    api::StockView,
    operation::Sellers,
    values::{Cents, IdempotencyKey, ReplicaId, RequestedPrice, StockName},
};

/// A stock in a replica's `GET /admin/inventory`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InventoryStock {
    pub name: StockName,
    pub price: Cents,
    pub quantity: u64,
    pub trade_volume: u64,
    #[schema(minimum = 1)]
    pub version: u64,
    /// The listed quantity, including later restocks, without what was left when the stock was removed.
    pub listed: i64,
    /// Whether the stock was removed. Its record stays for audits.
    pub removed: bool,
    #[serde(default)]
    pub held: u64,
    #[serde(default)]
    pub sellers: Sellers,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_quantity: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_per_account: Option<u64>,
}

impl InventoryStock {
    /// The stock as `GET /stocks` shows it.
    pub fn view(&self) -> StockView {
        StockView {
            name: self.name,
            price: self.price,
            quantity: self.quantity,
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Inventory {
    /// The stocks are as of this log index.
    pub log_index: u64,
    pub stocks: Vec<InventoryStock>,
}

/// A change of a stock.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "action", rename_all = "lowercase")]
pub enum ListingRequest {
    List {
        key: Option<IdempotencyKey>,
        name: StockName,
        #[schema(value_type = RequestedPrice)]
        price: Cents,
        #[schema(maximum = 1_000_000_000_000_000_u64)]
        quantity: u64,
        #[schema(minimum = 1, maximum = 1_000_000_000_000_000_u64)]
        max_quantity: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        sellers: Option<Sellers>,
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(minimum = 1, maximum = 1_000_000_000_000_000_u64)]
        max_per_account: Option<u64>,
    },
    Reprice {
        key: Option<IdempotencyKey>,
        name: StockName,
        #[schema(value_type = RequestedPrice)]
        price: Cents,
    },
    Restock {
        key: Option<IdempotencyKey>,
        name: StockName,
        #[schema(minimum = 1, maximum = 1_000_000_000_000_000_u64)]
        quantity: u64,
    },
    Remove {
        key: Option<IdempotencyKey>,
        name: StockName,
    },
    /// Subtracts from the quantity. Held units stay reserved.
    Lower {
        key: Option<IdempotencyKey>,
        name: StockName,
        #[schema(minimum = 1, maximum = 1_000_000_000_000_000_u64)]
        quantity: u64,
        /// The change is rejected unless the stock has this version. The header `X-Cluster-Id` names its cluster.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(format = "uint64", maximum = 18_446_744_073_709_551_615_u64, nullable = false)]
        version: Option<u64>,
    },
    /// Changes the given fields together. Null removes a maximum.
    Set {
        key: Option<IdempotencyKey>,
        name: StockName,
        #[schema(value_type = Option<RequestedPrice>)]
        price: Option<Cents>,
        /// What can be bought now, without held units.
        #[schema(maximum = 1_000_000_000_000_000_u64)]
        quantity: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<u64>, minimum = 1, maximum = 1_000_000_000_000_000_u64)]
        max_quantity: Option<Option<u64>>,
        sellers: Option<Sellers>,
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<u64>, minimum = 1, maximum = 1_000_000_000_000_000_u64)]
        max_per_account: Option<Option<u64>>,
        /// The change is rejected unless the stock has this version. The header `X-Cluster-Id` names its cluster.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(format = "uint64", maximum = 18_446_744_073_709_551_615_u64, nullable = false)]
        version: Option<u64>,
    },
}

/// An applied change of a stock.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ListingReceipt {
    pub name: StockName,
    /// The stock's version after the change.
    #[schema(minimum = 1)]
    pub stock_version: u64,
}

/// What a replica's audit has found about one invariant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Finding {
    pub invariant: String,
    /// The number of baskets, open holds, returned orders or positions.
    pub checked: u64,
    /// Some of the violations; empty only if there are none.
    pub problems: Vec<String>,
}

/// A transfer of the leadership.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    /// The id of the new leader.
    #[schema(value_type = u64)]
    pub to: ReplicaId,
}
