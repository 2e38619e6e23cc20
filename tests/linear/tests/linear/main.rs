//! Tests the linearizability checker against brute force and known histories.

mod brute_force;
mod command;
mod common;
mod known;
mod long;
mod shop;
