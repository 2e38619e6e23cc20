//! `bazaar finalize` ends an upgrade: it raises the cluster version.

use std::time::Instant;

use anyhow::{Result, ensure};
use bazaar_protocol::{api::Finalized, status::health::ClusterState};

use super::{
    members::{Cluster, PAUSE, START_TIMEOUT},
    status,
};
use crate::{
    api::admin::Replica,
    context::Context,
    output::{
        Report,
        exit::{CliError, Exit},
    },
};

/// The end of `bazaar finalize --help`.
pub const EXAMPLES: &str = "\
Examples:
  bazaar finalize

Until then, the cluster behaves like the previous release, and you can install that again without losing an order. \
Afterwards, you can go back only by restoring a backup from before, so take one first. The command refuses unless the \
cluster is healthy and all its processes run the new release. It is safe to repeat.";

/// Runs `bazaar finalize`. The leader checks the releases of all processes that it is connected to. This command adds
/// that the cluster must be healthy, because a new frontend or catalog that does not start is a reason to go back.
pub async fn run(context: &Context) -> Result<()> {
    let cluster = Cluster::new(context)?;
    context.printer.wait_for("the replicas to respond", cluster.list()).await?;
    context.must_match_url().await?;
    let before = cluster.ask_leader(Replica::health).await?;
    let started = Instant::now();
    while before.binary_version > before.cluster_version
        && let status = status::of_selected(context, &[]).await?
        && status.state != ClusterState::Healthy
    {
        // The last process may have only just restarted.
        let why = format!("cannot finalize the upgrade unless the cluster is healthy. {}", status.summary);
        ensure!(started.elapsed() < START_TIMEOUT, CliError::new(Exit::Refused, why));
        tokio::time::sleep(PAUSE).await;
    }
    let Finalized { cluster_version, .. } = cluster.ask_leader(Replica::finalize).await?;
    // If a response was lost, the retry has found nothing left to change.
    context.printer.print(&Finalized { cluster_version, changed: cluster_version > before.cluster_version });
    Ok(())
}

impl Report for Finalized {
    fn to_text(&self, _colour: bool) -> String {
        let version = self.cluster_version;
        if self.changed {
            format!("finalized the upgrade to cluster version {version}")
        } else {
            format!("the cluster has version {version}, the newest that its servers support; nothing changed")
        }
    }
}
