//! `GET /leader` and `GET /readyz`.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use axum::{extract::State, http::StatusCode, response::Response};
use bazaar_protocol::{
    ErrorKind, ReplicaId,
    api::{Data, LeaderView},
    config::ClusterConfig,
    query::StocksFrom,
};
use bazaar_server::{
    ApiFailure, Caller, Query, RequestId,
    openapi::{Ready, TEXT},
};
use serde::{Deserialize, de::IgnoredAny};
use tokio::sync::Mutex;
use utoipa::IntoParams;

use super::{App, LEADER_ERRORS, Timer, json};
use crate::lookup::fallback;

/// How long `/readyz` waits for a leader before it fails, in a frontend that has been ready before. A busy leader can
/// miss a health check, and load balancers would then drop all frontends at once. The wait is shorter than their usual
/// timeout of one second.
const LEADER_PATIENCE: Duration = Duration::from_millis(500);
/// How long a new frontend waits for the catalog before it is ready without one.
const CATALOG_PATIENCE: Duration = Duration::from_secs(3);
/// The time limit for testing whether a replica is reachable. It is enough for a new connection, which takes three
/// round trips.
const LINK_TIMEOUT: Duration = Duration::from_secs(1);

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

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ReadyQuery {
    /// Check only that this frontend reaches the replica with this id.
    #[param(value_type = Option<u64>)]
    replica: Option<ReplicaId>,
}

/// Tests the link to a replica for `GET /readyz?replica=`.
pub(crate) struct ReplicaLinks {
    caller: Caller,
    /// The URL of each replica's health. It is locked during a call, so that clients cannot flood the replica.
    urls: BTreeMap<ReplicaId, Mutex<String>>,
}

impl ReplicaLinks {
    /// Prepares the URL of `/health` for each replica in the configuration.
    pub(crate) fn new(caller: Caller, config: &ClusterConfig) -> Self {
        let urls = config
            .replicas
            .iter()
            .map(|replica| (replica.id, Mutex::new(caller.url(&replica.service, "/health"))))
            .collect();
        Self { caller, urls }
    }

    /// Fails unless the replica `id` answers a request for its health.
    async fn check(&self, id: ReplicaId) -> Result<(), ApiFailure> {
        let Some(url) = self.urls.get(&id) else {
            return Err(ApiFailure::new(
                ErrorKind::NotFound,
                format!("replica {id} is not in the configuration of this frontend"),
            ));
        };
        match self.caller.get_json::<IgnoredAny>(&url.lock().await, LINK_TIMEOUT).await {
            Ok(_) => Ok(()),
            Err(_) => Err(ApiFailure::new(ErrorKind::NoQuorum, format!("this frontend cannot reach replica {id}"))),
        }
    }
}

/// Check whether the service is ready
// Ready if there is a leader for trades, which also serves lookups while the catalog cannot. Only a new frontend waits
// for the catalog, so that its cache works from the first request on.
#[utoipa::path(
    get, path = "/readyz", operation_id = "get_readiness", tag = "probes",
    params(ReadyQuery),
    responses((
        status = 200, description = "Trades and lookups work.", body = inline(Ready), content_type = TEXT,
        example = "ready\n",
    )),
    extensions(("x-errors" = json!([LEADER_ERRORS, ErrorKind::NotFound, ErrorKind::CatalogUnavailable]))),
)]
pub(crate) async fn readyz(
    State(app): State<Arc<App>>,
    Query(query): Query<ReadyQuery>,
    id: RequestId,
) -> Result<&'static str, ApiFailure> {
    if let Some(id) = query.replica {
        return app.replicas.check(id).await.map(|()| "ready\n");
    }
    let started = Instant::now();
    let LeaderView { leader, ready, .. } = loop {
        match app.gateway.leader().await {
            Ok(view) => break view,
            // A frontend that has been ready before keeps trying for a moment, because the leader may only be busy.
            Err(_) if app.was_ready.load(Ordering::Relaxed) && started.elapsed() < LEADER_PATIENCE => {}
            Err(error) => return Err(error.into()),
        }
    };
    if !ready {
        let text = format!("replica {leader} leads, but no quorum stores new trades, or has space for them");
        return Err(ApiFailure::new(ErrorKind::NoQuorum, text));
    }
    if !app.was_ready.load(Ordering::Relaxed) {
        check_lookups(&app, &id).await?;
        app.was_ready.store(true, Ordering::Relaxed);
    }
    Ok("ready\n")
}

/// Checks that a newly started frontend can answer lookups. Normally the catalog must be ready, and must have answered
/// the cache's request for a lease. After [`CATALOG_PATIENCE`], it is enough that the leader has stocks.
async fn check_lookups(app: &App, id: &RequestId) -> Result<(), ApiFailure> {
    // The catalog may be down or slow for a long time, so after a while we accept the leader as the source of lookups.
    // The leader must have at least one stock, because a new cluster has none until the catalog has listed them.
    let first = StocksFrom { from: Bound::Unbounded, limit: 1 };
    if app.started.elapsed() > CATALOG_PATIENCE
        && fallback::read(&app.gateway, first).await.is_ok_and(|page| !page.items.is_empty())
    {
        return Ok(());
    }
    if app.lookups.leased_until().is_none() && app.lookups.waits_for_lease() {
        return Err(ApiFailure::new(
            ErrorKind::CatalogUnavailable,
            "the cache has no lease from the catalog yet; trades work",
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
