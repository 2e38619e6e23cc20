//! A simulation of the whole service in one thread and in virtual time, with random faults. The same seed gives the
//! same run. `docs/reliability.md` says how to start one.
//!
//! The decisions are the real ones: gateway and cache of the frontend, the catalog's ledger, proposer, publisher, release
//! and apply of the replicas. Code around them that does I/O is written again here. If you change one side, change the
//! other:
//!
//! | service | simulation |
//! |---|---|
//! | `order-raft/src`: `node/{mod,background}.rs`, `proposer/task.rs`, `catalog_sync/{task,gate}.rs` | `replica.rs` |
//! | the state database and its snapshots | `state.rs` |
//! | `catalog/src`: `catalog/`, `lease.rs` | `catalog.rs` |
//! | `frontend/src`: `lookup/{mod,link}.rs`, `leader_client/task.rs` | `frontend.rs` |
//! | openraft and the log store | `raft.rs`, an abstract Raft |
//!
//! Messages of the lease connections are lost, repeated and reordered one by one, which includes all that reconnecting can
//! do. The delay budgets (R10) are left out: they only withhold leases, and runs without leases would test little.
//!
//! `script.rs` draws a run from its seed: clients, network conditions and faults. `faults.rs` carries the faults out,
//! and `scenarios.rs` combines those that chance alone would rarely combine. `oracle.rs` checks every response. `counters.rs`
//! counts what happened, because a fault that never happens tests nothing; count every new fault there.
//!
//! The first failing run is reduced to fewer operations and faults (`shrink.rs`). Delays are drawn during a run, so the
//! reduced run is a different run that also fails.

pub mod clock;
pub mod counters;
pub mod message;
pub mod oracle;
pub mod plan;
pub mod processes;
pub mod raft;
mod script;
pub mod shrink;
pub mod state;
pub mod world;
