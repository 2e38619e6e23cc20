//! Tests of a catalog in this process, with a fake leader and fake frontends.

mod description;
mod http;
mod limits;
mod support;
