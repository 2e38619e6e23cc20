//! Receives a snapshot into a temporary directory, and installs it only if it is complete.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use bazaar_protocol::status::events::EventDetails;
use bazaar_runtime::{storage::files::Scratch, telemetry::process::require_space};
use openraft::raft::SnapshotResponse;
use uuid::Uuid;

use super::{messages::SnapshotOffer, raft_peer::RaftPeer, snapshot_send::SNAPSHOT_CHUNK_BYTES_MAX};
use crate::{
    raft::types::TypeConfig,
    snapshot_dir::{SnapshotDir, check_manifest},
};

const PREFIX: &str = "incoming-";

/// Deletes the incomplete snapshots that an earlier process has left in the directory `root`. Blocks.
pub(super) fn clear(root: &Path) -> io::Result<()> {
    fs::create_dir_all(root)?;
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes()) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// A snapshot that is being received. Its methods block.
#[derive(Debug)]
pub struct IncomingSnapshot {
    directory: Scratch,
    offer: SnapshotOffer,
    /// The index in `offer.files` of the file that the next chunk belongs to.
    position: usize,
    /// The file being written and its remaining byte count.
    open: Option<(File, u64)>,
}

impl IncomingSnapshot {
    /// Checks the offer and the free disk space, and creates a directory for the snapshot inside `root`.
    pub fn begin(root: &Path, offer: SnapshotOffer) -> io::Result<Self> {
        // The names come from the network and become paths, so they must not escape the directory.
        check_manifest(&offer.files)?;
        let bytes = offer.files.iter().fold(0, |sum: u64, file| sum.saturating_add(file.bytes));
        let directory = Scratch(root.join(format!("{PREFIX}{}", Uuid::new_v4())));
        fs::create_dir_all(&directory.0)?;
        // Reject the snapshot before it fills the disk, because a failed log write would terminate the process.
        require_space(root, bytes)?;
        let mut incoming = Self { directory, offer, position: 0, open: None };
        incoming.open_next()?;
        Ok(incoming)
    }

    /// Creates the snapshot's next non-empty file and keeps it in `self.open` for the coming chunks. Empty files get no
    /// chunks, so those before it are created along the way. `self.open` is `None` if no file is left.
    fn open_next(&mut self) -> io::Result<()> {
        self.open = None;
        while let Some(file) = self.offer.files.get(self.position) {
            let created = File::create_new(self.directory.0.join(&file.name))?;
            if file.bytes > 0 {
                self.open = Some((created, file.bytes));
                break;
            }
            self.position += 1;
        }
        Ok(())
    }

    /// Appends the next received bytes to the current file of the snapshot, and moves on to the next file when this one
    /// is complete. Fails if the chunk is empty, too large, or exceeds the announced size.
    pub fn write_chunk(&mut self, chunk: &[u8]) -> io::Result<()> {
        let Some((file, bytes_left)) = &mut self.open else {
            return Err(mismatch("received more bytes than the manifest lists"));
        };
        let bytes = chunk.len() as u64;
        if bytes == 0 || chunk.len() > SNAPSHOT_CHUNK_BYTES_MAX || bytes > *bytes_left {
            return Err(mismatch(&format!("received a chunk of {bytes} bytes, but only {bytes_left} bytes remain")));
        }
        file.write_all(chunk)?;
        *bytes_left -= bytes;
        if *bytes_left == 0 {
            self.position += 1;
            self.open_next()?;
        }
        Ok(())
    }

    /// Syncs the files, and verifies their sizes and checksums.
    pub fn finish(self) -> io::Result<ReceivedSnapshot> {
        if let Some(file) = self.offer.files.get(self.position) {
            return Err(mismatch(&format!("the transfer ended before the end of '{}'", file.name)));
        }
        let dir = SnapshotDir { path: self.directory.0.clone() };
        // Raft purges its log after the installation. These files are then the only copy of the entries on this
        // replica, so they must be durable first.
        dir.sync()?;
        dir.verify(&self.offer.files)?;
        Ok(ReceivedSnapshot { directory: self.directory, offer: self.offer })
    }
}

/// A complete and verified snapshot.
#[derive(Debug)]
pub struct ReceivedSnapshot {
    directory: Scratch,
    offer: SnapshotOffer,
}

impl ReceivedSnapshot {
    /// The directory with the files. It is deleted when this value is dropped.
    pub fn path(&self) -> &Path {
        &self.directory.0
    }

    /// The last log entry that the snapshot covers.
    pub(super) fn last_log_id(&self) -> Option<crate::raft::types::LogId> {
        self.offer.meta.last_log_id
    }

    /// The sender's term, and the event to record after the installation.
    pub fn event(&self) -> (u64, EventDetails) {
        let index = self.offer.meta.last_log_id.map_or(0, |id| id.index);
        let bytes = self.offer.files.iter().map(|file| file.bytes).sum();
        let leader = self.offer.vote.leader_id;
        (leader.term, EventDetails::SnapshotInstalled { from: leader.voted_for.replica, index, bytes })
    }

    /// Hands the snapshot to Raft. The installation runs in its own task, because the directory must exist until the
    /// state machine is done with it, even if the sender disconnects.
    pub(super) async fn install<P: RaftPeer>(self, peer: P) -> anyhow::Result<SnapshotResponse<TypeConfig>> {
        let task = tokio::spawn(async move {
            let received = SnapshotDir { path: self.directory.0.clone() };
            peer.install(self.offer.vote, self.offer.meta, received).await
        });
        task.await?
    }
}

/// The error for a transfer that differs from the announced list of files. `what` describes the difference.
fn mismatch(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the snapshot does not match its manifest: {what}"))
}
