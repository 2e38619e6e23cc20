//! What a replica knows about the catalog: which process it is, and how much it has delayed trades (R10).

use std::{sync::Arc, time::Duration};

use bazaar_protocol::{
    ApiError, ErrorKind, MonotonicTime,
    api::leases::HolderStatus,
    config::LeaseConfig,
    delay_budget::{DelayBudget, Holder},
    internal::{CatalogToReplica, ReplicaToCatalog},
};
use bazaar_server::{
    Clock,
    link::{Link, LinkSender},
};
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// New connections that wait for the publish task, which keeps only the newest.
const NEW_LINKS_MAX: usize = 4;

pub type CatalogLink = Link<ReplicaToCatalog, CatalogToReplica>;

pub struct CatalogHolder {
    pub(super) leases: LeaseConfig,
    clock: Clock,
    links: mpsc::Sender<CatalogLink>,
    known: Mutex<Known>,
}

struct Known {
    /// The newest connection, open or not.
    link: Option<LinkSender<ReplicaToCatalog>>,
    /// The incarnation that opened it.
    incarnation: u64,
    /// The incarnation that got the newest lease, and when all leases have ended.
    leased: (u64, MonotonicTime),
    /// The last incarnation that was rejected, and until when it counts as running.
    rival: Option<(u64, MonotonicTime)>,
    /// Until when the status remembers a gap in the renewals, so that a flapping link shows.
    interrupted_until: MonotonicTime,
    /// A moving average; `None` before this replica's first commit.
    commit_time: Option<Duration>,
    budget: DelayBudget,
}

impl Known {
    fn holder(&self, incarnation: u64) -> Holder {
        let round_trip = self.link.as_ref().and_then(LinkSender::round_trip).unwrap_or_default();
        Holder { incarnation, round_trip, usual: self.commit_time.unwrap_or(round_trip) }
    }
}

impl CatalogHolder {
    /// Also returns the accepted connections, for the publish task.
    pub fn new(leases: LeaseConfig, clock: Clock) -> (Arc<Self>, mpsc::Receiver<CatalogLink>) {
        let (links, accepted) = mpsc::channel(NEW_LINKS_MAX);
        let budget = DelayBudget::new(leases, clock.now());
        let known = Known {
            link: None,
            incarnation: 0,
            leased: Default::default(),
            rival: None,
            interrupted_until: MonotonicTime::ZERO,
            commit_time: None,
            budget,
        };
        (Arc::new(Self { leases, clock, links, known: Mutex::new(known) }), accepted)
    }

    /// Replaces the catalog's connection.
    ///
    /// # Errors
    /// `overloaded` while another catalog may hold a lease.
    pub fn connect(&self, incarnation: u64, link: CatalogLink) -> Result<(), ApiError> {
        let mut known = self.known.lock();
        let may_be_leased = known.budget.silent_for(self.clock.now()) < self.leases.granted(self.leases.ttl());
        if known.link.is_some() && known.incarnation != incarnation && may_be_leased {
            // A second catalog would confirm changes that the first one does not show. A catalog that has only
            // restarted loses nothing, because it is silent for as long (R6).
            known.rival = Some((incarnation, self.clock.now().plus(self.leases.granted(self.leases.ttl()))));
            let text = "another catalog was connected less than a lease ago; if this lasts, stop one of them";
            return Err(ApiError::new(ErrorKind::Overloaded, text));
        }
        let sender = link.sender();
        let busy = |_| ApiError::new(ErrorKind::Overloaded, "this replica takes no connection right now; try again");
        self.links.try_send(link).map_err(busy)?;
        if let Some(replaced) = known.link.replace(sender) {
            replaced.close();
        }
        if known.incarnation != incarnation {
            known.interrupted_until = MonotonicTime::ZERO;
        }
        known.incarnation = incarnation;
        known.rival.take_if(|(rival, _)| *rival == incarnation);
        Ok(())
    }

    /// Whether a catalog of this cluster has connected since the start.
    pub fn has_connected(&self) -> bool {
        self.known.lock().link.is_some()
    }

    /// Whether a second catalog tries to connect. An earlier leader may have chosen that one, so the connected catalog
    /// cannot speak for all caches. Then none gets a lease, and entries are released by time alone (R3).
    pub(super) fn has_rival(&self) -> bool {
        self.known.lock().rival.is_some_and(|(_, until)| self.clock.now() < until)
    }

    /// Records the time from proposing an entry until it was applied.
    pub fn commit_took(&self, took: Duration) {
        let mut known = self.known.lock();
        known.commit_time = Some((known.commit_time.unwrap_or(took) * 3 + took) / 4);
    }

    pub(super) fn commit_time(&self) -> Duration {
        self.known.lock().commit_time.unwrap_or_default()
    }

    pub(super) fn tick(&self) {
        let mut known = self.known.lock();
        let now = self.clock.now();
        known.budget.tick(now);
        if known.budget.silent_for(now) > self.leases.ttl() * 3 / 4 {
            known.interrupted_until = now.plus(self.leases.ttl() * 2);
        }
    }

    /// Records a request for a lease, and returns whether the budget allows one.
    pub(super) fn admits(&self) -> bool {
        let mut known = self.known.lock();
        let holder = known.holder(known.incarnation);
        let was_suspended = known.budget.is_suspended();
        let admits = known.budget.admits(holder, self.clock.now());
        if admits && was_suspended {
            tracing::info!("the catalog gets leases again");
        }
        drop(known);
        admits && !self.has_rival()
    }

    pub(super) fn granted(&self, duration: Duration) {
        let mut known = self.known.lock();
        let end = self.clock.now().plus(self.leases.granted(duration));
        known.leased = (known.incarnation, known.leased.1.max(end));
    }

    /// Records that the catalog has acknowledged a change, which it could have done at `due`.
    pub(super) fn acknowledged(&self, due: MonotonicTime) {
        let mut known = self.known.lock();
        let now = self.clock.now();
        let (incarnation, lease_end) = known.leased;
        let holder = known.holder(incarnation);
        let was_suspended = known.budget.is_suspended();
        known.budget.charge(holder, now.since(due), now.min(lease_end).since(due), now);
        if known.budget.is_suspended() && !was_suspended {
            tracing::warn!(
                round_trip = ?holder.round_trip,
                commit_time = ?holder.usual,
                "the catalog has delayed trades; it gets no lease until it responds quickly"
            );
        }
    }

    /// A follower grants no leases, but a failover to it is slow unless the catalog reaches it.
    pub fn status_as_follower(&self) -> HolderStatus {
        let known = self.known.lock();
        let now = self.clock.now();
        let round_trip = known.link.as_ref().and_then(LinkSender::round_trip);
        let problem = if now < known.interrupted_until { Some("loses contact".into()) } else { None };
        HolderStatus { problem, ..known.budget.status(round_trip, now) }
    }

    pub fn status(&self) -> HolderStatus {
        let has_rival = self.has_rival();
        let known = self.known.lock();
        match known.link.as_ref().filter(|link| link.is_open()) {
            Some(link) if has_rival => HolderStatus {
                problem: Some("a second catalog is running; stop one".into()),
                ..known.budget.status(link.round_trip(), self.clock.now())
            },
            Some(link) => known.budget.status(link.round_trip(), self.clock.now()),
            None => HolderStatus { round_trip_micros: None, problem: Some("not connected to the leader".into()) },
        }
    }
}
