//! Announcements (R12, R13). The model tries them in every order of events; these tests cover what it leaves out.

use bazaar_protocol::internal::FETCHES_MAX;

use super::*;

const NOW: MonotonicTime = MonotonicTime::from_millis(2_000);

fn entry(index: u64) -> LogPosition {
    LogPosition { term: 5, index }
}

fn announce(ledger: &mut Ledger, index: u64, text: &str) -> Vec<(CacheId, InvalidatedStocks)> {
    ledger.announce(Announcement { entry: entry(index), stocks: vec![name(text)] })
}

/// The entries whose announcements the ledger confirms at `now`.
fn confirmed(ledger: &mut Ledger, now: MonotonicTime) -> Vec<LogPosition> {
    ledger.take_confirmations(now).iter().map(|announcement| announcement.entry).collect()
}

/// The results of the waits that have ended: whether each is current, its version, and whether it may be cached.
fn ended_waits(ledger: &mut Ledger, now_ms: u64) -> Vec<(Serving, u64, bool)> {
    let readings = ledger.take_awaited(at(now_ms)).into_values().flatten();
    readings.map(|(_, reading)| (reading.serving, reading.value.unwrap().version, reading.cacheable)).collect()
}

#[test]
fn a_silent_frontend_holds_up_neither_lookups_nor_earlier_entries() {
    let mut ledger = leased_ledger();
    let silent = frontend(&mut ledger, &["B"]);
    let other = frontend(&mut ledger, &[]);
    assert_eq!(announce(&mut ledger, 11, "A"), []);
    assert_eq!(announce(&mut ledger, 12, "B"), [(silent, named("B"))]);
    announce(&mut ledger, 13, "A");
    assert_eq!(confirmed(&mut ledger, NOW), [entry(11)]);
    let reading = fetch(&mut ledger, other, "B");
    assert_eq!((reading.serving, reading.cacheable), (Serving::Yes, false));
    change(&mut ledger, 11, &["A"]);
    assert!(exposes(&mut ledger, 2_000));
    assert_eq!(change(&mut ledger, 12, &["B"]), []);
    assert_eq!(ledger.awaited(NOW), [silent], "the change waits for the invalidation of its announcement");
}

#[test]
fn nothing_is_confirmed_behind_a_change_that_waits_for_a_frontend() {
    let mut ledger = leased_ledger();
    let cache = frontend(&mut ledger, &["B"]);
    change(&mut ledger, 11, &["B"]);
    announce(&mut ledger, 12, "A");
    assert_eq!(confirmed(&mut ledger, NOW), []);
    ledger.acknowledge(cache, Vec::new());
    assert_eq!(confirmed(&mut ledger, NOW), [entry(12)]);
}

/// The leader may have shown the entry's log index in a list of its own.
#[test]
fn a_list_waits_even_for_an_entry_without_stocks() {
    let mut ledger = leased_ledger();
    ledger.announce(Announcement { entry: entry(11), stocks: Vec::new() });
    ledger.take_confirmations(NOW);
    assert_eq!([None, Some(name("A"))].map(|of| ledger.entry_to_await(of)), [Some(entry(11)), None]);
}

#[test]
fn a_lookup_waits_only_for_what_was_confirmed_before_it() {
    let mut ledger = leased_ledger();
    let cache = frontend(&mut ledger, &[]);
    // These are more entries than a leader announces ahead.
    let last = 110;
    for index in 11..=last {
        announce(&mut ledger, index, "A");
        ledger.take_confirmations(NOW);
        assert_eq!(fetch(&mut ledger, cache, "A").serving, Serving::Awaits(entry(index)));
        assert_eq!(ledger.entry_to_await(None), Some(entry(index)));
    }
    assert_eq!(fetch(&mut ledger, cache, "B").serving, Serving::Yes);
    for index in 11..=last {
        assert_eq!(ended_waits(&mut ledger, 2_000), []);
        change(&mut ledger, index, &["A"]);
        assert!(exposes(&mut ledger, 2_000));
        assert_eq!(ended_waits(&mut ledger, 2_000), [(Serving::Yes, index, index == last)]);
    }
}

#[test]
fn every_wait_ends_even_if_there_are_more_than_one_fetch_can_begin() {
    let mut ledger = leased_ledger();
    let cache = frontend(&mut ledger, &[]);
    let names = Vec::from_iter((0..=2 * FETCHES_MAX).map(|number| name(&format!("S{number:06}"))));
    ledger.announce(Announcement { entry: entry(11), stocks: names.clone() });
    ledger.take_confirmations(NOW);
    for name in &names {
        assert_eq!(fetch(&mut ledger, cache, name.as_str()).serving, Serving::Awaits(entry(11)));
    }
    change(&mut ledger, 11, &[]);
    assert!(exposes(&mut ledger, 2_000));
    assert_eq!(Vec::from_iter(ledger.take_awaited(NOW)[&cache].iter().map(|(wait, _)| wait.name)), names);
}

#[test]
fn stocks_return_to_the_cache_if_their_announced_entries_change_nothing() {
    let mut ledger = leased_ledger();
    let cache = frontend(&mut ledger, &["A", "B"]);
    for (index, text) in [(11, "A"), (12, "B")] {
        announce(&mut ledger, index, text);
        ledger.acknowledge(cache, vec![name(text)]);
    }
    assert_eq!(ledger.take_prefetches(), []);
    change(&mut ledger, 12, &[]);
    assert!(exposes(&mut ledger, 2_000));
    assert_eq!(ledger.take_prefetches(), [(cache, vec![stock("A", 100, 1), stock("B", 100, 1)])]);
}

#[test]
fn a_wait_ends_with_a_refusal_if_the_lease_ends_or_the_entry_is_overdue() {
    for (renewed_at, refusal) in [(2_000, Serving::NoLease), (2_900, Serving::Behind)] {
        let mut ledger = leased_ledger();
        let cache = frontend(&mut ledger, &[]);
        announce(&mut ledger, 11, "A");
        ledger.take_confirmations(NOW);
        fetch(&mut ledger, cache, "A");
        grant(&mut ledger, renewed_at, 1_000, 10);
        assert_eq!(ended_waits(&mut ledger, 2_999), []);
        assert_eq!(ended_waits(&mut ledger, 3_000), [(refusal, 1, false)]);
    }
}

#[test]
fn a_discarded_copy_takes_the_announcements_and_the_terms_of_its_log_with_it() {
    let mut ledger = leased_ledger();
    announce(&mut ledger, 11, "A");
    ledger.take_confirmations(NOW);
    ledger.discard(NOW);
    assert_eq!(ledger.entry_to_await(None), None);
    let earlier = LogPosition { term: 1, index: 3 };
    ledger.announce(Announcement { entry: earlier, stocks: vec![name("A")] });
    assert_eq!(confirmed(&mut ledger, at(2_000 + SILENT_UNTIL_MS)), [earlier]);
}
