//! Baskets as replicas store them (ADR 0019).

use serde::{Deserialize, Serialize};

use crate::{
    inventory::Rejection,
    operation::BasketAction,
    values::{AccountId, Cents, IdempotencyKey, Quantity, Reference, Side, StockName, Timestamp, Total},
};

/// An accepted basket: trades that execute atomically. A basket can change only while it is an open hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Basket {
    /// Ids count up from 1. A restore from a backup skips some, so that no id is ever reused.
    pub id: u64,
    /// The key of the request that created it. Its scope identifies the token that owns the basket.
    pub key: IdempotencyKey,
    pub state: BasketState,
    /// 1 when created, plus one for each change that gave the hold other lines or prices. So the id and the version
    /// identify what a customer pays for (ADR 0032).
    pub version: u64,
    pub lines: Vec<PricedLine>,
    pub account: Option<AccountId>,
    pub reference: Option<Reference>,
    /// The creation time.
    pub time: Timestamp,
    /// The deadline, if it was created as a hold.
    pub expires: Option<Timestamp>,
    /// The order number of the first line, once it is confirmed. The other lines are numbered consecutively.
    pub first_order: Option<u64>,
}

crate::values::open_enum::open_enum! {
    /// The state of a basket. `confirmed`, `cancelled` and `expired` are final.
    pub enum BasketState {
        Held = "held",
        Confirmed = "confirmed",
        Cancelled = "cancelled",
        Expired = "expired",
    }
}

/// A line of an accepted basket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PricedLine {
    pub name: StockName,
    pub side: Side,
    pub quantity: Quantity,
    /// The price per unit when these units were bought or first held.
    pub price: Cents,
    /// Whether a manager set `price`. If the hold is changed, such a price does not carry over to the new lines.
    pub has_own_price: bool,
}

impl PricedLine {
    /// Whether a customer gets the same goods for the same price, regardless of who set that price.
    pub fn is_same_offer(&self, other: &Self) -> bool {
        Self { has_own_price: other.has_own_price, ..*self } == *other
    }
}

impl Basket {
    /// Whether `action` confirms a hold that has changed, without saying which version the customer has paid for.
    pub fn needs_version_for(&self, action: &BasketAction) -> bool {
        *action == BasketAction::Confirm { version: None } && self.state == BasketState::Held && self.version > 1
    }

    /// What the customer pays: the amount of all buys minus that of all sells. It can be negative.
    pub fn total(&self) -> Total {
        let amount = |line: &PricedLine| {
            let amount = i128::from(line.price.get()) * i128::from(line.quantity.get());
            if line.side == Side::Buy { amount } else { -amount }
        };
        Total(self.lines.iter().map(amount).sum())
    }
}

/// The rejected lines of a basket, each with its zero-based index and the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedLines(pub Vec<(usize, Rejection)>);
