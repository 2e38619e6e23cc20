//! Orders, and the outcomes stored by idempotency key.

pub mod digest;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    inventory::Rejection,
    values::{Cents, IdempotencyKey, Quantity, Reference, Side, SideRecord, StockName, Timestamp},
};

/// An accepted trade. Orders are never changed or deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    /// 1, 2, 3, … without gaps.
    pub number: u64,
    pub key: IdempotencyKey,
    pub name: StockName,
    pub side: Side,
    pub quantity: Quantity,
    /// The price per unit at the time of the trade.
    pub price: Cents,
    /// The stock's version after this order.
    pub stock_version: u64,
    pub log_index: u64,
    /// When the leader received the trade. The first versions did not store it.
    pub time: Option<Timestamp>,
    /// The client's own text.
    pub reference: Option<Reference>,
}

impl Order {
    /// The form for frontends of the first versions.
    #[must_use]
    pub fn plain(self) -> Self {
        Self { time: None, reference: None, ..self }
    }
}

type Details = (Option<Timestamp>, Option<Reference>);

impl Serialize for Order {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let details = (self.time, self.reference.clone());
        let side = SideRecord::new(self.side, (details != (None, None)).then_some(details));
        let Self { number, key, name, quantity, price, stock_version, log_index, .. } = self;
        (number, key, name, side, quantity, price, stock_version, log_index).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Order {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (number, key, name, side, quantity, price, stock_version, log_index) =
            <(_, _, _, SideRecord<Details>, _, _, _, _)>::deserialize(deserializer)?;
        let (side, details) = side.split();
        let (time, reference) = details.unwrap_or_default();
        Ok(Self { number, key, name, side, quantity, price, stock_version, log_index, time, reference })
    }
}

/// The final outcome of the request with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The trade became the order with this number.
    Accepted {
        number: u64,
        stock_version: u64,
    },
    Listed {
        stock_version: u64,
    },
    Rejected(Rejection),
}

/// The outcome stored for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredOutcome {
    /// Tells a retry from another request with the same key.
    pub fingerprint: u64,
    pub log_index: u64,
    pub outcome: Outcome,
}

/// The result of applying one trade or listing change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// A rejection or a listing change. Frontends of the first versions get accepted trades in this form, too.
    Fresh(Outcome),
    /// The key was used before for the same request, with this outcome.
    Replayed(Outcome),
    /// The key was used before for a different request.
    KeyReused,
    /// A new order, with everything that its client does not know yet.
    Ordered { number: u64, stock_version: u64, price: Cents, time: Option<Timestamp> },
}

impl Decision {
    /// Adds to a new order what its client does not know yet.
    #[must_use]
    pub fn with_details(self, price: Cents, time: Option<Timestamp>) -> Self {
        match self {
            Self::Fresh(Outcome::Accepted { number, stock_version }) => {
                Self::Ordered { number, stock_version, price, time }
            }
            other => other,
        }
    }

    /// The form for frontends of the first versions.
    #[must_use]
    pub fn plain(self) -> Self {
        match self {
            Self::Ordered { number, stock_version, .. } => Self::Fresh(Outcome::Accepted { number, stock_version }),
            other => other,
        }
    }
}
