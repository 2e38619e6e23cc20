//! Clients for the admin and health interfaces of replicas and of the catalog.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use bazaar_protocol::{
    Address, ReplicaId,
    api::{
        BootstrapStep, BootstrapView, Data, DigestView, Health, MemberChange, Members, Role, ServiceAddress, StockView,
        admin::{Finding, Inventory, ListingReceipt, ListingRequest, Transfer},
        leases::FrontendStatus,
    },
    config::{ClusterConfig, ReadConsistency, ReplicaConfig},
    internal::headers,
    status::raft_view::{EntryView, RaftView},
};
use bazaar_server::{Caller, dns};
use bazaar_shop::Listing;
use futures::future::join_all;
use reqwest::Response;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;

use crate::{
    api::frontend::{get_json, post_json, send, successful},
    output::exit::{CliError, Exit, Failure},
};

/// For health and membership: short, because a paused process must not delay the report on the others.
const LOOK_TIMEOUT: Duration = Duration::from_secs(2);
/// For inventories, digests and the Raft state, which can take a replica some time.
const CONTENT_TIMEOUT: Duration = Duration::from_secs(10);
/// For a backup or an audit: the replica reads its whole state before it answers.
const WHOLE_STATE_TIMEOUT: Duration = Duration::from_secs(600);
/// For a change of the leader, the members or a stock: longer than the server's own timeout.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(12);
/// How long to wait until all replicas are running and up to date.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
const HEALTHY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A replica that is further behind the leader has not caught up.
const LAG_ENTRIES_MAX: u64 = 100;

/// The replica with this id in the configuration.
pub fn configured(config: &ClusterConfig, id: ReplicaId) -> Result<&ReplicaConfig, CliError> {
    config.replica(id).map_err(|error| CliError::new(Exit::Usage, error.to_string()))
}

/// A client for one replica.
#[derive(Debug, Clone)]
pub struct Replica {
    pub id: ReplicaId,
    caller: Caller,
    service: Address,
    admin: Address,
}

impl Replica {
    pub fn new(config: &ReplicaConfig, caller: &Caller) -> Self {
        Self { id: config.id, caller: caller.clone(), service: config.service.clone(), admin: config.admin.clone() }
    }

    /// Clients for all replicas in the configuration.
    pub fn all(config: &ClusterConfig, caller: &Caller) -> Vec<Self> {
        config.replicas.iter().map(|replica| Self::new(replica, caller)).collect()
    }

    /// A voter that is not in the configuration, if its address is valid. Its admin address is unknown, so admin requests
    /// fail.
    pub fn of_voter(voter: &ServiceAddress, caller: &Caller) -> Option<Self> {
        let service: Address = voter.service.parse().ok()?;
        Some(Self { id: voter.id, caller: caller.clone(), admin: service.clone(), service })
    }

    /// The address of the service listener.
    pub fn service(&self) -> &Address {
        &self.service
    }

    /// `GET /health`.
    pub async fn health(&self) -> Result<Health, Failure> {
        self.data(&self.service, "/health", LOOK_TIMEOUT).await
    }

    /// Waits until the replica has applied the log up to an index.
    pub async fn wait_applied(&self, index: u64) -> Result<()> {
        let deadline = Instant::now() + HEALTHY_TIMEOUT;
        while self.health().await?.applied < Some(index) {
            if Instant::now() >= deadline {
                bail!(CliError::new(
                    Exit::Unavailable,
                    format!("replica {} does not catch up; see 'bazaar status'", self.id)
                ));
            }
            tokio::time::sleep(HEALTHY_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// `GET /readyz`; an error says why the replica is not ready.
    pub async fn ready(&self) -> Result<(), Failure> {
        ready(&self.caller, &self.caller.url(&self.service, "")).await
    }

    /// `GET /admin/raft`.
    pub async fn raft(&self) -> Result<RaftView, Failure> {
        self.data(&self.admin, "/admin/raft", CONTENT_TIMEOUT).await
    }

    /// `POST /admin/transfer`: makes this leader hand its leadership to another replica.
    pub async fn transfer(&self, to: ReplicaId) -> Result<(), Failure> {
        self.post::<Transfer>("/admin/transfer", &Transfer { to }, CHANGE_TIMEOUT).await.map(drop)
    }

    /// `GET /admin/backup`. The body of the response is the backup.
    pub async fn backup(&self) -> Result<Response, Failure> {
        let request = self.caller.get(self.caller.url(&self.admin, "/admin/backup"));
        let response = timeout(WHOLE_STATE_TIMEOUT, dns::send(request)).await.map_err(|_| Failure::Timeout)??;
        successful(response).await
    }

    /// `GET /admin/bootstrap`.
    pub async fn bootstrap_state(&self) -> Result<BootstrapView, Failure> {
        self.data(&self.admin, "/admin/bootstrap", LOOK_TIMEOUT).await
    }

    /// `POST /admin/bootstrap`.
    pub async fn bootstrap_step(&self, step: &BootstrapStep) -> Result<BootstrapView, Failure> {
        self.post("/admin/bootstrap", step, CHANGE_TIMEOUT).await
    }

    /// `GET /admin/members`.
    pub async fn members(&self) -> Result<Members, Failure> {
        self.data(&self.admin, "/admin/members", LOOK_TIMEOUT).await
    }

    /// `POST /admin/members`.
    pub async fn change_members(&self, change: &MemberChange) -> Result<Members, Failure> {
        self.post("/admin/members", change, CHANGE_TIMEOUT).await
    }

    /// `GET /admin/digest?number=N`.
    pub async fn digest(&self, number: u64) -> Result<DigestView, Failure> {
        self.data(&self.admin, &format!("/admin/digest?number={number}"), CONTENT_TIMEOUT).await
    }

    /// `GET /admin/inventory`.
    pub async fn inventory(&self) -> Result<Inventory, Failure> {
        self.data(&self.admin, "/admin/inventory", CONTENT_TIMEOUT).await
    }

    /// `GET /admin/audit`.
    pub async fn audit(&self) -> Result<Vec<Finding>, Failure> {
        self.data(&self.admin, "/admin/audit", WHOLE_STATE_TIMEOUT).await
    }

    /// `GET /admin/log?after=&limit=`.
    pub async fn log(&self, after: u64, limit: u64) -> Result<Vec<EntryView>, Failure> {
        self.data(&self.admin, &format!("/admin/log?after={after}&limit={limit}"), CONTENT_TIMEOUT).await
    }

    async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        timeout: Duration,
    ) -> Result<T, Failure> {
        let body: Data<T> = post_json(&self.caller, &self.caller.url(&self.admin, path), body, timeout).await?;
        Ok(body.data)
    }

    async fn data<T: DeserializeOwned>(&self, address: &Address, path: &str, timeout: Duration) -> Result<T, Failure> {
        let body: Data<T> = get_json(&self.caller, &self.caller.url(address, path), timeout).await?;
        Ok(body.data)
    }
}

/// Fails if no replica served a request and at least one denied it. Commands that try one replica after the other would
/// otherwise report an outage, or wait for its end.
pub fn must_be_permitted<'a, T: 'a>(
    responses: impl IntoIterator<Item = &'a Result<T, Failure>>,
) -> Result<(), CliError> {
    let failures: Option<Vec<&Failure>> = responses.into_iter().map(|response| response.as_ref().err()).collect();
    match failures.into_iter().flatten().find(|failure| failure.is_denied()) {
        Some(failure) => Err(CliError::caused_by(failure, format!("cannot access the replicas: {failure}"))),
        None => Ok(()),
    }
}

/// `GET /stocks` of the catalog or the frontend at a base URL. Also returns the cluster of the versions.
pub async fn stocks_at(
    caller: &Caller,
    base: &str,
    consistency: ReadConsistency,
) -> Result<(Vec<StockView>, Option<String>), Failure> {
    let url = match consistency {
        ReadConsistency::Strong => format!("{base}/stocks"),
        ReadConsistency::StaleOk => format!("{base}/stocks?consistency=stale"),
    };
    let response = send(caller.get(url).timeout(CONTENT_TIMEOUT)).await?;
    Ok((response.json::<Data<_>>()?.data, response.header(headers::CLUSTER_ID).map(str::to_owned)))
}

/// The response to a change of a stock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangeReceipt {
    pub stock_version: u64,
    /// How many more units are held than exist.
    pub shortfall: u64,
    /// Whether an earlier request with the same key made this change.
    pub replayed: bool,
}

/// `POST /admin/stocks` of the catalog or the frontend at a base URL. `cluster` is the one from which a required version is.
pub async fn change_stock(
    caller: &Caller,
    base: &str,
    listing: &Listing,
    cluster: Option<&str>,
) -> Result<ChangeReceipt, Failure> {
    let request = caller.post(format!("{base}/admin/stocks")).timeout(CHANGE_TIMEOUT);
    let mut request =
        request.header(headers::IDEMPOTENCY_KEY, listing.key.as_str()).json(&ListingRequest::from(listing));
    if let Some(cluster) = cluster {
        request = request.header(headers::CLUSTER_ID, cluster);
    }
    let response = successful(dns::send(request).await?).await?;
    let replayed = response.headers().contains_key(headers::IDEMPOTENCY_REPLAYED);
    let Data { data: ListingReceipt { stock_version, shortfall, .. } } = response.json().await?;
    Ok(ChangeReceipt { stock_version, shortfall, replayed })
}

/// `GET /readyz` of the process at a base URL; an error says why the process is not ready.
pub async fn ready(caller: &Caller, base: &str) -> Result<(), Failure> {
    probe(caller, &format!("{base}/readyz")).await
}

/// Succeeds if a `GET` of the URL does.
pub async fn probe(caller: &Caller, url: &str) -> Result<(), Failure> {
    let response = dns::send(caller.get(url).timeout(LOOK_TIMEOUT)).await?;
    successful(response).await.map(drop)
}

/// `GET /frontends` of the catalog.
pub async fn catalog_frontends(caller: &Caller, catalog: &Address) -> Result<Vec<FrontendStatus>, Failure> {
    let body: Data<Vec<FrontendStatus>> = get_json(caller, &caller.url(catalog, "/frontends"), LOOK_TIMEOUT).await?;
    Ok(body.data)
}

/// Fails if a replica is isolated. Waiting for it to catch up would be in vain.
pub fn must_be_connected(healths: &[Result<Health, Failure>]) -> Result<(), CliError> {
    let Some(Health { id, .. }) = healths.iter().flatten().find(|health| health.isolated) else { return Ok(()) };
    Err(CliError::new(Exit::Unavailable, format!("replica {id} is isolated; reconnect it with: bazaar cluster heal")))
}

/// Waits until one replica leads and all others follow it closely. Returns the leader.
pub async fn wait_healthy(replicas: &[Replica]) -> Result<ReplicaId> {
    let healths = join_all(replicas.iter().map(Replica::health)).await;
    must_be_permitted(&healths)?;
    must_be_connected(&healths)?;
    let deadline = Instant::now() + HEALTHY_TIMEOUT;
    loop {
        match healthy_leader(replicas).await {
            Ok(leader) => return Ok(leader),
            Err(problem) if Instant::now() >= deadline => {
                let seconds = HEALTHY_TIMEOUT.as_secs();
                let message = format!("the cluster is not healthy after {seconds} s: {problem}; see 'bazaar status'");
                bail!(CliError::new(Exit::Unavailable, message))
            }
            Err(_) => tokio::time::sleep(HEALTHY_POLL_INTERVAL).await,
        }
    }
}

async fn healthy_leader(replicas: &[Replica]) -> Result<ReplicaId> {
    let mut healths = Vec::with_capacity(replicas.len());
    for replica in replicas {
        let health = replica.health().await;
        healths.push(health.map_err(|failure| anyhow!("no response from replica {} ({failure})", replica.id))?);
    }
    let leader =
        healths.iter().find(|health| health.role == Role::Leader && health.ready).context("there is no leader")?;
    let last = leader.last_log_index.unwrap_or(0);
    let is_behind = |applied: Option<u64>| applied.unwrap_or(0) + LAG_ENTRIES_MAX < last;
    match healths.iter().find(|health| health.leader != Some(leader.id) || is_behind(health.applied)) {
        Some(health) => bail!("replica {} has not caught up", health.id),
        None => Ok(leader.id),
    }
}
