//! What `bazaar log` shows, and what it says about the rest.

use std::{
    fs::{self, File},
    net::Shutdown,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::Stdio,
};

use bazaar_protocol::ErrorKind;
use serde_json::{Value, json};

use super::scripted::{CLUSTER, OTHER_CLUSTER, Reply, Scripted, printed, unpadded, with};
use crate::support::{ended, in_time, text, until};

fn page(indexes: impl IntoIterator<Item = u64>) -> Reply {
    let entry = |index| json!({"index": index, "term": 5, "committed": true, "kind": "blank"});
    Ok(indexes.into_iter().map(entry).collect())
}

async fn with_nine_entries() -> Scripted {
    let cluster = Scripted::start().await;
    cluster.replica(1).amend("GET /health", json!({"last_log_index": 9, "committed": 9}));
    cluster
}

#[tokio::test]
async fn the_log_is_unavailable_if_no_replica_responds() {
    let cluster = Scripted::start().await;
    cluster.replicas.iter().for_each(|it| it.set_down(true));
    for line in ["log", "log --follow"] {
        let output = cluster.run(line).await;
        ended(&output, 3, "no replica that was asked is responding (replica 1: status 502");
        cluster.ended(&output, 3, "); see 'bazaar status'");
    }
}

#[tokio::test]
async fn json_says_which_entries_are_purged() {
    let cluster = with_nine_entries().await;
    cluster.replica(1).reply("GET /admin/log", [page(8..=9), page([])]);
    let output = cluster.run("log --after 2 --output json").await;
    assert_eq!(serde_json::from_slice::<Value>(&output.stdout).unwrap()["purged"], 7, "{output:?}");
}

#[tokio::test]
async fn a_closed_stdout_ends_the_reading_without_a_cursor() {
    let cluster = with_nine_entries().await;
    cluster.replica(1).reply("GET /admin/log", (1..=5).map(|index| page([index])));
    let (stdout, _reader) = UnixStream::pair().unwrap();
    stdout.shutdown(Shutdown::Write).unwrap();
    let mut command = cluster.command("log --after 0 --limit 5 --output csv");
    let child = command.stdout(OwnedFd::from(stdout)).stderr(Stdio::piped()).spawn().unwrap();
    let output = in_time(child.wait_with_output()).await.unwrap();
    assert_eq!((output.status.code(), cluster.plain(&output.stderr).as_str()), (Some(0), ""));
    assert_eq!(cluster.replica(1).requests("GET /admin/log").len(), 1);
}

#[tokio::test]
async fn following_reports_gaps_and_retries_until_access_is_denied() {
    let cluster = with_nine_entries().await;
    let replies = [Err(ErrorKind::Internal), page([8]), Err(ErrorKind::Forbidden)];
    cluster.replica(1).reply("GET /admin/log", replies);
    let output = cluster.run("log --follow --after 10 --limit 5").await;
    for note in [
        "the log ends at index 9, before --after 10",
        "cannot read the log of replica 1: internal",
        "skipping entries 5 to 7, which replica 1 has purged",
        "error: not permitted",
    ] {
        ended(&output, 5, note);
    }
    printed(&output, 5, "blank");
}

#[tokio::test]
async fn following_outlasts_an_outage_of_all_replicas_and_ends_with_its_reader() {
    let cluster = with_nine_entries().await;
    cluster.replica(1).reply("GET /admin/log", [Err(ErrorKind::Internal)]);
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = cluster.command("log --follow");
    let mut child = command.stdout(writer).stderr(File::create(cluster.path("notes")).unwrap()).spawn().unwrap();
    let notes = || text(&fs::read(cluster.path("notes")).unwrap());
    until(|| notes().contains("cannot read the log")).await;
    cluster.replicas.iter().for_each(|it| it.set_down(true));
    until(|| notes().contains("no replica is responding; waiting")).await;
    until(|| notes().contains("hint: start replica-1, replica-2, replica-3")).await;
    let looks = || cluster.replica(2).requests("GET /health").len();
    let before = looks();
    until(|| looks() >= before + 2).await;
    for note in ["replica 1 is not responding (status 502", "no replica is responding; waiting"] {
        assert_eq!(notes().matches(note).count(), 1, "{}", notes());
    }
    cluster.replica(1).reply("GET /admin/log", [page([9])]);
    cluster.replica(1).set_down(false);
    until(|| child.try_wait().unwrap().is_some()).await;
    assert!(child.wait().await.unwrap().success() && notes().contains("continuing with replica 1"), "{}", notes());
}

/// The Raft state of a replica of `cluster` that has committed nine entries, with these terms from these indexes on.
fn raft(cluster: &str, terms: &[(u64, u64)]) -> Reply {
    let terms = Vec::from_iter(terms.iter().map(|(term, index)| json!({"term": term, "index": index})));
    let log = json!({"last": 9, "committed": with(terms.last().unwrap().clone(), json!({"index": 9})), "terms": terms});
    Ok(json!({
        "role": "follower", "term": 6, "id": 1, "cluster_id": cluster, "vote": {"for": 1, "committed": true},
        "log": log, "membership": {"members": []}, "disk": {"log_bytes": 0, "state_bytes": 0},
        "digest": {"number": 0, "digest": ""}, "events": [],
    }))
}

#[tokio::test]
async fn the_other_replicas_of_the_cluster_say_what_became_of_an_entry() {
    let cluster = with_nine_entries().await;
    let time = "2026-03-01T09:30:00Z";
    let entry = |at: u64, kind| json!({"index": at, "term": 5, "committed": at < 7, "kind": kind, "time": time});
    let trade = with(entry(8, "trades"), json!({"items": [{"text": "buy 3 BoarCo", "account": "ann"}]}));
    cluster.replica(1).reply("GET /admin/raft", [raft(OTHER_CLUSTER, &[(1, 1)])]);
    cluster.replica(2).reply("GET /admin/raft", [raft(CLUSTER, &[(5, 1), (6, 8)])]);
    let entries = json!([entry(6, "blank"), entry(7, "expiry"), trade]);
    cluster.replica(1).reply("GET /admin/log", [Ok(entries)]);
    let run = async |format| {
        let output = cluster.run(&format!("log --after 3 --limit 3 --output {format}")).await;
        [cluster.plain(&output.stdout), cluster.plain(&output.stderr)]
    };
    let remarks = "a snapshot has replaced the entries up to 5
        replica 1 does not know yet that entry 7 is committed
        entry 8 conflicts with the committed log, and will be overwritten";
    let table = format!(
        "replica 1
        INDEX TERM STATE KIND CONTENT
        6 5 committed blank -
        7 5 committed expiry end holds that have expired by 2026-03-01T09:30:00.000Z
        8 5 conflicting trades buy 3 BoarCo for ann
        {remarks}"
    );
    assert_eq!(run("table").await, [&*table, "continue with --after 8"].map(unpadded));
    assert_eq!(cluster.replica(1).requests("GET /admin/log"), ["GET /admin/log?after=3&limit=3"]);
    let csv = "index,term,state,kind,content
        6,5,committed,blank,
        7,5,committed,expiry,end holds that have expired by 2026-03-01T09:30:00.000Z
        8,5,conflicting,trades,buy 3 BoarCo for ann";
    assert_eq!(run("csv").await, [csv, &format!("{remarks}\ncontinue with --after 8")].map(unpadded));
    assert_eq!(run("json").await[1], "");
    cluster.replica(2).set_down(true);
    let [rows, notes] = run("csv").await;
    assert!(rows.matches(",uncommitted,").count() == 2 && !notes.contains("entry "), "{rows}{notes}");
}

#[tokio::test]
async fn without_a_leader_the_newest_log_of_the_cluster_is_shown_to_its_end() {
    let cluster = Scripted::start().await;
    for (id, committed, cluster_id) in [(1, 8, CLUSTER), (2, 9, CLUSTER), (3, 70, OTHER_CLUSTER)] {
        let health =
            json!({"role": "candidate", "last_log_index": 9, "committed": committed, "cluster_id": cluster_id});
        cluster.replica(id).amend("GET /health", health);
    }
    for (line, replies) in [("log --limit 2", vec![page(8..=9)]), ("log --after 6", vec![page([7]), page([])])] {
        cluster.replica(2).reply("GET /admin/log", replies);
        let output = cluster.run(&format!("{line} --output json")).await;
        printed(&output, 0, r#""state": "committed""#);
        let report = with(serde_json::from_slice(&output.stdout).unwrap(), json!({"entries": []}));
        assert_eq!(report, json!({"replica": 2, "entries": [], "next_after": null}), "{line}");
    }
    assert!(cluster.replica(2).requests("GET /admin/raft").is_empty());
}

#[tokio::test]
async fn following_shows_only_committed_entries_and_moves_on_from_a_replica_that_is_not_ready() {
    let cluster = with_nine_entries().await;
    let [first, second, _] = &cluster.replicas;
    first.amend_after("GET /health", 2, json!({"committed": 11}));
    first.amend_after("GET /health", 1, json!({"role": "candidate", "ready": false}));
    first.reply("GET /admin/log", [page(10..=12)]);
    second.amend("GET /health", json!({"committed": 14}));
    second.reply("GET /admin/log", [page([12]), Err(ErrorKind::Forbidden)]);
    let output = cluster.run("log --follow --after 9").await;
    assert_eq!(cluster.plain(&output.stdout), "10 5 blank -\n11 5 blank -\n12 5 blank -");
    let notes = cluster.plain(&output.stderr);
    assert!(notes.starts_with("continuing with replica 2\n") && !notes.contains("replica 1"), "{notes}");
    let asked = [first, second].map(|it| it.requests("GET /admin/log").join(" ").replace("GET /admin/log", ""));
    assert_eq!(asked, ["?after=9&limit=2", "?after=11&limit=3 ?after=12&limit=2"]);
}

#[tokio::test]
async fn following_names_the_replica_in_json_the_state_in_csv_and_a_gap_of_one_entry() {
    let cluster = with_nine_entries().await;
    let follow = async |format| {
        cluster.replica(1).reply("GET /admin/log", [page([8]), Err(ErrorKind::Forbidden)]);
        let output = cluster.run(&format!("log --follow --after 6 --output {format}")).await;
        ended(&output, 5, "skipping entries 7 to 7, which replica 1 has purged");
        text(&output.stdout)
    };
    assert_eq!(follow("csv").await, "index,term,state,kind,content\n8,5,committed,blank,\n");
    let line: Value = serde_json::from_str(&follow("json").await).unwrap();
    assert_eq!([&line["replica"], &line["index"], &line["term"]], [1, 8, 5]);
}

#[tokio::test]
async fn the_last_replica_is_asked_about_an_entry_too() {
    let cluster = with_nine_entries().await;
    let entry = json!({"index": 9, "term": 5, "committed": false, "kind": "blank"});
    cluster.replica(1).reply("GET /admin/log", [Ok(json!([entry]))]);
    cluster.replica(3).reply("GET /admin/raft", [raft(CLUSTER, &[(5, 1)])]);
    printed(&cluster.run("log --limit 1 --output csv").await, 0, "\n9,5,committed,blank,");
}
