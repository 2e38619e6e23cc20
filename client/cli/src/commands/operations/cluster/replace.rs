//! `bazaar cluster replace`. Checks as much as possible before it stops the replica.

use std::{
    fs::{self, DirBuilder},
    io::ErrorKind,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use bazaar_protocol::{ReplicaId, config::ClusterConfig};
use bazaar_runtime::storage::disk::is_mount_point;
use tokio::time::{Instant, sleep};

use crate::{
    api::admin::configured,
    commands::operations::members,
    local_cluster::{LocalCluster, Name, PAUSE, READY_TIMEOUT, did_not_start},
    output::{hint, terminal::print_note},
};

/// Gives a replica an empty data directory, lets it rejoin the cluster, and prints the new members. If a check fails
/// beforehand, the replica keeps running with its old data.
pub(super) async fn replace(cluster: &LocalCluster, id: ReplicaId) -> Result<()> {
    let LocalCluster { context, directory, .. } = cluster;
    let config = context.cluster()?;
    configured(&config, id)?;
    let name = Name::Replica(id);
    ensure!(directory.is_bootstrapped(), "{} has no cluster yet; start it first", directory.path.display());
    // Without a leader, every step below would wait in vain.
    cluster.leader().await?;
    // The lock covers the check too. Otherwise two commands could each count on the replica that the other one empties.
    let lock = directory.lock().await?;
    // If the replica is already waiting with an empty directory, an earlier replacement was interrupted. Then skip the
    // restart, and continue with the membership change.
    if !is_empty(cluster, id).await? {
        cluster.must_not_run_by_hand(name).await?;
        members::must_be_expendable(context, id).await?;
        restart_empty(cluster, name, &config).await?;
        wait_joining(cluster, id).await?;
    }
    drop(lock);
    members::replace(context, id).await?;
    cluster.wait_ready(name, &config, false).await
}

/// Restarts a replica with an empty data directory. The old directory is renamed and kept, in case the user specified
/// the wrong replica.
async fn restart_empty(cluster: &LocalCluster, name: Name, config: &ClusterConfig) -> Result<()> {
    let directory = &cluster.directory;
    let server = cluster.check(&[name], config).await?.remove(0);
    server.must_have_ports(directory)?;
    let backup = DirectoryMove::prepare(&directory.data_of(name))?;
    if let Some(process) = directory.running(name)? {
        directory.stop(&process).await?;
    }
    let moved = backup.map(DirectoryMove::run).transpose();
    // Start the replica even if the move failed. It then continues with its old data.
    server.launch(directory).await?;
    if let Some(old) = moved? {
        print_note(&format!("moved the old data of {name} to {}; delete it when you no longer need it", old.display()));
    }
    Ok(())
}

/// Waits until the restarted replica reports that it has no data and is waiting to become a member.
async fn wait_joining(cluster: &LocalCluster, id: ReplicaId) -> Result<()> {
    let name = Name::Replica(id);
    let directory = &cluster.directory;
    let deadline = Instant::now() + READY_TIMEOUT;
    while !is_empty(cluster, id).await? {
        ensure!(directory.running(name)?.is_some(), did_not_start(name, directory));
        ensure!(Instant::now() < deadline, "{name} is not responding; see {}", directory.log_file(name).display());
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn is_empty(cluster: &LocalCluster, id: ReplicaId) -> Result<bool> {
    Ok(cluster.overview().await?.health(id).is_some_and(|health| health.has_no_data()))
}

/// A planned rename of a data directory to a sibling, such as `replica-3.replaced-1`.
#[derive(Debug)]
struct DirectoryMove {
    from: PathBuf,
    to: PathBuf,
}

impl DirectoryMove {
    /// Creates the target directory. Returns `None` if there is no data directory to move.
    fn prepare(directory: &Path) -> Result<Option<Self>> {
        let shown = directory.display();
        // Resolve symbolic links and move the real directory, so that the data stays on its disk.
        let from = match directory.canonicalize() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            from => from.with_context(|| format!("cannot read {shown}"))?,
        };
        if is_mount_point(&from)? {
            bail!(
                "cannot rename {shown} because it is a mount point; stop the replica, empty the directory, start the replica \
                 and run {}",
                hint::quoted("members replace")
            );
        }
        let mut names = (1..u32::MAX).map(|number| PathBuf::from(format!("{}.replaced-{number}", from.display())));
        let to = names.find(|to| !to.exists()).context("too many replaced directories")?;
        // Creating the target now proves that the parent directory is writable, before the replica is stopped.
        fs::create_dir(&to).with_context(|| format!("cannot create {}", to.display()))?;
        Ok(Some(Self { from, to }))
    }

    /// Moves the directory, creates an empty one in its place, and returns the new path of the old one.
    fn run(self) -> Result<PathBuf> {
        let Self { from, to } = self;
        let moved = fs::rename(&from, &to).and_then(|()| DirBuilder::new().mode(0o700).create(&from));
        moved.with_context(|| format!("cannot move {} to {}", from.display(), to.display()))?;
        Ok(to)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_directory_is_moved_within_its_disk_also_through_a_link() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let moved =
            |directory: &str| DirectoryMove::prepare(&path(directory)).unwrap().map(|prepared| prepared.run().unwrap());
        fs::create_dir_all(path("disk/3")).unwrap();
        fs::write(path("disk/3/old"), "").unwrap();
        std::os::unix::fs::symlink(path("disk/3"), path("replica-3")).unwrap();
        let first = moved("replica-3").unwrap();
        assert!(first.ends_with("disk/3.replaced-1") && first.join("old").exists());
        assert_eq!(fs::read_dir(path("replica-3")).unwrap().count(), 0);
        assert_eq!(path("replica-3").metadata().unwrap().permissions().mode() & 0o077, 0);
        assert!(moved("replica-3").unwrap().ends_with("disk/3.replaced-2"));
        assert_eq!(moved("lost"), None);
    }

    #[test]
    fn a_directory_that_cannot_be_moved_is_not_taken_for_a_lost_one() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        std::os::unix::fs::symlink("loop", path("loop")).unwrap();
        let error = DirectoryMove::prepare(&path("loop")).unwrap_err();
        assert_eq!(error.to_string(), format!("cannot read {}", path("loop").display()));
        // With its suffix, the name is too long for a file.
        let long = path(&"r".repeat(250));
        fs::create_dir(&long).unwrap();
        let error = DirectoryMove::prepare(&long).unwrap_err();
        assert_eq!(error.to_string(), format!("cannot create {}.replaced-1", long.canonicalize().unwrap().display()));

        fs::create_dir(path("replica-3")).unwrap();
        let prepared = DirectoryMove::prepare(&path("replica-3")).unwrap().unwrap();
        fs::write(path("replica-3.replaced-1/in the way"), "").unwrap();
        let real = path("replica-3").canonicalize().unwrap();
        assert_eq!(
            prepared.run().unwrap_err().to_string(),
            format!("cannot move {0} to {0}.replaced-1", real.display())
        );
    }

    #[test]
    fn a_mount_point_is_rejected_before_anything_changes() {
        let error = DirectoryMove::prepare(Path::new("/dev")).unwrap_err().to_string();
        assert!(error.starts_with("cannot rename /dev because it is a mount point"), "{error}");
        assert!(error.ends_with(&hint::quoted("members replace")), "{error}");
    }
}
