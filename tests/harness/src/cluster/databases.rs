//! Compares the databases of all replicas.

use anyhow::{Result, ensure};
use bazaar_order_raft::state_machine::{
    snapshot::current_generation,
    store::{Row, StateDb},
};

use super::{Cluster, Name, REPLICAS};
use bazaar_runtime::process::output::print_line;

use crate::wait_until;

impl Cluster {
    /// Waits until all replicas have applied the same log entries, kills all processes, and compares the databases row by row:
    /// orders, outcomes of keys, stocks, totals and digests.
    pub async fn check_identical_state(&mut self) -> Result<()> {
        let applied =
            wait_until("all replicas have applied the same log entries", || async { self.applied_by_all().await })
                .await?;
        for id in REPLICAS {
            // Until then, the newest rows are only in memory.
            wait_until(format!("replica {id} has a snapshot of entry {applied}"), || async {
                let snapshot = format!("{}/admin/snapshot", self.admin_url(id));
                self.client.post(snapshot).send().await.ok()?;
                (self.raft(id).await.ok()?.snapshot?.index >= applied).then_some(())
            })
            .await?;
        }
        self.kill_all()?;
        let mut rows: Option<Vec<Row>> = None;
        for id in REPLICAS {
            let state = self.data(Name::Replica(id)).join("state");
            let stored = StateDb::open_read_only(&current_generation(&state)?)?.dump()?;
            let first = rows.get_or_insert_with(|| stored.clone());
            ensure!(
                *first == stored,
                "replicas {} and {id} store different rows: {}",
                REPLICAS[0],
                difference(first, &stored)
            );
        }
        print_line(format_args!(
            "all replicas store the same {} rows at log index {applied}",
            rows.map_or(0, |rows| rows.len())
        ));
        Ok(())
    }

    /// The last applied log index, if it is the same on all replicas.
    async fn applied_by_all(&self) -> Option<u64> {
        let mut all = None;
        for id in REPLICAS {
            let (_, health) = self.get(&format!("{}/health", self.url_of(Name::Replica(id)))).await.ok()?;
            let applied = health["data"]["applied"].as_u64()?;
            if *all.get_or_insert(applied) != applied {
                return None;
            }
        }
        all
    }
}

/// Describes the first rows that differ.
fn difference(these: &[Row], those: &[Row]) -> String {
    let place = these.iter().zip(those).take_while(|(this, that)| this == that).count();
    let text = |rows: &[Row]| rows.get(place).map(|(key, value)| format!("{} = {value:?}", key.escape_ascii()));
    format!("{:?}, {:?}", text(these), text(those))
}
