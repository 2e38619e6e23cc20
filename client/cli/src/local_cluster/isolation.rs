//! `bazaar cluster isolate` and `bazaar cluster heal`: simulate a network partition.
//!
//! The command sends the replica a signal. The replica then cuts its own links (`bazaar_runtime::link::isolation`), and
//! reports that in its health. The command stores nothing, so it can never believe that a restarted replica is still
//! isolated.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::api::{Health, Role};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::{LocalCluster, Name, Outcome, PAUSE, Running};
use crate::{
    api::election,
    output::{
        exit::{CliError, Exit, Failure},
        hint,
    },
};

/// How long a replica may take to report that it has handled the signal.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

impl LocalCluster {
    /// Isolates a replica from its peers.
    pub(super) async fn isolate(&self, process: &Running) -> Result<Outcome> {
        self.isolate_within(process, CHANGE_TIMEOUT).await
    }

    pub(super) async fn isolate_within(&self, process: &Running, limit: Duration) -> Result<Outcome> {
        let name = process.label.name;
        ensure!(!process.is_paused()?, self.paused(name));
        // Signal the replica only after it has responded, which shows that it has installed its signal handler. Before
        // that, the signal would kill the process.
        let health = self.health_of(process).await;
        // Such a replica could not report its isolation, but would be cut off as soon as it joins.
        ensure!(
            health.as_ref().is_none_or(|health| health.role != Role::Joining),
            "{name} takes no part in Raft, so nothing changed; see: {}",
            hint::command("cluster status")
        );
        let was_isolated = health.map(|health| health.isolated);
        let at = election::now();
        match was_isolated {
            Some(true) => {
                return Ok(Outcome {
                    message: format!("{name} is already isolated; nothing changed"),
                    at,
                    returned: Vec::new(),
                });
            }
            Some(false) => process.isolate()?,
            None => {
                bail!(CliError::new(
                    Exit::Unavailable,
                    format!("{name} is not responding; see: {}", hint::command("cluster status"))
                ))
            }
        }
        // Wait until the replica reports that it is isolated.
        if let Err(error) = self.wait_for(process, limit, |health| health.isolated).await {
            // The signal may still take effect.
            process.heal().with_context(|| format!("{name} may be isolated"))?;
            return Err(error.context("the isolation was called off"));
        }
        Ok(Outcome { message: format!("isolated {name} from the other replicas"), at, returned: Vec::new() })
    }

    /// Reconnects all isolated replicas.
    pub(crate) async fn heal(&self) -> Result<Outcome> {
        let returned = self.overview().await?.healths().filter(|it| it.isolated).map(|it| it.id).collect();
        let at = election::now();
        let running = self.directory.all_running()?;
        let replicas = running.values().filter(|process| matches!(process.label.name, Name::Replica(_)));
        let messages = try_join_all(replicas.map(|process| self.heal_replica(process))).await?;
        let messages: Vec<String> = messages.into_iter().flatten().collect();
        let message =
            if messages.is_empty() { "no replica is isolated; nothing changed".into() } else { messages.join("\n") };
        Ok(Outcome { message, at, returned })
    }

    /// Reconnects one replica. Returns a message for the user, or `None` if the replica was not isolated.
    async fn heal_replica(&self, process: &Running) -> Result<Option<String>> {
        let name = process.label.name;
        // A paused replica cannot be queried, so send the signal anyway. The replica handles it when it is resumed.
        if process.is_paused()? {
            process.heal()?;
            return Ok(Some(format!("{name} is paused; it will reconnect when resumed")));
        }
        let Some(replica) = self.client_of(process) else { return Ok(None) };
        match replica.health().await {
            Ok(health) if health.isolated => {}
            // The replica is not isolated, or it refuses connections because it has just started. Neither needs
            // healing.
            Ok(_) | Err(Failure::Refused(_)) => return Ok(None),
            Err(failure) => {
                bail!(CliError::new(Exit::Unavailable, format!("cannot query {name} ({failure}); try again")))
            }
        }
        process.heal()?;
        self.wait_for(process, CHANGE_TIMEOUT, |health| !health.isolated).await?;
        Ok(Some(format!("reconnected {name}")))
    }

    /// The health of a replica; `None` if it does not respond.
    async fn health_of(&self, process: &Running) -> Option<Health> {
        self.client_of(process)?.health().await.ok()
    }

    /// Waits until a signalled replica's health satisfies `is_reached`.
    async fn wait_for(&self, process: &Running, limit: Duration, is_reached: fn(&Health) -> bool) -> Result<()> {
        let deadline = Instant::now() + limit;
        while !self.health_of(process).await.as_ref().is_some_and(is_reached) {
            let name = process.label.name;
            ensure!(
                Instant::now() < deadline,
                "{name} did not respond to the signal; see: {}",
                hint::command("cluster status")
            );
            sleep(PAUSE).await;
        }
        Ok(())
    }
}
