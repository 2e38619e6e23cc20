//! Keeps a restore or a recovery from discarding acknowledged orders without the operator's consent.
//!
//! The guard compares the new data with the cluster at the configured addresses. It is stateless, so it works from any
//! machine. If it cannot find out what would be lost, it asks for consent too.
//!
//! Consent identifies the cluster whose orders may be discarded. Every restore creates a cluster with a new id, so the
//! same command, rerun from the shell history, cannot discard the orders created since, as long as any process reports
//! that id.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context as _, Result, bail};
use bazaar_protocol::{
    ErrorKind,
    api::{Health, Role},
    config::ReadConsistency,
};
use bazaar_runtime::{
    backup::Restored,
    storage::data_dir::{BOOTSTRAPPED_FILE, CLUSTER_ID_FILE},
};
use clap::Args;
use futures::future::join_all;

use crate::{
    api::admin::{Replica, stocks_at},
    context::Context,
    local_cluster::{binaries::run_job, local_credentials},
    location::implied_data,
    output::{
        counted,
        exit::{CliError, Exit, Failure, with_hint},
    },
};

/// Placeholder for the old cluster's id if no process reports it.
const UNKNOWN_CLUSTER: &str = "unknown";
/// What a script passes when it reruns a restore of the same data that has passed this guard and stopped the replicas.
const INTERRUPTED: &str = "interrupted";

#[derive(Debug, Args)]
pub(super) struct Consent {
    /// Accept the loss of this cluster's newer orders. Without this flag, the command reports how many there are and
    /// which value to pass.
    #[arg(long, value_name = "CLUSTER")]
    discard_orders: Vec<String>,
}

/// The data directories that a restore or a recovery has just created.
pub(super) struct NewCluster<'a> {
    pub(super) data: &'a Path,
    pub(super) restored: &'a Restored,
    /// Whether it was recovered from the current, intact logs of a majority.
    pub(super) is_complete: bool,
}

/// Orders of `cluster` that are, or may be, missing from the new cluster.
struct Loss {
    cluster: String,
    description: String,
    /// Whether a majority of the replicas has responded.
    is_counted: bool,
}

impl Loss {
    fn is_accepted_by(&self, value: &str) -> bool {
        value == self.cluster || (value == INTERRUPTED && !self.is_counted)
    }
}

impl Consent {
    /// Fails, and deletes the new cluster, if it may be missing acknowledged orders that the operator has not agreed to
    /// discard.
    pub(super) async fn check(&self, context: &Context, new: NewCluster<'_>) -> Result<()> {
        let error = match new.loss(context).await {
            Ok(None) => return Ok(()),
            Ok(Some(loss)) if self.discard_orders.iter().any(|value| loss.is_accepted_by(value)) => return Ok(()),
            Ok(Some(Loss { cluster, description, .. })) => {
                let hint = format!("the cluster is unchanged; to accept the loss, add: --discard-orders {cluster}");
                CliError::new(Exit::Refused, format!("{description}; {hint}")).into()
            }
            Err(error) => error,
        };
        new.delete().with_context(|| format!("{error:#}; also, cannot empty {}", new.data.display()))?;
        Err(error)
    }
}

impl NewCluster<'_> {
    /// Asks the old cluster what it has beyond the new one. `None` if that is known to be nothing.
    async fn loss(&self, context: &Context) -> Result<Option<Loss>> {
        let config = context.cluster()?;
        // A restore must be possible even if the certificates are lost. The replicas then cannot be asked.
        let local_access = local_credentials(context).and_then(|credentials| credentials.access().ok());
        let context = context.connected(local_access).unwrap_or_else(|_| context.clone());
        let caller = context.frontend.caller();
        let replicas = Replica::all(&config, caller);
        // For each cluster, how many orders each of its replicas would lose. One that missed a restore has another cluster.
        let mut losses: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        let mut obstacles = Vec::new();
        let mut is_any_silent = false;
        let mut is_denied = false;
        let mut are_all_empty = true;
        for (replica, health) in replicas.iter().zip(join_all(replicas.iter().map(Replica::health)).await) {
            are_all_empty &= health.as_ref().is_ok_and(Health::has_no_data);
            let obstacle = match health {
                Ok(Health { role, orders, cluster_id: Some(cluster), .. }) if role != Role::Joining => {
                    // A replica that cannot show its digests counts as losing everything.
                    let shared = self.shared_orders(replica, orders).await.unwrap_or(0);
                    losses.entry(cluster).or_default().push(orders - shared);
                    continue;
                }
                Ok(_) => "no usable data".to_owned(),
                Err(failure) => {
                    is_any_silent |= !matches!(failure, Failure::Refused(_));
                    // A request without TLS is invalid for a listener with TLS.
                    is_denied |= failure.is_denied() || failure.kind() == Some(ErrorKind::InvalidRequest);
                    with_hint(&failure)
                }
            };
            obstacles.push(format!("replica {}: {obstacle}", replica.id));
        }
        // Every acknowledged order is on a majority.
        if let Some((cluster, lost)) = losses.iter().find(|(_, lost)| lost.len() >= config.quorum()) {
            return Ok(lost.iter().copied().max().filter(|lost| *lost > 0).map(|lost| Loss {
                cluster: cluster.clone(),
                is_counted: true,
                description: format!("{} of cluster {cluster} would be lost", counted(lost, "acknowledged order")),
            }));
        }

        let obstacles = obstacles.join(", ");
        if is_denied {
            let why =
                format!("cannot query the running replicas for their orders ({obstacles}); fix that, or stop them");
            bail!(CliError::new(Exit::Refused, why));
        }

        // Stopped replicas may have newer orders on their disks. The catalog can identify their cluster, but its stocks
        // prove nothing, because trades continue while it is down.
        let catalog = stocks_at(caller, &caller.url(&config.catalog.service, ""), ReadConsistency::StaleOk).await;
        let local_file = implied_data(&context.config_path()).join(CLUSTER_ID_FILE);
        let cluster = (catalog.ok().and_then(|(_, cluster)| cluster))
            .or_else(|| losses.keys().next_back().cloned())
            .or_else(|| Some(fs::read_to_string(local_file).ok()?.trim().to_owned()));
        let lost_min = losses.values().flatten().copied().max().unwrap_or(0);
        let is_new_installation = are_all_empty && cluster.is_none();
        if is_new_installation || (self.is_complete && !is_any_silent && lost_min == 0) {
            return Ok(None);
        }
        let lost = match lost_min {
            0 => format!("any orders after number {}", self.restored.orders),
            _ => format!("at least {}", counted(lost_min, "acknowledged order")),
        };
        let description = format!("{lost} would be lost; too few replicas can report how many ({obstacles})");
        Ok(Some(Loss { cluster: cluster.unwrap_or(UNKNOWN_CLUSTER.into()), description, is_counted: false }))
    }

    /// How many of a replica's first `orders` the new cluster has too. Comparing the counts is not enough, because a
    /// restored cluster reuses order numbers. So this is a binary search for the last equal digest.
    async fn shared_orders(&self, replica: &Replica, orders: u64) -> Result<u64> {
        let directory = self.data.join(format!("replica-{}", replica.id));
        let mut at_least = 0;
        let mut at_most = orders.min(self.restored.orders);
        // Usually one history is a prefix of the other.
        let mut number = at_most;
        while at_least < at_most {
            let job = ["digest".into(), "--".into(), directory.clone().into(), number.to_string().into()];
            if run_job::<String>(&job).await? == replica.digest(number).await?.digest {
                at_least = number;
            } else {
                at_most = number - 1;
            }
            number = (at_least + at_most).div_ceil(2);
        }
        Ok(at_least)
    }

    /// Leaves the directory empty, so that the command can be run again. It may be a mount point.
    fn delete(&self) -> std::io::Result<()> {
        for file in [BOOTSTRAPPED_FILE, CLUSTER_ID_FILE] {
            fs::remove_file(self.data.join(file))?;
        }
        self.restored.replicas.iter().try_for_each(|id| fs::remove_dir_all(self.data.join(format!("replica-{id}"))))
    }
}
