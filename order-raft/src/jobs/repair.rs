//! Decides when a replica with corruption in old data restarts into its repair (`startup/repair.rs`).
//!
//! Such a replica still votes and applies entries, so a repair is never urgent. It starts only when it can finish, and
//! when the other replicas keep trading without this one.
//!
//! The corruption may also pass, as when a volume was away for a moment. A restart would then end it, so waiting must end
//! it too. [`retry_failed_reads`] does that for a read that has failed, and the [scrub](super::scrub) for wrong bytes.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use bazaar_protocol::{internal::RejoinRequest, status::events::TransferCause};
use bazaar_runtime::{Caller, telemetry::process::free_bytes, ticks};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::{
    backup::replacement::{self, StateRequest},
    leadership::{transfer::Transfers, view::ClusterView},
    membership::{is_quorum, joining},
    network::messages::{LinkKind, ToPeer},
    raft::{
        data_dir::{Part, free_copy_directory},
        fault::{Fault, RETRY_PAUSE},
        log_store::LogStore,
        problems::Problems,
        types::RaftId,
    },
    state_machine::{ReplicatedState, condition::Condition, index_of},
};

const ROUND_EVERY: Duration = Duration::from_millis(500);

/// The job that starts a repair.
pub(crate) struct RepairTrigger {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) state: Arc<ReplicatedState>,
    pub(crate) log: LogStore,
    pub(crate) condition: Arc<Condition>,
    /// Fetches an intact state from another replica, into the data directory.
    pub(crate) caller: Caller,
    pub(crate) data: PathBuf,
}

impl RepairTrigger {
    /// Checks about twice a second whether this replica has corrupt data. If so, and the others can do without it, the
    /// replica gives up any leadership and reports the corruption as a fault, which restarts it for repair.
    pub(crate) async fn run(self) {
        loop {
            let applied = self.state.applied_index();
            // Stagger the delay by replica number, so that two corrupt replicas that asked to leave simultaneously and
            // blocked each other retry at different times.
            sleep(ROUND_EVERY + Duration::from_millis(self.view.id() % 10 * 10)).await;
            let Some((part, corruption)) = self.condition.due_repair(&self.view.config.raft) else {
                // There is no corruption, it has passed, or a snapshot from the leader has repaired it. Delete any state
                // that was fetched for a repair. If the deletion fails, a later round retries.
                self.condition.is_leaving.store(false, Ordering::SeqCst);
                self.condition.repair_obstacle.end(&());
                let _ = replacement::discard(&self.data).await;
                continue;
            };
            let started = Instant::now();
            match self.prepare(part, applied).await {
                Ok(()) if corruption.is_readable_again().await => self.condition.corruption_in(part).end(&corruption),
                Ok(()) => {
                    // A read that has failed for this long is a bad block, so the restart must not wait for it again.
                    let corruption = Fault::corrupt(corruption.message);
                    // If the transfer fails, that is recorded as an event, and the other replicas elect a leader.
                    let _ = self.transfers.transfer_leadership(TransferCause::Repair).await;
                    // Reporting the fault shuts this replica down. The task then only waits to be cancelled.
                    match part {
                        Part::Log => self.log.fail(corruption),
                        Part::State => self.state.fail(corruption),
                    }
                    std::future::pending::<()>().await;
                }
                Err(obstacle) => {
                    self.condition.is_leaving.store(false, Ordering::SeqCst);
                    let is_new = self.condition.repair_obstacle.note((), &format!("{obstacle:#}"));
                    if is_new {
                        tracing::error!("{corruption}; the replica keeps its vote, and {obstacle:#}");
                    }
                    // Back off for as long as the attempt took, because a long attempt puts load on other replicas.
                    sleep(started.elapsed()).await;
                }
            }
        }
    }

    /// Prepares the repair of `part`, and succeeds if the replica may leave now. The error says what the repair waits
    /// for. `applied` is the log index that this replica had applied one round ago.
    async fn prepare(&self, part: Part, applied: u64) -> Result<()> {
        free_copy_directory(&self.data)?;
        if part == Part::State {
            let request = StateRequest {
                cluster_id: self.view.cluster_id().clone(),
                through: index_of(self.log.bounds().purged),
                // The log grows meanwhile, and a full disk would stop a working replica.
                bytes_max: free_bytes(&self.data) / 2,
            };
            replacement::obtain(&self.data, self.view.id(), &self.view.config, &self.caller, &request).await?;
            // The log may have been purged during a long transfer, and then may not continue the fetched state.
            ensure!(index_of(self.log.bounds().purged) == request.through, "the repair needs a newer state");
            // If this leader cannot commit anyway, leave immediately: a restart interrupts no trades. The cause may
            // even be a follower that waits for a snapshot, which the corrupt state cannot supply.
            if self.view.is_stalled(self.view.status().role) {
                return Ok(());
            }
        }
        // Set the flag before asking the others. If two replicas want to leave at the same time, at least one of them
        // then sees the other's flag, so they never both leave while counting on each other.
        self.condition.is_leaving.store(true, Ordering::SeqCst);
        let membership = self.view.membership();
        let staying = join_all(membership.voter_ids().map(|id| self.stays(id, applied))).await;
        let staying: BTreeSet<RaftId> = staying.into_iter().flatten().collect();
        let is_safe = is_quorum(&membership, &staying);
        ensure!(is_safe, "the repair is deferred until the other replicas form a quorum without it");
        // A new log is filled from the leader's old data. If all disks are failing together, that would stop the leader.
        let is_intact = |id: &RaftId| self.view.peers.get(*id).status().is_some_and(|status| !status.is_corrupt);
        let has_source = part == Part::State || staying.iter().any(is_intact);
        ensure!(has_source, "the repair is deferred until another replica can read all of its data");
        Ok(())
    }

    /// Returns `id` if that voter works and is not about to leave for its own repair. Only a leader knows what the
    /// others store ([`ClusterView::why_not_working`]). So here a voter counts as working if it has space and has
    /// applied the log index `applied`.
    async fn stays(&self, id: RaftId, applied: u64) -> Option<RaftId> {
        let peer = self.view.peers.get(id);
        let status = peer.status()?;
        if status.is_full() || index_of(status.summary.position.last_applied) < applied {
            return None;
        }
        let reply = timeout(peer.timeout(ROUND_EVERY), peer.link(LinkKind::Control)?.call(ToPeer::Stays, None)).await;
        let in_time = reply.ok()?;
        let delivered = in_time.ok()?;
        let stays = delivered.ok()?;
        stays.then_some(id)
    }
}

/// Keeps reading the files that could not be read, and ends the corruption when that succeeds. Never returns.
pub(crate) async fn retry_failed_reads(condition: Arc<Condition>) {
    let mut ticks = ticks(RETRY_PAUSE);
    loop {
        ticks.tick().await;
        for known in [Part::State, Part::Log].map(|part| condition.corruption_in(part)) {
            match known.get() {
                Some(fault) if fault.is_readable_again().await => known.end(&fault),
                // A bad sector can keep the disk busy for seconds, so the pause starts after the attempt.
                Some(_) => sleep(RETRY_PAUSE).await,
                None => {}
            }
        }
    }
}

/// The last step of a repair: keeps asking the leader to make this replica a voter in place of its earlier
/// incarnation. Returns when this replica has applied that change.
pub(crate) async fn rejoin(view: Arc<ClusterView>, state: Arc<ReplicatedState>, caller: Caller) {
    let obstacles = Problems::default();
    let mut has_asked = false;
    // Check the applied membership, not the newest in the log, because a new leader can roll back an uncommitted
    // one.
    while !state.summary().position.membership.voter_ids().any(|voter| voter == view.raft_id()) {
        let asked = joining::ask_leader(&caller, &view.config, RejoinRequest::Replace(view.id())).await;
        // Log the failure only if the reason changed.
        let new_obstacle = asked.err().filter(|obstacle| obstacles.note((), &obstacle.to_string()));
        if let Some(obstacle) = new_obstacle {
            tracing::info!("{obstacle}");
        }
        has_asked = true;
        tokio::time::sleep(joining::ASK_EVERY).await;
    }
    if has_asked {
        tracing::info!("the repair is complete; this replica is a voter again");
    }
}

#[cfg(test)]
mod tests {
    use axum::{
        Json, Router,
        routing::{get, post},
    };
    use bazaar_protocol::config::ReplicaConfig;
    use bazaar_runtime::{ApiFailure, HttpLimits, serve, storage::disk::Room};
    use futures::FutureExt;
    use tokio::{net::TcpListener, sync::mpsc};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::{
        node::tests::{CLUSTER, Cluster, LEADER, in_time, scenes::run_until, wait_until},
        replica::Replica,
        state_machine::tests::open_for_tasks,
    };

    /// A view whose configuration has another replica, with this admin API.
    async fn with_other_replica(cluster: &Cluster, routes: Router) -> Arc<ClusterView> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let admin = listener.local_addr().unwrap().to_string().parse().unwrap();
        tokio::spawn(serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
        cluster.view_with(|config| {
            config.replicas.push(ReplicaConfig { id: LEADER + 1, admin, ..config.replicas[0].clone() })
        })
    }

    #[tokio::test]
    async fn a_repaired_replica_asks_to_replace_its_own_number_unless_it_is_a_voter() {
        let cluster = Cluster::start(0).await;
        let (sender, mut requests) = mpsc::unbounded_channel();
        let refuse = move |Json(request): Json<RejoinRequest>| {
            sender.send(request).unwrap();
            std::future::ready(ApiFailure::invalid("not now"))
        };
        let view = with_other_replica(&cluster, Router::new().route("/admin/rejoin", post(refuse))).await;
        in_time(rejoin(Arc::clone(&view), Arc::clone(&cluster.state), Caller::new())).await;
        assert!(requests.is_empty());

        let (_, empty) = open_for_tasks();
        run_until(rejoin(view, empty, Caller::new()), "the replica asks", || !requests.is_empty()).await;
        assert_eq!(requests.try_recv(), Ok(RejoinRequest::Replace(LEADER)));
    }

    #[tokio::test]
    async fn a_corrupt_replica_counts_on_no_voter_that_lags_is_full_or_leaves_too() {
        let cluster = Cluster::start(2).await;
        // The fake followers have applied nothing.
        let trigger = cluster.replica.repair_trigger();
        let leave = async |applied| trigger.prepare(Part::Log, applied).await.map_err(|error| error.to_string());
        // An attempt also fails if a follower responds late.
        in_time(async {
            while leave(0).await.is_err() {
                tokio::task::yield_now().await;
            }
        })
        .await;
        let is_leaving = &cluster.replica.condition.is_leaving;
        assert!(is_leaving.swap(false, Ordering::SeqCst));
        // Another corrupt replica may ask this one while the replies are still on their way.
        let _ = leave(0).now_or_never();
        assert!(is_leaving.load(Ordering::SeqCst));

        let waits = Err("the repair is deferred until the other replicas form a quorum without it".to_owned());
        assert_eq!(leave(1).await, waits);
        cluster.condition_of(1).is_leaving.store(true, Ordering::SeqCst);
        assert_eq!(leave(0).await, waits);

        cluster.condition_of(1).is_leaving.store(false, Ordering::SeqCst);
        *cluster.condition_of(1).room.lock() = Room::Reserve;
        let view = &cluster.replica.view;
        let is_full = |id| view.peers.get(id).status().is_some_and(|status| status.is_full());
        wait_until("the leader knows", || view.others().any(is_full)).await;
        assert_eq!(leave(0).await, waits);
    }

    #[tokio::test]
    async fn a_replica_keeps_its_log_while_no_other_could_supply_a_new_one() {
        let cluster = Cluster::start(2).await;
        let view = &cluster.replica.view;
        for follower in 0..2 {
            cluster.condition_of(follower).corruption_in(Part::Log).note(Fault::corrupt("a bit"));
        }
        let is_corrupt = |id| view.peers.get(id).status().is_some_and(|status| status.is_corrupt);
        wait_until("the leader knows", || view.others().all(is_corrupt)).await;
        let trigger = cluster.replica.repair_trigger();
        // An attempt fails for another reason if a follower responds late.
        in_time(async {
            while !trigger.prepare(Part::Log, 0).await.unwrap_err().to_string().ends_with("can read all of its data") {
                tokio::task::yield_now().await;
            }
        })
        .await;
    }

    #[tokio::test]
    async fn a_repair_asks_for_a_state_that_its_log_continues_and_that_leaves_room_on_its_disk() {
        let cluster = Cluster::start(0).await;
        let purged = in_time(cluster.replica.purger.compact_log()).await.unwrap();
        cluster.write(Vec::new()).await;
        let (sender, mut requests) = mpsc::unbounded_channel();
        let refuse = move |Json(request): Json<StateRequest>| {
            sender.send(request).unwrap();
            std::future::ready(ApiFailure::invalid("no state"))
        };
        let routes = Router::new().route("/health", get(async || "{}")).route(replacement::STATE_PATH, post(refuse));
        let trigger =
            RepairTrigger { view: with_other_replica(&cluster, routes).await, ..cluster.replica.repair_trigger() };

        // An attempt fails without asking if the other replica responds late.
        let request = in_time(async {
            loop {
                trigger.prepare(Part::State, 0).await.unwrap_err();
                if let Ok(request) = requests.try_recv() {
                    return request;
                }
            }
        });
        let StateRequest { cluster_id, through, bytes_max } = request.await;
        assert_eq!((&*cluster_id, through), (CLUSTER, purged));
        // It asks for half, and other processes share the disk.
        let free = free_bytes(&trigger.data);
        assert!((free / 4..free / 4 * 3).contains(&bytes_max), "{bytes_max} of {free}");
    }

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn a_running_replica_forgets_a_failed_read_when_the_file_can_be_read() {
        let cluster = Cluster::start(0).await;
        let Replica { state, condition, .. } = &*cluster.replica;
        let file = state.generations.current().unwrap().join("table");
        std::os::unix::fs::symlink("/proc/self/mem", &file).unwrap();
        condition.corruption_in(Part::Log).note(Fault::unreadable(&file, "in the log"));
        // A backup has found this in a checkpoint that no longer exists.
        state.note_old_corruption(Fault::unreadable("lent/table".as_ref(), "in the state"));
        assert!(!state.old_corruption().unwrap().is_readable_again().await);
        let problems = cluster.replica.health().problems;
        assert!(problems[0].problem.contains("cannot read some of its data from its disk"), "{problems:?}");
        assert!(problems[0].problem.contains("(a repair starts in ") && cluster.replica.health().unreadable);
        assert_eq!(condition.due_repair(&cluster.replica.view.config.raft), None, "neither part is given up yet");

        std::fs::remove_file(&file).unwrap();
        std::fs::write(&file, "rows").unwrap();
        wait_until("both faults have ended", || !condition.is_corrupt()).await;
    }

    /// A flag that stayed set would block the repairs of all other replicas.
    #[tokio::test]
    async fn a_replica_stops_leaving_when_its_repair_is_deferred_or_no_longer_needed() {
        let cluster = Cluster::start(0).await;
        let [corrupt, recovered] = [(); 2].map(|()| Arc::new(Condition::new(Arc::clone(&cluster.state))));
        corrupt.corruption_in(Part::Log).note(Fault::corrupt("a bit"));
        recovered.is_leaving.store(true, Ordering::SeqCst);
        recovered.repair_obstacle.note((), "an old obstacle");
        let run =
            |condition| RepairTrigger { condition: Arc::clone(condition), ..cluster.replica.repair_trigger() }.run();
        let obstacles = || [&corrupt, &recovered].map(|condition| condition.repair_obstacle.get(&()));
        let deferred = "the repair is deferred until the other replicas form a quorum without it";
        let both = async {
            tokio::join!(run(&corrupt), run(&recovered));
        };
        run_until(both, "only the present obstacle is shown", || obstacles() == [Some(deferred.into()), None]).await;
        assert_eq!([corrupt, recovered].map(|condition| condition.is_leaving.load(Ordering::SeqCst)), [false, false]);
    }
}
