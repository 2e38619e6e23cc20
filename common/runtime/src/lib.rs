//! The runtime shared by all stock bazaar servers.
//!
//! The order replicas, the catalog and the frontends do different work, but they all start, listen, call each other,
//! report and stop in the same way. This crate has that common code, so that a limit or a security check is written
//! once and holds on every port. The rules of the shop are in `bazaar_shop`, and the messages in `bazaar_protocol`.
//!
//! # The parts
//!
//! | module | job |
//! |---|---|
//! | [`process`] | Starts and stops a process: arguments, logs, runtime, signals. |
//! | [`http`] | Serves HTTP, with limits on connections, bodies and time. |
//! | [`link`] | Keeps persistent connections between processes. Trades, Raft messages and leases travel over them. |
//! | [`client`], [`connection`], [`dns`] | Open connections, and make the rare calls that need no link. |
//! | [`security`] | Encrypts connections, and decides who may send which request. |
//! | [`telemetry`] | Writes logs, metrics, traces and warnings. |
//! | [`storage`], [`backup`] | Guard the data directory and its disk, and define the format of a backup. |
//! | [`text_file`] | Reads the text files that users name, up to a size limit. |
//! | [`openapi`] | Builds the description of a listener's API from its handlers. |
//!
//! # Invariants
//!
//! - A client cannot make a server use unlimited memory, connections or time. Where clients compete for a resource,
//!   each one gets only a share of it.
//! - A listener that other machines can reach uses TLS, unless the operator has passed `--insecure`.
//! - Slow work stays off the runtime threads, because those threads must respond to heartbeats and renew leases in
//!   time. Even log lines are written by a separate thread.
//!
//! # Example: the life of a server
//!
//! ```text
//! main_with          starts the log and the runtime, and turns SIGTERM into a cancelled token
//!   load_config      reads the configuration file, and applies the security flags
//!   bind             opens a port; fails if other machines could reach it without TLS
//!   openapi::finish  turns the handlers into routes, and adds GET /openapi.json
//!   serve            serves requests until the token is cancelled, then drains those in flight
//! main_with          flushes the log, and exits with code 0, or 1 after an error
//! ```
//!
//! # Where to begin
//!
//! Read [`process::start::main_with`] first, and then the introductions of [`http`] and [`link`]. The files `cli.rs`
//! and `startup.rs` of the frontend show a whole server that is built from these parts.

pub mod backup;
pub mod client;
pub mod connection;
pub mod dns;
pub mod http;
pub mod link;
pub mod openapi;
pub mod process;
pub mod security;
pub mod storage;
pub mod telemetry;
#[cfg(test)]
mod testing;
pub mod text_file;

pub use crate::{
    client::{CallError, Caller},
    http::{
        error::ApiFailure,
        extract::{Json, JsonResponse, Payload, Query},
        middleware::HttpService,
        routes::Routes,
        serve::{HttpLimits, serve},
    },
    process::{
        check::{check, listener_line, parse_listener},
        clock::{Clock, ticks},
        offload::offload,
        start::{CommonArgs, bind},
        supervise::ended_early,
    },
    security::{args::SecurityArgs, auth::Auth, tls::Tls},
    storage::anchor::Shown,
    telemetry::request_context::{RequestContext, RequestId},
};
