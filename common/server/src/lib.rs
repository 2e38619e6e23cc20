//! The infrastructure that all processes share: startup, configuration, logs, metrics, listeners, the HTTP server, calls
//! between processes, and graceful shutdown.
//!
//! Each module uses only those before it: `dns`, `storage`, `backup`, `telemetry`, `security`, `client`, `process`,
//! `http`, `link`, `openapi`.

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
    telemetry::request_context::{RequestContext, RequestId},
};
