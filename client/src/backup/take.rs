//! Downloads a backup from a replica. Verifies it while writing it to a temporary file, and renames that at the end.

use std::{
    fs::{self, File, Permissions, TryLockError},
    io::{self, Read, Write},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail};
use bazaar_domain::{
    ReplicaId,
    api::{Health, Role},
    config::ClusterConfig,
};
use bazaar_service::{
    Caller,
    backup::{Nowhere, Verified, read_archive},
};
use bytes::{Buf, Bytes};
use futures::future::join_all;
use reqwest::Response;
use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{
    Context,
    admin::{Replica, configured},
    exit::{CliError, Exit, Failure},
};

/// How long to look for a replica that is up to date: under load, each lags for moments.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a follower. After that, the leader will do, although it is busier.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(100);
/// Gives up on a replica that sends nothing for this long. The whole transfer may take longer.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Chunks that were received and are not verified yet.
const CHUNKS_WAITING_MAX: usize = 16;
/// File mode of a backup. It holds every order, so only its owner may read it.
const PRIVATE: u32 = 0o600;

type Chunk = io::Result<Bytes>;

/// Writes a backup to `file`. Leaves no file behind if that fails.
pub(super) async fn take(context: &Context, file: &Path, replica: Option<ReplicaId>) -> Result<Verified> {
    let config = context.cluster()?;
    let draft = Draft::begin(file)?;
    let caller = context.frontend.caller();
    let replica = match replica {
        Some(id) => Replica::new(configured(&config, id)?, caller),
        None => choose(&config, caller).await?,
    };
    let response = replica.backup().await;
    let response = response.with_context(|| format!("cannot get a backup from replica {}", replica.id))?;
    receive(response, draft).await.with_context(|| format!("the backup from replica {} failed", replica.id))
}

async fn choose(config: &ClusterConfig, caller: &Caller) -> Result<Replica> {
    let replicas = Replica::all(config, caller);
    let started = Instant::now();
    loop {
        let healths = join_all(replicas.iter().map(Replica::health)).await;
        let mut healths: Vec<Health> = healths.into_iter().filter_map(Result::ok).collect();
        let has_follower = healths.iter().any(|health| health.role == Role::Follower && health.ready);
        if has_follower && started.elapsed() < FOLLOWER_TIMEOUT {
            healths.retain(|health| health.role != Role::Leader);
        }
        if let Some(id) = best(&healths) {
            return Ok(Replica::new(config.replica(id)?, caller));
        }
        if started.elapsed() >= CHOICE_TIMEOUT {
            let why = match healths.len() {
                0 => "no replica answers; see 'bazaar status'",
                _ => "no replica is up to date; choose one with --replica",
            };
            bail!(CliError::new(Exit::Unavailable, why));
        }
        sleep(PAUSE).await;
    }
}

/// Of the replicas that have applied all committed entries, prefers one that is ready, then a follower (the leader is
/// busier), then the highest number.
fn best(healths: &[Health]) -> Option<ReplicaId> {
    let is_up_to_date = |health: &&Health| health.role != Role::Joining && health.applied >= health.committed;
    let rank = |health: &&Health| {
        let role = match health.role {
            Role::Follower => 3,
            Role::Leader => 2,
            Role::Candidate => 1,
            Role::Learner | Role::Joining => 0,
        };
        (health.ready, role, health.id)
    };
    healths.iter().filter(is_up_to_date).max_by_key(rank).map(|health| health.id)
}

/// Passes the chunks of the response to the thread that verifies and writes them.
async fn receive(mut response: Response, draft: Draft) -> Result<Verified> {
    let (sender, receiver) = mpsc::channel(CHUNKS_WAITING_MAX);
    let writing = spawn_blocking(move || draft.fill(Chunks { receiver, current: Bytes::new() }));
    loop {
        let chunk = match timeout(SILENCE_MAX, response.chunk()).await {
            Ok(Ok(Some(chunk))) => Ok(chunk),
            Ok(Ok(None)) => break,
            Ok(Err(error)) => Err(io::Error::other(format!("connection lost: {}", Failure::from(error)))),
            Err(_) => Err(io::Error::other(format!("received nothing for {} s", SILENCE_MAX.as_secs()))),
        };
        let is_last = chunk.is_err();
        // The writer stops at the first error, which it returns below.
        if sender.send(chunk).await.is_err() || is_last {
            break;
        }
    }
    drop(sender);
    writing.await?
}

/// Reads received chunks.
struct Chunks {
    receiver: mpsc::Receiver<Chunk>,
    current: Bytes,
}

impl Read for Chunks {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(chunk) = self.receiver.blocking_recv() else { return Ok(0) };
            self.current = chunk?;
        }
        let read = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..read]);
        Ok(read)
    }
}

/// Copies everything that is read to a file.
struct Tee<'a, R> {
    input: R,
    output: &'a File,
}

impl<R: Read> Read for Tee<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        self.output
            .write_all(&buffer[..read])
            .map_err(|error| io::Error::new(error.kind(), format!("cannot write the file: {error}")))?;
        Ok(read)
    }
}

/// The unfinished backup. Removed when dropped, unless it was renamed to its final name.
#[derive(Debug)]
struct Draft {
    partial: PathBuf,
    file: PathBuf,
    output: File,
    is_kept: bool,
}

impl Draft {
    fn begin(file: &Path) -> Result<Self> {
        must_not_exist(file)?;
        let Some(name) = file.file_name() else { bail!("{} is not a file name", file.display()) };
        let mut name = name.to_owned();
        name.push(".partial");
        let partial = file.with_file_name(name);
        let shown = partial.display();
        // Overwrites the rest of an interrupted backup, but not one that is being written.
        let output = File::options().create(true).write(true).truncate(false).mode(PRIVATE).open(&partial);
        let output = output.with_context(|| format!("cannot write {shown}"))?;
        match output.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => bail!("another backup is being written to {shown}"),
            Err(TryLockError::Error(error)) => return Err(error).with_context(|| format!("cannot lock {shown}")),
        }
        // An existing file may have another mode.
        output
            .set_permissions(Permissions::from_mode(PRIVATE))
            .with_context(|| format!("cannot set the permissions of {shown}"))?;
        output.set_len(0).with_context(|| format!("cannot write {shown}"))?;
        Ok(Self { partial, file: file.to_owned(), output, is_kept: false })
    }

    /// Verifies, writes, syncs and renames the backup. Blocks.
    fn fill(mut self, input: impl Read) -> Result<Verified> {
        let verified = read_archive(Tee { input, output: &self.output }, &mut Nowhere)?;
        let shown = self.file.display();
        self.output.sync_all().with_context(|| format!("cannot sync {shown}"))?;
        must_not_exist(&self.file)?;
        fs::rename(&self.partial, &self.file)
            .with_context(|| format!("cannot rename {} to {shown}", self.partial.display()))?;
        self.is_kept = true;
        let folder = self.file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(folder).and_then(|folder| folder.sync_all()).with_context(|| format!("cannot sync {shown}"))?;
        Ok(verified)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.is_kept {
            // The error that was returned matters more than this one.
            let _ = fs::remove_file(&self.partial);
        }
    }
}

fn must_not_exist(file: &Path) -> Result<()> {
    if file.symlink_metadata().is_ok() {
        bail!("{} already exists; choose another file", file.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    };

    use axum::{Router, body::Body, routing::get};
    use bazaar_domain::{Address, api::Data, config::ReplicaConfig};
    use bazaar_service::{
        backup::{Archive, Manifest},
        snapshot_dir::SnapshotDir,
    };
    use futures::{StreamExt, stream};
    use tokio::{net::TcpListener, sync::oneshot};

    use super::*;

    async fn serve(routes: Router) -> Address {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move { axum::serve(listener, routes).await });
        Address::from(address)
    }

    /// The response of a replica that sends these chunks, then ends the body or aborts the connection.
    async fn response(chunks: Vec<Bytes>, aborts: bool) -> Response {
        let (answered, seen) = oneshot::channel();
        let end = async move {
            let _ = seen.await;
            if aborts { Err(io::Error::other("the replica died")) } else { Ok(Bytes::new()) }
        };
        let chunks = stream::iter(chunks.into_iter().map(Chunk::Ok)).chain(stream::once(end));
        let body = Arc::new(Mutex::new(Some(Body::from_stream(chunks))));
        let answer = move || std::future::ready(body.lock().unwrap().take().expect("one request"));
        let admin = serve(Router::new().route("/admin/backup", get(answer))).await;
        let config = ReplicaConfig { id: 1, service: admin.clone(), peers: admin.clone(), admin };
        let response = Replica::new(&config, &Caller::new()).backup().await.unwrap();
        answered.send(()).unwrap();
        response
    }

    fn archive() -> Vec<u8> {
        let content = vec![7; 300_000];
        let manifest = Manifest {
            cluster_id: "c".into(),
            replica: 1,
            term: 2,
            index: 3,
            orders: 4,
            digest: "ab".into(),
            taken_unix_s: 5,
            data_format: 6,
            files: Vec::new(),
        };
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("000007.sst"), content).unwrap();
        let dir = SnapshotDir { path: folder.path().to_owned() };
        let manifest = Manifest { files: dir.files().unwrap(), ..manifest };
        let mut bytes = Vec::new();
        Archive::new(&manifest, dir).unwrap().read_to_end(&mut bytes).unwrap();
        bytes
    }

    #[tokio::test]
    async fn a_backup_is_kept_only_if_it_is_complete_and_intact() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("backup");
        let archive = archive();
        let half = Bytes::copy_from_slice(&archive[..archive.len() / 2]);
        let mut flipped = archive.clone();
        flipped[archive.len() / 2] ^= 1;
        for (chunks, aborts) in [(vec![half.clone()], true), (vec![half], false), (vec![flipped.into()], false)] {
            receive(response(chunks, aborts).await, Draft::begin(&file).unwrap()).await.unwrap_err();
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        }
        // The file of an interrupted backup may have another mode.
        let left = folder.path().join("backup.partial");
        fs::write(&left, "half").unwrap();
        fs::set_permissions(&left, Permissions::from_mode(0o644)).unwrap();
        let chunks = archive.chunks(70_000).map(Bytes::copy_from_slice).collect();
        receive(response(chunks, false).await, Draft::begin(&file).unwrap()).await.unwrap();
        assert_eq!(fs::read(&file).unwrap(), archive);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, PRIVATE);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    fn health(id: ReplicaId, role: Role, ready: bool, applied: u64) -> Health {
        Health {
            id,
            role,
            leader: Some(3),
            term: 1,
            ready,
            quorum_ack_age_ms: None,
            last_log_index: Some(12),
            committed: Some(10),
            applied: Some(applied),
            orders: 5,
            accepts_terms: Some(true),
            problems: Vec::new(),
            cluster_id: None,
            voters: Vec::new(),
        }
    }

    #[test]
    fn the_highest_follower_that_is_up_to_date_is_chosen_else_the_leader() {
        let leader = health(3, Role::Leader, true, 10);
        let [one, two] = [1, 2].map(|id| health(id, Role::Follower, true, 10));
        assert_eq!(best(&[one.clone(), two.clone(), leader.clone()]), Some(2));
        let behind = health(2, Role::Follower, true, 9);
        assert_eq!(best(&[one, behind.clone(), leader.clone()]), Some(1));
        assert_eq!(best(&[behind.clone(), leader]), Some(3));
        assert_eq!(best(&[behind]), None);
        let alone = health(1, Role::Candidate, false, 10);
        assert_eq!(best(&[alone, health(2, Role::Joining, false, 10)]), Some(1));
    }

    #[tokio::test]
    async fn a_follower_that_catches_up_soon_is_preferred_to_the_leader() {
        let applied = Arc::new(AtomicU64::new(8));
        let follower = move || {
            let health = health(1, Role::Follower, true, applied.fetch_add(1, Ordering::SeqCst));
            std::future::ready(axum::Json(Data { data: health }))
        };
        let leader = || std::future::ready(axum::Json(Data { data: health(3, Role::Leader, true, 10) }));
        let follower = serve(Router::new().route("/health", get(follower))).await;
        let leader = serve(Router::new().route("/health", get(leader))).await;
        let unused = "127.0.0.1:0";
        let replica = |id, service| {
            format!("[[replica]]\nid = {id}\nservice = \"{service}\"\npeers = \"{unused}\"\nadmin = \"{unused}\"\n")
        };
        let text = format!("[catalog]\nservice = \"{unused}\"\n{}{}", replica(1, follower), replica(3, leader));
        let config = ClusterConfig::parse(&text).unwrap();
        assert_eq!(choose(&config, &Caller::new()).await.unwrap().id, 1);
    }

    #[test]
    fn an_incomplete_backup_leaves_no_file_and_existing_files_are_kept() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("backup");
        let draft = Draft::begin(&file).unwrap();
        assert!(Draft::begin(&file).unwrap_err().to_string().contains("another backup is being written"));
        draft.fill(&b"BAZAARBK\0\0\0\x01"[..]).unwrap_err();
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        fs::write(&file, "letters").unwrap();
        assert!(Draft::begin(&file).unwrap_err().to_string().contains("already exists"));
        assert_eq!(fs::read(&file).unwrap(), b"letters");
    }
}
