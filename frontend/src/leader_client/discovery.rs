//! Finds the leader. A search asks the replicas one after the other, and ends when one confirms that it leads.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bazaar_domain::{
    ApiError, ErrorKind, MonotonicTime, ReplicaId,
    api::{Health, LeaderView, Role, position::is_cluster_id},
};
use bazaar_service::CallError;

use crate::leader_client::state::{Effect, ProbeId};

/// If a replica takes longer to answer, the next one is asked as well.
pub const HEDGE_AFTER: Duration = Duration::from_millis(30);
/// Timeout of a health check, in addition to the time for its round trips.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// A health check on a new connection takes three round trips.
const PROBE_ROUND_TRIPS: u32 = 4;
/// First pause between two searches while requests wait. An election takes a few milliseconds.
pub const SEARCH_PAUSE_MIN: Duration = Duration::from_millis(5);
/// The pause doubles after each search, up to this limit.
pub const SEARCH_PAUSE_MAX: Duration = Duration::from_millis(50);
/// How often the other replicas are asked whether they lead, while the leader is slow.
pub const PROBE_OTHERS_EVERY: Duration = Duration::from_millis(25);
/// If only the followers can reach the leader, one of them is asked to take over at this interval. It is longer than an
/// election.
pub const ASK_TO_LEAD_AFTER: Duration = Duration::from_secs(1);

/// The confirmed leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    pub replica: ReplicaId,
    pub term: u64,
    /// The value of its last health check.
    pub quorum_ack_age_ms: Option<u64>,
}

impl Route {
    /// The response to clients. The driver adds the address and the cluster.
    pub fn view(&self) -> LeaderView {
        LeaderView {
            leader: self.replica,
            address: String::new(),
            term: self.term,
            ready: true,
            quorum_ack_age_ms: self.quorum_ack_age_ms,
            cluster_id: None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The search with this number.
    Search(u64),
    /// The regular check of the leader.
    Check,
    /// The leader is slow, so the other replicas are asked whether one of them leads.
    Others,
}

#[derive(Debug, Clone, Copy)]
struct Probe {
    replica: ReplicaId,
    started: MonotonicTime,
    purpose: Purpose,
}

impl Probe {
    fn is_of_search(&self) -> bool {
        matches!(self.purpose, Purpose::Search(_))
    }
}

#[derive(Debug)]
struct Search {
    number: u64,
    /// The replicas that were not asked yet, in order.
    remaining: Vec<ReplicaId>,
}

/// A leader that its followers can reach, but this frontend cannot.
#[derive(Debug, Clone, Copy)]
struct UnreachableLeader {
    leader: ReplicaId,
    /// When a follower is asked to take over.
    ask_at: MonotonicTime,
}

#[derive(Debug)]
pub struct LeaderProbe {
    /// Highest id first.
    replicas: Vec<ReplicaId>,
    check_every: Duration,
    /// Invariant: `route` and `search` are never set at the same time.
    route: Option<Route>,
    search: Option<Search>,
    /// Running health checks. For each replica there are at most three, one of each kind.
    probes: BTreeMap<ProbeId, Probe>,
    next_check: MonotonicTime,
    last_search_end: Option<MonotonicTime>,
    /// Consecutive searches without a result.
    failed_searches: u32,
    next_probe_of_others: MonotonicTime,
    /// The highest term of a confirmed leader.
    known_term: u64,
    /// The cluster of the last confirmed leader.
    cluster: Option<Arc<str>>,
    /// The cluster of each replica, according to its last answer.
    clusters: BTreeMap<ReplicaId, String>,
    /// The result of each replica's last health check: its role if it reported one, or why it did not answer.
    results: BTreeMap<ReplicaId, Result<Option<Role>, String>>,
    unreachable_leader: Option<UnreachableLeader>,
    /// The last measured round trip to each replica.
    round_trips: BTreeMap<ReplicaId, Duration>,
    next_probe: ProbeId,
    searches: u64,
    /// The number of the last search before the leader was lost.
    searches_before_loss: u64,
}

impl LeaderProbe {
    /// `check_every` is the interval between health checks of the leader.
    pub fn new(mut replicas: Vec<ReplicaId>, check_every: Duration) -> Self {
        replicas.sort_unstable_by(|a, b| b.cmp(a));
        Self {
            replicas,
            check_every,
            route: None,
            search: None,
            probes: BTreeMap::new(),
            next_check: MonotonicTime::ZERO,
            last_search_end: None,
            failed_searches: 0,
            next_probe_of_others: MonotonicTime::ZERO,
            known_term: 0,
            cluster: None,
            clusters: BTreeMap::new(),
            results: BTreeMap::new(),
            unreachable_leader: None,
            round_trips: BTreeMap::new(),
            next_probe: 0,
            searches: 0,
            searches_before_loss: 0,
        }
    }

    pub fn route(&self) -> Option<Route> {
        self.route
    }

    /// The cluster of the last confirmed leader.
    pub fn cluster(&self) -> Option<&Arc<str>> {
        self.cluster.as_ref()
    }

    /// The voters according to the last leader, or else the configured replicas.
    pub fn replicas(&self) -> &[ReplicaId] {
        &self.replicas
    }

    pub fn set_round_trip(&mut self, replica: ReplicaId, time: Duration) {
        self.round_trips.insert(replica, time);
    }

    fn round_trip(&self, replica: ReplicaId) -> Duration {
        self.round_trips.get(&replica).copied().unwrap_or_default()
    }

    /// Calls depend on this one, because even a leader on this host waits for its followers.
    pub fn longest_round_trip(&self) -> Duration {
        self.replicas.iter().map(|replica| self.round_trip(*replica)).max().unwrap_or_default()
    }

    /// Handles a replica's own report that it has become the leader and is ready.
    pub fn elected(&mut self, health: &Health, now: MonotonicTime) {
        // Only a search decides which cluster this frontend serves. The report can be old, so like a late response it
        // counts only with a higher term.
        if self.cluster.is_some() {
            self.handle_leader(Probe { replica: health.id, started: now, purpose: Purpose::Others }, health, now);
        }
    }

    pub fn is_searching(&self) -> bool {
        self.search.is_some()
    }

    /// Starts a search, unless one is running or the leader is known. The replica in `hint` is asked first.
    pub fn start_search(&mut self, hint: Option<ReplicaId>, now: MonotonicTime, effects: &mut Vec<Effect>) {
        if self.route.is_some() || self.search.is_some() {
            return;
        }
        self.searches += 1;
        // Skip replicas that have not yet answered an earlier search.
        let is_asked = |id: &ReplicaId| self.probes.values().any(|probe| probe.replica == *id && probe.is_of_search());
        let mut remaining: Vec<ReplicaId> = self.replicas.iter().copied().filter(|id| !is_asked(id)).collect();
        move_to_front(&mut remaining, hint);
        self.search = Some(Search { number: self.searches, remaining });
        self.probe_next(now, effects);
    }

    /// Called when a call to this replica failed. If it was the leader, a new search starts.
    pub fn drop_route(
        &mut self,
        replica: ReplicaId,
        hint: Option<ReplicaId>,
        now: MonotonicTime,
        effects: &mut Vec<Effect>,
    ) {
        if self.route.is_some_and(|route| route.replica == replica) {
            self.route = None;
            self.searches_before_loss = self.searches;
            self.start_search(hint, now, effects);
        }
    }

    /// Asks the other replicas whether one of them leads, because the leader is slow. If it is paused or has lost its
    /// network, its connections stay open, and only timeouts would show the failure.
    pub fn probe_others(&mut self, now: MonotonicTime, effects: &mut Vec<Effect>) {
        let Some(route) = self.route else { return };
        if now < self.next_probe_of_others {
            return;
        }
        self.next_probe_of_others = now.plus(PROBE_OTHERS_EVERY);
        let asked = |id: &ReplicaId| self.probes.values().any(|probe| probe.replica == *id);
        let others = self.replicas.iter().copied().filter(|id| *id != route.replica && !asked(id));
        for replica in others.collect::<Vec<_>>() {
            self.probe(replica, Purpose::Others, now, effects);
        }
    }

    /// The next time when [`Self::probe_others`] sends health checks.
    pub fn next_probe_of_others(&self) -> Option<MonotonicTime> {
        self.route.map(|_| self.next_probe_of_others)
    }

    /// If this is the regular check of the leader, makes its result count for nothing.
    pub fn forget_check(&mut self, id: ProbeId) {
        self.probes.retain(|known, probe| *known != id || probe.purpose != Purpose::Check);
    }

    /// Handles the result of a health check.
    pub fn probe_done(
        &mut self,
        id: ProbeId,
        result: Result<Health, CallError>,
        now: MonotonicTime,
        effects: &mut Vec<Effect>,
    ) {
        let Some(probe) = self.probes.remove(&id) else { return };
        let result = match result {
            Ok(health) if health.id != probe.replica => Err(format!("this is the address of replica {}", health.id)),
            Ok(health) => Ok(health),
            // A replica that answers with an error is reachable.
            Err(CallError::Api(error)) => {
                self.results.insert(probe.replica, Ok(None));
                return self.handle_non_leader(probe, error.leader, now, effects);
            }
            Err(error) => Err(error.to_string()),
        };
        let role = match &result {
            // It cannot be part of a quorum, and must not pass for a replica of a cluster that was never initialized.
            Ok(health) if health.is_damaged() => Err("damaged data".to_owned()),
            Ok(health) => Ok(Some(health.role)),
            Err(error) => Err(error.clone()),
        };
        self.results.insert(probe.replica, role);
        match result.as_ref().ok().and_then(|health| health.cluster_id.clone()) {
            Some(cluster) => self.clusters.insert(probe.replica, cluster),
            None => self.clusters.remove(&probe.replica),
        };
        match result {
            Ok(health) if self.is_other_cluster(&health) => self.handle_non_leader(probe, None, now, effects),
            Ok(health) if health.role == Role::Leader && health.ready => self.handle_leader(probe, &health, now),
            Ok(health) => {
                self.add_reported_leader(&health);
                self.check_leader_reachability(&health, now, effects);
                self.handle_non_leader(probe, health.leader, now, effects);
            }
            Err(_) => self.handle_non_leader(probe, None, now, effects),
        }
    }

    /// Sends the health checks that are due. If requests wait for a leader, searches follow each other quickly.
    pub fn tick(&mut self, has_waiting_requests: bool, now: MonotonicTime, effects: &mut Vec<Effect>) {
        if self.hedge_at().is_some_and(|at| now >= at) {
            self.probe_next(now, effects);
        }
        self.end_search_if_done(now);
        if self.search_at(has_waiting_requests).is_some_and(|at| now >= at) {
            self.start_search(None, now, effects);
        }
        if let Some(route) = self.route
            && self.check_at().is_some_and(|at| now >= at)
        {
            self.next_check = now.plus(self.check_every);
            self.probe(route.replica, Purpose::Check, now, effects);
        }
    }

    /// When [`Self::tick`] has to be called next.
    pub fn next_wake(&self, has_waiting_requests: bool) -> Option<MonotonicTime> {
        [self.hedge_at(), self.search_end_at(), self.search_at(has_waiting_requests), self.check_at()]
            .into_iter()
            .flatten()
            .min()
    }

    /// The error for requests that could not be sent to a leader.
    pub fn unavailable(&self) -> ApiError {
        if let Some(route) = self.route {
            // The health of the other replicas is not current, so do not report it.
            let message = format!("replica {} leads but did not accept the request in time; try again", route.replica);
            return ApiError::new(ErrorKind::NoLeader, message);
        }
        let total = self.replicas.len();
        let quorum = total / 2 + 1;
        let reachable = self.results.values().filter(|result| result.is_ok()).count();
        let joining = self.results.values().filter(|result| **result == Ok(Some(Role::Joining))).count();
        let (kind, reason) = if reachable < quorum {
            (ErrorKind::NoQuorum, format!("{reachable} of {total} replicas reachable, need {quorum}"))
        } else if joining == total {
            return ApiError::new(ErrorKind::NoLeader, "the cluster is not initialized; run 'bazaar init'");
        } else if let Some(UnreachableLeader { leader, .. }) = self.unreachable_leader {
            (ErrorKind::NoLeader, format!("replica {leader} leads, but this frontend cannot reach it"))
        } else {
            (ErrorKind::NoLeader, format!("no leader yet, {reachable} of {total} replicas reachable"))
        };
        let failures = self.results.iter().filter_map(|(id, result)| Some((id, result.as_ref().err()?)));
        let failures: Vec<String> = failures.map(|(id, error)| format!("replica {id}: {error}")).collect();
        let details = if failures.is_empty() { String::new() } else { format!(" ({})", failures.join(", ")) };
        ApiError::new(kind, format!("{reason}{details}; try again"))
    }

    /// Whether this replica belongs to another cluster and must be ignored. If a majority reports the new cluster and
    /// no replica reports the known one, the cluster was restored or replaced, and the frontend switches to it.
    fn is_other_cluster(&self, health: &Health) -> bool {
        let (Some(known), Some(cluster)) = (self.cluster.as_deref(), health.cluster_id.as_deref()) else {
            return false;
        };
        let count = |id: &str| self.clusters.values().filter(|reported| *reported == id).count();
        known != cluster && (count(known) > 0 || count(cluster) <= self.replicas.len() / 2)
    }

    fn handle_leader(&mut self, probe: Probe, health: &Health, now: MonotonicTime) {
        let is_current = match probe.purpose {
            Purpose::Search(number) => self.search.as_ref().is_some_and(|search| search.number == number),
            Purpose::Check => self.route.is_some_and(|route| route.replica == probe.replica),
            Purpose::Others => false,
        };
        // The ID must be valid in a header.
        let cluster = health.cluster_id.as_deref().filter(|id| is_cluster_id(id));
        let is_other = self.cluster.is_some() && self.cluster.as_deref() != cluster;
        // A leader that is busy with other clients answers after the end of each search. It would never be found again
        // unless a late response counted, provided that the question was asked after the leader was lost.
        let is_after_loss = matches!(probe.purpose, Purpose::Search(number) if number > self.searches_before_loss);
        let still_leads = self.route.is_none() && is_after_loss && health.term == self.known_term;
        // The replica may have failed since any other question, so such a response counts only if its term is higher.
        // Terms of different clusters cannot be compared.
        if is_current || (!is_other && (still_leads || health.term > self.known_term)) {
            self.known_term = health.term;
            if self.cluster.as_deref() != cluster {
                self.cluster = cluster.map(Arc::from);
            }
            self.route =
                Some(Route { replica: probe.replica, term: health.term, quorum_ack_age_ms: health.quorum_ack_age_ms });
            self.search = None;
            self.failed_searches = 0;
            self.unreachable_leader = None;
            self.next_check = now.plus(self.check_every);
            self.update_members(health);
        }
    }

    /// The leader knows the current members; the configuration can be outdated.
    fn update_members(&mut self, health: &Health) {
        if health.voters.is_empty() {
            return;
        }
        self.replicas = health.voters.iter().map(|voter| voter.id).collect();
        self.replicas.sort_unstable_by(|a, b| b.cmp(a));
        self.results.retain(|id, _| self.replicas.contains(id));
        // A removed replica is not asked again, so its last answer must not count any more.
        self.clusters.retain(|id, _| self.replicas.contains(id));
    }

    /// Adds a leader to the search that is missing in the configuration but reported by a follower.
    fn add_reported_leader(&mut self, health: &Health) {
        let unknown = health.leader.filter(|leader| !self.replicas.contains(leader));
        if let Some(leader) = unknown.filter(|leader| health.voters.iter().any(|voter| voter.id == *leader)) {
            self.replicas.push(leader);
            self.replicas.sort_unstable_by(|a, b| b.cmp(a));
            if let Some(search) = &mut self.search {
                search.remaining.push(leader);
            }
        }
    }

    /// If a follower can reach its leader but this frontend cannot, asks the follower after a while to take over. The
    /// leader decides, because other frontends may reach it.
    fn check_leader_reachability(&mut self, follower: &Health, now: MonotonicTime, effects: &mut Vec<Effect>) {
        let is_unreachable = |leader: &ReplicaId| matches!(self.results.get(leader), Some(Err(_)));
        let follows = self.route.is_none() && follower.role == Role::Follower && follower.ready;
        let leader = follower.leader.filter(|leader| follows && is_unreachable(leader));
        self.unreachable_leader = leader.map(|leader| match self.unreachable_leader {
            Some(known) if known.leader == leader && now < known.ask_at => known,
            known => {
                if known.is_some_and(|known| known.leader == leader) {
                    effects.push(Effect::AskToLead { replica: follower.id, leader });
                }
                UnreachableLeader { leader, ask_at: now.plus(ASK_TO_LEAD_AFTER) }
            }
        });
    }

    fn handle_non_leader(
        &mut self,
        probe: Probe,
        hint: Option<ReplicaId>,
        now: MonotonicTime,
        effects: &mut Vec<Effect>,
    ) {
        match (probe.purpose, &mut self.search) {
            (Purpose::Check, _) => self.drop_route(probe.replica, hint, now, effects),
            (Purpose::Search(number), Some(search)) if search.number == number => {
                let is_hint_next = move_to_front(&mut search.remaining, hint);
                if is_hint_next || self.newest_probe().is_none_or(|started| now >= started.plus(HEDGE_AFTER)) {
                    self.probe_next(now, effects);
                }
                self.end_search_if_done(now);
            }
            (Purpose::Search(_) | Purpose::Others, _) => {}
        }
    }

    /// Ends the search if all replicas were asked and each had time to answer. Waiting for the timeout would
    /// delay the next search whenever a replica is paused.
    fn end_search_if_done(&mut self, now: MonotonicTime) {
        if self.search_end_at().is_some_and(|at| now >= at) {
            self.search = None;
            self.failed_searches = self.failed_searches.saturating_add(1);
            self.last_search_end = Some(now);
        }
    }

    fn probe_next(&mut self, now: MonotonicTime, effects: &mut Vec<Effect>) {
        if let Some(search) = self.search.as_mut().filter(|search| !search.remaining.is_empty()) {
            let replica = search.remaining.remove(0);
            let purpose = Purpose::Search(search.number);
            self.probe(replica, purpose, now, effects);
        }
    }

    fn probe(&mut self, replica: ReplicaId, purpose: Purpose, now: MonotonicTime, effects: &mut Vec<Effect>) {
        self.next_probe += 1;
        self.probes.insert(self.next_probe, Probe { replica, started: now, purpose });
        let timeout = PROBE_TIMEOUT + self.round_trip(replica) * PROBE_ROUND_TRIPS;
        effects.push(Effect::Probe { probe: self.next_probe, replica, timeout });
    }

    /// When the newest unanswered health check of the current search was sent.
    fn newest_probe(&self) -> Option<MonotonicTime> {
        let number = self.search.as_ref()?.number;
        let of_search = self.probes.values().filter(|probe| probe.purpose == Purpose::Search(number));
        of_search.map(|probe| probe.started).max()
    }

    fn search_end_at(&self) -> Option<MonotonicTime> {
        let search = self.search.as_ref().filter(|search| search.remaining.is_empty())?;
        let open = self.probes.values().filter(|probe| probe.purpose == Purpose::Search(search.number));
        let due = open.map(|probe| probe.started.plus(HEDGE_AFTER + self.round_trip(probe.replica) * 2));
        Some(due.max().unwrap_or(MonotonicTime::ZERO))
    }

    fn hedge_at(&self) -> Option<MonotonicTime> {
        let search = self.search.as_ref().filter(|search| !search.remaining.is_empty());
        search.and_then(|_| self.newest_probe()).map(|started| started.plus(HEDGE_AFTER))
    }

    fn search_at(&self, has_waiting_requests: bool) -> Option<MonotonicTime> {
        if self.route.is_some() || self.search.is_some() {
            return None;
        }
        let doublings = self.failed_searches.saturating_sub(1).min(8);
        let pause = if has_waiting_requests {
            (SEARCH_PAUSE_MIN * (1 << doublings)).min(SEARCH_PAUSE_MAX)
        } else {
            self.check_every
        };
        Some(self.last_search_end.map_or(MonotonicTime::ZERO, |end| end.plus(pause)))
    }

    fn check_at(&self) -> Option<MonotonicTime> {
        let is_checking = self.probes.values().any(|probe| probe.purpose == Purpose::Check);
        if self.route.is_some() && !is_checking { Some(self.next_check) } else { None }
    }
}

/// Moves a replica to the front. Returns false if it is not in the list.
fn move_to_front(remaining: &mut [ReplicaId], hint: Option<ReplicaId>) -> bool {
    let position = hint.and_then(|hint| remaining.iter().position(|id| *id == hint));
    if let Some(position) = position {
        remaining[..=position].rotate_right(1);
    }
    position.is_some()
}
