//! A replica that joins and leaves.

use anyhow::Result;
use rand::RngExt;

use super::{Chaos, expect_recovery};
use crate::{Name, cluster::REPLICAS, faults::disk::empty_directory};

const GUEST: u64 = 4;

impl Chaos {
    pub(super) async fn join_and_leave(&mut self) -> Result<String> {
        let guest = Name::Replica(GUEST);
        self.cluster.write_config(&[&REPLICAS[..], &[GUEST]].concat())?;
        self.cluster.launch(guest)?;
        expect_recovery(&self.traffic, self.cluster.wait_role(GUEST, "joining")).await?;
        self.change("add").await?;
        expect_recovery(&self.traffic, self.cluster.wait_ready(guest)).await?;
        // With four voters, three are a majority. Sometimes the new replica leads.
        if self.rng.random_bool(0.5) {
            expect_recovery(&self.traffic, self.cluster.transfer(GUEST)).await?;
        }
        self.check_recovery_time().await?;
        self.change("remove").await?;
        self.cluster.kill(guest);
        empty_directory(&self.cluster.data(guest))?;
        self.cluster.write_config(&REPLICAS)?;
        Ok(format!("replica {GUEST} joined and left"))
    }

    async fn change(&self, action: &str) -> Result<()> {
        let id = GUEST.to_string();
        expect_recovery(&self.traffic, self.cluster.run_bazaar(action, &["members", action, &id])).await.map(drop)
    }
}
