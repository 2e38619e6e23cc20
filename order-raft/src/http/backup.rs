//! Sends the state to an operator as a backup, or to a corrupt replica, while this one continues to apply entries.

use std::{
    io::{self, Read},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use axum::{
    Router,
    body::Body,
    extract::State,
    http::header,
    response::{IntoResponse, Response},
    routing::post,
};
use bazaar_protocol::{ClusterId, ErrorKind, ReplicaId};
use bazaar_runtime::{
    ApiFailure, Json, Tls,
    backup::{Archive, MEDIA_TYPE},
    offload,
    security::{audit::Requester, tls::Identity},
};
use bytes::Bytes;
use futures::stream;
use tokio::{sync::mpsc, task::spawn_blocking, time::timeout};
use utoipa::ToSchema;

use crate::{
    backup::{
        manifest::describe,
        replacement::{STATE_PATH, StateRequest},
    },
    http::LEADER_ERRORS,
    replica::Replica,
    snapshot_dir::SnapshotDir,
    state_machine::{self, snapshot::TemporaryCheckpoint, store::StateDb},
};

const REQUEST_BYTES_MAX: usize = 1024;
pub(super) const CHUNK_BYTES: u64 = 256 * 1024;
/// The maximum number of chunks buffered for the client.
pub(super) const CHUNKS_WAITING_MAX: usize = 4;
/// A stalled client is disconnected after this time, because its checkpoint occupies disk space and blocks other
/// backups.
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

type Chunk = io::Result<Bytes>;

/// A state that can be sent as a backup, with the cluster and the replica that its manifest names.
#[derive(Clone)]
pub(crate) struct Source {
    pub(crate) state: Arc<state_machine::ReplicatedState>,
    pub(crate) cluster_id: ClusterId,
    pub(crate) replica: ReplicaId,
}

impl Source {
    /// The state of the running replica to which `admin` belongs.
    pub(super) fn of(replica: &Replica) -> Self {
        let cluster_id = replica.view.cluster_id().clone();
        Self { state: Arc::clone(&replica.state), cluster_id, replica: replica.view.id() }
    }
}

/// A backup in flight. Keeps the checkpoint alive while the archive reads its files.
struct Outgoing {
    archive: Archive<SnapshotDir>,
    checkpoint: TemporaryCheckpoint,
}

#[derive(ToSchema)]
#[schema(content_media_type = "application/octet-stream")]
#[expect(dead_code, reason = "only a schema")]
struct BackupFile(String);

/// Take a backup
///
/// The backup contains everything that was acknowledged before the request. A follower asks the leader how far that is,
/// and returns `overloaded` if it does not catch up in time. Use `bazaar backup`, which verifies the backup. It is a
/// tar archive, described in `common/runtime/src/backup/mod.rs`.
// This is a `POST`, because any web page can make a browser send a `GET`.
#[utoipa::path(
    post, path = "/admin/backup", operation_id = "take_backup", tag = "operations",
    responses((status = 200, description = "The backup.", body = inline(BackupFile), content_type = MEDIA_TYPE)),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::Overloaded]))),
)]
pub(crate) async fn backup(State(replica): State<Arc<Replica>>, requester: Requester) -> Result<Response, ApiFailure> {
    requester.log("send a backup");
    replica.node.catch_up().await?;
    respond(Source::of(&replica)).await
}

/// The route from which a corrupt replica fetches this replica's state. It works without Raft. `source` is `None` if
/// this replica has no state to offer, and all requests then fail.
pub(crate) fn state_route(source: Option<Source>, tls: &Tls) -> Router {
    let route = Router::new().route(STATE_PATH, post(send_repair_state)).with_state(source);
    tls.only(|who| matches!(who, Identity::Replica(_)), route)
}

/// Sends this replica's state to a corrupt replica, if the state is intact, new enough and small enough. The corrupt
/// replica retries after each rejection, so these cheap checks come before the whole state is read.
async fn send_repair_state(
    State(source): State<Option<Source>>,
    requester: Requester,
    Json(request): Json<StateRequest, REQUEST_BYTES_MAX>,
) -> Result<Response, ApiFailure> {
    let source = source.ok_or_else(|| ApiFailure::new(ErrorKind::Overloaded, "it cannot use its state either"))?;
    if let Some(fault) = source.state.old_corruption() {
        return Err(ApiFailure::new(ErrorKind::Overloaded, format!("its state is {} too", fault.adjective())));
    }
    if request.cluster_id != source.cluster_id {
        return Err(ApiFailure::new(ErrorKind::WrongCluster, format!("it belongs to cluster {}", source.cluster_id)));
    }
    if source.state.applied_index() < request.through {
        return Err(ApiFailure::new(ErrorKind::Overloaded, "its state is too old"));
    }
    let state = Arc::clone(&source.state);
    let size = move || match state.file_bytes()? {
        // The files fit, but the newest data is still in memory. Flush it and measure again.
        bytes if bytes <= request.bytes_max => state.save().and_then(|()| state.file_bytes()),
        bytes => Ok(bytes),
    };
    let bytes = offload(size).await.map_err(|fault| failed(&fault.into()))?;
    if bytes > request.bytes_max {
        let text = format!("its state is {} MB; free up disk space on the corrupt replica", bytes.div_ceil(1_000_000));
        return Err(ApiFailure::new(ErrorKind::Overloaded, text));
    }
    requester.log("send the state for a repair");
    respond(source).await
}

/// Prepares a backup of `source`, and returns a response that streams it.
pub(super) async fn respond(source: Source) -> Result<Response, ApiFailure> {
    let prepared = spawn_blocking(move || prepare(&source)).await;
    let outgoing = prepared.unwrap_or_else(|error| Err(failed(&error.into())))?;
    let (sender, receiver) = mpsc::channel(CHUNKS_WAITING_MAX);
    tokio::spawn(send(outgoing, sender));
    let chunks = stream::unfold(receiver, async |mut receiver: mpsc::Receiver<Chunk>| {
        receiver.recv().await.map(|chunk| (chunk, receiver))
    });
    Ok(([(header::CONTENT_TYPE, MEDIA_TYPE)], Body::from_stream(chunks)).into_response())
}

/// Creates a checkpoint and computes the checksums of its files. Blocks.
fn prepare(source: &Source) -> Result<Outgoing, ApiFailure> {
    let checkpoint = source.state.temporary_checkpoint().map_err(|error| failed(&error))?;
    let checkpoint = checkpoint.ok_or_else(|| {
        ApiFailure::new(ErrorKind::Overloaded, "another backup of this replica is in progress; try again later")
    })?;
    // Verify the checkpoint first. The archive's checksums are computed from the files as they are, so a corrupt file
    // would go unnoticed until a restore fails.
    if let Err(fault) = StateDb::verify_for_sending(&checkpoint.path) {
        if fault.is_untrusted() {
            source.state.note_old_corruption(fault.clone());
        }
        return Err(failed(&fault.into()));
    }
    let dir = SnapshotDir { path: checkpoint.path.clone() };
    let manifest = describe(&dir, &source.cluster_id, source.replica).map_err(|error| failed(&error))?;
    tracing::info!(index = manifest.index, orders = manifest.orders, "sending a backup");
    let archive = Archive::new(&manifest, dir).map_err(|error| failed(&error.into()))?;
    Ok(Outgoing { archive, checkpoint })
}

/// Sends the backup in chunks. An error closes the connection. If the client stalls, the backup ends without its
/// trailer, and `bazaar backup` rejects it.
async fn send(mut outgoing: Outgoing, chunks: mpsc::Sender<Chunk>) {
    loop {
        // Reading blocks, so `outgoing` moves to another thread and comes back with the chunk.
        let read = spawn_blocking(move || (next_chunk(&mut outgoing.archive), outgoing)).await;
        let Ok((chunk, rest)) = read else { return };
        outgoing = rest;
        let Some(chunk) = chunk.transpose() else { break };
        if let Err(error) = &chunk {
            tracing::error!(%error, "backup failed: cannot read this replica's files");
        }
        let was_error = chunk.is_err();
        let sent = timeout(CLIENT_IDLE_TIMEOUT, chunks.send(chunk)).await;
        // `Ok(Ok(()))` means that the chunk was queued: the timeout has not expired, and the client is still connected.
        if was_error || !matches!(sent, Ok(Ok(()))) {
            tracing::warn!("backup transfer was interrupted");
            break;
        }
    }
    // Deleting the files may block. The response ends only afterwards, so that the client can take another backup
    // immediately.
    let _ = spawn_blocking(move || drop(outgoing.checkpoint)).await;
}

/// Reads the next chunk of the backup; `None` at its end. Blocks.
fn next_chunk(archive: &mut Archive<SnapshotDir>) -> io::Result<Option<Bytes>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
    archive.take(CHUNK_BYTES).read_to_end(&mut chunk)?;
    if chunk.is_empty() { Ok(None) } else { Ok(Some(chunk.into())) }
}

/// Logs a backup failure and converts it into an internal error.
fn failed(error: &anyhow::Error) -> ApiFailure {
    tracing::error!(error = format!("{error:#}"), "backup failed");
    ApiFailure::new(ErrorKind::Internal, format!("backup failed: {error:#}"))
}
