//! The operations in the Raft log, as clients requested them. `CONTRIBUTING.md` shows how to add one.

use std::{fmt, io::Write};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{
    values::{Cents, IdempotencyKey, Quantity, Reference, RequestedPrice, Side, StockName, Timestamp},
    version::{self, ClusterVersion},
};

/// Fits the longest fingerprinted message. Hashing one buffer is faster than hashing its parts.
const FINGERPRINTED_BYTES_MAX: usize = 128;

/// The content of one log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command {
    /// The entry raises the cluster to this version, if it is not there yet.
    pub version: ClusterVersion,
    /// When the leader received the operations.
    pub time: Option<Timestamp>,
    /// Decided in order, each on its own. Empty if the entry only raises the version.
    pub operations: Vec<Operation>,
}

impl Command {
    /// A command of the newest version, without a time.
    pub fn new(operations: Vec<impl Into<Operation>>) -> Self {
        Self { version: version::NEWEST, time: None, operations: operations.into_iter().map(Into::into).collect() }
    }
}

/// A change of the replicated state. Add new variants at the end, because their position is their code in the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Trade(Trade),
    Listing(Listing),
}

impl Operation {
    /// All operations share one key space.
    pub fn key(&self) -> &IdempotencyKey {
        match self {
            Self::Trade(trade) => &trade.key,
            Self::Listing(listing) => &listing.key,
        }
    }

    /// Tells a retry from another request with the same key. It is stored, so it must never change for a given request.
    pub fn fingerprint(&self) -> u64 {
        match self {
            Self::Trade(trade) => trade.fingerprint(),
            Self::Listing(listing) => listing.fingerprint(),
        }
    }

    /// The cluster version from which every replica can apply this operation. Until then, it fails with `upgrading`.
    pub fn min_version(&self) -> ClusterVersion {
        // No wildcards: whoever adds a variant must choose its version.
        match self {
            Self::Trade(_) => 4,
            Self::Listing(listing) => match listing.change {
                ListingChange::List { .. } | ListingChange::Remove => 4,
                ListingChange::Reprice { .. } | ListingChange::Restock { .. } => 4,
            },
        }
    }

    /// Whether only administrators may request it. With TLS, the leader takes such operations only from the catalog, and
    /// all others only from frontends.
    pub fn is_administrative(&self) -> bool {
        match self {
            Self::Trade(_) => false,
            Self::Listing(_) => true,
        }
    }

    /// Whether it names a version or a number that can mean something else after a restore (ADR 0016).
    pub fn is_bound_to_cluster(&self) -> bool {
        match self {
            Self::Trade(trade) => trade.stock_version.is_some(),
            Self::Listing(_) => false,
        }
    }

    /// What `bazaar log` calls an entry of such operations.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Trade(_) => "trades",
            Self::Listing(_) => "listings",
        }
    }
}

/// As in `bazaar log`: `buy 3 GameStart`.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Trade(Trade { side, quantity, name, .. }) => write!(f, "{side} {quantity} {name}"),
            Self::Listing(Listing { name, change, .. }) => match change {
                ListingChange::List { price, quantity, max_quantity } => {
                    let max = max_quantity.map(|max| format!(", at most {max}")).unwrap_or_default();
                    write!(f, "list {name}: {quantity} at {price}{max}")
                }
                ListingChange::Reprice { price } => write!(f, "reprice {name} to {price}"),
                ListingChange::Restock { quantity } => write!(f, "restock {name} by {quantity}"),
                ListingChange::Remove => write!(f, "remove {name}"),
            },
        }
    }
}

impl From<Trade> for Operation {
    fn from(trade: Trade) -> Self {
        Self::Trade(trade)
    }
}

impl From<Listing> for Operation {
    fn from(listing: Listing) -> Self {
        Self::Listing(listing)
    }
}

/// A trade with its idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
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
    #[schema(value_type = Option<RequestedPrice>)]
    pub limit_price: Option<Cents>,
    /// The trade is rejected unless the stock has this version. The header `X-Cluster-Id` names its cluster.
    #[schema(format = "uint64", maximum = 18_446_744_073_709_551_615_u64)]
    pub stock_version: Option<u64>,
    /// The client's own text for the order.
    pub reference: Option<Reference>,
}

impl Trade {
    /// A trade at any price.
    pub fn new(key: IdempotencyKey, name: StockName, side: Side, quantity: Quantity) -> Self {
        Self { key, name, side, quantity, limit_price: None, stock_version: None, reference: None }
    }

    /// Tells a retry from another trade with the same key: the first eight bytes of a BLAKE3 hash of the request.
    pub fn fingerprint(&self) -> u64 {
        let (name, side, quantity) = (self.name.as_bytes(), self.side.as_str().as_bytes(), self.quantity.get());
        let options = (self.limit_price, self.stock_version, self.reference.as_ref());
        if options == (None, None, None) {
            return fingerprint(0, &[name, side, &quantity.to_be_bytes()]);
        }
        let options = blake3::hash(&postcard::to_stdvec(&options).expect("options can be serialized"));
        fingerprint(0, &[name, side, &quantity.to_be_bytes(), options.as_bytes()])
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

/// `kind` differs between operations. With eight bytes for the length of each, the parts must fit
/// [`FINGERPRINTED_BYTES_MAX`]; hash longer ones first.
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
