//! Announcements (R12, R13). The model explores every interleaving; these tests cover what it leaves out.

use bazaar_protocol::internal::FETCHES_MAX;

use super::*;

const NOW: MonotonicTime = MonotonicTime::from_millis(2_000);

fn entry(index: u64) -> LogPosition {
    LogPosition { term: 5, index }
}

fn announce(mirror: &mut Mirror, index: u64, text: &str) -> Vec<(CacheId, InvalidatedStocks)> {
    mirror.announce(Announcement { entry: entry(index), stocks: vec![name(text)] })
}

/// The entries whose announcements the mirror confirms at `now`.
fn confirmed(mirror: &mut Mirror, now: MonotonicTime) -> Vec<LogPosition> {
    mirror.take_confirmations(now).iter().map(|announcement| announcement.entry).collect()
}

/// The results of completed waits: whether each is current, its version, and whether it is cacheable.
fn ended_waits(mirror: &mut Mirror, now_ms: u64) -> Vec<(Serving, u64, bool)> {
    let readings = mirror.take_awaited(at(now_ms)).into_values().flatten();
    readings.map(|(_, reading)| (reading.serving, reading.value.unwrap().version, reading.cacheable)).collect()
}

#[test]
fn a_silent_frontend_holds_up_neither_lookups_nor_earlier_entries() {
    let mut mirror = leased_mirror();
    let silent = frontend(&mut mirror, &["B"]);
    let other = frontend(&mut mirror, &[]);
    assert_eq!(announce(&mut mirror, 11, "A"), []);
    assert_eq!(announce(&mut mirror, 12, "B"), [(silent, named("B"))]);
    announce(&mut mirror, 13, "A");
    assert_eq!(confirmed(&mut mirror, NOW), [entry(11)]);
    let reading = fetch(&mut mirror, other, "B");
    assert_eq!((reading.serving, reading.cacheable), (Serving::Yes, false));
    change(&mut mirror, 11, &["A"]);
    assert!(exposes(&mut mirror, 2_000));
    assert_eq!(change(&mut mirror, 12, &["B"]), []);
    assert_eq!(mirror.awaited(NOW), [silent], "the change waits for the invalidation of its announcement");
}

#[test]
fn nothing_is_confirmed_behind_a_change_that_waits_for_a_frontend() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["B"]);
    change(&mut mirror, 11, &["B"]);
    announce(&mut mirror, 12, "A");
    assert_eq!(confirmed(&mut mirror, NOW), []);
    mirror.acknowledge(cache, Vec::new());
    assert_eq!(confirmed(&mut mirror, NOW), [entry(12)]);
}

/// The leader may have exposed the entry's log index in a list that it served.
#[test]
fn a_list_waits_even_for_an_entry_without_stocks() {
    let mut mirror = leased_mirror();
    mirror.announce(Announcement { entry: entry(11), stocks: Vec::new() });
    mirror.take_confirmations(NOW);
    assert_eq!([None, Some(name("A"))].map(|of| mirror.entry_to_await(of)), [Some(entry(11)), None]);
}

#[test]
fn a_lookup_waits_only_for_what_was_confirmed_before_it() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &[]);
    // More entries than a leader announces in advance.
    let last = 110;
    for index in 11..=last {
        announce(&mut mirror, index, "A");
        mirror.take_confirmations(NOW);
        assert_eq!(fetch(&mut mirror, cache, "A").serving, Serving::Awaits(entry(index)));
        assert_eq!(mirror.entry_to_await(None), Some(entry(index)));
    }
    assert_eq!(fetch(&mut mirror, cache, "B").serving, Serving::Yes);
    for index in 11..=last {
        assert_eq!(ended_waits(&mut mirror, 2_000), []);
        change(&mut mirror, index, &["A"]);
        assert!(exposes(&mut mirror, 2_000));
        assert_eq!(ended_waits(&mut mirror, 2_000), [(Serving::Yes, index, index == last)]);
    }
}

#[test]
fn the_result_of_a_wait_is_cacheable_only_if_its_lookup_asked_for_that() {
    for for_cache in [false, true] {
        let mut mirror = leased_mirror();
        let cache = frontend(&mut mirror, &[]);
        announce(&mut mirror, 11, "A");
        mirror.take_confirmations(NOW);
        mirror.fetch(cache, Fetch { name: name("A"), for_cache }, NOW);
        change(&mut mirror, 11, &["A"]);
        assert!(exposes(&mut mirror, 2_000));
        assert_eq!(ended_waits(&mut mirror, 2_000), [(Serving::Yes, 11, for_cache)]);
    }
}

#[test]
fn every_wait_ends_even_if_there_are_more_than_one_fetch_can_begin() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &[]);
    let names = Vec::from_iter((0..=2 * FETCHES_MAX).map(|number| name(&format!("S{number:06}"))));
    mirror.announce(Announcement { entry: entry(11), stocks: names.clone() });
    mirror.take_confirmations(NOW);
    for name in &names {
        assert_eq!(fetch(&mut mirror, cache, name.as_str()).serving, Serving::Awaits(entry(11)));
    }
    change(&mut mirror, 11, &[]);
    assert!(exposes(&mut mirror, 2_000));
    assert_eq!(Vec::from_iter(mirror.take_awaited(NOW)[&cache].iter().map(|(wait, _)| wait.name)), names);
}

#[test]
fn stocks_return_to_the_cache_if_their_announced_entries_change_nothing() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["A", "B"]);
    for (index, text) in [(11, "A"), (12, "B")] {
        announce(&mut mirror, index, text);
        mirror.acknowledge(cache, vec![name(text)]);
    }
    assert_eq!(mirror.take_refills(), []);
    change(&mut mirror, 12, &[]);
    assert!(exposes(&mut mirror, 2_000));
    assert_eq!(mirror.take_refills(), [(cache, vec![stock("A", 100, 1), stock("B", 100, 1)])]);
}

#[test]
fn a_wait_ends_with_a_refusal_if_the_lease_ends_or_the_entry_is_overdue() {
    for (renewed_at, refusal) in [(2_000, Serving::NoLease), (2_900, Serving::Behind)] {
        let mut mirror = leased_mirror();
        let cache = frontend(&mut mirror, &[]);
        announce(&mut mirror, 11, "A");
        mirror.take_confirmations(NOW);
        fetch(&mut mirror, cache, "A");
        grant(&mut mirror, renewed_at, 1_000, 10);
        assert_eq!(ended_waits(&mut mirror, 2_999), []);
        assert_eq!(ended_waits(&mut mirror, 3_000), [(refusal, 1, false)]);
    }
}

#[test]
fn a_discarded_copy_takes_the_announcements_and_the_terms_of_its_log_with_it() {
    let mut mirror = leased_mirror();
    announce(&mut mirror, 11, "A");
    mirror.take_confirmations(NOW);
    mirror.discard(NOW);
    assert_eq!(mirror.entry_to_await(None), None);
    let earlier = LogPosition { term: 1, index: 3 };
    mirror.announce(Announcement { entry: earlier, stocks: vec![name("A")] });
    assert_eq!(confirmed(&mut mirror, at(2_000 + SILENT_UNTIL_MS)), [earlier]);
}

#[test]
fn an_announcement_is_confirmed_once_and_a_repeated_or_older_one_is_ignored() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["B"]);
    announce(&mut mirror, 12, "A");
    assert_eq!(confirmed(&mut mirror, NOW), [entry(12)]);
    for entry in [entry(12), entry(11), LogPosition { term: 4, index: 13 }] {
        assert_eq!(mirror.announce(Announcement { entry, stocks: vec![name("B")] }), []);
        assert_eq!(confirmed(&mut mirror, NOW), []);
    }
    assert!(fetch(&mut mirror, cache, "B").cacheable);
}

#[test]
fn a_frontend_holds_up_a_confirmation_only_until_its_lease_ends() {
    let mut mirror = leased_mirror();
    frontend(&mut mirror, &["A"]);
    announce(&mut mirror, 11, "A");
    assert_eq!(confirmed(&mut mirror, at(3_099)), []);
    assert_eq!(confirmed(&mut mirror, at(3_100)), [entry(11)]);
}

#[test]
fn a_change_holds_up_no_confirmation_for_a_frontend_that_it_does_not_wait_for() {
    let mut mirror = leased_mirror();
    frontend(&mut mirror, &["B"]);
    announce(&mut mirror, 12, "A");
    announce(&mut mirror, 13, "B");
    change(&mut mirror, 11, &["C"]);
    assert_eq!(confirmed(&mut mirror, NOW), [entry(12)]);
}

#[test]
fn the_acknowledgement_of_an_announcement_does_not_count_for_a_change_that_was_sent_after_it() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["A", "B"]);
    announce(&mut mirror, 12, "A");
    change(&mut mirror, 11, &["B"]);
    for _ in 0..2 {
        assert!(!exposes(&mut mirror, 2_000));
        mirror.acknowledge(cache, Vec::new());
    }
    assert!(exposes(&mut mirror, 2_000));
}

#[test]
fn a_change_of_only_one_announced_stock_waits_for_the_invalidation_of_all() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["A", "B"]);
    mirror.announce(Announcement { entry: entry(11), stocks: vec![name("A"), name("B")] });
    assert_eq!(change(&mut mirror, 11, &["B"]), []);
    assert!(!exposes(&mut mirror, 2_000));
    mirror.acknowledge(cache, Vec::new());
    assert!(exposes(&mut mirror, 2_000));
}

#[test]
fn a_confirmation_waits_for_a_lease_that_was_granted_after_the_invalidation_of_the_pending_change() {
    let mut mirror = leased_mirror();
    let cache = frontend(&mut mirror, &["A", "B"]);
    change(&mut mirror, 11, &["A"]);
    grant(&mut mirror, 2_500, 1_000, 10);
    assert_eq!(lease_ms(&mut mirror, cache, 2_500), Some(1_000));
    announce(&mut mirror, 12, "B");
    assert_eq!(confirmed(&mut mirror, at(3_599)), []);
    assert_eq!(confirmed(&mut mirror, at(3_600)), [entry(12)]);
}
