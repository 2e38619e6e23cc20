//! The routes of the service listener and the admin listener.

pub mod admin;
mod backup;
mod gauges;
pub(crate) mod openapi;
pub mod service;
