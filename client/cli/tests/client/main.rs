//! Runs the CLI against a fake server.

mod commands;
mod exits;
mod fake;
mod files;
mod flags;
mod lists;
mod pages;
mod stocks;
mod streams;
mod support;
