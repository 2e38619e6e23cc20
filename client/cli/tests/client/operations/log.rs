//! `bazaar log` says what it cannot show.

use std::fs::{self, File};

use bazaar_protocol::ErrorKind;
use serde_json::{Value, json};

use super::scripted::{Reply, Scripted, printed};
use crate::support::{ended, text, until};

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
        ended(&cluster.run(line).await, 3, "no replica that was asked is responding (replica 1: ");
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
    cluster.replica(1).reply("GET /admin/log", [page([9])]);
    cluster.replica(1).set_down(false);
    until(|| child.try_wait().unwrap().is_some()).await;
    assert!(child.wait().await.unwrap().success() && notes().contains("continuing with replica 1"), "{}", notes());
}
