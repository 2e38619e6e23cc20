//! A cluster is created, changes its members, and is upgraded.

mod bootstrap;
mod members;
mod released;
mod upgrade;
