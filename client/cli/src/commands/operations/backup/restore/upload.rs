//! Sends a backup to several replicas at once. It reads the file only once, so that may be a pipe.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    path::Path,
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use bazaar_protocol::{ErrorKind, ReplicaId, api::restore::UploadQuery};
use bazaar_runtime::backup::{Manifest, Reader, open_backup};
use bytes::Bytes;
use futures::{
    future::{join_all, try_join_all},
    stream,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use crate::{
    api::admin::Replica,
    commands::operations::backup::take::Tee,
    output::exit::{CliError, Exit, Failure, with_hint},
};

const CHUNK_BYTES: usize = 256 * 1024;
const CHUNKS_WAITING_MAX: usize = 4;
/// Gives up on a pipe that delivers nothing for this long, or on a replica that accepts nothing. The replicas wait
/// meanwhile, so this must be shorter than their own timeout.
const STALL_MAX: Duration = Duration::from_secs(20);

/// Why an upload did not reach a replica.
pub(super) type Failures = BTreeMap<ReplicaId, Failure>;

/// A backup of which only the manifest has been read.
pub(super) struct Backup {
    pub(super) id: String,
    pub(super) manifest: Manifest,
    pub(super) content: Content,
}

/// The bytes of a backup.
pub(super) struct Content {
    chunks: mpsc::Receiver<io::Result<Bytes>>,
    pub(super) is_pipe: bool,
}

impl Content {
    /// Reads whatever is left of a pipe. If this command exits earlier, the program that writes to the pipe fails, or
    /// even hangs, as `kubectl exec` does.
    pub(super) async fn skip_rest(mut self) {
        while self.is_pipe && matches!(timeout(STALL_MAX, self.chunks.recv()).await, Ok(Some(Ok(_)))) {}
    }
}

/// The sending end of one replica's request.
struct Outlet {
    chunks: mpsc::Sender<Bytes>,
    stalled: oneshot::Sender<()>,
}

impl Backup {
    /// Blocks.
    pub(super) fn open(path: &Path) -> Result<Self> {
        let shown = path.display();
        let mut rest = open_backup(path).with_context(|| format!("cannot read backup {shown}"))?;
        let mut start = Vec::new();
        let reader = Reader::open(Tee { input: rest.by_ref(), output: &mut start });
        let reader = reader.with_context(|| format!("invalid backup {shown}"))?;
        let id = reader.id().to_owned();
        let manifest = reader.manifest().clone();
        let is_pipe = !rest.metadata().is_ok_and(|metadata| metadata.is_file());
        Ok(Self { id, manifest, content: Content { chunks: read_chunks(start, rest), is_pipe } })
    }
}

/// Uploads `content` to the `replicas`, and waits until they have verified it. Fails if one of them refuses it. A replica
/// that is unreachable or has changed its cluster is no error here, because the caller may be able to do without it. Returns
/// the failures of those replicas.
pub(super) async fn send(content: &mut Content, replicas: Vec<(&Replica, UploadQuery)>) -> Result<Failures> {
    let mut outlets = Vec::new();
    let mut requests = Vec::new();
    for (replica, query) in replicas {
        let (chunks, mut receiver) = mpsc::channel(CHUNKS_WAITING_MAX);
        let (stalled, has_stalled) = oneshot::channel();
        outlets.push(Outlet { chunks, stalled });
        let body = stream::poll_fn(move |task| receiver.poll_recv(task).map(|chunk| chunk.map(io::Result::Ok)));
        requests.push(async move {
            let response = tokio::select! {
                response = replica.upload(&query, reqwest::Body::wrap_stream(body)) => response,
                Ok(()) = has_stalled => Err(Failure::Timeout),
            };
            match response {
                Ok(()) => Ok(None),
                Err(failure @ (Failure::Refused(_) | Failure::Timeout | Failure::Broken(_))) => {
                    Ok(Some((replica.id, failure)))
                }
                Err(failure) if failure.kind() == Some(ErrorKind::WrongCluster) => Ok(Some((replica.id, failure))),
                Err(failure) => {
                    let why = format!("replica {} refused the backup: {}", replica.id, with_hint(&failure));
                    let is_invalid = failure.kind() == Some(ErrorKind::InvalidRequest);
                    bail!(if is_invalid {
                        CliError::new(Exit::Failed, why)
                    } else {
                        CliError::caused_by(&failure, why)
                    })
                }
            }
        });
    }
    let ((), failures) = tokio::try_join!(feed(content, outlets), try_join_all(requests))?;
    Ok(failures.into_iter().flatten().collect())
}

/// Passes each chunk of `content` to all outlets that still accept it.
async fn feed(Content { chunks, .. }: &mut Content, mut outlets: Vec<Outlet>) -> Result<()> {
    while !outlets.is_empty() {
        let Some(chunk) = timeout(STALL_MAX, chunks.recv()).await.context("the input has stalled")? else { break };
        let chunk = chunk.context("cannot read the backup")?;
        let sent =
            outlets.into_iter().map(async |outlet| match timeout(STALL_MAX, outlet.chunks.send(chunk.clone())).await {
                Ok(sent) => sent.is_ok().then_some(outlet),
                Err(_) => {
                    let _ = outlet.stalled.send(());
                    None
                }
            });
        outlets = join_all(sent).await.into_iter().flatten().collect();
    }
    Ok(())
}

/// Reads a backup on a thread of its own. If it were one of tokio's, a stalled pipe would keep the command from exiting.
fn read_chunks(start: Vec<u8>, rest: File) -> mpsc::Receiver<io::Result<Bytes>> {
    let (sender, receiver) = mpsc::channel(1);
    thread::spawn(move || {
        let mut input = start.as_slice().chain(rest);
        loop {
            let mut chunk = vec![0; CHUNK_BYTES];
            let read = match input.read(&mut chunk) {
                Ok(0) => return,
                read => read.map(|bytes| Bytes::from(chunk).slice(..bytes)),
            };
            if sender.blocking_send(read).is_err() {
                return;
            }
        }
    });
    receiver
}
