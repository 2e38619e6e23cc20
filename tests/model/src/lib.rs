//! A model checker that searches for stale lookups: it tries every interleaving within the bounds of a scenario.
//! `docs/internals/leases.md` describes the rules, `docs/internals/reliability.md` the results.
//!
//! The model uses the real [`Release`](bazaar_order_raft::catalog_sync::lease::Release),
//! [`Announcer`](bazaar_order_raft::catalog_sync::announcer::Announcer) and
//! [`Promises`](bazaar_order_raft::network::Promises) of the replicas,
//! [`Mirror`](bazaar_catalog::mirror::Mirror) of the catalog, and [`Cache`](bazaar_frontend::lookup::cache::Cache) of
//! the frontend. It reimplements the code around them that does I/O. If you change one side, change the other:
//!
//! | service | model |
//! |---|---|
//! | `Gate::released`, `jobs::leases::grant`, `network/{append, server}.rs`, `jobs/leases.rs` | `replica.rs` |
//! | `Node::read`, the proposer's responses, `Publishing::follow_announcements` | `properties.rs` |
//! | `catalog/src/{catalog/, lease.rs}`, `frontend/src/lookup/{mod, link}.rs` | `step.rs` |
//!
//! The publisher and the delay budgets only withhold leases (R10). The model leaves them out, because it tries
//! every run both with and without each grant.
//!
//! After each event, the model gives every response that is possible at that moment and compares it with all earlier
//! ones. A model in which nothing happens would pass, so each scenario lists goals that the search must reach
//! (`goals.rs`).
//!
//! In a trace, numbered lines are events and the lines below them are their effects. L1 to L3 are replicas, A and B
//! frontends, S and U stocks; a tick is a millisecond. The violation appears after the last event, but an earlier event
//! may have caused it.

pub mod action;
pub mod bounds;
pub mod goals;
pub mod link;
pub mod log;
pub mod part;
pub mod properties;
pub mod replica;
pub mod scenarios;
pub mod search;
pub mod state;
pub mod step;
pub mod trace;
