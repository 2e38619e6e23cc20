//! Collects the state of all processes for the dashboard.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bazaar_protocol::{
    Address, MonotonicTime, ReplicaId,
    api::{Data, DigestView, Health, MemberView, Role, leases::FrontendStatus},
    config::ClusterConfig,
    status::{
        frontends,
        health::{Absence, FrontendReport, ReplicaReport, assess},
        raft_view::RaftView,
    },
};
use bazaar_server::{CallError, Caller, Clock, RequestId, telemetry::metrics::metrics_handle};
use futures::future::{join, join_all, join4};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::{
    control::{Control, ProcessState},
    history::{self, Orders},
    model::{ObservedOutage, ReplicaState, View, newest_leader, votes},
    traffic::{Counters, Meter},
};
use crate::{
    gateway::{Gateway, outages::Outage},
    lookup::catalog_client::CatalogClient,
};

/// The time limit for asking a process about its health. It is short, so that a paused process hardly delays the
/// update.
const HEALTH_TIMEOUT: Duration = Duration::from_millis(400);
/// Timeout of requests for the Raft state and the digest.
const DETAILS_TIMEOUT: Duration = Duration::from_millis(800);

/// Number of events kept per replica: enough for the failovers that are shown.
const EVENTS_KEPT_MAX: usize = 200;

/// Addresses of a replica.
#[derive(Debug, Clone)]
pub(crate) struct ReplicaAddresses {
    service: String,
    admin: String,
}

impl ReplicaAddresses {
    fn of(member: &MemberView) -> Self {
        Self { service: member.service.clone(), admin: member.admin.clone() }
    }
}

/// Asks the replicas and the catalog for their state, and builds a [`View`] from the answers.
pub(crate) struct Collector {
    gateway: Gateway,
    catalog: CatalogClient,
    /// The URL of the catalog's list of frontends.
    frontends_url: String,
    clock: Clock,
    caller: Caller,
    addresses: BTreeMap<ReplicaId, ReplicaAddresses>,
    /// The last Raft state that each replica has reported. The dashboard shows it while the replica is unreachable.
    last_known: BTreeMap<ReplicaId, RaftView>,
    meter: Meter,
}

impl Collector {
    /// Creates a collector that asks the replicas and the catalog in `config`. It learns of further replicas later.
    pub(crate) fn new(
        gateway: Gateway,
        catalog: CatalogClient,
        clock: Clock,
        caller: Caller,
        config: &ClusterConfig,
    ) -> Self {
        let address = |service: &Address, admin: &Address| ReplicaAddresses {
            service: service.to_string(),
            admin: admin.to_string(),
        };
        let addresses = config.replicas.iter().map(|replica| (replica.id, address(&replica.service, &replica.admin)));
        Self {
            gateway,
            catalog,
            frontends_url: caller.url(&config.catalog.service, "/frontends"),
            clock,
            caller,
            addresses: addresses.collect(),
            last_known: BTreeMap::new(),
            meter: Meter::default(),
        }
    }

    /// The admin address of each known replica.
    pub(crate) fn admins(&self) -> BTreeMap<ReplicaId, String> {
        self.addresses.iter().map(|(id, address)| (*id, address.admin.clone())).collect()
    }

    /// Forgets the earlier traffic. Call this when updates resume after a pause, because a rate over that pause would
    /// be misleading.
    pub(crate) fn reset_rates(&mut self) {
        self.meter.reset();
    }

    /// Asks all processes for their state, and returns the view for one update. A process that does not answer is shown
    /// as such, so this never fails. In a local cluster, `control` knows which of them are paused.
    pub(crate) async fn collect(&mut self, control: Option<&Control>) -> View {
        let is_paused = |process: &str| control.is_some_and(|control| control.state(process) == ProcessState::Paused);
        let healths = join_all(self.addresses.iter().map(async |(id, address)| {
            if is_paused(&format!("replica-{id}")) {
                return (*id, Err(Absence::Paused), Duration::ZERO);
            }
            self.health(*id, address).await
        }));
        let at_catalog = self.get::<Vec<FrontendStatus>>(&self.frontends_url, HEALTH_TIMEOUT);
        let (healths, catalog, frontend, at_catalog) =
            join4(healths, self.catalog(), self.frontend(), at_catalog).await;
        let voters = healths.iter().filter_map(|(_, health, _)| health.as_ref().ok()).filter(|health| votes(health));
        // Digests are comparable only at the same order number, so use the newest order that every voter has.
        let digest_number = voters.map(|health| health.orders).min().unwrap_or(0);
        // Under load, a log grows between two responses. The leader is asked last, so that no follower seems to be ahead.
        let (leaders, followers): (Vec<_>, Vec<_>) =
            healths.into_iter().partition(|(_, health, _)| health.as_ref().is_ok_and(|it| it.role == Role::Leader));
        let mut replicas = Vec::new();
        for group in [followers, leaders] {
            replicas.extend(join_all(group.into_iter().map(|health| self.fetch_details(health, digest_number))).await);
        }
        replicas.sort_by_key(|replica| replica.id);
        self.remember(&replicas);
        let at_unix_ms = unix_ms();
        let events = history::events(&replicas);
        let failovers = history::failovers(&replicas, &self.outages(), orders(&replicas, digest_number));
        let reports: Vec<ReplicaReport> = replicas.iter().map(|replica| replica.report(at_unix_ms)).collect();
        // Screen readers announce every change of the status, so they get one without the running time of the term.
        let steady: Vec<ReplicaReport> =
            reports.iter().map(|replica| ReplicaReport { leads_for: None, ..replica.clone() }).collect();
        let mut frontends = frontends::find(&reports, at_catalog.as_deref().ok());
        // Add this frontend's own report if it has a problem, or if no known frontend takes trades. It knows its own
        // state sooner than the replicas do.
        if frontend.is_some() || !frontends.iter().any(|known| known.takes_trades) {
            frontends.push(FrontendReport::new("of this dashboard", frontend.clone()));
        }
        let catalog_absence = match (&catalog, &at_catalog) {
            _ if is_paused("catalog") => Some(Absence::Paused),
            (Some(_), Err(error)) => Some(absence(error)),
            _ => None,
        };
        // The error of a request can contain the catalog's address.
        let catalog = catalog_absence.as_ref().map(|absence| absence.state().to_owned()).or(catalog);
        let assessed = |reports: &[ReplicaReport]| assess(reports, catalog.as_deref(), &frontends);
        View {
            at_unix_ms,
            condition: assessed(&reports),
            steady: assessed(&steady),
            route: self.gateway.route(),
            traffic: self.meter.read(at_unix_ms, Counters::parse(&metrics_handle().render())),
            replicas,
            catalog_absence,
            catalog_problem: catalog,
            frontend_problem: frontend,
            digest_number,
            failovers,
            events: events.into_iter().take(history::EVENTS_MAX).collect(),
        }
    }

    /// Asks one replica for its health. Returns its id, its answer or the reason why there is none, and the response
    /// time.
    async fn health(
        &self,
        id: ReplicaId,
        address: &ReplicaAddresses,
    ) -> (ReplicaId, Result<Health, Absence>, Duration) {
        let started = Instant::now();
        let health = match self.get::<Health>(&self.caller.url(&address.service, "/health"), HEALTH_TIMEOUT).await {
            Ok(health) if health.id != id => Err(Absence::Down("this is the address of another replica".to_owned())),
            result => result.map_err(|error| absence(&error)),
        };
        (id, health, started.elapsed())
    }

    /// Returns why the catalog is not ready, or `None` if it is.
    async fn catalog(&self) -> Option<String> {
        match timeout(self.with_travel(HEALTH_TIMEOUT), self.catalog.check_ready(&RequestId::fresh())).await {
            Ok(result) => result.err().map(|error| error.message),
            Err(_) => Some("timeout".into()),
        }
    }

    /// Returns why this frontend knows no leader for trades, or `None` if it knows one.
    async fn frontend(&self) -> Option<String> {
        match timeout(self.with_travel(HEALTH_TIMEOUT), self.gateway.leader()).await {
            Ok(Ok(_)) => None,
            Ok(Err(error)) => Some(error.message),
            Err(_) => Some("searching for the leader".into()),
        }
    }

    /// Adds the Raft state of a replica to its health, and its digest of the orders up to `number`. An unreachable
    /// replica keeps its last known Raft state.
    async fn fetch_details(
        &self,
        (id, health, round_trip): (ReplicaId, Result<Health, Absence>, Duration),
        number: u64,
    ) -> ReplicaState {
        let mut replica = ReplicaState {
            id,
            health,
            round_trip,
            raft: self.last_known.get(&id).cloned(),
            is_current: false,
            digest: None,
        };
        if !replica.is_reachable() {
            return replica;
        }
        let admin = self.caller.url(&self.addresses[&id].admin, "/admin");
        let (raft, digest) = join(
            self.get::<RaftView>(&format!("{admin}/raft"), DETAILS_TIMEOUT),
            self.get::<DigestView>(&format!("{admin}/digest?number={number}"), DETAILS_TIMEOUT),
        )
        .await;
        if let Ok(mut raft) = raft {
            // Keep only the newest events.
            raft.events.drain(..raft.events.len().saturating_sub(EVENTS_KEPT_MAX));
            replica.raft = Some(raft);
            replica.is_current = true;
        }
        replica.digest = digest.ok().filter(|digest| digest.number == number).map(|digest| digest.digest);
        replica
    }

    /// Extends a timeout by the time that a request needs to travel to the farthest replica and back.
    fn with_travel(&self, limit: Duration) -> Duration {
        limit + self.gateway.travel_time()
    }

    /// Fetches `url` and returns the field `data` of its JSON response. The timeout is `limit` plus the travel time.
    async fn get<T>(&self, url: &str, limit: Duration) -> Result<T, CallError>
    where
        Data<T>: DeserializeOwned,
    {
        let body: Data<T> = self.caller.get_json(url, self.with_travel(limit)).await?;
        Ok(body.data)
    }

    /// Stores the state of the replicas, and the addresses of members that are missing in the configuration.
    fn remember(&mut self, replicas: &[ReplicaState]) {
        for replica in replicas {
            let members = replica.raft.as_ref().map_or(&[][..], |raft| &raft.membership.members);
            for member in members {
                self.addresses.entry(member.id).or_insert_with(|| ReplicaAddresses::of(member));
            }
            self.last_known.extend(replica.raft.clone().map(|raft| (replica.id, raft)));
        }
        // The data of other replicas can be outdated, so only the leader can change a known address.
        let known = newest_leader(replicas).and_then(|leader| leader.raft.as_ref());
        let members = known.map_or(&[][..], |raft| &raft.membership.members);
        self.addresses.extend(members.iter().map(|member| (member.id, ReplicaAddresses::of(member))));
    }

    /// The gateway's outages, in wall clock time.
    fn outages(&self) -> Vec<ObservedOutage> {
        let now = self.clock.now();
        let now_ms = unix_ms();
        let wall = |moment: MonotonicTime| now_ms - now.since(moment).as_secs_f64() * 1_000.0;
        self.gateway.outages().iter().map(|outage| observed(outage, wall)).collect()
    }
}

/// What a failed request shows about a process.
fn absence(error: &CallError) -> Absence {
    match error {
        CallError::Timeout => Absence::Silent(error.to_string()),
        _ => Absence::Down(error.to_string()),
    }
}

/// Copies an outage, and converts its times with `wall` from the monotonic clock to milliseconds since 1970.
fn observed(outage: &Outage, wall: impl Fn(MonotonicTime) -> f64) -> ObservedOutage {
    ObservedOutage {
        lost: outage.lost,
        successor: outage.successor,
        last_contact: wall(outage.last_contact),
        noticed: wall(outage.noticed),
        found: outage.found.map(&wall),
        has_waited: outage.waited_from.is_some(),
        gap: outage.gap().map(|(begin, end)| (wall(begin), wall(end))),
        resent: outage.counts.resent,
        replayed: outage.counts.replayed,
        expired: outage.counts.expired,
        newest_order: outage.counts.newest_order,
    }
}

/// Returns the number of orders on the leader, and whether all reachable voters have the same digest. `number` is the
/// last order that these digests cover.
fn orders(replicas: &[ReplicaState], number: u64) -> Orders {
    let leader = newest_leader(replicas);
    let digests: Vec<Option<&str>> =
        replicas.iter().filter(|replica| replica.votes()).map(|replica| replica.digest.as_deref()).collect();
    let is_agreed =
        digests.first().is_some_and(|first| first.is_some() && digests.iter().all(|digest| digest == first));
    Orders {
        held: leader.and_then(|leader| Some(leader.health.as_ref().ok()?.orders)),
        agreed: if is_agreed { Some(number) } else { None },
    }
}

/// Milliseconds since 1970.
pub(crate) fn unix_ms() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64() * 1_000.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::fixtures::replica;

    #[test]
    fn replicas_agree_if_all_voters_have_the_same_digest() {
        let with = |id, digest: Option<&str>| ReplicaState { digest: digest.map(str::to_owned), ..replica(id) };
        let agreed = |replicas: &[ReplicaState]| orders(replicas, 9).agreed;
        assert_eq!(agreed(&[with(1, Some("a")), with(2, Some("a"))]), Some(9));
        assert_eq!(agreed(&[with(1, Some("a")), with(2, Some("b"))]), None);
        assert_eq!(agreed(&[with(1, Some("a")), with(2, None)]), None);
        assert_eq!(agreed(&[]), None);
        let mut joining = with(3, None);
        joining.health.as_mut().unwrap().role = Role::Learner;
        assert_eq!(agreed(&[with(1, Some("a")), with(2, Some("a")), joining]), Some(9));
    }

    #[test]
    fn of_two_leaders_the_one_with_the_higher_term_counts() {
        let leading = |id, term, held| {
            let mut replica = replica(id);
            let health = replica.health.as_mut().unwrap();
            health.role = Role::Leader;
            health.ready = true;
            health.term = term;
            health.orders = held;
            replica
        };
        let replicas = [leading(1, 7, 90), leading(2, 8, 100)];
        assert_eq!(newest_leader(&replicas).map(|leader| leader.id), Some(2));
        assert_eq!(orders(&replicas, 9).held, Some(100));
    }
}
