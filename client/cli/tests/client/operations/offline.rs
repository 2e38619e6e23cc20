//! How `bazaar recover` and `bazaar log --data` report what the replica's binary has found in a data directory.

use std::{
    fs,
    os::unix::fs::symlink,
    process::{Command, Output},
};

use serde_json::{Value, json};

use super::{
    backup::{archive, manifest},
    scripted::{CLUSTER, printed, unpadded, with},
};
use crate::support::{ended, text};

/// Runs `line` beside a stand-in for `bazaar-order-raft`, whose `job` prints `found`. `TMPDIR` does not exist.
fn run(job: &str, found: &Value, line: &str) -> Output {
    run_script(job, &format!("echo '{found}'"), line, "missing")
}

/// The same, with any `script` as the job, and with this `TMPDIR`.
fn run_script(job: &str, script: &str, line: &str, temporary: &str) -> Output {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let path = |name: &str| directory.path().join(name);
    fs::hard_link(env!("CARGO_BIN_EXE_bazaar"), path("bazaar")).unwrap();
    // The shell takes the name of the job for that of a script.
    symlink("/bin/sh", path("bazaar-order-raft")).unwrap();
    fs::write(path(job), script).unwrap();
    let mut command = Command::new(path("bazaar"));
    command.args(line.split(' ')).env("TMPDIR", path(temporary)).env_remove("BAZAAR_OUTPUT");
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
        assert_eq!(text(&output.stderr).ends_with(" members replace --help'\n"), shown == "UNREADABLE");
    }
}

fn complete_recovery() -> Value {
    json!({
        "cluster_id": CLUSTER, "index": 20, "orders": 9, "committed_orders": 9, "digest": "ab", "complete": true,
        "sources": [{"directory": "one", "replica": 1, "log_end": {"term": 3, "index": 21}}],
        "skipped": [], "unread_voters": [],
    })
}

#[test]
fn a_recovery_with_a_gap_says_what_is_corrupt_and_fails() {
    let mut found = with(
        complete_recovery(),
        json!({"complete": false, "skipped": ["three"], "lost_through": {"term": 4, "index": 30}}),
    );
    found["sources"].as_array_mut().unwrap().push(json!({"directory": "two", "corruption": "bad checksum"}));
    let output = run("recover", &found, "recover one two --to /backup");
    let expected = format!(
        "DIRECTORY REPLICA LAST TERM LAST INDEX LOG
        one 1 3 21 intact
        two - - - corrupt

        two: bad checksum
        skipped: three

        recovered 9 orders of cluster {CLUSTER} (log index 20)

        may be missing: orders after number 9, and stock changes after log index 20
        the log continued to index 30 in term 4, but has a gap

        restore it with: "
    );
    let shown = unpadded(&text(&output.stdout));
    assert!(shown.starts_with(&unpadded(&expected)) && shown.ends_with(" /backup"), "{shown}");
    ended(&output, 1, "the backup is missing log entries after index 20; restore it only if");

    let output = run_script("recover", &format!("echo '{found}'"), "recover one two --to -", ".");
    ended(&output, 1, "after index 20; nothing was written");
    assert!(output.stdout.is_empty());
}

#[test]
fn a_piped_recovery_reports_on_stderr_and_blames_tmpdir_only_for_its_own_file() {
    let bytes = archive(manifest(), b"orders");
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, &bytes).unwrap();
    let recover = |script: &str| run_script("recover", script, "recover one --to -", ".");
    let succeed = format!("cp '{}' \"$3\" && echo '{}'", file.path().display(), complete_recovery());
    let output = recover(&succeed);
    ended(
        &output,
        0,
        &format!("intact\n\nrecovered 9 orders of cluster {CLUSTER} (log index 20)\n\nnothing is missing"),
    );
    assert!(output.stdout == bytes && !text(&output.stderr).contains("restore it with"), "{output:?}");
    let output = run_script("recover", &succeed, "recover one --to - --output json", ".");
    let report: Value = serde_json::from_str(text(&output.stderr).lines().last().unwrap()).unwrap();
    assert_eq!((&report["orders"], output.stdout), (&json!(9), bytes));
    ended(&recover("echo \"$3 is full\" >&2; false"), 1, "error: cannot use the temporary directory (set TMPDIR): ");
    ended(&recover("echo \"$1 $2 $4\" >&2; false"), 1, "error: --piped -- one\n");
}

#[test]
fn a_piped_recovery_fails_if_its_backup_is_incomplete() {
    let bytes = archive(manifest(), b"orders");
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    let script = format!("cp '{}' \"$3\" && echo '{}'", file.path().display(), complete_recovery());
    ended(&run_script("recover", &script, "recover one --to -", "."), 1, "error: truncated: ");
}

#[test]
fn a_job_gets_the_arguments_of_the_command() {
    for (job, line, arguments) in [
        ("recover", "recover one two --to backup", "error: -- backup one two\n"),
        ("read-log", "log --data one --limit 3 --after 7", "error: --limit 3 --after=7 -- one; "),
    ] {
        ended(&run_script(job, "echo \"$*\" >&2; false", line, "."), 1, arguments);
    }
}

#[test]
fn a_stopped_log_is_shown_with_the_vote_and_what_the_replica_knew() {
    let entry = |index: u64| json!({"index": index, "term": 5, "committed": index < 8, "kind": "blank"});
    let at = |term, index| json!({"term": term, "index": index});
    for (has_won, result) in [(true, ", which became leader"), (false, "")] {
        let found = json!({
            "replica": 2, "incarnation": 255, "cluster_id": CLUSTER, "entries": [entry(7), entry(8)],
            "vote": {"term": 6, "voted_for": 3, "committed": has_won},
            "first": 3, "last": 8, "committed": at(5, 7), "applied": at(4, 6), "purged": at(1, 2),
        });
        let expected = format!(
            "REPLICA 2
            incarnation ff
            cluster {CLUSTER}
            vote replica 3 in term 6{result}
            first 3
            last 8
            committed index 7, term 5
            applied index 6, term 4
            purged index 2, term 1

            INDEX TERM STATE KIND CONTENT
            7 5 committed blank -
            8 5 uncommitted blank -"
        );
        assert_eq!(unpadded(&text(&run("read-log", &found, "log --data one").stdout)), unpadded(&expected));
    }
}
