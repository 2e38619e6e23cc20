//! An order replica: one of the processes that together decide every trade and store every order.
//!
//! The rules of the shop are in the crate `bazaar_shop`. This crate runs them on several machines, usually three, so
//! that the shop survives the loss of one. The replicas agree by the [Raft](https://raft.github.io) protocol. The
//! library openraft implements the protocol; this crate gives it a disk, a network and a state, and builds a service
//! around it. This page teaches as much Raft as you need to read the code. Section numbers refer to the Raft paper, "In
//! Search of an Understandable Consensus Algorithm" (extended version).
//!
//! # One log, many copies of the state
//!
//! Suppose that one mug is left, and that two customers try to buy it at the same moment. If each replica decided by
//! itself, two of them could sell the same mug. So no replica decides a trade when it arrives. The replicas first agree
//! on the *order* of all requests, by writing them into a *log*: a list of entries, numbered by their *index*. Then
//! each replica *applies* the entries, one after the other, to its own copy of the stocks and orders, which Raft calls
//! the *state machine*.
//!
//! The result of applying an entry depends only on that entry and the entries before it. It never depends on a clock or
//! a random number; even the time of an order is written in the entry. So all replicas sell the mug to the same
//! customer, and reject the other one. What remains is to keep the logs equal while processes crash and messages get
//! lost.
//!
//! # Leaders, terms and quorums
//!
//! One replica is the *leader*. Only the leader creates entries, and the *followers* copy them. An idle leader sends
//! *heartbeats* to show that it is alive. A follower that stops hearing the leader becomes a *candidate*, and asks the
//! others for their votes (section 5.2).
//!
//! Each election begins a new *term*, and terms are numbered upwards. A replica votes for at most one candidate in a
//! term, and stores that vote on its disk before it replies. A candidate needs the votes of a *quorum*, which is a
//! majority of the voting replicas. Any two majorities have a replica in common, so a term has at most one leader.
//! Raft's messages carry the term of their sender. A replica rejects a leader of an older term, and a leader that
//! learns of a newer term steps down.
//!
//! # Committing an entry
//!
//! The leader appends an entry to its log, marked with the current term, and sends it to the followers. It also names
//! the index and term of the entry before it. A follower accepts the new entry only if it has that previous one;
//! otherwise the leader goes back until the two logs match (section 5.3). So if two logs have an entry with the same
//! index and term, they are equal up to that entry. The pair is called a *log id*.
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
//!    leader take requests.
//! 3. Replica 3 returns as a follower. Its entry 43 of term 5 conflicts with the leader's, so it *truncates* its log.
//!
//! The trade in the lost entry was never acknowledged. But a client without a response cannot know whether its entry
//! was lost, like 43, or committed, like 42. So every operation has an *idempotency key*, and the state remembers the
//! outcome of each key. The frontend sends the operation again, and it takes effect once in either case.
//!
//! # Reads
//!
//! A leader that is cut off does not know that it has been replaced, and its state may be out of date. So before it
//! answers a read, it confirms with a quorum that it still leads, and waits until it has applied everything that was
//! committed when the read arrived. This is known as *ReadIndex*, and needs no log entry.
//!
//! # Snapshots and members
//!
//! The log cannot grow for ever. A replica takes a *snapshot* of its state, and may then *purge* the entries that the
//! snapshot covers (section 7). A follower that needs purged entries receives the snapshot instead.
//!
//! The list of replicas, the *membership*, is itself stored in log entries. A new replica begins as a *learner*, which
//! receives the log but does not vote. While the set of voters changes, a quorum needs a majority of both the old and
//! the new set (section 6).
//!
//! # What this crate adds
//!
//! - **Caches that are never stale.** The catalog and the frontends answer lookups from copies of the stocks. The
//!   leader holds back the response to a trade until no copy can show the old quantity: see [`catalog_sync`].
//! - **Batches.** Under load, many requests share one entry, and thereby one fsync: see [`proposer`].
//! - **Quick failovers.** Followers see that the leader's connections have closed, and need not wait for a timeout. A
//!   leader hands over to another replica before it stops, if no frontend can reach it, or if that replica has a much
//!   shorter round trip to a quorum: see [`leadership`].
//! - **Distrust of disks.** Raft assumes that a disk keeps what it has synced. We check that ([`raft`]). A replica that
//!   has lost its log never votes under its old id again ([`membership`]), and repairs itself ([`startup`]).
//! - **A way back from a disaster.** If most replicas are lost, an operator creates a new cluster from a backup, or
//!   from the remaining disks: see [`backup`].
//!
//! `docs/internals/openraft.md` lists where we go beyond plain Raft, and why each addition is safe.
//!
//! # Where to begin
//!
//! Follow a trade. [`http`] receives the request, and [`node`] checks that this replica leads. The [`proposer`] adds
//! the trade to a log entry. Raft sends the entry over the [`network`] to a quorum of [log stores](raft::log_store),
//! and the [`state_machine`] applies it. Finally [`catalog_sync`] tells the catalog, and releases the response.
//!
//! Each module imports only those before it: [`metrics`], [`raft`], [`state_machine`], [`membership`], [`backup`],
//! [`network`], [`leadership`], [`catalog_sync`], [`proposer`], [`node`], [`http`], [`startup`].

pub mod backup;
pub mod catalog_sync;
mod cli;
pub mod http;
pub mod leadership;
pub mod membership;
pub mod metrics;
pub mod network;
pub mod node;
pub mod proposer;
pub mod raft;
pub mod startup;
pub mod state_machine;

pub use crate::cli::main;
pub use bazaar_runtime::storage::snapshot_dir;
