//! The commands in the Raft log: trades and listing changes as clients requested them.

use std::io::Write;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::ToSchema;

use crate::values::{Cents, IdempotencyKey, Quantity, Reference, Side, SideRecord, StockName};

/// Fits the longest fingerprinted message. Hashing one buffer is faster than hashing its parts.
const FINGERPRINTED_BYTES_MAX: usize = 128;

/// A trade with its idempotency key.
// The derived functions are for JSON. Records have another layout, see below.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, remote = "Self")]
// Generated clients use this name.
#[schema(as = KeyedTradeBody)]
pub struct Trade {
    /// Ensures that the trade happens at most once, even if the client sends it again.
    pub key: IdempotencyKey,
    pub name: StockName,
    #[serde(rename = "type")]
    pub side: Side,
    pub quantity: Quantity,
    /// A buy at a higher price, or a sell at a lower one, is rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_price: Option<Cents>,
    /// The trade is rejected unless the stock has this version. The header `X-Cluster-Id` names its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1)]
    pub stock_version: Option<u64>,
    /// The client's own text for the order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<Reference>,
}

/// What a client can add to a trade. Replicas of the first versions cannot read it.
type Terms = (Option<Cents>, Option<u64>, Option<Reference>);

impl Serialize for Trade {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return Self::serialize(self, serializer);
        }
        (&self.key, self.name, SideRecord::new(self.side, self.terms()), self.quantity).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Trade {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return Self::deserialize(deserializer);
        }
        let (key, name, side, quantity) = <(_, _, SideRecord<Terms>, _)>::deserialize(deserializer)?;
        let (side, terms) = side.split();
        let (limit_price, stock_version, reference) = terms.unwrap_or_default();
        Ok(Self { key, name, side, quantity, limit_price, stock_version, reference })
    }
}

impl Trade {
    /// A trade at any price.
    pub fn new(key: IdempotencyKey, name: StockName, side: Side, quantity: Quantity) -> Self {
        Self { key, name, side, quantity, limit_price: None, stock_version: None, reference: None }
    }

    /// Whether the trade is more than a name, a side and a quantity.
    pub fn has_terms(&self) -> bool {
        self.limit_price.is_some() || self.stock_version.is_some() || self.reference.is_some()
    }

    fn terms(&self) -> Option<Terms> {
        self.has_terms().then(|| (self.limit_price, self.stock_version, self.reference.clone()))
    }

    /// Tells a retry from another trade with the same key: the first eight bytes of a BLAKE3 hash of the request.
    pub fn fingerprint(&self) -> u64 {
        let (name, side, quantity) = (self.name.as_bytes(), self.side.as_str().as_bytes(), self.quantity.get());
        let Some(terms) = self.terms() else { return fingerprint(0, &[name, side, &quantity.to_be_bytes()]) };
        let terms = blake3::hash(&postcard::to_stdvec(&terms).expect("terms can be serialized"));
        fingerprint(0, &[name, side, &quantity.to_be_bytes(), terms.as_bytes()])
    }
}

/// A request to list, reprice, restock or remove a stock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// Ensures that the change happens at most once. Listings and trades share one key space.
    pub key: IdempotencyKey,
    pub name: StockName,
    pub change: ListingChange,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListingChange {
    List {
        price: Cents,
        quantity: u64,
        /// Sells that exceed it are rejected.
        max_quantity: Option<u64>,
    },
    Reprice {
        price: Cents,
    },
    /// Adds to the quantity.
    Restock {
        quantity: u64,
    },
    /// Takes the remaining quantity off the market. The stock is not found until it is listed again.
    Remove,
}

impl Listing {
    /// Like [`Trade::fingerprint`], with a different prefix.
    pub fn fingerprint(&self) -> u64 {
        let change = postcard::to_stdvec(&self.change).expect("a listing change can be serialized");
        fingerprint(1, &[self.name.as_str().as_bytes(), &change])
    }

    /// The command that makes this change.
    pub fn command_line(&self) -> String {
        let name = self.name;
        match self.change {
            ListingChange::List { price, quantity, max_quantity } => {
                let max = max_quantity.map(|max| format!(" --max-quantity {max}")).unwrap_or_default();
                format!("bazaar stocks add {name} --price {price} --quantity {quantity}{max}")
            }
            ListingChange::Reprice { price } => format!("bazaar stocks reprice {name} {price}"),
            ListingChange::Restock { quantity } => format!("bazaar stocks restock {name} {quantity}"),
            ListingChange::Remove => format!("bazaar stocks remove {name}"),
        }
    }
}

fn fingerprint(kind: u8, parts: &[&[u8]]) -> u64 {
    let mut message = [0; FINGERPRINTED_BYTES_MAX];
    let mut rest = &mut message[..];
    let mut put = |bytes: &[u8]| rest.write_all(bytes).expect("the longest message fits");
    put(&[kind]);
    for part in parts {
        put(&(part.len() as u64).to_be_bytes());
        put(part);
    }
    let length = FINGERPRINTED_BYTES_MAX - rest.len();
    u64::from_be_bytes(blake3::hash(&message[..length]).as_bytes()[..8].try_into().expect("a hash has 32 bytes"))
}

/// The content of one log entry. Its items are decided in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    Trades(Vec<Trade>),
    Listings(Vec<Listing>),
}

impl Command {
    /// The idempotency keys of all items.
    pub fn keys_mut(&mut self) -> impl Iterator<Item = &mut IdempotencyKey> {
        let (trades, listings): (&mut [Trade], &mut [Listing]) = match self {
            Self::Trades(trades) => (trades, &mut []),
            Self::Listings(listings) => (&mut [], listings),
        };
        trades.iter_mut().map(|trade| &mut trade.key).chain(listings.iter_mut().map(|listing| &mut listing.key))
    }

    /// Whether replicas of the first versions can read the command.
    pub fn is_plain(&self) -> bool {
        match self {
            Self::Trades(trades) => !trades.iter().any(Trade::has_terms),
            Self::Listings(listings) => !listings.iter().any(|listing| listing.change == ListingChange::Remove),
        }
    }
}
