//! Cluster bootstrap, membership changes and upgrades.

mod bootstrap;
mod members;
mod mistakes;
mod processors;
mod released;
mod upgrade;
