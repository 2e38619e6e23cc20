//! Waits for started processes to become ready, and recognizes when waiting cannot help.

use std::time::Duration;

use anyhow::{Result, bail};
use bazaar_protocol::{
    ReplicaId,
    api::{Health, Role},
    config::ClusterConfig,
};
use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};

use super::{LocalCluster, Name, PAUSE, READY_TIMEOUT, did_not_start};
use crate::{
    api::{
        admin::{Replica, ready},
        catch_up,
        frontend::untrusted,
    },
    context::Context,
    output::{
        exit::{CliError, Exit, Failure},
        hint,
        terminal::print_note,
    },
};

/// How long a corrupt replica gets to start repairing itself. After that, a command stops waiting for it and tells the
/// user.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(10);

impl LocalCluster {
    /// Waits until all these processes are ready. The caller must not hold the directory's lock, because a process may
    /// become ready only after another command has started more replicas.
    pub(crate) async fn wait_ready(&self, names: &[Name], config: &ClusterConfig) -> Result<()> {
        let started = Instant::now();
        let mut waiting = names.to_vec();
        loop {
            let reasons = try_join_all(waiting.iter().map(|name| self.why_not_ready(*name, config, started))).await?;
            let not_ready: Vec<(Name, String)> =
                waiting.into_iter().zip(reasons).filter_map(|(name, why)| Some((name, why?))).collect();
            let Some((name, why)) = not_ready.first() else { return Ok(()) };
            if started.elapsed() >= READY_TIMEOUT {
                let limit = READY_TIMEOUT.as_secs();
                let log = self.directory.log_file(*name);
                let why = format!("{name} is not ready after {limit} s ({why}); see {}", log.display());
                bail!(CliError::new(Exit::Unavailable, why));
            }
            waiting = not_ready.into_iter().map(|(name, _)| name).collect();
            sleep(PAUSE).await;
        }
    }

    /// Checks once whether to keep waiting for a process, and returns the reason if so. `started` is when the wait
    /// started.
    ///
    /// Returns `None` if the process is ready. It also returns `None`, after printing a note, if the process started
    /// but needs user intervention, for example because most replicas are down. Fails if startup failed.
    async fn why_not_ready(&self, name: Name, config: &ClusterConfig, started: Instant) -> Result<Option<String>> {
        let Some(process) = self.directory.running(name)? else {
            // The process is gone. Keep waiting if another command may be restarting it, and fail otherwise.
            if self.directory.is_locked()? || self.directory.running(name)?.is_some() {
                return Ok(Some("another command is using the cluster".into()));
            }
            bail!(did_not_start(name, &self.directory));
        };
        // Query a frontend on its admin listener, because the public one may have a certificate from another CA.
        let listener = if matches!(name, Name::Frontend(_)) { "admin" } else { "service" };
        let url = self.url_of(name, listener, config).await?;
        let Err(failure) = ready(self.context.frontend.caller(), &url).await else { return Ok(None) };
        // An invalid certificate and a paused process both need user intervention, so waiting would only delay the
        // error.
        if let Failure::Untrusted(why) = &failure {
            bail!("{name}: {}", untrusted(&url, why));
        }
        if process.is_paused()? {
            bail!(self.paused(name));
        }
        // If all replicas of a cluster that was once ready are empty, the other processes can never become ready.
        if let Name::Catalog | Name::Frontend(_) = name
            && self.directory.is_bootstrapped()
            && !join_all(config.replicas.iter().map(|replica| is_joining(&self.context, config, replica.id)))
                .await
                .contains(&false)
        {
            bail!(
                "the data of all replicas is gone; put it back, or start over with {} and then restore a backup",
                hint::command("cluster reset").quoted()
            );
        }
        // An empty replica becomes ready only after the user has made it a member. So stop waiting, and say how.
        if let Name::Replica(id) = name
            && is_joining(&self.context, config, id).await
        {
            print_note(&format!(
                "{name} has a new data directory and does not vote; if the others have their data, run \
                 {}, or {} if it was a member before",
                hint::quoted(format!("members add {id}")),
                hint::quoted(format!("members replace {id}"))
            ));
            return Ok(None);
        }
        // A corrupt replica that does not repair itself counts as started. An error would stop the other processes, and
        // the operator needs them to replace it.
        if let Name::Replica(id) = name
            && started.elapsed() >= REPAIR_TIMEOUT
            && health(&self.context, config, id).await.is_some_and(|health| health.is_corrupt())
        {
            print_note(&format!("{name} does not vote: {failure}"));
            let all = join_all(config.replicas.iter().map(|replica| health(&self.context, config, replica.id))).await;
            if all.iter().flatten().filter(|health| health.role == Role::Joining).count() * 2 >= all.len() {
                let why = format!(
                    "most replicas have no usable data, so the cluster cannot start; see: {}",
                    hint::help("recover")
                );
                bail!(CliError::new(Exit::Unavailable, why));
            }
            print_note(&format!("if it must be replaced, run: {}", hint::command(format!("cluster replace {id}"))));
            return Ok(None);
        }
        // The process responds, so it has started. Stop waiting if it is removed or isolated, or if most replicas are
        // missing, because it cannot become ready then.
        if matches!(failure, Failure::Api(_)) {
            if let Name::Replica(id) = name
                && catch_up::is_removed(id, &self.responsive_replicas()?).await
            {
                print_note(&format!("{name} is not a member of the cluster; see: {}", hint::help("members add")));
                return Ok(None);
            }
            let isolated = self.isolated().await?;
            let reconnect =
                |id| format!("replica-{id} is isolated; reconnect it with: {}", hint::command("cluster heal"));
            if let Name::Replica(id) = name
                && isolated.contains(&id)
            {
                print_note(&reconnect(id));
                return Ok(None);
            }
            let mut missing = self.not_running(config.replicas.iter().map(|replica| replica.id))?;
            missing.extend(isolated.into_iter().map(reconnect));
            if missing.len() * 2 >= config.replicas.len() {
                print_note(&format!("{name} is running, but most replicas are missing: {}", missing[0]));
                return Ok(None);
            }
        }
        Ok(Some(failure.to_string()))
    }
}

/// Whether a replica has an empty data directory and is waiting to become a member.
pub(crate) async fn is_joining(context: &Context, config: &ClusterConfig, id: ReplicaId) -> bool {
    health(context, config, id).await.is_some_and(|health| health.has_no_data())
}

/// Asks replica `id` for its health. Returns `None` if the replica is not configured or the request fails.
async fn health(context: &Context, config: &ClusterConfig, id: ReplicaId) -> Option<Health> {
    Replica::new(config.replica(id).ok()?, context.frontend.caller()).health().await.ok()
}
