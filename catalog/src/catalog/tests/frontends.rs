//! Which frontends are remembered, and which get a lease (lease rule R10), in virtual time.

use bazaar_protocol::{api::leases::HolderStatus, internal::Fetch};
use bazaar_runtime::{http::fair::Client, link::LinkSender};

use super::*;
use crate::{
    catalog::frontends::Location,
    mirror::{CacheId, StockUpdate},
};

/// The default times in seconds instead of milliseconds, so that no real round trip matters.
const LEASES: LeaseConfig =
    LeaseConfig { ttl_ms: 1_000_000, grant_ms_max: 1_000_000, renew_ms: 100_000, margin_percent: 10 };

fn at(seconds: u64) -> MonotonicTime {
    MonotonicTime::from_millis(seconds * 1_000)
}

struct Parts {
    mirror: Mirror,
    frontends: Frontends,
}

impl Parts {
    fn new(leases: LeaseConfig) -> Self {
        Self { mirror: serving_mirror(leases), frontends: Frontends::new(leases) }
    }

    fn connect(&mut self, hello: CacheHello, link: &LinkSender<CatalogToFrontend>, now: u64) -> CacheId {
        let cache = self.mirror.connect();
        let location = Location { public: hello.public, host: Client::Process };
        self.frontends.connect(cache, hello.incarnation, location, link.clone(), at(now));
        cache
    }

    /// The port of each frontend in the status, and whether it is connected.
    fn listed(&self) -> Vec<(u16, bool)> {
        let lost = HolderStatus::disconnected("not connected to the catalog");
        let port = |public: &str| public.strip_prefix("10.0.0.1:").unwrap().parse().unwrap();
        self.frontends.status(at(0)).iter().map(|it| (port(&it.public), it.link != lost)).collect()
    }

    /// Begins a change at 1,000 s. The `quick` caches acknowledge it after 1 s, and the `slow` one after 400 s.
    fn delay(&mut self, slow: CacheId, quick: &[CacheId]) {
        let Self { mirror, frontends } = self;
        (0..=1_000).step_by(100).for_each(|now| frontends.tick(at(now)));
        for &cache in quick.iter().chain([&slow]) {
            assert!(frontends.admits(cache, at(1_000)));
            mirror.renew(cache, at(1_000)).unwrap();
            mirror.fetch(cache, Fetch { name: stock(1).name, for_cache: true }, at(1_000));
        }
        mirror.begin(Change { through: 11, update: StockUpdate::Changed(vec![stock(2)]) });
        frontends.begin_waits(mirror.awaited(at(1_000)), at(1_000));
        quick.iter().for_each(|cache| mirror.acknowledge(*cache, Vec::new()));
        frontends.end_waits(mirror, at(1_001));
        for now in (1_100..=1_400).step_by(100) {
            frontends.tick(at(now));
            frontends.end_waits(mirror, at(now));
        }
        assert_eq!(frontends.suspended(), 0, "a delay is charged once, when it ends");
        mirror.acknowledge(slow, Vec::new());
        frontends.end_waits(mirror, at(1_400));
    }
}

#[tokio::test]
async fn a_late_frontend_is_suspended_for_three_leases_unless_it_is_alone_or_commits_are_as_slow() {
    let (first, _first) = link(hello(1, 1)).await;
    let (second, _second) = link(hello(2, 2)).await;
    for (is_alone, commit_seconds, refusals) in [(false, 10, 30), (true, 10, 0), (false, 300, 0)] {
        let mut parts = Parts::new(LEASES);
        parts.frontends.commit_time = Duration::from_secs(commit_seconds);
        let slow = parts.connect(hello(1, 1), &first, 0);
        let quick = Vec::from_iter((!is_alone).then(|| parts.connect(hello(2, 2), &second, 0)));
        parts.delay(slow, &quick);
        let frontends = &mut parts.frontends;
        assert_eq!((frontends.is_suspended(slow), frontends.suspended()), (refusals > 0, usize::from(refusals > 0)));
        let problems = Vec::from_iter(frontends.status(at(1_400)).into_iter().filter_map(|it| it.link.problem));
        assert_eq!(problems.len(), frontends.suspended());
        assert!(problems.iter().all(|problem| problem.starts_with("the lease is suspended")), "{problems:?}");
        let admitted = (1_400..9_000).step_by(100).position(|now| frontends.admits(slow, at(now)));
        assert_eq!(admitted, Some(refusals), "alone: {is_alone}, commits: {commit_seconds} s");
    }
}

#[tokio::test]
async fn a_suspension_survives_a_new_link_and_is_forgotten_with_the_frontend() {
    let (first, _first) = link(hello(1, 1)).await;
    let (second, _second) = link(hello(2, 2)).await;
    let mut parts = Parts::new(LEASES);
    parts.frontends.commit_time = Duration::from_secs(10);
    let slow = parts.connect(hello(1, 1), &first, 0);
    let quick = parts.connect(hello(2, 2), &second, 0);
    parts.delay(slow, &[quick]);
    first.close();
    let (_open, link) = idle_link(hello(1, 1));
    let again = parts.connect(hello(1, 1), &link, 1_400);
    assert!(!parts.frontends.admits(again, at(1_400)));
    assert_eq!(parts.listed(), [(1, true), (2, true)]);
    parts.frontends.leave(again);
    parts.frontends.tick(at(1_401));
    assert_eq!((parts.frontends.suspended(), parts.listed()), (0, vec![(2, true)]));
    assert!(!parts.frontends.admits(again, at(1_401)), "a forgotten link would get no invalidations");
}

#[tokio::test]
async fn a_distant_frontend_gets_no_lease_and_is_reported_unless_everything_is_as_slow() {
    let (first, _first) = link(hello(1, 1)).await;
    let (second, _second) = link(hello(2, 2)).await;
    // For a lease this short, any round trip is too long.
    let mut parts = Parts::new(LeaseConfig { ttl_ms: 0, ..LEASES });
    let cache = parts.connect(hello(1, 1), &first, 0);
    assert!(!parts.frontends.admits(cache, at(0)));
    let status = |parts: &Parts, now| parts.frontends.status(at(now)).remove(0).link;
    assert_eq!(status(&parts, 0).problem, None, "the time of a commit is not known yet");
    parts.frontends.commit_time = Duration::from_secs(100);
    let round_trip = first.round_trip().unwrap();
    let millis = round_trip.as_millis();
    let problem = Some(format!("gets no lease, because it is too far from the catalog (round trip {millis} ms)"));
    let round_trip_micros = round_trip.as_micros().try_into().ok();
    assert_eq!(status(&parts, 1), HolderStatus { round_trip_micros, problem, is_slow: false });
    parts.connect(hello(2, 2), &second, 0);
    assert_eq!(status(&parts, 0).problem, None);
}

#[tokio::test]
async fn a_frontend_gets_a_lease_only_if_that_lasts_six_of_its_round_trips() {
    let (link, _dialed) = link(hello(1, 1)).await;
    let enough_ms = u64::try_from((link.round_trip().unwrap() * 6).as_nanos().div_ceil(1_000_000)).unwrap();
    for (ttl_ms, is_admitted) in [(enough_ms, true), (enough_ms - 1, false)] {
        let mut parts = Parts::new(LeaseConfig { ttl_ms, ..LEASES });
        let cache = parts.connect(hello(1, 1), &link, 0);
        assert_eq!(parts.frontends.admits(cache, at(0)), is_admitted, "{ttl_ms} ms");
    }
}

#[tokio::test]
async fn a_lost_frontend_is_listed_for_a_minute_after_its_link_was_last_seen_open() {
    let mut parts = Parts::new(LEASES);
    let links = Vec::from_iter((1..=8).map(|port| {
        let (open, link) = idle_link(hello(port.into(), port));
        parts.connect(hello(port.into(), port), &link, 0);
        (open, link)
    }));
    parts.frontends.tick(at(100));
    links[2].1.close();
    parts.frontends.tick(at(159));
    assert_eq!(parts.listed(), Vec::from_iter((1..=8).map(|port| (port, port != 3))));
    parts.frontends.tick(at(160));
    assert_eq!(parts.listed(), [1, 2, 4, 5, 6, 7, 8].map(|port| (port, true)));
    // No tick sees this link open.
    parts.connect(hello(9, 9), &idle_link(hello(9, 9)).1, 200);
    for (now, is_listed) in [(259, true), (260, false)] {
        parts.frontends.tick(at(now));
        assert_eq!(parts.listed().contains(&(9, false)), is_listed, "at {now} s");
    }
}

#[tokio::test]
async fn a_closed_link_is_no_lost_frontend_if_the_process_has_moved_or_its_successor_has_left() {
    let mut parts = Parts::new(LEASES);
    let mut links = Vec::new();
    let mut connect = |parts: &mut Parts, incarnation, port, stays_open: bool| {
        let (open, link) = idle_link(hello(incarnation, port));
        let cache = parts.connect(hello(incarnation, port), &link, 0);
        let sender = link.sender();
        links.extend(stays_open.then_some((open, link)));
        (cache, sender)
    };
    connect(&mut parts, 1, 1, false);
    connect(&mut parts, 1, 2, true);
    let (_, late) = connect(&mut parts, 1, 3, true);
    assert_eq!(parts.listed(), [(2, true), (3, true)]);
    late.close();
    parts.frontends.tick(at(1));
    assert_eq!(parts.listed(), [(2, true)]);

    connect(&mut parts, 2, 4, false);
    connect(&mut parts, 3, 5, false);
    // The second of these shares its location with a process that is still connected.
    for (incarnation, port) in [(4, 4), (5, 2)] {
        let (cache, _) = connect(&mut parts, incarnation, port, true);
        parts.frontends.leave(cache);
    }
    assert_eq!(parts.listed(), [(2, true), (5, false)]);
}
