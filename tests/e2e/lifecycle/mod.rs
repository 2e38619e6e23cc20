//! A cluster is created, changes its members, and is upgraded.

mod bootstrap;
mod members;
mod mistakes;
mod processors;
mod released;
mod upgrade;
