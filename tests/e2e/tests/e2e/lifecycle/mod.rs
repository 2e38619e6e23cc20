//! A cluster is created and started, changes its members, and is upgraded.

mod bootstrap;
mod members;
mod released;
mod starts;
mod upgrade;
