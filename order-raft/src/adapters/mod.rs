//! Our implementations of openraft's traits. If you know openraft, start here.
//!
//! openraft runs the protocol, and leaves three things to the application:
//!
//! | module | trait | what openraft asks for | machinery below it |
//! |---|---|---|---|
//! | [`log_storage`] | `RaftLogStorage` | Keep the log and the vote on disk. | [`crate::raft::log_store`] |
//! | [`state_machine`] | `RaftStateMachine` | Apply committed entries, and take and install snapshots. | [`crate::state_machine`] |
//! | [`network`] | `RaftNetworkV2` | Send votes, entries and snapshots to another replica. | [`crate::network`] |
//!
//! Each module has the rules that Raft imposes, such as what must be durable before a reply. How bytes reach a disk or
//! a peer is left to the machinery. Incoming messages need no trait: `network/server.rs` passes them to Raft.
//!
//! [`TypeConfig`] names our types for ids, entries and responses. `start_raft` in `replica/start.rs` gives the three
//! implementations to `openraft::Raft::new`.

pub mod log_storage;
pub mod network;
pub mod state_machine;

use self::state_machine::StateMachine;
use crate::raft::types::TypeConfig;

/// The handle of openraft's running Raft instance.
pub type OrderRaft = openraft::Raft<TypeConfig, StateMachine>;
