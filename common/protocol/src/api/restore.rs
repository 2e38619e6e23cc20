//! What `bazaar restore` and a replica send each other (ADR 0033).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::InitialMember;
use crate::{ClusterId, LogPosition, ReplicaId};

/// The admin route that returns a [`RestoreView`], and takes a [`SwitchRequest`].
pub const RESTORE_PATH: &str = "/admin/restore";
/// The admin route that takes a backup, with an [`UploadQuery`].
pub const UPLOAD_PATH: &str = "/admin/restore/backup";

/// The cluster that a restore creates. Together with the backup, it determines the first state of every member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestorePlan {
    pub cluster_id: ClusterId,
    /// The id of the backup, which is the hash of its manifest.
    pub backup: String,
    /// New baskets get higher ids than this.
    pub last_basket: u64,
    pub members: Vec<InitialMember>,
    /// The voters of the old cluster, as each replica knew them. A rerun may no longer reach any replica that does.
    pub old_voters: BTreeSet<Vec<ReplicaId>>,
}

impl RestorePlan {
    /// Whether replica `id` can join this cluster with `upload`.
    pub fn names(&self, id: ReplicaId, upload: &Upload) -> bool {
        upload.backup == self.backup
            && self.members.iter().any(|it| (it.id, it.incarnation) == (id, upload.incarnation))
    }
}

/// A backup that a replica has received and verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The id of the backup.
    pub backup: String,
    /// The incarnation with which the replica would start. A switch consumes the upload, so a replica that loses its
    /// disk afterwards cannot vote under the same Raft id again (ADR 0008).
    pub incarnation: u64,
}

/// The query of an upload.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UploadQuery {
    /// As in a [`SwitchRequest`], which would otherwise leave the upload unused.
    pub discard_orders: Option<ClusterId>,
}

/// Tells a replica to set its data aside and restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SwitchRequest {
    /// The cluster in which it starts. With `None`, it starts empty and waits to be replaced.
    pub plan: Option<RestorePlan>,
    /// The operator's consent. A replica that has data requires the id of its own cluster here.
    pub discard_orders: Option<ClusterId>,
}

/// What a replica has that matters to a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreView {
    pub id: ReplicaId,
    /// The cluster whose data it has, or `None` if it has no data.
    pub cluster_id: Option<ClusterId>,
    pub upload: Option<Upload>,
    /// The result of its last switch.
    pub switched: Option<Switched>,
}

/// A completed switch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switched {
    pub plan: Option<RestorePlan>,
    /// `None` if the replica had no data.
    pub set_aside: Option<SetAside>,
}

/// The data that a replica had before a switch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAside {
    pub cluster_id: ClusterId,
    /// The path on the replica's machine. `bazaar recover` can read this directory.
    pub directory: String,
    /// `None` if the data is too corrupt to count them.
    pub orders: Option<OrderCount>,
}

/// The orders in a data directory, including those that are only in its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderCount {
    /// The last entry. Among a majority of replicas, the one with the newest log has every acknowledged order.
    pub log_end: LogPosition,
    pub total: u64,
    pub not_in_backup: u64,
}
