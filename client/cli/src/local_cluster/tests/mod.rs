//! A local cluster without servers. Shells stand in for its processes, and the test responds at their addresses.

mod directory;
mod faults;

use std::{
    collections::{BTreeMap, VecDeque},
    fs,
    os::unix::fs::MetadataExt,
    path::PathBuf,
    process::Stdio,
    sync::Arc,
    time::SystemTime,
};

use axum::{Json, Router, http::StatusCode, routing::get};
use bazaar_protocol::{ApiError, ErrorKind, ReplicaId, api::Health};
use bazaar_runtime::process::start::LABEL_VARIABLE;
use parking_lot::Mutex;
use serde_json::json;
use tempfile::TempDir;
use tokio::{
    io::AsyncReadExt,
    net::TcpListener,
    process::{Child, Command},
    signal::unix::{SignalKind, signal},
};

use super::{ClusterDirectory, LocalCluster, Name, Running, process::Label};
use crate::{context::Context, testing::member};

/// Appends the signals that it gets to the file `$1`. It ends with its standard input at the latest.
const STAND_IN: &str = r#"
trap 'echo "$0 isolated" >>"$1"' USR1
trap 'echo "$0 healed" >>"$1"' USR2
trap 'echo "$0 stopped" >>"$1"; exit' TERM
exec 3<&0
cat <&3 >/dev/null &
echo
while wait $!; [ $? -gt 128 ]; do :; done"#;

/// The response of a replica to `GET /health`.
pub(super) type Reply = Result<Health, ErrorKind>;
/// The reply of a replica that counts as down.
pub(super) const DOWN: Reply = Err(ErrorKind::Internal);

pub(super) struct Stage {
    pub(super) cluster: LocalCluster,
    /// The last reply of each replica repeats.
    replies: Arc<Mutex<BTreeMap<ReplicaId, VecDeque<Reply>>>>,
    children: Vec<Child>,
    root: TempDir,
}

impl Stage {
    /// Three healthy replicas respond, but no process runs yet.
    pub(super) async fn new() -> Self {
        let replies = Arc::new(Mutex::new(BTreeMap::from([1, 2, 3].map(|id| (id, VecDeque::from([Ok(member(id))]))))));
        let serve = async |id| {
            let replies = Arc::clone(&replies);
            let health = async move || {
                let mut replies = replies.lock();
                let queue = replies.get_mut(&id).unwrap();
                match if queue.len() > 1 { queue.pop_front().unwrap() } else { queue[0].clone() } {
                    Ok(health) => (StatusCode::OK, Json(json!({"data": health}))),
                    Err(kind) => {
                        let error = ApiError::new(kind, kind.as_str());
                        (StatusCode::from_u16(error.code).unwrap(), Json(json!({"error": error})))
                    }
                }
            };
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            tokio::spawn(axum::serve(listener, Router::new().route("/health", get(health))).into_future());
            address
        };
        let public = serve(1).await;
        let internal = serve(1).await;
        let admin = serve(1).await;
        let mut text = format!("[frontend]\npublic = '{public}'\ninternal = '{internal}'\nadmin = '{admin}'\n");
        text += &format!("[catalog]\nservice = '{}'\n", serve(1).await);
        for id in 1..=3 {
            let service = serve(id).await;
            let peers = serve(id).await;
            let admin = serve(id).await;
            text += &format!("[[replica]]\nid = {id}\nservice = '{service}'\npeers = '{peers}'\nadmin = '{admin}'\n");
        }
        let root = TempDir::new().unwrap();
        let config = root.path().join("cluster.toml");
        fs::write(&config, text).unwrap();
        let directory = ClusterDirectory::at(&root.path().join("data"));
        directory.make_and_lock().await.unwrap().unlock().unwrap();
        let cluster = LocalCluster { context: Context::of_file(config).unwrap(), directory }.connected().unwrap();
        Self { cluster, replies, children: Vec::new(), root }
    }

    /// Like [`Self::new`], but with these processes.
    pub(super) async fn with(names: &[Name]) -> Self {
        let mut stage = Self::new().await;
        for &name in names {
            stage.start(stage.label(name)).await;
        }
        stage
    }

    /// A file beside the data directory.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub(super) fn label(&self, name: Name) -> Label {
        let config = self.cluster.context.config_path();
        Label {
            name,
            data: self.cluster.data().to_owned(),
            data_inode: fs::metadata(self.cluster.data()).unwrap().ino(),
            config_text: fs::read_to_string(&config).unwrap(),
            config,
            binary_modified: SystemTime::UNIX_EPOCH,
            listeners: Vec::new(),
        }
    }

    /// Starts a stand-in, and records its pid in the data directory.
    pub(super) async fn start(&mut self, label: Label) -> Running {
        self.start_script(label, STAND_IN).await
    }

    async fn start_script(&mut self, label: Label, script: &str) -> Running {
        // A shell cannot trap a signal that it inherits as ignored. With a handler here, it inherits the default.
        for kind in [SignalKind::user_defined1(), SignalKind::user_defined2()] {
            drop(signal(kind).unwrap());
        }
        let mut shell = Command::new("sh");
        shell.args(["-c", script, &label.name.to_string()]).arg(self.path("signals"));
        shell.env(LABEL_VARIABLE, serde_json::to_string(&label).unwrap()).process_group(0).kill_on_drop(true);
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        // It prints a line when it handles the signals.
        child.stdout.as_mut().unwrap().read_u8().await.unwrap();
        let pid = child.id().unwrap();
        self.children.push(child);
        self.cluster.directory.note_started(label.name, pid, &label.config).unwrap();
        Running { pid, label }
    }

    pub(super) fn process(&self, name: Name) -> Running {
        self.cluster.directory.running(name).unwrap().unwrap()
    }

    pub(super) fn reply(&self, id: ReplicaId, replies: impl IntoIterator<Item = Reply>) {
        self.replies.lock().insert(id, replies.into_iter().collect());
    }

    /// Sets the replies of replicas 1 to 3.
    pub(super) fn reply_all(&self, replies: [Reply; 3]) {
        (1..).zip(replies).for_each(|(id, reply)| self.reply(id, [reply]));
    }

    /// The signals that the stand-ins have handled, such as `replica-1 stopped`.
    pub(super) fn signals(&self) -> Vec<String> {
        fs::read_to_string(self.path("signals")).unwrap_or_default().lines().map(str::to_owned).collect()
    }
}
