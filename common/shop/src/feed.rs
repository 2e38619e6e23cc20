//! The feed: every change to stocks and holds, in order and without gaps (ADR 0025).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    basket::PricedLine,
    inventory::Stock,
    order::Order,
    values::{AccountId, Reference, Side, StockName, Timestamp},
};

/// One entry of the feed: an order, or another change to a stock or a hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "nearly all events are orders")]
pub enum Event {
    Order(Order),
    Other(Box<OtherEvent>),
}

crate::values::open_enum::open_enum! {
    /// The event type.
    pub enum EventType {
        Order = "order",
        HoldMade = "hold_made",
        HoldChanged = "hold_changed",
        /// Follows the orders of the hold.
        HoldConfirmed = "hold_confirmed",
        HoldCancelled = "hold_cancelled",
        HoldExpired = "hold_expired",
        StockChanged = "stock_changed",
    }
}

/// A hold event or a manager's stock change. These are stored as separate records, whereas an order doubles as its own
/// event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherEvent {
    /// The position of this event in the feed.
    pub progress: Progress,
    pub kind: EventType,
    pub time: Timestamp,
    /// The name of the token that sent the request.
    pub token: Option<String>,
    pub reference: Option<Reference>,
    pub account: Option<AccountId>,
    pub basket: Option<u64>,
    /// The hold's deadline.
    pub expires: Option<Timestamp>,
    /// For a manager's stock change: the resulting stock.
    pub stock: Option<Stock>,
    /// One per affected stock, in name order.
    pub changes: Vec<UnitChange>,
}

/// How many events there are up to some point, and how many of them are orders.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub events: u64,
    pub orders: u64,
}

/// An event's unit deltas for one stock. The sums over all events are the stock's `on_hand` and `held`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct UnitChange {
    pub name: StockName,
    pub on_hand: i64,
    pub held: i64,
}

#[doc(hidden)]
impl UnitChange {
    /// How the held units of each stock change when a hold's lines go from `before` to `after`. Pass an empty `before`
    /// for a new hold, and an empty `after` for one that ends.
    pub fn of_hold(before: &[PricedLine], after: &[PricedLine]) -> Vec<Self> {
        let mut held = BTreeMap::new();
        // Subtract the old lines and add the new ones, which leaves the difference for each stock.
        for (lines, sign) in [(before, -1), (after, 1)] {
            for line in lines {
                *held.entry(line.name).or_insert(0) += sign * line.quantity.get().cast_signed();
            }
        }
        held.into_iter().map(|(name, held)| Self { name, on_hand: 0, held }).collect()
    }
}

impl Event {
    /// How many events and orders the feed has up to and including this event.
    pub fn progress(&self) -> Progress {
        match self {
            Self::Order(order) => Progress { events: order.number + order.other_events, orders: order.number },
            Self::Other(event) => event.progress,
        }
    }

    /// The number of this event in the feed, from 1.
    pub fn number(&self) -> u64 {
        self.progress().events
    }

    pub fn time(&self) -> Timestamp {
        match self {
            Self::Order(order) => order.time,
            Self::Other(event) => event.time,
        }
    }

    /// The name of the token whose request caused this event, if any.
    pub fn token(&self) -> Option<&str> {
        match self {
            Self::Order(order) => order.key.scope(),
            Self::Other(event) => event.token.as_deref(),
        }
    }

    pub fn account(&self) -> Option<&AccountId> {
        match self {
            Self::Order(order) => order.account.as_ref(),
            Self::Other(event) => event.account.as_ref(),
        }
    }

    /// The unit deltas for each affected stock.
    pub fn changes(&self) -> Vec<UnitChange> {
        match self {
            Self::Order(order) => {
                // A buy takes units (-1) and a sell adds them (1). A return that is not restocked changes nothing (0).
                let sign = if order.side == Side::Buy { -1 } else { i64::from(order.restock) };
                vec![UnitChange { name: order.name, on_hand: sign * order.quantity.get().cast_signed(), held: 0 }]
            }
            Self::Other(event) => event.changes.clone(),
        }
    }

    /// The size of this event, for limiting pages: the number of affected stocks, but at least 1.
    pub fn weight(&self) -> usize {
        match self {
            Self::Order(_) => 1,
            Self::Other(event) => event.changes.len().max(1),
        }
    }
}
