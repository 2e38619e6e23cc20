//! The routes of the admin listener: Raft state, log, inventory, backups, snapshots, leadership transfers and
//! membership.

use std::{io, path::PathBuf, sync::Arc, time::Instant};

use axum::{
    Router,
    extract::State,
    response::{IntoResponse, Response},
};
use bazaar_domain::{
    ErrorKind,
    api::{BootstrapStep, BootstrapView, Data, DigestView, MemberChange, Members, StockView},
    internal::{JoinReply, JoinRequest, RejoinReply, RejoinRequest},
    inventory::StockRecord,
    status::raft_view::{DiskView, FollowerView, LogView, MembershipView, RaftView, VoteView},
};
use bazaar_service::{
    ApiFailure, Auth, Json, JsonAnswer, Postcard, Query, Tls, offload,
    openapi::Routes,
    security::{auth::tokens::Permission, tls::Identity},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    catalog_sync::gate::Gate,
    http::{backup, gauges, openapi, openapi::LOG_ENTRIES_MAX, service::health_routes},
    membership::joining,
    node::Node,
    raft::{
        events::Events,
        log_store::{
            LogStore,
            view::{EntryBrief, entry_view, position},
        },
    },
    state_machine,
    state_machine::apply::StoreFault,
};

const ADMIN_BODY_BYTES_MAX: usize = 64 * 1024;

/// What the routes and the metrics of this listener show.
pub struct Admin {
    pub node: Arc<Node>,
    pub state: Arc<state_machine::State>,
    pub log: LogStore,
    pub gate: Arc<Gate>,
    pub events: Arc<Events>,
    /// The data directory.
    pub data: PathBuf,
}

type Shared = State<Arc<Admin>>;
type Answer = Result<JsonAnswer<Data<Value>>, ApiFailure>;

pub fn routes(admin: Admin, tls: &Tls, auth: &Auth) -> Router {
    let admin = Arc::new(admin);
    let changes = Routes::default()
        .post("/admin/snapshot", openapi::snapshot(), snapshot)
        .post("/admin/transfer", openapi::transfer(), transfer)
        .post("/admin/members", openapi::change_members(), change_members)
        .post("/admin/bootstrap", openapi::bootstrap_step(), bootstrap_step)
        .wrapped(|routes| auth.guard(|_| Some(Permission::Admin), routes))
        .wrapped(|routes| tls.only(|who| who == Identity::Operator, routes));
    // The dashboard needs only these, so frontends have no access to the other routes.
    let dashboard = Routes::default()
        .get("/admin/raft", openapi::raft(), raft)
        .get("/admin/log", openapi::log(), log)
        .get("/admin/digest", openapi::digest(), digest)
        .wrapped(|routes| tls.only(|who| matches!(who, Identity::Operator | Identity::Frontend), routes));
    let operator = Routes::default()
        .get("/admin/inventory", openapi::inventory(), inventory)
        .get("/admin/backup", openapi::backup(), backup::backup)
        .get("/admin/members", openapi::members(), members)
        .get("/admin/bootstrap", openapi::bootstrap_view(), bootstrap_view)
        .wrapped(|routes| tls.only(|who| who == Identity::Operator, routes));
    let replicas = Routes::default()
        .post("/admin/join", openapi::join(), join)
        .post("/admin/rejoin", openapi::rejoin(), rejoin)
        .get("/admin/read-index", openapi::read_index(), read_index)
        .wrapped(|routes| tls.only(|who| matches!(who, Identity::Replica(_)), routes));
    let routes = changes.merge(dashboard).merge(operator).merge(replicas).with_state(Arc::clone(&admin));
    let routes = routes.merge(health_routes(Arc::clone(&admin.node)));
    routes.with_liveness_and_metrics_of(move || gauges::update(&admin)).into_router(openapi::ADMIN)
}

fn data(value: Value) -> Answer {
    Ok(JsonAnswer(Data { data: value }))
}

fn store_failed(StoreFault(fault): StoreFault) -> ApiFailure {
    tracing::error!(fault, "cannot read the state");
    ApiFailure::new(ErrorKind::Internal, fault)
}

async fn raft(State(admin): Shared) -> Result<JsonAnswer<Data<RaftView>>, ApiFailure> {
    let metrics = admin.node.raft_metrics();
    let status = admin.node.status();
    let totals = admin.state.totals();
    let members = admin.node.members().members;
    let last = metrics.last_log_index;
    let followers = members.iter().filter(|member| member.id != admin.node.id()).map(|member| FollowerView {
        id: member.id,
        incarnation: member.incarnation,
        matched: member.lag.zip(last).map(|(lag, last)| last.saturating_sub(lag)),
        lag: member.lag,
        lag_ms: member.lag_ms,
        problem: member.problem.clone(),
    });
    let view = RaftView {
        id: admin.node.id(),
        cluster_id: admin.node.cluster_id().to_owned(),
        role: status.role,
        term: status.term,
        vote: VoteView {
            term: metrics.vote.leader_id.term,
            candidate: metrics.vote.leader_id.voted_for.replica,
            committed: metrics.vote.committed,
        },
        leader: status.leader,
        log: LogView {
            first: admin.log.positions().first,
            last,
            committed: metrics.local_committed.map(position),
            applied: metrics.last_applied.map(position),
            purged: metrics.purged.map(position),
        },
        snapshot: metrics.snapshot.map(position),
        snapshot_problem: admin.state.snapshot_problem(),
        followers: followers.collect(),
        membership: MembershipView { set_at: metrics.membership_config.log_id().map(position), members },
        quorum_ack_age_ms: status.quorum_ack_age_ms(Instant::now()),
        released: admin.gate.released(),
        catalog_exposed: admin.gate.catalog_exposed(),
        disk: disk(&admin, totals.orders)?,
        digest: DigestView { number: totals.orders, digest: totals.digest.to_string(), orders: totals.orders },
        events: admin.events.all(),
    };
    Ok(JsonAnswer(Data { data: view }))
}

fn disk(admin: &Admin, orders: u64) -> Result<DiskView, ApiFailure> {
    let log_bytes = admin.log.file_bytes().map_err(|error| ApiFailure::new(ErrorKind::Internal, error.to_string()))?;
    let state_bytes = admin.state.file_bytes().map_err(store_failed)?;
    Ok(DiskView { log_bytes, state_bytes, state_bytes_per_order: state_bytes.checked_div(orders) })
}

#[derive(Deserialize)]
struct LogQuery {
    #[serde(default)]
    after: Option<u64>,
    #[serde(default)]
    limit: Option<usize>,
    /// Return the number of items instead of the items. The dashboard requests this every second.
    #[serde(default)]
    brief: bool,
}

async fn log(State(admin): Shared, Query(query): Query<LogQuery>) -> Result<Response, ApiFailure> {
    let limit = query.limit.unwrap_or(100);
    if !(1..=LOG_ENTRIES_MAX).contains(&limit) {
        return Err(ApiFailure::invalid(format!("limit must be 1 to {LOG_ENTRIES_MAX}")));
    }
    let log = admin.log.clone();
    let response = offload(move || -> io::Result<Response> {
        if query.brief {
            return Ok(JsonAnswer(Data { data: EntryBrief::list(&log, query.after, limit)? }).into_response());
        }
        let entries = log.entries(query.after, limit)?;
        let data = entries.iter().map(entry_view).collect::<Result<Vec<_>, _>>().map_err(io::Error::other)?;
        Ok(JsonAnswer(Data { data }).into_response())
    });
    response.await.map_err(|error| ApiFailure::new(ErrorKind::Internal, error.to_string()))
}

#[derive(Deserialize)]
struct DigestQuery {
    number: Option<u64>,
}

async fn digest(
    State(admin): Shared,
    Query(query): Query<DigestQuery>,
) -> Result<JsonAnswer<Data<DigestView>>, ApiFailure> {
    let totals = admin.state.totals();
    let number = query.number.unwrap_or(totals.orders);
    let db = admin.state.db().map_err(store_failed)?;
    let found = offload(move || db.digest_at(number)).await.map_err(store_failed)?;
    let digest = found.ok_or_else(|| {
        let text = format!("there is no order {number}; this replica has {} orders", totals.orders);
        ApiFailure::new(ErrorKind::OrderNotFound, text)
    })?;
    Ok(JsonAnswer(Data { data: DigestView { number, digest: digest.to_string(), orders: totals.orders } }))
}

#[derive(Serialize)]
struct Inventory {
    log_index: u64,
    stocks: Vec<ListedStock>,
}

#[derive(Serialize)]
struct ListedStock {
    #[serde(flatten)]
    stock: StockView,
    listed: i64,
    /// Whether the stock was removed. Its record stays for audits.
    removed: bool,
}

async fn inventory(State(admin): Shared) -> Result<Response, ApiFailure> {
    let response = offload(move || -> Result<_, StoreFault> {
        let (log_index, records) = admin.state.inventory()?;
        let listed = |StockRecord { stock, listed }: &StockRecord| ListedStock {
            stock: stock.into(),
            listed: *listed,
            removed: !stock.is_listed(),
        };
        let data = Inventory { log_index, stocks: records.iter().map(listed).collect() };
        Ok(JsonAnswer(Data { data }).into_response())
    });
    response.await.map_err(store_failed)
}

async fn read_index(State(admin): Shared) -> Answer {
    data(json!(admin.node.read_index().await?))
}

async fn snapshot(State(admin): Shared) -> Answer {
    admin.node.start_snapshot().await?;
    data(json!({ "started": true }))
}

async fn members(State(admin): Shared) -> JsonAnswer<Data<Members>> {
    JsonAnswer(Data { data: admin.node.members() })
}

async fn change_members(
    State(admin): Shared,
    Json(change): Json<MemberChange, ADMIN_BODY_BYTES_MAX>,
) -> Result<JsonAnswer<Data<Members>>, ApiFailure> {
    Ok(JsonAnswer(Data { data: admin.node.change_members(change).await? }))
}

/// The leader repeats the request if the first answer was lost.
async fn join(
    State(admin): Shared,
    Postcard(request): Postcard<JoinRequest>,
) -> Result<Postcard<JoinReply>, ApiFailure> {
    joining::join_reply(admin.node.id(), admin.node.raft_id().incarnation, Some(admin.node.cluster_id()), &request)
}

async fn rejoin(
    State(admin): Shared,
    Postcard(request): Postcard<RejoinRequest>,
) -> Result<Postcard<RejoinReply>, ApiFailure> {
    Ok(Postcard(admin.node.readmit(request).await?))
}

async fn bootstrap_view(State(admin): Shared) -> JsonAnswer<Data<BootstrapView>> {
    let (id, incarnation, cluster_id) =
        (admin.node.id(), admin.node.raft_id().incarnation, Some(admin.node.cluster_id().to_owned()));
    JsonAnswer(Data { data: BootstrapView { id, incarnation, cluster_id, prepared: None } })
}

/// `bazaar init` repeats a step if the first answer was lost.
async fn bootstrap_step(
    admin: Shared,
    Json(step): Json<BootstrapStep, { joining::BOOTSTRAP_BODY_BYTES_MAX }>,
) -> Result<JsonAnswer<Data<BootstrapView>>, ApiFailure> {
    let (BootstrapStep::Prepare(plan) | BootstrapStep::Begin(plan)) = step;
    if plan.cluster_id != admin.node.cluster_id() {
        let text = format!("replica {} belongs to cluster {}", admin.node.id(), admin.node.cluster_id());
        return Err(ApiFailure::new(ErrorKind::WrongCluster, text));
    }
    Ok(bootstrap_view(admin).await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TransferBody {
    to: u64,
}

async fn transfer(State(admin): Shared, Json(body): Json<TransferBody, ADMIN_BODY_BYTES_MAX>) -> Answer {
    admin.node.admit()?;
    let report = admin.node.raft_metrics();
    // During a membership change, a replica number may have two incarnations. Use the newer configuration's.
    let newest = report.membership_config.membership().get_joint_config().last();
    let to = newest.and_then(|voters| voters.iter().find(|voter| voter.replica == body.to).copied());
    let to = to.ok_or_else(|| ApiFailure::invalid(format!("replica {} is not a voter", body.to)))?;
    if to == admin.node.raft_id() {
        return Err(ApiFailure::invalid(format!("replica {} already leads", body.to)));
    }
    // In a separate task, so that it continues if the client disconnects.
    let transfer = tokio::spawn(async move { admin.node.hand_over_to(to, "requested by an operator").await });
    transfer.await.map_err(|error| ApiFailure::new(ErrorKind::Internal, error.to_string()))??;
    data(json!({ "to": body.to }))
}
