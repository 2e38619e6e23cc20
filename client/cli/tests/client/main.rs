//! Runs the CLI against a fake server.

mod baskets;
mod canned;
mod commands;
mod counts;
mod cursors;
mod exits;
mod experiment_stocks;
mod experiments;
mod fake;
mod files;
mod flags;
mod guides;
mod lists;
mod local_cluster;
mod operations;
mod pages;
mod replicas;
mod selection;
mod stocks;
mod streams;
mod support;
mod tour;
mod trading;
