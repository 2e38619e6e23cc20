//! Shares limited resources between clients, so that none can monopolize them (ADR 0015).

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use bazaar_shop::KeyScope;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::{net::TcpStream, sync::Notify, time::timeout};

/// How long a request waits for its share. Waiting applies backpressure; after a quick rejection it would retry
/// immediately, which costs more.
pub const WAIT_MAX: Duration = Duration::from_secs(2);
/// A request counts as small if this many requests of its size fit into the pool.
const SMALL_PER_POOL: usize = 512;
/// A client that holds nothing yet may take more than its usual share with one request. But more than the pool's size
/// divided by this number must stay free, for requests of a single unit.
const RESERVES_PER_POOL: usize = 64;
/// A client that takes units one at a time may hold this many for each unit that stays free. A lone client thus gets
/// seven eighths of the pool.
const SINGLES_PER_FREE: usize = 7;

tokio::task_local! {
    static CURRENT: Client;
}

/// The party to which a request is charged. All requests of one client count against the same share of a [`Pool`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Client {
    /// The name of the request's token.
    Token(KeyScope),
    /// The address of a connection, or of a request without a token.
    Address(IpAddr),
    /// The background tasks of this process.
    Process,
}

impl Client {
    /// The client at the other end of a connection.
    pub fn of(stream: &TcpStream) -> Self {
        // Only a connection that is already closed has no address.
        Self::at(stream.peer_addr().map_or(Ipv6Addr::UNSPECIFIED.into(), |address| address.ip()))
    }

    /// Returns the client for an IP address. All IPv6 addresses of one /64 network count as one client.
    fn at(address: IpAddr) -> Self {
        Self::Address(match address.to_canonical() {
            // Clear the last 64 bits. A machine can choose them freely, and could otherwise appear as many clients.
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        })
    }

    /// The client that the current task serves.
    pub fn current() -> Self {
        CURRENT.try_with(Clone::clone).unwrap_or(Self::Process)
    }

    /// Runs `work` with this client as the [current one](Self::current), so that whatever `work` takes from a pool
    /// counts against this client's share.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }
}

/// A pool of units, such as connections, bytes or queue slots. Cheap to clone.
///
/// What a client may hold depends on what is still free. Alone, it gets half of the pool for large requests, two thirds
/// for small ones, and seven eighths for single units. This leaves capacity for other clients and for its own smaller
/// requests. Clients that all want more of the same size end up with equal shares.
#[derive(Debug, Clone)]
pub struct Pool(Arc<PoolState>);

#[derive(Debug)]
struct PoolState {
    size: usize,
    state: Mutex<PoolUsage>,
    released: Notify,
}

/// Identifies a queue of waiting requests: their client, and the binary logarithm of their size. A small request
/// therefore does not wait behind a large one.
type QueueKey = (Client, u32);

#[derive(Debug)]
struct PoolUsage {
    free: usize,
    /// The number of units that each client holds. Clients that hold none have no entry.
    held: HashMap<Client, usize>,
    /// The wait queues; an empty queue is removed. Only the head of a queue competes for free units, so a client gains
    /// nothing from sending many. The connection limit bounds the number of waiting requests.
    queues: HashMap<QueueKey, Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The request holding this lock is the head of the queue. The others acquire it in FIFO order.
    first: Arc<tokio::sync::Mutex<()>>,
    /// The number of requests in the queue, including the first.
    waiters: usize,
}

impl Pool {
    /// Creates a pool with `size` free units.
    pub fn new(size: usize) -> Self {
        let state = PoolUsage { free: size, held: HashMap::new(), queues: HashMap::new() };
        Self(Arc::new(PoolState { size, state: Mutex::new(state), released: Notify::new() }))
    }

    /// The number of units in the pool, free or held.
    pub fn size(&self) -> usize {
        self.0.size
    }

    /// The total units held by all clients.
    pub fn used(&self) -> usize {
        self.size() - self.state().free
    }

    /// Takes one unit without waiting. Returns `None` if the client has already used up its share.
    pub fn try_take_one(&self, client: &Client) -> Option<Share> {
        self.try_take(client, 1)
    }

    /// Returns how many units the client must release before it may take another single unit. This can be more than
    /// one, because a client's share shrinks when other clients take units.
    pub fn excess(&self, client: &Client) -> usize {
        let state = self.state();
        let held = state.held.get(client).copied().unwrap_or(0);
        // A client may take a unit if it then holds at most `SINGLES_PER_FREE` units for each one that stays free. Each
        // returned unit also becomes a free one, so we look for the smallest `n` with `held - n + 1 <= (free + n - 1) *
        // SINGLES_PER_FREE`.
        (held + 1 + SINGLES_PER_FREE)
            .saturating_sub(state.free.saturating_mul(SINGLES_PER_FREE))
            .div_ceil(SINGLES_PER_FREE + 1)
    }

    /// Takes `units` for the [current client](Client::current), and waits for them if necessary. Returns `None` after
    /// [`WAIT_MAX`]. A request is charged at most a third of the pool, because a larger one would have to wait until
    /// nobody else holds anything.
    pub async fn take(&self, units: usize) -> Option<Share> {
        let units = units.min(self.size() / 3).max(1);
        let key = (Client::current(), units.ilog2());
        // A request must not overtake waiting ones of the same client and size, or they could starve.
        let is_first = !self.state().queues.contains_key(&key);
        if is_first && let Some(share) = self.try_take(&key.0, units) {
            return Some(share);
        }
        // Box the waiting future, so that it does not enlarge the futures of the many requests that need not wait.
        Box::pin(timeout(WAIT_MAX, self.wait(key, units))).await.ok()
    }

    /// Joins the queue `key`. Once this request reaches the head, tries to take the units whenever some are released.
    async fn wait(&self, key: QueueKey, units: usize) -> Share {
        let first = {
            let mut state = self.state();
            let queue = state.queues.entry(key.clone()).or_default();
            queue.waiters += 1;
            Arc::clone(&queue.first)
        };
        // Dropping `waiter` leaves the queue, even if this future is cancelled.
        let waiter = Waiter { pool: self, key };
        let _first = first.lock().await;
        loop {
            // Subscribe before trying, so that we do not miss units released right after the attempt.
            let released = self.0.released.notified();
            if let Some(share) = self.try_take(&waiter.key.0, units) {
                return share;
            }
            released.await;
        }
    }

    /// Takes `units` if they are free and the client stays within its share. The share depends on the size of the
    /// request, and on how many units would stay free.
    fn try_take(&self, client: &Client, units: usize) -> Option<Share> {
        let mut state = self.state();
        let free = state.free.checked_sub(units)?;
        // `free` and `held` are the numbers as they would be after this request.
        let held = state.held.get(client).copied().unwrap_or(0) + units;
        let held_max = match units {
            // The limit is at least 1, so that a client that holds nothing can take even the last free unit.
            1 => free.saturating_mul(SINGLES_PER_FREE).max(1),
            // A client that holds nothing else gets its request as long as a small reserve stays free. Otherwise the
            // small requests of a few other clients could starve a large request.
            _ if held == units && free > self.size() / RESERVES_PER_POOL => units,
            // With small requests, a client may hold twice as much as stays free. With large ones, only as much.
            _ if units <= self.size() / SMALL_PER_POOL => free.saturating_mul(2),
            _ => free,
        };
        if held > held_max {
            return None;
        }
        state.free = free;
        state.held.insert(client.clone(), held);
        Some(Share { pool: self.clone(), client: client.clone(), units })
    }

    fn state(&self) -> MutexGuard<'_, PoolUsage> {
        self.0.state.lock()
    }
}

/// A request's place in a queue. Dropping the last place of a queue removes the queue.
struct Waiter<'a> {
    pool: &'a Pool,
    key: QueueKey,
}

impl Drop for Waiter<'_> {
    /// Leaves the queue, removing it if it is now empty.
    fn drop(&mut self) {
        let mut state = self.pool.state();
        let queue = state.queues.get_mut(&self.key).expect("a queue exists while a request waits in it");
        queue.waiters -= 1;
        if queue.waiters == 0 {
            state.queues.remove(&self.key);
        }
    }
}

/// Units of a [`Pool`]. Dropping it returns them.
#[derive(Debug)]
pub struct Share {
    pool: Pool,
    client: Client,
    units: usize,
}

impl Share {
    /// The client that holds these units.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Attaches this share to a response body, so that the units are returned only when the body has been sent or
    /// dropped. A client that does not read its response keeps the body in memory, and so must keep paying for it.
    pub fn until_sent(self, body: impl Into<Bytes>) -> Bytes {
        struct Held {
            body: Bytes,
            _share: Share,
        }
        impl AsRef<[u8]> for Held {
            fn as_ref(&self) -> &[u8] {
                &self.body
            }
        }
        Bytes::from_owner(Held { body: body.into(), _share: self })
    }
}

impl Drop for Share {
    /// Returns the units to the pool and wakes waiting requests.
    fn drop(&mut self) {
        let mut state = self.pool.state();
        state.free += self.units;
        assert!(state.free <= self.pool.size(), "each unit is returned only once");
        match state.held.get_mut(&self.client) {
            Some(held) if *held > self.units => *held -= self.units,
            _ => drop(state.held.remove(&self.client)),
        }
        if !state.queues.is_empty() {
            self.pool.0.released.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, iter::from_fn};

    use futures::{FutureExt, poll};

    use super::*;

    const SIZE: usize = 65_536;
    const REQUESTS: [usize; 7] = [8_192, 5_000, 1_000, 129, 128, 2, 1];

    fn client(number: u8) -> Client {
        Client::at([10, 0, 0, number].into())
    }

    fn fill(pool: &Pool, client: &Client, units: usize) -> Vec<Share> {
        from_fn(|| pool.try_take(client, units)).collect()
    }

    #[test]
    fn requests_of_any_size_leave_room_for_others_and_for_single_units() {
        for units in REQUESTS {
            let pool = Pool::new(SIZE);
            let _held = fill(&pool, &client(1), units);
            assert!(pool.used() > SIZE / 3, "{units}");
            let largest = if units == 1 { 4_096 } else { 8_192 };
            assert!(pool.try_take(&client(2), largest).is_some(), "{units}");
            assert_eq!(pool.try_take_one(&client(1)).is_some(), units > 1, "{units}");
        }
    }

    #[test]
    fn small_batches_of_two_clients_leave_room_for_a_full_batch_of_a_third() {
        let pool = Pool::new(SIZE);
        let _held: Vec<_> = (1..=2).cycle().map_while(|number| pool.try_take(&client(number), 128)).collect();
        assert!(pool.try_take(&client(3), 8_192).is_some());
    }

    #[test]
    fn a_client_gets_a_unit_again_exactly_when_it_has_returned_its_excess() {
        let pool = Pool::new(1_000);
        let mut first = fill(&pool, &client(1), 1);
        let _second = fill(&pool, &client(2), 1);
        for _ in 0..pool.excess(&client(1)) {
            assert!(pool.try_take_one(&client(1)).is_none());
            first.pop();
        }
        assert!(pool.try_take_one(&client(1)).is_some());
    }

    #[test]
    fn batches_of_many_clients_leave_room_for_a_single_unit() {
        for units in REQUESTS.into_iter().filter(|units| *units > 1) {
            let pool = Pool::new(SIZE);
            let _held: Vec<_> = (1..100).map(|number| fill(&pool, &client(number), units)).collect();
            assert!(pool.try_take_one(&client(0)).is_some(), "{units}");
        }
    }

    #[test]
    fn clients_that_want_more_end_up_with_equal_shares() {
        let pool = Pool::new(SIZE);
        let mut running = VecDeque::new();
        for _ in 0..200 {
            // The first client always asks first.
            running.extend((1..=3).flat_map(|number| fill(&pool, &client(number), 1_000)));
            running.pop_front();
        }
        let held: Vec<usize> = pool.state().held.values().copied().collect();
        assert!(held.len() == 3 && held.iter().all(|held| held.abs_diff(SIZE / 4) <= 2_000), "{held:?}");
    }

    #[tokio::test]
    async fn requests_wait_in_order_and_leave_nothing_behind() {
        let pool = Pool::new(100);
        let take = |number, units| Box::pin(client(number).scope(pool.take(units)));
        let held = take(1, usize::MAX).await.unwrap().until_sent("body");
        let mut first = take(1, 30);
        let mut second = take(1, 30);
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        assert!(take(2, 30).now_or_never().is_some() && take(1, 1).now_or_never().is_some());
        drop(held);
        assert!(take(1, 30).now_or_never().is_none() && poll!(&mut second).is_pending());
        assert!(first.await.is_some());
        drop(second);
        let state = pool.state();
        assert!(state.free == 100 && state.held.is_empty() && state.queues.is_empty());
    }

    #[test]
    fn all_addresses_of_a_machine_are_one_client() {
        let at = |address: &str| Client::at(address.parse().unwrap());
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:2"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:0:1::1"));
        assert_eq!(at("::ffff:10.0.0.1"), client(1));
    }

    #[test]
    fn a_lone_client_gets_half_for_large_requests_two_thirds_for_small_ones_and_seven_eighths_for_single_units() {
        for (units, share) in [(129, SIZE / 2), (128, SIZE * 2 / 3), (1, SIZE / 8 * 7)] {
            let pool = Pool::new(SIZE);
            let _held = fill(&pool, &client(1), units);
            assert_eq!(pool.used(), share / units * units, "{units}");
        }
    }

    #[test]
    fn a_first_request_may_take_everything_but_the_reserve() {
        let unreserved = SIZE - SIZE / RESERVES_PER_POOL;
        let is_taken = [unreserved - 1, unreserved].map(|units| Pool::new(SIZE).try_take(&client(1), units).is_some());
        assert_eq!(is_taken, [true, false]);
    }
}
