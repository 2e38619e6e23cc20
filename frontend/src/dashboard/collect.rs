//! Collects the state of all processes for the dashboard.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bazaar_protocol::{
    Address, MonotonicTime, ReplicaId,
    api::{Data, Health, MemberView, leases::FrontendStatus},
    config::ClusterConfig,
    status::{
        events::RaftEvent,
        frontends,
        health::{Absence, Audience, CatalogProblem, FrontendReport, Overview, ReplicaReport, assess},
        raft_view::RaftView,
    },
};
use bazaar_runtime::{CallError, Caller, Clock, telemetry::metrics::metrics_handle};
use futures::future::{join_all, join4};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::{
    control::{Control, ProcessState},
    history,
    model::{ObservedOutage, ReplicaState, View},
    traffic::{Counters, Meter},
};
use crate::{
    gateway::{Gateway, outages::Outage},
    lookup::catalog_client::CatalogClient,
};

/// The health check timeout. It is short, so that a paused process hardly delays the update.
pub(super) const HEALTH_TIMEOUT: Duration = Duration::from_millis(400);
/// Timeout of requests for the Raft state.
const DETAILS_TIMEOUT: Duration = Duration::from_millis(800);

/// Number of events kept per replica: enough for the incidents that are shown.
pub(super) const EVENTS_KEPT_MAX: usize = 200;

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

/// Asks the replicas and the catalog for their state, and builds a [`View`] from the responses.
pub(crate) struct Collector {
    gateway: Gateway,
    catalog: CatalogClient,
    /// The URL of the catalog's list of frontends.
    frontends_url: String,
    clock: Clock,
    caller: Caller,
    addresses: BTreeMap<ReplicaId, ReplicaAddresses>,
    /// The replicas at the last update. The dashboard keeps showing the log and the events of one that is unreachable.
    last_known: BTreeMap<ReplicaId, ReplicaState>,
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

    /// Resets the traffic history. Call this when updates resume after a pause, because a rate over that pause would
    /// be misleading.
    pub(crate) fn reset_rates(&mut self) {
        self.meter = Meter::default();
    }

    /// Asks all processes for their state, and returns the view for one update. A process that does not respond is
    /// shown as such, so this never fails. In a local cluster, `control` knows which of them are paused.
    pub(crate) async fn collect(&mut self, control: Option<&Control>) -> View {
        let is_paused = |process: &str| control.is_some_and(|control| control.state(process) == ProcessState::Paused);
        let healths = join_all(self.addresses.iter().map(async |(id, address)| {
            let is_paused = is_paused(&format!("replica-{id}"));
            let health = if is_paused { Err(Absence::Paused) } else { self.health(*id, address).await };
            ReplicaReport { id: *id, health }
        }));
        let at_catalog = self.get::<Vec<FrontendStatus>>(&self.frontends_url, HEALTH_TIMEOUT);
        let (healths, catalog, knows_leader, at_catalog) =
            join4(healths, self.catalog(), self.knows_leader(), at_catalog).await;
        let overview = Overview::new(healths);
        let leader = overview.ready_leader().map(|leader| leader.id);
        // Under load, a log grows between two responses. The leader is asked last, so that no follower seems to be ahead.
        let (leaders, followers): (Vec<_>, Vec<_>) =
            overview.reports().iter().partition(|report| Some(report.id) == leader);
        let mut replicas = Vec::new();
        for group in [followers, leaders] {
            replicas.extend(join_all(group.into_iter().map(|report| self.fetch_details(report))).await);
        }
        replicas.sort_by_key(|replica| replica.id);
        forget_lost_logs(&mut replicas, &overview);
        let of_leader = replicas.iter().find(|replica| Some(replica.id) == leader).and_then(|it| it.raft.as_ref());
        let members = of_leader.map(|raft| raft.membership.members.clone()).unwrap_or_default();
        self.remember(&replicas, &members);
        let at_unix_ms = unix_ms();
        let (incidents, incidents_left_out) = history::incidents(&replicas, &self.outages());
        let mut frontends = frontends::find(&overview, at_catalog.as_deref().ok());
        // Add this frontend's own report if it has a problem, or if no known frontend takes trades. It knows its own
        // state sooner than the replicas do.
        if !knows_leader || !frontends.iter().any(|known| known.accepts_trades) {
            frontends.push(FrontendReport::new("", (!knows_leader).then(|| "searching for the leader".into())));
        }
        let catalog_problem = match (catalog, &at_catalog) {
            _ if is_paused("catalog") => Some(CatalogProblem::Absent(Absence::Paused)),
            (Some(_), Err(error)) if let Some(why) = error.absence(error.to_string()) => {
                Some(CatalogProblem::Absent(why))
            }
            (reason, _) => reason.map(CatalogProblem::NotReady),
        };
        replicas.retain_mut(|replica| {
            replica.is_member = overview.voters().contains(&replica.id) || members.iter().any(|it| it.id == replica.id);
            replica.is_member || replica.is_reachable()
        });
        View {
            at_unix_ms,
            condition: assess(&overview, catalog_problem.as_ref(), &frontends, Audience::Public),
            leader,
            route: self.gateway.route(),
            traffic: self.meter.read(at_unix_ms, Counters::parse(&metrics_handle().render())),
            replicas,
            catalog_problem,
            knows_leader,
            incidents,
            incidents_left_out,
            warnings: warnings(&overview, control.is_some()),
        }
    }

    /// Asks one replica for its health.
    async fn health(&self, id: ReplicaId, address: &ReplicaAddresses) -> Result<Health, Absence> {
        let url = self.caller.url(&address.service, "/health");
        let response = match self.get::<Health>(&url, HEALTH_TIMEOUT).await {
            // The replica may just have been killed, and then refuses the next connection.
            Err(CallError::Broken(_)) => self.get(&url, HEALTH_TIMEOUT).await,
            response => response,
        };
        match response {
            Ok(health) if health.id != id => Err(Absence::Down("this is the address of another replica".to_owned())),
            result => {
                result.map_err(|error| error.absence(error.to_string()).unwrap_or(Absence::Down(error.to_string())))
            }
        }
    }

    /// Returns why the catalog is not ready, or `None` if it is.
    async fn catalog(&self) -> Option<String> {
        match timeout(self.with_travel(HEALTH_TIMEOUT), self.catalog.check_ready()).await {
            Ok(result) => result.err().map(|error| error.message),
            Err(_) => Some("timeout".into()),
        }
    }

    /// Whether this frontend knows a leader for trades.
    async fn knows_leader(&self) -> bool {
        matches!(timeout(self.with_travel(HEALTH_TIMEOUT), self.gateway.leader()).await, Ok(Ok(_)))
    }

    /// Adds the Raft state and the events of a replica to its health. An unreachable replica keeps the last known ones.
    async fn fetch_details(&self, report: &ReplicaReport) -> ReplicaState {
        let ReplicaReport { id, health } = report.clone();
        if health.is_ok() {
            let url = |path| self.caller.url(&self.addresses[&id].admin, path);
            if let Ok(mut events) = self.get::<Vec<RaftEvent>>(&url("/admin/events"), DETAILS_TIMEOUT).await
                && let Ok(raft) = self.get::<RaftView>(&url("/admin/raft"), DETAILS_TIMEOUT).await
            {
                events.drain(..events.len().saturating_sub(EVENTS_KEPT_MAX));
                return ReplicaState { id, health, raft: Some(raft), events, is_current: true, is_member: true };
            }
        }
        let (raft, events) =
            self.last_known.get(&id).map(|it| (it.raft.clone(), it.events.clone())).unwrap_or_default();
        ReplicaState { id, health, raft, events, is_current: false, is_member: true }
    }

    /// Extends a timeout by the round-trip time to the farthest replica.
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

    /// Stores the state of the replicas, and the addresses of members that are missing from the configuration.
    fn remember(&mut self, replicas: &[ReplicaState], of_leader: &[MemberView]) {
        for replica in replicas {
            let members = replica.raft.as_ref().map_or(&[][..], |raft| &raft.membership.members);
            for member in members {
                self.addresses.entry(member.id).or_insert_with(|| ReplicaAddresses::of(member));
            }
            self.last_known.insert(replica.id, replica.clone());
        }
        // Other replicas' data can be stale, so only the leader can change a known address.
        self.addresses.extend(of_leader.iter().map(|member| (member.id, ReplicaAddresses::of(member))));
    }

    /// The gateway's outages, in wall clock time.
    fn outages(&self) -> Vec<ObservedOutage> {
        let now = self.clock.now();
        let now_ms = unix_ms();
        let wall = |moment: MonotonicTime| now_ms - now.since(moment).as_secs_f64() * 1_000.0;
        self.gateway.outages().iter().map(|outage| observed(outage, wall)).collect()
    }
}

/// Copies an outage, and converts its times with `wall` from the monotonic clock to milliseconds since the Unix epoch.
fn observed(outage: &Outage, wall: impl Fn(MonotonicTime) -> f64) -> ObservedOutage {
    ObservedOutage {
        lost: outage.lost,
        successor: outage.successor,
        last_contact: wall(outage.last_contact),
        noticed: wall(outage.noticed),
        found: outage.found.map(&wall),
        gap: outage.gap().map(|(begin, end)| (wall(begin), wall(end))),
    }
}

/// Drops the last known Raft state of a replica that has lost its data since, or whose cluster was replaced by another.
fn forget_lost_logs(replicas: &mut [ReplicaState], overview: &Overview) {
    let cluster = overview.ready_leader().and(overview.cluster_id());
    for replica in replicas {
        let is_lost = replica.is_empty() || replica.health.as_ref().is_ok_and(Health::has_unusable_data);
        let is_foreign = replica.health.as_ref().is_ok_and(|health| overview.is_foreign(health));
        let is_replaced = replica.raft.as_ref().zip(cluster).is_some_and(|(raft, id)| *id != raft.cluster_id);
        if is_foreign || is_replaced || (is_lost && !replica.is_current) {
            replica.raft = None;
            replica.events.clear();
        }
    }
}

/// Returns one line for each distinct warning of `bazaar status`. A warning can name files, hosts and tokens, and the
/// page may be public. So unless the cluster `is_local`, the line names only the processes.
fn warnings(overview: &Overview, is_local: bool) -> BTreeSet<String> {
    let mut processes: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (process, texts) in overview.healths().flat_map(|health| &health.warnings) {
        // The name of a frontend includes its address.
        let name = if process.starts_with("frontend") { "a frontend" } else { process };
        for text in texts {
            processes.entry(if is_local { text } else { "run 'bazaar status' to read it" }).or_default().insert(name);
        }
    }
    let line = |(text, names)| format!("Warning from {}: {text}", Vec::<&str>::from_iter(names).join(", "));
    processes.into_iter().map(line).collect()
}

/// Milliseconds since the Unix epoch.
pub(crate) fn unix_ms() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64() * 1_000.0
}

#[cfg(test)]
mod tests {
    use bazaar_protocol::{
        api::{ReplicaProblem, Role},
        status::events::EventDetails,
    };

    use super::*;
    use crate::dashboard::fixtures::replica;

    #[test]
    fn a_log_is_not_shown_once_its_replica_has_lost_it_or_has_missed_a_restore() {
        let of = |cluster: &str, id| {
            let mut replica = replica(id);
            replica.health.as_mut().unwrap().cluster_id = cluster.parse().ok();
            replica.raft.as_mut().unwrap().cluster_id = cluster.parse().unwrap();
            replica
        };
        let last_known = |cluster, health| ReplicaState { health, is_current: false, ..of(cluster, 1) };
        let empty = || Ok(Health::new(1, Role::Joining));
        let corrupt = Ok(Health {
            problems: vec![ReplicaProblem { id: 1, problem: "corrupt".into(), cause: None }],
            ..Health::new(1, Role::Joining)
        });
        for (situation, first, has_leader, is_shown) in [
            ("it has missed a restore", of("old", 1), true, false),
            ("it has missed a restore, and nobody leads", of("old", 1), false, false),
            ("it is down", last_known("new", Err(Absence::Paused)), true, true),
            ("it was down during a restore", last_known("old", Err(Absence::Paused)), true, false),
            ("no leader confirms that restore", last_known("old", Err(Absence::Paused)), false, true),
            ("only its admin listener is down", last_known("new", of("new", 1).health), true, true),
            ("it was wiped", last_known("new", empty()), true, false),
            ("its data is corrupt", last_known("new", corrupt), true, false),
            ("it has joined since its health check", ReplicaState { health: empty(), ..of("new", 1) }, true, true),
        ] {
            let mut replicas = [first, of("new", 2), of("new", 3)];
            replicas[0].events.push(RaftEvent::new(0, 7, EventDetails::Resumed));
            replicas[2].health.as_mut().unwrap().ready = has_leader;
            let reports = replicas.iter().map(|it| ReplicaReport { id: it.id, health: it.health.clone() });
            let overview = Overview::new(reports.collect());
            forget_lost_logs(&mut replicas, &overview);
            assert_eq!(replicas[0].events.len(), usize::from(is_shown), "{situation}");
            assert_eq!(replicas.map(|it| it.raft.is_some()), [is_shown, true, true], "{situation}");
        }
    }

    #[test]
    fn every_warning_is_announced_but_only_a_local_cluster_shows_its_text() {
        let mut report = ReplicaReport { id: 1, health: replica(1).health };
        let heard = ["catalog", "frontend 10.0.0.1:80"].map(|name| (name.into(), vec!["/srv is full".into()]));
        report.health.as_mut().unwrap().warnings = heard.into();
        let shown = |is_local| Vec::from_iter(warnings(&Overview::new(vec![report.clone(); 2]), is_local));
        assert_eq!(shown(true), ["Warning from a frontend, catalog: /srv is full"]);
        assert_eq!(shown(false), ["Warning from a frontend, catalog: run 'bazaar status' to read it"]);
    }

    #[test]
    fn an_outage_keeps_its_replicas_and_each_of_its_times_on_the_wall_clock() {
        let at = MonotonicTime::from_millis;
        let outage = Outage {
            lost: 3,
            last_contact: at(20),
            last_response: Some(at(10)),
            noticed: at(30),
            waited_from: Some(at(15)),
            successor: Some(2),
            found: Some(at(40)),
            first_response: Some(at(50)),
        };
        let expected = ObservedOutage {
            lost: 3,
            successor: Some(2),
            last_contact: 1_020.0,
            noticed: 1_030.0,
            found: Some(1_040.0),
            gap: Some((1_015.0, 1_050.0)),
        };
        assert_eq!(observed(&outage, |moment| 1_000.0 + moment.since(at(0)).as_millis() as f64), expected);
    }
}
