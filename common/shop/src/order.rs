//! Orders, and the outcomes stored by idempotency key.

use serde::{Deserialize, Serialize};

use crate::{
    basket::{Basket, RejectedLines},
    inventory::Rejection,
    operation::Trade,
    values::{AccountId, Cents, IdempotencyKey, Quantity, Reference, Side, StockName, Timestamp},
};

/// An accepted trade. Orders are never changed or deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// 1, 2, 3, … without gaps.
    pub number: u64,
    /// All orders in a basket share the key of the request that created it.
    pub key: IdempotencyKey,
    pub name: StockName,
    pub side: Side,
    /// The side as a legacy client spelled it, such as `Buy`, unless that is our spelling. Such a client expects its
    /// own spelling when it reads the order.
    pub legacy_side: Option<Box<str>>,
    pub quantity: Quantity,
    /// The price per unit at the time of the trade.
    pub price: Cents,
    /// The stock's version after this order.
    pub stock_version: u64,
    /// The index of the log entry that created this order.
    pub log_index: u64,
    /// When the leader received the trade.
    pub time: Timestamp,
    /// Free-form text from the client.
    pub reference: Option<Reference>,
    pub account: Option<AccountId>,
    /// The id of the basket, if this order is a line of one.
    pub basket: Option<u64>,
    /// The number of the buy that this sell returns.
    pub returns: Option<u64>,
    /// False for a return that was not restocked.
    pub restock: bool,
    /// The number of non-order events before this order. Adding `number` gives the order's event number in the feed.
    pub other_events: u64,
}

impl Order {
    /// Builds the order of an accepted trade. Apply calls this to store the order, and the frontend calls it to respond
    /// without reading the order. `log_index` and `other_events` are left at 0: apply sets them, and clients see
    /// neither.
    pub fn of_trade(
        trade: &Trade,
        key: IdempotencyKey,
        number: u64,
        stock_version: u64,
        price: Cents,
        time: Timestamp,
    ) -> Self {
        Self {
            number,
            key,
            name: trade.name,
            side: trade.side,
            legacy_side: trade.legacy_side.clone(),
            quantity: trade.quantity,
            price,
            stock_version,
            log_index: 0,
            time,
            reference: trade.reference.clone(),
            account: trade.account.clone(),
            basket: None,
            returns: None,
            restock: true,
            other_events: 0,
        }
    }
}

/// The final outcome of the request with a key. Add new variants at the end, because their position is stored.
///
/// An outcome has a small, fixed size. Any trade can reuse any earlier key of its client, and apply then reads that
/// key's outcome, so a large one would make a small request expensive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The trade or the return became the order with this number.
    Accepted {
        number: u64,
        stock_version: u64,
    },
    /// A stock was listed, changed or removed.
    Listed {
        stock_version: u64,
        /// How many more units are held than are on hand after the change.
        shortfall: u64,
    },
    Rejected(Rejection),
    /// The basket with this id was created, changed, confirmed or cancelled.
    Basket {
        id: u64,
    },
    /// Lines of a basket were rejected. The list of these lines is stored in a separate row.
    BasketRejected,
    /// Lines of a basket were returned, as `count` orders starting at `first`. The total is negative.
    Returned {
        first: u64,
        count: u64,
        total_cents: i128,
    },
}

/// The outcome stored for a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredOutcome {
    /// The hash of the request that first used the key. It distinguishes a retry from a different request with the same
    /// key.
    pub fingerprint: u64,
    pub log_index: u64,
    pub outcome: Outcome,
}

#[cfg(feature = "internal")]
impl StoredOutcome {
    /// The decision for a later operation with the same key. A retry gets the original outcome, even if it would be
    /// decided differently now. Any other operation is a client error and changes nothing.
    pub fn repeated_by(&self, operation: &crate::Operation) -> Decision {
        if self.fingerprint == operation.fingerprint() { Decision::Replayed(self.outcome) } else { Decision::KeyReused }
    }
}

/// The result of applying one operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// The key is new, and the result is a rejection, a changed listing or the return of a basket.
    Fresh(Outcome),
    /// The key was used before for the same request, with this outcome.
    Replayed(Outcome),
    /// The key was used before for a different request.
    KeyReused,
    /// The key is new, and the trade or return became an order. Price and time save the frontend a read of that order.
    Ordered { number: u64, stock_version: u64, price: Cents, time: Timestamp },
    /// The key is new, and this is the resulting basket.
    Basket(Box<Basket>),
    /// The key is new, and these lines made its basket fail.
    BasketRejected(RejectedLines),
    /// The leader has no outcome for the key and did not propose the operation, because disks are full.
    NoSpace,
    /// The basket has `lines` lines, more than the request declared. Nothing is stored, and the frontend retries with
    /// this number.
    RetryWithLineCount { lines: u16 },
}

impl Decision {
    /// The outcome that is stored for this operation; `None` if it was not executed.
    pub fn outcome(&self) -> Option<Outcome> {
        match self {
            Self::Fresh(outcome) | Self::Replayed(outcome) => Some(*outcome),
            Self::BasketRejected(_) => Some(Outcome::BasketRejected),
            Self::Basket(basket) => Some(Outcome::Basket { id: basket.id }),
            &Self::Ordered { number, stock_version, .. } => Some(Outcome::Accepted { number, stock_version }),
            Self::KeyReused | Self::NoSpace | Self::RetryWithLineCount { .. } => None,
        }
    }

    /// Whether this decision replays the stored outcome of an earlier request.
    pub fn is_replay(&self) -> bool {
        matches!(self, Self::Replayed(_))
    }
}
