//! A few nights that a person can read; the simulation judges all others. `nights.txt` has the history of each. To accept
//! a change, read the diff after `UPDATE_DOCS=1 scripts/test incidents`.

use std::fmt::Write as _;

use super::*;
use crate::status::events::EventDetails::*;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/status/incidents/nights.txt");
/// 2027-01-02 00:00:00 UTC.
const MIDNIGHT_MS: u64 = 1_798_848_000_000;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// Records events in the order in which three real replicas do.
#[derive(Default)]
struct Night {
    events: BTreeMap<ReplicaId, Vec<RaftEvent>>,
    now: u64,
    /// How far the wall clocks have been set forward.
    jump_ms: u64,
    term: u64,
}

impl Night {
    /// A new cluster, which replica 3 has led for an hour.
    fn new() -> Self {
        let mut night = Self::default();
        for id in 1..=3 {
            night.note(id, Started { starts: 1, last_entry_unix_ms: None });
        }
        night.elect(3, &[1, 2]).wait(HOUR_MS);
        night
    }

    /// Each event takes 5 ms.
    fn note(&mut self, id: ReplicaId, details: EventDetails) -> &mut Self {
        self.now += 5;
        let event = RaftEvent::new(MIDNIGHT_MS + self.now + self.jump_ms, self.term, details);
        self.events.entry(id).or_default().push(RaftEvent { uptime_ms: Some(self.now), ..event });
        self
    }

    fn wait(&mut self, ms: u64) -> &mut Self {
        self.now += ms;
        self
    }

    fn elect(&mut self, winner: ReplicaId, followers: &[ReplicaId]) -> &mut Self {
        self.term += 1;
        self.note(winner, StoodForElection).note(winner, Elected);
        for id in followers {
            self.note(*id, LeaderChanged { leader: Some(winner) });
        }
        self.note(winner, Ready)
    }

    fn miss(&mut self, leader: ReplicaId, replica: ReplicaId) -> &mut Self {
        self.wait(1_000).note(leader, FollowerLost { replica, reason: "silent".into() })
    }

    fn start(&mut self, id: ReplicaId) -> &mut Self {
        self.note(id, Started { starts: 2, last_entry_unix_ms: None })
    }

    /// Replica `id` notices the loss of the first leader.
    fn notice(&mut self, id: ReplicaId, has_exited: bool) -> &mut Self {
        self.note(id, LeaderLost { leader: 3, exited: has_exited })
    }

    fn incidents(&self) -> Vec<Incident> {
        Incident::all(&History::of(&self.events))
    }

    /// The title and the detail of each entry.
    fn entries(&self) -> Vec<String> {
        self.incidents().iter().map(|it| format!("{}: {}", it.title(), it.detail)).collect()
    }

    /// The entries that a screen shows if the replicas in `down` send no events.
    fn history(&self, down: &[ReplicaId]) -> String {
        let history = History::of(self.events.iter().filter(|(id, _)| !down.contains(id)));
        let all = Incident::all(&history);
        let mut lines = gaps(&history, &down.iter().copied().collect());
        for it in shown(&all).into_iter().map(|place| &all[place]) {
            let mark = if it.stands_out() { "! " } else { "" };
            lines.push(format!("{}  {mark}{} [{:?}]", utc(it.at), it.title(), it.intent));
            lines.extend((!it.detail.is_empty()).then(|| format!("  {}", it.detail)));
        }
        lines.iter().map(|line| format!("{line}\n")).collect()
    }
}

#[test]
fn the_history_of_each_night_reads_as_recorded() {
    let mut text = String::new();
    let mut show = |name: &str, history: String| writeln!(text, "# {name}\n{history}").unwrap();
    show("A quiet night", Night::new().history(&[]));

    let mut night = Night::new();
    night.note(2, LeaderLost { leader: 3, exited: true }).elect(2, &[1]).miss(2, 3);
    show("The leader has just crashed", night.history(&[3]));
    night.wait(HOUR_MS).note(1, QuorumLost).wait(2_000).note(1, NoLeader { reason: "alone".into() });
    show("Its successor crashes too", night.history(&[2, 3]));
    night.wait(50 * HOUR_MS).jump_ms = 24 * HOUR_MS;
    night.start(3).note(1, QuorumBack).note(1, LeaderLost { leader: 2, exited: true }).elect(1, &[3]).start(2);
    show("Both return after the weekend, during which the clocks were set a day ahead", night.history(&[]));

    let mut night = Night::new();
    night.note(3, QuorumLost).miss(3, 1).miss(3, 2).wait(9_000).start(1).start(2).note(3, QuorumBack);
    night
        .note(3, FollowerBack { replica: 1, silent_ms: 11_000 })
        .note(3, FollowerBack { replica: 2, silent_ms: 11_000 });
    show("Both followers crash", night.history(&[]));
    night.wait(HOUR_MS).note(2, LeaderLost { leader: 3, exited: false }).elect(2, &[1]).wait(MINUTE_MS);
    let empty = RaftEvent::new(MIDNIGHT_MS + night.now, 0, Started { starts: 1, last_entry_unix_ms: None });
    night.events.insert(3, vec![RaftEvent { log: Some(Default::default()), ..empty }]);
    for id in 1..=3 {
        night.note(id, VotersChanged { voters: vec![1, 2, 3] });
    }
    show("Their leader is replaced later, and its records go with it", night.history(&[]));

    let mut night = Night::new();
    let stored = r#"{"event": "transferring", "to": 2, "reason": "requested by an operator"}"#;
    night.note(3, serde_json::from_str(stored).unwrap()).elect(2, &[1, 3]).wait(HOUR_MS);
    night.note(2, Stopping).note(2, EventDetails::transferring(1, TransferCause::Stop)).elect(1, &[3]).start(2);
    night.wait(HOUR_MS).note(1, EventDetails::transferring(3, TransferCause::FullDisk)).elect(3, &[1, 2]).wait(HOUR_MS);
    night.note(2, SetAside { directory: "corrupt-1".into(), reason: "a bit".into() }).start(2);
    night.wait(HOUR_MS).note(1, ReadFailed).start(1);
    show("A transfer under an older release, a restart of the leader, and three bad disks", night.history(&[]));

    let mut night = Night::new();
    night.note(3, Snapshot { index: 9 }).wait(3 * HOUR_MS).start(1).start(2).start(3).elect(3, &[1, 2]).wait(HOUR_MS);
    for ms in [10 * MINUTE_MS].into_iter().chain([200; SHOWN_MAX]) {
        night.note(3, QuorumLost).wait(ms).note(3, QuorumBack).wait(MINUTE_MS);
    }
    for _ in 0..SHOWN_MAX {
        night.wait(MINUTE_MS).start(1);
    }
    show("Neither brief outages nor a crash loop hide a power failure and a long outage", night.history(&[]));

    let mut night = Night::new();
    night.start(1).wait(10_000).note(2, Snapshot { index: 9 }).wait(10_000).start(2);
    show("One follower crashes only after the other is back", night.history(&[]));

    let mut night = Night::new();
    night.note(1, Stopping).start(1).wait(HOUR_MS).note(1, Snapshot { index: 9 }).wait(HOUR_MS).start(1);
    show("A follower is restarted, and later crashes", night.history(&[]));

    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(FILE, &text).unwrap();
    }
    assert_eq!(text, std::fs::read_to_string(FILE).unwrap());
}

fn no_leader() -> EventDetails {
    NoLeader { reason: "alone".into() }
}

#[test]
fn a_missing_quorum_or_leader_is_an_entry_only_while_the_replica_needs_one() {
    let new = Night::new;
    assert_eq!(Night::default().note(1, QuorumLost).note(2, no_leader()).entries(), [""; 0]);
    assert_eq!(new().note(1, Stopping).note(1, QuorumLost).entries(), [""; 0]);
    assert_eq!(
        new().note(1, QuorumLost).note(1, Snapshot { index: 9 }).note(1, no_leader()).note(1, Stopping).entries(),
        ["replica 1 lost quorum: without a majority for 15 ms, until it was stopped"]
    );
    assert_eq!(
        new().note(1, QuorumLost).note(1, QuorumBack).note(1, no_leader()).entries(),
        ["replica 1 lost quorum: without a majority for 5 ms", "replica 1 waited unusually long for a leader: "]
    );
    assert_eq!(new().elect(2, &[1, 3]).note(3, QuorumLost).entries()[1], "replica 3 lost quorum: no end is on record");
}

#[test]
fn a_lost_follower_is_an_entry_unless_it_is_the_leader_that_was_just_replaced() {
    // `elect` and `miss` take 1,015 ms from the election on.
    for (replica, after_ms, is_entry) in [(1, 1_015, true), (3, MISSED_MS_MAX, false), (3, MISSED_MS_MAX + 1, true)] {
        let entries = Night::new().elect(2, &[1]).wait(after_ms - 1_015).miss(2, replica).entries();
        let expected = is_entry.then(|| format!("replica 2 lost contact with replica {replica}: no end is on record"));
        assert_eq!(entries.get(1), expected.as_ref(), "after {after_ms} ms");
    }
    let back = |replica| FollowerBack { replica, silent_ms: 9 };
    let entries = Night::new().miss(3, 1).note(3, back(2)).elect(3, &[1, 2]).note(3, back(1)).entries();
    assert_eq!(entries[0], "replica 3 lost contact with replica 1: no end is on record");
    let ended = Night::new().miss(3, 1).note(3, back(1)).incidents().remove(0);
    assert_eq!((ended.kind, ended.duration_ms), (Kind::LostContact, Some(9)));
}

#[test]
fn an_election_has_only_the_cause_and_the_duration_that_the_records_prove() {
    let election = |night: &mut Night| night.entries().into_iter().find(|it| it.contains("elected in")).unwrap();
    let new = Night::new;
    let took_over = "replica 1 took over from replica 3, which had exited: elected in term 2";
    let timed = format!("{took_over}, 15 ms after a majority had noticed the failure");
    assert_eq!(election(new().notice(1, true).notice(2, false).elect(1, &[2]).start(1)), timed);
    assert_eq!(election(new().notice(2, true).elect(1, &[2])), took_over);
    assert_eq!(election(new().notice(1, true).start(1).elect(1, &[2])), took_over);
    let mut night = new();
    night.notice(2, true).elect(1, &[2]).events.remove(&1);
    assert_eq!(election(&mut night), format!("{took_over}; the time is that at which replica 2 learned of it"));

    let unexplained = |id| format!("replica {id} was elected leader: elected in term 2; no cause is on record");
    assert_eq!(election(new().notice(2, false).elect(3, &[1, 2])), unexplained(3));
    let transfer = EventDetails::transferring(1, TransferCause::Request);
    assert_eq!(new().note(3, transfer.clone()).elect(1, &[2, 3]).incidents()[0].kind, Kind::Transfer);
    let failed = TransferFailed { reason: "timeout".into() };
    assert_eq!(election(new().note(3, transfer.clone()).note(3, failed).elect(1, &[2, 3])), unexplained(1));
    assert_eq!(election(new().note(3, transfer).elect(2, &[1, 3])), unexplained(2));
    let mut night = Night { term: 2, ..new() };
    assert_eq!(
        election(night.note(3, SteppedDown { successor: Some(2) })),
        unexplained(2) + "; the time is that at which replica 3 learned of it"
    );
    // The follower's clock is behind.
    let mut night = Night { term: 2, ..new() };
    assert_eq!(election(night.note(1, LeaderChanged { leader: Some(2) }).note(2, Elected)), unexplained(2));
}

#[test]
fn only_failures_of_different_replicas_within_a_minute_are_one_entry() {
    for (details, second, after_ms, entries) in [
        (no_leader(), 2, TOGETHER_MS_MAX, 1),
        (no_leader(), 2, TOGETHER_MS_MAX + 1, 2),
        (no_leader(), 1, 5, 2),
        (Resumed, 2, 5, 2),
    ] {
        let found = Night::new().note(1, details.clone()).wait(after_ms - 5).note(second, details).entries();
        assert_eq!(found.len(), entries, "{found:?}");
    }
}

#[test]
fn a_catch_up_belongs_to_its_return_unless_the_election_has_it() {
    let result = crate::status::events::CaughtUp { leader: 2, by_snapshot: false, entries: 1, index: 9, took_ms: 1 };
    let catch_ups = |night: &Night| {
        Vec::from_iter(night.incidents().into_iter().map(|it| (it.kind, it.catch_up.map(|catch_up| catch_up.replica))))
    };
    let mut night = Night::new();
    night.elect(2, &[1]).term = 1;
    night.start(3).term = 2;
    night.note(3, CaughtUp { result }).note(1, Resumed).note(1, CaughtUp { result });
    assert_eq!(catch_ups(&night), [(Kind::Election, None), (Kind::Crash, None), (Kind::Return, Some(1))]);
    night.events.remove(&2);
    assert_eq!(catch_ups(&night), [(Kind::Election, None), (Kind::Crash, Some(3)), (Kind::Return, Some(1))]);

    // An entry for several starts has the highest term, the last catch-up and the last sign of life.
    let last_entry_unix_ms = Some(MIDNIGHT_MS + MINUTE_MS);
    let mut night = Night::new();
    night.start(1).term = 3;
    night.note(2, Started { starts: 2, last_entry_unix_ms }).note(2, CaughtUp { result }).term = 2;
    night.start(3);
    assert_eq!(catch_ups(&night), [(Kind::Crash, Some(2))]);
    assert_eq!((night.incidents()[0].term, night.incidents()[0].last_record), (3, last_entry_unix_ms));
}

#[test]
fn a_full_screen_keeps_the_newest_entries_and_the_timeline_and_drops_what_was_planned() {
    let entries = |kinds: &[(Kind, usize)]| {
        let kinds = kinds.iter().flat_map(|&(kind, count)| vec![kind; count]);
        Vec::from_iter((0..).zip(kinds).map(|(at, kind)| Incident::new(at, &RaftEvent::new(at, 1, Other), kind, "")))
    };
    let hidden = |all: &[Incident]| Vec::from_iter((0..all.len()).filter(|place| !shown(all).contains(place)));
    let mut all = entries(&[(Kind::Repair, SHOWN_MAX), (Kind::Return, NEWEST_SHOWN + 1)]);
    assert_eq!(hidden(&all), [0, 1, 2, SHOWN_MAX]);
    all[0].term = 2;
    assert_eq!(hidden(&all), [1, 2, 3, SHOWN_MAX]);
    assert_eq!(hidden(&entries(&[(Kind::Return, 1), (Kind::Restart, SHOWN_MAX)])), [1]);
    let repeat = |it: Incident| Incident { replicas: [1].into(), duration_ms: Some(99 - it.at), ..it };
    assert_eq!(hidden(&Vec::from_iter(entries(&[(Kind::LostContact, SHOWN_MAX + 1)]).into_iter().map(repeat))), [0]);
}

#[test]
fn a_transfer_is_planned_only_if_an_operator_or_the_configuration_has_asked_for_it() {
    use TransferCause::*;
    for (causes, intent) in [
        ([Stop, Removal, Request, Preference], Intent::Planned),
        ([NoFrontend, HungDisk, BadData, Repair], Intent::Failure),
    ] {
        for cause in causes {
            let found = Night::new().note(3, EventDetails::transferring(1, cause)).elect(1, &[2, 3]).incidents();
            assert_eq!(found[0].intent, intent, "{cause:?}");
        }
    }
}

#[test]
fn starts_for_the_same_reason_are_one_entry_that_stands_out_unless_they_were_planned() {
    for (reason, title, stands_out) in [
        (ReadFailed, "replicas 1 and 2 started again after a failed disk read", true),
        (Stopping, "replicas 1 and 2 started after a requested stop", false),
    ] {
        let found = Night::new().note(1, reason.clone()).note(2, reason).start(1).start(2).incidents();
        assert_eq!(Vec::from_iter(found.iter().map(|it| (it.title(), it.stands_out()))), [(title.into(), stands_out)]);
    }
}
