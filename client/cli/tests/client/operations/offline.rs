//! How `bazaar recover` and `bazaar log --data` report what the replica's binary has found in a data directory.

use std::{
    fs,
    os::unix::fs::symlink,
    process::{Command, Output},
};

use serde_json::{Value, json};

use super::scripted::{CLUSTER, printed};
use crate::support::{ended, text};

/// Runs `line` beside a stand-in for `bazaar-order-raft`, whose `job` prints `found`. `TMPDIR` does not exist.
fn run(job: &str, found: &Value, line: &str) -> Output {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let path = |name| directory.path().join(name);
    fs::hard_link(env!("CARGO_BIN_EXE_bazaar"), path("bazaar")).unwrap();
    // The shell takes the name of the job for that of a script.
    symlink("/bin/sh", path("bazaar-order-raft")).unwrap();
    fs::write(path(job), format!("echo '{found}'")).unwrap();
    let mut command = Command::new(path("bazaar"));
    command.args(line.split(' ')).env("TMPDIR", path("missing")).env_remove("BAZAAR_OUTPUT");
    command.current_dir(&directory).output().unwrap()
}

#[test]
fn a_recovery_from_a_minority_says_what_may_be_missing() {
    let mut found = json!({
        "cluster_id": CLUSTER, "index": 20, "orders": 9, "committed_orders": 9, "digest": "ab", "complete": false,
        "sources": [{"directory": "one", "replica": 1}], "skipped": [], "unread_voters": [2, 3],
    });
    let recover = |found: &Value| run("recover", found, "recover one --to backup");
    let output = recover(&found);
    printed(&output, 0, "may be missing: orders after number 9, and stock changes after log index 20");
    printed(&output, 0, "no intact log was read from: replica 2, replica 3");
    assert!(!text(&output.stdout).contains("a later leader"), "{output:?}");

    found["committed_orders"] = 7.into();
    printed(&recover(&found), 0, "orders from number 8 on are included, but a later leader may have replaced them");
}

#[test]
fn a_piped_recovery_needs_a_temporary_directory() {
    let output = run("recover", &Value::Null, "recover one --to -");
    ended(&output, 1, "missing; set TMPDIR");
    assert!(output.stdout.is_empty());
}

#[test]
fn a_stopped_log_with_unreadable_parts_is_shown_and_fails() {
    let entry = json!({"index": 1, "term": 5, "committed": true, "kind": "blank"});
    for (found, shown, reason) in [
        (json!({"entries": [entry, {"index": 2, "error": "bad tag"}]}), "UNREADABLE", "cannot read 1 of the entries"),
        (json!({"entries": [entry], "corruption": "bad checksum"}), "blank", "error: bad checksum"),
    ] {
        let output = run("read-log", &found, "log --data one");
        printed(&output, 1, shown);
        ended(&output, 1, reason);
    }
}
