//! Ring buffer of the newest orders, serialized as server-sent events.

use std::{collections::VecDeque, sync::Arc};

use bazaar_domain::{AccountId, KeyScope, Order, Position, api::OrderView};
use bytes::{BufMut, Bytes, BytesMut};
use serde_json::json;

/// Subscriptions that are further behind read from the leader.
pub(super) const RING_ORDERS_MAX: usize = 8_192;
/// Bounds the memory of a subscription, which holds one chunk at a time.
pub(super) const CHUNK_ORDERS_MAX: usize = 256;

/// Which orders a subscription sends, and how. By default, all orders.
#[derive(Debug, Default)]
pub(crate) struct Filter {
    /// Only the orders of this account, or those without one.
    pub(crate) account: Option<Option<AccountId>>,
    /// The name of the reader's token. It sees its own keys.
    pub(crate) scope: Option<KeyScope>,
}

/// An order, and its event as all but its own token see it.
type Event = (Order, Bytes);

/// Consecutive events that are sent together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Chunk {
    pub(super) bytes: Bytes,
    /// The number of the last order that the chunk covers, even if the filter has left it out.
    pub(super) last: u64,
    /// The number of orders.
    pub(super) count: u64,
}

/// The result of reading the buffer after an order number.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RingRead {
    Chunk(Chunk),
    /// There are no newer orders yet.
    UpToDate,
    /// The next order is no longer in the buffer.
    Behind,
}

/// The newest orders. Invariant: their numbers have no gaps, and end with `last`.
#[derive(Debug)]
pub(super) struct Ring {
    cluster: Option<Arc<str>>,
    events: VecDeque<Event>,
    last: u64,
}

impl Ring {
    /// An empty buffer for the orders after `newest`.
    pub(super) fn starting_after(newest: Position) -> Self {
        Self { cluster: newest.cluster, events: VecDeque::new(), last: newest.number }
    }

    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Appends the next orders. The oldest ones make room for them.
    pub(super) fn extend(&mut self, orders: &[Order]) {
        for order in orders {
            assert_eq!(order.number, self.last + 1, "orders have no gaps");
            self.last = order.number;
            self.events.push_back((order.clone(), event(order, self.cluster.clone(), None)));
        }
        self.events.drain(..self.events.len().saturating_sub(RING_ORDERS_MAX));
    }

    /// Reads the orders after this number.
    pub(super) fn after(&self, number: u64, filter: &Filter) -> RingRead {
        if number >= self.last {
            // A subscription that has read from the leader itself can be ahead of the poller.
            return RingRead::UpToDate;
        }
        let missing = usize::try_from(self.last - number).unwrap_or(usize::MAX);
        let Some(first) = self.events.len().checked_sub(missing) else { return RingRead::Behind };
        let events = self.events.iter().skip(first).take(CHUNK_ORDERS_MAX);
        RingRead::Chunk(chunk(number + events.len() as u64, &self.cluster, events, filter))
    }
}

fn chunk<'a>(last: u64, cluster: &Option<Arc<str>>, events: impl Iterator<Item = &'a Event>, filter: &Filter) -> Chunk {
    let mut bytes = BytesMut::new();
    let mut count = 0;
    for (order, shared) in events {
        if filter.account.as_ref().is_some_and(|wanted| *wanted != order.account) {
            continue;
        }
        match &filter.scope {
            Some(own) if order.key.scope() == Some(own.as_str()) => bytes.put(event(order, cluster.clone(), Some(own))),
            _ => bytes.put_slice(shared),
        }
        count += 1;
    }
    Chunk { bytes: bytes.freeze(), last, count }
}

pub(super) fn chunk_of(last: u64, cluster: Option<Arc<str>>, orders: &[Order], filter: &Filter) -> Chunk {
    let events: Vec<Event> = orders.iter().map(|order| (order.clone(), event(order, cluster.clone(), None))).collect();
    chunk(last, &cluster, events.iter(), filter)
}

/// The first chunk of a stream, so that a client that reconnects before the first order misses nothing.
///
/// The event has data, because some libraries forget the id of an event without. It omits the optional space after
/// `data:`, so that a simple client can take every line with `data: ` for an order or a reset.
pub(super) fn start(position: &Position) -> Chunk {
    let data = json!({ "cluster_id": position.cluster.as_deref() });
    Chunk { bytes: format!("event: start\nid: {position}\ndata:{data}\n\n").into(), last: position.number, count: 0 }
}

/// Tells the client to discard its orders, because all orders of another cluster follow.
pub(super) fn reset(cluster: Option<Arc<str>>, message: &str) -> Chunk {
    let data = json!({ "cluster_id": cluster.as_deref(), "message": message });
    let first = Position { number: 0, cluster };
    Chunk { bytes: format!("event: reset\nid: {first}\ndata: {data}\n\n").into(), last: 0, count: 0 }
}

/// Serializes an order as a server-sent event.
fn event(order: &Order, cluster: Option<Arc<str>>, scope: Option<&KeyScope>) -> Bytes {
    let data = serde_json::to_string(&OrderView::seen_by(order, scope)).expect("an order can be serialized");
    let position = Position { number: order.number, cluster };
    format!("event: order\nid: {position}\ndata: {data}\n\n").into()
}
