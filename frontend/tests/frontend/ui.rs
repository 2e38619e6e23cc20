//! The dashboard, its events, and the playground's commands

use std::{fs, os::unix::fs::PermissionsExt};

use bazaar_frontend::{Options, Playground};
use bazaar_test_support::{wait::WAIT_MAX, wait_until};
use reqwest::Response;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::fakes::{Bazaar, CROSS_SITE, NO_PATH, TestResponse, bazaar, bazaar_of, bazaar_with, send};

pub(crate) const TOKEN: &str = "0123456789abcdef0123456789abcdef";

struct Stream {
    response: Response,
    unread: Vec<u8>,
}

impl Stream {
    async fn open(bazaar: &Bazaar) -> Self {
        let response = bazaar.client.get(format!("http://{}/ui/events", bazaar.public)).send().await.unwrap();
        assert_eq!(
            (response.status().as_u16(), &response.headers()["content-type"]),
            (200, &"text/event-stream".parse().unwrap())
        );
        Self { response, unread: Vec::new() }
    }

    /// The next message, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<Value> {
        loop {
            while let Some(end) = self.unread.windows(2).position(|pair| pair == b"\n\n") {
                let event: Vec<u8> = self.unread.drain(..end + 2).collect();
                if let Some(data) = event.strip_prefix(b"data: ") {
                    return Some(serde_json::from_slice(data).unwrap());
                }
            }
            let chunk = tokio::time::timeout(WAIT_MAX, self.response.chunk()).await.expect("an event in time");
            // The stream must end cleanly.
            self.unread.extend_from_slice(&chunk.unwrap()?);
        }
    }

    /// Reads until a message satisfies the condition.
    async fn until(&mut self, holds: impl Fn(&Value) -> bool) {
        while !holds(&self.next().await.expect("the stream continues")) {}
    }
}

fn is_state(message: &Value, what: &str) -> bool {
    message["name"] == "state" && message["html"].as_str().is_some_and(|html| html.contains(what))
}

#[tokio::test]
async fn the_dashboard_works_without_scripts_and_allows_no_external_content() {
    let bazaar = bazaar().await;
    // After a machine stall, the dashboard shows the replicas as unreachable until its next update.
    let with_leader = || async { Some(bazaar.get("/ui").await).filter(|page| page.text.contains("replica 2 leads")) };
    let page = wait_until("the dashboard shows the leader", with_leader).await.unwrap();
    assert_eq!((page.status, page.header("content-type")), (200, "text/html; charset=utf-8"));
    assert_eq!(bazaar.get("/").await.header("content-type"), page.header("content-type"), "/ leads to the dashboard");
    assert_eq!(page.header("referrer-policy"), "no-referrer");
    let policy = page.header("content-security-policy");
    for rule in [
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "connect-src 'self'",
        "base-uri 'none'",
        "frame-ancestors 'none'",
    ] {
        assert!(policy.contains(rule), "{policy}");
    }
    assert!(!policy.contains("unsafe"), "{policy}");
    for text in ["replica 2 leads term 5", "newest entries", "cannot read the records of replicas 1, 2 and 3"] {
        assert!(page.text.contains(text), "{text}: {}", page.text);
    }
    for section in ["log", "cluster", "failovers", "traffic"] {
        assert!(page.text.contains(&format!("<section id=\"{section}\"")), "{section}");
    }
    assert!(!page.text.contains("http://") && !page.text.contains("https://"), "the page has an external URL");
    for (asset, kind) in
        [("/ui/page.js", "text/javascript; charset=utf-8"), ("/ui/page.css", "text/css; charset=utf-8")]
    {
        let response = bazaar.get(asset).await;
        assert_eq!(
            (response.status, response.header("content-type"), response.header("x-content-type-options")),
            (200, kind, "nosniff")
        );
    }
}

#[tokio::test]
async fn a_stream_begins_with_all_parts_and_continues_with_changes() {
    let bazaar = bazaar().await;
    let mut stream = Stream::open(&bazaar).await;
    // After a machine stall, only a later update shows the leader.
    let mut has_leader = false;
    let mut has_traffic = false;
    while !(has_leader && has_traffic) {
        let message = stream.next().await.expect("the stream continues");
        has_leader |= is_state(&message, "replica 2 leads");
        has_traffic |= message["name"] == "traffic";
    }
    bazaar.shared.world().leader = None;
    stream.until(|message| is_state(message, "Unavailable")).await;
}

#[tokio::test]
async fn an_open_stream_ends_when_the_frontend_stops() {
    let bazaar = bazaar().await;
    let mut stream = Stream::open(&bazaar).await;
    stream.next().await.unwrap();
    let stopping = tokio::spawn(bazaar.stop());
    let ending = async { while stream.next().await.is_some() {} };
    tokio::time::timeout(WAIT_MAX, ending).await.expect("the end in time");
    stopping.await.unwrap();
}

#[tokio::test]
async fn the_number_of_open_dashboards_is_limited() {
    let bazaar = bazaar_of(Options { pages_max: 1, ..Options::default() }, "").await;
    let first = Stream::open(&bazaar).await;
    let refused = bazaar.get("/ui/events").await;
    refused.assert_error(503, "overloaded", "too many open dashboards");
    drop(first);
    let again = async {
        let url = format!("http://{}/ui/events", bazaar.public);
        while bazaar.client.get(&url).send().await.unwrap().status() != 200 {}
    };
    tokio::time::timeout(WAIT_MAX, again).await.expect("a new dashboard can be opened");
}

#[tokio::test]
async fn other_websites_cannot_trade_or_read_the_dashboard() {
    let bazaar = bazaar().await;
    let trade = r#"{"name":"GameStart","type":"buy","quantity":1}"#;
    let own = format!("http://{}", bazaar.public);
    let from = async |origin: &str| send(bazaar.post_to("/orders").header("Origin", origin).body(trade)).await;
    for origin in ["http://evil.example", "null"] {
        let refused = from(origin).await;
        refused.assert_error(403, "forbidden", CROSS_SITE);
        assert_eq!(refused.json()["error"]["outcome"], "not_applied");
    }
    assert!(bazaar.shared.world().requests.is_empty(), "nothing reached a replica");
    let trade_from_own = bazaar.post_to("/orders").header("content-type", "application/json").header("Origin", &own);
    assert_eq!(send(trade_from_own.body(trade)).await.status, 200);
    for path in ["/ui", "/ui/events"] {
        let url = format!("http://{}{path}", bazaar.public);
        let refused = send(bazaar.client.get(url).header("Host", "evil.example")).await;
        refused.assert_error(403, "forbidden", "unknown host name");
    }
}

#[tokio::test]
async fn the_dashboard_can_be_disabled() {
    let bazaar = bazaar_with("ui = false").await;
    bazaar.get("/").await.assert_error(404, "not_found", NO_PATH);
    for path in ["/ui", "/ui/events", "/ui/page.js"] {
        bazaar.get(path).await.assert_error(404, "not_found", "the dashboard is disabled");
    }
}

#[tokio::test]
async fn a_log_entry_of_an_unreachable_replica_is_an_error() {
    let bazaar = bazaar().await;
    let entry = bazaar.get("/ui/log/1/5").await;
    assert_eq!(entry.status, 502);
    assert!(entry.text.contains("cannot read the entry from the replica<"), "no cause follows: {}", entry.text);
    bazaar.get("/ui/log/9/5").await.assert_error(404, "not_found", "replica 9 does not exist");
    bazaar.get("/ui/log/1/last").await.assert_invalid("expected /ui/log/REPLICA/INDEX");
}

async fn playground() -> (TempDir, Bazaar) {
    let (directory, options) = playground_options();
    (directory, bazaar_of(options, "").await)
}

/// A playground with a fake `bazaar` that prints its arguments.
pub(crate) fn playground_options() -> (TempDir, Options) {
    // The system's temporary directory may be mounted with noexec.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let script = directory.path().join("bazaar");
    let prints = "#!/bin/sh\necho \"$1 $2 $3\"\n[ \"$3\" != 3 ] || { echo gone >&2; exit 1; }\n";
    // A command for replica 2 waits for a file.
    let waits = "[ \"$3\" != 2 ] || { d=${0%/*}; echo > \"$d/begun\"; until [ -e \"$d/go\" ]; do sleep 0.05; done; }\n";
    let records = "echo \"$*\" > \"${0%/*}/arguments\"\n";
    fs::write(&script, format!("{prints}{waits}{records}")).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(directory.path().join("playground-token"), TOKEN).unwrap();
    fs::write(directory.path().join("cluster.toml"), "").unwrap();
    let playground = Playground::open(&script, directory.path(), &directory.path().join("cluster.toml")).unwrap();
    (directory, Options { playground: Some(playground), ..Options::default() })
}

async fn command(bazaar: &Bazaar, token: &str, origin: &str, body: Value) -> TestResponse {
    let request = bazaar.post_to("/ui/control").header("X-Playground-Token", token).header("Origin", origin);
    send(request.json(&body)).await
}

#[tokio::test]
async fn without_a_playground_commands_are_404() {
    let bazaar = bazaar().await;
    let own = format!("http://{}", bazaar.public);
    let refused = command(&bazaar, TOKEN, &own, json!({ "verb": "kill", "name": "1" })).await;
    refused.assert_error(404, "not_found", NO_PATH);
    assert!(!bazaar.get("/ui").await.text.contains("id=\"playground-result\""));
}

#[tokio::test]
async fn playground_commands_need_the_token_and_the_dashboards_origin() {
    let (_directory, bazaar) = playground().await;
    assert!(bazaar.get("/ui").await.text.contains("id=\"playground-result\""));
    let own = format!("http://{}", bazaar.public);
    let kill = || json!({ "verb": "kill", "name": "1" });
    for (token, origin, reason) in [
        ("", own.as_str(), "missing or invalid token"),
        (&TOKEN[1..], &own, "missing or invalid token"),
        (TOKEN, "http://evil.example", CROSS_SITE),
    ] {
        command(&bazaar, token, origin, kill()).await.assert_error(403, "forbidden", reason);
    }
    command(&bazaar, &TOKEN[1..], &own, json!({})).await.assert_error(403, "forbidden", "invalid token");
    assert_eq!(command(&bazaar, TOKEN, &own, json!({})).await.json()["data"]["output"], "", "it must run nothing");
    let done = command(&bazaar, TOKEN, &own, kill()).await;
    assert_eq!((done.status, &done.json()["data"]["output"]), (200, &json!("cluster kill 1")));
    let done = command(&bazaar, TOKEN, &own, json!({ "verb": "compact", "name": "--help" })).await;
    assert_eq!(done.json()["data"]["output"], "cluster compact --data", "the name must not reach the command");
}

#[tokio::test]
async fn each_verb_runs_its_own_command_on_the_cluster_of_the_playground() {
    let (directory, bazaar) = playground().await;
    let own = format!("http://{}", bazaar.public);
    let data = directory.path().display();
    for words in ["kill 1", "pause 1", "resume 1", "restart catalog", "isolate 1", "heal", "compact"] {
        let (verb, name) = words.split_once(' ').unwrap_or((words, "1"));
        assert_eq!(command(&bazaar, TOKEN, &own, json!({ "verb": verb, "name": name })).await.status, 200, "{words}");
        let arguments = fs::read_to_string(directory.path().join("arguments")).unwrap();
        assert_eq!(arguments, format!("cluster {words} --data {data} --config {data}/cluster.toml\n"));
    }
}

#[tokio::test]
async fn invalid_playground_commands_are_400_and_failed_ones_return_the_reason() {
    let (_directory, bazaar) = playground().await;
    let own = format!("http://{}", bazaar.public);
    for (body, reason) in [
        (json!({ "verb": "stop", "name": "1" }), "got stop"),
        (json!({ "verb": "kill", "name": "--data" }), "unknown process '--data'"),
        (json!({ "verb": "kill", "name": "1", "more": 1 }), "unknown field `more`"),
        (json!({ "verb": "kill", "name": "frontend" }), "unknown process 'frontend'"),
    ] {
        command(&bazaar, TOKEN, &own, body).await.assert_invalid(reason);
    }
    let failed = command(&bazaar, TOKEN, &own, json!({ "verb": "kill", "name": "3" })).await;
    failed.assert_error(500, "internal", "the command failed: gone");
}

#[tokio::test]
async fn a_command_continues_after_its_browser_has_disconnected() {
    let (directory, bazaar) = playground().await;
    let own = format!("http://{}", bazaar.public);
    let kill = |name: &str| json!({ "verb": "kill", "name": name });
    let request = bazaar.post_to("/ui/control").header("X-Playground-Token", TOKEN).header("Origin", &own);
    let asking = tokio::spawn(request.json(&kill("2")).send());
    wait_until("the command has begun", || async { directory.path().join("begun").exists().then_some(()) })
        .await
        .unwrap();
    asking.abort();
    assert!(asking.await.unwrap_err().is_cancelled());
    // The connection is closed or about to close, but the command is still running.
    for _ in 0..3 {
        let refused = command(&bazaar, TOKEN, &own, kill("1")).await;
        refused.assert_error(503, "overloaded", "another command is running");
    }
    fs::write(directory.path().join("go"), "").unwrap();
    let done = async { while command(&bazaar, TOKEN, &own, kill("1")).await.status != 200 {} };
    tokio::time::timeout(WAIT_MAX, done).await.expect("the next command can run");
}
