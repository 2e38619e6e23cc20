//! Asks single processes whether they run and are ready, and waits for those that can become ready by themselves.

use std::time::Duration;

use anyhow::{Result, bail};
use bazaar_protocol::{
    ApiError, ErrorKind,
    api::{Health, Role},
    config::ClusterConfig,
};
use bazaar_runtime::process::occupant;
use tokio::time::{Instant, sleep};

use super::{Listener, LocalCluster, Name, PAUSE, READY_TIMEOUT, did_not_start, servers::users_of};
use crate::{
    api::{admin::ready, frontend::untrusted},
    output::exit::{CliError, Exit, Failure},
};

/// How long a corrupt replica gets to repair itself.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a process gets to become ready before the state of the cluster is consulted. Most starts take less.
const GRACE: Duration = Duration::from_secs(1);

impl LocalCluster {
    /// The pid of a process of this cluster that runs, or is suspended, although `bazaar cluster` has not started it.
    pub(crate) async fn pid_by_hand(&self, name: Name) -> Option<u32> {
        if self.controls(name) {
            return None;
        }
        let (listener, response) = self.connected().ok()?.probe(name, &self.context.cluster().ok()?).await.ok()?;
        // While nothing uses our data, only a frontend that waits for its cluster can belong to this one.
        let is_waiting_frontend = matches!(name, Name::Frontend(_)) && matches!(response, Err(Failure::Api(_)));
        let is_ours = matches!(response, Ok(()) | Err(Failure::Api(_) | Failure::Timeout))
            && users_of(&listener).ok()?.is_empty()
            && (is_waiting_frontend || self.directory.is_in_use().ok()?);
        is_ours.then(|| occupant::of_address(&listener.address))?
    }

    /// Asks a process whether it is ready. Returns the listener that was asked, and the response.
    async fn probe(&self, name: Name, config: &ClusterConfig) -> Result<(Listener, Result<(), Failure>)> {
        // Query a frontend on its admin listener, because the public one may have a certificate from another CA.
        let listener = if matches!(name, Name::Frontend(_)) { "admin" } else { "service" };
        let listener = self.listener_of(name, listener, config).await?;
        let response = ready(self.context.frontend.caller(), &self.url_of(&listener)).await;
        Ok((listener, response))
    }

    /// Waits until a process is ready, or needs a step that the status names, such as starting a majority. The caller
    /// must not hold the directory's lock, because another command may have to start more replicas first.
    /// `is_new` means that the cluster is being created.
    ///
    /// # Errors
    /// If the process exits, has an invalid certificate, or is still not ready after [`READY_TIMEOUT`].
    pub(crate) async fn wait_ready(&self, name: Name, config: &ClusterConfig, is_new: bool) -> Result<()> {
        let started = Instant::now();
        while !self.is_paused(name) {
            let (listener, Err(failure)) = self.probe(name, config).await? else { break };
            match &failure {
                Failure::Untrusted(why) => bail!("{name}: {}", untrusted(&self.url_of(&listener), why)),
                // The command that holds the lock may be restarting the process.
                Failure::Refused(_) if !self.controls(name) && !self.directory.is_locked()? && !self.controls(name) => {
                    bail!(did_not_start(name, &self.directory))
                }
                Failure::Api(error) if self.needs_operator(name, error, started.elapsed(), is_new).await? => break,
                _ if started.elapsed() < READY_TIMEOUT => sleep(PAUSE).await,
                _ => {
                    let limit = READY_TIMEOUT.as_secs();
                    let log = self.directory.log_file(name);
                    let why = format!("{name} is not ready after {limit} s ({failure}); see {}", log.display());
                    bail!(CliError::new(Exit::Unavailable, why));
                }
            }
        }
        Ok(())
    }

    /// Whether a process that has `waited` this long, and responds with this `error`, cannot become ready by itself.
    async fn needs_operator(&self, name: Name, error: &ApiError, waited: Duration, is_new: bool) -> Result<bool> {
        if waited < GRACE {
            return Ok(false);
        }
        let overview = self.overview().await?;
        let is_foreign = matches!(name, Name::Frontend(_)) && overview.disowns(error.cluster_id.as_ref());
        // The first start needs every process, so it can only wait for the others.
        if is_foreign || is_new {
            return Ok(is_foreign);
        }
        let is_awake = |name| self.controls(name) && !self.is_paused(name);
        let is_starting = overview.reports().iter().any(|it| it.health.is_err() && is_awake(Name::Replica(it.id)));
        // After the repair of its log, a replica is a learner until the leader gives it its vote back.
        let is_in_repair = |it: &Health| {
            (it.has_unusable_data() && !it.outdated)
                || (it.corrupt_copies > 0 && matches!(it.role, Role::Joining | Role::Learner))
        };
        if is_starting || (waited < REPAIR_TIMEOUT && overview.healths().any(is_in_repair)) {
            return Ok(false);
        }
        Ok(overview.lacks_quorum()
            || match name {
                Name::Replica(id) => !overview.may_vote(id),
                Name::Catalog | Name::Frontend(_) => {
                    error.kind == ErrorKind::CatalogUnavailable && !is_awake(Name::Catalog)
                }
            })
    }
}
