//! Decides when an applied entry may be acknowledged. This is the leader's side of the leases, without I/O. The [parent
//! module](super) explains the terms, and the rules R1 to R5 that the comments cite.
//!
//! A trade is acknowledged only when no frontend can show the old quantity any more: the catalog has reported the entry
//! as exposed or has confirmed its announcement, or every lease that allows the old value has expired.
//!
//! This is the rule for writes in Gray and Cheriton, "Leases: An Efficient Fault-Tolerant Mechanism for Distributed File
//! Cache Consistency" (1989), section 2. `docs/internals/leases.md` lists our rules.

use bazaar_protocol::{MonotonicTime, config::LeaseConfig, internal::LeaseGrant};

/// A lease that this leader has granted to the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Grant {
    /// The catalog may use the lease only after it has exposed this index.
    floor: u64,
    /// When the lease is guaranteed to have expired, including the clock drift margin.
    end: MonotonicTime,
}

/// Records the leases that the leader has granted to the catalog, and computes which log entries are *released*: their
/// responses may be sent, because no cache can return an older quantity.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Release {
    config: LeaseConfig,
    /// The term in which this replica leads; `None` if it is not the leader.
    term: Option<u64>,
    /// Until this time, the catalog may still hold a lease from an earlier leader. Before then, a new leader releases
    /// only the entries that are exposed or covered (lease rule R4).
    predecessors_until: MonotonicTime,
    /// Leases that may be valid, oldest first.
    grants: Vec<Grant>,
    /// The highest index that the catalog has reported as exposed, which means that no cache has older values (R8).
    /// Such a report stays true in later terms.
    exposed: u64,
    /// The highest index up to which every change is either exposed, or covered by a confirmed announcement (R12).
    covered: u64,
}

impl Release {
    /// Starts as a replica that is not the leader.
    pub fn new(config: LeaseConfig) -> Self {
        Self { config, term: None, predecessors_until: MonotonicTime::ZERO, grants: Vec::new(), exposed: 0, covered: 0 }
    }

    /// Records that this replica won the election for `term`. It must now wait for the leases of earlier leaders to end
    /// (R4). That wait starts when the election is won, because the old leader could grant leases during the election.
    pub fn lead(&mut self, term: u64, now: MonotonicTime) {
        self.term = Some(term);
        // The quorum that elected this replica overlaps every quorum of an earlier leader, and rejects that leader from
        // now on (Raft, sections 5.1 and 5.2). A lease ends at most one TTL after a quorum has acknowledged its granter
        // (R1), so the old leases end within one TTL. The wait also covers this replica's own grants from earlier
        // terms.
        let wait = self.config.granted(self.config.ttl());
        self.predecessors_until = now.plus(wait);
        self.grants.clear();
    }

    /// Shortens a new leader's wait for the leases of earlier leaders (R4), because a quorum has reported that none of
    /// those from before `term` lasts beyond `end`. Returns whether the wait was shortened.
    pub fn earlier_leases_end(&mut self, term: u64, end: MonotonicTime) -> bool {
        // All processes have the same TTL, so the wait from `lead` is always enough. A later `end` is only a looser bound,
        // for example from a replica that has restarted and assumes the worst.
        let is_sooner = self.term == Some(term) && end < self.predecessors_until;
        if is_sooner {
            self.predecessors_until = end;
        }
        is_sooner
    }

    /// Whether leases of earlier leaders may still be valid.
    pub fn waits_for_predecessors(&self, now: MonotonicTime) -> bool {
        now < self.predecessors_until
    }

    /// Records that this replica no longer leads. From now on, only exposed or covered entries are released.
    pub fn follow(&mut self) {
        self.term = None;
        self.grants.clear();
    }

    /// The term in which this replica leads; `None` if it is not the leader.
    pub fn term(&self) -> Option<u64> {
        self.term
    }

    /// Records a lease for the catalog that lasts until `backed_until`, and returns it for sending. Returns `None` if
    /// this replica is not the leader, or that time has passed.
    ///
    /// `backed_until` must be at most one TTL after the leader *sent* a message that a quorum has acknowledged in this
    /// term (R1). `floor` is the log index that the catalog must expose before it uses the lease (R2). It must be
    /// applied here, and not below any released index.
    pub fn grant(&mut self, backed_until: MonotonicTime, floor: u64, now: MonotonicTime) -> Option<LeaseGrant> {
        // Only a leader grants leases.
        self.term?;
        // The lease ends at `backed_until`, and not a full TTL from now. A successor may have been elected right after
        // the quorum responded, and it waits only one TTL for old leases to end (lease rule R4). A longer lease could
        // outlast that wait. Ongaro's dissertation uses the same bound for reads (section 6.4.1).
        let duration = backed_until.since(now);
        assert!(duration <= self.config.ttl(), "a lease of {duration:?} would outlast the next leader's wait");
        if duration.is_zero() {
            return None;
        }
        // The new grant does not replace valid older ones: the catalog keeps using those until it reaches the new floor.
        self.grants.retain(|grant| grant.end > now);
        self.grants.push(Grant { floor, end: now.plus(self.config.granted(duration)) });
        Some(LeaseGrant { duration, floor })
    }

    /// Records the catalog's report that it has exposed all entries up to `index`: no cache has older values (R8).
    pub fn exposed(&mut self, index: u64) {
        // Keep the highest report, although a catalog that lost writes in a crash reports less than before. That
        // catalog cannot show its older stocks: after a restart it serves no lookups until its old leases have ended
        // (lease rule R6), and it may use a new lease only after it has caught up to that lease's floor (R2).
        self.exposed = self.exposed.max(index);
    }

    /// Records that no lookup can miss the applied entries up to `index`, because the catalog has exposed each of their
    /// changes, or has confirmed its announcement (R12). Returns whether the covered index advanced.
    pub fn covered(&mut self, index: u64) -> bool {
        // This stays true if the catalog restarts, for the same reason as a report of exposed entries.
        let is_news = index > self.covered.max(self.exposed);
        if is_news {
            self.covered = index;
        }
        is_news
    }

    /// The highest index that the catalog has reported to this replica as exposed.
    pub fn catalog_exposed(&self) -> u64 {
        self.exposed
    }

    /// The highest log index whose responses may be sent. An entry is released when it is exposed or covered, or
    /// when no lease is left under which the catalog could show an older state (R3, R4).
    ///
    /// The result is at most `applied`, the last index that this replica has applied. Later leases have at least that
    /// floor, so they cannot revoke a release.
    pub fn released(&self, applied: u64, now: MonotonicTime) -> u64 {
        // No cache has older values than these entries. That holds no matter who leads.
        let invalidated = self.exposed.max(self.covered).min(applied);
        if self.term.is_none() || self.waits_for_predecessors(now) {
            // The catalog may hold a lease from another leader, and this replica does not know which state that lease
            // allows it to show. So nothing is released by expiry (lease rule R4).
            return invalidated;
        }
        match self.grants.iter().filter(|grant| grant.end > now).map(|grant| grant.floor).min() {
            // The catalog cannot use a lease before it has exposed the lease's floor (lease rule R2), so the entries up
            // to the lowest floor are released. Newer entries must be exposed or covered.
            Some(floor) => invalidated.max(floor.min(applied)),
            // Without a lease, neither the catalog nor a cache serves lookups. So trades continue while the catalog is
            // down.
            None => applied,
        }
    }

    /// The next time a lease expires, so that [`Self::released`] may grow without a reply from the catalog. `None` if
    /// there is no such time, or this replica is not the leader.
    pub fn next_change(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        self.term?;
        let ends = self.grants.iter().map(|grant| grant.end);
        ends.chain([self.predecessors_until]).filter(|time| *time > now).min()
    }

    /// Forgets leases and waits that have expired by `now`, without changing any later result. The model checker needs
    /// this, so that states with the same future compare equal and are visited only once.
    pub fn forget_past(&mut self, now: MonotonicTime) {
        self.grants.retain(|grant| grant.end > now);
        self.grants.dedup();
        if self.predecessors_until <= now {
            self.predecessors_until = MonotonicTime::ZERO;
        }
    }
}

/// Whether a read that shows the entries up to `index` may be served. Like a trade, it must wait for their release
/// (R5), or a client could see an order and then the quantity from before it.
pub fn read_may_be_served(index: u64, released: u64) -> bool {
    index <= released
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bazaar_protocol::{MonotonicTime, config::LeaseConfig};

    use super::Release;

    const APPLIED: u64 = 100;

    fn at(millis: u64) -> MonotonicTime {
        MonotonicTime::from_millis(millis)
    }

    fn leader() -> Release {
        let mut release = Release::new(LeaseConfig::default());
        release.lead(3, at(0));
        release
    }

    #[test]
    fn a_new_leader_needs_acks_until_the_leases_of_earlier_leaders_have_expired() {
        let mut release = leader();
        assert_eq!(release.released(APPLIED, at(1_099)), 0);
        release.exposed(7);
        assert_eq!(release.released(APPLIED, at(1_099)), 7);
        assert_eq!(release.released(APPLIED, at(1_100)), APPLIED);
        assert_eq!(release.next_change(at(0)), Some(at(1_100)));
    }

    #[test]
    fn a_report_of_the_same_term_can_only_shorten_the_wait() {
        let mut release = leader();
        assert!(!release.earlier_leases_end(2, at(100)));
        assert!(release.earlier_leases_end(3, at(400)));
        assert!(!release.earlier_leases_end(3, at(900)));
        assert_eq!([399, 400].map(|time| release.released(APPLIED, at(time))), [0, APPLIED]);
    }

    #[test]
    fn a_valid_grant_blocks_the_entries_above_its_floor() {
        let mut release = leader();
        let granted = release.grant(at(3_000), 40, at(2_000)).unwrap();
        assert_eq!(granted.duration, Duration::from_millis(1_000));
        assert_eq!(release.released(APPLIED, at(2_500)), 40);
        assert_eq!(release.released(APPLIED, at(3_099)), 40, "the leader adds the margin for clock drift");
        assert_eq!(release.released(APPLIED, at(3_100)), APPLIED);
    }

    #[test]
    fn the_lowest_floor_of_all_valid_grants_counts() {
        let mut release = leader();
        release.grant(at(3_000), 40, at(2_000)).unwrap();
        release.grant(at(3_200), 90, at(2_200)).unwrap();
        assert_eq!(release.released(APPLIED, at(2_300)), 40);
        assert_eq!(release.released(APPLIED, at(3_200)), 90);
    }

    #[test]
    fn a_grant_starts_when_the_acknowledged_message_was_sent() {
        let mut release = leader();
        let granted = release.grant(at(3_000), 1, at(2_400)).unwrap();
        assert_eq!(granted.duration, Duration::from_millis(600));
        assert_eq!(release.grant(at(2_000), 1, at(2_000)), None, "a leader without a recent quorum grants nothing");
    }

    #[test]
    fn a_replica_that_does_not_lead_grants_and_releases_nothing() {
        let mut release = leader();
        release.follow();
        assert_eq!(release.grant(at(6_000), 1, at(5_000)), None);
        assert_eq!(release.released(APPLIED, at(9_000)), 0);
        assert_eq!(release.next_change(at(0)), None);
    }

    #[test]
    fn nothing_is_released_before_it_is_applied() {
        let mut release = leader();
        release.grant(at(3_000), APPLIED + 1, at(2_000)).unwrap();
        assert_eq!(release.released(APPLIED, at(2_500)), APPLIED);
        release.exposed(APPLIED + 2);
        assert_eq!([0, 2_500].map(|time| release.released(APPLIED, at(time))), [APPLIED; 2]);
    }

    #[test]
    fn only_an_index_beyond_all_covered_and_exposed_ones_is_news() {
        let mut release = leader();
        assert_eq!([5, 5, 4].map(|index| release.covered(index)), [true, false, false]);
        assert_eq!(release.released(APPLIED, at(0)), 5);
        release.exposed(8);
        assert_eq!([7, 8, 9].map(|index| release.covered(index)), [false, false, true]);
        assert_eq!((release.released(APPLIED, at(0)), release.catalog_exposed()), (9, 8));
    }

    /// A time that has passed would make the waiting tasks spin.
    #[test]
    fn the_next_change_is_always_in_the_future() {
        let mut release = leader();
        release.grant(at(1_500), 40, at(500)).unwrap();
        let next = [1_099, 1_100, 1_599, 1_600].map(|time| release.next_change(at(time)));
        assert_eq!(next, [Some(at(1_100)), Some(at(1_600)), Some(at(1_600)), None]);
    }

    #[test]
    fn exactly_what_has_expired_is_forgotten() {
        let mut release = leader();
        release.grant(at(1_500), 40, at(500)).unwrap();
        for (now, waits, grants) in [(1_099, true, 1), (1_100, false, 1), (1_599, false, 1), (1_600, false, 0)] {
            let mut later = release.clone();
            later.forget_past(at(now));
            assert_eq!((later.waits_for_predecessors(at(0)), later.grants.len()), (waits, grants), "at {now}");
        }
        release.grant(at(2_600), 50, at(1_600)).unwrap();
        assert_eq!(release.grants.len(), 1, "a leader would collect ten grants a second");
    }
}
