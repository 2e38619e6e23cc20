//! Transcripts of whole nights. `nights.txt` has the history of each. To accept a change, read the diff after
//! `UPDATE_DOCS=1 scripts/test incidents`.

use std::fmt::Write as _;

use super::*;
use crate::status::events::{CaughtUp, EventDetails::*, TRANSFER_ON_REQUEST};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/status/incidents/nights.txt");
/// 2027-01-02 00:00:00 UTC.
const MIDNIGHT_MS: u64 = 1_798_848_000_000;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// Records events in the order in which three real replicas do.
struct Night {
    events: BTreeMap<ReplicaId, Vec<RaftEvent>>,
    now: u64,
    term: u64,
    leader: ReplicaId,
    down: BTreeSet<ReplicaId>,
    last_trade: Option<u64>,
}

impl Night {
    /// A new cluster, which replica 3 leads.
    fn new() -> Self {
        let (events, down) = Default::default();
        let mut night = Self { events, now: MIDNIGHT_MS, term: 0, leader: 3, down, last_trade: None };
        for id in 1..=3 {
            night.note(id, Started { starts: 1, last_entry_unix_ms: None });
        }
        night.elect(3);
        night
    }

    /// Each event takes 5 ms.
    fn note(&mut self, id: ReplicaId, details: EventDetails) -> &mut Self {
        self.now += 5;
        self.events.entry(id).or_default().push(RaftEvent::new(self.now, self.term, details));
        self
    }

    fn wait(&mut self, ms: u64) -> &mut Self {
        self.now += ms;
        self
    }

    fn running(&self) -> Vec<ReplicaId> {
        (1..=3).filter(|id| !self.down.contains(id)).collect()
    }

    fn elect(&mut self, winner: ReplicaId) -> &mut Self {
        (self.term, self.leader) = (self.term + 1, winner);
        let voters: Vec<_> = self.running().into_iter().filter(|id| *id != winner).collect();
        self.note(winner, StoodForElection);
        self.note(voters[0], Voted { candidate: winner, term: self.term, is_pre_vote: false }).note(winner, Elected);
        for id in voters {
            self.note(id, LeaderChanged { leader: Some(winner) });
        }
        self.note(winner, Ready)
    }

    /// A replica goes away without a record of its own, and the others react.
    fn lose(&mut self, id: ReplicaId, exited: bool) -> &mut Self {
        self.down.insert(id);
        let running = self.running();
        if id == self.leader && running.len() == 1 {
            return self.note(running[0], QuorumLost);
        }
        if id == self.leader {
            self.note(running[1], LeaderLost { leader: id, exited }).elect(running[1]);
        }
        self.wait(400);
        self.note(self.leader, FollowerLost { replica: id, reason: "silent".into() });
        if running.len() == 1 { self.note(self.leader, QuorumLost) } else { self }
    }

    fn start(&mut self, id: ReplicaId) -> &mut Self {
        self.down.remove(&id);
        self.note(id, Started { starts: 2, last_entry_unix_ms: self.last_trade })
    }

    fn catch_up(&mut self, id: ReplicaId) -> &mut Self {
        let result = CaughtUp { leader: self.leader, by_snapshot: false, entries: 9, index: 40, took_ms: 5 };
        self.note(id, EventDetails::CaughtUp { result })
    }

    fn bring_back(&mut self, id: ReplicaId) -> &mut Self {
        self.start(id);
        self.note(self.leader, FollowerBack { replica: id, silent_ms: 1 });
        if self.down.len() == 1 {
            self.note(self.leader, QuorumBack);
        }
        self.catch_up(id)
    }

    fn start_all(&mut self) -> &mut Self {
        self.start(1).start(2).start(3).wait(300).elect(3).catch_up(1).catch_up(2).catch_up(3)
    }

    /// As `bazaar cluster restart` does it.
    fn restart_all(&mut self) -> &mut Self {
        let leader = self.leader;
        for id in (1..=3).filter(|id| *id != leader).chain([leader]) {
            self.note(id, Stopping).wait(100);
        }
        self.start_all()
    }

    /// The history as the terminal shows it. The replicas that are down send no events.
    fn history(&self) -> String {
        let present =
            Present { unread: self.down.clone(), has_leader: self.down.len() < 2 && !self.down.contains(&self.leader) };
        let history = History::of(self.events.iter().filter(|(id, _)| !self.down.contains(id)));
        let entry = |it: &Incident| format!("{}  {}\n  {}\n", utc(it.at), it.title, it.verdict());
        Incident::all(&history, &present).iter().map(entry).collect()
    }
}

#[test]
fn the_history_of_each_night_reads_as_recorded() {
    let mut text = String::new();
    let mut show = |name: &str, night: &Night| writeln!(text, "# {name}\n{}", night.history()).unwrap();
    show("A quiet night", &Night::new());

    let mut night = Night::new();
    night.wait(HOUR_MS).lose(3, true);
    show("The leader has just crashed", &night);
    night.wait(4 * MINUTE_MS).bring_back(3).wait(HOUR_MS).lose(1, true).wait(30 * MINUTE_MS).lose(3, true);
    show("Later, both followers are down", &night);
    night.wait(12 * MINUTE_MS).bring_back(3).wait(2_000).bring_back(1).wait(HOUR_MS);
    night.last_trade = Some(night.now);
    night.wait(15_000).start_all();
    for _ in 0..3 {
        night.wait(MINUTE_MS).restart_all();
    }
    show("They return, the power fails, and an operator restarts the cluster three times", &night);

    let mut night = Night::new();
    night.wait(HOUR_MS).lose(1, true).wait(HOUR_MS).lose(3, true);
    show("A follower is down, and then the leader crashes", &night);
    night.wait(50 * HOUR_MS).start(1).note(2, QuorumBack).note(2, LeaderLost { leader: 3, exited: true }).elect(2);
    night.catch_up(1).catch_up(2).wait(MINUTE_MS).bring_back(3);
    show("They return after the weekend", &night);

    let mut night = Night::new();
    night.wait(HOUR_MS).lose(1, true).wait(HOUR_MS).lose(3, false).wait(MINUTE_MS).down.remove(&3);
    night.note(3, Resumed).note(2, QuorumBack).catch_up(2).catch_up(3);
    show("The only other voter waits for a paused leader", &night);

    let mut night = Night::new();
    night.wait(HOUR_MS).note(1, Stopping).note(2, Stopping).note(3, Stopping).wait(HOUR_MS).start(1).start(2);
    night.note(2, LeaderLost { leader: 3, exited: true }).start(3).elect(3).catch_up(1).catch_up(2).catch_up(3);
    night.wait(HOUR_MS).note(2, LeaderLost { leader: 3, exited: true }).down.insert(3);
    night
        .elect(2)
        .wait(100)
        .start(3)
        .catch_up(3)
        .wait(HOUR_MS)
        .note(2, Transferring { to: 3, reason: TRANSFER_ON_REQUEST.into() });
    night.elect(3).wait(HOUR_MS).lose(3, true);
    show("The replica that has led most of the time is down, and its records with it", &night);

    let mut night = Night::new();
    night.wait(HOUR_MS).note(1, Stopping).lose(1, true).wait(3_000).bring_back(1);
    night.wait(HOUR_MS).start(2).catch_up(2);
    night.wait(HOUR_MS).lose(1, false).note(1, QuorumLost).wait(20_000).down.clear();
    night.note(3, FollowerBack { replica: 1, silent_ms: 20_000 }).catch_up(1);
    night.wait(HOUR_MS).note(2, SetAside { directory: "corrupt-1".into(), reason: "a bit".into() }).bring_back(2);
    show("Trouble that costs no election: a restart, a quick crash, a partition and a repair", &night);

    let mut night = Night::new();
    night.wait(HOUR_MS).note(3, Transferring { to: 2, reason: TRANSFER_ON_REQUEST.into() }).elect(2);
    night.wait(HOUR_MS).note(2, Transferring { to: 1, reason: "its disk is full".into() }).elect(1);
    night.wait(HOUR_MS).note(1, Transferring { to: 2, reason: TRANSFER_ON_REQUEST.into() });
    night.note(1, TransferFailed { reason: "too slow".into() });
    let missed = |replica| FollowerLost { replica, reason: "silent".into() };
    night
        .wait(HOUR_MS)
        .note(1, Isolated)
        .wait(350)
        .note(1, missed(2))
        .note(1, missed(3))
        .note(1, QuorumLost)
        .lose(1, false)
        .wait(5_000)
        .down
        .clear();
    night.note(1, Healed).note(1, SteppedDown { successor: Some(3) }).catch_up(1);
    night.wait(HOUR_MS).lose(3, false).wait(5_000).down.clear();
    night.note(3, Resumed).note(3, SteppedDown { successor: Some(2) }).catch_up(3);
    night
        .wait(HOUR_MS)
        .note(2, missed(1))
        .note(2, missed(3))
        .note(2, QuorumLost)
        .lose(2, false)
        .wait(5_000)
        .down
        .clear();
    night.note(2, SteppedDown { successor: Some(3) }).catch_up(2);
    show("Leaders hand over, fail to, are isolated, are paused, and lose their network", &night);

    let mut night = Night::new();
    night.wait(HOUR_MS).lose(1, true).wait(3_000).bring_back(1).wait(HOUR_MS).restart_all().wait(HOUR_MS).lose(1, true);
    night.wait(MINUTE_MS).events.remove(&1);
    night.down.clear();
    night.note(1, Started { starts: 1, last_entry_unix_ms: None });
    night.events.get_mut(&1).unwrap()[0].log = Some(Default::default());
    night.catch_up(1);
    show("A replacement takes the records of replica 1 with it", &night);

    let mut night = Night::new();
    night.wait(HOUR_MS).restart_all().wait(HOUR_MS).lose(1, true).wait(HOUR_MS);
    night.last_trade = Some(night.now);
    night
        .wait(3 * HOUR_MS)
        .note(2, SetAside { directory: "corrupt-1".into(), reason: "a bit".into() })
        .start(1)
        .start(2);
    night.last_trade = Some(night.now);
    night
        .start(3)
        .elect(3)
        .catch_up(1)
        .catch_up(2)
        .catch_up(3)
        .wait(HOUR_MS)
        .note(3, Snapshot { index: 9 })
        .wait(8_000);
    night.note(3, Resumed).note(1, Resumed).note(2, Resumed).catch_up(3).catch_up(1).catch_up(2);
    show("A power failure while one replica is down, which corrupts another; later, all are paused", &night);

    let mut night = Night::new();
    night.wait(HOUR_MS).note(1, Stopping).lose(1, true).lose(2, true).wait(MINUTE_MS).bring_back(2).bring_back(1);
    night.wait(HOUR_MS).note(3, Isolated).lose(3, false).down.clear();
    night.wait(3_000).note(3, FollowerLost { replica: 1, reason: "silent".into() }).note(3, Healed).catch_up(3);
    night.wait(HOUR_MS).lose(1, true).wait(MINUTE_MS).note(2, Removing { replica: 1 }).down.clear();
    night.wait(HOUR_MS).start(3);
    show("A crash during a restart, a false accusation, a removal, and a replica that is still catching up", &night);

    let mut night = Night::new();
    night.wait(HOUR_MS).note(1, QuorumLost).wait(4 * HOUR_MS).note(2, QuorumLost).down.insert(3);
    show("A follower is cut off long before the leader goes", &night);

    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(FILE, &text).unwrap();
    }
    assert_eq!(text, std::fs::read_to_string(FILE).unwrap());
}

#[test]
fn a_duration_has_at_most_two_units() {
    for (ms, expected) in [
        (999, "999 ms"),
        (1_000, "1.0 s"),
        (MINUTE_MS - 1, "59.9 s"),
        (MINUTE_MS, "1 min 0 s"),
        (HOUR_MS + MINUTE_MS, "1 h 1 min"),
        (53 * HOUR_MS, "2 d 5 h"),
    ] {
        assert_eq!(between(7, 7 + ms), expected);
    }
    assert_eq!(between(9, 7), "0 ms");
}
