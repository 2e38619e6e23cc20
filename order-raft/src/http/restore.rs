//! The routes through which `bazaar restore` uploads a backup and switches a replica to it (ADR 0033). A replica serves
//! them in every condition: while it runs Raft, waits to join a cluster, or is corrupt.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::ensure;
use axum::{
    Router,
    body::Body,
    extract::State,
    routing::{get, post},
};
use bazaar_protocol::{
    ClusterId, ErrorKind,
    api::{
        Data,
        restore::{RESTORE_PATH, RestoreView, SwitchRequest, UPLOAD_PATH, UploadQuery},
    },
    config::ReplicaConfig,
};
use bazaar_runtime::{
    ApiFailure, Auth, CommonArgs, Json, JsonResponse, Query, Shown, Tls,
    backup::Reader,
    http::blocking,
    offload,
    security::{audit::Requester, auth::tokens::Permission, tls::Identity},
    telemetry::warnings::{self, Topic},
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use crate::{
    backup::{switch, upload},
    membership::joining::BOOTSTRAP_BODY_BYTES_MAX,
};

/// How often a replica with an unused upload checks whether the operator has deleted it.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// What the routes keep for as long as the process runs.
#[derive(Debug)]
pub struct Restorer {
    replica: ReplicaConfig,
    data: PathBuf,
    /// The arguments with which the process would restart. `None` if it was not started from a command line.
    arguments: Option<CommonArgs>,
    /// Allows one upload or switch at a time. A switch never gives its permit back.
    idle: Arc<Semaphore>,
    /// Cancelled to stop the replica once a switch is recorded.
    stop: CancellationToken,
}

impl Restorer {
    /// `replica` is this replica's part of the configuration, and `data` its data directory.
    pub fn new(
        replica: ReplicaConfig,
        data: PathBuf,
        arguments: Option<CommonArgs>,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let restorer = Arc::new(Self { replica, data, arguments, idle: Arc::new(Semaphore::new(1)), stop });
        tokio::spawn(warn_while_unused(upload::directory(&restorer.data)));
        restorer
    }

    /// Builds the routes, with the permissions of those for `bazaar init`. `cluster` returns the cluster whose data the
    /// replica has now.
    pub(crate) fn routes(
        self: &Arc<Self>,
        cluster: impl Fn() -> Option<ClusterId> + Send + Sync + 'static,
        tls: &Tls,
        auth: &Auth,
    ) -> Router {
        let changes = Router::new().route(UPLOAD_PATH, post(receive_upload)).route(RESTORE_PATH, post(begin_switch));
        let routes = auth.guard(|_| Some(Permission::Admin), changes).route(RESTORE_PATH, get(show));
        let shared = Shared { restorer: Arc::clone(self), cluster: Arc::new(cluster) };
        tls.only(|who| who == Identity::Operator, routes).with_state(shared)
    }

    /// Refuses a restore from which this replica would not come back. Blocks.
    fn check_restart(&self) -> anyhow::Result<()> {
        if let Some(arguments) = &self.arguments {
            let config = arguments.load_config().map_err(|error| error.context("it could not restart"))?;
            let files = Tls::load(config.tls.as_ref(), Identity::Replica(self.replica.id))
                .and_then(|_| Auth::load(config.auth.as_ref()));
            files.map_err(|error| error.context("it could not restart"))?;
            let is_same = *config.replica(self.replica.id)? == self.replica;
            ensure!(is_same, "its addresses in the configuration have changed; restart it first");
        }
        switch::check_movable(&self.data)
    }

    fn claim(&self) -> Result<OwnedSemaphorePermit, ApiFailure> {
        let busy = |_| ApiFailure::new(ErrorKind::Overloaded, "it is busy with another restore; try again later");
        Arc::clone(&self.idle).try_acquire_owned().map_err(busy)
    }
}

#[derive(Clone)]
struct Shared {
    restorer: Arc<Restorer>,
    cluster: Arc<dyn Fn() -> Option<ClusterId> + Send + Sync>,
}

impl Shared {
    /// Blocks.
    fn view(&self) -> RestoreView {
        let Restorer { replica, data, .. } = &*self.restorer;
        RestoreView {
            id: replica.id,
            cluster_id: (self.cluster)(),
            upload: upload::stored(data),
            switched: switch::last(data),
        }
    }
}

async fn show(State(shared): State<Shared>) -> JsonResponse<Data<RestoreView>> {
    JsonResponse(Data { data: offload(move || shared.view()).await })
}

/// Receives and verifies a backup. Responds when it is durable.
async fn receive_upload(
    State(shared): State<Shared>,
    requester: Requester,
    Query(query): Query<UploadQuery>,
    body: Body,
) -> Result<JsonResponse<Data<RestoreView>>, ApiFailure> {
    requester.log("receive a backup for a restore");
    switch::check_consent((shared.cluster)().as_ref(), query.discard_orders.as_ref())?;
    let permit = shared.restorer.claim()?;
    let data = shared.restorer.data.clone();
    let restorer = Arc::clone(&shared.restorer);
    let runtime = tokio::runtime::Handle::current();
    // The permit moves to the other thread, which continues even if the client disconnects.
    let received = blocking::consume(body.into_data_stream(), move |input| {
        restorer.check_restart()?;
        let backup = Reader::open(input)?;
        // A racing command may already have made a plan with the stored upload, so keep that one.
        if upload::stored(&data).is_some_and(|stored| stored.backup == backup.id()) {
            drop(permit);
            return Ok(backup.unpack(|_| Ok(std::io::sink())).map(drop)?);
        }
        upload::receive(&data, backup)?;
        runtime.spawn(warn_while_unused(upload::directory(&data)));
        Ok(())
    });
    // RocksDB's errors can quote a forged file.
    received.await.map_err(|error| ApiFailure::invalid(without_controls(&format!("{error:#}"))))?;
    Ok(show(State(shared)).await)
}

/// Records a switch, and then stops the replica so that it restarts.
async fn begin_switch(
    State(shared): State<Shared>,
    requester: Requester,
    Json(request): Json<SwitchRequest, BOOTSTRAP_BODY_BYTES_MAX>,
) -> Result<JsonResponse<Data<RestoreView>>, ApiFailure> {
    match &request.plan {
        Some(plan) => requester.log(format_args!("set the data aside and restore cluster {:?}", plan.cluster_id)),
        None => requester.log("set the data aside"),
    }
    let permit = shared.restorer.claim()?;
    // All steps run on the other thread, so that a client that disconnects cannot separate the record from the stop.
    offload(move || {
        let Restorer { replica, data, stop, .. } = &*shared.restorer;
        let view = shared.view();
        if switch::check(&view, &replica.peers.to_string(), &request)? {
            let begun = shared
                .restorer
                .check_restart()
                .and_then(|()| switch::begin(data, view.cluster_id.clone(), request.plan));
            begun.map_err(|error| ApiFailure::new(ErrorKind::Internal, format!("{error:#}")))?;
            permit.forget();
            stop.cancel();
        }
        Ok(JsonResponse(Data { data: view }))
    })
    .await
}

/// Keeps a warning in the status for as long as the directory of an `upload` exists.
async fn warn_while_unused(upload: PathBuf) {
    let text = format!(
        "a restore is not finished; if it was interrupted, run the same command again; if this replica no longer needs the \
         backup, delete {}",
        upload.shown()
    );
    while tokio::fs::try_exists(&upload).await.unwrap_or(true) {
        warnings::set(Topic::Backup, "upload", Some(text.clone()));
        sleep(LOOK_EVERY).await;
    }
    warnings::set(Topic::Backup, "upload", None);
}

/// Replaces the characters that a terminal would interpret.
fn without_controls(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bazaar_protocol::{ApiError, config::ClusterConfig};
    use bazaar_runtime::{Caller, HttpLimits, serve};
    use bazaar_shop::Command;
    use bazaar_test_support::certificates;
    use bytes::Bytes;
    use clap::Parser;
    use serde_json::{Value, json};
    use tempfile::TempDir;
    use tokio::net::TcpListener;

    use super::*;
    use crate::{
        http::backup::{Source, respond},
        node::tests::{WAIT_MAX, wait_until},
        state_machine::{
            ReplicatedState,
            tests::{apply, listing, open_for_tasks},
        },
    };

    const CONFIG: &str = "[[replica]]\nid = 1\nservice = '127.0.0.1:1'\npeers = '127.0.0.1:2'\nadmin = '127.0.0.1:3'\n";
    const CONSENT: &str = "/admin/restore/backup?discard_orders=old";

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        common: CommonArgs,
    }

    /// The restore routes of a replica of the cluster `old`. Its configuration file is in its data directory.
    struct Routes {
        url: String,
        data: TempDir,
        stop: CancellationToken,
    }

    impl Routes {
        async fn start() -> Self {
            let data = TempDir::new().unwrap();
            let config = data.path().join("cluster.toml");
            fs::write(&config, CONFIG).unwrap();
            let arguments = Arguments::parse_from(["replica", "--config", config.to_str().unwrap()]).common;
            let replica = ClusterConfig::parse(CONFIG).unwrap().replicas.remove(0);
            let stop = CancellationToken::new();
            let restorer = Restorer::new(replica, data.path().to_owned(), Some(arguments), stop.clone());
            let routes = restorer.routes(|| "old".parse().ok(), &Tls::default(), &Auth::load(None).unwrap());
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            tokio::spawn(serve(listener, routes, HttpLimits::default(), CancellationToken::new()));
            Self { url, data, stop }
        }

        async fn post(&self, path: &str, body: impl Into<Bytes>) -> Result<RestoreView, ApiError> {
            let response = Caller::new().post(format!("{}{path}", self.url)).body(body.into()).send().await.unwrap();
            let mut body: Value = response.json().await.unwrap();
            serde_json::from_value(body["data"].take())
                .map_err(|_| serde_json::from_value(body["error"].take()).unwrap())
        }

        async fn switch(&self) -> Result<RestoreView, ApiError> {
            self.post(RESTORE_PATH, json!({"plan": null, "discard_orders": "old"}).to_string()).await
        }
    }

    /// Applies a listing at the log `index`, and takes a backup.
    async fn backup(state: &Arc<ReplicatedState>, index: u64) -> Bytes {
        apply(state, index, &Command::new(vec![listing(&format!("S{index}"), 1)]));
        let source = Source { state: Arc::clone(state), cluster_id: "c".parse().unwrap(), replica: 1 };
        axum::body::to_bytes(respond(source).await.unwrap().into_body(), usize::MAX).await.unwrap()
    }

    #[tokio::test]
    async fn an_upload_needs_consent_and_replaces_only_that_of_another_backup() {
        let (_, state) = open_for_tasks();
        let routes = Routes::start().await;
        let refused = routes.post(UPLOAD_PATH, "").await.unwrap_err();
        assert!(
            refused.kind == ErrorKind::WrongCluster && refused.message.contains("--discard-orders old"),
            "{refused}"
        );

        let first = backup(&state, 1).await;
        let stored = routes.post(CONSENT, first.clone()).await.unwrap().upload.unwrap();
        assert_eq!(routes.post(CONSENT, first).await.unwrap().upload.as_ref(), Some(&stored), "a plan may name it");
        let replaced = routes.post(CONSENT, backup(&state, 2).await).await.unwrap().upload.unwrap();
        assert!(replaced.backup != stored.backup && replaced.incarnation != stored.incarnation);
        assert!(!routes.stop.is_cancelled());

        let directory = upload::directory(routes.data.path());
        let reminds = || warnings::of(Topic::Backup).iter().any(|text| text.ends_with(&directory.shown()));
        wait_until("the status names the unused upload", reminds).await;
        fs::remove_dir_all(&directory).unwrap();
        wait_until("the warning ends with the upload", || !reminds()).await;
    }

    #[tokio::test]
    async fn a_replica_that_could_not_restart_takes_no_upload_and_does_not_stop() {
        let routes = Routes::start().await;
        let config = routes.data.path().join("cluster.toml");
        let missing_files = format!("{CONFIG}[tls]\nca = 'ca.pem'\ncertificate = 'own.pem'\nkey = 'own.key'\n");
        certificates::write(routes.data.path(), ["replica-1"]).unwrap();
        let missing_tokens = missing_files.replace("own", "replica-1") + "[auth]\ntokens = 'tokens.toml'\n";
        for (text, reasons) in [
            ("no configuration".into(), ["it could not restart", "cluster.toml"]),
            (missing_files, ["it could not restart", ".pem"]),
            (missing_tokens, ["it could not restart", "cannot load the tokens"]),
            (CONFIG.replace(":2", ":4"), ["its addresses in the configuration have changed", "restart it first"]),
        ] {
            fs::write(&config, text).unwrap();
            for error in [routes.post(CONSENT, "").await.unwrap_err(), routes.switch().await.unwrap_err()] {
                assert!(reasons.iter().all(|reason| error.message.contains(reason)), "{error}");
            }
            assert!(!routes.stop.is_cancelled());
        }
        fs::write(&config, CONFIG).unwrap();
        let plan = json!({"cluster_id": "old", "backup": "", "last_basket": 0, "members": [], "old_voters": []});
        routes.post(RESTORE_PATH, json!({"plan": plan, "discard_orders": null}).to_string()).await.unwrap();
        assert!(!routes.stop.is_cancelled(), "it already belongs to that cluster");
        routes.switch().await.unwrap();
        assert!(routes.stop.is_cancelled());
    }

    #[tokio::test]
    async fn the_start_after_a_switch_follows_its_plan_and_sets_the_old_cluster_aside() {
        let (_, state) = open_for_tasks();
        let routes = Routes::start().await;
        let upload = routes.post(CONSENT, backup(&state, 1).await).await.unwrap().upload.unwrap();
        let member = json!({
            "id": 1, "incarnation": upload.incarnation,
            "service": "127.0.0.1:1", "peers": "127.0.0.1:2", "admin": "127.0.0.1:3",
        });
        let plan = json!({
            "cluster_id": "restored-d", "backup": upload.backup, "last_basket": 5,
            "members": [member], "old_voters": [[1]],
        });
        let before = routes.post(RESTORE_PATH, json!({"plan": plan, "discard_orders": "old"}).to_string()).await;
        assert_eq!(
            before,
            Ok(RestoreView { id: 1, cluster_id: "old".parse().ok(), upload: Some(upload), switched: None })
        );

        let data = routes.data.path().to_owned();
        offload(move || switch::finish(&data, 1)).await.unwrap();
        let url = format!("{}{RESTORE_PATH}", routes.url);
        let Data { data: RestoreView { upload, switched, .. } } = Caller::new().get_json(&url, WAIT_MAX).await.unwrap();
        let switched = switched.unwrap();
        assert_eq!((upload, json!(switched.plan), &*switched.set_aside.unwrap().cluster_id), (None, plan, "old"));
    }

    #[test]
    fn an_error_cannot_control_the_operators_terminal() {
        assert_eq!(without_controls("a\u{1b}[2J\nb"), "a\u{fffd}[2J\u{fffd}b");
    }
}
