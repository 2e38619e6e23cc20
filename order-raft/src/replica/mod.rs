//! A running replica: all its parts, connected to each other.
//!
//! `start.rs` starts Raft, builds the parts around it, and starts the jobs. The result is a [`Replica`], which the HTTP
//! handlers share. No part and no job refers back to it.

mod health;
pub(crate) mod start;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use parking_lot::Mutex;

use crate::{
    catalog_sync::{gate::Gate, holder::CatalogHolder},
    jobs::{divergence::Comparisons, log_purge::LogPurger},
    leadership::{frontends::Frontends, preference::TimerLag, transfer::Transfers, view::ClusterView},
    node::{Node, members::MemberChanges, report::Reporter},
    raft::{events::Events, log_store::LogStore},
    state_machine::{ReplicatedState, condition::Condition},
};

/// The parts of a running replica.
pub struct Replica {
    pub(crate) node: Arc<Node>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) members: Arc<MemberChanges>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) purger: LogPurger,
    pub(crate) frontends: Arc<Frontends>,
    pub(crate) catalog: Arc<CatalogHolder>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) state: Arc<ReplicatedState>,
    pub(crate) log: LogStore,
    pub(crate) condition: Arc<Condition>,
    pub(crate) events: Arc<Events>,
    /// The data directory.
    pub(crate) data: PathBuf,
    pub(crate) comparisons: Arc<Comparisons>,
    pub(crate) timer_lag: Arc<Mutex<TimerLag>>,
    /// Warnings from the connected frontends and catalog, by process.
    pub(crate) heard_warnings: Mutex<BTreeMap<String, Vec<String>>>,
}
