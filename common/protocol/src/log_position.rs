//! The position of an entry in the Raft log.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A log entry, by its term and index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct LogPosition {
    // The term comes first, so that positions are ordered as in Raft: any entry of a later term is the newer one.
    pub term: u64,
    pub index: u64,
}
