//! `RaftStateMachine`: applies committed entries to the [`ReplicatedState`], and takes and installs snapshots.
//!
//! A snapshot is a RocksDB checkpoint: a directory of hard links to the state's files, which costs almost nothing to
//! create. The state is not synced after each entry, because openraft replays the log from
//! [`applied_state`](StateMachine::applied_state) after a crash.

use std::{
    io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context;
use bazaar_runtime::telemetry::traces;
use futures::{Stream, StreamExt};
use openraft::{
    EntryPayload, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine, Snapshot},
};
use tracing::{Instrument, Span};

use crate::{
    metrics::APPLY_SECONDS,
    raft::{
        fault::{Fault, FaultKind},
        types::{Entry, LogCommand, LogId, SnapshotMeta, StoredMembership, TypeConfig},
    },
    snapshot_dir::SnapshotDir,
    state_machine::{ReplicatedState, store::LastApplied},
};

/// Applying entries blocks the replica's thread, so after this much work it yields to other tasks. The limit is
/// time-based rather than size-based, because an entry of a few bytes can confirm thousands of basket lines.
const APPLY_TIME_MAX: Duration = Duration::from_millis(2);
/// The maximum number of entries that are taken from openraft's stream per batch.
pub(crate) const APPLY_ENTRIES_MAX: usize = 32;
/// The initial backoff after snapshot creation fails. It doubles with each retry.
const SNAPSHOT_RETRY_PAUSE_MIN: Duration = Duration::from_millis(500);
const SNAPSHOT_RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// A snapshot as openraft sees it: the directory of a checkpoint, with its last entry and its membership.
pub type StateSnapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotDir>;

/// Implements openraft's traits for applying entries and for snapshots on top of a [`ReplicatedState`].
#[derive(Debug, Clone)]
pub struct StateMachine {
    state: Arc<ReplicatedState>,
    /// The time spent on entries since this task last yielded.
    busy: Duration,
}

impl StateMachine {
    pub fn new(state: Arc<ReplicatedState>) -> Self {
        Self { state, busy: Duration::ZERO }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotDir;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let position = self.state.position();
        Ok((position.last_applied, position.membership))
    }

    /// Applies committed entries in order. An entry that this replica proposed as leader comes with a responder, which
    /// gets the decisions.
    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        let mut chunks = entries.ready_chunks(APPLY_ENTRIES_MAX);
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.into_iter().collect::<Result<Vec<_>, _>>()?;
            if chunk.iter().all(|(_, responder)| responder.is_none()) {
                // No client waits for these entries, as on a follower. But the leader waits for the sync of newer
                // entries, so let the thread that syncs the log run first if it is queued on this CPU.
                std::thread::yield_now();
            }
            for (entry, responder) in chunk {
                let started = Instant::now();
                let response =
                    self.state.apply_next(&entry).instrument(span_of(&entry)).await.map_err(io::Error::other)?;
                tracing::debug!(
                    index = entry.log_id.index,
                    total_orders = self.state.totals().orders,
                    "applied an entry"
                );
                let elapsed = started.elapsed();
                self.busy += elapsed;
                APPLY_SECONDS.histogram().record(elapsed);
                if let Some(responder) = responder {
                    responder.send(response);
                }
                // Let heartbeats and other tasks run, however much there is to apply.
                if self.busy >= APPLY_TIME_MAX {
                    self.busy = Duration::ZERO;
                    tokio::task::yield_now().await;
                }
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    /// Replaces the state with a snapshot from the leader, or at a start with the replica's own, and creates a
    /// checkpoint of the new state. Any failure stops the replica.
    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotDir) -> Result<(), io::Error> {
        let state = Arc::clone(&self.state);
        let last = meta.last_log_id;
        let install = move || {
            state.install(&snapshot.path, last)?;
            // Unlike `build_snapshot`, do not retry a failed checkpoint. No entries are applied until the installation
            // returns, and Raft blocks once too many are waiting.
            let checkpoint = state.generations.make_checkpoint(&*state.flush_db()?);
            checkpoint.map(drop).context("after a restart, the replica continues from the received snapshot")
        };
        blocking(install).await.map_err(|fault| {
            self.state.fail(fault.clone());
            fault.into()
        })
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<StateSnapshot>, io::Error> {
        Ok(self.state.generations.newest_checkpoint().map(|(position, path)| snapshot(position, path)))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotDir;

    /// Retries until it succeeds, because openraft stops if this returns an error. Most causes are temporary, such as a
    /// full disk.
    async fn build_snapshot(&mut self) -> Result<StateSnapshot, io::Error> {
        let mut pause = SNAPSHOT_RETRY_PAUSE_MIN;
        loop {
            let state = Arc::clone(&self.state);
            match blocking(move || state.generations.make_checkpoint(&*state.flush_db()?)).await {
                Ok((position, path)) => {
                    self.state.snapshot_problem.end(&());
                    return Ok(snapshot(position, path));
                }
                Err(fault) => {
                    let message = fault.message.clone();
                    if fault.is_untrusted() {
                        // A state file is missing or unreadable, so retrying cannot help.
                        self.state.note_old_corruption(fault);
                    }
                    let is_new = self.state.snapshot_problem.note((), &message);
                    if is_new {
                        tracing::error!(
                            "snapshot failed; retrying, and keeping all log entries until it succeeds: {message}"
                        );
                    }
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(SNAPSHOT_RETRY_PAUSE_MAX);
        }
    }
}

/// Describes the checkpoint at `path`, which ends at `position`, as a snapshot for openraft.
fn snapshot(position: LastApplied, path: PathBuf) -> StateSnapshot {
    let meta = SnapshotMeta { last_log_id: position.last_applied, last_membership: position.membership };
    Snapshot { meta, snapshot: SnapshotDir { path } }
}

/// Starts the span for applying `entry`, if it has a trace. Only the leader's own copy of an entry has one.
fn span_of(entry: &Entry) -> Span {
    let EntryPayload::Normal(LogCommand { context: Some(context), .. }) = &entry.payload else { return Span::none() };
    traces::continued(&context.trace, || tracing::debug_span!("apply"))
}

/// Runs `work` on a thread that may block. An error that contains no [`Fault`] becomes one of the kind `Io`.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> anyhow::Result<T> + Send + 'static) -> Result<T, Fault> {
    let result = tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?;
    result
        .map_err(|error| Fault::within(&error).unwrap_or_else(|| Fault::new(FaultKind::Io, format_args!("{error:#}"))))
}
