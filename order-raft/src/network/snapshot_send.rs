//! Sends a snapshot over its own connection. Dropping the future closes the connection, and the receiver deletes the
//! incomplete snapshot.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Read},
    time::Duration,
};

use bytes::Bytes;
use openraft::raft::SnapshotResponse;

use super::{
    connection::{CallError, CallInFlight, Connection, Endpoint, unexpected},
    frame::{Call, Reply, SnapshotOffer},
};
use crate::{
    raft::types::{SnapshotMeta, TypeConfig, Vote},
    snapshot_dir::SnapshotDir,
};

/// Largest chunk that a receiver accepts.
pub(super) const SNAPSHOT_CHUNK_BYTES_MAX: usize = 1024 * 1024;
/// Small enough that a link of 64 kbit/s carries one within [`SNAPSHOT_IDLE_TIMEOUT`].
const CHUNK_BYTES: usize = 64 * 1024;
const CHUNKS_IN_FLIGHT_MAX: usize = 64;
/// A transfer may take any time, but it fails if no chunk is accepted for this time.
pub(super) const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the receiver to sync, verify and install the snapshot.
pub(super) const SNAPSHOT_INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Sends a snapshot and waits until it is installed.
pub(super) async fn send(
    endpoint: &Endpoint,
    vote: Vote,
    meta: SnapshotMeta,
    dir: SnapshotDir,
) -> Result<SnapshotResponse<TypeConfig>, CallError> {
    let (files, mut chunks) = run_blocking(move || {
        let files = dir.files()?;
        // Open all files now. During a slow transfer, newer snapshots can replace this one, and its folder is deleted.
        let opened = files.iter().map(|file| Ok((File::open(dir.path.join(&file.name))?, file.bytes)));
        let chunks = Chunks(opened.collect::<io::Result<_>>()?);
        Ok((files, chunks))
    })
    .await?;
    let connection = Connection::open(endpoint).await?;
    let offer = Box::new(SnapshotOffer { vote, meta, files });
    // Wait for the reply to the offer, so that nothing is sent to a peer that has no room for it.
    wait_accepted(connection.start(Call::SnapshotBegin(offer)).await?).await?;
    send_chunks(&connection, &mut chunks).await?;
    match connection.call(Call::SnapshotEnd).await? {
        Reply::SnapshotInstalled(response) => Ok(response),
        other => Err(unexpected(&other)),
    }
}

async fn send_chunks(connection: &Connection, chunks: &mut Chunks) -> Result<(), CallError> {
    let mut in_flight = VecDeque::with_capacity(CHUNKS_IN_FLIGHT_MAX);
    while let Some(chunk) = chunks.next().await? {
        // Chunks in flight keep the network and both disks busy. The limit bounds the memory if the peer is slow.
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
    let reply = tokio::time::timeout(SNAPSHOT_IDLE_TIMEOUT, call.reply()).await;
    match reply.unwrap_or(Err(CallError::Timeout(SNAPSHOT_IDLE_TIMEOUT)))? {
        Reply::SnapshotAccepted => Ok(()),
        other => Err(unexpected(&other)),
    }
}

/// The files to send, each with the number of bytes left to read.
struct Chunks(VecDeque<(File, u64)>);

impl Chunks {
    async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        while let Some((file, bytes_left)) = self.0.pop_front() {
            if bytes_left > 0 {
                let (file, chunk) = run_blocking(move || read_chunk(file, bytes_left)).await?;
                self.0.push_front((file, bytes_left - chunk.len() as u64));
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }
}

fn read_chunk(mut file: File, bytes_left: u64) -> io::Result<(File, Bytes)> {
    let size = usize::try_from(bytes_left).unwrap_or(usize::MAX).min(CHUNK_BYTES);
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
