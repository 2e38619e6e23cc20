//! The admin listener's routes: Raft state, log, inventory, backups, snapshots, leadership transfers and membership.

use std::{collections::BTreeSet, fs, io, sync::Arc, time::Instant};

use axum::{
    extract::State,
    response::{IntoResponse, Response},
    routing::post,
};
use bazaar_protocol::{
    ClusterId, ErrorKind,
    api::{
        BootstrapStep, BootstrapView, Data, DigestView, Finalized, InitialMember, MemberChange, MemberView, Members,
        admin::{Finding, Inventory, InventoryStock, Transfer},
    },
    internal::{JoinReply, JoinRequest, RejoinReply, RejoinRequest},
    status::{
        events::{RaftEvent, TransferCause},
        raft_view::{
            DiskView, EntryView, FollowerView, MembershipView, RaftView, SnapshotStart, StateDigest, VoteView,
        },
    },
};
use bazaar_runtime::{
    ApiFailure, Auth, Json, JsonResponse, Query, Routes, Tls,
    http::probes::liveness_and_metrics,
    offload, openapi,
    security::{audit::Requester, auth::tokens::Permission, tls::Identity},
};
use serde::{Deserialize, Serialize};
use tokio::{sync::Mutex, task::spawn_blocking};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{outline::Outline, restore::Restorer};
use crate::{
    http::{LEADER_ERRORS, backup, gauges, service::health_routes},
    membership::joining,
    node::read_index::ReadIndex,
    raft::{
        data_dir::LOG_DIRECTORY,
        fault::Fault,
        log_store::view::{entry_view, log_view, position},
    },
    replica::Replica,
    state_machine::invariants,
};

const ADMIN_BODY_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of log entries in a response.
pub(super) const LOG_ENTRIES_MAX: usize = 1_000;

type Shared = State<Arc<Replica>>;

/// Builds the routes of the admin listener. With TLS, each group admits only the kinds of processes that need it.
/// Changes also pass the admin token check.
pub fn routes(replica: Arc<Replica>, restorer: &Arc<Restorer>, tls: &Tls, auth: &Auth) -> Routes {
    let changes = OpenApiRouter::default()
        .routes(routes!(snapshot))
        .routes(routes!(transfer))
        .routes(routes!(change_members))
        .routes(routes!(finalize))
        .routes(routes!(bootstrap_step));
    let changes = auth.guard(|_| Some(Permission::Admin), changes);
    let changes = tls.only(|who| who == Identity::Operator, changes);
    // The dashboard needs only these, so frontends have no access to the other routes.
    let dashboard = OpenApiRouter::default()
        .routes(routes!(raft))
        .routes(routes!(events))
        .routes(routes!(log))
        .routes(routes!(digest));
    let dashboard = tls.only(|who| matches!(who, Identity::Operator | Identity::Frontend), dashboard);
    let operator = OpenApiRouter::default()
        .routes(routes!(inventory))
        .routes(routes!(audit))
        .routes(routes!(backup::backup))
        .routes(routes!(members))
        .routes(routes!(bootstrap_view));
    let operator = tls.only(|who| who == Identity::Operator, operator);
    let replicas = OpenApiRouter::default()
        .route("/admin/join", post(join))
        .route("/admin/rejoin", post(rejoin))
        .routes(routes!(read_index));
    let replicas = tls.only(|who| matches!(who, Identity::Replica(_)), replicas);
    let routes = changes.merge(dashboard).merge(operator).merge(replicas).with_state(Arc::clone(&replica));
    let routes = routes.merge(backup::state_route(Some(backup::Source::of(&replica)), tls).into());
    let cluster_id = replica.view.cluster_id().clone();
    let routes = routes.merge(restorer.routes(move || Some(cluster_id.clone()), tls, auth).into());
    let routes = routes.merge(health_routes(Arc::clone(&replica)));
    let routes = routes.merge(liveness_and_metrics(move || gauges::update(&replica)));
    let about = "The state of this replica, snapshots, backups, leadership transfers and membership changes. The state \
                 is read locally, without a quorum, and may contain trades that are not acknowledged yet. A replica \
                 that has not joined a cluster returns 503 `no_leader` for most requests.";
    openapi::finish(routes, "Stock bazaar: order replica, admin", about)
}

/// Logs a state read failure and converts it into an internal error.
fn store_failed(fault: Fault) -> ApiFailure {
    tracing::error!(%fault, "cannot read the state");
    ApiFailure::new(ErrorKind::Internal, fault.to_string())
}

/// The Raft state of this replica
#[utoipa::path(
    get, path = "/admin/raft", operation_id = "get_raft", tag = "raft",
    responses((status = 200, description = "The state.", body = Data<RaftView>)),
    extensions(("x-errors" = json!([ErrorKind::NoLeader]))),
)]
async fn raft(State(replica): Shared) -> Result<Outline<Data<RaftView>>, ApiFailure> {
    // Measure the files on another thread, so that a slow disk does not delay heartbeats.
    let shared = Arc::clone(&replica);
    let measured = spawn_blocking(move || disk(&shared)).await;
    let disk = measured.map_err(|error| ApiFailure::new(ErrorKind::Internal, error.to_string()))??;
    let metrics = replica.view.raft_metrics();
    let status = replica.node.status();
    let totals = replica.state.totals();
    let leads = status.role == bazaar_protocol::api::Role::Leader;
    let mut members = replica.view.members().members;
    // Only the leader knows the progress of the others. A replica that is being replaced is a member twice.
    let others: BTreeSet<_> = members.iter().map(|it| it.id).filter(|id| leads && *id != replica.view.id()).collect();
    let followers = others.into_iter().filter_map(|id| MemberView::of_replica(&members, id));
    let followers = Vec::from_iter(followers.map(|member| FollowerView {
        id: member.id,
        matched: member.lag.zip(metrics.last_log_index).map(|(lag, last)| last.saturating_sub(lag)),
        lag: member.lag,
        lag_ms: member.lag_ms,
        problem: member.problem.clone(),
    }));
    // The progress is shown once, under `followers`.
    for member in &mut members {
        (member.lag, member.lag_ms, member.problem) = (None, None, None);
    }
    let view = RaftView {
        id: replica.view.id(),
        cluster_id: replica.view.cluster_id().clone(),
        role: status.role,
        term: status.term,
        vote: VoteView { candidate: metrics.vote.leader_id.voted_for.replica, committed: metrics.vote.committed },
        leader: replica.view.present_leader(&status),
        problem: replica.view.why_no_progress(status.role),
        log: log_view(&metrics),
        snapshot: metrics.snapshot.map(position),
        snapshot_problem: replica.state.snapshot_problem(),
        followers,
        membership: MembershipView { set_at: metrics.membership_config.log_id().map(position), members },
        quorum_ack_age_ms: status.quorum_ack_age_ms(Instant::now()),
        released: leads.then(|| replica.gate.released()),
        catalog_exposed: leads.then(|| replica.gate.catalog_exposed()),
        disk,
        digest: StateDigest { number: totals.orders, digest: totals.digest.to_string() },
        events: replica.events.brief(),
    };
    Ok(Outline(Data { data: view }))
}

/// The history of this replica
///
/// Its last 1,000 events, oldest first: elections, votes, step-downs, snapshots, catch-ups and membership changes.
#[utoipa::path(
    get, path = "/admin/events", operation_id = "list_raft_events", tag = "raft",
    responses((status = 200, description = "The events.", body = Data<Vec<RaftEvent>>)),
    extensions(("x-errors" = json!([ErrorKind::NoLeader]))),
)]
async fn events(State(replica): Shared) -> Outline<Data<Vec<RaftEvent>>> {
    Outline(Data { data: replica.events.all() })
}

/// Measures the disk usage of the log and the state. Blocks.
fn disk(replica: &Replica) -> Result<DiskView, ApiFailure> {
    // Count all log files, because the newest entries are only in RocksDB's write-ahead log. Skip concurrently deleted
    // files.
    let files = fs::read_dir(replica.data.join(LOG_DIRECTORY)).into_iter().flatten();
    let log_bytes = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum();
    let state_bytes = replica.state.file_bytes().map_err(store_failed)?;
    // For the size per order, count only the orders in the state's files. The newest ones take no space there yet.
    let orders = replica.state.orders_in_files().map_err(store_failed)?;
    Ok(DiskView { log_bytes, state_bytes, state_bytes_per_order: state_bytes.checked_div(orders) })
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct LogQuery {
    /// Return entries after this index (default: start with the first entry).
    #[param(format = "uint64", maximum = 18_446_744_073_709_551_615_u64)]
    after: Option<u64>,
    /// The maximum number of entries (default: 100).
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

/// Decoded log entries
///
/// A response has at most about 1 MiB of entries, so it may have fewer than `limit`.
#[utoipa::path(
    get, path = "/admin/log", operation_id = "list_entries", tag = "raft",
    params(LogQuery),
    responses((status = 200, description = "The entries.", body = Data<Vec<EntryView>>)),
    extensions(("x-errors" = json!([ErrorKind::NoLeader]))),
)]
async fn log(State(replica): Shared, Query(query): Query<LogQuery>) -> Result<Response, ApiFailure> {
    let limit = query.limit.unwrap_or(100);
    if !(1..=LOG_ENTRIES_MAX).contains(&limit) {
        return Err(ApiFailure::invalid(format!("limit must be 1 to {LOG_ENTRIES_MAX}")));
    }
    let log = replica.log.clone();
    let committed = replica.node.status().committed;
    let response = offload(move || -> io::Result<Response> {
        let entries = log.entries(query.after, limit)?;
        let views = entries.iter().map(|entry| entry_view(entry, committed));
        let data = views.collect::<Result<Vec<_>, _>>().map_err(io::Error::other)?;
        Ok(JsonResponse(Data { data }).into_response())
    });
    response.await.map_err(|error| ApiFailure::new(ErrorKind::Internal, error.to_string()))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DigestQuery {
    /// The number of the last order (default: all orders).
    number: Option<u64>,
}

/// The digest over the orders from the first one to a given number
#[utoipa::path(
    get, path = "/admin/digest", operation_id = "get_digest", tag = "raft",
    params(DigestQuery),
    responses((status = 200, description = "The digest.", body = Data<DigestView>)),
    extensions(("x-errors" = json!([ErrorKind::NoLeader, ErrorKind::OrderNotFound]))),
)]
async fn digest(
    State(replica): Shared,
    Query(query): Query<DigestQuery>,
) -> Result<JsonResponse<Data<DigestView>>, ApiFailure> {
    let totals = replica.state.totals();
    let number = query.number.unwrap_or(totals.orders);
    let found = offload(move || replica.state.flush_db()?.digest_at(number)).await.map_err(store_failed)?;
    let digest = found.ok_or_else(|| {
        let text = format!("order {number} not found; this replica has {} orders", totals.orders);
        ApiFailure::new(ErrorKind::OrderNotFound, text)
    })?;
    Ok(JsonResponse(Data { data: DigestView { number, digest: digest.to_string(), orders: totals.orders } }))
}

/// All stocks, with the total quantity that was listed
///
/// Includes removed stocks, so that their orders can be audited.
#[utoipa::path(
    get, path = "/admin/inventory", operation_id = "get_inventory", tag = "raft",
    responses((status = 200, description = "The inventory.", body = Data<Inventory>)),
    extensions(("x-errors" = json!([ErrorKind::NoLeader]))),
)]
async fn inventory(State(replica): Shared) -> Result<Response, ApiFailure> {
    let response = offload(move || -> Result<_, Fault> {
        let found = replica.state.inventory()?;
        let stocks = found.stocks.iter().map(InventoryStock::from).collect();
        let data = Inventory { log_index: found.log_index, events: found.events, stocks };
        Ok(JsonResponse(Data { data }).into_response())
    });
    response.await.map_err(store_failed)
}

/// Verify baskets, holds, returns and positions
///
/// Compares them with all orders, at one log index. The replica continues to work meanwhile.
#[utoipa::path(
    get, path = "/admin/audit", operation_id = "get_audit", tag = "raft",
    responses((status = 200, description = "One finding for each invariant.", body = Data<Vec<Finding>>)),
    extensions(("x-errors" = json!([ErrorKind::NoLeader]))),
)]
async fn audit(State(replica): Shared) -> Result<JsonResponse<Data<Vec<Finding>>>, ApiFailure> {
    // An audit is slow, so it does not use `offload`, where reads would queue behind it. This lock allows one audit at
    // a time, because several could saturate all cores.
    static RUNNING: Mutex<()> = Mutex::const_new(());
    let running = RUNNING.lock().await;
    let findings = spawn_blocking(move || {
        let _running = running;
        invariants::verify(&*replica.state.flush_db()?)
    });
    let findings = findings.await.map_err(|error| ApiFailure::new(ErrorKind::Internal, error.to_string()))?;
    Ok(JsonResponse(Data { data: findings.map_err(store_failed)? }))
}

/// The leader's commit index, confirmed by a quorum
///
/// A follower applies the log up to this index before it sends a backup.
#[utoipa::path(
    get, path = "/admin/read-index", operation_id = "get_read_index", tag = "raft",
    responses((status = 200, description = "The log index.", body = Data<ReadIndex>)),
    extensions(("x-errors" = json!([LEADER_ERRORS]))),
)]
async fn read_index(State(replica): Shared) -> Result<JsonResponse<Data<ReadIndex>>, ApiFailure> {
    Ok(JsonResponse(Data { data: replica.node.read_index().await? }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct SnapshotQuery {
    /// Wait for the snapshot, and purge all entries that it covers, regardless of `raft.log_kept_entries`.
    #[serde(default)]
    compact: bool,
}

/// Start a snapshot, or compact the log
#[utoipa::path(
    post, path = "/admin/snapshot", operation_id = "create_snapshot", tag = "operations",
    params(SnapshotQuery),
    responses((status = 200, description = "The snapshot was started.", body = Data<SnapshotStart>)),
    extensions(("x-errors" = json!([ErrorKind::NoLeader, ErrorKind::Overloaded]))),
)]
async fn snapshot(
    State(replica): Shared,
    requester: Requester,
    Query(query): Query<SnapshotQuery>,
) -> Result<JsonResponse<Data<SnapshotStart>>, ApiFailure> {
    let purged = if query.compact {
        requester.log("compact the log");
        Some(replica.purger.compact_log().await?)
    } else {
        requester.log("take a snapshot");
        replica.purger.start_snapshot().await?;
        None
    };
    Ok(JsonResponse(Data { data: SnapshotStart { started: true, purged } }))
}

/// List the members
#[utoipa::path(
    get, path = "/admin/members", operation_id = "list_members", tag = "operations",
    responses((status = 200, description = "The members.", body = Data<Members>)),
    extensions(("x-errors" = json!([ErrorKind::NoLeader]))),
)]
async fn members(State(replica): Shared) -> JsonResponse<Data<Members>> {
    JsonResponse(Data { data: replica.view.members() })
}

/// Add, promote or remove a member
#[utoipa::path(
    post, path = "/admin/members", operation_id = "change_members", tag = "operations",
    request_body(
        content = MemberChange,
        examples(
            ("add" = (value = json!({
                "action": "add", "id": 4,
                "service": "127.0.0.1:16009", "peers": "127.0.0.1:16019", "admin": "127.0.0.1:16029",
            }))),
            ("promote" = (value = json!({"action": "promote", "id": 4}))),
            ("remove" = (value = json!({"action": "remove", "id": 4}))),
        ),
    ),
    responses((status = 200, description = "The new members.", body = Data<Members>)),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::MembershipConflict, ErrorKind::MembershipBusy]))),
)]
async fn change_members(
    State(replica): Shared,
    requester: Requester,
    Json(change): Json<MemberChange, ADMIN_BODY_BYTES_MAX>,
) -> Result<JsonResponse<Data<Members>>, ApiFailure> {
    match &change {
        // The address is logged quoted and escaped, because it has not been validated yet.
        MemberChange::Add { id, peers, .. } => requester.log(format_args!("add replica {id} at {peers:?}")),
        MemberChange::Promote { id } => requester.log(format_args!("promote replica {id}")),
        MemberChange::Remove { id } => requester.log(format_args!("remove replica {id}")),
        MemberChange::CheckStop { .. } => {}
    }
    Ok(JsonResponse(Data { data: replica.members.change_members(change).await? }))
}

/// Finalize an upgrade
///
/// Raises the cluster version to the newest one that the new release supports. The previous release cannot use the data
/// afterwards. Send this to the leader; it is safe to repeat.
///
/// The leader refuses with `membership_conflict` unless it knows that every member, including the learners, runs the new
/// release, and so do the frontends and the catalog that are connected to it.
///
/// It cannot know of a frontend or a catalog that is down or cut off, and such a process may run the previous release.
/// Only `bazaar finalize` also checks that the whole cluster is healthy, and that the configuration and the frontend's
/// URL name the same cluster. Prefer that command.
#[utoipa::path(
    post, path = "/admin/finalize", operation_id = "finalize_upgrade", tag = "operations",
    responses((
        status = 200, description = "The upgrade is final.", body = Data<Finalized>,
        example = json!({"data": {"cluster_version": 2, "changed": true}}),
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::InvalidRequest, ErrorKind::MembershipConflict, ErrorKind::MembershipBusy]))),
)]
async fn finalize(
    State(replica): Shared,
    requester: Requester,
    body: axum::body::Body,
) -> Result<JsonResponse<Data<Finalized>>, ApiFailure> {
    // This cannot be undone, so an option that the caller has made up must not be ignored.
    let body = axum::body::to_bytes(body, ADMIN_BODY_BYTES_MAX).await;
    if !body.is_ok_and(|body| matches!(body.trim_ascii(), b"" | b"null" | b"{}")) {
        return Err(ApiFailure::invalid("this request takes no body"));
    }
    requester.log("finalize the upgrade");
    Ok(JsonResponse(Data { data: replica.members.finalize().await? }))
}

/// Handles `POST /admin/join` on a replica that is already a member. The leader retries that request if the first
/// response was lost.
async fn join(
    State(replica): Shared,
    Json(request): Json<JoinRequest, ADMIN_BODY_BYTES_MAX>,
) -> Result<JsonResponse<JoinReply>, ApiFailure> {
    joining::join_reply(
        replica.view.id(),
        replica.view.raft_id().incarnation,
        Some(replica.view.cluster_id()),
        &request,
    )
}

/// Handles `POST /admin/rejoin` on the leader. A replica whose log was corrupt sends it to rejoin the cluster.
async fn rejoin(
    State(replica): Shared,
    requester: Requester,
    Json(request): Json<RejoinRequest, ADMIN_BODY_BYTES_MAX>,
) -> Result<JsonResponse<RejoinReply>, ApiFailure> {
    replica.node.admit()?;
    requester.log(format_args!("readmit replica {} after its repair", request.replica()));
    Ok(JsonResponse(replica.members.readmit(request).await?))
}

/// The bootstrap state of this replica
#[utoipa::path(
    get, path = "/admin/bootstrap", operation_id = "get_bootstrap", tag = "operations",
    responses((status = 200, description = "The bootstrap state.", body = Data<BootstrapView>)),
)]
async fn bootstrap_view(State(replica): Shared) -> JsonResponse<Data<BootstrapView>> {
    let id = replica.view.id();
    let incarnation = replica.view.raft_id().incarnation;
    let cluster_id = Some(replica.view.cluster_id().clone());
    JsonResponse(Data {
        data: BootstrapView {
            id,
            incarnation,
            cluster_id,
            prepared: None,
            expected_cluster_id: None,
            hears_catalog: false,
        },
    })
}

// The derived schema of `BootstrapStep` would match nothing, because `BootstrapPlan` forbids the field `step`.
#[derive(Serialize, ToSchema)]
#[serde(tag = "step", rename_all = "lowercase")]
#[expect(dead_code, reason = "only a schema")]
enum BootstrapRequest {
    Prepare {
        #[schema(value_type = String)]
        cluster_id: ClusterId,
        members: Vec<InitialMember>,
    },
    Begin {
        #[schema(value_type = String)]
        cluster_id: ClusterId,
        members: Vec<InitialMember>,
    },
}

/// One step of the bootstrap of a cluster (`bazaar init`)
// `bazaar init` retries a step if the first response was lost.
#[utoipa::path(
    post, path = "/admin/bootstrap", operation_id = "continue_bootstrap", tag = "operations",
    request_body(
        content = inline(BootstrapRequest),
        example = json!({"step": "prepare", "cluster_id": "bazaar-1", "members": [{
            "id": 1, "incarnation": 42, "service": "127.0.0.1:16006", "peers": "127.0.0.1:16016", "admin": "127.0.0.1:16026",
        }]}),
    ),
    responses((status = 200, description = "The new bootstrap state.", body = Data<BootstrapView>)),
    extensions(("x-errors" = json!([ErrorKind::WrongCluster, ErrorKind::MembershipConflict]))),
)]
async fn bootstrap_step(
    replica: Shared,
    Json(step): Json<BootstrapStep, { joining::BOOTSTRAP_BODY_BYTES_MAX }>,
) -> Result<JsonResponse<Data<BootstrapView>>, ApiFailure> {
    let (BootstrapStep::Prepare(plan) | BootstrapStep::Begin(plan)) = step;
    if plan.cluster_id != *replica.view.cluster_id() {
        let text = format!("replica {} belongs to cluster {}", replica.view.id(), replica.view.cluster_id());
        return Err(ApiFailure::new(ErrorKind::WrongCluster, text));
    }
    Ok(bootstrap_view(replica).await)
}

/// Transfer the leadership to another voter
///
/// The response is sent when the other replica leads.
#[utoipa::path(
    post, path = "/admin/transfer", operation_id = "transfer_leadership", tag = "operations",
    request_body(content = Transfer, example = json!({"to": 2})),
    responses((
        status = 200, description = "The new leader.", body = Data<Transfer>, example = json!({"data": {"to": 2}}),
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::TransferFailed]))),
)]
async fn transfer(
    State(replica): Shared,
    requester: Requester,
    Json(body): Json<Transfer, ADMIN_BODY_BYTES_MAX>,
) -> Result<JsonResponse<Data<Transfer>>, ApiFailure> {
    requester.log(format_args!("transfer leadership to replica {}", body.to));
    // The target already leads, for example because the client retried. Report success.
    if replica.view.hears_leader() && replica.node.status().leader == Some(body.to) {
        return Ok(JsonResponse(Data { data: body }));
    }
    replica.node.admit()?;
    let report = replica.view.raft_metrics();
    // During a membership change, a replica number may have two incarnations. Use the newer configuration's.
    let newest = report.membership_config.membership().get_joint_config().last();
    let to = newest.and_then(|voters| voters.iter().find(|voter| voter.replica == body.to).copied());
    let to = to.ok_or_else(|| ApiFailure::invalid(format!("replica {} is not a voter", body.to)))?;
    if to == replica.view.raft_id() {
        return Ok(JsonResponse(Data { data: body }));
    }
    if let Some(problem) = replica.view.why_not_working(&report, to) {
        return Err(ApiFailure::new(ErrorKind::TransferFailed, problem));
    }
    // Run the transfer in a separate task, so that it continues if the client disconnects.
    let transfer = tokio::spawn(async move { replica.transfers.transfer_to(to, TransferCause::Request).await });
    transfer.await.map_err(|error| ApiFailure::new(ErrorKind::Internal, error.to_string()))??;
    Ok(JsonResponse(Data { data: body }))
}
