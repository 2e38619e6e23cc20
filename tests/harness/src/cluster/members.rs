//! Replaces replicas.

use anyhow::Result;

use super::{Cluster, Name};
use crate::faults::disk::empty_directory;

impl Cluster {
    /// Deletes a replica's data and adds it again as a new member.
    pub async fn replace(&mut self, id: u64) -> Result<()> {
        self.wipe(id)?;
        self.add_replacement(id).await
    }

    /// Kills a replica and deletes its data.
    pub fn wipe(&mut self, id: u64) -> Result<()> {
        self.kill(Name::Replica(id));
        empty_directory(&self.data(Name::Replica(id)))
    }

    /// Starts a replica without data and adds it to the cluster as a new member.
    pub async fn add_replacement(&mut self, id: u64) -> Result<()> {
        self.launch(Name::Replica(id))?;
        self.wait_role(id, "joining").await?;
        self.run_bazaar("replace", &["members", "replace", &id.to_string()]).await?;
        self.wait_ready(Name::Replica(id)).await
    }
}
