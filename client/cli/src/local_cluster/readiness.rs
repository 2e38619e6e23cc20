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
        self.wait_ready_within(name, config, is_new, READY_TIMEOUT).await
    }

    async fn wait_ready_within(&self, name: Name, config: &ClusterConfig, is_new: bool, limit: Duration) -> Result<()> {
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
                _ if started.elapsed() < limit => sleep(PAUSE).await,
                _ => {
                    let limit = limit.as_secs();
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

#[cfg(test)]
mod tests {
    use bazaar_protocol::api::ReplicaProblem;

    use super::*;
    use crate::{
        local_cluster::{
            Name::{Catalog, Frontend, Replica},
            process::Label,
            tests::{DOWN, Reply, Stage},
        },
        testing::{in_time, member},
    };

    /// Whether a start gives up on a process that responds with `error`.
    async fn gives_up(stage: &Stage, name: Name, error: &ApiError, waited: Duration) -> bool {
        stage.cluster.needs_operator(name, error, waited, false).await.unwrap()
    }

    fn no_leader() -> ApiError {
        ApiError::new(ErrorKind::NoLeader, "")
    }

    #[tokio::test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
    async fn a_start_waits_for_a_replica_that_can_become_ready_by_itself() {
        let stage = Stage::with(&[Replica(1), Replica(2)]).await;
        let empty = Health::new(2, Role::Joining);
        let corrupt = Health { problems: vec![ReplicaProblem::new(2, "corrupt")], ..empty.clone() };
        let learner = Health { role: Role::Learner, ..member(2) };
        // The reply of replica 2, and whether the start gives up: at first, and after the time for a repair.
        let cases: [(&str, Reply, [bool; 2]); 9] = [
            ("a voter", Ok(member(2)), [false, false]),
            ("still starting", DOWN, [false, false]),
            ("empty", Ok(empty.clone()), [true, true]),
            ("corrupt", Ok(corrupt.clone()), [false, true]),
            ("outdated", Ok(Health { outdated: true, ..corrupt }), [true, true]),
            ("emptied for a repair", Ok(Health { corrupt_copies: 1, ..empty }), [false, true]),
            ("a learner after a repair", Ok(Health { corrupt_copies: 1, ..learner.clone() }), [false, true]),
            ("another learner", Ok(learner), [true, true]),
            ("isolated after a repair", Ok(Health { corrupt_copies: 1, isolated: true, ..member(2) }), [true, true]),
        ];
        for (what, reply, expected) in cases {
            stage.reply(2, [reply]);
            let after = async |waited| gives_up(&stage, Replica(2), &no_leader(), waited).await;
            assert!(!after(GRACE / 2).await, "{what}");
            assert_eq!([after(GRACE).await, after(REPAIR_TIMEOUT).await], expected, "{what}");
        }
    }

    #[tokio::test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
    async fn a_start_does_not_wait_for_processes_that_are_stopped_or_paused() {
        let mut stage = Stage::with(&[Replica(2)]).await;
        let no_catalog = ApiError::new(ErrorKind::CatalogUnavailable, "");
        assert!(!gives_up(&stage, Frontend(1), &no_leader(), GRACE).await);
        assert!(gives_up(&stage, Frontend(1), &no_catalog, GRACE).await);
        let catalog = stage.start(stage.label(Catalog)).await;
        assert!(!gives_up(&stage, Frontend(1), &no_catalog, GRACE).await);
        catalog.pause().await.unwrap();
        assert!(gives_up(&stage, Frontend(1), &no_catalog, GRACE).await);

        stage.reply_all([Ok(member(1)), DOWN, DOWN]);
        assert!(!gives_up(&stage, Replica(1), &no_leader(), GRACE).await, "replica 2 is starting");
        stage.process(Replica(2)).pause().await.unwrap();
        assert!(gives_up(&stage, Replica(1), &no_leader(), GRACE).await, "there is no quorum");
        let is_new = true;
        assert!(!stage.cluster.needs_operator(Replica(1), &no_leader(), GRACE, is_new).await.unwrap());
    }

    #[tokio::test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
    async fn even_the_first_start_does_not_wait_for_the_frontend_of_another_cluster() {
        let stage = Stage::with(&[Catalog]).await;
        for (name, id, expected) in
            [(Frontend(1), "other", true), (Frontend(1), "ours", false), (Catalog, "other", false)]
        {
            let error = ApiError { cluster_id: Some(id.parse().unwrap()), ..no_leader() };
            for is_new in [false, true] {
                let gives_up = stage.cluster.needs_operator(name, &error, GRACE, is_new).await.unwrap();
                assert_eq!(gives_up, expected, "{name} of {id}");
            }
        }
    }

    #[tokio::test]
    #[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
    async fn a_start_gives_up_on_a_process_that_does_not_become_ready_and_names_its_log() {
        let mut stage = Stage::new().await;
        let config = stage.cluster.context.cluster().unwrap();
        let listener = Listener { process: Catalog, name: "service".into(), address: config.catalog.service.clone() };
        stage.start(Label { listeners: vec![listener], ..stage.label(Catalog) }).await;
        let error =
            in_time(stage.cluster.wait_ready_within(Catalog, &config, false, Duration::ZERO)).await.unwrap_err();
        assert_eq!(Exit::of(&error), Exit::Unavailable);
        let (why, log) = (error.to_string(), stage.cluster.data().join("log/catalog.log"));
        assert!(why.starts_with("catalog is not ready after 0 s (status 404"), "{why}");
        assert!(why.ends_with(&format!("); see {}", log.display())), "{why}");
    }
}
