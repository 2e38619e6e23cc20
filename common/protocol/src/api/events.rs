//! The JSON bodies of the feed.

use bazaar_shop::{
    feed::{Event, EventType, UnitChange},
    values::{AccountId, KeyScope, Reference, Timestamp},
};
use serde::{Deserialize, Serialize};

use super::{OrderView, admin::InventoryStock};

/// A change to stocks or to a hold. Events are immutable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema), schema(as = Event))]
#[cfg_attr(not(feature = "internal"), non_exhaustive)]
pub struct EventView {
    /// 1, 2, 3, … without gaps.
    #[cfg_attr(feature = "internal", schema(minimum = 1))]
    pub number: u64,
    pub time: Timestamp,
    #[serde(rename = "type")]
    pub kind: EventType,
    /// The name of the token that made the change. A bound token sees no other names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<Reference>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountId>,
    /// The basket id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub basket: Option<u64>,
    /// The deadline of the hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<Timestamp>,
    /// One per affected stock.
    pub changes: Vec<UnitChange>,
    /// For the type `order`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<OrderView>,
    /// For the type `stock_changed`: the resulting stock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stock: Option<InventoryStock>,
}

#[doc(hidden)]
impl EventView {
    /// Builds the JSON form of an event for a reader whose token is called `scope`. Unless `sees_all` is set, it hides
    /// the names of other tokens, and the reference of a manager's change.
    pub fn seen_by(event: &Event, scope: Option<&KeyScope>, sees_all: bool) -> Self {
        let token = event.token().filter(|token| sees_all || scope.is_some_and(|own| own.as_str() == *token));
        let common = Self {
            number: event.number(),
            time: event.time(),
            kind: EventType::Order,
            token: token.map(str::to_owned),
            reference: None,
            account: event.account().cloned(),
            basket: None,
            expires: None,
            changes: event.changes(),
            order: None,
            stock: None,
        };
        match event {
            Event::Order(order) => Self {
                reference: order.reference.clone(),
                basket: order.basket,
                order: Some(OrderView::in_event(order, scope)),
                ..common
            },
            Event::Other(other) => Self {
                kind: other.kind,
                // The reference of a manager's stock change is not public.
                reference: if sees_all || other.stock.is_none() { other.reference.clone() } else { None },
                basket: other.basket,
                expires: other.expires,
                stock: other.stock.as_ref().map(InventoryStock::from),
                ..common
            },
        }
    }
}

/// A page of events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "internal", derive(utoipa::ToSchema))]
pub struct EventPage {
    /// The events, sorted by number.
    pub data: Vec<EventView>,
    /// The value of `after` for the next page, or null on the last page.
    #[cfg_attr(feature = "internal", schema(required))]
    pub next_after: Option<u64>,
}
