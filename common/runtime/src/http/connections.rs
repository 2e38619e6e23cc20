//! Shares a listener's connection slots fairly among client addresses.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::{
    http::fair::{Client, Pool, Share},
    telemetry::metrics::REFUSED_CONNECTIONS,
};

/// How long to wait for a connection that was asked to close. An idle connection closes within this time. One that
/// stays open is busy, so the client's next connection is asked.
const CLOSE_NEXT_AFTER: Duration = Duration::from_millis(50);

/// A listener's connection limit. Each open connection holds one [`Slot`]. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Slots {
    pool: Pool,
    open: Arc<Mutex<Open>>,
    shutdown: CancellationToken,
}

/// The list of a listener's open connections.
#[derive(Default)]
struct Open {
    /// The connections not yet asked to close, oldest first.
    by_client: HashMap<Client, BTreeMap<u64, CancellationToken>>,
    /// The number of connections opened so far. Each connection is identified by its number.
    count: u64,
}

/// A permit for one open connection.
pub(crate) struct Slot {
    /// Cancelled when the connection must close after its current request: at shutdown, or to free a slot.
    pub(crate) closing: CancellationToken,
    slots: Slots,
    number: u64,
    share: Share,
}

impl Slots {
    /// Creates `connections_max` free slots. Cancelling `shutdown` asks all connections to close.
    pub(crate) fn new(connections_max: usize, shutdown: CancellationToken) -> Self {
        Self { pool: Pool::new(connections_max), open: Arc::default(), shutdown }
    }

    /// Takes a slot for a new connection. Returns `None` if the client has already used up its share.
    pub(crate) fn try_take(&self, client: &Client) -> Option<Slot> {
        self.pool.try_take_one(client).map(|share| self.register(share))
    }

    /// Takes a slot for a client that has used up its share, by closing that client's oldest connections. Many users
    /// can be behind one address, and the idle connections of one user must not lock out the others. Returns `None` if
    /// no slot becomes free in time.
    pub(crate) async fn replace_oldest(&self) -> Option<Slot> {
        let client = Client::current();
        // This future never completes. It keeps asking the client's connections to close, until the `select!` below
        // gets a slot or gives up.
        let closing = async {
            let mut excess = self.pool.excess(&client);
            loop {
                let oldest = self.open.lock().by_client.get_mut(&client).and_then(BTreeMap::pop_first);
                if let Some((_, closing)) = oldest {
                    REFUSED_CONNECTIONS.counter().increment(1);
                    closing.cancel();
                }
                // Close all excess connections immediately, then one more after each pause, in case those were busy.
                excess = excess.saturating_sub(1);
                if excess == 0 {
                    tokio::time::sleep(CLOSE_NEXT_AFTER).await;
                }
            }
        };
        tokio::select! {
            biased;
            share = self.pool.take(1) => share.map(|share| self.register(share)),
            never = closing => never,
        }
    }

    /// Records a new connection, so that it can later be asked to close.
    fn register(&self, share: Share) -> Slot {
        let mut open = self.open.lock();
        let closing = self.shutdown.child_token();
        open.count += 1;
        let number = open.count;
        open.by_client.entry(share.client().clone()).or_default().insert(number, closing.clone());
        Slot { closing, slots: self.clone(), number, share }
    }
}

impl Drop for Slot {
    /// Unregisters the connection, and forgets its client if this was the client's last one.
    fn drop(&mut self) {
        let mut open = self.slots.open.lock();
        if let Some(own) = open.by_client.get_mut(self.share.client()) {
            own.remove(&self.number);
            if own.is_empty() {
                open.by_client.remove(self.share.client());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    fn client(number: u8) -> Client {
        Client::Address([10, 0, 0, number].into())
    }

    #[test]
    fn a_closed_connection_is_forgotten_and_the_last_one_takes_its_client_along() {
        let slots = Slots::new(8, CancellationToken::new());
        let listed = || slots.open.lock().by_client.get(&client(1)).map(BTreeMap::len);
        let [first, second] = [(); 2].map(|()| slots.try_take(&client(1)).unwrap());
        drop(first);
        assert_eq!(listed(), Some(1));
        drop(second);
        assert_eq!(listed(), None);
    }

    #[tokio::test]
    async fn all_connections_above_a_shrunken_share_are_asked_to_close_at_once_oldest_first() {
        let slots = Slots::new(1_000, CancellationToken::new());
        let [mut own, others] =
            [1, 2].map(|number| Vec::from_iter(std::iter::from_fn(|| slots.try_take(&client(number)))));
        let excess = slots.pool.excess(&client(1));
        let mut replacing = Box::pin(client(1).scope(slots.replace_oldest()));
        assert!(excess > 1 && poll!(&mut replacing).is_pending());
        let is_closing = |slot: &Slot| slot.closing.is_cancelled();
        assert!(own[..excess].iter().all(is_closing) && !own[excess..].iter().chain(&others).any(is_closing));
        own.drain(..excess);
        assert!(replacing.await.is_some());
    }
}
