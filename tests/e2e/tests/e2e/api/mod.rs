//! What clients of the HTTP API see.

mod bad_input;
mod exactly_once;
mod large;
mod python;
pub(crate) mod stream;
