//! Runs the CLI against a fake server.

mod commands;
mod exits;
mod experiments;
mod fake;
mod files;
mod flags;
mod lists;
mod local_cluster;
mod operations;
mod pages;
mod stocks;
mod streams;
mod support;
mod trading;
