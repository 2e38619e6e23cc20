//! Downloads a backup from a replica and verifies it while writing it.

use std::{
    cmp::Reverse,
    fs::{self, File, Permissions, TryLockError},
    io::{self, Read, Write},
    os::{
        fd::AsFd as _,
        unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    },
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail};
use bazaar_protocol::{
    ReplicaId,
    api::{Health, Role},
    config::ClusterConfig,
};
use bazaar_runtime::{
    Caller,
    backup::{ArchiveError, Reader, Verified},
    http::blocking::{BodyReader, consume},
    storage::disk::require_room,
};
use futures::future::join_all;
use reqwest::Response;
use tokio::time::sleep;

use crate::{
    api::{
        OUTAGE_TIMEOUT,
        admin::{Replica, configured, must_be_permitted},
    },
    context::Context,
    output::{
        exit::{CliError, Exit},
        hint,
    },
};

const PAUSE: Duration = Duration::from_millis(100);
/// File mode of a backup. It holds every order, so only its owner may read it.
const PRIVATE: u32 = 0o600;

/// Downloads a backup from `replica`, or from any suitable replica if none is specified. `write` reads the bytes,
/// verifies them and stores them. It runs on its own thread, so it may block.
pub(super) async fn take(
    context: &Context,
    replica: Option<ReplicaId>,
    write: impl FnOnce(BodyReader) -> Result<Verified> + Send + 'static,
) -> Result<Verified> {
    let config = context.cluster()?;
    let caller = context.frontend.caller();
    let requesting = async {
        match replica {
            Some(id) => Ok((id, request(&config, caller, id).await?)),
            None => request_any(&config, caller).await,
        }
    };
    let (id, response) = context.printer.wait_for("a replica to start the backup", requesting).await?;
    consume(response.bytes_stream(), write).await.with_context(|| format!("the backup from replica {id} failed"))
}

/// Asks replica `id` for a backup. Returns the response, whose body is the backup and has not been read yet.
async fn request(config: &ClusterConfig, caller: &Caller, id: ReplicaId) -> Result<Response> {
    let response = Replica::new(configured(config, id)?, caller).backup().await;
    response.with_context(|| format!("cannot get a backup from replica {id}"))
}

/// Asks each replica in turn for a backup, until one agrees. A replica refuses unless it has all acknowledged
/// orders. While the cluster is unavailable, this retries for [`OUTAGE_TIMEOUT`].
async fn request_any(config: &ClusterConfig, caller: &Caller) -> Result<(ReplicaId, Response)> {
    let replicas = Replica::all(config, caller);
    let started = Instant::now();
    loop {
        let responses = join_all(replicas.iter().map(Replica::health)).await;
        must_be_permitted(&responses)?;
        // Prepare the error in case no replica is ready. If a replica refuses, its error replaces this one.
        let why = match responses.first() {
            Some(Err(failure)) if responses.iter().all(Result::is_err) => {
                format!("no replica is responding ({failure}); see {}", hint::quoted("status"))
            }
            _ => format!(
                "a backup needs a leader with a quorum; see {}, or {} if replicas are permanently lost",
                hint::quoted("status"),
                hint::quoted("recover")
            ),
        };
        let mut error = anyhow::Error::new(CliError::new(Exit::Unavailable, why));
        for id in candidates(responses.into_iter().flatten().collect()) {
            match request(config, caller, id).await {
                Ok(response) => return Ok((id, response)),
                Err(refused) => error = refused,
            }
        }
        if Exit::of(&error) != Exit::Unavailable || started.elapsed() >= OUTAGE_TIMEOUT {
            return Err(error);
        }
        sleep(PAUSE).await;
    }
}

/// Lists the ready replicas in the order in which to ask them for a backup. Followers come first, starting with the
/// one that has applied the most entries. The leader comes last, because it is the busiest.
fn candidates(mut healths: Vec<Health>) -> Vec<ReplicaId> {
    healths.sort_by_key(|health| (health.role == Role::Leader, Reverse(health.applied)));
    healths.iter().filter(|health| health.ready).map(|health| health.id).collect()
}

/// A reader that also writes every byte that it reads from `input` to `output`.
pub(super) struct Tee<R, W> {
    pub(super) input: R,
    pub(super) output: W,
}

impl<R: Read, W: Write> Read for Tee<R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        self.output
            .write_all(&buffer[..read])
            .map_err(|error| io::Error::new(error.kind(), format!("cannot write the backup: {error}")))?;
        Ok(read)
    }
}

/// Copies a backup to `output` while verifying its checksums. If `path` names that file, its disk must have room for the
/// backup beside a replica, because the two often share one. Blocks.
fn copy_verified(input: impl Read, output: &File, path: Option<&Path>) -> Result<Verified> {
    let explain = |error| match error {
        // "Unreadable" would mislead, because no file is read here. Return the inner error, which says whether
        // receiving or writing failed.
        ArchiveError::Unreadable(error) => anyhow::Error::new(error),
        error => error.into(),
    };
    let backup = Reader::open(Tee { input, output }).map_err(explain)?;
    let bytes = backup.manifest().bytes();
    if let Some(Err(error)) = path.map(|path| require_room(path, bytes, bytes)) {
        bail!("{error}; delete old backups, or choose another disk");
    }
    backup.unpack(|_| Ok(io::sink())).map_err(explain)
}

/// Writes a backup to stdout while verifying it. A closed pipe is an error here, because the reader would have
/// a truncated backup. Blocks.
pub(super) fn to_standard_output(input: impl Read) -> Result<Verified> {
    let output = File::from(io::stdout().as_fd().try_clone_to_owned().context("cannot use stdout")?);
    let verified = copy_verified(input, &output, None)?;
    if output.metadata().is_ok_and(|found| found.is_file()) {
        output.sync_all().context("cannot sync stdout")?;
    }
    Ok(verified)
}

/// A backup file that is still being written, under a temporary name. Dropping an unfinished draft deletes its file.
#[derive(Debug)]
pub(super) struct DraftFile {
    partial: PathBuf,
    file: PathBuf,
    output: File,
    /// Whether the file is complete and has its final name, so that dropping the draft must not delete anything.
    is_kept: bool,
}

impl DraftFile {
    /// Starts a backup that will be named `file`. Until it is complete, `.partial` is appended to that name. Fails if
    /// `file` exists.
    pub(super) fn begin(file: &Path) -> Result<Self> {
        must_not_exist(file)?;
        let Some(name) = file.file_name() else { bail!("{} is not a file name", file.display()) };
        let mut name = name.to_owned();
        name.push(".partial");
        Self::begin_as(file, file.with_file_name(name))
    }

    /// Starts a backup that will be named `file`, and is named `partial` until it is complete. Fails if another command
    /// is writing to `partial`.
    pub(super) fn begin_as(file: &Path, partial: PathBuf) -> Result<Self> {
        let shown = partial.display();
        // Another command may be writing to this file, so do not truncate the file before the lock is taken. Leftovers
        // of an interrupted backup are discarded below.
        let output = File::options().create(true).write(true).truncate(false).mode(PRIVATE).open(&partial);
        let output = output.with_context(|| format!("cannot write {shown}"))?;
        match output.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => bail!("another backup is being written to {shown}"),
            // Some network file systems have no locks. Two backups must still not write into one file, so use a file
            // with a random name.
            Err(TryLockError::Error(_)) => {
                let _ = fs::remove_file(&partial);
                let own = partial.with_extension(format!("{:08x}.partial", rand::random::<u32>()));
                let output = File::options().create_new(true).write(true).mode(PRIVATE).open(&own);
                let output = output.with_context(|| format!("cannot write {}", own.display()))?;
                return Ok(Self { partial: own, file: file.to_owned(), output, is_kept: false });
            }
        }
        // The command that had the lock may have given this file its final name since it was opened.
        let opened = output.metadata()?;
        let named = partial.symlink_metadata();
        if opened.nlink() > 1 || !named.is_ok_and(|named| (named.dev(), named.ino()) == (opened.dev(), opened.ino())) {
            bail!("{shown} is a link, or another backup has just used it");
        }
        // The mode above applies only to a new file, so set the permissions in case the file already existed.
        output
            .set_permissions(Permissions::from_mode(PRIVATE))
            .with_context(|| format!("cannot set the permissions of {shown}"))?;
        output.set_len(0).with_context(|| format!("cannot write {shown}"))?;
        Ok(Self { partial, file: file.to_owned(), output, is_kept: false })
    }

    /// Writes the backup from `input` while verifying it, fsyncs it, and gives it its final name. Blocks.
    pub(super) fn fill(mut self, input: impl Read) -> Result<Verified> {
        let verified = copy_verified(input, &self.output, Some(&self.partial))?;
        let shown = self.file.display();
        self.output.sync_all().with_context(|| format!("cannot sync {shown}"))?;
        must_not_exist(&self.file)?;
        fs::rename(&self.partial, &self.file)
            .with_context(|| format!("cannot rename {} to {shown}", self.partial.display()))?;
        self.is_kept = true;
        // Fsync the directory too, so that the new name survives a power failure.
        let directory =
            self.file.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(directory)
            .and_then(|directory| directory.sync_all())
            .with_context(|| format!("cannot sync {shown}"))?;
        Ok(verified)
    }
}

impl Drop for DraftFile {
    /// Deletes the partial file, unless the backup was completed.
    fn drop(&mut self) {
        if !self.is_kept {
            // Ignore a failed deletion. The caller already reports why the backup is incomplete, which matters more.
            let _ = fs::remove_file(&self.partial);
        }
    }
}

/// Fails if something exists at the path `file`, even a broken symbolic link.
fn must_not_exist(file: &Path) -> Result<()> {
    if file.symlink_metadata().is_ok() {
        bail!("{} already exists; choose another file", file.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::{
        Router,
        body::Body,
        http::StatusCode,
        routing::{get, post},
    };
    use bazaar_protocol::{api::Data, config::ReplicaConfig};
    use bazaar_runtime::{
        backup::{Archive, FORMAT, Manifest},
        storage::snapshot_dir::SnapshotDir,
    };
    use bytes::Bytes;
    use futures::{StreamExt, stream};
    use parking_lot::Mutex;
    use tokio::sync::oneshot;

    use super::*;
    use crate::testing::serve;

    /// The response of a replica that sends these chunks, then ends the body or aborts the connection.
    async fn response(chunks: Vec<Bytes>, aborts: bool) -> Response {
        let (responded, seen) = oneshot::channel();
        let end = async move {
            let _ = seen.await;
            if aborts { Err(io::Error::other("the replica died")) } else { Ok(Bytes::new()) }
        };
        let chunks = stream::iter(chunks.into_iter().map(io::Result::Ok)).chain(stream::once(end));
        let body = Arc::new(Mutex::new(Some(Body::from_stream(chunks))));
        let response = move || std::future::ready(body.lock().take().expect("one request"));
        let admin = serve(Router::new().route("/admin/backup", post(response))).await;
        let config = ReplicaConfig { id: 1, service: admin.clone(), peers: admin.clone(), admin };
        let response = Replica::new(&config, &Caller::new()).backup().await.unwrap();
        responded.send(()).unwrap();
        response
    }

    fn archive() -> Vec<u8> {
        // The bytes differ, so that reordered chunks change the checksum.
        let content: Vec<u8> = (0..251).cycle().take(300_000).collect();
        let manifest = Manifest {
            format: FORMAT,
            cluster_id: "c".parse().unwrap(),
            replica: 1,
            term: 2,
            index: 3,
            orders: 4,
            digest: "ab".into(),
            events: 0,
            is_piped_recovery: false,
            taken_unix_s: 5,
            data_format: 6,
            cluster_version: 1,
            release: "0.1.0".into(),
            files: Vec::new(),
        };
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("000007.sst"), content).unwrap();
        let dir = SnapshotDir { path: directory.path().to_owned() };
        let manifest = Manifest { files: dir.files().unwrap(), ..manifest };
        let mut bytes = Vec::new();
        Archive::new(&manifest, dir).unwrap().read_to_end(&mut bytes).unwrap();
        bytes
    }

    #[tokio::test]
    async fn a_backup_is_kept_only_if_it_is_complete_and_intact() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup");
        let archive = archive();
        let write = || {
            let draft = DraftFile::begin(&file).unwrap();
            move |input: BodyReader| draft.fill(input)
        };
        let half = Bytes::copy_from_slice(&archive[..archive.len() / 2]);
        let mut flipped = archive.clone();
        flipped[archive.len() / 2] ^= 1;
        for (chunk, aborts, reason) in [
            (half.clone(), true, "connection lost"),
            (half, false, "truncated: the file ends in file '000007.sst'"),
            (flipped.into(), false, "corrupt: checksum mismatch in file '000007.sst'"),
        ] {
            let error =
                consume(response(vec![chunk], aborts).await.bytes_stream(), write()).await.unwrap_err().to_string();
            assert!(error.starts_with(reason), "{error}");
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        }
        // A file left by an interrupted backup may have different permissions.
        let left = directory.path().join("backup.partial");
        fs::write(&left, [&archive[..], b"of a longer one"].concat()).unwrap();
        fs::set_permissions(&left, Permissions::from_mode(0o644)).unwrap();
        let chunks = archive.chunks(archive.len() / 33).map(Bytes::copy_from_slice).collect();
        consume(response(chunks, false).await.bytes_stream(), write()).await.unwrap();
        assert_eq!(fs::read(&file).unwrap(), archive);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, PRIVATE);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_backup_is_synced_before_it_gets_its_name() {
        let directory = tempfile::tempdir().unwrap();
        let mut draft = DraftFile::begin(&directory.path().join("backup")).unwrap();
        // This file accepts every write, but cannot be synced.
        draft.output = File::options().write(true).open("/dev/null").unwrap();
        let error = draft.fill(&archive()[..]).unwrap_err().to_string();
        assert_eq!(error, format!("cannot sync {}", directory.path().join("backup").display()));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    /// A command that opens the partial file just before another one renames it is in the same position.
    #[test]
    fn a_finished_backup_is_not_truncated_through_the_name_of_the_partial_file() {
        for link in [std::os::unix::fs::symlink, fs::hard_link] {
            let directory = tempfile::tempdir().unwrap();
            let finished = directory.path().join("finished");
            fs::write(&finished, "orders").unwrap();
            link(finished.clone(), directory.path().join("backup.partial")).unwrap();
            let error = DraftFile::begin(&directory.path().join("backup")).unwrap_err().to_string();
            assert!(error.ends_with("backup.partial is a link, or another backup has just used it"), "{error}");
            assert_eq!(fs::read(finished).unwrap(), b"orders");
        }
    }

    #[test]
    fn a_backup_is_not_written_to_a_disk_without_room_for_it() {
        let directory = tempfile::tempdir().unwrap();
        let mut manifest = Reader::open(&archive()[..]).unwrap().manifest().clone();
        manifest.files[0].bytes = 1 << 58;
        let source = tempfile::tempdir().unwrap();
        fs::write(source.path().join(&manifest.files[0].name), "").unwrap();
        let huge = Archive::new(&manifest, SnapshotDir { path: source.path().to_owned() }).unwrap();
        let error = DraftFile::begin(&directory.path().join("backup")).unwrap().fill(huge).unwrap_err().to_string();
        assert!(error.ends_with("; delete old backups, or choose another disk"), "{error}");
        assert!(error.starts_with("not enough free space: "), "{error}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    fn health(id: ReplicaId, role: Role, ready: bool, applied: u64) -> Health {
        Health {
            leader: Some(3),
            term: 1,
            ready,
            last_log_index: Some(12),
            committed: Some(10),
            applied: Some(applied),
            orders: 5,
            ..Health::new(id, role)
        }
    }

    #[test]
    fn ready_followers_are_asked_before_the_leader_and_the_most_advanced_first() {
        let follower = |id, ready, applied| health(id, Role::Follower, ready, applied);
        let leader = health(3, Role::Leader, true, 11);
        assert_eq!(
            candidates(vec![leader, follower(1, true, 9), follower(2, true, 10), follower(4, false, 10)]),
            [2, 1, 3]
        );
    }

    #[tokio::test]
    async fn the_leader_is_asked_if_the_followers_refuse() {
        let routes = |id, role, status: StatusCode| {
            let health = move || std::future::ready(axum::Json(Data { data: health(id, role, true, 10) }));
            Router::new().route("/health", get(health)).route("/admin/backup", post(status))
        };
        let follower = serve(routes(1, Role::Follower, StatusCode::SERVICE_UNAVAILABLE)).await;
        let leader = serve(routes(3, Role::Leader, StatusCode::OK)).await;
        let unused = "127.0.0.1:0";
        let replica = |id, service| {
            format!("[[replica]]\nid = {id}\nservice = \"{service}\"\npeers = \"{unused}\"\nadmin = \"{unused}\"\n")
        };
        let text = format!("[catalog]\nservice = \"{unused}\"\n{}{}", replica(1, follower), replica(3, leader));
        let mut config = ClusterConfig::parse(&text).unwrap();
        config.replicas.iter_mut().for_each(|replica| replica.admin = replica.service.clone());
        assert_eq!(request_any(&config, &Caller::new()).await.unwrap().0, 3);
    }

    #[test]
    fn an_incomplete_backup_leaves_no_file_and_existing_files_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup");
        let draft = DraftFile::begin(&file).unwrap();
        (&draft.output).write_all(b"begun").unwrap();
        let busy = format!("another backup is being written to {}.partial", file.display());
        assert_eq!(DraftFile::begin(&file).unwrap_err().to_string(), busy);
        assert_eq!(fs::read(&draft.partial).unwrap(), b"begun");
        let error = draft.fill(&b"manifest.json"[..]).unwrap_err();
        assert_eq!(error.to_string(), "truncated: the file ends in the manifest");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        let draft = DraftFile::begin(&file).unwrap();
        fs::write(&file, "letters").unwrap();
        assert!(draft.fill(&archive()[..]).unwrap_err().to_string().contains("already exists"));
        let taken = format!("{} already exists; choose another file", file.display());
        assert_eq!(DraftFile::begin(&file).unwrap_err().to_string(), taken);
        assert_eq!(fs::read(&file).unwrap(), b"letters");
    }
}
