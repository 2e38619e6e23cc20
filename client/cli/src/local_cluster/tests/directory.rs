//! Which files and processes a data directory takes for its own.

use std::{
    fs::{self, File},
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
    pin::pin,
    time::Duration,
};

use futures::poll;
use tempfile::TempDir;

use super::Stage;
use crate::{
    local_cluster::{ClusterDirectory, Name, credentials::Credentials, process::Label},
    output::{exit::Exit, hint},
    testing::in_time,
};

/// A data directory with these empty files.
fn with_files(files: &[&str]) -> (TempDir, ClusterDirectory) {
    let root = TempDir::new().unwrap();
    let directory = ClusterDirectory::at(&root.path().join("data"));
    for file in files.iter().map(|file| directory.path.join(file)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }
    (root, directory)
}

/// The sorted paths of the files and empty directories below `path`.
fn tree(path: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        let name = entry.file_name().into_string().unwrap();
        match &tree(&entry.path())[..] {
            [] => found.push(name),
            below => found.extend(below.iter().map(|file| format!("{name}/{file}"))),
        }
    }
    found.sort();
    found
}

#[test]
fn clearing_deletes_all_that_the_cluster_has_stored_and_nothing_else() {
    let own = [
        "replica-1/BAZAAR",
        "replica-2/CORRUPT",
        "replica-1.replaced-2/BAZAAR",
        "cluster-credentials/ca.pem",
        "cluster-id",
        "bootstrapped",
        "frontends",
        "playground-token",
        "run/config",
        "run/replica-1.pid",
        "log/frontend-2.log",
    ];
    let foreign = [
        "1/BAZAAR",
        "catalog/src/main.rs",
        "log/2.log",
        "log/catalog.log.1",
        "log/catalog.pid",
        "replica-1.copy/BAZAAR",
        "replica-1.replaced-by-hand/BAZAAR",
        // What `fsck` has found on the replica's own disk.
        "replica-2/lost+found/17",
        "run/catalog.log",
        "run/lock",
    ];
    let (_root, directory) = with_files(&[&own[..], &foreign, &["replica-1/raft/1.log", "replica-1/LOCK"]].concat());
    assert_eq!(directory.clear().unwrap(), own.len());
    assert_eq!(tree(&directory.path), foreign);
    assert_eq!(directory.clear().unwrap(), 0);
}

#[test]
fn clearing_keeps_the_link_to_another_disk() {
    let (_root, directory) = with_files(&["disk/BAZAAR", "disk/raft/1.log"]);
    symlink("disk", directory.data_of(Name::Replica(1))).unwrap();
    assert_eq!(directory.clear().unwrap(), 1);
    assert_eq!(tree(&directory.path), ["disk", "replica-1"]);
}

#[test]
fn nothing_is_cleared_while_a_server_may_use_its_data() {
    let files = ["bootstrapped", "catalog/BAZAAR", "catalog/LOCK", "replica-1/BAZAAR"];
    let (_root, directory) = with_files(&files);
    assert!(!directory.is_in_use().unwrap());
    let path = directory.path.join("catalog/LOCK");
    let lock = File::open(&path).unwrap();
    lock.lock().unwrap();
    assert!(directory.is_in_use().unwrap());
    let error = directory.clear().unwrap_err().to_string();
    assert!(error.contains("catalog: another process") && error.ends_with("uses it; stop that first"), "{error}");

    // Not even root can open a link to itself.
    fs::remove_file(&path).unwrap();
    symlink("LOCK", &path).unwrap();
    let error = directory.clear().unwrap_err().to_string();
    let cause = File::open(&path).unwrap_err();
    let data = directory.data_of(Name::Catalog);
    assert_eq!(
        error,
        format!("cannot delete {}: {cause}; run this as the user who started the cluster", data.display())
    );
    assert_eq!(tree(&directory.path), files);
}

#[tokio::test]
async fn only_a_directory_in_which_nothing_has_run_is_unmade() {
    let cases: [(&[&str], &[&str]); 4] = [
        (&["playground-token", "cluster-credentials/ca.pem"], &[]),
        (&["playground-token", "log/notes"], &["log/notes"]),
        (&["log/catalog.log", "run/config"], &["log/catalog.log", "run/config", "run/lock"]),
        (&["replica-1/BAZAAR"], &["log", "replica-1/BAZAAR", "run/lock"]),
    ];
    for (files, left) in cases {
        let (_root, directory) = with_files(files);
        let _lock = directory.make_and_lock().await.unwrap();
        directory.unmake().unwrap();
        assert_eq!(tree(&directory.path), left);
        assert_eq!(directory.path.exists(), !left.is_empty());
    }
}

#[tokio::test]
async fn a_command_that_has_waited_for_the_lock_of_an_unmade_directory_makes_it_again() {
    let (_root, directory) = with_files(&[]);
    let first = directory.make_and_lock().await.unwrap();
    let mut second = pin!(directory.make_and_lock());
    assert!(poll!(&mut second).is_pending());
    directory.unmake().unwrap();
    first.unlock().unwrap();
    let second = second.await.unwrap();
    assert!(directory.exists().unwrap() && directory.is_locked().unwrap());
    second.unlock().unwrap();
    assert!(!directory.is_locked().unwrap());
}

#[tokio::test]
async fn a_command_gives_up_on_a_lock_that_is_not_released() {
    let (_root, directory) = with_files(&[]);
    let _lock = directory.make_and_lock().await.unwrap();
    let error = in_time(directory.lock_within(Duration::ZERO)).await.unwrap_err();
    let expected = format!("another command is using the cluster in {}; try again later", directory.path.display());
    assert_eq!((error.to_string(), Exit::of(&error)), (expected, Exit::Unavailable));
}

#[test]
fn a_bootstrapped_directory_has_the_id_of_its_cluster() {
    let (_root, directory) = with_files(&["run/lock"]);
    directory.note_cluster(&"ours".parse().unwrap()).unwrap();
    assert!(directory.is_bootstrapped());
    assert_eq!(fs::read_to_string(directory.path.join("cluster-id")).unwrap(), "ours\n");
}

#[test]
fn a_note_of_corruption_is_stray_only_without_data() {
    let (_root, directory) = with_files(&["replica-1/CORRUPT", "replica-2/CORRUPT", "replica-2/identity.json"]);
    directory.remove_stray_notes().unwrap();
    assert_eq!(tree(&directory.path), ["replica-1", "replica-2/CORRUPT", "replica-2/identity.json"]);
    assert!(!directory.has_logs().unwrap());
    fs::create_dir(directory.path.join("replica-2/raft")).unwrap();
    assert!(directory.has_logs().unwrap());
}

#[tokio::test]
async fn the_token_is_chosen_once_and_only_the_owner_can_read_it() {
    let (_root, directory) = with_files(&[]);
    let _lock = directory.make_and_lock().await.unwrap();
    assert!(directory.arguments(Name::Frontend(1)).unwrap().is_empty(), "the controls need a token");
    directory.choose_token().unwrap();
    // Turn the file into the draft that an interrupted write has left.
    let file = directory.path.join("playground-token");
    fs::write(&file, "x".repeat(50)).unwrap();
    fs::rename(&file, file.with_extension("new")).unwrap();

    directory.choose_token().unwrap();
    let token = directory.token().unwrap();
    assert!(token.len() == 32 && token.chars().all(|digit| digit.is_ascii_hexdigit()), "{token}");
    directory.choose_token().unwrap();
    assert_eq!(directory.token(), Some(token));
    assert_eq!(
        directory.arguments(Name::Frontend(1)).unwrap()[..2],
        ["--playground".as_ref(), directory.path.as_os_str()]
    );
    for name in ["", "log", "run", "run/lock", "playground-token"] {
        assert_eq!(fs::metadata(directory.path.join(name)).unwrap().permissions().mode() & 0o077, 0, "{name}");
    }
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_directory_owns_the_processes_of_its_earlier_path_but_not_those_of_its_original() {
    let mut stage = Stage::new().await;
    let directory = stage.cluster.directory.clone();
    let elsewhere = Label { data: stage.path("elsewhere"), ..stage.label(Name::Catalog) };
    // This directory is a copy of the one at that path, with its pid files.
    stage.start(Label { data_inode: 0, ..elsewhere.clone() }).await;
    assert_eq!(directory.running(Name::Catalog).unwrap(), None);

    let moved = stage.start(elsewhere).await;
    let expected = format!(
        "{} was deleted or moved, but its processes are still running: catalog (pid {}); stop them with: {}",
        directory.path.display(),
        moved.pid,
        hint::command("cluster stop")
    );
    assert_eq!(directory.running(Name::Catalog).unwrap(), Some(moved));
    assert_eq!(stage.cluster.must_have_its_data().unwrap_err().to_string(), expected);

    // This directory has only got the inode number of a deleted one.
    fs::remove_file(directory.path.join("run/catalog.pid")).unwrap();
    assert_eq!(directory.running(Name::Catalog).unwrap(), None);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn a_stop_removes_the_pid_file_unless_it_names_a_successor() {
    let mut stage = Stage::new().await;
    let directory = stage.cluster.directory.clone();
    let old = stage.start(stage.label(Name::Catalog)).await;
    let new = stage.start(stage.label(Name::Catalog)).await;
    directory.stop(&old).await.unwrap();
    assert_eq!(directory.last_pid(Name::Catalog), Some(new.pid));
    directory.stop(&new).await.unwrap();
    assert_eq!(directory.last_pid(Name::Catalog), None);
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "reads the environment of a shell")]
async fn processes_stop_in_the_reverse_order_of_their_start_and_the_leader_last() {
    let names = [Name::Replica(1), Name::Replica(2), Name::Replica(3), Name::Catalog, Name::Frontend(1)];
    let stage = Stage::with(&names).await;
    stage.process(Name::Catalog).pause().await.unwrap();
    assert_eq!(stage.cluster.directory.stop_all(Some(Name::Replica(2))).await.unwrap(), names.len());
    let order = ["frontend", "catalog", "replica-3", "replica-1", "replica-2"];
    assert_eq!(stage.signals(), order.map(|name| format!("{name} stopped")));
}

#[tokio::test]
async fn a_file_in_place_of_the_directory_is_no_cluster() {
    let (_root, outer) = with_files(&["file"]);
    let directory = ClusterDirectory::at(&outer.path.join("file"));
    assert!(!directory.exists().unwrap());
    let error = directory.make_and_lock().await.unwrap_err().to_string();
    assert_eq!(error, format!("cannot create data directory {}", directory.path.display()));
}

#[test]
fn a_secure_cluster_is_asked_with_its_own_token_and_only_over_tls() {
    let (_root, directory) = with_files(&["cluster-credentials/client.token"]);
    fs::write(directory.credentials().join("client.token"), "secret\n").unwrap();
    let access = Credentials::of(&directory).unwrap().access().unwrap();
    assert_eq!((access.token.as_deref(), access.token_over_http), (Some("secret"), false));
}

#[tokio::test]
async fn a_secure_cluster_is_not_asked_without_its_certificates() {
    let stage = Stage::new().await;
    let credentials = stage.cluster.directory.credentials();
    fs::create_dir(&credentials).unwrap();
    fs::write(credentials.join("client.token"), "secret").unwrap();
    let error = format!("{:#}", stage.cluster.connected().unwrap_err());
    assert!(error.contains(credentials.to_str().unwrap()) && error.contains(".pem"), "{error}");
}
