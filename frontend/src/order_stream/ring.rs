//! Ring buffer of the newest events, and their form as server-sent events.

use std::{collections::VecDeque, sync::OnceLock, time::Instant};

use bazaar_protocol::{
    ClusterId, ClusterNumber,
    api::{OrderView, events::EventView},
};
use bazaar_shop::{
    KeyScope,
    feed::{Event, Progress},
    filter::AccountFilter,
};
use bytes::{BufMut, Bytes, BytesMut};
use serde_json::json;

/// The capacity of the buffer, as the total weight of its events. An order weighs 1, and another event as much as it
/// has changes. Subscriptions that are further behind read from the leader.
pub(super) const RING_ORDERS_MAX: usize = 8_192;
/// The size of a chunk, as the total weight of its events; an order weighs 1. A subscription holds one chunk at a time,
/// so this bounds its memory.
pub(super) const CHUNK_ORDERS_MAX: usize = 256;

/// What a stream sends, and what its cursors count.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum View {
    #[default]
    Orders,
    Events,
}

impl View {
    /// Returns the number that a stream of this view uses as its cursor: the count of orders or of events.
    pub(super) fn cursor(self, progress: Progress) -> u64 {
        if self == Self::Orders { progress.orders } else { progress.events }
    }

    /// The word for one item of this stream, for messages to the client.
    pub(super) fn noun(self) -> &'static str {
        if self == Self::Orders { "order" } else { "event" }
    }
}

/// Which events a subscription sends, and how. By default, all orders.
#[derive(Debug, Default)]
pub(crate) struct Filter {
    pub(crate) view: View,
    pub(crate) account: AccountFilter,
    /// The name of the reader's token. It sees its own keys.
    pub(crate) scope: Option<KeyScope>,
    /// The reader may not see all accounts, and so sees no names of other tokens.
    pub(crate) is_restricted: bool,
}

#[derive(Debug)]
struct Buffered {
    event: Event,
    /// The serialized forms of the event, one set for each [`View`].
    shared: [Serialized; 2],
}

/// An event as each kind of reader sees it. The first reader serializes it for all others.
#[derive(Debug, Default)]
struct Serialized {
    /// The form for readers with the token that caused the event.
    own: OnceLock<Bytes>,
    /// The form for other readers that may not see all accounts.
    restricted: OnceLock<Bytes>,
    /// The form for other readers that may see all accounts.
    others: OnceLock<Bytes>,
}

/// Consecutive events that are sent together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Chunk {
    pub(super) bytes: Bytes,
    /// The last cursor that the chunk covers, even if the filter has left its event out.
    pub(super) last: u64,
    /// The number of events.
    pub(super) count: u64,
}

/// The result of reading the buffer after a cursor.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RingRead {
    Chunk(Chunk),
    /// There is nothing newer yet.
    UpToDate,
    /// What follows is no longer in the buffer.
    Behind,
}

/// The newest events. Invariant: their numbers continue `start` without gaps.
#[derive(Debug)]
pub(super) struct Ring {
    cluster: Option<ClusterId>,
    start: Progress,
    events: VecDeque<Buffered>,
    weight: usize,
    /// The time of the last read after which the buffer had all events of the leader.
    pub(super) current_at: Option<Instant>,
    /// How often the poller has found that the replicas were rolled back, and has started a new buffer.
    pub(super) rollbacks: u64,
}

impl Ring {
    /// An empty buffer for the events after `start`.
    pub(super) fn starting_after(start: Progress, cluster: Option<ClusterId>) -> Self {
        Self { cluster, start, events: VecDeque::new(), weight: 0, current_at: None, rollbacks: 0 }
    }

    /// The cursor of the newest event in the buffer, or of the buffer's start if it is empty.
    pub(super) fn last(&self, view: View) -> u64 {
        view.cursor(self.events.back().map_or(self.start, |newest| newest.event.progress()))
    }

    /// Appends the next events. The oldest ones are evicted as needed.
    pub(super) fn extend(&mut self, events: Vec<Event>) {
        for event in events {
            assert_eq!(event.number(), self.last(View::Events) + 1, "events have no gaps");
            self.weight += event.weight();
            self.events.push_back(Buffered { event, shared: Default::default() });
        }
        while let Some(oldest) = self.events.pop_front_if(|_| self.weight > RING_ORDERS_MAX) {
            self.weight -= oldest.event.weight();
            self.start = oldest.event.progress();
        }
    }

    /// Returns the next chunk of events after `cursor`, or says that there are none yet or that they have left the
    /// buffer.
    pub(super) fn after(&self, cursor: u64, filter: &Filter) -> RingRead {
        let view = filter.view;
        if cursor >= self.last(view) {
            // A subscription that has read from the leader itself can be ahead of the poller.
            return RingRead::UpToDate;
        }
        if cursor < view.cursor(self.start) {
            return RingRead::Behind;
        }
        let first = self.events.partition_point(|buffered| view.cursor(buffered.event.progress()) <= cursor);
        let mut weight = 0;
        // Take events until the chunk has reached its weight. The first event is always taken, however heavy it is.
        let fits = |buffered: &&Buffered| {
            weight += buffered.event.weight();
            weight - buffered.event.weight() < CHUNK_ORDERS_MAX
        };
        let events: Vec<&Buffered> = self.events.range(first..).take_while(fits).collect();
        let last = view.cursor(events[events.len() - 1].event.progress());
        RingRead::Chunk(chunk(last, self.cluster.as_ref(), events, filter))
    }
}

/// Joins the `events` that pass `filter` into one chunk of server-sent events. `last` is the client's cursor after this
/// chunk. Each event is serialized only once for all readers that see it alike.
fn chunk<'a>(
    last: u64,
    cluster: Option<&ClusterId>,
    events: impl IntoIterator<Item = &'a Buffered>,
    filter: &Filter,
) -> Chunk {
    let view = filter.view;
    let mut bytes = BytesMut::new();
    let mut count = 0;
    for Buffered { event, shared } in events {
        let is_in_view = view == View::Events || matches!(event, Event::Order(_));
        if !is_in_view || !filter.account.matches(event.account()) {
            continue;
        }
        let is_own = filter.scope.as_ref().is_some_and(|own| event.token() == Some(own.as_str()));
        let Serialized { own, restricted, others } = &shared[view as usize];
        let serialized = if is_own {
            own
        } else if filter.is_restricted {
            restricted
        } else {
            others
        };
        bytes.put_slice(serialized.get_or_init(|| serialize(event, cluster, filter)));
        count += 1;
    }
    Chunk { bytes: bytes.freeze(), last, count }
}

/// Builds a chunk from events that were read from the leader instead of the buffer.
pub(super) fn chunk_of(
    last: u64,
    cluster: Option<ClusterId>,
    events: impl IntoIterator<Item = Event>,
    filter: &Filter,
) -> Chunk {
    let events: Vec<Buffered> =
        events.into_iter().map(|event| Buffered { event, shared: Default::default() }).collect();
    chunk(last, cluster.as_ref(), &events, filter)
}

/// Builds the `start` event, which opens a stream. It gives the client a cursor, so that a client that reconnects
/// before the first order misses nothing.
///
/// The event has data, because some libraries forget the id of an event without data. It omits the optional space after
/// `data:`, so that a simple client can treat every line with `data: ` as an order or a reset.
pub(super) fn start(cursor: &ClusterNumber) -> Chunk {
    let data = json!({ "cluster_id": cursor.cluster.as_ref() });
    Chunk { bytes: format!("event: start\nid: {cursor}\ndata:{data}\n\n").into(), last: cursor.number, count: 0 }
}

/// Builds the `reset` event. It tells the client to discard what it has received, because the stream starts again from
/// the cluster's first order or event.
pub(super) fn reset(cluster: Option<ClusterId>, message: &str) -> Chunk {
    let data = json!({ "cluster_id": cluster.as_ref(), "message": message });
    let first = ClusterNumber { number: 0, cluster };
    Chunk { bytes: format!("event: reset\nid: {first}\ndata: {data}\n\n").into(), last: 0, count: 0 }
}

/// Formats one event as a server-sent event, with only the fields that the reader of `filter` may see.
fn serialize(event: &Event, cluster: Option<&ClusterId>, filter: &Filter) -> Bytes {
    let scope = filter.scope.as_ref();
    let (kind, data) = match (filter.view, event) {
        (View::Orders, Event::Order(order)) => ("order", serde_json::to_string(&OrderView::in_event(order, scope))),
        _ => {
            let shown = EventView::seen_by(event, scope, !filter.is_restricted);
            (shown.kind.as_str(), serde_json::to_string(&shown))
        }
    };
    let cursor = ClusterNumber { number: filter.view.cursor(event.progress()), cluster: cluster.cloned() };
    format!("event: {kind}\nid: {cursor}\ndata: {}\n\n", data.expect("an event can be serialized")).into()
}
