//! A server that gives prepared responses and records its requests, to test exactly what a command sends and prints.

use std::{
    collections::{HashMap, VecDeque},
    fs::{self, File},
    process::Output,
    sync::Arc,
};

use axum::{
    Json, Router,
    body::Bytes,
    extract::State,
    http::{HeaderMap, Method, StatusCode, Uri},
    response::{IntoResponse, Response},
    routing::any,
};
use bazaar_protocol::{ApiError, ErrorKind};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

use crate::{
    fake::Fake,
    support::{command, ended, in_time, text},
};

pub(crate) const TIME: &str = "2026-03-01T09:30:00.000Z";

#[derive(Debug)]
pub(crate) struct Request {
    /// The method, the path and the query, such as `GET /orders?limit=1`.
    pub(crate) line: String,
    /// The cluster to which the request is pinned.
    pub(crate) cluster: Option<String>,
    pub(crate) key: Option<String>,
    pub(crate) body: Value,
}

#[derive(Default)]
struct Script {
    bodies: HashMap<String, VecDeque<Value>>,
    requests: Vec<Request>,
}

/// It belongs to the cluster `c1`, and every token has the `manage` scope.
pub(crate) struct Canned {
    pub(crate) fake: Fake,
    /// Where the commands run.
    pub(crate) directory: TempDir,
    script: Arc<Mutex<Script>>,
}

impl Canned {
    pub(crate) async fn start() -> Self {
        let script = Arc::default();
        let routes = Router::new().route("/{*path}", any(respond)).with_state(Arc::clone(&script));
        let server =
            Self { fake: Fake::start().await.overriding(routes).await, directory: TempDir::new().unwrap(), script };
        server.data("GET /token", json!({"scopes": ["manage"]}));
        server
    }

    /// Sets the responses to a route, such as `GET /orders`. The last one repeats. A string is an event stream.
    pub(crate) fn bodies(&self, route: &str, bodies: impl IntoIterator<Item = Value>) {
        self.script.lock().bodies.insert(route.into(), bodies.into_iter().collect());
    }

    pub(crate) fn data(&self, route: &str, data: Value) {
        self.bodies(route, [json!({"data": data})]);
    }

    pub(crate) fn refuse(&self, route: &str, kind: ErrorKind) {
        self.bodies(route, [refusal(kind)]);
    }

    /// The requests that start with `prefix`. Forgets all requests.
    pub(crate) fn requests(&self, prefix: &str) -> Vec<Request> {
        self.script.lock().requests.drain(..).filter(|request| request.line.starts_with(prefix)).collect()
    }

    /// The only change since the last look at the requests.
    #[track_caller]
    pub(crate) fn change(&self) -> Request {
        let [change] = self.requests("POST").try_into().unwrap();
        change
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = command(&self.fake, &Vec::from_iter(line.split(' ')));
        command.current_dir(&self.directory);
        command
    }

    pub(crate) async fn run(&self, line: &str) -> Output {
        in_time(self.command(line).output()).await.unwrap()
    }

    pub(crate) async fn run_with(&self, line: &str, stdin: &str) -> Output {
        let path = self.directory.path().join("stdin");
        fs::write(&path, stdin).unwrap();
        in_time(self.command(line).stdin(File::open(path).unwrap()).output()).await.unwrap()
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub(crate) async fn printed(&self, line: &str) -> String {
        let output = self.run(line).await;
        ended(&output, 0, "");
        text(&output.stdout)
    }
}

/// A key that starts with `again` has been used before.
async fn respond(
    State(script): State<Arc<Mutex<Script>>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap().to_owned());
    let body = serde_json::from_slice(&body).unwrap_or_default();
    let mut script = script.lock();
    let key = header("idempotency-key");
    let replayed = key.as_ref().is_some_and(|key| key.starts_with("again")).to_string();
    script.requests.push(Request { line: format!("{method} {uri}"), cluster: header("x-cluster-id"), key, body });
    let bodies = script.bodies.get_mut(&format!("{method} {}", uri.path()));
    let body = bodies.and_then(|bodies| if bodies.len() > 1 { bodies.pop_front() } else { bodies.front().cloned() });
    let body = body.unwrap_or_else(|| refusal(ErrorKind::NotFound));
    if let Value::String(events) = body {
        return ([("content-type", "text/event-stream")], events).into_response();
    }
    let status = StatusCode::from_u16(body["error"]["code"].as_u64().unwrap_or(200) as u16).unwrap();
    (status, [("x-cluster-id", "c1"), ("idempotency-replayed", replayed.as_str())], Json(body)).into_response()
}

/// The body of an error that has changed nothing. Its message is its kind.
pub(crate) fn refusal(kind: ErrorKind) -> Value {
    json!({"error": with(json!(ApiError::new(kind, kind.as_str())), json!({"outcome": "not_applied"}))})
}

/// `base` with the fields of `more`.
pub(crate) fn with(mut base: Value, more: Value) -> Value {
    base.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    base
}

/// A buy of 3 lamps.
pub(crate) fn order(number: u64, more: Value) -> Value {
    let order = json!({
        "number": number, "time": TIME, "name": "lamp", "type": "buy", "quantity": 3, "price": 2.5, "stock_version": 4,
        "key": "k",
    });
    with(order, more)
}

/// A stock with 10 units that has never been traded.
pub(crate) fn stock(name: &str, more: Value) -> Value {
    let stock = json!({
        "name": name, "price": 1, "quantity": 10, "on_hand": 10, "held": 0, "open": true, "sellers": "anyone",
        "trade_volume": 0, "version": 5,
    });
    with(stock, more)
}

/// The health of a replica in a cluster of three that replica 1 leads.
pub(crate) fn health(id: u64, more: Value) -> Value {
    let voters = [1, 2, 3].map(|id| json!({"id": id, "service": "unused.invalid:1"}));
    let health = json!({
        "id": id, "role": if id == 1 { "leader" } else { "follower" }, "leader": 1, "term": 5, "ready": true,
        "quorum_ack_age_ms": 3, "last_log_index": 500, "committed": 500, "applied": 500, "orders": 0,
        "cluster_id": "c1", "voters": voters, "cluster_version": 1, "binary_version": 1, "corrupt_copies": 0,
        "uptime_ms": 9_000,
    });
    with(health, more)
}
