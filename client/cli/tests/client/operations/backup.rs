//! What `bazaar backup` writes, shows and deletes.

use std::{fs, io::Read as _, os::unix::fs::PermissionsExt as _, process::Stdio};

use bazaar_protocol::ErrorKind;
use bazaar_runtime::{
    backup::{Archive, FORMAT, Manifest, Reader},
    storage::snapshot_dir::SnapshotDir,
};
use serde_json::{Value, json};

use super::scripted::{CLUSTER, OTHER_CLUSTER, Scripted, unpadded};
use crate::support::{ended, in_time};

/// Describes a backup of [`OTHER_CLUSTER`] from replica 2.
pub(super) fn manifest() -> Manifest {
    Manifest {
        format: FORMAT,
        cluster_id: OTHER_CLUSTER.parse().unwrap(),
        replica: 2,
        term: 1,
        index: 3,
        orders: 4,
        events: 5,
        digest: "ab".into(),
        is_piped_recovery: false,
        taken_unix_s: 6,
        data_format: 1,
        cluster_version: 1,
        release: "7.8.9".into(),
        files: Vec::new(),
    }
}

/// A backup with one file.
pub(super) fn archive(manifest: Manifest, content: &[u8]) -> Vec<u8> {
    let directory = tempfile::tempdir().unwrap();
    let dir = SnapshotDir { path: directory.path().to_owned() };
    fs::write(dir.path.join("000007.sst"), content).unwrap();
    let manifest = Manifest { files: dir.files().unwrap(), ..manifest };
    let mut bytes = Vec::new();
    Archive::new(&manifest, dir).unwrap().read_to_end(&mut bytes).unwrap();
    bytes
}

/// Writes a backup to the file `backup`, and returns its id.
pub(super) fn save(cluster: &Scripted, bytes: &[u8]) -> String {
    fs::write(cluster.path("backup"), bytes).unwrap();
    Reader::open(bytes).unwrap().id().to_owned()
}

/// A cluster in which only replica 2 sends a backup, and the bytes of that.
async fn with_backup() -> (Scripted, Vec<u8>) {
    let cluster = Scripted::start().await;
    let bytes = archive(manifest(), b"123456789");
    cluster.replica(2).reply_with_file("POST /admin/backup", bytes.clone());
    cluster.replica(2).reply("GET /admin/digest", [Ok(json!({"number": 4, "digest": "ab", "orders": 4}))]);
    (cluster, bytes)
}

#[tokio::test]
async fn a_series_keeps_at_least_one_backup() {
    let (cluster, _) = with_backup().await;
    cluster.ended(&cluster.run("backup series --keep 0").await, 2, "expected a whole number of at least 1");
}

#[tokio::test]
async fn a_backup_waits_for_a_ready_replica_and_is_described_as_inspect_does() {
    let (cluster, bytes) = with_backup().await;
    cluster.replicas.iter().for_each(|it| it.amend("GET /health", json!({"ready": false})));
    cluster.replica(2).amend_after("GET /health", 1, json!({"ready": true}));
    let shown = cluster.plain(&cluster.run("backup file").await.stdout);
    assert_eq!(fs::read(cluster.path("file")).unwrap(), bytes);
    let checksum = Reader::open(&bytes[..]).unwrap().unpack(|_| Ok(std::io::sink())).unwrap().checksum;
    let expected = format!(
        "BACKUP file
        cluster {OTHER_CLUSTER}
        replica 2
        last log entry index 3, term 1
        orders 4
        digest ab
        taken 1970-01-01T00:00:06Z
        size {} bytes
        checksum {checksum}
        files 1

        every release can run it (cluster version 1, written by 7.8.9)
        its checksums are correct; a restore also verifies its orders against the digest

        FILE BYTES CRC-32
        000007.sst 9 cbf43926",
        bytes.len()
    );
    assert_eq!(shown, unpadded(&expected));
    assert_eq!(cluster.plain(&cluster.run("backup inspect file").await.stdout), shown);
    let misplaced = "unexpected file before 'inspect'; see 'bazaar backup inspect --help'";
    cluster.ended(&cluster.run("backup other inspect file").await, 1, misplaced);
    fs::write(cluster.path("file.gz"), [0x1f, 0x8b].repeat(512)).unwrap();
    let packed = "invalid backup file.gz: not a bazaar backup; if it is compressed or encrypted, unpack it first";
    cluster.ended(&cluster.run("backup inspect file.gz").await, 1, packed);
}

#[tokio::test]
async fn a_streamed_backup_is_alone_on_stdout() {
    let (cluster, bytes) = with_backup().await;
    let note = format!("backed up 4 orders from replica 2 ({} bytes)", bytes.len());
    for (line, note) in [("backup -", &*note), ("backup - --output json", "")] {
        let output = cluster.run(line).await;
        assert_eq!((output.status.code(), &*cluster.plain(&output.stderr)), (Some(0), note));
        assert_eq!(output.stdout, bytes);
    }
    ended(&cluster.run("backup - --keep 2").await, 2, "--keep needs a directory, not stdout");
}

#[tokio::test]
async fn a_refusal_that_is_no_outage_is_not_retried() {
    let cluster = Scripted::start().await;
    cluster.replicas.iter().for_each(|it| it.reply("POST /admin/backup", [Err(ErrorKind::Forbidden)]));
    ended(&cluster.run("backup file").await, 5, "cannot get a backup from replica 1");
    assert_eq!(cluster.replicas.each_ref().map(|it| it.posted("/admin/backup").len()), [1; 3]);
}

#[tokio::test]
async fn a_series_deletes_only_backups_whose_orders_are_in_the_new_one() {
    let (cluster, bytes) = with_backup().await;
    let run = async |line| {
        let output = cluster.run(line).await;
        assert!(output.status.success(), "{output:?}");
        cluster.plain(&output.stderr)
    };
    assert_eq!(run("backup series --keep 1").await, "");
    assert_eq!(cluster.path("series").metadata().unwrap().permissions().mode() & 0o777, 0o700);

    let old = [
        (bytes, false),
        (archive(Manifest { index: 2, orders: 1, ..manifest() }, b""), false),
        (archive(Manifest { index: 4, ..manifest() }, b""), true),
        (archive(Manifest { digest: "cd".into(), ..manifest() }, b""), true),
        (archive(Manifest { cluster_id: CLUSTER.parse().unwrap(), ..manifest() }, b""), true),
        (b"unreadable".to_vec(), true),
    ];
    let path = |place| cluster.path(&format!("series/orders-2020-01-01T00000{place}.000Z.backup"));
    old.iter().enumerate().for_each(|(place, (bytes, _))| fs::write(path(place), bytes).unwrap());
    let note = "also kept 4 backups that may have orders missing from this cluster; delete them manually";
    assert_eq!(run("backup series --keep 1").await, note);
    assert_eq!([0, 1, 2, 3, 4, 5].map(|place| path(place).exists()), old.map(|(_, stays)| stays));
    assert_eq!(cluster.replica(2).requests("GET /admin/digest?number=1").len(), 1);

    // A backup that cannot be compared stays too.
    cluster.replica(2).reply("GET /admin/digest", [Err(ErrorKind::Internal)]);
    assert_eq!(run("backup series --keep 1 --output json").await, "");
    assert_eq!(fs::read_dir(cluster.path("series")).unwrap().count(), 6);
}

#[tokio::test]
async fn a_series_neither_counts_nor_deletes_a_corrupt_backup() {
    let (cluster, bytes) = with_backup().await;
    let name = |place| format!("series/orders-2020-01-01T00000{place}.000Z.backup");
    let truncated = &bytes[..bytes.len() - 1];
    fs::create_dir(cluster.path("series")).unwrap();
    for (place, content) in [truncated, &bytes, &bytes, truncated].into_iter().enumerate() {
        fs::write(cluster.path(&name(place)), content).unwrap();
    }
    let existing = || [0, 1, 2, 3].map(|place| cluster.path(&name(place)).exists());

    // With nothing to delete, the old backups are not verified.
    let output = cluster.run("backup series --keep 5").await;
    assert_eq!((output.status.code(), &*cluster.plain(&output.stderr)), (Some(0), ""));

    let output = cluster.run("backup series --keep 3").await;
    assert_eq!(existing(), [true, false, true, true]);
    for place in [0, 3] {
        ended(&output, 0, &format!("invalid backup {}: ", name(place)));
    }

    let output = cluster.run("backup series --keep 3 --output json").await;
    assert_eq!(existing(), [true, false, false, true]);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((&report["corrupt"], &*cluster.plain(&output.stderr)), (&json!([name(3), name(0)]), ""));
}

#[tokio::test]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), ignore = "needs the terminals of Linux")]
async fn a_backup_is_not_written_to_a_terminal() {
    let cluster = Scripted::start().await;
    for line in ["backup -", "recover missing --to -"] {
        let terminal = fs::File::options().write(true).open("/dev/ptmx").unwrap();
        let child = cluster.command(line).stdout(terminal).stderr(Stdio::piped()).spawn().unwrap();
        let output = in_time(child.wait_with_output()).await.unwrap();
        ended(&output, 2, "a backup is binary data; redirect stdout");
    }
}
