//! The JSON bodies with which operators read and change stocks, and move the leadership.

use bazaar_shop::{
    Listing, ListingChange, Reference, Stock,
    operation::{QuantityChange, Sellers, Since, Update},
    values::{Cents, IdempotencyKey, RequestedPrice, StockName},
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{ReplicaId, api::StockView};

/// A stock that may have been removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InventoryStock {
    pub name: StockName,
    pub price: Cents,
    pub quantity: u64,
    pub trade_volume: u64,
    #[schema(minimum = 1)]
    pub version: u64,
    pub on_hand: u64,
    pub open: bool,
    /// Whether the stock was removed. Its record stays for audits.
    pub removed: bool,
    pub held: u64,
    pub sellers: Sellers,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_quantity: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_per_account: Option<u64>,
}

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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Inventory {
    /// The stocks are as of this log index.
    pub log_index: u64,
    /// The number of events up to that index.
    pub events: u64,
    pub stocks: Vec<InventoryStock>,
}

/// A change of a stock.
#[derive(Debug, Serialize, ToSchema)]
#[serde(tag = "action", rename_all = "lowercase")]
#[schema(as = StockChangeBody)]
pub enum ListingRequest {
    List {
        key: Option<IdempotencyKey>,
        reference: Option<Reference>,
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
        reference: Option<Reference>,
        name: StockName,
        #[schema(value_type = RequestedPrice)]
        price: Cents,
    },
    Restock {
        key: Option<IdempotencyKey>,
        reference: Option<Reference>,
        name: StockName,
        #[schema(minimum = 1, maximum = 1_000_000_000_000_000_u64)]
        quantity: u64,
    },
    Remove {
        key: Option<IdempotencyKey>,
        reference: Option<Reference>,
        name: StockName,
    },
    /// Subtracts from the units on hand, even below those that are held.
    Lower {
        key: Option<IdempotencyKey>,
        reference: Option<Reference>,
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
        reference: Option<Reference>,
        name: StockName,
        #[schema(value_type = Option<RequestedPrice>)]
        price: Option<Cents>,
        /// The units that exist and are not sold: with held ones, but without sold ones that wait for shipping.
        /// It can be less than is held.
        #[schema(maximum = 1_000_000_000_000_000_u64)]
        on_hand: Option<u64>,
        /// With `on_hand`: the stock as it was when it was counted.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(nullable = false)]
        since: Option<Since>,
        /// False closes the stock.
        open: Option<bool>,
        /// In place of `on_hand`: what can be bought now, without held units.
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

impl From<&Listing> for ListingRequest {
    /// Builds the JSON body with which a client asks for this change of a stock.
    fn from(listing: &Listing) -> Self {
        let Listing { key, name, change, reference } = listing.clone();
        let key = Some(key);
        match change {
            ListingChange::List { price, quantity, max_quantity, sellers, max_per_account } => Self::List {
                key,
                reference,
                name,
                price,
                quantity,
                max_quantity,
                sellers: Some(sellers),
                max_per_account,
            },
            ListingChange::Reprice { price } => Self::Reprice { key, reference, name, price },
            ListingChange::Restock { quantity } => Self::Restock { key, reference, name, quantity },
            ListingChange::Remove => Self::Remove { key, reference, name },
            ListingChange::Update(Update {
                price,
                quantity,
                max_quantity,
                sellers,
                max_per_account,
                open,
                version,
            }) => {
                // Lowering a stock is an action of its own in JSON. Every other update is the action `set`.
                let (quantity, on_hand, since) = match quantity {
                    Some(QuantityChange::Lower(quantity)) => {
                        return Self::Lower { key, reference, name, quantity, version };
                    }
                    Some(QuantityChange::Available(quantity)) => (Some(quantity), None, None),
                    Some(QuantityChange::Count { on_hand, since }) => (None, Some(on_hand), since),
                    None => (None, None, None),
                };
                Self::Set {
                    key,
                    reference,
                    name,
                    price,
                    on_hand,
                    since,
                    open,
                    quantity,
                    max_quantity,
                    sellers,
                    max_per_account,
                    version,
                }
            }
        }
    }
}

/// An applied change of a stock.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = StockChange)]
pub struct ListingReceipt {
    pub name: StockName,
    /// The stock's version after the change.
    #[schema(minimum = 1)]
    pub stock_version: u64,
    /// How many more units are held than exist. Whoever confirms first gets those that do.
    pub shortfall: u64,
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
