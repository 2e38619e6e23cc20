//! What a replica knows about the catalog, which is the *holder* of the leader's leases: which process it is, and how
//! much it has delayed trades. A catalog that delays them too much gets no lease for a while (lease rule R10).

use std::{sync::Arc, time::Duration};

use bazaar_protocol::{
    ApiError, ErrorKind, MonotonicTime,
    api::leases::HolderStatus,
    config::LeaseConfig,
    delay_budget::{DelayBudget, Holder},
    internal::{CatalogToReplica, ReplicaToCatalog},
};
use bazaar_runtime::{
    Clock,
    link::{Link, LinkSender},
};
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// The maximum number of new links that may wait for the publish task. The task uses only the newest.
const NEW_LINKS_MAX: usize = 4;

/// A replica's end of the link over which it sends the catalog changed stocks and leases.
pub type CatalogLink = Link<ReplicaToCatalog, CatalogToReplica>;

/// Accepts the catalog's links, keeps a second catalog out, and decides whether the catalog is fast enough for a lease.
pub struct CatalogHolder {
    pub(super) leases: LeaseConfig,
    clock: Clock,
    links: mpsc::Sender<CatalogLink>,
    known: Mutex<Known>,
}

/// The mutable part of a [`CatalogHolder`]. An *incarnation* is a number that identifies one run of a catalog process.
struct Known {
    /// The newest connection, open or not.
    link: Option<LinkSender<ReplicaToCatalog>>,
    /// The incarnation of the catalog that opened `link`.
    incarnation: u64,
    /// The incarnation of the catalog that got the newest lease.
    leased_to: u64,
    /// The time by which all granted leases will have ended.
    leases_end: MonotonicTime,
    /// A second catalog whose link was rejected: its incarnation, and until when it is assumed to be running.
    rival: Option<(u64, MonotonicTime)>,
    /// Until this time, the status reports that the catalog is losing contact. A gap in its lease requests extends the
    /// time, so that operators also see a link that fails intermittently.
    interrupted_until: MonotonicTime,
    /// The moving average of the time from proposing an entry to applying it; `None` before the first proposal.
    commit_time: Option<Duration>,
    /// Tracks how long trades have waited for the catalog, and suspends its leases if the total exceeds the budget.
    budget: DelayBudget,
}

impl Known {
    /// Describes the catalog for the delay budget: its round trip, and how long a trade usually takes without it.
    fn holder(&self, incarnation: u64) -> Holder {
        let round_trip = self.link.as_ref().and_then(LinkSender::round_trip).unwrap_or_default();
        Holder { incarnation, round_trip, usual: self.commit_time.unwrap_or(round_trip) }
    }
}

impl CatalogHolder {
    /// Creates the holder, and the queue from which the publish task takes the links that [`Self::connect`] accepts.
    pub fn new(leases: LeaseConfig, clock: Clock) -> (Arc<Self>, mpsc::Receiver<CatalogLink>) {
        let (links, accepted) = mpsc::channel(NEW_LINKS_MAX);
        let budget = DelayBudget::new(leases, clock.now());
        let known = Known {
            link: None,
            incarnation: 0,
            leased_to: 0,
            leases_end: MonotonicTime::ZERO,
            rival: None,
            interrupted_until: MonotonicTime::ZERO,
            commit_time: None,
            budget,
        };
        (Arc::new(Self { leases, clock, links, known: Mutex::new(known) }), accepted)
    }

    /// Accepts a new link from the catalog process `incarnation`, and closes the previous link.
    ///
    /// # Errors
    /// `overloaded` while another catalog may hold a lease.
    pub fn connect(&self, incarnation: u64, link: CatalogLink) -> Result<(), ApiError> {
        let mut known = self.known.lock();
        let may_be_leased = known.budget.silent_for(self.clock.now()) < self.leases.granted(self.leases.ttl());
        if known.link.is_some() && known.incarnation != incarnation && may_be_leased {
            // Reject a second catalog, because it would expose changes that the first one does not show. A catalog that
            // merely restarted loses nothing by this wait: after a start, it must stay silent for the length of a lease
            // anyway (lease rule R6).
            known.rival = Some((incarnation, self.clock.now().plus(self.leases.granted(self.leases.ttl()))));
            let text = "another catalog was connected less than a lease ago; if this persists, stop one of them";
            return Err(ApiError::new(ErrorKind::Overloaded, text));
        }
        let sender = link.sender();
        let busy =
            |_| ApiError::new(ErrorKind::Overloaded, "this replica cannot accept a connection right now; try again");
        self.links.try_send(link).map_err(busy)?;
        if let Some(replaced) = known.link.replace(sender) {
            replaced.close();
        }
        if known.incarnation != incarnation {
            known.interrupted_until = MonotonicTime::ZERO;
        }
        known.incarnation = incarnation;
        // If this catalog was rejected as a second one before, it is now the only one, and no longer a rival.
        known.rival.take_if(|(rival, _)| *rival == incarnation);
        Ok(())
    }

    /// Whether a catalog of this cluster has connected since startup.
    pub fn has_connected(&self) -> bool {
        self.known.lock().link.is_some()
    }

    /// Whether a second catalog has recently tried to connect. An earlier leader may have served that one, so the
    /// connected catalog cannot vouch for all caches. Then neither gets a lease, and entries are released only when the
    /// existing leases expire (lease rule R3).
    pub(super) fn has_rival(&self) -> bool {
        self.known.lock().rival.is_some_and(|(_, until)| self.clock.now() < until)
    }

    /// Records that an entry `took` this long from its proposal until it was applied. The value enters a moving average
    /// with a weight of one quarter.
    pub fn commit_took(&self, took: Duration) {
        let mut known = self.known.lock();
        known.commit_time = Some((known.commit_time.unwrap_or(took) * 3 + took) / 4);
    }

    /// The average time from proposing an entry until it is applied; zero before the first proposal.
    pub(super) fn commit_time(&self) -> Duration {
        self.known.lock().commit_time.unwrap_or_default()
    }

    /// Updates the delay budget, and notes if the catalog has stopped requesting leases. Call this at each renewal
    /// interval.
    pub(super) fn tick(&self) {
        let mut known = self.known.lock();
        let now = self.clock.now();
        known.budget.tick(now);
        // The catalog has not requested a lease for most of a TTL. Report that as a problem for the next two TTLs.
        if known.budget.silent_for(now) > self.leases.ttl() * 3 / 4 {
            known.interrupted_until = now.plus(self.leases.ttl() * 2);
        }
    }

    /// Records that the catalog requested a lease, and returns whether it may have one. It may not while it is
    /// suspended for delaying trades, or while a second catalog is running.
    pub(super) fn admits(&self) -> bool {
        let mut known = self.known.lock();
        let holder = known.holder(known.incarnation);
        let was_suspended = known.budget.is_suspended();
        let admits = known.budget.admits(holder, self.clock.now());
        if admits && was_suspended {
            tracing::info!("resuming lease grants to the catalog");
        }
        drop(known);
        admits && !self.has_rival()
    }

    #[cfg(test)]
    pub(super) fn is_suspended(&self) -> bool {
        self.known.lock().budget.is_suspended()
    }

    /// Records that the connected catalog has just been granted a lease of this duration.
    pub(super) fn granted(&self, duration: Duration) {
        let mut known = self.known.lock();
        let end = self.clock.now().plus(self.leases.granted(duration));
        // An earlier lease may outlast the new one.
        known.leases_end = known.leases_end.max(end);
        known.leased_to = known.incarnation;
    }

    /// Records that the catalog has just acknowledged a change. `due` is the earliest time at which it could have done
    /// so, and the time since then counts as its delay. Too much delay suspends the catalog's leases.
    pub(super) fn acknowledged(&self, due: MonotonicTime) {
        let mut known = self.known.lock();
        let now = self.clock.now();
        let holder = known.holder(known.leased_to);
        let was_suspended = known.budget.is_suspended();
        // Trades had to wait only while the catalog held a lease.
        let delay_under_lease = now.min(known.leases_end).since(due);
        known.budget.charge(holder, now.since(due), delay_under_lease, now);
        if known.budget.is_suspended() && !was_suspended {
            tracing::warn!(
                round_trip = ?holder.round_trip,
                commit_time = ?holder.usual,
                "the catalog has delayed trades; it gets no lease until it responds quickly"
            );
        }
    }

    /// The state of the catalog's link, for a follower's health report. A follower grants no leases, but the link still
    /// matters: without it, a failover to this replica would be slow.
    pub fn status_as_follower(&self) -> HolderStatus {
        let known = self.known.lock();
        let now = self.clock.now();
        let round_trip = known.link.as_ref().and_then(LinkSender::round_trip);
        let problem = if now < known.interrupted_until { Some("loses contact".into()) } else { None };
        HolderStatus { is_slow: problem.is_some(), problem, ..known.budget.status(round_trip, now) }
    }

    /// The state of the catalog's link, for the leader's health report: its round trip, and any problem.
    pub fn status(&self) -> HolderStatus {
        let has_rival = self.has_rival();
        let known = self.known.lock();
        match known.link.as_ref().filter(|link| link.is_open()) {
            Some(link) if has_rival => HolderStatus {
                problem: Some("a second catalog is running; stop one".into()),
                is_slow: false,
                ..known.budget.status(link.round_trip(), self.clock.now())
            },
            Some(link) => known.budget.status(link.round_trip(), self.clock.now()),
            None => HolderStatus::disconnected("not connected to the leader"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use axum::response::Response;
    use bazaar_protocol::internal::CatalogHello;
    use bazaar_runtime::{link::Hello, security::tls::Identity};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);
    const RIVAL: &str = "a second catalog is running; stop one";

    /// A holder that never takes a slow test for a stall of its own.
    fn with_ttl(ttl: Duration) -> (Arc<CatalogHolder>, mpsc::Receiver<CatalogLink>) {
        let leases = LeaseConfig { ttl_ms: ttl.as_millis() as u64, renew_ms: 86_400_000, ..LeaseConfig::default() };
        CatalogHolder::new(leases, Clock::start())
    }

    /// The link stays open as long as the response exists, unless the holder closes it.
    fn connect(holder: &CatalogHolder, incarnation: u64) -> Result<(LinkSender<ReplicaToCatalog>, Response), ApiError> {
        let details = CatalogHello { incarnation };
        let hello =
            Hello { from: Identity::Catalog, to: Identity::Replica(1), cluster: None, binary_version: 1, details };
        let (response, link) = hello.accept(&"c".parse().unwrap());
        let sender = link.sender();
        holder.connect(incarnation, link).map(|()| (sender, response))
    }

    fn problem(status: HolderStatus) -> (Option<String>, bool) {
        (status.problem, status.is_slow)
    }

    #[tokio::test]
    async fn a_new_link_replaces_the_old_one_unless_too_many_are_waiting() {
        let (holder, _links) = with_ttl(HOUR);
        let disconnected = HolderStatus::disconnected("not connected to the leader");
        assert_eq!((holder.has_connected(), holder.status()), (false, disconnected.clone()));
        let links = [(); NEW_LINKS_MAX].map(|()| connect(&holder, 1).unwrap());
        let refused = connect(&holder, 1).map(drop).unwrap_err();
        assert!(refused.kind == ErrorKind::Overloaded && refused.message.contains("cannot accept"), "{refused}");
        let ((newest, _), replaced) = links.split_last().unwrap();
        assert!(newest.is_open() && !replaced.iter().any(|(link, _)| link.is_open()));
        assert_eq!(problem(holder.status()), (None, false));
        newest.close();
        assert_eq!((holder.has_connected(), holder.status()), (true, disconnected));
    }

    #[tokio::test]
    async fn a_second_catalog_is_reported_and_stops_all_leases_for_the_length_of_one() {
        let (holder, _links) = with_ttl(HOUR);
        let (first, _open) = connect(&holder, 1).unwrap();
        assert!(holder.admits());
        let refused = connect(&holder, 2).map(drop).unwrap_err();
        assert!(refused.kind == ErrorKind::Overloaded && refused.message.contains("another catalog"), "{refused}");
        assert!(first.is_open() && !holder.admits());
        assert_eq!(problem(holder.status()), (Some(RIVAL.into()), false));

        let (_, until) = holder.known.lock().rival.unwrap();
        assert!(until.since_origin() >= HOUR * 11 / 10, "the margin for clock drift is missing");
        holder.known.lock().rival = Some((2, holder.clock.now()));
        assert!(holder.admits());
        assert_eq!(problem(holder.status()), (None, false));
    }

    /// The first catalog may still be running, and its frontends may still use their caches.
    #[tokio::test]
    async fn a_second_catalog_is_refused_even_if_the_link_of_the_first_has_closed() {
        let (holder, _links) = with_ttl(HOUR);
        let (first, _open) = connect(&holder, 1).unwrap();
        assert!(holder.admits());
        first.close();
        let refused = connect(&holder, 2).map(drop).unwrap_err();
        assert!(refused.kind == ErrorKind::Overloaded && refused.message.contains("another catalog"), "{refused}");
    }

    #[tokio::test]
    async fn a_catalog_that_takes_over_from_a_silent_one_starts_without_its_problems() {
        // Without a TTL, no catalog can still hold a lease.
        let (holder, _links) = with_ttl(Duration::ZERO);
        let later = holder.clock.now().plus(HOUR);
        let loses_contact = || problem(holder.status_as_follower()) == (Some("loses contact".into()), true);
        connect(&holder, 1).unwrap();
        holder.known.lock().rival = Some((2, later));
        holder.known.lock().interrupted_until = later;
        connect(&holder, 1).unwrap();
        assert!(holder.has_rival() && loses_contact());
        connect(&holder, 2).unwrap();
        assert!(!holder.has_rival());
        assert_eq!(problem(holder.status_as_follower()), (None, false));
    }

    #[tokio::test]
    async fn a_gap_in_the_lease_requests_is_remembered_for_two_leases() {
        let ttl = Duration::from_millis(4);
        let [(silent, _links), (punctual, _)] = [ttl, HOUR].map(with_ttl);
        tokio::time::sleep(ttl).await;
        let before = silent.clock.now();
        silent.tick();
        punctual.tick();
        let until = silent.known.lock().interrupted_until;
        assert!((before.plus(2 * ttl)..=silent.clock.now().plus(2 * ttl)).contains(&until));
        assert_eq!(problem(punctual.status_as_follower()), (None, false));

        let _open = connect(&silent, 1).unwrap();
        assert_eq!(problem(silent.status()), (Some("lease renewals are not arriving".into()), true));
        silent.known.lock().interrupted_until = silent.clock.now();
        assert_eq!(problem(silent.status_as_follower()), (None, false), "the gap is forgotten");
    }

    #[test]
    fn a_new_commit_time_counts_for_a_quarter_of_the_average() {
        let (holder, _links) = with_ttl(HOUR);
        assert_eq!(holder.commit_time(), Duration::ZERO);
        for (took, average) in [(8, 8), (48, 18), (2, 14)] {
            holder.commit_took(Duration::from_millis(took));
            assert_eq!(holder.commit_time(), Duration::from_millis(average));
            let usual = holder.known.lock().holder(1).usual;
            assert_eq!(usual, Duration::from_millis(average), "the delay budget allows for it");
        }
    }

    #[tokio::test]
    async fn only_a_delay_under_a_lease_suspends_the_catalog_and_only_a_new_process_is_forgiven() {
        let ttl = Duration::from_millis(20);
        let [leased, restarted, unleased] = [(); 3].map(|()| with_ttl(ttl));
        for (holder, _) in [&leased, &restarted, &unleased] {
            connect(holder, 1).unwrap();
        }
        for (holder, _) in [&leased, &restarted] {
            holder.granted(HOUR);
            // A shorter lease does not end the first one.
            holder.granted(Duration::ZERO);
        }
        tokio::time::sleep(2 * ttl).await;
        connect(&restarted.0, 2).unwrap();
        let suspended_at = Instant::now();
        let suspended = [&leased, &restarted, &unleased].map(|(holder, _)| {
            holder.acknowledged(MonotonicTime::ZERO);
            holder.is_suspended()
        });
        assert_eq!(suspended, [true, true, false]);
        assert!(restarted.0.admits() && unleased.0.admits());
        assert!(!leased.0.admits() || suspended_at.elapsed() >= 3 * ttl, "the suspension has ended early");
    }

    #[test]
    fn silence_counts_from_the_start_or_the_last_request_and_a_lease_from_its_grant() {
        let clock = Clock::start();
        let leases = LeaseConfig::default();
        let started = clock.now();
        let (holder, _links) = CatalogHolder::new(leases, clock);
        let silent_at = |time| holder.known.lock().budget.silent_for(time);
        assert_eq!(silent_at(started), Duration::ZERO);
        let asked = clock.now();
        assert!(holder.admits());
        assert_eq!(silent_at(asked), Duration::ZERO);

        holder.granted(HOUR);
        let end = holder.known.lock().leases_end;
        let with_margin = HOUR * 11 / 10;
        assert!((asked.plus(with_margin)..=clock.now().plus(with_margin)).contains(&end), "{end:?}");
    }
}
