//! What a replica does with a data directory that it cannot trust (ADR 0014).
//!
//! 1. It does not run Raft, so it neither votes nor serves. Its listeners only say why.
//! 2. It asks the other replicas until a leader confirms that they have a quorum without it. That leader has every
//!    acknowledged order. Until then the files stay in place, because `bazaar recover` may need them.
//! 3. It moves the files into a folder `damaged-N`, and takes a new Raft id (ADR 0008).
//! 4. It starts empty, and asks the leader to add it as a learner and then to promote it.
//!
//! A replica whose orders differ from those of the others stops at step 1. It may have orders that the others lost, so
//! an operator must look at it.

use std::{fs, fs::File, path::Path};

use anyhow::{Context, Result, anyhow, bail};
use axum::{
    Router,
    routing::{any, get},
};
use bazaar_domain::{
    ErrorKind, ReplicaId,
    api::{Data, Health, ReplicaProblem},
    config::ClusterConfig,
    internal::{RejoinReply, RejoinRequest},
    status::events::EventDetails,
};
use bazaar_service::{
    ApiFailure, Caller, JsonResponse, Tls,
    process::start::{exit_now, restart_now},
    server::probes::liveness_and_metrics,
    storage::data_dir::DataDir,
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::raft::fault::{Fault, FaultKind};
use crate::{
    membership::{
        identity::Identity,
        joining::{ASK_EVERY, ask_leader},
    },
    metrics,
    raft::{
        data_dir::{
            DATA_FORMAT, DATA_KIND, IDENTITY_FILE, LOG_FOLDER, REASON_FILE, REPAIRS_MAX, copies, copy_folders,
            is_complete, record_fault,
        },
        events::Events,
        log_store::SYNC_MARK_FILE,
    },
    startup::{joining, run::Listeners},
};

/// What a repair moves. Events stay, and so do files that an operator has put into the directory.
const MOVED: [&str; 5] = [IDENTITY_FILE, LOG_FOLDER, SYNC_MARK_FILE, "state", "snapshots"];
/// Exit code after a disk failure.
const DISK_FAILED: i32 = 70;

/// Ends a replica whose storage failed while it ran. Any thread may call this.
///
/// After damage, the program starts again in this process and begins the repair. That is the surest way to close all
/// files and connections at once. After other failures, such as a full disk, the process exits.
pub(crate) fn stop_after_fault(data: &Path, fault: &Fault, shutdown: &CancellationToken) -> ! {
    // Several threads can run into the same damage.
    static FIRST_CALLER: Mutex<()> = Mutex::new(());
    let _first = FIRST_CALLER.lock();
    // Without the file, the next start might not find the damage, and the replica would restart in a loop.
    let is_recorded = fault.is_untrusted() && record_fault(data, fault).is_ok();
    if is_recorded && !shutdown.is_cancelled() {
        let error = restart_now();
        tracing::error!(%error, "cannot restart; the repair begins at the next start");
    }
    exit_now(&anyhow!("storage failed: {fault}"), DISK_FAILED)
}

/// A replica that cannot use its data directory.
pub(crate) struct Damaged<'a> {
    pub(crate) id: ReplicaId,
    pub(crate) data: &'a Path,
    pub(crate) config: &'a ClusterConfig,
    pub(crate) tls: &'a Tls,
    pub(crate) fault: &'a Fault,
}

impl Damaged<'_> {
    /// Runs steps 1 to 3. Returns when the directory has a new identity and no data, or at `shutdown`.
    pub(crate) async fn repair(&self, listeners: &Listeners, shutdown: &CancellationToken) -> Result<()> {
        // Operators handle the two cases differently, so each has its own gauge.
        let (gauge, summary) = if self.fault.kind == FaultKind::Diverged {
            (metrics::DIVERGED.gauge(), "has different orders than the majority and does not serve")
        } else {
            (metrics::DAMAGED.gauge(), "has damaged data and does not vote")
        };
        gauge.set(1.0);
        metrics::DAMAGED_COPIES.gauge().set(copies(self.data) as f64);
        let problem = format!("replica {} {summary}", self.id);
        tracing::error!("{problem}: {}", self.fault);
        let health =
            Health { problems: vec![ReplicaProblem { id: self.id, problem }], ..joining::empty_health(self.id) };
        let (explanation, newest) = watch::channel(self.fault.to_string());
        let routes = Router::new()
            .route("/health", get(async move || JsonResponse(Data { data: health.clone() })))
            .merge(liveness_and_metrics(|| {}))
            .route("/{*path}", any(async move || ApiFailure::new(ErrorKind::NoLeader, newest.borrow().clone())));
        let done = shutdown.child_token();
        let serving = joining::serve_without_raft(listeners, self.tls, routes.clone(), routes, &done);
        let repairing = async {
            done.run_until_cancelled(self.retry(&explanation)).await;
            done.cancel();
            Ok(())
        };
        tokio::try_join!(serving, repairing)?;
        gauge.set(0.0);
        Ok(())
    }

    /// Tries until the files are set aside, and publishes what prevents it.
    async fn retry(&self, explanation: &watch::Sender<String>) {
        let caller = self.tls.caller();
        while let Err(obstacle) = self.try_once(&caller).await {
            let text = format!("{}; {obstacle:#}", self.fault);
            let before = explanation.send_replace(text.clone());
            if before != text {
                tracing::warn!("{obstacle:#}");
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    async fn try_once(&self, caller: &Caller) -> Result<()> {
        let id = self.id;
        let shown = self.data.display();
        if self.fault.kind == FaultKind::Diverged {
            bail!(
                "keep {shown}, because it may have orders that the others lack, and replace the replica with: bazaar \
                 cluster replace {id} (or start it with an empty data directory and run: bazaar members replace {id})"
            );
        }
        let Some(folder) = copy_folders(self.data).find(|folder| !is_complete(folder)) else {
            bail!(
                "it was repaired {REPAIRS_MAX} times already; check the disk, then remove the folders damaged-* from \
                 {shown} to allow another repair"
            );
        };
        // Nothing is moved before a leader confirms a quorum without this replica. If there is none, these files may
        // hold the last copy of an acknowledged order.
        let RejoinReply { cluster_id } = ask_leader(caller, self.config, RejoinRequest::Confirm(id)).await?;
        set_aside(self.data, &folder, self.fault, id, cluster_id)
            .with_context(|| format!("cannot move the damaged files to {}", folder.display()))?;
        let event = EventDetails::SetAside { folder: folder.display().to_string(), reason: self.fault.to_string() };
        Events::open(self.data).note(0, event);
        Ok(())
    }
}

/// Moves the replica's files into `folder`, and creates a new identity. The folder is inside the data directory,
/// because that is often a mount point and cannot be renamed.
///
/// The file with the reason is written first and moved last. So after a crash in between, the replica still counts as
/// damaged, and continues with the same folder.
fn set_aside(data: &Path, folder: &Path, fault: &Fault, id: ReplicaId, cluster_id: String) -> Result<()> {
    assert_eq!(fault.kind, FaultKind::Damaged, "only an operator replaces a replica with different orders");
    record_fault(data, fault)?;
    // The folder becomes a data directory, so that `bazaar log --data` and `bazaar recover` can read it.
    drop(DataDir::open(folder, DATA_KIND, DATA_FORMAT)?);
    let sync = || [folder, data].into_iter().try_for_each(|changed| File::open(changed)?.sync_all());
    for name in MOVED {
        let from = data.join(name);
        let to = folder.join(name);
        // An interrupted repair may have created the new identity already. It must not replace the old one.
        let is_new = name == IDENTITY_FILE && to.exists();
        if from.symlink_metadata().is_ok() && !is_new {
            fs::rename(from, to)?;
        }
    }
    // The moves must be durable first. Otherwise a power failure could leave the new identity beside the old log.
    sync()?;
    Identity::create_rejoining(data, id, cluster_id)?;
    fs::rename(data.join(REASON_FILE), folder.join(REASON_FILE))?;
    Ok(sync()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::data_dir::recorded_fault;

    #[test]
    fn an_interrupted_repair_continues_in_the_same_folder_and_deletes_nothing() {
        // The last round is interrupted after the new identity was written.
        for steps in 0..=MOVED.len() + 1 {
            let root = tempfile::tempdir().unwrap();
            let data = root.path();
            let folder = root.path().join("damaged-1");
            drop(DataDir::open(&folder, DATA_KIND, DATA_FORMAT).unwrap());
            for (step, name) in MOVED.iter().enumerate() {
                fs::write(if step < steps { &folder } else { data }.join(name), name).unwrap();
            }
            if steps > MOVED.len() {
                Identity::create_rejoining(data, 2, "c".into()).unwrap();
            }
            assert_eq!(copies(data), 0);
            set_aside(data, &folder, &Fault::damaged("why"), 2, "c".into()).unwrap();
            for name in MOVED {
                assert_eq!(fs::read_to_string(folder.join(name)).unwrap(), name);
            }
            assert_eq!((copies(data), recorded_fault(data).unwrap()), (1, None));
            assert!(Identity::establish(data, 2, Some("c")).unwrap().rejoins);
        }
    }
}
