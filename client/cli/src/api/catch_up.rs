//! Waits for a rejoining replica to catch up and collects the steps it recorded.

use std::time::Duration;

use bazaar_protocol::{
    ReplicaId,
    api::Role,
    status::{
        failover::{CatchUp, Failover, History, Step, UnixMs},
        health::Absence,
    },
};
use tokio::time::{sleep, timeout};

use super::{
    admin::Replica,
    election::{self, POLL_INTERVAL},
    health::overview,
};
use crate::output::{hint, terminal::print_note};

/// How long a command waits for a rejoining replica. The catch-up continues after the timeout.
const TIMEOUT: Duration = Duration::from_secs(60);
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// How long a new member may take to record its catch-up after its promotion.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until replica `id`, which rejoined at `since`, has caught up. Returns its steps, including any election it
/// triggered.
///
/// # Errors
/// A user-facing message if the replica cannot catch up or takes longer than a minute.
pub async fn wait(id: ReplicaId, replicas: &[Replica], since: UnixMs) -> Result<Vec<Step>, String> {
    loop {
        let overview = overview(replicas).await;
        if let Some(steps) = steps_since(&History::of(&election::events(replicas, &overview).await), id, since) {
            return Ok(steps);
        }
        let obstacle = match (overview.health(id), overview.absence(id)) {
            (_, Some(why @ (Absence::Down(_) | Absence::Paused))) => Some(format!("it is {}", why.state())),
            (Some(own), _) if own.isolated => Some("it is isolated".to_owned()),
            (Some(own), _) if own.role == Role::Joining => Some("it has no usable data".to_owned()),
            _ if overview.lacks_quorum() => {
                Some(format!("{} of {} replicas cannot form a majority", overview.votes(), overview.voters().len()))
            }
            (Some(own), _) if overview.is_foreign(own) => Some("it has the data of another cluster".to_owned()),
            _ if !overview.voters().contains(&id) => Some("it is not a voting member".to_owned()),
            _ => None,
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
            let events = member.events().await.unwrap_or_default();
            if let Some(catch_up) = CatchUp::all(&History::of([(&member.id, &events)])).pop() {
                return catch_up.own_steps().cloned().collect();
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(RECORD_TIMEOUT, recorded).await.unwrap_or_default()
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
        if let Some(line) = progress(id, replicas).await {
            print_note(&line);
        }
    }
}

/// Says how far replica `id` is behind the leader. Returns `None` if it is not, or if that is unknown.
async fn progress(id: ReplicaId, replicas: &[Replica]) -> Option<String> {
    let leader = overview(replicas).await.leader()?.id;
    let raft = async |id| replicas.iter().find(|replica| replica.id == id)?.raft().await.ok();
    let (own, leader) = raft(id).await.zip(raft(leader).await)?;
    let [applied, committed, purged] =
        [own.log.applied, leader.log.committed, leader.log.purged].map(|entry| entry.map_or(0, |it| it.index));
    let snapshot = if own.log.last.unwrap_or(applied) < purged { ", and is waiting for a snapshot" } else { "" };
    (applied < committed).then(|| format!("replica {id} is at entry {applied} of {committed}{snapshot}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{member, replica, responding};

    async fn with_log(id: ReplicaId, log: Value) -> Replica {
        let raft = json!({
            "role": member(id).role, "term": 5, "id": id, "cluster_id": "ours", "vote": {"for": 1, "committed": true},
            "log": log, "membership": {"members": []}, "disk": {"log_bytes": 0, "state_bytes": 0},
            "digest": {"number": 0, "digest": ""}, "events": [],
        });
        replica(id, responding("/health", member(id)).merge(responding("/admin/raft", raft))).await
    }

    #[tokio::test]
    async fn the_progress_says_how_far_a_replica_is_behind_and_whether_it_needs_a_snapshot() {
        let at = |index: u64| json!({"term": 5, "index": index});
        let leader = with_log(1, json!({"last": 95, "committed": at(90), "purged": at(40), "terms": []})).await;
        for (applied, last, expected) in [
            (30, Some(40), Some("replica 2 is at entry 30 of 90")),
            (30, Some(39), Some("replica 2 is at entry 30 of 90, and is waiting for a snapshot")),
            (40, None, Some("replica 2 is at entry 40 of 90")),
            (90, Some(90), None),
        ] {
            let own = with_log(2, json!({"last": last, "applied": at(applied), "terms": []})).await;
            assert_eq!(progress(2, &[leader.clone(), own]).await.as_deref(), expected);
        }
    }
}
