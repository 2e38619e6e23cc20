//! Sends a snapshot over its own connection. Dropping the future closes the connection, and the receiver deletes the
//! incomplete snapshot.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Read},
    path::PathBuf,
    time::Duration,
};

use bytes::Bytes;
use openraft::raft::SnapshotResponse;

use super::{
    connection::{CallError, CallInFlight, Connection, Link},
    frame::{Call, Reply, SnapshotOffer},
};
use crate::{
    raft::types::{SnapshotMeta, TypeConfig, Vote},
    snapshot_dir::{SnapshotDir, SnapshotFile},
};

pub(super) const SNAPSHOT_CHUNK_BYTES_MAX: usize = 1024 * 1024;
const CHUNKS_IN_FLIGHT_MAX: usize = 4;
/// A transfer may take any time, but it fails if no chunk is accepted for this time.
pub(super) const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the receiver to sync, verify and install the snapshot.
const SNAPSHOT_INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Sends a snapshot and waits until it is installed.
pub(super) async fn send(
    link: &Link,
    vote: Vote,
    meta: SnapshotMeta,
    dir: SnapshotDir,
) -> Result<SnapshotResponse<TypeConfig>, CallError> {
    let to_list = dir.clone();
    let files = run_blocking(move || to_list.files()).await?;
    let connection = link.own_connection().await?;
    let mut chunks = Chunks::new(dir.path, files.clone());
    let offer = Box::new(SnapshotOffer { vote, meta, files });
    // Wait for the reply to the offer, so that nothing is sent to a peer that has no room for it.
    wait_accepted(connection.start(Call::SnapshotBegin(offer)).await?).await?;
    send_chunks(&connection, &mut chunks).await?;
    match connection.start(Call::SnapshotEnd).await?.reply(SNAPSHOT_INSTALL_TIMEOUT).await? {
        Reply::SnapshotInstalled(response) => Ok(response),
        other => Err(CallError::Broken(format!("unexpected reply: {other:?}"))),
    }
}

async fn send_chunks(connection: &Connection, chunks: &mut Chunks) -> Result<(), CallError> {
    let mut in_flight = VecDeque::with_capacity(CHUNKS_IN_FLIGHT_MAX);
    while let Some(chunk) = chunks.next().await? {
        // A few chunks in flight keep the network and both disks busy. The limit bounds the memory if the peer is slow.
        if in_flight.len() == CHUNKS_IN_FLIGHT_MAX
            && let Some(oldest) = in_flight.pop_front()
        {
            wait_accepted(oldest).await?;
        }
        match connection.start(Call::SnapshotChunk(chunk)).await {
            Ok(call) => in_flight.push_back(call),
            Err(closed) => {
                // The peer sent the reason before it closed the connection. Return that error if there is one.
                wait_all_accepted(in_flight).await?;
                return Err(closed);
            }
        }
    }
    wait_all_accepted(in_flight).await
}

async fn wait_all_accepted(in_flight: VecDeque<CallInFlight>) -> Result<(), CallError> {
    for call in in_flight {
        wait_accepted(call).await?;
    }
    Ok(())
}

async fn wait_accepted(call: CallInFlight) -> Result<(), CallError> {
    match call.reply(SNAPSHOT_IDLE_TIMEOUT).await? {
        Reply::SnapshotAccepted => Ok(()),
        other => Err(CallError::Broken(format!("unexpected reply: {other:?}"))),
    }
}

/// Reads the files in chunks.
struct Chunks {
    folder: PathBuf,
    remaining: VecDeque<SnapshotFile>,
    /// The current file, with the number of bytes left to read.
    open: Option<(File, u64)>,
}

impl Chunks {
    fn new(folder: PathBuf, files: Vec<SnapshotFile>) -> Self {
        Self { folder, remaining: files.into(), open: None }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        loop {
            if let Some((file, bytes_left)) = self.open.take().filter(|(_, bytes_left)| *bytes_left > 0) {
                let (file, chunk) = run_blocking(move || read_chunk(file, bytes_left)).await?;
                self.open = Some((file, bytes_left - chunk.len() as u64));
                return Ok(Some(chunk));
            }
            let Some(next) = self.remaining.pop_front() else { return Ok(None) };
            let path = self.folder.join(&next.name);
            self.open = Some((run_blocking(move || File::open(path)).await?, next.bytes));
        }
    }
}

fn read_chunk(mut file: File, bytes_left: u64) -> io::Result<(File, Bytes)> {
    let size = usize::try_from(bytes_left).unwrap_or(usize::MAX).min(SNAPSHOT_CHUNK_BYTES_MAX);
    let mut chunk = vec![0; size];
    file.read_exact(&mut chunk)?;
    Ok((file, chunk.into()))
}

/// Runs file operations on a blocking thread. An error counts as an unreachable peer, so that Raft pauses and then asks
/// the state machine for the newest snapshot.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, CallError> {
    let result = tokio::task::spawn_blocking(work).await.map_err(io::Error::other);
    result.and_then(|result| result).map_err(|error| {
        tracing::error!(%error, "cannot read the snapshot to send");
        CallError::Unreachable(format!("cannot read the snapshot: {error}"))
    })
}
