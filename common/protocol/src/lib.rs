//! What the processes of the stock bazaar say to each other and to their clients.
//!
//! Three kinds of servers and the command `bazaar` must agree on every message. So each message is defined once, here,
//! and both its sender and its receiver use that definition. The business rules are in `bazaar_shop`, and the code that
//! moves the bytes is in `bazaar_runtime`.
//!
//! # The parts
//!
//! | module | contents |
//! |---|---|
//! | [`api`] | The JSON bodies of the HTTP interfaces. |
//! | [`internal`], [`query`] | The binary messages on the links between our servers. |
//! | [`error`] | The one error type that clients see. |
//! | [`connection`] | Where a token may go, and what a failed connection means. |
//! | [`config`] | The files that operators write. |
//! | [`status`] | What processes report about themselves, and what that means for the cluster. |
//! | [`delay_budget`], [`monotonic_time`] | The arithmetic of leases that several servers share. |
//! | [`limits`], [`text`] | The sizes of requests, and operations as text for people. |
//!
//! # Invariants
//!
//! - Nothing here opens a socket or a file.
//! - Binary messages carry no field names, so the order of fields and variants is part of the format.
//! - The error of a failed trade says whether the trade may have happened ([`CommitStatus`]).
//!
//! # The feature `internal`
//!
//! This crate and `bazaar_shop` are published only because the client library `stock-bazaar` shows some of their types.
//! The library turns the feature `internal` off, which leaves out what only our programs need, with its dependencies.
//! The types that may grow are then `non_exhaustive`. Our programs keep the compiler's check that they handle every field.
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
//! Read [`api::TradeBody`] and [`ApiError`] for the view of a client, and [`internal`] for that of the servers.

pub mod api;
#[cfg(feature = "internal")]
pub mod config;
pub mod connection;
#[cfg(feature = "internal")]
pub mod delay_budget;
pub mod error;
#[cfg(feature = "internal")]
pub mod internal;
pub mod limits;
#[cfg(feature = "internal")]
mod log_position;
#[cfg(feature = "internal")]
pub mod monotonic_time;
#[cfg(feature = "internal")]
pub mod query;
mod replica_id;
#[cfg(feature = "internal")]
pub mod status;
pub mod text;

pub use crate::{
    api::cluster_number::ClusterNumber,
    error::{ApiError, Attempt, CommitStatus, ErrorKind},
    replica_id::ReplicaId,
};
#[cfg(feature = "internal")]
pub use crate::{config::address::Address, log_position::LogPosition, monotonic_time::MonotonicTime};
