//! Sends a snapshot over the bulk link.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Read},
};

use bazaar_runtime::link::LinkSender;
use bytes::Bytes;
use openraft::raft::SnapshotResponse;

use super::{
    call::{PeerError, call},
    messages::{SnapshotOffer, ToPeer},
    peers::Peer,
};
use crate::{
    raft::{
        formats::Plain,
        types::{SnapshotMeta, TypeConfig, Vote},
    },
    snapshot_dir::SnapshotDir,
};

/// The maximum size of a chunk that a receiver accepts.
pub(super) const SNAPSHOT_CHUNK_BYTES_MAX: usize = 1024 * 1024;
pub(super) const CHUNK_BYTES: usize = 64 * 1024;
pub(super) const CHUNKS_IN_FLIGHT_MAX: usize = 64;

/// While this guard exists, the peer counts as receiving a snapshot, so the leader keeps the log entries that it needs
/// next.
pub(crate) struct SendingSnapshot<'a> {
    peer: &'a Peer,
}

impl<'a> SendingSnapshot<'a> {
    /// Marks `peer` as receiving a snapshot, until the returned guard is dropped.
    pub(crate) fn to(peer: &'a Peer) -> Self {
        peer.state().snapshots += 1;
        Self { peer }
    }
}

impl Drop for SendingSnapshot<'_> {
    fn drop(&mut self) {
        self.peer.state().snapshots -= 1;
    }
}

/// A guard that closes the link when it is dropped, unless the transfer has succeeded. The receiver then deletes the
/// incomplete snapshot.
struct Transfer<'a> {
    unfinished: Option<&'a LinkSender<ToPeer>>,
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        if let Some(link) = self.unfinished {
            link.close();
        }
    }
}

/// Sends a snapshot, and waits until the peer has installed it. There is no timeout.
pub(crate) async fn send(
    link: &LinkSender<ToPeer>,
    vote: Vote,
    meta: SnapshotMeta,
    dir: SnapshotDir,
) -> Result<SnapshotResponse<TypeConfig>, PeerError> {
    let (files, opened) = run_blocking(move || {
        let files = dir.files()?;
        // Open all files now. During a slow transfer, newer snapshots can replace this one, and its directory is
        // deleted.
        let opened = files.iter().map(|file| Ok((File::open(dir.path.join(&file.name))?, file.bytes)));
        let opened = opened.collect::<io::Result<Vec<_>>>()?;
        Ok((files, opened))
    })
    .await?;
    let mut transfer = Transfer { unfinished: Some(link) };
    let offer = Box::new(SnapshotOffer { vote, meta, files });
    // Wait for the reply to the offer, so that nothing is sent to a peer that has no space for it.
    call(link, |caller| ToPeer::SnapshotBegin(offer, caller)).await?;
    // Chunks in flight keep the network and both disks busy. The limit bounds memory use if the peer is slow.
    let mut in_flight = VecDeque::with_capacity(CHUNKS_IN_FLIGHT_MAX);
    for (mut file, mut bytes_left) in opened {
        while bytes_left > 0 {
            let chunk;
            (file, chunk) = run_blocking(move || read_chunk(file, bytes_left)).await?;
            bytes_left -= chunk.len() as u64;
            in_flight.push_back(call(link, move |caller| ToPeer::SnapshotChunk(chunk, caller)));
            if in_flight.len() == CHUNKS_IN_FLIGHT_MAX {
                in_flight.pop_front().expect("the queue is full").await?;
            }
        }
    }
    for accepted in in_flight {
        accepted.await?;
    }
    let Plain(response) = call(link, ToPeer::SnapshotEnd).await?;
    transfer.unfinished = None;
    Ok(response)
}

/// Reads the next `CHUNK_BYTES` of `file`, or only `bytes_left` if that is less. Returns the file along with the chunk,
/// because the caller has moved the file to a blocking thread and needs it back.
fn read_chunk(mut file: File, bytes_left: u64) -> io::Result<(File, Bytes)> {
    let size = usize::try_from(bytes_left).unwrap_or(usize::MAX).min(CHUNK_BYTES);
    let mut chunk = vec![0; size];
    file.read_exact(&mut chunk)?;
    Ok((file, chunk.into()))
}

/// Runs `work`, which reads the files of a snapshot, on a blocking thread. A failure is logged and returned. Raft then
/// backs off and retries with the newest snapshot.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, PeerError> {
    let result = tokio::task::spawn_blocking(work).await.map_err(io::Error::other);
    // The outer error comes from the blocking task, the inner one from `work`.
    result.and_then(|result| result).map_err(|error| {
        tracing::error!(%error, "cannot read the snapshot to send");
        PeerError::Failed(format!("cannot read the snapshot: {error}"))
    })
}
