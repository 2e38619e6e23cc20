//! Messages in flight. A message that is never delivered is lost.
//!
//! A connection keeps its messages in order, but the holder can replace it at any time, and the old one may still deliver
//! some. So any order is possible, and closing a connection changes nothing but which messages are lost.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use bazaar_domain::{
    MonotonicTime,
    internal::{FrontendLease, InvalidationAck, InvalidationBatch, SubscribeReply},
};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Message {
    /// A leader's grant to the catalog.
    Grant {
        /// When the catalog sent its request, by its clock.
        asked_at: MonotonicTime,
        duration: Duration,
        floor: u64,
    },
    /// A frontend's lease request to the catalog.
    Request {
        frontend: usize,
        session: u64,
        /// When the frontend sent it, by its clock.
        asked_at: MonotonicTime,
    },
    /// The catalog's response to a lease request.
    Reply {
        frontend: usize,
        /// When the frontend sent its request, by its clock.
        asked_at: MonotonicTime,
        reply: SubscribeReply,
    },
    /// Stocks are about to change.
    Invalidation { frontend: usize, batch: InvalidationBatch },
    /// A frontend's response to an invalidation.
    Ack(InvalidationAck),
}

/// The messages in flight, as a set: their order has no meaning.
#[derive(Debug, Clone, Default)]
pub struct Network(Vec<Message>);

impl Network {
    pub fn messages(&self) -> &[Message] {
        &self.0
    }

    pub fn send(&mut self, message: Message) {
        if !self.0.contains(&message) {
            self.0.push(message);
        }
    }

    /// Removes and returns a message. With `duplicate`, the message stays in flight.
    pub fn take(&mut self, position: usize, duplicate: bool) -> Message {
        if duplicate { self.0[position].clone() } else { self.0.remove(position) }
    }

    /// Number of lease requests of a frontend, and of responses to it, in flight.
    pub fn requests(&self, of: usize) -> usize {
        let is_request = |message: &&Message| match message {
            Message::Request { frontend, .. } | Message::Reply { frontend, .. } => *frontend == of,
            _ => false,
        };
        self.0.iter().filter(is_request).count()
    }

    /// Drops grants: the catalog's connections close when it crashes.
    pub fn drop_grants(&mut self) {
        self.0.retain(|message| !matches!(message, Message::Grant { .. }));
    }

    /// Drops invalidations and acks that do not belong to the pending batch, or whose frontend the catalog does not
    /// wait for.
    pub fn drop_stale(&mut self, incarnation: u64, pending: Option<&(u64, Vec<u128>)>) {
        let is_waited_for = |sender: u64, batch: u64, frontend: u128| {
            let waits = |(number, frontends): &&(u64, Vec<u128>)| *number == batch && frontends.contains(&frontend);
            sender == incarnation && pending.filter(waits).is_some()
        };
        self.0.retain(|message| match message {
            Message::Invalidation { frontend, batch } => {
                is_waited_for(batch.incarnation, batch.batch, *frontend as u128)
            }
            Message::Ack(ack) => is_waited_for(ack.incarnation, ack.batch, ack.frontend),
            Message::Grant { .. } | Message::Request { .. } | Message::Reply { .. } => true,
        });
    }

    /// Drops responses that have expired, and forgets the exact age of expired requests. `clock` reads the clock of the
    /// requester; `None` is the catalog.
    pub fn forget_past(&mut self, ttl_ticks: u64, clock: impl Fn(Option<usize>) -> MonotonicTime) {
        let is_over = |asked_at: MonotonicTime, duration: Duration, now: MonotonicTime| now.since(asked_at) >= duration;
        self.0.retain(|message| match message {
            Message::Grant { asked_at, duration, .. } => !is_over(*asked_at, *duration, clock(None)),
            Message::Reply { frontend, asked_at, reply } => match reply.lease {
                FrontendLease::Granted(duration) => !is_over(*asked_at, duration, clock(Some(*frontend))),
                FrontendLease::Refused => false,
            },
            Message::Request { .. } | Message::Invalidation { .. } | Message::Ack(_) => true,
        });
        for message in &mut self.0 {
            if let Message::Request { frontend, asked_at, .. } = message
                && is_over(*asked_at, Duration::from_millis(ttl_ticks), clock(Some(*frontend)))
            {
                *asked_at = MonotonicTime::ZERO;
            }
        }
    }
}

impl Hash for Network {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let one = |message: &Message| {
            let mut hasher = DefaultHasher::new();
            message.hash(&mut hasher);
            hasher.finish()
        };
        self.0.iter().map(one).fold(0, u64::wrapping_add).hash(state);
    }
}
