//! An order replica: one of the processes that together decide every trade and store every order.
//!
//! The shop's rules are in the `bazaar_shop` crate. This crate runs them on several machines, usually three, so that
//! the shop survives the loss of one. The replicas reach consensus with the [Raft](https://raft.github.io) protocol.
//! The openraft library implements the protocol; this crate supplies its storage, network and state machine, and builds
//! a service around it. This page teaches as much Raft as you need to read the code. Section numbers refer to the Raft
//! paper, "In Search of an Understandable Consensus Algorithm" (extended version).
//!
//! # One log, many copies of the state
//!
//! Suppose that one mug is left, and that two customers try to buy it at the same moment. If each replica decided
//! independently, two of them could sell the same mug. So no replica decides a trade when it arrives. The replicas
//! first agree on the *order* of all requests, by writing them into a *log*: a list of entries, numbered by their
//! *index*. Then each replica *applies* the entries, one after the other, to its own copy of the stocks and orders,
//! which Raft calls the *state machine*.
//!
//! Applying an entry is *deterministic*: the result depends only on that entry and the entries before it. It never
//! depends on a clock or a random number; even the time of an order is written in the entry. So all replicas sell the
//! mug to the same customer, and reject the other one. What remains is to keep the logs identical while processes crash
//! and messages get lost.
//!
//! # Leaders, terms and quorums
//!
//! One replica is the *leader*. Only the leader creates entries, and the *followers* copy them. An idle leader sends
//! *heartbeats* to show that it is alive. A follower that stops hearing from the leader becomes a *candidate* and asks
//! the others for their votes (section 5.2).
//!
//! Each election starts a new *term*, with a higher number. A replica votes for at most one candidate in a term, and
//! persists that vote before it replies. A candidate needs the votes of a *quorum*, which is a majority of the voting
//! replicas. Any two majorities have a replica in common, so a term has at most one leader. Raft's messages carry the
//! sender's term. A replica rejects a leader of an older term, and a leader that learns of a newer term steps down.
//!
//! # Committing an entry
//!
//! The leader appends an entry to its log, marked with the current term, and sends it to the followers. It also sends
//! the index and term of the entry before it. A follower accepts the new entry only if it has that previous one;
//! otherwise the leader goes back until the two logs match (section 5.3). So if two logs have an entry with the same
//! index and term, they are identical up to that entry. The pair is called a *log id*.
//!
//! An entry is *committed* once the leader that created it knows that a quorum has synced it to disk. That also commits
//! all entries before it. Only committed entries are applied. They are never lost, because a replica refuses to vote
//! for a candidate whose log is older than its own (section 5.4.1): every quorum of voters includes a replica that has
//! the entry.
//!
//! ```text
//! index         41   42   43       (each cell shows the term of the entry)
//! replica 3      5    5    5       leader of term 5
//! replica 2      5    5
//! replica 1      5
//! ```
//!
//! Here entry 42 is on two of three disks, so it is committed. Entry 43 is not. Now replica 3 crashes:
//!
//! 1. Replica 1 cannot win an election, because replica 2 has a newer log and refuses its vote. Replica 2 wins term 6.
//! 2. The new leader has all committed entries, but does not know which ones they are. It appends an empty entry, which
//!    gets index 43 and term 6. Once that is committed, so is everything before it (section 5.4.2). Only then does the
//!    leader accept requests.
//! 3. Replica 3 returns as a follower. Its entry 43 of term 5 conflicts with the leader's, so it *truncates* its log.
//!
//! The trade in the lost entry was never acknowledged. But a client without a response cannot know whether its entry
//! was lost, like 43, or committed, like 42. So every operation has an *idempotency key*, and the state remembers the
//! outcome of each key. The frontend retries the operation, and it takes effect exactly once in either case.
//!
//! # Reads
//!
//! A partitioned leader does not know that it has been replaced, and its state may be stale. So before it serves a
//! read, it confirms with a quorum that it still leads, and waits until it has applied everything that was committed
//! when the read arrived. This is known as *ReadIndex*, and makes reads *linearizable* without a log entry.
//!
//! # Snapshots and members
//!
//! The log cannot grow forever. A replica takes a *snapshot* of its state, and may then *purge* the entries that the
//! snapshot covers (section 7). A follower that needs purged entries receives the snapshot instead.
//!
//! The list of replicas, the *membership*, is itself stored in log entries. A new replica starts as a *learner*, which
//! receives the log but does not vote. While the set of voters changes, a quorum needs a majority of both the old and
//! the new set (section 6).
//!
//! # What this crate adds
//!
//! - **Caches that are never stale.** The catalog and the frontends serve lookups from copies of the stocks. The leader
//!   holds back the response to a trade until no copy can show the old quantity: see [`catalog_sync`].
//! - **Batching.** Under load, many requests share one entry, and thereby one fsync: see [`proposer`].
//! - **Fast failover.** Followers see that the leader's connections have closed, and need not wait for a timeout. A
//!   leader transfers leadership to another replica before it stops, if no frontend can reach it, or if that replica
//!   has a much shorter round trip to a quorum: see [`leadership`].
//! - **Corruption detection.** Raft assumes that a disk keeps what it has synced. We check that ([`raft`]). A replica
//!   that has lost its log never votes under its old id again ([`membership`]), and repairs itself ([`startup`]).
//! - **Disaster recovery.** If most replicas are lost, an operator creates a new cluster from a backup, or from the
//!   remaining disks: see [`backup`].
//!
//! `docs/internals/openraft.md` lists where we go beyond plain Raft, and why each addition is safe.
//!
//! # What to read
//!
//! `docs/internals/reading-list.md` links the functions on four paths: a trade, an election, and a catch-up by log and
//! by snapshot. If you know openraft, you can also start with [`adapters`], which implements its three traits.
//!
//! Each module imports only those before it: [`metrics`], [`raft`], [`state_machine`], [`membership`], [`backup`],
//! [`network`], [`adapters`], [`leadership`], [`catalog_sync`], [`proposer`], [`node`], `jobs`, [`replica`], [`http`],
//! [`startup`].

pub mod adapters;
pub mod backup;
pub mod catalog_sync;
mod cli;
pub mod http;
mod jobs;
pub mod leadership;
pub mod membership;
pub mod metrics;
pub mod network;
pub mod node;
pub mod proposer;
pub mod raft;
pub mod replica;
pub mod startup;
pub mod state_machine;

pub use crate::cli::main;
pub use bazaar_runtime::storage::snapshot_dir;
