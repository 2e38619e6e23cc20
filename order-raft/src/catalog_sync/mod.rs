//! Keeps the catalog up to date, and holds back responses until no cache can contradict them.
//!
//! Lookups are served from copies of the stocks, in the catalog and in the frontends. Once a client has been told that
//! its trade succeeded, no copy may show the old quantity. The leader could wait for the catalog to report each change
//! as done, but then all trading would stop while the catalog is down.
//!
//! *Leases* solve this. The catalog may serve lookups only while it holds a lease from the leader, which lasts at most
//! one *TTL* (a second) and is renewed continuously. So the leader has two ways to *release* an entry, that is, to
//! allow its responses. Either the catalog reports the entry as *exposed*, which means that no cache has older values,
//! or the leader waits until the catalog's lease expires. An *announcement* lets the caches drop the old values early,
//! so that the leader need not wait for the exposure.
//!
//! # The parts
//!
//! - [`publisher`] decides what to send to the catalog: the changed stocks, or the whole inventory.
//! - [`announcer`] lets the caches drop an entry's stocks while it is replicated, so that it is released sooner.
//! - [`lease`] records the granted leases, and computes up to which log index entries are released.
//! - [`gate`] shares that result between tasks, and lets a response wait for it.
//! - [`holder`] knows which catalog process is connected, and how much it has delayed trades.
//! - [`task`] does the I/O on the catalog's link. The first three do none, and never read a clock.
//!
//! # Example
//!
//! The catalog holds a lease with the *floor* 41: it may use the lease only once it has exposed entry 41. The leader
//! now applies entry 42, which lowers a stock from 100 to 97, and sends the change to the catalog.
//!
//! - Usually the catalog invalidates the caches, and replies that it has exposed 42. The leader responds to the client.
//! - If the catalog is silent, it may still be showing 100. The leader responds when the lease expires. Every later
//!   lease has a floor of at least 42, so the catalog cannot show 100 again.
//!
//! # Invariants
//!
//! `docs/internals/leases.md` numbers the rules, and comments cite them. These are the leader's:
//!
//! - R1: a lease ends at most one TTL after the leader sent a message that a quorum has acknowledged.
//! - R2: every lease has a floor, which is not below any released index.
//! - R3: an entry is released when it is exposed, or when all leases with a lower floor expire.
//! - R4: a new leader releases nothing by expiry until the earlier leaders' leases have expired.
//! - R5: every response waits for the release of the entries that it shows. That includes reads.
//! - R10: a catalog that delays trades gets no lease.
//! - R11: the leader trusts the catalog only if the checksum of its stocks matches the leader's own.
//! - R12: an entry need not be exposed if the catalog has confirmed an announcement of all stocks that it changed.
//! - R13: a new leader's first announcement ends those of earlier leaders.
//!
//! Start with [`lease::Release::released`].

pub mod announcer;
pub mod gate;
pub mod holder;
pub mod lease;
pub mod publisher;
pub mod task;
