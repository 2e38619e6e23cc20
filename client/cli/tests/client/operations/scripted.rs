//! A healthy cluster of three, whose responses a test can replace one by one.

use std::{
    collections::{HashMap, VecDeque},
    fs,
    net::SocketAddr,
    path::PathBuf,
    process::Output,
    sync::Arc,
};

use axum::{
    Json, Router,
    body::Bytes,
    extract::State,
    http::{Method, StatusCode, Uri},
    response::{IntoResponse, Response},
};
use bazaar_protocol::{ApiError, ErrorKind, text::shell_word};
use bazaar_runtime::security::tls::http_client;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{net::TcpListener, process::Command};

use crate::{
    fake::Fake,
    support::{command, ended, in_time},
};

pub(super) const CLUSTER: &str = "bazaar-00000000000000aa";
pub(super) const OTHER_CLUSTER: &str = "bazaar-00000000000000bb";

/// A response with this `data`, or an error whose message is its kind.
pub(super) type Reply = Result<Value, ErrorKind>;

#[derive(Default)]
struct Script {
    /// By route, such as `GET /health`. The last reply repeats.
    replies: HashMap<String, VecDeque<Reply>>,
    is_down: bool,
    /// The path and the body of each POST.
    changes: Vec<(String, Value)>,
    /// The method, the path and the query of each request.
    requests: Vec<String>,
    /// By route: what happens after a reply has been chosen, and before it is sent.
    reactions: HashMap<String, Reaction>,
    /// By route: the body of a response that is not JSON.
    files: HashMap<String, Vec<u8>>,
}

/// Gets the body of the request.
type Reaction = Arc<dyn Fn(&[u8]) + Send + Sync>;

/// One process. It forwards the reads for which it has no reply to the [`Fake`].
#[derive(Clone)]
pub(super) struct Process {
    script: Arc<Mutex<Script>>,
    fake: SocketAddr,
    addresses: Vec<SocketAddr>,
}

impl Process {
    async fn start(fake: &Fake) -> Self {
        let mut process = Self { script: Arc::default(), fake: fake.address, addresses: Vec::new() };
        for _ in 0..3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            process.addresses.push(listener.local_addr().unwrap());
            let routes = Router::new().fallback(respond).with_state(process.clone());
            tokio::spawn(async move { axum::serve(listener, routes).await.unwrap() });
        }
        process
    }

    pub(super) fn address(&self) -> String {
        self.addresses[0].to_string()
    }

    pub(super) fn reply(&self, route: &str, replies: impl IntoIterator<Item = Reply>) {
        self.script.lock().replies.insert(route.into(), replies.into_iter().collect());
    }

    /// Changes some fields of the data with which `route` replies.
    pub(super) fn amend(&self, route: &str, fields: Value) {
        for data in self.script.lock().replies.get_mut(route).unwrap().iter_mut().flatten() {
            *data = with(data.take(), fields.clone());
        }
    }

    /// Lets the last reply to `route` be given `times` times, and then one with some changed fields.
    pub(super) fn amend_after(&self, route: &str, times: usize, fields: Value) {
        let mut script = self.script.lock();
        let replies = script.replies.get_mut(route).unwrap();
        let last = replies.pop_back().unwrap();
        replies.extend(vec![last.clone(); times]);
        replies.push_back(last.map(|data| with(data, fields)));
    }

    /// Whether only the last reply of each route is left.
    pub(super) fn is_settled(&self) -> bool {
        self.script.lock().replies.values().all(|replies| replies.len() == 1)
    }

    pub(super) fn reply_with_file(&self, route: &str, bytes: Vec<u8>) {
        self.script.lock().files.insert(route.into(), bytes);
    }

    /// Calls `reaction` with the body of each request for `route`.
    pub(super) fn on(&self, route: &str, reaction: impl Fn(&[u8]) + Send + Sync + 'static) {
        self.script.lock().reactions.insert(route.into(), Arc::new(reaction));
    }

    /// The requests that begin like this, such as `GET /admin/log?after=3&limit=2`.
    pub(super) fn requests(&self, start: &str) -> Vec<String> {
        self.script.lock().requests.iter().filter(|request| request.starts_with(start)).cloned().collect()
    }

    /// While a process is down, a proxy in front of it responds with 502.
    pub(super) fn set_down(&self, is_down: bool) {
        self.script.lock().is_down = is_down;
    }

    /// The bodies of the POST requests to `path`. Null stands for one that is not JSON.
    pub(super) fn posted(&self, path: &str) -> Vec<Value> {
        self.script.lock().changes.iter().filter(|(to, _)| to == path).map(|(_, body)| body.clone()).collect()
    }
}

async fn respond(State(process): State<Process>, method: Method, uri: Uri, body: Bytes) -> Response {
    let route = format!("{method} {}", uri.path());
    let (reply, reaction) = {
        let mut script = process.script.lock();
        script.requests.push(format!("{method} {uri}"));
        if method == Method::POST {
            script.changes.push((uri.path().into(), serde_json::from_slice(&body).unwrap_or_default()));
        }
        if script.is_down {
            return StatusCode::BAD_GATEWAY.into_response();
        }
        if let Some(bytes) = script.files.get(&route) {
            return bytes.clone().into_response();
        }
        let replies = script.replies.get_mut(&route);
        let reply =
            replies.and_then(|replies| if replies.len() > 1 { replies.pop_front() } else { replies.front().cloned() });
        (reply, script.reactions.get(&route).cloned())
    };
    if let Some(reaction) = reaction {
        reaction(&body);
    }
    match reply {
        Some(Ok(data)) => Json(json!({"data": data})).into_response(),
        Some(Err(kind)) => {
            let error = Json(json!({"error": ApiError::new(kind, kind.as_str())}));
            (StatusCode::from_u16(kind.status()).unwrap(), error).into_response()
        }
        None if method == Method::GET => {
            let client = http_client().build().unwrap();
            let response = client.get(format!("http://{}{uri}", process.fake)).send().await.unwrap();
            (response.status(), response.headers().clone(), response.bytes().await.unwrap()).into_response()
        }
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

/// Replica 1 leads. All processes support cluster version 2, but the cluster has version 1.
pub(super) struct Scripted {
    pub(super) fake: Fake,
    pub(super) frontend: Process,
    pub(super) catalog: Process,
    pub(super) replicas: [Process; 3],
    directory: TempDir,
}

impl Scripted {
    pub(super) async fn start() -> Self {
        let fake = Fake::start().await;
        let start = || Process::start(&fake);
        let (frontend, catalog) = (start().await, start().await);
        let replicas = [start().await, start().await, start().await];
        let cluster = Self { fake, frontend, catalog, replicas, directory: TempDir::new().unwrap() };

        let [public, internal, admin] = cluster.frontend.addresses[..] else { unreachable!() };
        let mut config = format!("[frontend]\npublic = '{public}'\ninternal = '{internal}'\nadmin = '{admin}'\n");
        config += &format!("[catalog]\nservice = '{}'\n", cluster.catalog.address());
        let voters = [1, 2, 3].map(|id| json!({"id": id, "service": cluster.replica(id).address()}));
        for (id, replica) in (1..).zip(&cluster.replicas) {
            let [service, peers, admin] = replica.addresses[..] else { unreachable!() };
            config += &format!("[[replica]]\nid = {id}\nservice = '{service}'\npeers = '{peers}'\nadmin = '{admin}'\n");
            let health = json!({
                "id": id, "role": if id == 1 { "leader" } else { "follower" }, "leader": 1, "term": 5, "ready": true,
                "quorum_ack_age_ms": 3, "last_log_index": 0, "committed": 0, "applied": 0, "orders": 0,
                "cluster_id": CLUSTER, "voters": voters, "cluster_version": 1, "binary_version": 2,
                "catalog": {"round_trip_micros": 100}, "corrupt_copies": 0, "uptime_ms": 900_000,
            });
            replica.reply("GET /health", [Ok(health)]);
            replica.reply("GET /admin/members", [Ok(members([1, 2, 3].map(|id| cluster.voter(id))))]);
            replica.reply("GET /admin/restore", [Ok(json!({"id": id, "cluster_id": CLUSTER}))]);
            let bootstrap = json!({"id": id, "incarnation": 7, "cluster_id": CLUSTER, "hears_catalog": true});
            replica.reply("GET /admin/bootstrap", [Ok(bootstrap)]);
        }
        let address = cluster.replica(1).address();
        let leader = json!({"leader": 1, "address": address, "term": 5, "ready": true, "cluster_id": CLUSTER});
        cluster.frontend.reply("GET /leader", [Ok(leader)]);
        fs::write(cluster.path("cluster.toml"), config).unwrap();
        cluster
    }

    pub(super) fn replica(&self, id: usize) -> &Process {
        &self.replicas[id - 1]
    }

    /// Replica `id` as the leader lists it.
    pub(super) fn voter(&self, id: usize) -> Value {
        let [service, peers, admin] = self.replica(id).addresses[..] else { unreachable!() };
        json!({"id": id, "incarnation": 7, "voter": true, "lag": 0, "service": service, "peers": peers, "admin": admin})
    }

    /// Makes replica `id` run with an empty data directory.
    pub(super) fn wipe(&self, id: usize) {
        let health = json!({"role": "joining", "ready": false, "leader": null, "cluster_id": null, "voters": []});
        self.replica(id).amend("GET /health", health);
        self.replica(id).amend("GET /admin/restore", json!({"cluster_id": null}));
        self.replica(id).amend("GET /admin/bootstrap", json!({"cluster_id": null, "incarnation": 8}));
    }

    /// A file in the directory in which the commands run.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The same file as a hint names it.
    pub(super) fn word(&self, name: &str) -> String {
        shell_word(self.directory.path().canonicalize().unwrap().join(name).to_str().unwrap())
    }

    pub(super) fn edit_config(&self, from: &str, to: &str) {
        let path = self.path("cluster.toml");
        fs::write(&path, fs::read_to_string(&path).unwrap().replace(from, to)).unwrap();
    }

    /// Removes from some output what differs between runs: the path of the binary, the flags that select the cluster,
    /// the padding of tables, and the notes of a slow machine. An address becomes a name, such as `<replica-1>`.
    pub(super) fn plain(&self, output: &[u8]) -> String {
        let word = |path: PathBuf| shell_word(path.to_str().unwrap());
        let binary = PathBuf::from(env!("CARGO_BIN_EXE_bazaar"));
        let mut text = String::from_utf8_lossy(output)
            .replace(&word(binary.canonicalize().unwrap()), "bazaar")
            .replace(&word(binary), "bazaar")
            .replace(&format!(" --url http://{}", self.frontend.address()), "")
            .replace(&format!(" --config {}", word(self.path("cluster.toml").canonicalize().unwrap())), "")
            .replace(&self.frontend.address(), "<frontend>")
            .replace(&self.catalog.address(), "<catalog>");
        for (id, replica) in (1..).zip(&self.replicas) {
            text = text.replace(&replica.address(), &format!("<replica-{id}>"));
        }
        let lines = text.lines().filter(|line| !line.starts_with("waiting for "));
        unpadded(&Vec::from_iter(lines).join("\n"))
    }

    /// Like [`ended`], but `hint` is a part of the [plain](Self::plain) text.
    #[track_caller]
    pub(super) fn ended(&self, output: &Output, code: i32, hint: &str) {
        ended(&Output { stderr: (self.plain(&output.stderr) + "\n").into(), ..output.clone() }, code, hint);
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = command(&self.fake, &["--config", "cluster.toml"]);
        command.args(line.split(' ')).current_dir(&self.directory);
        command.env("BAZAAR_URL", format!("http://{}", self.frontend.address()));
        command
    }

    pub(super) async fn run(&self, line: &str) -> Output {
        in_time(self.command(line).output()).await.unwrap()
    }

    #[track_caller]
    pub(super) fn assert_unchanged(&self) {
        for replica in &self.replicas {
            assert_eq!(replica.script.lock().changes, []);
        }
    }
}

/// An object with some changed fields.
pub(super) fn with(mut object: Value, fields: Value) -> Value {
    let Value::Object(fields) = fields else { panic!("{fields} is not an object") };
    object.as_object_mut().unwrap().extend(fields);
    object
}

/// The lines of `text`, with one space between their words.
pub(super) fn unpadded(text: &str) -> String {
    Vec::from_iter(text.trim().lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" "))).join("\n")
}

/// The response to `GET /admin/members`.
pub(super) fn members(all: impl IntoIterator<Item = Value>) -> Value {
    json!({"leader": 1, "members": Vec::from_iter(all)})
}

/// Asserts that a command exited with this code, and printed `part` to stdout.
#[track_caller]
pub(super) fn printed(output: &Output, code: i32, part: &str) {
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.code() == Some(code), "{}: {stdout}{stderr}", output.status);
    assert!(stdout.contains(part), "'{part}' is missing: {stdout}{stderr}");
}
