//! Routes with their OpenAPI 3.1 description.
//!
//! One call adds a route and its description, so that neither can be missing. Only legacy forms have no description.
//! Listeners serve their description at `GET /openapi.json`.

mod body;
mod errors;
pub mod headers;
mod operation;
mod routes;
pub mod schemas;

pub use self::{
    body::Body,
    operation::Operation,
    routes::{About, Routes},
};
