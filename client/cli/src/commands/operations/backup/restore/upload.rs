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
    stall_max: Duration,
}

impl Content {
    /// Reads whatever is left of a pipe. If this command exits earlier, the program that writes to the pipe fails, or
    /// even hangs, as `kubectl exec` does.
    pub(super) async fn skip_rest(mut self) {
        while self.is_pipe && matches!(timeout(self.stall_max, self.chunks.recv()).await, Ok(Some(Ok(_)))) {}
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
        Ok(Self { id, manifest, content: Content { chunks: read_chunks(start, rest), is_pipe, stall_max: STALL_MAX } })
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
async fn feed(Content { chunks, stall_max, .. }: &mut Content, mut outlets: Vec<Outlet>) -> Result<()> {
    while !outlets.is_empty() {
        let Some(chunk) = timeout(*stall_max, chunks.recv()).await.context("the input has stalled")? else { break };
        let chunk = chunk.context("cannot read the backup")?;
        let sent = outlets.into_iter().map(async |outlet| {
            match timeout(*stall_max, outlet.chunks.send(chunk.clone())).await {
                Ok(sent) => sent.is_ok().then_some(outlet),
                Err(_) => {
                    let _ = outlet.stalled.send(());
                    None
                }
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

#[cfg(test)]
mod tests {
    use std::{future::pending, sync::Arc};

    use axum::{Router, body::Body, routing::post};
    use bazaar_protocol::{Address, api::restore::UPLOAD_PATH, config::ReplicaConfig};
    use bazaar_runtime::Caller;
    use parking_lot::Mutex;
    use tokio::net::TcpListener;

    use super::*;
    use crate::testing::{NEVER, in_time, replica};

    /// A pipe that has delivered these chunks. It ends when the returned sender is dropped.
    fn pipe(delivered: &[Bytes], stall_max: Duration) -> (mpsc::Sender<io::Result<Bytes>>, Content) {
        let (sender, chunks) = mpsc::channel(delivered.len() + 1);
        delivered.iter().for_each(|chunk| sender.try_send(Ok(chunk.clone())).unwrap());
        (sender, Content { chunks, is_pipe: true, stall_max })
    }

    async fn upload(content: &mut Content, replicas: &[Replica]) -> Result<Failures> {
        in_time(send(content, replicas.iter().map(|it| (it, UploadQuery { discard_orders: None })).collect())).await
    }

    /// A replica that neither reads an upload nor responds to it.
    async fn stalling(id: ReplicaId) -> Replica {
        let ignore = async |body: Body| {
            pending::<()>().await;
            drop(body);
        };
        replica(id, Router::new().route(UPLOAD_PATH, post(ignore))).await
    }

    #[tokio::test]
    async fn a_replica_whose_connection_breaks_does_not_keep_the_backup_from_the_others() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let admin = Address::from(listener.local_addr().unwrap());
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        let config = ReplicaConfig { id: 1, service: admin.clone(), peers: admin.clone(), admin };
        let received = Arc::new(Mutex::new(Bytes::new()));
        let stored = Arc::clone(&received);
        let store = post(async move |body: Bytes| *stored.lock() = body);
        let replicas =
            [Replica::new(&config, &Caller::new()), replica(2, Router::new().route(UPLOAD_PATH, store)).await];

        let chunks = Vec::from_iter((0..10 * CHUNKS_WAITING_MAX).map(|number| Bytes::from(format!("{number},"))));
        let (_, mut content) = pipe(&chunks, NEVER);
        let failures = upload(&mut content, &replicas).await.unwrap();
        assert_eq!(Vec::from_iter(failures.into_keys()), [1]);
        assert_eq!(*received.lock(), chunks.concat());
    }

    #[tokio::test]
    async fn an_upload_gives_up_on_a_replica_that_accepts_nothing() {
        // Far more than the buffers of a connection hold.
        let (_, mut content) = pipe(&vec![Bytes::from(vec![0; CHUNK_BYTES]); 1_000], Duration::ZERO);
        let failures = upload(&mut content, &[stalling(3).await]).await.unwrap();
        assert_eq!(failures, Failures::from([(3, Failure::Timeout)]));
    }

    #[tokio::test]
    async fn an_upload_fails_if_its_input_stalls_or_cannot_be_read() {
        let replicas = [stalling(3).await];
        let (input, mut content) = pipe(&[], Duration::ZERO);
        assert_eq!(upload(&mut content, &replicas).await.unwrap_err().to_string(), "the input has stalled");
        input.try_send(Err(io::Error::other("bad sector"))).unwrap();
        let error = upload(&mut content, &replicas).await.unwrap_err();
        assert_eq!(format!("{error:#}"), "cannot read the backup: bad sector");
        in_time(content.skip_rest()).await;
    }
}
