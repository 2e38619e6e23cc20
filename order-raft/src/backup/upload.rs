//! Receives a backup for a restore, while the replica keeps running.
//!
//! Everything that can be wrong with a backup must show here, because no replica has stopped yet.

use std::{
    fs,
    io::Read,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use bazaar_protocol::api::restore::Upload;
use bazaar_runtime::{
    Shown,
    backup::Reader,
    storage::{
        data_dir::write_durably,
        disk::require_room,
        files::{remove_directory, rename_durably},
    },
};

use super::manifest::{check_content, check_format};
use crate::{
    membership::identity::new_incarnation,
    snapshot_dir::{SnapshotDir, SnapshotFile},
    state_machine::store::{Faults, StateDb},
};

/// The directory gets this name only when it is complete, verified and durable.
const DIRECTORY: &str = "upload";
const DRAFT_DIRECTORY: &str = "upload.partial";
/// Inside the directory: the [`Upload`], and the state database.
const DESCRIPTION_FILE: &str = "upload.json";
const STATE_DIRECTORY: &str = "state";

/// Where the replica with the data directory `data` keeps an upload.
pub(crate) fn directory(data: &Path) -> PathBuf {
    data.join(DIRECTORY)
}

/// The state database of the upload.
pub(super) fn state(data: &Path) -> PathBuf {
    directory(data).join(STATE_DIRECTORY)
}

/// The upload in the data directory `data`, if there is one. Blocks.
pub(crate) fn stored(data: &Path) -> Option<Upload> {
    serde_json::from_slice(&fs::read(directory(data).join(DESCRIPTION_FILE)).ok()?).ok()
}

/// Unpacks and verifies a backup, in place of any earlier upload. A failure leaves none of its files behind. Blocks.
pub(crate) fn receive(data: &Path, backup: Reader<impl Read>) -> Result<()> {
    check_format(backup.manifest())?;
    discard(data)?;
    let draft = data.join(DRAFT_DIRECTORY);
    let completed = unpack(&draft, backup).and_then(|()| rename_durably(&draft, &directory(data)));
    completed.or_else(|error| discard(data).and(Err(error)))
}

fn unpack(draft: &Path, backup: Reader<impl Read>) -> Result<()> {
    let state = SnapshotDir { path: draft.join(STATE_DIRECTORY) };
    fs::create_dir_all(&state.path).with_context(|| format!("cannot create {}", state.path.shown()))?;
    let bytes = backup.manifest().bytes();
    require_room(draft, bytes, bytes)?;
    let upload = Upload { backup: backup.id().to_owned(), incarnation: new_incarnation() };
    // Check the free space again before each file. Trades, or other replicas on the same disk, may be using it up.
    let create = |file: &SnapshotFile| require_room(&state.path, file.bytes, bytes).and_then(|()| state.create(file));
    let manifest = backup.unpack(create)?.manifest;
    check_content(&state, &manifest)?;
    StateDb::verify(&state.path)?;
    // Open it once for writing, as the switch will. That also checks that this binary supports the cluster version.
    StateDb::open(&state.path, Faults::new(None))?.load()?;
    state.sync()?;
    require_room(draft, 0, bytes)?;
    Ok(write_durably(&draft.join(DESCRIPTION_FILE), &serde_json::to_vec(&upload)?)?)
}

/// Checks that the upload can still be opened, and deletes it otherwise. It may have been waiting for days. Blocks.
///
/// This reads only a little. Corruption deep inside a file is found and repaired later, as in any other state.
pub(crate) fn check_intact(data: &Path) -> Result<()> {
    let Err(error) = StateDb::position_in(&state(data)) else { return Ok(()) };
    discard(data)?;
    Err(error.context("its upload has become corrupt"))
}

/// Deletes the upload, complete or not. Blocks.
pub(super) fn discard(data: &Path) -> Result<()> {
    discard_draft(data)?;
    if directory(data).exists() {
        // Rename it first, so that a crash cannot leave half of the files under the name of a complete upload.
        rename_durably(&directory(data), &data.join(DRAFT_DIRECTORY))?;
    }
    discard_draft(data)
}

/// Deletes what an interrupted upload has left. Blocks.
pub(crate) fn discard_draft(data: &Path) -> Result<()> {
    remove_directory(&data.join(DRAFT_DIRECTORY))
}
