//! Runs a replica with a new data directory until it joins a cluster or takes part in a bootstrap. Until then it does
//! not respond to Raft messages, because a replica with the same number may have voted before.

use std::{net, os::fd::AsFd, path::PathBuf, sync::Arc};

use anyhow::{Context, Result};
use axum::{
    Router,
    extract::{Request, State},
    routing::{get, post},
};
use bazaar_protocol::{
    ApiError, ErrorKind, ReplicaId,
    api::{BootstrapStep, BootstrapView, Data, Health, Role},
    internal::{CatalogHello, ClientHello, JoinReply, JoinRequest, Protocol},
};
use bazaar_runtime::{
    ApiFailure, Auth, HttpLimits, Json, JsonResponse, Tls,
    http::probes::liveness_and_metrics,
    security::{audit::Requester, auth::tokens::Permission, tls::Identity as ProcessIdentity},
    serve,
};
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::{
    http::restore::Restorer,
    membership::{
        bootstrap::{self, Action},
        claims::ClusterClaims,
        identity::Identity,
        joining::{BOOTSTRAP_BODY_BYTES_MAX, join_reply},
    },
    network::messages::PeerHello,
    startup::Listeners,
};

const NOT_JOINED: &str = "this replica has a new data directory and has not joined a cluster; run 'bazaar init' for a new cluster, or \
     'bazaar members add' or 'bazaar members replace' for an existing one";

/// What the handlers share while the replica waits to join a cluster.
struct Waiting {
    identity: Mutex<Identity>,
    data: PathBuf,
    claims: ClusterClaims,
    /// Cancelled when the replica joins a cluster, or at shutdown. Either one ends the wait.
    joined: CancellationToken,
}

type Shared = State<Arc<Waiting>>;

/// Waits until this replica joins a cluster, and returns its new identity; `None` if `shutdown` comes first.
pub async fn wait(
    listeners: &Listeners,
    tls: &Tls,
    auth: &Auth,
    restorer: &Arc<Restorer>,
    identity: Identity,
    data: PathBuf,
    shutdown: &CancellationToken,
) -> Result<Option<Identity>> {
    tracing::warn!(id = identity.replica_id, "{NOT_JOINED}");
    let joined = shutdown.child_token();
    let waiting = Arc::new(Waiting {
        identity: Mutex::new(identity),
        data,
        claims: ClusterClaims::default(),
        joined: joined.clone(),
    });
    let health = Router::new()
        .route("/health", get(health))
        .route("/readyz", get(not_joined))
        .with_state(Arc::clone(&waiting))
        .merge(liveness_and_metrics(|| {}));
    let join = Router::new().route("/admin/join", post(join));
    let bootstrap = Router::new().route("/admin/bootstrap", post(bootstrap_step));
    let bootstrap = auth.guard(|_| Some(Permission::Admin), bootstrap).route("/admin/bootstrap", get(bootstrap_view));
    let joining = tls
        .only(|who| matches!(who, ProcessIdentity::Replica(_)), join)
        .merge(tls.only(|who| who == ProcessIdentity::Operator, bootstrap))
        .with_state(Arc::clone(&waiting));
    let shared = Arc::clone(&waiting);
    let restore = restorer.routes(move || shared.identity.lock().cluster_id.clone(), tls, auth);
    let admin = health.clone().merge(joining).merge(restore);
    let refuse = get(refuse_link).with_state(Arc::clone(&waiting));
    let links = [ClientHello::PATH, CatalogHello::PATH, PeerHello::PATH];
    let service = links.into_iter().fold(health, |routes, path| routes.route(path, refuse.clone()));
    serve_without_raft(listeners, tls, service, admin, &joined).await?;
    let identity = waiting.identity.lock().clone();
    if identity.cluster_id.is_some() { Ok(Some(identity)) } else { Ok(None) }
}

/// Serves the three listeners until `done`, while Raft is not running. The peer listener gets the routes `service` too.
pub(crate) async fn serve_without_raft(
    listeners: &Listeners,
    tls: &Tls,
    service: Router,
    admin: Router,
    done: &CancellationToken,
) -> Result<()> {
    let all = [(&listeners.peers, service.clone()), (&listeners.service, service), (&listeners.admin, admin)];
    let serving = all.map(async |(listener, routes)| {
        let listener = tls.internal(clone_listener(listener)?);
        serve(listener, routes, HttpLimits::default(), done.clone()).await.context("a listener failed")
    });
    try_join_all(serving).await.map(drop)
}

/// Duplicates a listening socket. The copy can be served and closed, while the original stays open for the running
/// replica.
fn clone_listener(listener: &TcpListener) -> Result<TcpListener> {
    let socket = listener.as_fd().try_clone_to_owned().context("cannot clone a listener")?;
    TcpListener::from_std(net::TcpListener::from(socket)).context("cannot clone a listener")
}

/// Handles `GET /health` while the replica waits to join. The response identifies the cluster that the catalog or a
/// frontend expects at this address, if any.
async fn health(State(waiting): Shared) -> JsonResponse<Data<Health>> {
    let id = waiting.identity.lock().replica_id;
    JsonResponse(Data { data: Health { expected_cluster_id: waiting.claims.expected(), ..empty_health(id) } })
}

/// Rejects a link, because this replica is not in a cluster yet, but records which cluster the caller expects.
async fn refuse_link(State(waiting): Shared, request: Request) -> ApiFailure {
    waiting.claims.note(&request, waiting.identity.lock().replica_id);
    ApiFailure::new(ErrorKind::MembershipConflict, NOT_JOINED)
}

/// The health of a replica that does not run Raft.
pub(crate) fn empty_health(id: ReplicaId) -> Health {
    let mut health = Health::new(id, Role::Joining);
    let warnings = bazaar_runtime::telemetry::warnings::all();
    if !warnings.is_empty() {
        health.warnings.insert(format!("replica {id}"), warnings);
    }
    health
}

/// Handles `GET /readyz` while the replica waits to join: it is never ready, and the error says what to do.
async fn not_joined() -> ApiFailure {
    ApiFailure::new(ErrorKind::NoLeader, NOT_JOINED)
}

/// Handles `POST /admin/join`, which a leader calls to add this replica to its cluster.
async fn join(
    State(waiting): Shared,
    Json(request): Json<JoinRequest, BOOTSTRAP_BODY_BYTES_MAX>,
) -> std::result::Result<JsonResponse<JoinReply>, ApiFailure> {
    let mut identity = waiting.identity.lock();
    // The first cluster that asks gets this replica. That is stored before the response, because the leader then adds
    // this incarnation and expects it to run Raft, even after a restart.
    if identity.cluster_id.is_none() {
        identity
            .join(&waiting.data, request.cluster_id.clone())
            .map_err(|error| ApiFailure::new(ErrorKind::Internal, format!("{error:#}")))?;
        tracing::info!(cluster = %request.cluster_id, "joined a cluster");
        waiting.joined.cancel();
    }
    join_reply(identity.replica_id, identity.incarnation, identity.cluster_id.as_ref(), &request)
}

/// Handles `GET /admin/bootstrap`: reports this replica's bootstrap progress to `bazaar init`.
async fn bootstrap_view(State(waiting): Shared) -> JsonResponse<Data<BootstrapView>> {
    let identity = waiting.identity.lock();
    JsonResponse(Data { data: bootstrap::view(&identity, &waiting.claims) })
}

/// Handles `POST /admin/bootstrap`: executes one step of `bazaar init`, and returns this replica's progress.
async fn bootstrap_step(
    State(waiting): Shared,
    requester: Requester,
    Json(step): Json<BootstrapStep, BOOTSTRAP_BODY_BYTES_MAX>,
) -> std::result::Result<JsonResponse<Data<BootstrapView>>, ApiFailure> {
    if let BootstrapStep::Begin(plan) = &step {
        requester.log(format_args!("create the cluster {:?}", plan.cluster_id));
    }
    let mut identity = waiting.identity.lock();
    let done = match bootstrap::check_step(&identity, &step)? {
        Action::Nothing => Ok(()),
        Action::Prepare(plan) => identity.prepare(&waiting.data, plan),
        Action::Begin(cluster_id) => {
            tracing::info!(cluster = %cluster_id, "starting a new cluster");
            identity.join(&waiting.data, cluster_id).inspect(|()| waiting.joined.cancel())
        }
    };
    done.map_err(|error| ApiError::new(ErrorKind::Internal, format!("{error:#}")))?;
    Ok(JsonResponse(Data { data: bootstrap::view(&identity, &waiting.claims) }))
}
