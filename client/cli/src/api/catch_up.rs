//! Waits for a rejoining replica to catch up and collects the steps it recorded.

use std::time::Duration;

use bazaar_protocol::{
    ReplicaId,
    api::Role,
    status::failover::{CatchUp, Failover, History, Step, UnixMs},
};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::{
    admin::Replica,
    election::{self, POLL_INTERVAL},
};
use crate::output::{exit::Failure, hint, terminal::print_note};

/// How long a command waits for a rejoining replica. The catch-up continues after the timeout.
const TIMEOUT: Duration = Duration::from_secs(60);
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// How long a new member may take to record its catch-up after its promotion.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until replica `id`, which rejoined at `since`, has caught up. Returns its steps, including any election it
/// triggered. `running` are the replicas that can respond, out of `voters` configured ones.
///
/// # Errors
/// A user-facing message if the replica cannot catch up or takes longer than a minute.
pub async fn wait(id: ReplicaId, running: &[Replica], voters: usize, since: UnixMs) -> Result<Vec<Step>, String> {
    loop {
        let views = join_all(running.iter().map(Replica::raft)).await;
        if let Some(steps) = steps_since(&History::of(views.iter().flatten()), id, since) {
            return Ok(steps);
        }
        let mut healths = join_all(running.iter().map(Replica::health)).await;
        let is_gone = |health: &Result<_, _>| matches!(health, Err(Failure::Refused(_)));
        let runs = running.iter().zip(&healths).any(|(replica, health)| replica.id == id && !is_gone(health));
        healths.retain(|health| !is_gone(health));
        let own = healths.iter().flatten().find(|health| health.id == id);
        let obstacle = match own {
            Some(health) if health.isolated => Some("it is isolated".to_owned()),
            Some(health) if health.role == Role::Joining => Some("it has no usable data".to_owned()),
            _ if !runs => Some("it is not running".to_owned()),
            _ if is_removed(id, running).await => Some("it is not a member".to_owned()),
            _ => election::lacks_majority(&healths, voters)
                .map(|(left, voters)| format!("{left} of {voters} replicas cannot form a majority")),
        };
        if let Some(obstacle) = obstacle {
            return Err(format!("replica {id} cannot catch up yet: {obstacle}"));
        }
        if election::now() - since > TIMEOUT.as_millis() as UnixMs {
            let status = hint::command("status");
            return Err(format!("replica {id} has not caught up after {} s; see: {status}", TIMEOUT.as_secs()));
        }
        sleep(5 * POLL_INTERVAL).await;
    }
}

/// Returns the steps with which a new member caught up, or none if it does not report them within a few seconds.
pub async fn of_new_member(member: &Replica) -> Vec<Step> {
    let recorded = async {
        loop {
            if let Some(catch_up) = CatchUp::all(&History::of(&member.raft().await)).pop() {
                return catch_up.own_steps().cloned().collect();
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(RECORD_TIMEOUT, recorded).await.unwrap_or_default()
}

/// Whether one of the `running` replicas is a leader whose membership excludes replica `id`.
pub async fn is_removed(id: ReplicaId, running: &[Replica]) -> bool {
    let healths = join_all(running.iter().map(Replica::health)).await;
    let leader = election::leader_among(&healths).and_then(|leader| running.iter().find(|it| it.id == leader.id));
    let Some(leader) = leader else { return false };
    leader.members().await.is_ok_and(|list| list.members.iter().all(|member| member.id != id))
}

/// The steps after `since`; `None` unless replica `id` has rejoined and caught up since then.
fn steps_since(history: &History<'_>, id: ReplicaId, since: UnixMs) -> Option<Vec<Step>> {
    // Event times are rounded down.
    let is_new = |step: &Step| step.at >= since.floor();
    let catch_up = CatchUp::all(history).into_iter().rfind(|it| it.replica == id && it.own_steps().all(is_new))?;
    let caused = Failover::all(history).into_iter().find(|it| it.term == catch_up.term && it.elected >= since.floor());
    Some(match caused {
        Some(mut failover) => {
            failover.add_catch_up(&catch_up);
            failover.steps.into_iter().filter(is_new).collect()
        }
        None => catch_up.own_steps().cloned().collect(),
    })
}

/// Prints the progress of replica `id` every two seconds. Never returns, so run it concurrently with the wait.
pub async fn show_progress(id: ReplicaId, replicas: &[Replica]) {
    loop {
        sleep(PROGRESS_EVERY).await;
        let views = join_all(replicas.iter().map(Replica::raft)).await;
        let own = views.iter().flatten().find(|view| view.id == id);
        let leader = views.iter().flatten().filter(|view| view.role == Role::Leader).max_by_key(|view| view.term);
        let Some((own, leader)) = own.zip(leader) else { continue };
        let [applied, committed, purged] =
            [own.log.applied, leader.log.committed, leader.log.purged].map(|entry| entry.map_or(0, |it| it.index));
        if applied < committed {
            let snapshot =
                if own.log.last.unwrap_or(applied) < purged { ", and is waiting for a snapshot" } else { "" };
            print_note(&format!("replica {id} is at entry {applied} of {committed}{snapshot}"));
        }
    }
}
