//! The routes of the service and admin listeners.
//!
//! A replica has three listeners, so that each kind of caller can be given access to its own port. The peer listener
//! carries Raft's messages, and belongs to [`crate::network`]. This module serves the other two:
//!
//! - The **service listener** ([`service`]) accepts trades and reads. Frontends and the catalog open persistent links
//!   to it (`links.rs`). Trades and order reads are also available as plain JSON requests.
//! - The **admin listener** ([`admin`]) shows Raft's state and the metrics (`gauges.rs`), sends backups (`backup.rs`),
//!   restores them ([`restore`]), and accepts operator commands, such as membership changes.
//!
//! The handlers parse a request, authorise the caller, and leave the decisions to the parts of a
//! [`crate::replica::Replica`].
//!
//! # Example
//!
//! A frontend sends a batch of trades over its link. `links.rs` passes it to `submit.rs`, which checks its size
//! and hands it to the node. On the leader, the call returns one decision for each trade, once the entry is committed,
//! applied and released. A follower returns the error `not_leader` with the leader's id, and the frontend retries
//! there.
//!
//! # Invariants
//!
//! - Only a ready leader serves trades and order reads. The admin listener's views of the log and the state are local:
//!   any replica serves them, and they may show trades that are not acknowledged yet.
//! - With TLS, each group of routes admits only certain kinds of processes. The `routes` functions list them.
//! - The doc comments of handlers with `#[utoipa::path]` are published in the OpenAPI description.
//!
//! Start with [`service::routes`], then read `LinkedClient::serve` in `links.rs`.

pub mod admin;
pub(crate) mod backup;
mod gauges;
mod links;
mod outline;
pub mod restore;
pub mod service;
mod submit;
#[cfg(test)]
mod tests;

use bazaar_protocol::ErrorKind;

/// The errors of requests that need a ready leader.
const LEADER_ERRORS: [ErrorKind; 3] = [ErrorKind::NotLeader, ErrorKind::NoLeader, ErrorKind::NoQuorum];
