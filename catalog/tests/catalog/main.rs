//! Tests an in-process catalog with a fake leader and fake frontends.

mod check;
mod description;
mod first_start;
mod http;
mod limits;
mod support;
