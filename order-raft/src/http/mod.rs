//! The routes of the service listener and the admin listener.

pub mod admin;
pub(crate) mod backup;
mod gauges;
mod links;
mod outline;
pub mod service;

use bazaar_protocol::ErrorKind;

/// The errors of requests that need a ready leader.
const LEADER_ERRORS: [ErrorKind; 3] = [ErrorKind::NotLeader, ErrorKind::NoLeader, ErrorKind::NoQuorum];
