//! The stock bazaar's wire protocol: internal messages and API types.
//!
//! Three kinds of servers and the CLI must agree on every message. So each message is defined once, here, and both its
//! sender and its receiver use that definition. The business rules are in `bazaar_shop`, and the code that moves the
//! bytes is in `bazaar_runtime`.
//!
//! # The parts
//!
//! | module | contents |
//! |---|---|
//! | [`api`] | The JSON bodies of the HTTP interfaces. |
//! | [`internal`], [`query`] | The binary messages on the links between our servers. |
//! | [`error`] | The one error type that clients see. |
//! | [`connection`] | Where a token may be sent, and what a failed connection means. |
//! | [`config`] | The files that operators write. |
//! | [`input`] | Numbers and other text that people type. |
//! | [`status`] | What processes report about themselves, and what that means for the cluster. |
//! | [`delay_budget`], [`monotonic_time`] | Lease arithmetic shared by several servers. |
//! | [`limits`], [`operations`], [`text`] | Request size limits, operations as text, and escaping. |
//!
//! # Invariants
//!
//! - Nothing here opens a socket or a file.
//! - Binary messages carry no field names, so the order of fields and variants is part of the format.
//! - The error of a failed trade says whether the trade may have happened ([`CommitStatus`]).
//!
//! # The feature `internal`
//!
//! This crate and `bazaar_shop` are published only because the client library `stock-bazaar` exposes some of their
//! types. The feature `internal` adds what only our binaries need, with its dependencies. Without it, the types that
//! may grow are `non_exhaustive`. Our binaries keep the compiler's exhaustiveness checks.
//!
//! # An example
//!
//! A trade passes through these types:
//!
//! ```text
//! client   -> frontend   api::TradeBody                 JSON
//! frontend -> leader     internal::ToReplica::Submit    binary
//! leader   -> catalog    internal::PublishBatch         binary
//! catalog  -> leader     internal::PublishReply         binary
//! leader   -> frontend   internal::Submitted            binary
//! frontend -> client     api::OrderView, or ApiError    JSON
//! ```
//!
//! # Where to begin reading
//!
//! Read [`api::TradeBody`] and [`ApiError`] for the client side and [`internal`] for the server side.

pub mod api;
mod cluster_id;
#[cfg(feature = "internal")]
pub mod config;
pub mod connection;
#[cfg(feature = "internal")]
pub mod delay_budget;
pub mod error;
#[cfg(feature = "internal")]
pub mod input;
#[cfg(feature = "internal")]
pub mod internal;
pub mod limits;
#[cfg(feature = "internal")]
mod log_position;
#[cfg(feature = "internal")]
pub mod monotonic_time;
pub mod operations;
#[cfg(feature = "internal")]
pub mod query;
mod replica_id;
#[cfg(feature = "internal")]
pub mod samples;
#[cfg(feature = "internal")]
pub mod status;
pub mod text;

pub use crate::{
    api::cluster_number::ClusterNumber,
    cluster_id::ClusterId,
    error::{ApiError, Attempt, CommitStatus, ErrorKind},
    replica_id::ReplicaId,
};
#[cfg(feature = "internal")]
pub use crate::{config::address::Address, log_position::LogPosition, monotonic_time::MonotonicTime};
