//! State shared by the admin handlers.

use std::{path::PathBuf, sync::Arc};

use crate::{
    catalog_sync::gate::Gate,
    node::Node,
    raft::{events::Events, log_store::LogStore},
    state_machine,
};

/// The state exposed by the admin routes and metrics.
pub struct Admin {
    pub node: Arc<Node>,
    pub state: Arc<state_machine::ReplicatedState>,
    pub log: LogStore,
    pub gate: Arc<Gate>,
    pub events: Arc<Events>,
    /// The data directory.
    pub data: PathBuf,
}
