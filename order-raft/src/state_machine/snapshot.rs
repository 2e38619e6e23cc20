//! Manages the state directories: the *generations* of the database, and its *checkpoints*. A generation is a directory
//! with the live database; each snapshot from the leader starts a new one. A checkpoint is a frozen copy of the
//! database, which can be sent to other replicas.
//!
//! `state/CURRENT` names the generation in use. A received snapshot becomes the next generation when `CURRENT` is
//! durably replaced. The next start deletes all other generations. A backup is read from a temporary checkpoint.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail, ensure};
use bazaar_runtime::{
    Shown,
    storage::{
        data_dir::write_durably,
        files::{Scratch, remove_directory, rename_durably},
        snapshot_dir::SnapshotDir,
    },
    telemetry::process::require_space,
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use uuid::Uuid;

use super::store::{LastApplied, StateDb};
use crate::raft::{data_dir::REPLACEMENT_DIRECTORY, fault::Fault, types::LogId};

const CURRENT: &str = "CURRENT";
/// How many checkpoints are kept: the newest, and the previous one, which a follower may still be receiving.
const CHECKPOINTS_KEPT: usize = 2;
/// The name of a checkpoint while it is being deleted.
const SET_ASIDE: &str = "removed";

/// The directories of one replica's state: the generations of its database, and its checkpoints.
#[derive(Debug)]
pub struct Generations {
    /// Contains `CURRENT` and the generations.
    state: PathBuf,
    /// Contains the checkpoints.
    snapshots: PathBuf,
    /// The newest checkpoint and its position.
    newest: Mutex<Option<(LastApplied, PathBuf)>>,
    /// Held while a checkpoint is created, because building and installing a snapshot may overlap.
    creating: Mutex<()>,
    /// Contains the temporary checkpoint from which a backup is read.
    temporary: PathBuf,
    /// Allows one temporary checkpoint at a time.
    temporary_permit: Arc<Semaphore>,
}

/// A checkpoint that is deleted when it is dropped, or on the next start after a crash.
#[derive(Debug)]
pub struct TemporaryCheckpoint {
    pub path: PathBuf,
    /// Contains the checkpoint, and whatever RocksDB leaves beside it after a failure.
    _scratch: Scratch,
    /// Released after the directory is deleted.
    _permit: OwnedSemaphorePermit,
}

/// What is known about the newest checkpoint when another one is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Newest {
    Trusted,
    Corrupt,
}

impl Generations {
    /// Opens the state's directories in the data directory `root`, and creates those that are missing. Deletes what a
    /// crash may have left: a temporary checkpoint, and all generations except the current one.
    pub fn open(root: &Path) -> Result<Self> {
        let state = root.join("state");
        let snapshots = root.join("snapshots");
        fs::create_dir_all(&state).with_context(|| format!("cannot create {}", state.shown()))?;
        fs::create_dir_all(&snapshots).with_context(|| format!("cannot create {}", snapshots.shown()))?;
        let this = Self {
            state,
            snapshots,
            newest: Mutex::new(None),
            creating: Mutex::new(()),
            temporary: root.join("lent"),
            temporary_permit: Arc::new(Semaphore::new(1)),
        };
        remove_directory(&this.temporary)?;
        let found = directories(&this.state)?;
        // The directory is new, or the whole state is lost. The caller checks whether the log can rebuild it.
        if found.is_empty() {
            this.switch_to(&this.state.join(generation_name(1)))?;
        }
        let current = this.current()?;
        // All other generations are deleted below, so a corrupt name must not delete the state itself.
        if !found.is_empty() && !found.contains(&current) {
            bail!(Fault::corrupt(format!(
                "{} points to {}, which does not exist",
                this.current_file().shown(),
                current.shown()
            )));
        }
        if found.iter().filter_map(|it| generation_number(it)).any(|number| Some(number) < generation_number(&current))
        {
            // The switch may be only in the page cache, because its fsync has failed.
            this.switch_to(&current)?;
        }
        // A crash during an installation leaves two generations. Before the switch, the new one is deleted here,
        // and installed again later. After the switch, the replaced one is.
        for directory in found {
            if directory != current {
                remove_directory(&directory)?;
            }
        }
        Ok(this)
    }

    /// Makes the path to the current generation durable. Call this after opening the database: RocksDB creates a missing
    /// directory, but syncs only the names inside it.
    pub fn sync_names(&self) -> Result<()> {
        let sync = |directory: &Path| fs::File::open(directory)?.sync_all();
        let synced = sync(&self.state).and_then(|()| sync(self.state.parent().expect("it is in the data directory")));
        synced.with_context(|| format!("cannot sync {}", self.state.shown()))
    }

    /// Finds the newest checkpoint. Call this after opening the database: both share files through hard links, and
    /// database corruption must be reported first.
    pub fn find_newest_checkpoint(&self) -> Result<()> {
        let mut found: Vec<(LastApplied, PathBuf)> = Vec::new();
        for directory in directories(&self.snapshots)? {
            // A crash interrupted its creation or its deletion. Raft does not rely on it in either case.
            if is_incomplete(&directory) {
                tracing::warn!(directory = %directory.shown(), "deleting an incomplete checkpoint");
                remove_directory(&directory)?;
                continue;
            }
            match checked_position(&directory) {
                Ok(position) => found.push((position, directory)),
                // A corrupt checkpoint needs no repair. New ones are made from the state, and this one is then deleted
                // as old.
                Err(error) if Fault::within(&error).is_some_and(|fault| fault.is_untrusted()) => {
                    tracing::error!("{error:#}; not using it");
                }
                Err(error) => return Err(error),
            }
        }
        found.sort_by_key(|(position, _)| position.last_applied);
        *self.newest.lock() = found.pop();
        Ok(())
    }

    /// The path of the file `state/CURRENT`, which names the database directory in use.
    fn current_file(&self) -> PathBuf {
        self.state.join(CURRENT)
    }

    /// The directory of the generation in use.
    pub fn current(&self) -> Result<PathBuf> {
        current_generation(&self.state)
    }

    /// Puts a snapshot into the directory of the next generation, without using it yet.
    pub fn adopt(&self, received: &Path) -> Result<PathBuf> {
        let newest =
            directories(&self.state)?.iter().filter_map(|directory| generation_number(directory)).max().unwrap_or(0);
        let path = self.state.join(generation_name(newest + 1));
        // The new name must be durable before `CURRENT` refers to it.
        if self.is_newest(received) {
            self.copy_checkpoint(received, &path).with_context(|| format!("cannot copy {}", received.shown()))?;
        } else {
            rename_durably(received, &path)?;
        }
        Ok(path)
    }

    /// Durably copies this replica's own checkpoint, which Raft installs if the state is lost. It may be the only copy
    /// of the orders, so it must not be moved: a start deletes a generation that has not become the current one.
    fn copy_checkpoint(&self, checkpoint: &Path, generation: &Path) -> Result<()> {
        // Not every file system has hard links.
        if link_database(checkpoint, generation).is_err() {
            remove_directory(generation)?;
            let db = StateDb::open_read_only(checkpoint)?;
            require_space(&self.state, db.file_bytes()?)?;
            db.copy_rows(generation)?;
        }
        SnapshotDir { path: generation.to_owned() }.sync()?;
        self.sync_names()
    }

    /// Durably makes `generation` the current one.
    pub fn switch_to(&self, generation: &Path) -> Result<()> {
        assert_eq!(generation.parent(), Some(self.state.as_path()), "the next start would not find this generation");
        let name = generation.file_name().expect("generations have names").as_encoded_bytes();
        let file = self.current_file();
        write_durably(&file, name).with_context(|| format!("cannot write {}", file.shown()))
    }

    /// Stops using the newest checkpoint if it ends before `purged`, the last purged log entry. A follower that
    /// received it could not continue from the log.
    pub fn forget_checkpoint_before(&self, purged: Option<LogId>) {
        self.newest.lock().take_if(|(position, _)| position.last_applied < purged);
    }

    /// Creates a checkpoint of the database and deletes old ones.
    pub fn make_checkpoint(&self, db: &StateDb) -> Result<(LastApplied, PathBuf)> {
        self.create(db, Newest::Trusted)
    }

    /// Creates a checkpoint to replace the newest one, which is corrupt. The two share most of their files, so the new
    /// one is verified first. If it is corrupt too, this fails and keeps the old one.
    pub(super) fn replace_checkpoint(&self, db: &StateDb) -> Result<()> {
        self.create(db, Newest::Corrupt).map(drop)
    }

    /// Like [`Self::try_create`], but retries if the `snapshots` directory is deleted concurrently. That does not harm
    /// the state, so it must neither stop the replica nor be mistaken for corruption.
    fn create(&self, db: &StateDb, newest: Newest) -> Result<(LastApplied, PathBuf)> {
        let _guard = self.creating.lock();
        // RocksDB creates a missing directory again when it opens a checkpoint, so only the inode shows a deletion. The
        // open directory keeps its number from being reused.
        let directory = fs::File::open(&self.snapshots);
        let is_same_directory = || match (&directory, self.snapshots.metadata()) {
            (Ok(directory), Ok(now)) => directory.metadata().is_ok_and(|before| before.ino() == now.ino()),
            _ => false,
        };
        match self.try_create(db, newest) {
            Err(_) if !is_same_directory() => self.try_create(db, newest),
            // The deletion came after the last step that could notice it.
            Ok((_, path)) if !path.exists() => self.try_create(db, newest),
            result => result,
        }
    }

    /// Creates a checkpoint in a draft directory, gives it its final name, and deletes old ones. Returns its position
    /// and its path. If the newest one is corrupt, the new checkpoint is verified first, and replaces the newest one
    /// even if both end at the same entry.
    fn try_create(&self, db: &StateDb, newest: Newest) -> Result<(LastApplied, PathBuf)> {
        // A checkpoint gets its name only when it is complete, so a crash cannot leave a partial one that looks valid.
        let draft = self.snapshots.join("draft");
        remove_directory(&draft)?;
        // The `snapshots` directory may have been deleted.
        fs::create_dir_all(&self.snapshots).with_context(|| format!("cannot create {}", self.snapshots.shown()))?;
        db.checkpoint(&draft)?;
        if newest == Newest::Corrupt {
            StateDb::verify_for_sending(&draft)?;
        }
        // Entries may be applied while the checkpoint is created, so read the position from the checkpoint.
        let position = StateDb::position_in(&draft)?;
        // If the draft was deleted meanwhile, opening it has left an empty directory in its place.
        ensure!(draft.join("CURRENT").exists(), "{} was deleted", draft.display());
        let path = self.snapshots.join(checkpoint_name(position.last_applied));
        // If nothing was applied since the last checkpoint, keep that one: a follower may be receiving its files.
        if path.exists() && self.is_newest(&path) && newest == Newest::Trusted {
            remove_directory(&draft)?;
        } else {
            if path.exists() {
                remove_directory(&self.set_aside(&path)?)?;
            }
            // Raft may purge the log up to this checkpoint next, so the name must survive a power failure.
            rename_durably(&draft, &path)?;
        }
        let mut newest = self.newest.lock();
        // A snapshot that was installed in the meantime may be newer.
        if newest.as_ref().is_none_or(|(known, _)| known.last_applied <= position.last_applied) {
            *newest = Some((position.clone(), path.clone()));
        }
        drop(newest);
        self.remove_old_checkpoints()?;
        Ok((position, path))
    }

    /// Creates a checkpoint for a backup, which is deleted when it is dropped. Returns `None` while another one exists.
    pub fn make_temporary_checkpoint(&self, db: &StateDb) -> Result<Option<TemporaryCheckpoint>> {
        let Ok(permit) = Arc::clone(&self.temporary_permit).try_acquire_owned() else { return Ok(None) };
        let scratch = Scratch(self.temporary.join(Uuid::new_v4().to_string()));
        fs::create_dir_all(&scratch.0).with_context(|| format!("cannot create {}", scratch.0.shown()))?;
        let path = scratch.0.join("checkpoint");
        db.checkpoint(&path)?;
        Ok(Some(TemporaryCheckpoint { path, _scratch: scratch, _permit: permit }))
    }

    /// The position and the directory of the newest usable checkpoint, if any.
    pub fn newest_checkpoint(&self) -> Option<(LastApplied, PathBuf)> {
        self.newest.lock().clone()
    }

    /// Whether the directory `checkpoint` is the newest usable checkpoint, which Raft sends to followers.
    pub(super) fn is_newest(&self, checkpoint: &Path) -> bool {
        self.newest.lock().as_ref().is_some_and(|(_, newest)| newest == checkpoint)
    }

    /// Deletes all but the last [`CHECKPOINTS_KEPT`] checkpoints. The one in use is never deleted.
    fn remove_old_checkpoints(&self) -> Result<()> {
        let mut all: Vec<PathBuf> =
            directories(&self.snapshots)?.into_iter().filter(|directory| !is_incomplete(directory)).collect();
        all.sort();
        // Corrupt checkpoints can have later names than the one in use, so the filter protects that one explicitly.
        for directory in all.iter().rev().skip(CHECKPOINTS_KEPT).filter(|directory| !self.is_newest(directory)) {
            remove_directory(&self.set_aside(directory)?)?;
        }
        Ok(())
    }

    /// Durably renames a checkpoint before it is deleted. Otherwise a crash could leave an incomplete checkpoint that
    /// looks like a complete one.
    fn set_aside(&self, checkpoint: &Path) -> Result<PathBuf> {
        let aside = self.snapshots.join(SET_ASIDE);
        // The deletion of the previous one may have failed.
        remove_directory(&aside)?;
        rename_durably(checkpoint, &aside)?;
        Ok(aside)
    }
}

/// Makes a database that can be changed without affecting the one in `from`. RocksDB never modifies a table file, so
/// the two can share those.
pub(crate) fn link_database(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if Path::new(&name).extension().is_some_and(|extension| extension == "sst") {
            fs::hard_link(from.join(&name), to.join(&name))?;
        } else {
            fs::copy(from.join(&name), to.join(&name))?;
        }
    }
    Ok(())
}

/// Lists every copy of the state in the data directory `root`, for a recovery: generations, complete checkpoints, and a
/// replacement that a repair has fetched. Skips directories that cannot be listed, and does not read `CURRENT`, which
/// may be corrupt.
pub fn stored_states(root: &Path) -> Vec<PathBuf> {
    let generations = directories(&root.join("state")).unwrap_or_default();
    let replacement = Some(root.join(REPLACEMENT_DIRECTORY)).filter(|directory| directory.exists());
    generations.into_iter().chain(stored_checkpoints(root)).chain(replacement).collect()
}

/// The complete checkpoints in the data directory `root`, oldest first.
pub fn stored_checkpoints(root: &Path) -> Vec<PathBuf> {
    let mut checkpoints = directories(&root.join("snapshots")).unwrap_or_default();
    checkpoints.retain(|directory| !is_incomplete(directory));
    checkpoints.sort();
    checkpoints
}

/// The last applied entry that is stored in the data directory `root`. Modifies no files.
pub fn stored_position(root: &Path) -> Result<Option<LogId>> {
    let state = root.join("state");
    if !state.exists() {
        return Ok(None);
    }
    Ok(StateDb::position_in(&current_generation(&state)?)?.last_applied)
}

/// Reads `CURRENT` in a replica's `state` directory, and returns the directory of the generation that it names.
pub fn current_generation(state: &Path) -> Result<PathBuf> {
    let file = state.join(CURRENT);
    let name = fs::read(&file).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Fault::corrupt(format!("cannot read {}: {error}", file.shown())),
        _ => Fault::of_read(&file, error),
    })?;
    // Reject paths that only end in a generation's name.
    let is_name = |name: &str| generation_number(Path::new(name)).is_some_and(|number| name == generation_name(number));
    let name = String::from_utf8(name).ok().filter(|name| is_name(name));
    let name = name.ok_or_else(|| Fault::corrupt(format!("{} is corrupt", file.shown())))?;
    Ok(state.join(name))
}

/// Reads the position of a checkpoint and checks that it matches the name of the checkpoint's directory.
fn checked_position(checkpoint: &Path) -> Result<LastApplied> {
    let position = StateDb::position_in(checkpoint)?;
    // If RocksDB's manifest file is truncated, a checkpoint opens as an earlier state. Only the name reveals that.
    if !checkpoint.ends_with(checkpoint_name(position.last_applied)) {
        bail!(Fault::corrupt(format!("the checkpoint {} does not end at the entry in its name", checkpoint.shown())));
    }
    Ok(position)
}

/// The directory name of a checkpoint that ends with this entry. Its numbers have a fixed width, so that names sort by
/// log index.
fn checkpoint_name(last_applied: Option<LogId>) -> String {
    let (term, index) = last_applied.map_or((0, 0), |id| (id.leader_id.term, id.index));
    format!("checkpoint-{index:020}-term-{term:020}")
}

/// Whether a directory in `snapshots/` is a checkpoint that is being created or deleted. Complete ones are named
/// `checkpoint-*`; the others are `draft`, RocksDB's `draft.tmp`, and [`SET_ASIDE`].
fn is_incomplete(directory: &Path) -> bool {
    !directory.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"checkpoint-"))
}

/// The directory name of a generation of the database. Each installed snapshot starts the next generation.
fn generation_name(number: u64) -> String {
    format!("generation-{number}")
}

/// The number N of a database directory named `generation-N`; `None` if `directory` has another name.
fn generation_number(directory: &Path) -> Option<u64> {
    directory.file_name()?.to_str()?.strip_prefix("generation-")?.parse().ok()
}

/// The paths of the directories directly inside `parent`, in no particular order. A missing `parent` has none.
fn directories(parent: &Path) -> Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(parent) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot read {}", parent.shown()))?,
    };
    let mut all = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            all.push(entry.path());
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use std::{
        thread,
        time::{Duration, Instant},
    };

    use super::*;
    use crate::state_machine::store::Faults;

    #[test]
    fn a_start_goes_on_if_the_checkpoints_are_deleted_during_it() {
        let root = tempfile::tempdir().unwrap();
        let generations = Generations::open(root.path()).unwrap();
        remove_directory(&generations.snapshots).unwrap();
        generations.find_newest_checkpoint().unwrap();
        assert_eq!(generations.newest_checkpoint(), None);
    }

    #[test]
    fn a_checkpoint_is_made_although_its_directory_is_deleted_halfway() {
        let root = tempfile::tempdir().unwrap();
        let generations = Generations::open(root.path()).unwrap();
        let db = StateDb::open(&generations.current().unwrap(), Faults::new(None)).unwrap();
        generations.make_checkpoint(&db).unwrap();
        let (_, path) = thread::scope(|scope| {
            // The next checkpoint has the same name, so it needs this lock while it is still a draft.
            let newest = generations.newest.lock();
            let making = scope.spawn(|| generations.make_checkpoint(&db));
            let deadline = Instant::now() + Duration::from_secs(60);
            while !generations.snapshots.join("draft").exists() {
                assert!(Instant::now() < deadline, "no draft has appeared");
                thread::yield_now();
            }
            // Unlike a deletion, this is atomic.
            fs::rename(&generations.snapshots, root.path().join("deleted")).unwrap();
            drop(newest);
            making.join().unwrap().unwrap()
        });
        checked_position(&path).unwrap();
    }
}
