//! Fetches another replica's state, to replace a corrupt one.
//!
//! This needs neither a leader nor a quorum. A state holds only committed entries, so any intact one of the same
//! cluster is correct, however old. It only has to reach the start of this replica's log, which supplies the rest.

use std::{collections::BTreeMap, fs, io::Read, path::Path, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use bazaar_protocol::{
    ClusterId, ReplicaId,
    config::{ClusterConfig, ReplicaConfig},
};
use bazaar_runtime::{
    Caller, Shown, backup::read_archive, http::blocking, offload, storage::files::rename_durably,
    telemetry::process::require_space,
};
use futures::{StreamExt, stream::FuturesUnordered};
use serde::{Deserialize, Serialize, de::IgnoredAny};
use tokio::time::{sleep, timeout};

use super::manifest::check_content;
use crate::{
    raft::{data_dir::REPLACEMENT_DIRECTORY, log_store::LogBounds},
    snapshot_dir::SnapshotDir,
    state_machine::{
        snapshot::{Generations, current_generation, stored_checkpoints},
        store::{Faults, StateDb},
    },
};

/// The admin route. It takes a [`StateRequest`], and responds with a backup.
pub(crate) const STATE_PATH: &str = "/admin/state";

/// The directory in which a replacement is built, until it is complete and verified.
const DRAFT_DIRECTORY: &str = "replacement.partial";
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for another replica to start sending. It is long, because that replica first reads its whole state.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The delay before retrying a replica that refused, while another replica has yet to respond.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// Held while the draft is written or deleted. A thread that writes it carries on if its repair is cancelled, and must not
/// complete a draft of which a part has been deleted.
static DRAFT: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// A corrupt replica's request for another replica's state, with the conditions that this state must meet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StateRequest {
    pub(crate) cluster_id: ClusterId,
    /// The state must include the entry with this index: the last one that the replica has purged, or 0.
    pub(crate) through: u64,
    /// The free space on the corrupt replica's disk, in bytes. The state must not be larger.
    pub(crate) bytes_max: u64,
}

/// Fetches an intact state from another replica into the data directory of replica `id`, where [`install`] finds it.
/// Does nothing if an earlier attempt left a suitable one there.
///
/// # Errors
/// If no other replica provided one. The message lists each replica's reason.
pub(crate) async fn obtain(
    data: &Path,
    id: ReplicaId,
    config: &ClusterConfig,
    caller: &Caller,
    request: &StateRequest,
) -> Result<()> {
    let directory = data.join(REPLACEMENT_DIRECTORY);
    let through = request.through;
    // Whether an earlier attempt left a replacement that includes the log index `through`.
    let reaches = move || {
        let position = if directory.exists() { StateDb::position_in(&directory).ok() } else { None };
        position.and_then(|position| position.last_applied).is_some_and(|last| last.index >= through)
    };
    let has_one = offload(reaches).await;
    if has_one {
        return Ok(());
    }
    // Ask all other replicas concurrently. A replica whose disk hangs looks like one with a large state, and must not
    // hold up the others.
    let ask = async |replica: &ReplicaConfig, pause| {
        sleep(pause).await;
        (replica.id, request_state(&caller.url(&replica.admin, ""), caller, request).await)
    };
    let others: BTreeMap<_, _> = config.replicas.iter().filter(|it| it.id != id).map(|it| (it.id, it)).collect();
    let mut asked: FuturesUnordered<_> = others.values().map(|replica| ask(replica, Duration::ZERO)).collect();
    let mut refusals = BTreeMap::new();
    while refusals.len() < others.len() {
        let (from, response) = asked.next().await.expect("each refusal is followed by another request");
        let has_sent = response.is_ok();
        let Err(error) = async { receive(response?, data, request).await }.await else {
            tracing::info!("received an intact state from replica {from}");
            return Ok(());
        };
        refusals.insert(from, format!("replica {from}: {error:#}"));
        if has_sent {
            // The download failed. The other responses went unread meanwhile and may have timed out, so retry them.
            asked = others.values().filter(|it| it.id != from).map(|replica| ask(replica, ASK_AGAIN_AFTER)).collect();
        }
        // Retry this replica too. After a failed download it backs off twice as long, so that the others go first.
        asked.push(ask(others[&from], ASK_AGAIN_AFTER * (1 + u32::from(has_sent))));
    }
    discard(data).await?;
    let refusals: Vec<String> = refusals.into_values().collect();
    bail!("the repair is waiting for an intact state from another replica ({})", refusals.join(", "))
}

/// Builds a replacement from this replica's own files, when [`obtain`] has failed. It copies an intact checkpoint that
/// includes every entry that `log` has purged. Without one, an empty state will do if the log still starts at index 0.
/// Returns whether there is a replacement now. Blocks.
pub(crate) fn rebuild(data: &Path, log: LogBounds) -> Result<bool> {
    let _draft = DRAFT.blocking_lock();
    let draft = SnapshotDir { path: data.join(DRAFT_DIRECTORY) };
    for checkpoint in stored_checkpoints(data).iter().rev() {
        let reaches = StateDb::position_in(checkpoint).is_ok_and(|found| found.last_applied >= log.purged);
        if reaches && StateDb::verify(checkpoint).is_ok() {
            let intact = StateDb::open_read_only(checkpoint)?;
            // The caller retries, and must not fill the disk each time.
            require_space(data, intact.file_bytes()?).context("cannot rebuild the state from its snapshot")?;
            intact.copy_rows(&draft.path)?;
            return complete(&draft, data).map(|()| true);
        }
    }
    if log.first != Some(0) {
        return Ok(false);
    }
    // Opening a database that does not exist creates an empty one.
    drop(StateDb::open(&draft.path, Faults::new(None))?);
    complete(&draft, data).map(|()| true)
}

/// Deletes the replacement, complete or not.
pub(crate) async fn discard(data: &Path) -> Result<()> {
    let _draft = DRAFT.lock().await;
    for directory in [REPLACEMENT_DIRECTORY, DRAFT_DIRECTORY]
        .map(|name| data.join(name))
        .into_iter()
        .filter(|directory| directory.exists())
    {
        let removed = tokio::fs::remove_dir_all(&directory).await;
        removed.with_context(|| format!("cannot delete {}", directory.shown()))?;
    }
    Ok(())
}

/// Moves the replacement into place as the replica's state. The corrupt state must already be set aside. Blocks.
pub(crate) fn install(data: &Path) -> Result<()> {
    let generations = Generations::open(data)?;
    generations.switch_to(&generations.adopt(&data.join(REPLACEMENT_DIRECTORY))?)
}

/// Asks the replica at the URL `server` for its state. Returns the response, whose body has not been read yet.
async fn request_state(server: &str, caller: &Caller, request: &StateRequest) -> Result<reqwest::Response> {
    // A hung replica must not get the long timeout that a large state needs.
    caller.get_json::<IgnoredAny>(&format!("{server}/health"), HEALTH_TIMEOUT).await?;
    let url = format!("{server}{STATE_PATH}");
    Ok(timeout(RESPONSE_TIMEOUT, caller.post_for_stream(&url, request)).await.context("timeout")??)
}

/// Downloads the state in `response`, while another thread unpacks and verifies it as the replacement.
async fn receive(response: reqwest::Response, data: &Path, request: &StateRequest) -> Result<()> {
    discard(data).await?;
    let data = data.to_owned();
    let request = request.clone();
    blocking::consume(response.bytes_stream(), move |archive| unpack(archive, &data, &request)).await
}

/// Unpacks a received state into the draft directory, and verifies it. If it meets `request`, it becomes the
/// replacement. Blocks.
fn unpack(archive: impl Read, data: &Path, request: &StateRequest) -> Result<()> {
    let _draft = DRAFT.blocking_lock();
    let draft = SnapshotDir { path: data.join(DRAFT_DIRECTORY) };
    fs::create_dir(&draft.path).with_context(|| format!("cannot create {}", draft.path.shown()))?;
    let manifest = read_archive(archive, |file| draft.create(file))?.manifest;
    ensure!(manifest.cluster_id == request.cluster_id, "it belongs to cluster {}", manifest.cluster_id);
    ensure!(manifest.index >= request.through, "its state ends at log index {}", manifest.index);
    check_content(&draft, &manifest)?;
    check_same_orders(&draft, data)?;
    complete(&draft, data)
}

/// Durably renames the draft directory, which marks it as a complete replacement.
fn complete(draft: &SnapshotDir, data: &Path) -> Result<()> {
    draft.sync()?;
    rename_durably(&draft.path, &data.join(REPLACEMENT_DIRECTORY))
}

/// Fails if the fetched state `draft` has different orders from this replica's corrupt state. The others may have lost
/// orders, and then the corrupt files are the only copy and must stay.
fn check_same_orders(draft: &SnapshotDir, data: &Path) -> Result<()> {
    let own = || {
        let generation = current_generation(&data.join("state"))?;
        // A snapshot from the leader may have replaced it meanwhile. RocksDB then creates its directory again, empty.
        let db = StateDb::open_read_only(&generation).inspect_err(|_| drop(fs::remove_dir(&generation)))?;
        anyhow::Ok(db.totals()?)
    };
    // If the corruption makes even this replica's totals unreadable, there is nothing to compare with. Accept the
    // draft.
    let Ok(own) = own() else { return Ok(()) };
    // If the fetched state has fewer orders, it cannot be compared here. It is checked against the log later.
    let theirs = StateDb::open_read_only(&draft.path)?.digest_at(own.orders)?;
    ensure!(theirs.is_none_or(|digest| digest == own.digest), "it has different orders");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn a_comparison_with_a_state_that_was_just_deleted_leaves_no_directory() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir(data.path().join("state")).unwrap();
        fs::write(data.path().join("state/CURRENT"), "generation-1").unwrap();
        check_same_orders(&SnapshotDir { path: data.path().join(DRAFT_DIRECTORY) }, data.path()).unwrap();
        assert!(!data.path().join("state/generation-1").exists());
    }

    #[test]
    fn a_draft_is_synced_before_it_becomes_the_replacement() {
        let data = tempfile::tempdir().unwrap();
        let draft = SnapshotDir { path: data.path().join(DRAFT_DIRECTORY) };
        fs::create_dir(&draft.path).unwrap();
        // Only the sync opens the files, and it cannot open this one.
        std::os::unix::fs::symlink("nowhere", draft.path.join("file")).unwrap();
        let error = complete(&draft, data.path()).unwrap_err();
        assert_eq!(error.downcast_ref().map(io::Error::kind), Some(io::ErrorKind::NotFound));
        assert!(!data.path().join(REPLACEMENT_DIRECTORY).exists());
    }
}
