//! The routes of the service listener and the admin listener.

pub mod admin;
pub(crate) mod openapi;
pub mod service;
