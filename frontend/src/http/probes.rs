//! `GET /leader` and `GET /readyz`.

use std::{
    ops::Bound,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use axum::{extract::State, http::StatusCode, response::Response};
use bazaar_protocol::{
    ErrorKind,
    api::{Data, LeaderView},
    query::StocksFrom,
};
use bazaar_runtime::{
    ApiFailure, Query, RequestId,
    openapi::{Ready, ReadyQuery, TEXT},
};
use tokio::time::timeout;

use super::{App, LEADER_ERRORS, Timer, json};
use crate::lookup::catalog_client::READY_TIMEOUT;

/// How long `/readyz?trading=true` waits for a leader before it fails, in a frontend that has been ready before. A busy
/// leader can miss a health check.
const LEADER_PATIENCE: Duration = Duration::from_millis(500);
/// How long a new frontend waits for the catalog before it is ready without one.
const CATALOG_PATIENCE: Duration = Duration::from_secs(3);
/// How long a new frontend waits for a leader before it joins the load balancer without one.
const START_PATIENCE: Duration = Duration::from_secs(10);
/// A frontend stays in the load balancer for this long after it has lost the leader. By then a failover is over, or the
/// followers and the catalog have noticed the loss too, and no longer suggest that other frontends can trade.
const LEADERLESS_PATIENCE: Duration = Duration::from_secs(2);

/// Show the leader
#[utoipa::path(
    get, path = "/leader", operation_id = "get_leader", tag = "probes",
    responses((
        status = 200, description = "The leader.", body = Data<LeaderView>,
        example = json!({"data": {
            "leader": 3, "address": "127.0.0.1:16008", "term": 5, "ready": true, "quorum_ack_age_ms": 12,
        }}),
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS]))),
)]
pub(super) async fn leader(State(app): State<Arc<App>>) -> Result<Response, ApiFailure> {
    let _timer = Timer::start(&app.timings.leader);
    let view = app.gateway.leader().await?;
    Ok(json(StatusCode::OK, &Data { data: view }))
}

/// Check whether this frontend should get requests
///
/// It fails while this frontend is starting, or is cut off from a leader that others may reach. It succeeds during an
/// outage of the whole cluster, because no other frontend would do better.
#[utoipa::path(
    get, path = "/readyz", operation_id = "get_readiness", tag = "probes",
    params(ReadyQuery),
    responses((
        status = 200, description = "It is ready.", body = inline(Ready), content_type = TEXT,
        example = "ready\n",
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::CatalogUnavailable]))),
)]
pub(crate) async fn readyz(
    State(app): State<Arc<App>>,
    Query(query): Query<ReadyQuery>,
    id: RequestId,
) -> Result<&'static str, ApiFailure> {
    if !query.trading && !is_starting(&app) {
        return check_not_cut_off(&app, &id).await.map(|()| "ready\n");
    }
    let started = Instant::now();
    let LeaderView { leader, ready, .. } = loop {
        match app.gateway.leader().await {
            Ok(view) => break view,
            // A frontend that has been ready before retries briefly, because the leader may only be busy.
            Err(_) if app.was_ready.load(Ordering::Relaxed) && started.elapsed() < LEADER_PATIENCE => {}
            Err(error) => return Err(error.into()),
        }
    };
    if query.trading && !ready {
        let text = format!("replica {leader} leads, but no quorum stores new trades, or has space for them");
        return Err(ApiFailure::new(ErrorKind::NoQuorum, text));
    }
    if !app.was_ready.load(Ordering::Relaxed) {
        check_lookups(&app, &id).await?;
        app.was_ready.store(true, Ordering::Relaxed);
    }
    Ok("ready\n")
}

/// Whether this frontend is new, and still waits for a leader and the catalog, so that its cache works from the first
/// request on. An outage must not keep it out of the load balancer for long, unless there is no cluster at all.
fn is_starting(app: &App) -> bool {
    let directory = app.gateway.replicas.directory();
    let has_lost_leader = directory.cluster().is_some() && directory.leader().is_none();
    let has_waited = app.started.elapsed() > START_PATIENCE && directory.persistent_problem().is_none();
    !(app.was_ready.load(Ordering::Relaxed) || has_lost_leader || has_waited)
}

/// Fails if this frontend has no leader, unless it sees evidence that no other frontend has one either.
async fn check_not_cut_off(app: &App, id: &RequestId) -> Result<(), ApiFailure> {
    let replicas = &app.gateway.replicas;
    if replicas.leaderless_for().is_none_or(|time| time < LEADERLESS_PATIENCE) {
        return Ok(());
    }
    let (catalog, frontends) = tokio::join!(app.catalog.check_ready(id), app.catalog.connected_frontends(id));
    let directory = replicas.directory();
    // The catalog is ready only under a lease from a working leader.
    let others_have_leader = catalog.is_ok() || !directory.unreachable_leader().is_empty();
    // Unresponsive replicas may be dead, or may be trading on the other side of a partition. If the catalog hears
    // another frontend and no leader, at least this host is not the only one cut off.
    let is_outage = !others_have_leader && (directory.rules_out_a_leader() || frontends > 1);
    if is_outage || directory.leader().is_some() { Ok(()) } else { Err(directory.why_no_leader().into()) }
}

/// Checks that a newly started frontend can serve lookups. Normally that takes the catalog. It may be down or slow for
/// a long time, though, so after [`CATALOG_PATIENCE`] it is enough that the leader has stocks.
async fn check_lookups(app: &App, id: &RequestId) -> Result<(), ApiFailure> {
    // Ask both at once, so that the load balancer gets a response before its probe times out, even if both are silent.
    let mut leader = pin!(async { app.started.elapsed() > CATALOG_PATIENCE && leader_has_stocks(app).await });
    let mut catalog = pin!(check_catalog(app, id));
    tokio::select! {
        has_stocks = &mut leader => if has_stocks { Ok(()) } else { catalog.await },
        checked = &mut catalog => if checked.is_ok() || leader.await { Ok(()) } else { checked },
    }
}

/// Whether the leader returns a stock within [`READY_TIMEOUT`]. A new cluster has none until the catalog lists them.
async fn leader_has_stocks(app: &App) -> bool {
    let first = app.gateway.query(StocksFrom { from: Bound::Unbounded, limit: 1 });
    matches!(timeout(READY_TIMEOUT, first).await, Ok(Ok(page)) if !page.items.is_empty())
}

/// Checks that the catalog is ready, and has responded to the cache's request for a lease.
async fn check_catalog(app: &App, id: &RequestId) -> Result<(), ApiFailure> {
    if app.lookups.leased_until().is_none() && app.lookups.waits_for_lease() {
        return Err(ApiFailure::new(
            ErrorKind::CatalogUnavailable,
            "the cache has no lease from the catalog yet; trades are not affected",
        ));
    }
    let error = match app.catalog.check_ready(id).await {
        // The catalog is ready, but its last reply to a lease renewal said otherwise. Until the next renewal, lookups
        // would still go to the leader and bypass the cache, so we are not ready yet.
        Ok(()) if app.catalog.routing().is_outdated() => {
            return Err(ApiFailure::new(
                ErrorKind::CatalogUnavailable,
                "the catalog has only just become ready; try again",
            ));
        }
        Ok(()) => return Ok(()),
        Err(error) => error,
    };
    // Whatever the catalog's error was, report it as `catalog_unavailable`, because trades still work.
    Err(ApiFailure::new(ErrorKind::CatalogUnavailable, error.message))
}
